"""Mix writes, backups and deletions with rollbacks, crashes and a bucket that fails, lies and is tampered with.

Every backup that is listed as complete must restore exactly, or fail and name an object that was really harmed. So must
each block of a volume that is written and read throughout, while an instant restore fills it. The same faults
are applied to the backups of shared files.
"""

import asyncio
import copy
import random
from collections import Counter
from contextlib import AbstractContextManager, suppress
from typing import Any, NamedTuple
from unittest.mock import patch

import pytest

from curve_storage.block.chunkserver.copyset.allocations import AllocationTable
from curve_storage.block.chunkserver.copyset.volume_cuts import VolumeCuts
from curve_storage.errors import Corruption, CurveError
from curve_storage.proto import backups_pb2 as pb
from curve_storage.snapshotclone.state.tasks import TargetVolume
from curve_storage.snapshotclone.steps import packs, parent_check, uploader
from curve_storage.snapshotclone.steps.background_copy import DAMAGE_RETRY_SECONDS
from curve_storage.snapshotclone.steps.piece_restorer import Losses, PieceRestorer
from curve_storage.snapshotclone.store import directory_packer, directory_unpacker, format
from curve_storage.snapshotclone.store.repository import checkpoint_name
from curve_storage.units import BLOCK_SIZE, MiB
from tests.simulation.cluster.administrator import OFFSETS, Administrator, run_to_end
from tests.simulation.cluster.snapshotclone import BackupService
from tests.simulation.cluster.world import StorageMachine, World
from tests.simulation.fs.backups import CLAIM, Files, FilesAdministrator
from tests.simulation.fs.patches import simulated_files
from tests.simulation.fs.world import FILESYSTEM, FilesWorld, MetaMachine
from tests.simulation.runtime.patches import simulated
from tests.support.memory_bucket import MemoryBucket
from tests.unit.snapshotclone.rig import FOREIGN_SEALER

pytestmark = [pytest.mark.timeout(900), pytest.mark.slow]
ACTIONS = {
    "write": 5, "back_up": 6, "delete": 2, "collect": 3, "restore": 2, "tamper": 2, "change_the_bucket": 2,
    "crash_service": 1, "crash_daemon": 1, "save_machines": 1, "roll_back_machines": 1, "save_metadata": 1,
    "restore_metadata": 1, "use_instant": 5, "finish_instant": 1,
}  # fmt: skip


class Instant(NamedTuple):
    """A volume from an instant restore, and what it must contain."""

    path: str
    task: str
    index: str
    contents: str


