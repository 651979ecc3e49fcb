"""Test metadata backups, and a restore into an empty etcd while volumes and files are being written."""

import asyncio
import itertools
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from curve_storage.block.client.volume import BlockVolume
from curve_storage.client.cluster import Cluster
from curve_storage.proto import filesystems_pb2, mds_pb2
from curve_storage.proto import volumehost_pb2 as host
from curve_storage.units import BLOCK_SIZE, CHUNK_SIZE, GiB
from tests.integration.fs.cluster import FsPlayground

pytestmark = [
    pytest.mark.timeout(600),
    pytest.mark.slow,
]
MDS = {"over_provisioning": 100, "session_ttl": 9, "heartbeat": {"grace": 5}}


def block(text: object) -> bytes:
    return str(text).encode().ljust(BLOCK_SIZE, b".")


async def made(cluster: Cluster, path: str, size: int) -> BlockVolume:
    await cluster.mds.namespace.CreateVolume(mds_pb2.CreateVolumeRequest(path=path, size=size))
    return await BlockVolume.open(cluster, path=path, timeout=None)


async def write_on(volume: BlockVolume, file: Path, stop: asyncio.Event) -> int:
    """Write a counter to the volume and the file until stopped, and return its last value."""
    for number in itertools.count():
        await volume.write(GiB, block(number))
        await asyncio.to_thread(file.write_text, str(number))
        await asyncio.sleep(0.5)
        if stop.is_set():
            break
    return number


def lose_etcd(files: FsPlayground) -> None:
    files.kill("etcd")
    shutil.rmtree(files.playground.directory / "etcd")
    files.playground.start_missing(files.playground.layout())


async def reasons(cluster: Cluster) -> list[str]:
    return [each.code for each in (await cluster.mds.admin.GetStatus(mds_pb2.Empty(), timeout=60)).reasons]


async def through_a_restore(files: FsPlayground, cluster: Cluster, backup: Path, directory: Path) -> None:
    async def curve(*arguments: object, status: int = 0) -> Any:
        return await asyncio.to_thread(files.curve, *arguments, status=status)

    namespace = cluster.mds.namespace
    busy, quiet, doomed = [await made(cluster, path, GiB) for path in ("/busy", "/quiet", "/doomed")]
    await doomed.write(0, block("doomed"))
    await doomed.close()
    await curve("metadata", "backup", backup)

    # Make changes that the backup does not contain.
    await namespace.DeleteVolume(mds_pb2.DeleteVolumeRequest(volume=mds_pb2.VolumeRef(path="/doomed"), force=True))
    for volume in (busy, quiet):
        await namespace.ExtendVolume(
            mds_pb2.ExtendVolumeRequest(volume=mds_pb2.VolumeRef(id=volume.volume_id), size=3 * GiB)
        )
        await volume.refresh()
        await volume.write(GiB, block(volume.path))
    late = await made(cluster, "/late", 2 * GiB)
    idle = await made(cluster, "/idle", 4 * GiB)
    await late.write(0, block("late"))
    await idle.write(GiB + CHUNK_SIZE, block("idle"))
    for volume in (quiet, idle):
        await volume.close()
    await curve("fs", "create", "newer")
    newer = await cluster.mds.filesystems.Get(filesystems_pb2.NameRequest(name="newer"))
    for name in ("older", "newer"):
        (directory / name).mkdir()
        await asyncio.to_thread(
            files.host, "MountFilesystem", host.MountRequest(filesystem=name, path=str(directory / name))
        )
        (directory / name / "file").write_text(name)
    stop = asyncio.Event()
    writer = asyncio.create_task(write_on(busy, directory / "older" / "counter", stop))

    await asyncio.to_thread(lose_etcd, files)
    while await reasons(cluster) != ["metadata_lost"]:
        await asyncio.sleep(0.5)
    whole = backup.read_bytes()
    broken = backup.with_name("broken")
    broken.write_bytes(whole[:9000] + bytes([whole[9000] ^ 1]) + whole[9001:])
    assert "checksum" in (await curve("metadata", "restore", broken, status=1)).stderr
    assert await reasons(cluster) == ["metadata_lost"]
    # This write blocks until the MDS can allocate a segment again.
    waiting = asyncio.create_task(busy.write(2 * GiB, block("waited")))
    said = (await curve("metadata", "restore", backup)).stdout
    await waiting
    stop.set()
    last = await writer

    assert f"found {newer.id}" in said and "volume_" not in said and "LACK" not in said
    assert "restore_findings" in await reasons(cluster)
    await curve("metadata", "adopt-fs", newer.id, "newer", status=5)
    await curve("metadata", "adopt-fs", newer.id, "newer", "--prefix", newer.prefix)
    await curve("metadata", "accept")
    await late.write(CHUNK_SIZE, block("later"))
    for volume in (busy, late):
        await volume.close()
    expected = {
        "/busy": {GiB: last, 2 * GiB: "waited"}, "/quiet": {GiB: "/quiet"}, "/late": {0: "late", CHUNK_SIZE: "later"},
        "/idle": {GiB + CHUNK_SIZE: "idle"},
    }  # fmt: skip
    for path, blocks in expected.items():
        volume = await BlockVolume.open(cluster, path=path)
        assert {at: bytes(await volume.read(at, BLOCK_SIZE)) for at in blocks} == {
            at: block(text) for at, text in blocks.items()
        }
        await volume.close()
    listed = await namespace.ListDirectory(mds_pb2.ListDirectoryRequest(path="/"))
    sizes = {each.path: each.size // GiB for each in listed.entries if each.size}
    assert sizes == {"/busy": 3, "/quiet": 3, "/late": 2, "/idle": 4}
    fresh = await made(cluster, "/fresh", GiB)
    assert fresh.volume_id > idle.volume_id
    await fresh.close()
    assert "restore_findings" not in await reasons(cluster)

    assert (directory / "older" / "counter").read_text() == str(last)
    # The MDS knows both mounts again, and they keep working.
    for name in ("older", "newer"):
        assert len((await cluster.mds.filesystems.Get(filesystems_pb2.NameRequest(name=name))).mounts) == 1
        assert (directory / name / "file").read_text() == name
        (directory / name / "after").write_text(name)


def test_restore_into_empty_etcd_recovers_volumes_and_mounts_in_use(own_files: FsPlayground, tmp_path: Path) -> None:
    files = own_files
    files.curve("fs", "create", "older")
    try:
        files.on_cluster(lambda cluster: through_a_restore(files, cluster, tmp_path / "backup", files.folder))
    finally:
        for log in sorted((files.playground.directory / "logs").glob("mds*.log")):
            print(log.read_text()[-4000:])
        for path in (files.folder / "older", files.folder / "newer"):
            if files.mount_at(path) is not None:
                files.host("UnmountFilesystem", host.UnmountRequest(path=str(path), force=True))


def test_metadata_backup_to_stdout_is_readable(own_files: FsPlayground) -> None:
    """The MDS refuses an unneeded restore only after reading the whole backup, so the refusal validates it."""
    files = own_files
    command = [sys.executable, "-m", "curve_storage.cli.main", "metadata"]
    config = ["-", "--config", str(files.playground.layout().client_file)]
    taken = subprocess.run([*command, "backup", *config], capture_output=True, check=True).stdout
    for data, status in ((taken, 5), (taken[:-4096], 1)):
        assert subprocess.run([*command, "restore", *config], input=data, capture_output=True).returncode == status
