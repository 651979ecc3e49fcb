"""Test restores of the metadata that lose a copyset, and restores after random operations that may be interrupted."""

import asyncio
import random
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from typing import Any

import pytest

from curve_storage.block.chunkserver.copyset import writer_table
from curve_storage.client import metadata_backup
from curve_storage.errors import FailedPrecondition, Unavailable
from curve_storage.mds.copyset_rpc import CopysetCaller
from curve_storage.mds.restore.procedure import RestoreProcedure
from curve_storage.mds.state.records import CopysetRecord, EntryRecord, PoolRecord
from curve_storage.mds.state.tables import CopysetKey
from curve_storage.mds.topology import lost_copysets
from curve_storage.mds.view.reports import ClusterMonitor
from curve_storage.mds.volumes.chunk_allocations import ChunkAllocations
from curve_storage.mds.volumes.segments import Segments
from curve_storage.proto import mds_pb2, metadata_pb2
from curve_storage.units import CHUNK_SIZE, CHUNKS_PER_SEGMENT, GiB
from tests.simulation.cluster.administrator import Administrator, run_scenario
from tests.simulation.cluster.steady_load import retry_until_ready
from tests.simulation.scenarios.test_snapshot_operations import Steps, read_everything

pytestmark = pytest.mark.timeout(600)

# ---- Lost copysets


@contextmanager
def unreachable(*keys: tuple[int, int]) -> Iterator[None]:
    """Hide copysets from the MDS."""
    call = CopysetCaller.call
    is_available = ClusterMonitor.is_available

    async def refuse(caller: CopysetCaller, key: Any, *more: Any) -> bytes:
        if key in keys and not caller._locate(key).is_given_up:
            raise Unavailable("no quorum")
        return await call(caller, key, *more)

    def is_reachable(monitor: ClusterMonitor, record: CopysetRecord, *more: Any, **options: Any) -> bool:
        return (record.pool, record.id) not in keys and is_available(monitor, record, *more, **options)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(CopysetCaller, "call", refuse)
        patch.setattr(ClusterMonitor, "is_available", is_reachable)
        yield


@contextmanager
def destroyed(*keys: tuple[int, int]) -> Iterator[None]:
    """Hide copysets, and give them up whenever a restore waits for them.

    That is what `curve rescue` does if all their disks are lost. Here the disks stay, because other copysets use them.
    """
    wait_for = RestoreProcedure._wait_for

    async def rescue(procedure: RestoreProcedure, copysets: Any) -> None:
        await lost_copysets.give_up(procedure._context, procedure._context.tables.copysets.keys() & set(keys))
        await wait_for(procedure, copysets)

    with unreachable(*keys), pytest.MonkeyPatch.context() as patch:
        patch.setattr(RestoreProcedure, "_wait_for", rescue)
        yield


@contextmanager
def failed_allocation(admin: Administrator, *, unrestored: bool = False) -> Iterator[CopysetKey]:
    """Make the next allocation of a segment fail after its chunks were created, and yield a copyset that only it uses.

    With `unrestored`, the allocation that fails is the next one for a restore from a backup.
    """
    shared, other = sorted(admin.tables.copysets)[:2]
    announce = ChunkAllocations.announce
    has_failed = False

    def choose(_segments: Segments, _entry: EntryRecord) -> tuple[PoolRecord, list[CopysetKey]]:
        copysets = [shared, shared] if has_failed else [shared, other]
        return admin.tables.pools[shared[0]], copysets * (CHUNKS_PER_SEGMENT // 2)

    async def fail_once(*arguments: Any, **options: Any) -> None:
        nonlocal has_failed
        await announce(*arguments, **options)
        if options.get("unrestored", False) == unrestored and not has_failed:
            has_failed = True
            raise Unavailable("the reply is lost")

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Segments, "choose", choose)
        patch.setattr(ChunkAllocations, "announce", fail_once)
        yield other
    assert has_failed


async def restore_without_accepting(admin: Administrator, backup: dict[str, bytes]) -> set[str]:
    """Restore a backup, and return the kinds of its findings."""
    await retry_until_ready(lambda: metadata_backup.load(admin.mds, backup, force=True))
    while (state := await admin.call(admin.mds.metadata.GetState, metadata_pb2.Empty())).restoring:
        await asyncio.sleep(0.5)
    await asyncio.sleep(5)
    return {each.kind for each in state.findings}


def copyset_of_second_chunk(admin: Administrator) -> tuple[int, int]:
    (segments,) = admin.tables.segments.values()
    return segments[0].pool, segments[0].copyset_ids()[1]


