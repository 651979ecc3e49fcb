"""Use encrypted volumes with real processes, TLS and the CSI driver, and search all they leave behind for secrets."""

import asyncio
import base64
import gzip
import json
import os
import re
import signal
import subprocess
from collections.abc import AsyncIterator, Iterator, Mapping
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any
from urllib.request import urlopen

import pytest

from curve_csi.block.backend import BlockBackend
from curve_csi.block.controller import ControllerService
from curve_csi.block.node import NodeService
from curve_csi.host.volumehost_client import VolumeHostClient
from curve_csi.kube.nodes import FixedNodes
from curve_csi.proto import csi_pb2 as csi
from curve_storage.client.cluster import Cluster
from curve_storage.client.config import load_client_config
from curve_storage.crypto import keyring
from curve_storage.errors import FailedPrecondition
from curve_storage.playground import Playground, PlaygroundOptions, cleanup
from curve_storage.proto import mds_pb2, snapshots_pb2
from curve_storage.startup.tls_mode import TlsMode
from curve_storage.units import GiB
from tests.integration.playground.backup_harness import until

pytestmark = [pytest.mark.etcd, pytest.mark.root, pytest.mark.timeout(600), pytest.mark.slow]
OPTIONS = PlaygroundOptions(chunkservers=1, disk_size=8 * GiB, sparse=True, snapshotclone=True)
SECRET = b"KNOWN-SECRET-TEXT"
CONTROL = b"KNOWN-CONTROL-TEXT"
CAPABILITY = {"mount": {"fs_type": "ext4"}, "access_mode": {"mode": "SINGLE_NODE_WRITER"}}


def stored_data(directory: Path) -> Iterator[tuple[Path, bytes]]:
    """Yield the allocated ranges of all files below a directory, without entering the mounts of volumes."""
    mounts = {str(each.target) for each in cleanup.fuse_mounts(directory)}
    for parent, directories, names in os.walk(directory):
        directories[:] = [name for name in directories if os.path.join(parent, name) not in mounts]
        for path in filter(Path.is_file, (Path(parent, name) for name in names)):
            # The search for data ends with ENXIO, and a file may be deleted meanwhile.
            with suppress(OSError), path.open("rb", buffering=0) as file:
                end = 0
                while True:
                    start = os.lseek(file.fileno(), end, os.SEEK_DATA)
                    end = os.lseek(file.fileno(), start, os.SEEK_HOLE)
                    yield path, os.pread(file.fileno(), end - start, start)


def search(directory: Path, needles: Mapping[bytes, str]) -> dict[str, Path]:
    """Return a file that contains each of the needles that occur, by the needle's name."""
    return {name: path for path, data in stored_data(directory) for text, name in needles.items() if text in data}


def spellings(key: bytes) -> list[bytes]:
    start = key[:15]
    return [start, start.hex().encode(), base64.b64encode(start), repr(start)[2:-1].encode()]


class Site:
    """A playground with a keyring, and the CSI driver of its node."""

    def __init__(self, playground: Playground, curve: Any, keys: Path) -> None:
        self.layout = playground.layout()
        self.keys = keys
        self._curve = curve
        self.cluster = Cluster(load_client_config(self.layout.client_file), deadline=30)
        self.host = VolumeHostClient(str(self.layout.host_socket))
        nodes = FixedNodes({"node": ""})
        self._controller = ControllerService(BlockBackend(self.cluster.mds, "driver", self.layout.tls), nodes)
        self._node = NodeService(self.host, nodes, "node", "driver")
        self._staged: dict[str, str] = {}

    async def curve(self, *arguments: str) -> Any:
        return json.loads((await asyncio.to_thread(self._curve, *arguments, "-o", "json")).stdout)

    async def key_states(self) -> dict[str, str]:
        return {row["key"]: row["state"] for row in await self.curve("key", "list")}

    async def set_keyring(self, content: keyring.Keyring, expected: dict[str, str]) -> None:
        async def is_applied() -> bool:
            return await self.key_states() == expected

        self.keys.write_text(content.encode())
        await until(is_applied)

    async def stage(self, name: str, *, encrypted: bool = True) -> Path:
        """Create the PVC unless it exists, and mount its file system, which is created if the volume is blank."""
        parameters = {"encrypted": "true" if encrypted else "false"}
        create = csi.CreateVolumeRequest(
            name=name, capacity_range={"required_bytes": GiB}, volume_capabilities=[CAPABILITY], parameters=parameters
        )
        volume = {"volume_id": (await self._controller.CreateVolume(create, None)).volume.volume_id}
        publish = csi.ControllerPublishVolumeRequest(**volume, node_id="node", volume_capability=CAPABILITY)
        context = dict((await self._controller.ControllerPublishVolume(publish, None)).publish_context)
        (path := self.keys.with_name(name)).mkdir(exist_ok=True)
        request = csi.NodeStageVolumeRequest(
            **volume, staging_target_path=str(path), volume_capability=CAPABILITY, publish_context=context
        )
        await self._node.NodeStageVolume(request, None)
        self._staged[str(path)] = volume["volume_id"]
        return path

    async def unstage_all(self) -> None:
        while self._staged:
            path, volume = self._staged.popitem()
            await self._node.NodeUnstageVolume(
                csi.NodeUnstageVolumeRequest(volume_id=volume, staging_target_path=path), None
            )

    async def kill_data_process(self, path: str) -> None:
        (attachment,) = [each for each in await self.curve("volume", "attachments") if each["path"] == path]
        assert attachment["pid"]
        os.kill(attachment["pid"], signal.SIGKILL)


