"""Run the real backup steps and the collector on volumes in memory, without a cluster."""

import os
from collections.abc import AsyncIterator
from contextlib import aclosing
from dataclasses import replace
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock, Mock

from curve_storage.block.client.snapshot_reader import ChunkChange
from curve_storage.clock import SystemClock
from curve_storage.crypto.encryption import Sealer
from curve_storage.crypto.keyring import Keyring
from curve_storage.errors import Corruption
from curve_storage.proto import mds_pb2
from curve_storage.snapshotclone.config import SnapshotCloneConfig
from curve_storage.snapshotclone.maintenance.collector import Collector
from curve_storage.snapshotclone.state.tasks import ENDED, Task
from curve_storage.snapshotclone.steps import backup_steps, volume_pages
from curve_storage.snapshotclone.steps.context import TermContext
from curve_storage.snapshotclone.steps.task_run import TaskRun
from curve_storage.snapshotclone.store import format
from curve_storage.snapshotclone.store.backup_reader import BackupReader
from curve_storage.snapshotclone.store.format import PIECE_BYTES, BackupHeader
from curve_storage.snapshotclone.store.repository import Repository
from curve_storage.startup.config import EtcdConfig
from curve_storage.units import BLOCK_SIZE, CHUNK_SIZE, TiB
from curve_storage.wire.snapshots import PIECE_TAG_BYTES
from tests.support.memory_bucket import MemoryBucket

KEYRING = Keyring("k1", {"k1": b"1" * 32})
FOREIGN_SEALER = Sealer(Keyring("foreign", {"foreign": b"f" * 32}))
"""Seals with a key that `KEYRING` lacks."""


