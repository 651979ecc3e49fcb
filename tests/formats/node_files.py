"""Samples of the files on a node that the samples of whole clusters do not cover."""

import asyncio
import errno
import json
import os
import socket
from contextlib import closing
from pathlib import Path

import msgspec

from curve_csi.block import blank_check
from curve_csi.block.trim_schedule import TrimSchedule
from curve_operator.disk_setup import main as disk_setup
from curve_storage.block.chunkserver.disk import pool_size
from curve_storage.fs.client import local_locks
from curve_storage.fs.client.cipher import FileCipher
from curve_storage.fs.client.delegation import LocalLockTable
from curve_storage.fs.client.handles import HandleTable
from curve_storage.fs.metaserver.kv_store import KvStore, shared_cache
from curve_storage.fs.objectserver.volume_backend import footer
from curve_storage.fs.objectserver.volume_backend.index import IndexEntry
from curve_storage.fs.protocol.model import FileLock
from curve_storage.fuse.handshake import SessionParameters
from curve_storage.units import GiB, MiB
from curve_storage.volumehost import machine_id, owner
from curve_storage.volumehost.block.attachment import keeper_key
from curve_storage.volumehost.config import VolumeHostConfig
from curve_storage.volumehost.fs import mount_state
from curve_storage.volumehost.fs.mount_state import MountState
from curve_storage.volumehost.ipc import packet
from curve_storage.volumehost.ipc.client import KeeperClient
from curve_storage.volumehost.ipc.messages import (
    KeeperEntry,
)
from curve_storage.volumehost.keeper import Keeper
from curve_storage.volumehost.state import Backend, Phase, StateStore, VolumeState
from curve_storage.volumehost.worker import saved_requests
from tests.formats.messages import PAIRS
from tests.formats.sample import Sample


class VolumeHostState(Sample):
    """The state of a volume and of a mount, the machine's identity, and the CSI driver's schedule for trimming."""

    _VOLUME = VolumeState(
        volume_id=7, path="/v", epoch=2, backend=Backend.LOOP, read_only=True, phase=Phase.ATTACHED, size=GiB,
        properties={"sectorSize": "512"}, generation=3, takeovers=4, fenced=True, shared=True, loop_number=5,
        loop_sequence=6, connection=8,
    )  # fmt: skip
    _MOUNT = MountState(id=9, filesystem="shared", path="/mnt", read_only=True, served=True, generation=2, takeovers=3)

    def write(self, directory: Path) -> None:
        StateStore(directory / "volumes").save(self._VOLUME)
        mount_state.save(directory / "mounts" / self._MOUNT.name, self._MOUNT)
        (directory / "hardware").write_text("serial")
        (directory / "machine").write_text(machine_id.load_or_create(directory, directory / "hardware"))
        schedule = TrimSchedule(100)
        schedule.observe([7], 0)
        schedule.record_progress(7, GiB)
        (directory / "trim").write_bytes(schedule.encode())

    def check(self, directory: Path) -> None:
        assert StateStore(directory / "volumes").load(7) == self._VOLUME
        assert mount_state.load(directory / "mounts" / self._MOUNT.name) == self._MOUNT
        assert machine_id.load_or_create(directory, directory / "hardware") == (directory / "machine").read_text()
        schedule = TrimSchedule(100, (directory / "trim").read_bytes())
        assert (schedule.due_offset(7, 0), schedule.due_offset(7, 100)) == (None, GiB)


class DiskMarkers(Sample):
    """The owners of a disk and of a node's directory, the size of a pool, and the marker of an unfinished mkfs."""

    _POOL_SIZE = pool_size.PoolSize("50%", 100, True, 8 * GiB)
    _MDS = ["mds-a:6700", "mds-b:6700"]

    def write(self, directory: Path) -> None:
        disk_setup.mark(directory, disk_setup.Owner("first-uid", "curve-system/curve"), "the disk")
        os.close(owner.claim(VolumeHostConfig(root=directory, node="node"), self._MDS))
        pool_size.store(directory, self._POOL_SIZE)
        (directory / "device").write_bytes(bytes(8 * MiB))
        asyncio.run(blank_check.write_marker(str(directory / "device")))

    def check(self, directory: Path) -> None:
        assert disk_setup.read_owners(directory) == {"first-uid"}
        # A CurveCluster that was created again with the same name adopts the disk.
        disk_setup.mark(directory, disk_setup.Owner("second-uid", "curve-system/curve"), "the disk")
        assert owner._read_record(VolumeHostConfig(root=directory, node="node")) == self._MDS
        assert pool_size.load(directory) == self._POOL_SIZE
        assert asyncio.run(blank_check.read_marker(str(directory / "device"))) == [8 * MiB]


