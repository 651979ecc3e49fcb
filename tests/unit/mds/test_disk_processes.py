"""Tests that the MDS treats the processes of a disk as one disk."""

import copy
from dataclasses import replace

import pytest

from curve_storage.block.chunkserver.disk.share import divide
from curve_storage.clock import ManualClock
from curve_storage.errors import FailedPrecondition, FullCopyRequired, Unauthenticated, Unavailable
from curve_storage.mds.api import convert
from curve_storage.mds.api.placement import describe_placement
from curve_storage.mds.snapshots import admission
from curve_storage.mds.view.builder import PENDING, READWRITE, RETIRED
from curve_storage.mds.view.reports import DiskState
from curve_storage.proto import mds_pb2 as pb
from curve_storage.units import GiB
from tests.unit.mds.conftest import Disk, MiniCluster
from tests.unit.mds.test_attachment import allocate_in_turns, start_with_default_placement

PROCESSES = 4


async def add_disks(cluster: MiniCluster, *zones: str) -> None:
    for zone in zones:
        first = Disk(cluster, len(cluster.disks) + 1, zone, 100 * GiB)
        cluster.disks.append(first)
        await first.register()
        await first.beat()
        for number in range(2, PROCESSES + 1):
            await cluster.add_process(first, number)


@pytest.fixture
def clock() -> ManualClock:
    return ManualClock()


@pytest.fixture
async def divided(cluster: MiniCluster) -> MiniCluster:
    """Three disks, with the IDs 1, 5 and 9, and a pool."""
    await add_disks(cluster, "a", "b", "c")
    await cluster.term.pool_creation.create_pool("default", copysets=12)
    await cluster.beats(3)
    return cluster


def listed(cluster: MiniCluster) -> dict[int, pb.ChunkServer]:
    context = cluster.term.context
    return {each[0].id: convert.chunkserver(context, each) for each in context.tables.disks()}


def admin_states(cluster: MiniCluster, disk: int) -> set[int]:
    return {each.admin for each in cluster.term.context.tables.processes_of(disk)}


def assert_replicas_on_separate_disks(cluster: MiniCluster) -> None:
    for _epoch, members, _leader in cluster.groups.values():
        assert len(set(map(cluster.term.context.tables.disk_of, members))) == len(members) == 3


async def fail(cluster: MiniCluster, processes: list[Disk]) -> None:
    """Let several processes report the same failure, each at a slightly different time."""
    for delay, process in enumerate(processes):
        process.state = replace(process.state, failed_ms=cluster.term.context.now_ms() + delay, failure="I/O error")
    await cluster.beats(20)


async def test_disk_is_listed_once_with_the_totals_of_its_processes(divided: MiniCluster) -> None:
    await divided.lead()
    await divided.beats(2)
    disks = listed(divided)
    assert list(disks) == [1, 5, 9]
    assert list(disks[5].process_ids) == [5, 6, 7, 8]
    assert {(each.capacity, each.copysets, each.scatter_width) for each in disks.values()} == {(400 * GiB, 12, 2)}
    assert sum(each.leaders for each in disks.values()) == 12
    assert [each.chunkservers for each in convert.servers(divided.term.context)] == [1, 1, 1]
    (replica_set,) = (await describe_placement(divided.term.context, ())).replica_sets
    assert list(replica_set.members) == [1, 5, 9]


async def test_silent_disk_has_one_health_reason(divided: MiniCluster) -> None:
    for process in divided.disks[4:8]:
        divided.lose(process)
    await divided.beats(30)
    (reason,) = [each for each in divided.term.health.evaluate() if each.code == "chunkserver_unstable"]
    assert reason.chunkserver_id == 5


async def test_disk_with_one_silent_process_is_not_online(divided: MiniCluster) -> None:
    divided.lose(divided.disks[6])
    await divided.beats(30)
    assert listed(divided)[5].online == pb.ONLINE_STATE_UNSTABLE
    (reason,) = [each for each in divided.term.health.evaluate() if each.code == "chunkserver_unstable"]
    assert reason.chunkserver_id == 5
    assert reason.message.startswith("chunkserver 5 ")


