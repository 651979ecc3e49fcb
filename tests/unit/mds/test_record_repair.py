"""Tests for repairing a record that is corrupt on one etcd member from another member's copy."""

import pytest

from curve_storage.errors import Corruption, NoSpace, NotLeader
from curve_storage.mds.state.cluster_state import ClusterState
from curve_storage.mds.state.records import EntryRecord, encode
from curve_storage.mds.state.store import MemberCopy
from curve_storage.telemetry import metrics
from tests.support.memory_store import MemoryStore

OLD = EntryRecord(id=16, parent=1, name="a", size=1 << 30, epoch=1)
NEW = EntryRecord(id=16, parent=1, name="a", size=1 << 30, epoch=2)
KEY = NEW.key


def rotten(value: bytes) -> bytes:
    return value[:-1] + bytes([value[-1] ^ 4])


def store(*others: MemberCopy) -> MemoryStore:
    """Create a store whose queried member has a corrupt copy at revision 1."""
    made = MemoryStore({KEY: rotten(encode(NEW))})
    made.others[KEY] = list(others)
    return made


def repaired() -> float:
    return metrics.registry().get_sample_value("curve_mds_records_repaired_total") or 0.0


async def load(from_store: MemoryStore) -> ClusterState:
    state = ClusterState(from_store, lambda error: None)
    await state.load()
    return state


async def test_corrupt_record_is_repaired_from_intact_copy_and_counted() -> None:
    damaged = store(MemberCopy("b", 1, rotten(encode(NEW))), MemberCopy("c", 1, encode(NEW)))
    before = repaired()
    assert (await load(damaged)).tables.entries == {16: NEW}
    assert damaged.pairs[KEY] == encode(NEW) and not damaged.others
    assert repaired() == before + 1
    await load(damaged)
    assert damaged.commits == 1 and repaired() == before + 1


async def test_repair_uses_newest_intact_copy() -> None:
    damaged = store(MemberCopy("b", 2, encode(NEW)), MemberCopy("c", 1, encode(OLD)))
    assert (await load(damaged)).tables.entries == {16: NEW}


@pytest.mark.parametrize(
    "others",
    [
        [MemberCopy("b", 0, encode(OLD)), MemberCopy("c", 0, encode(OLD))],
        [MemberCopy("b", 2, rotten(encode(NEW))), MemberCopy("c", 1, encode(OLD))],
        [MemberCopy("b", 1, rotten(encode(NEW)))],
        [],
    ],
    ids=["others are older", "the newest of the others is damaged", "all damaged", "no other member"],
)
async def test_load_fails_without_intact_copy_of_newest_revision(others: list[MemberCopy]) -> None:
    damaged = store(*others)
    pairs = dict(damaged.pairs)
    with pytest.raises(Corruption) as caught:
        await load(damaged)
    assert caught.value.where == KEY
    assert damaged.pairs == pairs and damaged.commits == 0


async def test_key_present_on_one_member_makes_next_load_use_another_member() -> None:
    """The key itself is corrupt on that member, so the record is missing under its real key."""
    nobody_else = store()
    with pytest.raises(Corruption):
        await load(nobody_else)
    assert nobody_else.member_switches == 1
    everybody = store(MemberCopy("b", 1, rotten(encode(NEW))))
    with pytest.raises(Corruption):
        await load(everybody)
    assert everybody.member_switches == 0


async def test_intact_copy_is_served_when_etcd_is_too_full_to_store_repair() -> None:
    damaged = store(MemberCopy("b", 1, encode(NEW)))
    before = repaired()

    async def full(puts: object, deletes: object) -> None:
        raise NoSpace("etcd's database is full")

    damaged.commit = full  # type: ignore[method-assign, assignment]
    assert (await load(damaged)).tables.entries == {16: NEW}
    assert repaired() == before


async def test_mds_that_lost_leadership_does_not_repair_record() -> None:
    damaged = store(MemberCopy("b", 1, encode(NEW)))
    damaged.leader = False
    with pytest.raises(NotLeader):
        await load(damaged)
    assert damaged.pairs[KEY] != encode(NEW)