class Volume:
    """A volume that also serves as the reader of its snapshot."""

    def __init__(self, number: int = 1) -> None:
        self.number = number
        self.size = TiB
        self.bad_blocks: set[int] = set()
        self.blocks: dict[int, bytes] = {}
        self.stamps: dict[int, bytes] = {}
        self.tags: dict[int, bytes] = {}
        self.read_bytes = 0
        self.described_chunks = 0

    def write(self, offset: int, data: bytes) -> None:
        for at in range(0, len(data), BLOCK_SIZE):
            self.blocks[(offset + at) // BLOCK_SIZE] = data[at : at + BLOCK_SIZE]
            self.stamps[(offset + at) // CHUNK_SIZE] = os.urandom(16)
            self.tags[(offset + at) // PIECE_BYTES] = os.urandom(PIECE_TAG_BYTES)

    def fill(self, *pieces: int, length: int = BLOCK_SIZE) -> None:
        """Write random data to the start of some pieces."""
        for number in pieces:
            self.write(number * PIECE_BYTES, os.urandom(length))

    def pieces(self) -> dict[int, bytes]:
        numbers = {block * BLOCK_SIZE // PIECE_BYTES for block in self.blocks}
        return {number: self._get(number * PIECE_BYTES, PIECE_BYTES) for number in numbers}

    def _get(self, offset: int, length: int) -> bytes:
        blocks = range(offset // BLOCK_SIZE, (offset + length) // BLOCK_SIZE)
        return b"".join(self.blocks.get(block) or bytes(BLOCK_SIZE) for block in blocks)

    async def read(self, offset: int, length: int) -> bytes:
        self.read_bytes += length
        if any(offset <= block * BLOCK_SIZE < offset + length for block in self.bad_blocks):
            raise Corruption("no replica is intact")
        return self._get(offset, length)

    async def estimate_chunks(self) -> AsyncIterator[ChunkChange]:
        bitmaps: dict[int, int] = {}
        for block in sorted(self.blocks):
            index, bit = divmod(block, CHUNK_SIZE // BLOCK_SIZE)
            bitmaps[index] = bitmaps.get(index, 0) | 1 << bit
        for index, bitmap in bitmaps.items():
            yield ChunkChange(index, 1, bitmap, index, self.stamps[index])

    async def describe_chunks(self, indexes: list[int]) -> list[ChunkChange]:
        self.described_chunks += len(indexes)
        return [self._with_tags(chunk) async for chunk in self.estimate_chunks() if chunk.index in indexes]

    def _with_tags(self, chunk: ChunkChange) -> ChunkChange:
        count = CHUNK_SIZE // PIECE_BYTES
        numbers = range(chunk.index * count, (chunk.index + 1) * count)
        return replace(chunk, tags=b"".join(self.tags.get(number, bytes(PIECE_TAG_BYTES)) for number in numbers))

    async def aclose(self) -> None:
        pass


class Table:
    def __init__(self) -> None:
        self.tasks: dict[str, Task] = {}
        self.states: dict[str, Any] = {}
        self.confirm_leadership = AsyncMock()

    def close(self) -> None:
        pass

    async def put(self, task: Task) -> None:
        self.tasks[task.id] = task

    async def remove(self, task_id: str) -> None:
        del self.tasks[task_id]

    async def read_state(self, name: str, kind: type) -> Any:
        return self.states.get(name)

    async def read_states(self, prefix: str, kind: type) -> Any:
        return {name: value for name, value in self.states.items() if name.startswith(prefix)}

    async def write_state(self, name: str, value: Any) -> None:
        self.states[name] = value
        if value is None:
            del self.states[name]


class Service:
    """The backups of one cluster. `restart` forgets everything that is not in the bucket or in etcd."""

    missing_seconds = 0.0
    """Tests in real time do not wait for missing objects."""

    def __init__(self, bucket: Any = None, sealer: Sealer | None = None, cluster_id: str = "own", **settings: Any):
        self.bucket = bucket or MemoryBucket()
        self.sealer = sealer or Sealer(KEYRING)
        self.cluster_id = cluster_id
        self.table: Any = Table()
        self._config = SnapshotCloneConfig(
            name="one", advertise="one:1", mds=["mds:1"], etcd=EtcdConfig(endpoints=["etcd:1"]), bytes_per_second=0,
            **settings,
        )  # fmt: skip
        self._made = 0
        self.restart()

    def restart(self) -> None:
        admin = SimpleNamespace(GetStatus=AsyncMock(return_value=SimpleNamespace(cluster_id=self.cluster_id)))
        admin.ListKeys = AsyncMock(return_value=mds_pb2.KeyUses())
        restores = SimpleNamespace(List=AsyncMock(return_value=mds_pb2.ListDirectoryReply()))
        namespace = SimpleNamespace(GetVolume=AsyncMock(return_value=SimpleNamespace(volume=mds_pb2.Volume())))
        mds = SimpleNamespace(admin=admin, restores=restores, namespace=namespace)
        cluster: Any = SimpleNamespace(mds=mds, clock=SystemClock())
        self.repository = Repository(self.bucket, 60, self.sealer, self.missing_seconds)
        self.context = TermContext(self._config, cluster, self.table, self.repository, 1)
        self.collector = Collector(self.context)

    def begin(self, volume: Volume, **fields: Any) -> TaskRun:
        self._made += 1
        backup_id = format.make_id(os.urandom(8), self.cluster_id, volume.number, 0)
        header = BackupHeader(
            id=backup_id,
            name="backup",
            cluster_id=self.cluster_id,
            size=volume.size,
            sn=self._made,
            created_ms=self._made,
        )
        self.table.tasks[backup_id] = Task(id=backup_id, kind="backup", source=header, step="upload", **fields)
        return self.resume(volume, backup_id)

    def resume(self, volume: Volume, backup_id: str) -> TaskRun:
        run = TaskRun(self.context, self.table.tasks[backup_id])
        run.open_snapshot = Mock(side_effect=lambda: aclosing(volume))
        return run

    async def finish(self, run: TaskRun) -> BackupHeader:
        await backup_steps.upload(volume_pages.add_pages, run)
        await run.save(step=ENDED)
        return run.task.source

    async def back_up(self, volume: Volume, **fields: Any) -> BackupHeader:
        return await self.finish(self.begin(volume, **fields))

    async def delete(self, backup: BackupHeader) -> None:
        await backup_steps.delete(TaskRun(self.context, Task(id=backup.id, kind="delete", source=backup)))

    async def restores_to(self, backup: BackupHeader, pieces: dict[int, bytes]) -> bool:
        reader = await BackupReader.open(self.repository, backup.id)
        restored = {}
        for page in reader.index.pages:
            for piece in await reader.list_pieces(page):
                (content,) = await reader.read_pieces(page, [piece])
                if isinstance(content, Corruption):
                    raise content
                restored[piece.number] = content.ljust(PIECE_BYTES, b"\0")
        return restored == pieces

    async def collect(self, passes: int = 1) -> None:
        for _ in range(passes):
            await self.collector.run_pass()