@pytest.fixture
async def site(playground: Playground, curve: Any) -> AsyncIterator[Site]:
    found = Site(playground, curve, Path(playground.layout().state.encryption_keys))
    yield found
    await found.unstage_all()
    await found.host.close()
    await found.cluster.close()


@pytest.fixture(scope="module")
def playground(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Playground]:
    outside = tmp_path_factory.mktemp("secrets")
    (keys := outside / "keys.json").write_text(keyring.Keyring("k1", {"k1": os.urandom(32)}).encode())
    found = Playground(tmp_path_factory.mktemp("pg"), print)
    try:
        asyncio.run(found.up(replace(OPTIONS, encryption_keys=keys, tls=TlsMode.ENCRYPT), timeout=180))
        yield found
    finally:
        assert not asyncio.run(found.down(delete=True))


async def test_volume_survives_crashes_a_rotation_and_a_missing_key_and_nothing_reveals_it(site: Site) -> None:
    mounted = await site.stage("secret")
    for directory, text in ((mounted, SECRET), (await site.stage("control", encrypted=False), CONTROL)):
        (directory / text.decode()).write_bytes(text * 100_000)
        subprocess.run(["sync", "--file-system", directory], check=True, timeout=60)
    listed = {each["path"]: each["master_key"] for each in await site.curve("volume", "list", "/csi")}
    assert listed == {"/csi/secret": "k1", "/csi/control": ""}
    await site.curve("volume", "clone", "/csi/secret", "/copy", "--pool", "default")
    await site.curve("snapshot", "create", "/csi/secret@s")

    first = keyring.load(site.keys)
    both = keyring.Keyring("k2", first.keys | {"k2": os.urandom(32)})
    second = keyring.Keyring("k2", {"k2": both.keys["k2"]})
    wrong = keyring.Keyring("k2", {"k2": os.urandom(32)})
    load = [
        "fio", "--name=load", f"--directory={mounted}", "--size=8m", "--rw=randwrite", "--bsrange=4k-128k",
        "--iodepth=8", "--ioengine=libaio", "--direct=1", "--time_based", "--runtime=500", "--rate_iops=300",
        "--verify=crc32c", "--verify_backlog=32", "--verify_fatal=1", "--verify_state_save=0",
    ]  # fmt: skip
    with subprocess.Popen(load, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True) as fio:
        try:
            await site.set_keyring(both, {"k1": "unused", "k2": "active"})
            await site.kill_data_process("/csi/secret")
            await site.set_keyring(second, {"k2": "active"})
            await site.set_keyring(wrong, {"k2": "missing"})
            # The successor must wait for the key, instead of failing the I/O.
            await site.kill_data_process("/csi/secret")

            async def waits_for_the_key() -> bool:
                return "needs the key 'k2'" in str(await site.curve("volume", "attachments"))

            await until(waits_for_the_key)
            await site.set_keyring(second, {"k2": "active"})
            await asyncio.to_thread(subprocess.run, ["sync", "--file-system", mounted], check=True, timeout=60)
            await asyncio.sleep(2)
            assert fio.poll() is None, fio.communicate()[0]
        finally:
            fio.send_signal(signal.SIGINT)
        report = (await asyncio.to_thread(fio.communicate, timeout=60))[0]
    assert "err= 0" in report and re.search(r"issued rwts: total=[1-9]", report), report

    secrets = {text: name for name, key in both.keys.items() for text in spellings(key)}
    request = snapshots_pb2.OpenRequest(snapshot={"volume": {"path": "/csi/secret"}, "name": "s"}, with_key=True)
    data_key = (await site.cluster.mds.snapshots.Open(request)).data_key
    secrets |= {text: "data key" for half in (data_key[:32], data_key[32:]) for text in spellings(half)}
    visible = await published(site)
    assert len(data_key) == 64 and not [name for text, name in secrets.items() if text in visible]

    await site.unstage_all()
    await site.set_keyring(wrong, {"k2": "missing"})
    with pytest.raises(FailedPrecondition, match="/csi/secret: cannot decrypt it: it needs the key 'k2'"):
        await site.stage("secret")
    assert not await site.curve("volume", "attachments") and not cleanup.loops_under(site.layout.directory)
    await site.set_keyring(second, {"k2": "active"})
    assert (await site.stage("secret") / SECRET.decode()).read_bytes() == SECRET * 100_000
    found = search(site.layout.directory, secrets | {SECRET: "plaintext", CONTROL: "control"})
    assert list(found) == ["control"], found


async def published(site: Site) -> bytes:
    """Return the metrics of all daemons, a support bundle, and the replies that describe volumes to a viewer."""
    mds = site.cluster.mds
    bundle = site.keys.with_name("bundle.tar.gz")
    await site.curve("support-bundle", str(bundle), "--seconds", "1")
    replies = [
        await mds.namespace.ListDirectory(mds_pb2.ListDirectoryRequest(recursive=True)),
        await mds.snapshots.List(snapshots_pb2.ListRequest()),
        await mds.admin.GetStatus(mds_pb2.Empty()),
    ]
    parts = [gzip.decompress(bundle.read_bytes()), *(each.SerializeToString() for each in replies)]
    metrics = b"".join(scrape(site.layout.address(port)) for port in site.layout.state.ports if port.endswith(".http"))
    assert b'curve_mds_encrypted_volumes{key="k2"} 2' in metrics
    return b"".join([*parts, metrics])


def scrape(address: str) -> bytes:
    with urlopen(f"http://{address}/metrics", timeout=30) as reply:
        return bytes(reply.read())