class Run:
    """A sequence of actions. It outlives the administrator's process, which also runs the service.

    Attributes:
        expected: The contents of the volume when each backup was requested, by the backup's name.
        harmed: The objects that were tampered with.
        kept: The IDs of the backups that have succeeded and that nobody has tried to delete.
    """

    weights = ACTIONS
    restore_directory = ""

    def __init__(self, seed: int, actions: list[str] | None = None) -> None:
        self.rng = random.Random(seed)
        self.bucket = MemoryBucket(self.rng, latency=0.02)
        self._build_cluster(seed)
        self.world.storm = False
        mixed = [*self.weights, *self.rng.choices(list(self.weights), list(self.weights.values()), k=31)]
        self.left = actions or ["back_up", *self.rng.sample(mixed, len(mixed))]
        self.expected: dict[str, Any] = {}
        self.harmed: set[str] = set()
        self.kept: set[str] = set()
        self.counts = Counter[str]()
        self.instant: Instant | None = None
        self._may_copy = False
        self._letters = iter("abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ0123456789")
        self._machines: Any = None
        self._metadata: dict[str, bytes] = {}

    def run(self) -> Counter[str]:
        restore = PieceRestorer.restore

        async def restore_when_allowed(
            restorer: PieceRestorer, numbers: list[int], is_background: bool = False
        ) -> Losses:
            while is_background and restorer._run.task.instant and not self._may_copy:
                await asyncio.sleep(0.5)
            return await restore(restorer, numbers, is_background=is_background)

        with patch.object(PieceRestorer, "restore", restore_when_allowed):
            run_to_end(self.admin, self._patches())
        return self.counts

    # ---- The source of the backups

    def _build_cluster(self, seed: int) -> None:
        self.world = World(seed)
        if seed % 2:
            self.world.rotate_key()
        self.world.chunkservers += [StorageMachine(self.world, number + 1) for number in range(3)]
        self.admin = Administrator(self.world, self._continue)

    def _patches(self) -> AbstractContextManager[None]:
        return simulated(self.world)

    async def _prepare(self) -> None:
        self.service = await BackupService.start(self.admin, self.bucket, ttl=3)
        if not self.counts:
            await self.admin.create("/v", "----")

    async def _read_source(self) -> Any:
        return await self.admin.read("/v")

    async def _start_backup(self, name: str) -> str:
        return await self.service.start_backup("/v", name)

    async def _compare_and_delete(self, path: str, expected: Any) -> None:
        await self.admin.expect({path: expected})
        await self.admin.delete(path)

    # ---- Checks

    async def _continue(self, admin: Administrator) -> None:
        await self._prepare()
        if not self.counts:
            await self.save_metadata()
            await self.save_machines()
        while self.left:
            self.counts[action := self.left.pop(0)] += 1
            print(f"{self.world.scheduler.time:.0f} {action}")
            await admin.until("all daemons run", lambda: all(each.alive for each in self.world.daemons()))
            await getattr(self, action)()
        self.bucket.failures = self.bucket.lies = 0
        self.bucket.refused = set()
        await self.service.collect()
        await self.finish_instant()
        complete = await self._complete()
        assert all(f"index/{each}" in self.harmed for each in self.kept - {backup.id for backup in complete})
        for backup in complete:
            await self._check(backup)
        # Whatever was damaged, new backups find it and can be restored again.
        with patch.object(parent_check, "SAMPLE_BYTES", MiB):
            for _ in range(2):
                backup_id = await self.back_up()
                assert backup_id and await self._check(await self.service.manager.catalog.find(backup_id))

    async def _complete(self) -> list[pb.Backup]:
        with suppress(CurveError):
            return [each for each in await self.service.manager.catalog.list_backups() if each.state == pb.STATE_DONE]
        return []

    async def _finish(self, task_id: str) -> Any:
        for _ in range(600):
            if (task := self.service.runner.get(task_id)).ended:
                return task
            await asyncio.sleep(0.5)
        raise AssertionError(f"{task} does not end: {self.service.runner.get_error(task)}")

    async def _check(self, backup: pb.Backup) -> bool:
        """Restore a backup, and return whether that has succeeded."""
        path = f"{self.restore_directory}/restored-{self.rng.getrandbits(32)}"
        is_honest = not self.bucket.lies
        try:
            started = await self.service.manager.restore(backup.id, TargetVolume(path=path))
        except CurveError:
            assert self.bucket.failures or not is_honest or f"index/{backup.id}" in self.harmed
            return False
        if error := (await self._finish(started.id)).error:
            name = error.where.removeprefix(f"{self.bucket.where}/")
            assert name.startswith(("index/", "data-")) and (name in self.harmed or not is_honest), error
            self.counts["named an object"] += 1
            return False
        await self._compare_and_delete(path, self.expected[backup.name])
        self.counts["restored exactly"] += 1
        return True

    async def _check_block(self, instant: Instant, number: int) -> None:
        volume = await self.admin.open(instant.path, read_only=True)
        try:
            block = bytes(await volume.read(OFFSETS[number], BLOCK_SIZE))
            assert block == instant.contents[number].encode() * BLOCK_SIZE, f"{block[:1]!r} instead of {instant}"
            self.counts["read exactly"] += 1
        except Corruption as error:
            assert self.bucket.lies or any(name in str(error) for name in self.harmed), error
        finally:
            await volume.close()

    # ---- Actions

    async def write(self) -> None:
        letter = next(self._letters)
        await self.admin.write("/v", letter + "".join(self.rng.choice((letter, ".")) for _ in OFFSETS[1:]))

    async def use_instant(self) -> None:
        """Start an instant restore if there is none. Write to its volume, let it copy for a moment, and read."""
        if self.instant is None and (backups := await self._complete()):
            backup = self.rng.choice(backups)
            path = f"/instant-{self.rng.getrandbits(32)}"
            with suppress(CurveError):
                task = await self.service.manager.restore(backup.id, TargetVolume(path=path), instant=True)
                self.instant = Instant(path, task.id, f"index/{backup.id}", self.expected[backup.name])
        if self.instant is None:
            return
        contents = self.instant.contents
        number = self.rng.randrange(len(OFFSETS))
        letter = next(self._letters)
        await self.admin.write(self.instant.path, ("." * number + letter).ljust(len(OFFSETS), "."))
        self.instant = self.instant._replace(contents=contents[:number] + letter + contents[number + 1 :])
        self._may_copy = True
        await asyncio.sleep(self.rng.choice((0, 0, 1)))
        self._may_copy = False
        await self._check_block(self.instant, self.rng.randrange(len(OFFSETS)))

    async def finish_instant(self) -> None:
        if (instant := self.instant) is None:
            return
        self._may_copy, runner = True, self.service.runner
        await self.service.manager.instant_restores.resume()
        for _ in range(2 * int(DAMAGE_RETRY_SECONDS)):
            if not (run := runner.get_run(instant.task)):
                break
            if run.waiting and run.waiting.code == Corruption.code:
                break
            await asyncio.sleep(1)
        else:
            raise AssertionError(f"{instant} does not end: {run.waiting}")
        self._may_copy = False
        for number in range(len(OFFSETS)):
            await self._check_block(instant, number)
        await self.admin.delete(instant.path)
        self.instant = None

    async def back_up(self, *, wait: bool = True) -> str | None:
        self.expected[name := f"backup-{len(self.expected)}"] = await self._read_source()
        with suppress(CurveError):
            backup = await self._start_backup(name)
            if wait and (await self._finish(backup)).error:
                return None
            self.kept |= {backup} if wait else set()
            return backup
        # The request may still take effect, and must do so before the next write.
        for task in self.service.runner.list_tasks():
            if not task.instant:
                await self._finish(task.id)
        return None

    async def delete(self) -> None:
        with suppress(CurveError):
            if backups := await self.service.manager.catalog.list_backups():
                self.kept.discard(backup_id := self.rng.choice(backups).id)
                await self._finish((await self.service.manager.delete_backup(backup_id)).id)

    async def collect(self) -> None:
        await self.back_up(wait=False) if self.rng.random() < 0.3 else None
        for _ in range(self.rng.choice((1, 2))):
            with suppress(CurveError):
                await self.service.collector.run_pass()

    async def restore(self) -> None:
        if backups := await self._complete():
            await self._check(self.rng.choice(backups))

    async def tamper(self) -> None:
        objects = self.bucket.objects
        rng = self.rng
        if not (names := sorted(name for name, data in objects.items() if data)):
            return
        name = rng.choice(self.bucket.names("/pack-") or names) if rng.random() < 0.5 else rng.choice(names)
        self.harmed.add(name)
        match rng.randrange(6):
            case 0 if objects[name]:
                self.bucket.flip(name, rng.randrange(len(objects[name])))
            case 1 if not name.startswith("index/"):
                del objects[name]
            case 2:
                objects[name] = objects[name][: len(objects[name]) // 2]
            case 3:
                objects[name] = objects[rng.choice(names)]
            case 4 if indexes := [each for each in names if each.startswith("index/")]:
                self.harmed.add(name := rng.choice(indexes))
                checkpoints = self.bucket.names(checkpoint_name(name.removeprefix("index/")))
                objects[name] = objects[rng.choice(checkpoints or indexes)]
            case _:
                forged = f"{rng.getrandbits(32):08x}{(self.bucket.names('index/') or [name])[0][14:]}"
                if format.is_id(forged):
                    header = format.BackupHeader(id=forged, name="backup-0", volume_path="/v", sn=len(self.expected))
                    objects[f"index/{forged}"] = format.encode_index(format.Index(header), FOREIGN_SEALER)

    async def change_the_bucket(self) -> None:
        self.bucket.failures, self.bucket.lies = self.rng.choice(((0, 0), (0.1, 0), (0, 0.05), (0.05, 0.05)))
        self.bucket.refused = {"delete"} if self.rng.random() < 0.2 else set()

    async def crash_service(self) -> None:
        await self.back_up(wait=False)
        self.world.scheduler.later(self.rng.uniform(0, 0.6), lambda: self.admin.crash(self.admin.process))
        await asyncio.sleep(60)

    async def crash_daemon(self) -> None:
        victim = self.rng.choice(self.world.daemons())
        self.world.scheduler.later(self.rng.uniform(0, 0.6), lambda: self.admin.crash(victim))
        await self.back_up()
        await asyncio.sleep(1)

    async def save_machines(self) -> None:
        disks = [copy.deepcopy((each.disk.root, each.disk._journal)) for each in self.world.chunkservers]
        self._machines = self.world.etcd.backup(), disks, self._metadata, self.instant

    async def roll_back_machines(self) -> None:
        def roll_back() -> None:
            processes = [*self.world.processes(), self.admin.process]
            for process in processes:
                self.world.kill(process, power=False)
            etcd, disks, self._metadata, self.instant = self._machines
            # The bucket is not rolled back, so a restore that is unfinished again may have lost its backup.
            if self.instant and self.instant.index not in self.bucket.objects:
                self.instant = None
            self.world.etcd.restore(etcd)
            for machine, saved in zip(self.world.chunkservers, disks, strict=True):
                machine.disk.root, machine.disk._journal = copy.deepcopy(saved)
            for process in processes:
                self.world.scheduler.later(5, process.start)

        self.world.scheduler.later(0, roll_back)
        await asyncio.sleep(60)

    async def save_metadata(self) -> None:
        self._metadata = self.admin.back_up_metadata()

    async def restore_metadata(self) -> None:
        await self.admin.restore_metadata(self._metadata)


class FilesRun(Run):
    """A run that backs up a quota directory. The file system's store is rolled back with the machines."""

    weights = {action: weight for action, weight in ACTIONS.items() if "instant" not in action}
    restore_directory = FILESYSTEM

    def _build_cluster(self, seed: int) -> None:
        self.world = FilesWorld(seed)
        self.world.chunkservers += [MetaMachine(self.world, number + 1) for number in range(3)]
        self.admin = FilesAdministrator(self.world, self._continue)
        self.admin.bucket = self.bucket

    def _patches(self) -> AbstractContextManager[None]:
        return simulated_files(self.world)

    async def _prepare(self) -> None:
        self.service = self.admin.service

    async def _read_source(self) -> Files:
        return await self.admin.read_files(CLAIM)

    async def _start_backup(self, name: str) -> str:
        return await self.admin.start_backup(name)

    async def _compare_and_delete(self, path: str, expected: Files) -> None:
        found = await self.admin.read_files(directory := path.partition("/")[2])
        wrong = {name for name in found.keys() | expected.keys() if found.get(name) != expected.get(name)}
        assert not wrong, f"{path} has other data instead of {sorted(wrong)}"
        await self.admin.remove(directory)

    async def write(self) -> None:
        names = self.rng.sample(("a", "b", "c", "small", "new"), 2)
        await self.admin.write_files(**{name: self.rng.choice((100, 20_000, 40_000)) for name in names})

    async def save_machines(self) -> None:
        ledger = self.world.ledger
        self._saved = copy.deepcopy((self.world.store.objects, ledger.named, ledger._results, ledger._records))
        await super().save_machines()

    async def roll_back_machines(self) -> None:
        def roll_back() -> None:
            ledger = self.world.ledger
            self.world.store.objects, ledger.named, ledger._results, ledger._records = copy.deepcopy(self._saved)

        self.world.scheduler.later(0, roll_back)
        await super().roll_back_machines()


@pytest.fixture(autouse=True)
def _small_units(monkeypatch: pytest.MonkeyPatch) -> None:
    """Give each piece its own pack, and let damage last."""
    monkeypatch.setattr(packs, "PACK_BYTES", 1)
    monkeypatch.setattr(uploader, "CHECKPOINT_SECONDS", 0.1)
    monkeypatch.setattr(parent_check, "SAMPLE_BYTES", 1)
    monkeypatch.setattr(parent_check, "MAX_SAMPLED_PACKS", 1000)
    monkeypatch.setattr(directory_packer, "AVERAGE_PIECE_BYTES", 1)
    monkeypatch.setattr(directory_unpacker, "ITEMS_PER_PAGE", 4)


@pytest.mark.parametrize("seed", range(4))
@pytest.mark.parametrize("kind", [Run, FilesRun])
def test_no_backup_restores_wrong_data(kind: type[Run], seed: int) -> None:
    counts = kind(seed).run()
    print(dict(counts))
    assert counts["restored exactly"] >= 2


def test_backup_after_a_rollback_of_all_machines_has_the_new_data(monkeypatch: pytest.MonkeyPatch) -> None:
    actions = ["back_up", "save_machines", "write", "back_up", "roll_back_machines", "write", "back_up"]
    assert Run(1, list(actions)).run()["restored exactly"] == 5
    monkeypatch.setattr(VolumeCuts, "stamp_of", lambda self, version: b"the same in both histories")
    with pytest.raises(AssertionError, match="instead of"):
        Run(1, list(actions)).run()


def test_backup_of_files_after_a_rollback_of_all_machines_has_the_new_data(monkeypatch: pytest.MonkeyPatch) -> None:
    actions = ["back_up", "save_machines", "write", "back_up", "roll_back_machines", "write", "back_up"]
    assert FilesRun(1, list(actions)).run()["restored exactly"] == 5
    add_run = directory_packer._DataStream.add

    def add_run_by_position(packer: Any, run: Any, _identity: bytes) -> Any:
        return add_run(packer, run, b"%d %d" % (run[0].item.ino, run[-1].end))

    monkeypatch.setattr(directory_packer._DataStream, "add", add_run_by_position)
    with pytest.raises(AssertionError, match="instead of"):
        FilesRun(1, list(actions)).run()


def test_instant_restore_survives_every_fault(monkeypatch: pytest.MonkeyPatch) -> None:
    faults = ["save_machines", "restore_metadata", "crash_service", "delete", "collect", "roll_back_machines"]
    actions = ["write", "back_up", *(each for fault in faults for each in ("use_instant", fault))]
    assert Run(1, actions).run()["read exactly"] == len(faults) + len(OFFSETS)
    monkeypatch.setattr(AllocationTable, "check_restored", lambda *_: None)
    with pytest.raises(AssertionError, match="instead of"):
        Run(1, ["back_up", *["use_instant"] * 4]).run()