async def give_up(admin: Administrator, backup: dict[str, bytes]) -> None:
    """Restore a backup, and accept all that is lost."""
    await admin.restore_metadata(backup)
    lost = admin.tables.lost_copysets
    await admin.until("the lost copysets have successors", lambda: all(each.successor for each in lost.values()))
    await admin.until("the successors can take data", lambda: not admin.tables.unestablished)
    await admin.settle()
    for volume in sorted(admin.tables.segments):
        await admin.call(admin.mds.topology.AcceptLoss, mds_pb2.VolumeRef(id=volume))


@pytest.mark.parametrize("second", ["none", "in place", "the same backup"])
def test_data_that_the_backup_lacks_is_not_read_as_zeros_until_its_loss_is_accepted(second: str) -> None:
    async def scenario(admin: Administrator) -> None:
        backup = admin.back_up_metadata()
        await admin.create("/v", "aaa.")
        volume = (await admin.snapshot("/v@s")).volume_id
        await admin.write("/v", "bbb.")
        with destroyed(copyset_of_second_chunk(admin)):
            findings = await restore_without_accepting(admin, backup)
            if second != "none":
                findings = await restore_without_accepting(admin, {} if second == "in place" else backup)
            assert findings == {"data_missing"}
            with pytest.raises(Unavailable, match="lost disks"):
                admin.world.term().segments.get(volume, GiB)
            for start in (
                lambda: admin.read("/v@s"),
                lambda: admin.snapshot("/v@t"),
                lambda: admin.clone("/v@s", "/c"),
                lambda: admin.rollback("/v@s"),
            ):
                with pytest.raises(FailedPrecondition, match="lost disks"):
                    await start()
            await admin.call(admin.mds.metadata.Accept, metadata_pb2.AcceptRequest())
            assert copyset_of_second_chunk(admin) in admin.tables.lost_copysets
            assert "/v" in {each.code: each.message for each in admin.world.term().health.evaluate()}["data_lost"]
            await give_up(admin, {})
            await admin.expect({"/v": "bb..", "/v@s": "aa.."})

    run_scenario(scenario)


def test_failed_allocation_in_a_lost_copyset_is_freed() -> None:
    async def scenario(admin: Administrator) -> None:
        with failed_allocation(admin) as lost:
            await admin.create("/v", "a...")
        with destroyed(lost):
            await admin.restore_metadata(admin.back_up_metadata())
            await admin.until("the failed allocation is freed", lambda: not admin.tables.held)
            assert "data_lost" not in {each.code for each in admin.world.term().health.evaluate()}
            await admin.expect({"/v": "a..."})

    run_scenario(scenario)


@pytest.mark.parametrize("has_segment", [False, True], ids=["backup without the segment", "backup with the segment"])
@pytest.mark.parametrize("lost", [1, 2])
def test_later_restore_keeps_the_chunks_that_have_replaced_lost_ones(lost: int, has_segment: bool) -> None:
    async def scenario(admin: Administrator) -> None:
        before = admin.back_up_metadata()
        await admin.create("/v", "aaa.")
        after = admin.back_up_metadata()
        is_second = copyset_of_second_chunk(admin) == (1, lost)
        with destroyed((1, lost)):
            await give_up(admin, before)
            for contents in ("aa.." if is_second else "..a.", "bbb."):
                await admin.restore_metadata(after if has_segment else before)
                await admin.expect({"/v": contents})
                await admin.write("/v", "bbb.")

    run_scenario(scenario)


@pytest.mark.parametrize("first", [1, 2])
def test_latest_writes_survive_when_two_copysets_are_lost_in_turn(first: int) -> None:
    async def scenario(admin: Administrator) -> None:
        backups = [admin.back_up_metadata()]
        await admin.create("/v", "aaa.")
        with ExitStack() as losses:
            for lost, contents in ((first, "bbb."), (3 - first, "ccc.")):
                backups.append(admin.back_up_metadata())
                losses.enter_context(destroyed((1, lost)))
                await give_up(admin, backups[0])
                await admin.write("/v", contents)
                await admin.settle()
                for backup in backups:
                    await admin.restore_metadata(backup)
                    await admin.expect({"/v": contents})

    run_scenario(scenario)


async def allocate_in(admin: Administrator, key: tuple[int, int]) -> None:
    writer = await admin.open("/v")
    with unreachable(*(admin.tables.copysets.keys() - {key})), suppress(FailedPrecondition):
        await writer._lookup.get(0, allocate=True)
    await writer.close()


