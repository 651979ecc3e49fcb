"""Tests for the placement, leaders and restore of the metadata partitions of a file system."""

from typing import Any

import pytest

from curve_storage.errors import FailedPrecondition, InvalidArgument
from curve_storage.mds.filesystems.placement import choose_copyset
from curve_storage.mds.restore import filesystems
from curve_storage.mds.restore.inventory import ClusterInventory
from curve_storage.mds.schedulers.copyset_balance import balance
from curve_storage.mds.schedulers.leader_balance import balance_with_partitions
from curve_storage.mds.state.records import FilesystemRecord, LostCopysetRecord
from curve_storage.mds.state.tables import Tables
from curve_storage.mds.view.model import ChunkServerView, ClusterView, CopysetView
from curve_storage.wire.inventory import PartitionInventory
from tests.unit.mds.test_filesystems import with_metaservers

LEADERS = {(1, number): number // 2 + 1 for number in range(6)}
"""Six copysets, of which each of three metaservers leads two consecutive ones."""


def copysets(leaders: dict[tuple[int, int], int]) -> list[CopysetView]:
    return [CopysetView(key, (1, 2, 3), leader) for key, leader in leaders.items()]


def test_partitions_get_different_leaders_first_and_then_different_copysets() -> None:
    own: list[tuple[int, int]] = []
    for _ in LEADERS:
        own.append(choose_copyset(copysets(LEADERS), own, {}))
    assert {LEADERS[key] for key in own[:3]} == {1, 2, 3} and set(own) == set(LEADERS)


def test_scheduler_separates_the_leaders_of_one_file_system_and_then_rests() -> None:
    leaders = dict(LEADERS)
    own = [(1, 0), (1, 1), (1, 2)]
    nodes = {number: ChunkServerView(number, f"zone{number}") for number in (1, 2, 3)}
    for _ in range(2):
        steps = balance_with_partitions(ClusterView(nodes, {each.key: each for each in copysets(leaders)}), [own], 9)
        leaders |= {step.copyset: step.target for step in steps}
    assert not steps and {leaders[key] for key in own} == {1, 2, 3}


@pytest.mark.parametrize(("changing", "moves"), [(False, 1), (True, 0)])
def test_new_metaserver_gets_no_further_replica_until_the_last_move_is_recorded(changing: bool, moves: int) -> None:
    nodes = {number: ChunkServerView(number, f"zone{number % 3}") for number in (1, 2, 3, 4)}
    groups = [CopysetView((1, 1), (1, 2, 3), 2, changing=changing), CopysetView((1, 2), (1, 2, 3), 3)]
    assert len(balance(ClusterView(nodes, {each.key: each for each in groups}), 0.05)) == moves


async def test_reserved_partition_is_pending_until_its_activation(cluster: Any) -> None:
    known = await with_metaservers(cluster)
    created = await known.finish_creation((await known.create("a", "/store", {}, "")).id)
    reserved = await known.reserve_partitions(created.id, 2)
    assert len(set(reserved.partitions)) == 2 and await known.reserve_partitions(created.id, 2) == reserved
    assert reserved.pending_partitions == 1
    for count in (2, 1):
        await known.activate_partitions(created.id, count)
        assert known.find("a").pending_partitions == 0
    with pytest.raises(FailedPrecondition, match="not reserved"):
        await known.activate_partitions(created.id, 3)
    with pytest.raises(InvalidArgument, match="1 to 64"):
        await known.reserve_partitions(created.id, 65)


@pytest.mark.parametrize(
    ("recorded", "pending", "found", "still_pending"),
    [(1, 0, (0, 1, 2), 0), (3, 2, (0, 1), 1), (1, 0, (0, 2), 0)],
    ids=["added", "being added", "copyset lost"],
)
def test_restore_keeps_partitions_that_are_newer_than_the_backup(
    recorded: int, pending: int, found: tuple[int, ...], still_pending: int
) -> None:
    tables = Tables()
    keys = ((1, 7), (1, 5), (1, 6))
    tables.put(
        FilesystemRecord(id=1, name="f", store="/s", prefix="p", partitions=keys[:recorded], pending_partitions=pending)
    )
    survey = ClusterInventory(partitions=[(keys[each], PartitionInventory(1, each, False, [], [])) for each in found])
    if found == (0, 2):
        tables.put(LostCopysetRecord(pool=1, id=5))
    (record,), _ = filesystems.reconcile(tables, survey)
    assert (record.partitions, record.pending_partitions) == (keys, still_pending)