async def test_drain_is_refused_if_only_the_same_disk_could_take_the_replicas(divided: MiniCluster) -> None:
    with pytest.raises(FailedPrecondition, match="12 of its copysets"):
        await divided.term.admin_states.set_state(1, PENDING, require_destination=True)


async def test_drain_empties_all_processes_and_retires_them_together(divided: MiniCluster) -> None:
    await add_disks(divided, "a")
    await divided.term.admin_states.set_state(1, PENDING, require_destination=True)
    retired: list[int] = []
    for _ in range(60):
        await divided.drive(1)
        retired += await divided.term.admin_states.retire_drained()
        assert admin_states(divided, 1) == {RETIRED if retired else PENDING}
        assert_replicas_on_separate_disks(divided)
    assert retired == [1]
    assert [each.copysets for each in listed(divided).values()] == [0, 12, 12, 12]


async def test_disk_is_not_retired_while_a_further_process_has_replicas(divided: MiniCluster) -> None:
    await add_disks(divided, "a")
    await divided.term.admin_states.set_state(1, PENDING)
    # Only the disk's first process is emptied, because the copysets of the others have lost their quorum.
    tables = divided.term.context.tables
    kept = divided.disks[1]
    for key in tables.copysets_of[kept.id]:
        for member in tables.copysets[key].members:
            divided.disks[member - 1].up = member == kept.id
    await divided.beats(30)
    await divided.drive()
    assert tables.copysets_of[kept.id]
    assert await divided.term.admin_states.retire_drained() == []
    with pytest.raises(FailedPrecondition, match="chunkserver 1 still holds"):
        await divided.term.admin_states.set_state(1, RETIRED)