@pytest.mark.parametrize("lost", [1, 2])
def test_interrupted_clone_is_completed_without_a_lost_copyset(lost: int) -> None:
    async def scenario(admin: Administrator) -> None:
        backup = admin.back_up_metadata()
        await admin.create("/v", "aaa.")
        await admin.snapshot("/v@s")
        with pytest.MonkeyPatch.context() as patch:
            # This is the last step of a clone.
            patch.setattr(ChunkAllocations, "announce", lambda *_, **__: asyncio.sleep(10_000))
            cloning = asyncio.ensure_future(admin.clone("/v@s", "/c"))
            await asyncio.sleep(1)
            cloning.cancel()
        with destroyed((1, lost)):
            await give_up(admin, backup)
            await admin.write("/c", "bbb.")
            await admin.restore_metadata(backup)
            await admin.expect({"/c": "bbb."})

    run_scenario(scenario)


@pytest.mark.parametrize("history", ["nothing", "a failed allocation"])
def test_writes_survive_a_backup_that_has_the_lost_segment_which_they_have_replaced(history: str) -> None:
    async def scenario(admin: Administrator) -> None:
        backup = admin.back_up_metadata()
        etcd = admin.world.etcd.backup()
        await admin.create("/v", "....")
        (home,) = admin.tables.homes.values()
        older, newer = sorted(admin.tables.copysets.keys() - set(home.copysets))
        if history == "nothing":
            # Only the lost copyset will know the highest serial number.
            for _ in range(3):
                await admin.restore_metadata({})
        else:
            announce = ChunkAllocations.announce

            async def lose_reply(*arguments: Any, **options: Any) -> None:
                await announce(*arguments, **options)
                raise FailedPrecondition("the reply is lost")

            with pytest.MonkeyPatch.context() as patch:
                patch.setattr(ChunkAllocations, "announce", lose_reply)
                await allocate_in(admin, older)
        await allocate_in(admin, newer)
        await admin.write("/v", "bbb.")
        later = admin.back_up_metadata()
        await admin.revert_etcd(etcd)
        with destroyed(newer):
            await give_up(admin, backup)
            await admin.write("/v", "ccc.")
            for each in (later, backup):
                await admin.restore_metadata(each)
                await admin.expect({"/v": "ccc."})
            # Losing an unrelated copyset must not change which segment counts.
            if history != "nothing":
                with destroyed(home.copysets[0]):
                    await give_up(admin, later)
                    await admin.expect({"/v": "ccc."})

    run_scenario(scenario, copysets=4)


@pytest.mark.parametrize("rollback", [False, True])
def test_snapshot_that_only_a_lost_copyset_has_recorded_returns_with_a_newer_backup(rollback: bool) -> None:
    async def scenario(admin: Administrator) -> None:
        backup = admin.back_up_metadata()
        await admin.create("/v", "....")
        ((first, second),) = (each.copysets for each in admin.tables.homes.values())
        writer = await admin.open("/v")
        # The data goes to other copysets than the facts.
        with unreachable(first, second):
            await writer._lookup.get(0, allocate=True)
        await writer.close()
        await admin.write("/v", "aaa.")
        with unreachable(first):
            await admin.snapshot("/v@s")
            await admin.write("/v", "bbb.")
            if rollback:
                await admin.rollback("/v@s")
                await admin.write("/v", "bbb.")
            newer = admin.back_up_metadata()
        with destroyed(second):
            await restore_without_accepting(admin, backup)
            await admin.restore_metadata(newer)
            await admin.settle()
            assert await read_everything(admin) == {"/v": "bbb.", "/v@s": "aaa."}

    run_scenario(scenario, copysets=4)