class DataProcessState(Sample):
    """What a data process leaves for the next one: open files, local locks and unanswered requests."""

    covers = ("fs.client.handles", "fs.client.local_locks", "volumehost.worker.saved_requests")
    _LOCK = FileLock(session=1, owner=2, start=3, last=4, exclusive=True, pid=5)
    _REQUEST = (48).to_bytes(4, "little") + bytes(range(44))
    _CIPHERS = {"plain": None, "encrypted": FileCipher(bytes(range(32)))}

    def write(self, directory: Path) -> None:
        with closing(HandleTable(directory / "handles")) as table:
            for handle in (1, 2):
                table.on_open(10, handle)
            table.on_lock(10, 1, 20)
            table.on_release(10, 2)
            table.record_error(10, errno.EIO)
            table.mark_reported(10, 1)
        with (directory / "locks").open("wb") as file:
            locks = LocalLockTable()
            locks.descriptor = file.fileno()
            assert local_locks._save(locks, [self._LOCK])
        for name, cipher in self._CIPHERS.items():
            (directory / name).mkdir()
            saved_requests.save(directory / name, [self._REQUEST], cipher)
        saved_requests.save_long_running(directory, [30, 31])

    def check(self, directory: Path) -> None:
        with closing(HandleTable(directory / "handles")) as table:
            assert (table.by_inode, table.reported) == ({10: {1: {20}}}, {1})
            assert (table.errors, table.inode_errors) == ({1: errno.EIO}, {10: errno.EIO})
        assert local_locks._read_inherited(directory / "locks", 10).held == [self._LOCK]
        for name, cipher in self._CIPHERS.items():
            assert saved_requests.take(directory / name, cipher) == [self._REQUEST]
        assert saved_requests.load_long_running(directory) == [30, 31]


class KeeperProtocol(Sample):
    """The requests of a volume host and the keeper's replies. A keeper runs for as long as its node has mounts."""

    _SESSION = SessionParameters(minor=40, flags=3, max_write=MiB)

    def write(self, directory: Path) -> None:
        (directory / "exchange").write_text(asyncio.run(self._converse(directory)))

    def check(self, directory: Path) -> None:
        # The keeper and the volume host can each be the older one, so both sides must stay as they are.
        assert asyncio.run(self._converse(directory)) == (directory / "exchange").read_text()

    async def _converse(self, directory: Path) -> str:
        keeper = Keeper()
        client = KeeperClient(directory / "socket")
        lines = list[str]()

        async def serve(listener: socket.socket) -> None:
            while True:
                with (await asyncio.get_running_loop().sock_accept(listener))[0] as connection:
                    request, descriptors = packet.receive(connection)
                    lines.append(f"{json.dumps(request, sort_keys=True)} with {len(descriptors)} descriptors")
                    reply, descriptors = keeper.handle(request, descriptors)
                    lines.append(f"{json.dumps(reply, sort_keys=True)} with {len(descriptors)} descriptors")
                    packet.send(connection, reply, descriptors)

        with packet.listen(str(client.path)) as listener, open(os.devnull) as device:
            serving = asyncio.create_task(serve(listener))
            name = keeper_key(7)
            await client.store(name, msgspec.to_builtins(KeeperEntry(self._SESSION)), device.fileno())
            assert list(await client.names()) == [name]
            descriptor, blob = await client.get(name)
            os.close(descriptor)
            assert msgspec.convert(blob, KeeperEntry).facts == self._SESSION
            assert await client.delete(name)
            serving.cancel()
            await asyncio.wait([serving])
        client.path.unlink()
        return "\n".join(lines)


class MetaserverDatabase(Sample):
    """A real RocksDB, which the simulator replaces. It depends on the library's version and on the options."""

    def write(self, directory: Path) -> None:
        store = KvStore(directory / "db", shared_cache(MiB), create=True)
        store.write(dict(PAIRS))
        store.flush()
        store.close()
        for log in directory.glob("db/LOG*"):
            log.unlink()

    def check(self, directory: Path) -> None:
        with closing(KvStore(directory / "db", shared_cache(MiB))) as store:
            assert store.scan(b"", b"\xff", 10) == PAIRS


class ObjectFooter(Sample):
    """An object on an object server's volume. Its footer is read only when the index is rebuilt."""

    _KEY = bytes(range(16))
    _FOOTER = footer.Footer(1, "name", (2, 3), IndexEntry(4, 5, [(6, 1)]))

    def write(self, directory: Path) -> None:
        (directory / "block").write_bytes(footer.append(self._KEY, b"data", self._FOOTER))

    def check(self, directory: Path) -> None:
        block = (directory / "block").read_bytes()
        assert (footer.earlier_addresses(self._KEY, 6, block), footer.decode(block)) == ([], self._FOOTER)


SAMPLES = (VolumeHostState(), DiskMarkers(), DataProcessState(), KeeperProtocol(), MetaserverDatabase(), ObjectFooter())
