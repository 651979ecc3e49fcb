"""A backup reads only what has changed since the previous one, and yet restores exactly."""

import asyncio
import random
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import pytest

from curve_storage.block.chunkserver.copyset.piece_versions import PieceVersions
from curve_storage.block.client.snapshot_reader import SnapshotReader
from curve_storage.block.client.volume import BlockVolume
from curve_storage.proto import mds_pb2
from curve_storage.snapshotclone.state.tasks import TargetVolume
from curve_storage.snapshotclone.steps import packs
from curve_storage.snapshotclone.store.format import PIECE_BYTES
from curve_storage.units import BLOCK_SIZE, CHUNK_SIZE, GiB
from tests.simulation.cluster.administrator import Administrator, run_scenario
from tests.simulation.cluster.snapshotclone import BackupService

pytestmark = pytest.mark.timeout(900)
PLACES = [
    chunk + piece * PIECE_BYTES + block for chunk in (0, CHUNK_SIZE) for piece in range(3) for block in (0, BLOCK_SIZE)
]
"""The blocks that are used: the first two of three pieces in each of two chunks."""
ACTIONS = {
    "write": 6, "write_twice": 6, "discard": 4, "trim": 2, "back_up": 8, "back_up_snapshot": 2, "snapshot": 3,
    "delete_snapshot": 2, "roll_back": 1, "clone": 1, "restore": 1, "expand": 1, "crash": 2, "delete_backup": 1,
    "damage": 1,
}  # fmt: skip


class History:
    """A volume, with the expected contents of its blocks and snapshots. Each backup is restored and compared."""

    def __init__(self, admin: Administrator, service: BackupService, seed: int) -> None:
        self.admin = admin
        self.service = service
        self.rng = random.Random(seed)
        self.path = "/v"
        self.size = 2 * GiB
        self.blocks = dict.fromkeys(PLACES, bytes(BLOCK_SIZE))
        self.snapshots: dict[str, tuple[int, dict[int, bytes]]] = {}
        self.backups: list[str] = []

    def _make_name(self) -> str:
        return f"n{self.rng.getrandbits(32)}"

    @asynccontextmanager
    async def _open(self, path: str) -> AsyncIterator[BlockVolume]:
        volume = await self.admin.open(path)
        yield volume
        await volume.close()

    async def write(self, *places: int) -> None:
        async with self._open(self.path) as volume:
            for place in places or self.rng.sample(sorted(self.blocks), 2):
                self.blocks[place] = self.rng.randbytes(BLOCK_SIZE)
                await volume.write(place, self.blocks[place])

    async def write_twice(self) -> None:
        """Write before and after a snapshot that is gone at the next backup."""
        await self.write()
        await self._delete_snapshot(await self.snapshot())
        await self.write()

    async def discard(self, *ranges: range) -> None:
        start = self.rng.choice(PLACES)
        length = self.rng.choice((BLOCK_SIZE, 2 * BLOCK_SIZE, PIECE_BYTES, CHUNK_SIZE))
        async with self._open(self.path) as volume:
            for each in ranges or [range(start, start + length)]:
                await volume.discard(each.start, len(each))
                self.blocks |= {place: bytes(BLOCK_SIZE) for place in self.blocks if place in each}

    async def trim(self) -> None:
        """Discard all free space in the first two chunks."""
        used = [place for place in PLACES if any(self.blocks[place])]
        starts = [0, *(place + BLOCK_SIZE for place in used)]
        await self.discard(*map(range, starts, [*used, 2 * CHUNK_SIZE], strict=True))

    async def back_up(self) -> None:
        self.backups.append(await self.service.back_up(self.path, self._make_name()))
        await self._check(self.backups[-1], self.blocks)

    async def back_up_snapshot(self) -> None:
        if self.snapshots:
            sn, blocks = self.rng.choice(list(self.snapshots.values()))
            task = await self.service.finish(await self.service.start_backup(self.path, self._make_name(), sn))
            await self._check(task.id, blocks)

    async def _check(self, backup: str, blocks: dict[int, bytes]) -> None:
        await self.service.restore(backup, path := f"/{self._make_name()}")
        async with self._open(path) as volume:
            wrong = [place for place, data in blocks.items() if bytes(await volume.read(place, BLOCK_SIZE)) != data]
        assert not wrong, f"the backup has wrong data at {wrong}"
        await self.admin.delete(path)

    async def snapshot(self) -> str:
        name = f"{self.path}@{self._make_name()}"
        self.snapshots[name] = (await self.admin.snapshot(name)).sn, dict(self.blocks)
        if len(self.snapshots) > 3:
            await self._delete_snapshot(next(iter(self.snapshots)))
        return name

    async def delete_snapshot(self) -> None:
        if self.snapshots:
            await self._delete_snapshot(self.rng.choice(list(self.snapshots)))

    async def _delete_snapshot(self, name: str) -> None:
        await self.admin.delete(name)
        del self.snapshots[name]

    async def roll_back(self) -> None:
        if self.snapshots:
            await self.admin.rollback(name := self.rng.choice(list(self.snapshots)))
            self.blocks = dict.fromkeys(self.blocks, bytes(BLOCK_SIZE)) | self.snapshots[name][1]

    async def clone(self) -> None:
        await self.admin.clone(await self.snapshot(), path := f"/{self._make_name()}")
        self._continue_with(path)

    async def restore(self) -> None:
        """Continue with an instant restore of the volume, which may still be running."""
        backup = await self.service.back_up(self.path, self._make_name())
        await self.service.manager.restore(backup, TargetVolume(path=(path := f"/{self._make_name()}")), instant=True)
        self._continue_with(path)

    def _continue_with(self, path: str) -> None:
        self.path = path
        self.snapshots = {}
        self.backups = []

    async def expand(self) -> None:
        request = mds_pb2.ExtendVolumeRequest(volume=mds_pb2.VolumeRef(path=self.path), size=self.size + GiB)
        await self.admin.call(self.admin.mds.namespace.ExtendVolume, request)
        await self.write(self.size)
        self.size += GiB
        # A rollback would return to the earlier size.
        for name in list(self.snapshots):
            await self._delete_snapshot(name)

    async def crash(self) -> None:
        self.admin.crash(self.rng.choice(self.admin.world.chunkservers).process)
        await self.write()
        await asyncio.sleep(5)

    async def delete_backup(self) -> None:
        if self.backups:
            await self.service.delete(self.backups.pop())

    async def damage(self) -> None:
        """Truncate a pack, unless a running restore may need it."""
        if (packs := self.service.names("pack")) and all(each.ended for each in self.service.runner.list_tasks()):
            name = self.rng.choice(packs)
            self.service.store.objects[name] = self.service.store.objects[name][:9]