@pytest.mark.parametrize(("capacity", "fits"), [(96, True), (48, False)])
async def test_replicas_larger_than_a_share_move_to_a_disk_with_room(
    cluster: MiniCluster, capacity: int, fits: bool
) -> None:
    await start_with_default_placement(cluster, 100 * GiB, copysets=4)
    await allocate_in_turns(cluster, ["/a"], 75)
    tables = cluster.term.context.tables
    await cluster.add_disks(1, capacity=capacity * GiB // PROCESSES)
    for number in range(2, PROCESSES + 1):
        await cluster.add_process(cluster.disks[3], number)
    await cluster.term.admin_states.set_state(1, PENDING)
    for _ in range(10):
        # The copies finish first, so that the scheduler sees the space that they take.
        await cluster.beats(4)
        for each in cluster.disks:
            each.used = tables.allocated_on(each.id)
        # The process with the most data has taken space from the others.
        processes = cluster.disks[3:]
        for each, share in zip(processes, divide(capacity * GiB, [each.used for each in processes]), strict=True):
            each.capacity = share
        await cluster.drive(1)
    assert sum(tables.allocated_on(each.id) for each in processes) == (75 if fits else 25) * GiB


async def fill_first_processes(cluster: MiniCluster, fraction: float) -> None:
    """Put data into the first process of each disk, which takes the space from the others."""
    total = PROCESSES * 100 * GiB
    used = [int(total * fraction), 0, 0, 0]
    shares = divide(total, used)
    for each in cluster.disks:
        each.used = used[each.process - 1]
        each.capacity = shares[each.process - 1]
    await cluster.beats(2)


@pytest.fixture
async def raised(cluster: MiniCluster) -> MiniCluster:
    """Three disks of 400 GiB that are 70% full, and whose further processes have just started and have no copysets."""
    await cluster.add_disks(3, capacity=PROCESSES * 100 * GiB)
    await cluster.term.pool_creation.create_pool("default", copysets=12)
    for first in list(cluster.disks):
        for number in range(2, PROCESSES + 1):
            await cluster.add_process(first, number)
    await fill_first_processes(cluster, 0.7)
    return cluster


async def test_added_processes_do_not_make_the_pool_smaller_or_fuller(raised: MiniCluster) -> None:
    (pool,) = convert.pools(raised.term)
    assert (pool.capacity, pool.used) == (400 * GiB, 280 * GiB)
    assert raised.term.space.unprovisioned_bytes("default") == 400 * GiB
    assert raised.words() == ("healthy", [])


async def test_scatter_width_of_a_pool_counts_disks(divided: MiniCluster) -> None:
    (pool,) = convert.pools(divided.term)
    assert pool.scatter_width == 2


@pytest.mark.parametrize(("fraction", "is_purged"), [(0.9, False), (0.99, True)])
async def test_trash_is_purged_early_only_if_the_whole_disk_is_nearly_full(
    divided: MiniCluster, fraction: float, is_purged: bool
) -> None:
    await fill_first_processes(divided, fraction)
    assert divided.term.purger._is_about_to_be_full(1) == is_purged


async def test_clone_is_not_refused_for_one_process_of_a_disk_with_room(divided: MiniCluster) -> None:
    await add_disks(divided, "a")
    await divided.drive()
    await allocate_in_turns(divided, ["/a"], 8)
    context = divided.term.context
    source = divided.term.namespace.find_volume("/a", 0)
    needed = admission.bytes_by_disk(context.tables, context.tables.segments_of(source.id))
    await fill_first_processes(divided, 0.97)
    admission.check_disks(context, divided.term.pools, source, needed, [], "/clone")
    await fill_first_processes(divided, 0.999)
    with pytest.raises(FullCopyRequired):
        admission.check_disks(context, divided.term.pools, source, needed, [], "/clone")


async def test_process_that_joins_a_draining_disk_is_draining_too(divided: MiniCluster) -> None:
    await divided.term.admin_states.set_state(1, PENDING)
    await divided.add_process(divided.disks[0], 5)
    assert admin_states(divided, 1) == {PENDING}


async def test_failure_of_one_process_moves_the_replicas_of_the_whole_disk(divided: MiniCluster) -> None:
    await add_disks(divided, "a")
    reporter = divided.disks[2]
    reporter.state = replace(reporter.state, disk=DiskState.ERROR)
    await reporter.beat()
    for process in divided.disks[:4]:
        divided.lose(process)
    assert divided.words()[1].count("disk_error") == 1
    await divided.drive()
    assert listed(divided)[1].copysets == 0
    assert_replicas_on_separate_disks(divided)


async def test_failure_that_all_processes_report_counts_once(divided: MiniCluster) -> None:
    for _ in range(2):
        await fail(divided, divided.disks[:4])
    assert admin_states(divided, 1) == {READWRITE}
    await fail(divided, divided.disks[:4])
    assert admin_states(divided, 1) == {PENDING}
    await divided.term.admin_states.set_state(1, READWRITE)
    await divided.beats(2)
    assert divided.words() == ("healthy", [])


async def test_failures_that_different_processes_report_add_up(divided: MiniCluster) -> None:
    for process in divided.disks[1:4]:
        await fail(divided, [process])
    assert admin_states(divided, 1) == {PENDING}


async def test_disk_is_never_in_two_zones(divided: MiniCluster) -> None:
    divided.disks[1].zone = "d"
    await divided.disks[1].register()
    assert {each.zone for each in divided.term.context.tables.processes_of(1)} == {"d"}


async def test_process_cannot_join_a_disk_without_its_secret(divided: MiniCluster) -> None:
    impostor = copy.copy(divided.disks[0])
    impostor.secret = "guessed"
    with pytest.raises(Unauthenticated):
        await divided.add_process(impostor, 5)


async def test_process_that_has_lost_its_directory_is_refused(divided: MiniCluster) -> None:
    with pytest.raises(Unavailable, match="lost the data directory of its process 2"):
        await divided.add_process(divided.disks[0], 2)


async def test_pool_with_fewer_zones_than_replicas_is_not_created_on_several_processes(cluster: MiniCluster) -> None:
    await add_disks(cluster, "a", "b")
    with pytest.raises(FailedPrecondition, match="cannot have several processes"):
        await cluster.term.pool_creation.create_pool("default", zones=2)


async def test_pool_with_fewer_zones_than_replicas_refuses_a_further_process(cluster: MiniCluster) -> None:
    await cluster.with_pool(zones=2)
    with pytest.raises(FailedPrecondition, match="cannot have several processes"):
        await cluster.add_process(cluster.disks[0], 2)
