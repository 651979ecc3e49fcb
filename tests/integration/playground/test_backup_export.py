"""Back up encrypted PVCs to a real S3 server, destroy the cluster, and follow the guide to read them without it."""

import asyncio
import hashlib
import json
import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from typer.testing import CliRunner

from curve_storage.block.client.volume import BlockVolume
from curve_storage.cli.main import app
from curve_storage.client.cluster import Cluster
from curve_storage.client.config import ClientConfig
from curve_storage.crypto import keyring
from curve_storage.playground import Playground, PlaygroundOptions
from curve_storage.telemetry.claims import CLAIM_LABEL
from curve_storage.units import GiB, MiB
from testkit.docs.documents import commands, section_blocks
from tests.integration.fs.cluster import KEYS, LOG_SIZE
from tests.integration.playground.sample_tree import describe, populate
from tests.support import laptop
from tests.support.s3_server import s3_server

pytestmark = [pytest.mark.etcd, pytest.mark.root, pytest.mark.timeout(600)]
WRITES = {0: MiB, 300 * MiB + 4096: 5 * MiB, GiB - 4096: 4096}
"""The length of the data at each offset of the volume."""


@pytest.fixture(scope="module")
def home(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return the administrator's directory, which has the keyring."""
    directory = tmp_path_factory.mktemp("home")
    (directory / "keys.json").write_text(keyring.with_new_key(None, os.urandom(keyring.KEY_BYTES)).encode())
    return directory


@pytest.fixture(scope="module")
def bucket(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    directory = tmp_path_factory.mktemp("s3")
    (directory / "backups").mkdir()
    with s3_server(directory) as endpoint, pytest.MonkeyPatch.context() as patch:
        for name, value in {**KEYS, "AWS_ENDPOINT_URL": endpoint}.items():
            patch.setenv(name, value)
        yield directory / "backups"


@pytest.fixture(scope="module")
def playground(home: Path, bucket: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Playground]:
    """Replace the usual playground with one that has the bucket from its start."""
    started = Playground(tmp_path_factory.mktemp("pg"), print)
    target = {"backup_store": "s3://backups/curve", "encryption_keys": home / "keys.json"}
    options = PlaygroundOptions(chunkservers=1, sparse=True, files=True, log_size=LOG_SIZE, **target)
    try:
        asyncio.run(started.up(options, timeout=180))
        yield started
    finally:
        if started.exists:
            asyncio.run(started.down(delete=True))


async def fill_volume(playground: Playground, path: str, copy: Path) -> None:
    """Write the same data to a volume and to a local file."""
    cluster = Cluster(ClientConfig(mds=playground.layout().mds_addresses), deadline=30.0)
    volume = await BlockVolume.open(cluster, path=path, timeout=60)
    with copy.open("wb") as file:
        for offset, length in WRITES.items():
            await volume.write(offset, data := os.urandom(length))
            os.pwrite(file.fileno(), data, offset)
    await volume.close()
    await cluster.close()


def checksum(path: Path) -> str:
    """Return a hash of a file's size and of its blocks that are not zeros. Reading the holes would take seconds."""
    digest = hashlib.sha256(b"%d" % path.stat().st_size)
    # Both files end with data, so the search always finds some.
    with path.open("rb", buffering=0) as file:
        while file.tell() < GiB:
            offset = file.seek(file.tell(), os.SEEK_DATA)
            if any(block := file.read(4096)):
                digest.update(b"%d:%b" % (offset, block))
    return digest.hexdigest()


def test_encrypted_volume_and_shared_files_are_exported_while_no_daemon_runs(
    playground: Playground, home: Path, bucket: Path, tmp_path: Path
) -> None:
    def curve(*arguments: str) -> None:
        """Run a command in this process, which is much faster than starting another."""
        layout = playground.layout()
        places = {"CURVE_CLIENT_CONFIG": str(layout.client_file), "CURVE_VOLUMEHOST": str(layout.host_socket)}
        result = CliRunner().invoke(app, arguments, env=places, catch_exceptions=False)
        assert result.exit_code == 0, result.output

    (mount := tmp_path / "mnt").mkdir()
    curve("volume", "create", "/pvc-1", "--size", "1Gi", "--encrypted")
    asyncio.run(fill_volume(playground, "/pvc-1", tmp_path / "expected.img"))
    curve("backup", "create", "/pvc-1", "--label", f"{CLAIM_LABEL}=shop/data")
    curve("fs", "create", "shared", "--encrypted")
    curve("fs", "quota", "shared", "--directory", "pvc-2", "--size", "1Gi")
    curve("fs", "mount", "shared", str(mount))
    populate(mount / "pvc-2", large_bytes=5 * MiB)
    # The tar program does not restore the times of access.
    files = describe(mount / "pvc-2", access_times=False)
    curve("backup", "create", "shared/pvc-2", "--label", f"{CLAIM_LABEL}=shop/uploads")
    assert not asyncio.run(playground.down(delete=True))
    objects = {path: path.stat().st_mtime_ns for path in bucket.rglob("*")}

    def run(*words: str, status: int = 0) -> str:
        command = [sys.executable, "-c", laptop.CURVE, *words[1:]] if words[0] == "curve" else words
        done = subprocess.run(command, cwd=home, capture_output=True, text=True)
        assert done.returncode == status, done.stderr
        print(done.stdout, done.stderr)
        return done.stdout

    blocks = section_blocks("restore-backups", "Read a backup without Curve")
    steps = [command.words for block in blocks for command in commands(block)]
    listing, image_summary, *_ = [run(*words) for words in steps]

    rows = [line.split()[:3] for line in listing.splitlines()[1:]]
    assert rows == [["shop", "data", "block"], ["shop", "uploads", "shared"]]
    assert "The source was encrypted, but the file is not" in image_summary
    assert checksum(home / "data.img") == checksum(tmp_path / "expected.img")
    assert (home / "data.img").stat().st_blocks * 512 < 8 * MiB and (home / "uploads.tar").stat().st_size < 12 * MiB
    assert describe(home / "private/uploads", access_times=False) == files
    assert {path: path.stat().st_mtime_ns for path in bucket.rglob("*")} == objects

    # A copy of the bucket in a directory can be read too.
    max(bucket.glob("*/*/data-*/pack-*"), key=lambda pack: pack.stat().st_size).write_bytes(b"damaged")
    arguments = (str(bucket / "curve"), "shop/uploads", "rest.tar", "--keyring=keys.json", "--partial", "-o", "json")
    assert json.loads(run("curve", "backup", "export", *arguments, status=8))["damaged"]