async def start(admin: Administrator, seed: int) -> History:
    history = History(admin, await BackupService.start(admin), seed)
    await admin.create(history.path, "....")
    await history.write(*PLACES)
    await history.back_up()
    return history


def run_random_history(seed: int) -> None:
    async def scenario(admin: Administrator) -> None:
        history = await start(admin, seed)
        for action in [*history.rng.choices(list(ACTIONS), list(ACTIONS.values()), k=60), "back_up"]:
            print(action)
            await getattr(history, action)()

    run_scenario(scenario, encrypted=bool(seed % 2), pool_files=100)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(4))
def test_every_backup_of_a_random_history_restores_exactly(seed: int) -> None:
    run_random_history(seed)


@pytest.mark.slow
def test_random_history_notices_a_forgotten_change(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(PieceVersions, "settle", lambda self, tag: setattr(self, "recent", 0))
    with pytest.raises(AssertionError, match="wrong data"):
        run_random_history(0)


@pytest.mark.medium
def test_backup_reads_only_the_changed_pieces(monkeypatch: pytest.MonkeyPatch) -> None:
    read_pieces: set[int] = set()
    read = SnapshotReader.read

    async def record_read(reader: SnapshotReader, offset: int, length: int) -> Any:
        read_pieces.update(range(offset // PIECE_BYTES, (offset + length - 1) // PIECE_BYTES + 1))
        return await read(reader, offset, length)

    monkeypatch.setattr(SnapshotReader, "read", record_read)
    # Repacking would read unchanged pieces too.
    monkeypatch.setattr(packs, "PACK_BYTES", 1)

    async def scenario(admin: Administrator) -> None:
        history = await start(admin, 1)

        async def list_read_pieces() -> set[int]:
            read_pieces.clear()
            await history.back_up()
            return read_pieces

        await history.write(0)
        await history.snapshot()
        await history.write(2 * PIECE_BYTES)
        await history.delete_snapshot()
        assert await list_read_pieces() == {0, 2}
        await history.discard(range(PIECE_BYTES, PIECE_BYTES + BLOCK_SIZE))
        assert await list_read_pieces() == {1}
        await asyncio.sleep(10)
        await history.trim()
        await history.write(0)
        assert await list_read_pieces() == {0}
        await history.discard(range(2 * CHUNK_SIZE))
        assert await list_read_pieces() == set()

    run_scenario(scenario)


@pytest.mark.medium
def test_chunks_whose_blocks_are_all_discarded_restore_as_zeros() -> None:
    """Their files remain, so the backup gets a page without pieces."""

    async def scenario(admin: Administrator) -> None:
        history = await start(admin, 1)
        await history.discard(*(range(start, start + CHUNK_SIZE // 2) for start in (0, CHUNK_SIZE)))
        await history.back_up()
        service = history.service
        (page,) = (await service.manager.context.repository.read_index(history.backups[-1])).pages
        assert not page.size
        task = await service.manager.restore(history.backups[-1], TargetVolume(path="/instant"), instant=True)
        await service.finish(task.id)
        await admin.expect({"/instant": "...."})

    run_scenario(scenario)