@pytest.mark.parametrize("new_leader", [False, True])
def test_volume_that_was_removed_while_a_home_was_down_stays_removed(
    new_leader: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(writer_table, "MAX_TOMBSTONES", 1)

    async def create_and_remove(admin: Administrator, path: str, *down: tuple[int, int]) -> None:
        await admin.create(path, "....")
        with unreachable(*down):
            await admin.delete(path)
            await admin.until("it is removed", lambda: all(each.directory for each in admin.tables.entries.values()))
            if down and new_leader:
                await admin.crash_during_request("mds")

    async def scenario(admin: Administrator) -> None:
        await create_and_remove(admin, "/v", (1, 1))
        await asyncio.sleep(30)
        for number in range(3):
            await create_and_remove(admin, f"/later{number}")
        await admin.restore_metadata(admin.back_up_metadata())
        assert "v" not in [each.name for each in admin.tables.entries.values()]
        await admin.check_nothing_leaks()

    run_scenario(scenario)


# ---- Random operations


class RandomOperations:
    """Changes volumes at random. `contents` is what each volume and snapshot must contain."""

    def __init__(self, admin: Administrator, rng: random.Random) -> None:
        self.admin = admin
        self.rng = rng
        self.contents: dict[str, str] = {}

    async def change(self, number: int) -> None:
        """Make a change. `contents` is updated first, because the caller may interrupt the change."""
        admin = self.admin
        rng = self.rng
        contents = self.contents
        ref = mds_pb2.VolumeRef
        namespace = admin.mds.namespace
        new = f"/v{number}"
        volumes = sorted(n for n in contents if "@" not in n)
        snapshots = sorted(n for n in contents if "@" in n)
        kinds = ["create", "snapshot", "snapshot", "clone", "flatten", "rename", "trash", "purge", "extend"]
        kind = rng.choice(kinds + ["rollback", "rollback", "delete"] * bool(snapshots)) if volumes else "create"
        path = rng.choice(volumes or [""])
        print(number, kind, path)
        if kind == "create":
            contents[new] = "...."
            await admin.call(namespace.CreateVolume, mds_pb2.CreateVolumeRequest(path=new, size=2 * GiB))
        elif kind == "snapshot":
            names = {f"{each}@s{number}": contents[each] for each in sorted({path, rng.choice(volumes)})}
            contents.update(names)
            await admin.snapshot(*names)
        elif kind == "clone":
            contents[new] = contents[source := rng.choice(sorted(contents))]
            await admin.clone(source, new)
        elif kind == "rollback":
            if (target := (name := rng.choice(snapshots)).partition("@")[0]) in contents:
                contents[target] = contents[name]
                await admin.rollback(name)
        elif kind == "delete":
            del contents[name := rng.choice(snapshots)]
            await admin.delete(name)
        elif kind == "flatten":
            await admin.flatten(path)
        elif kind == "rename":
            for name in [each for each in contents if each.partition("@")[0] == path]:
                contents[new + name.removeprefix(path)] = contents.pop(name)
            await admin.call(
                namespace.RenameVolume, mds_pb2.RenameVolumeRequest(volume=ref(path=path), target_path=new)
            )
        elif kind == "extend":
            request = mds_pb2.ExtendVolumeRequest(volume=ref(path=path), size=3 * GiB)
            await admin.call(namespace.ExtendVolume, request)
        else:
            del contents[path]
            deletion = mds_pb2.DeleteVolumeRequest(volume=ref(path=path), force=kind == "purge", keep_snapshots=True)
            await admin.call(namespace.DeleteVolume, deletion)

    async def write(self, character: str) -> None:
        """Write to a volume, and sometimes discard the last of its blocks."""
        if not (volumes := sorted(name for name in self.contents if "@" not in name)):
            return
        path = self.rng.choice(volumes)
        blocks = "".join(self.rng.choice(f".{character}") for _ in range(4))
        await self.admin.write(path, blocks)
        contents = "".join(old if new == "." else new for old, new in zip(self.contents[path], blocks, strict=True))
        if self.rng.random() < 0.3:
            writer = await self.admin.open(path)
            await writer.discard(GiB, CHUNK_SIZE)
            await writer.close()
            contents = contents[:3] + "."
        self.contents[path] = contents


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(2))
def test_any_backup_gives_the_same_volumes_after_random_operations(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    steps = Steps(monkeypatch)
    rng = random.Random(seed)
    steps.action = lambda: asyncio.sleep(10_000)

    async def scenario(admin: Administrator) -> None:
        operations = RandomOperations(admin, rng)
        backups = [admin.back_up_metadata()]
        for number in range(30):
            before = dict(operations.contents)
            steps.left = rng.randrange(14) if rng.random() < 0.35 else -1
            is_armed = steps.left >= 0
            running = asyncio.ensure_future(operations.change(number))
            await asyncio.wait([running], timeout=1 if is_armed else None)
            is_acknowledged = not running.cancel()
            if is_acknowledged:
                running.result()
            steps.disarm()
            backups.append(admin.back_up_metadata())
            if is_armed:
                assert not await admin.restore_metadata(rng.choice(backups))
                await admin.settle()
                found = await read_everything(admin)
                assert found == operations.contents or (found == before and not is_acknowledged)
                operations.contents = found
            await operations.write(chr(ord("A") + number))
        assert not await admin.restore_metadata(rng.choice(backups))
        assert await read_everything(admin) == operations.contents
        await admin.check_nothing_leaks()

    run_scenario(scenario, pool_files=200)
