"""Encrypt backups of data and metadata, rotate the key, and restore with nothing but the store and the keyring."""

import asyncio
import json
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from curve_storage.crypto import keyring
from curve_storage.crypto.encryption import Sealer
from curve_storage.playground import Playground, PlaygroundOptions
from curve_storage.playground.processes import kill
from curve_storage.proto import mds_pb2
from curve_storage.snapshotclone.store import format
from tests.integration.playground.backup_harness import Site, image, until
from tests.unit.snapshotclone.rig import FOREIGN_SEALER

pytestmark = [pytest.mark.etcd, pytest.mark.timeout(600), pytest.mark.slow]
OPTIONS = PlaygroundOptions(chunkservers=1, sparse=True, volumehost=False)


async def test_rotation_and_a_new_cluster_with_the_wrong_and_the_right_keyring(
    playground: Playground, curve: Any, tmp_path: Path
) -> None:
    store = tmp_path / "store"
    keys = tmp_path / "keys.json"

    async def run(*arguments: str, **options: Any) -> Any:
        return await asyncio.to_thread(curve, *arguments, **options)

    async def uses() -> dict[str, tuple[bool, int, int]]:
        rows = json.loads((await run("key", "list", "-o", "json")).stdout)
        return {row["key"]: (row["active"], row["backups"], row["metadata_backups"]) for row in rows}

    async def service_uses(name: str) -> bool:
        # `key list` shows a key as soon as the MDS has it, but the service reads the keyring on its own.
        reply = await site.client.rpc.ListKeys(mds_pb2.Empty())
        return any(each.key == name and each.active for each in reply.keys)

    await run("key", "generate", str(keys))
    options = replace(OPTIONS, backup_store=str(store), encryption_keys=keys)
    await playground.up(options, timeout=180)
    site = Site(playground, store)
    content = await site.create("/secret-name", image(0, 1))
    await run("backup", "create", "/secret-name", "--name", "monday")
    await run("metadata", "backup")
    old = keyring.load(keys).active
    await run("key", "rotate", str(tmp_path / "new-keys.json"), "--from", str(keys))
    (tmp_path / "new-keys.json").replace(keys)
    new = keyring.load(keys).active
    await until(lambda: service_uses(new))
    tuesday = json.loads((await run("backup", "create", "/secret-name", "--name", "tuesday", "-o", "json")).stdout)
    await run("metadata", "backup")
    found = await uses()
    assert (tuesday["key"], tuesday["uploaded_bytes"]) == (new, 0)
    assert found[new] == (True, 1, 1) and found[old][:2] == (False, 1) and found[old][2] >= 1
    stored = b"".join(file.read_bytes() for file in store.rglob("*") if file.is_file())
    assert not any(text in stored for text in (b"secret-name", content[0][:32], b"\x28\xb5\x2f\xfd\x60"))
    forged = {
        name: json.loads((await run("backup", "create", "/secret-name", "--name", name, "-o", "json")).stdout)["id"]
        for name in ("changed", "exchanged", "foreign")
    }
    await site.cluster.close()

    kill(playground.processes())
    await playground.down(delete=True)
    changed, exchanged, foreign = (site.objects / "index" / each for each in forged.values())
    exchanged.write_bytes(data := changed.read_bytes())
    changed.write_bytes(data[:100] + bytes([data[100] ^ 1]) + data[101:])
    index = format.decode_index(foreign.read_bytes(), foreign.name, Sealer(keyring.load(keys)))
    foreign.write_bytes(format.encode_index(index, FOREIGN_SEALER))
    both = json.loads(keys.read_text())["keys"]
    keys.write_text(keyring.without_keys(keyring.load(keys), [old]).encode())
    await playground.up(options, timeout=180)
    site = Site(playground, store)
    listing = (await run("backup", "list")).stdout
    assert f"the key {old!r}, which is not in the keyring" in listing and "monday" not in listing
    for name, cause in (("changed", "checksum"), ("exchanged", "authentication"), ("foreign", "not in the keyring")):
        refused = await run("backup", "restore", forged[name], f"/{name}", check=False)
        assert refused.returncode and cause in refused.stderr, refused.stderr
    await run("backup", "restore", "/secret-name@tuesday", "/restored")
    await site.check("/restored", content)
    await site.cluster.close()
    logs = b"".join(file.read_bytes() for file in site.layout.logs.iterdir())
    assert not site.files("data-*/damaged-*") and not any(key.encode() in logs for key in both.values())
