"""Test that the work of one step of a metaserver does not grow with the number of files, slices or sessions."""

from pathlib import Path
from typing import Any

import pytest

from curve_storage.fs.metadata import keys, sessions
from curve_storage.fs.metadata.ops.slices import MAX_SLICES_PER_STEP
from curve_storage.fs.metadata.partition import Partition
from curve_storage.fs.metaserver import inventory
from curve_storage.fs.metaserver.kv_store import FrozenView, KvStore, shared_cache
from curve_storage.fs.protocol.model import ROOT_INO
from curve_storage.fs.protocol.requests.base import encode
from curve_storage.fs.protocol.requests.directories import Remove
from curve_storage.fs.protocol.requests.gc import CollectGarbage, GetGcWork
from curve_storage.units import MiB
from tests.integration.consensus.hosts import until
from tests.support.loop_steps import count_per_step
from tests.unit.fs.metaserver.conftest import KEEP

PREFIX = keys.prefix(1, 0)


async def test_tombstones_of_a_drained_queue_disappear_without_further_writes(tmp_path: Path) -> None:
    """Every later scan of the queue would otherwise step over all of them."""
    store = KvStore(tmp_path, shared_cache(MiB), create=True)
    queue = [number.to_bytes(8) for number in range(20_000)]
    try:
        for value in (b"", None):
            store.write(dict.fromkeys(queue, value))
            store.flush()
        await until(lambda: not store._db.live_files(), "the tombstones to be compacted")
    finally:
        store.close()


def test_view_does_not_seek_again_for_ranges_that_it_knows_to_be_empty(replica: Any) -> None:
    """Each of those seeks would step over the same tombstones."""
    replica.machine.kv_store.write({bytes((9, number)): b"" for number in (1, 200, 201)})
    cursor = replica.machine.kv_store.create_view()._cursor
    seeks = []

    class Counting:
        def __getattr__(self, name: str) -> Any:
            seeks.append(name == "seek")
            return getattr(cursor, name)

    ranges = [(bytes((9, number)), bytes((9, number + 1))) for number in (*range(1, 200, 2), 201, 203, 1)]
    pairs, _ = FrozenView(Counting(), Path(), set()).read_ranges(ranges, MiB)
    assert [key[1] for key, _ in pairs] == [1, 201, 1] and sum(seeks) == 3


def test_file_with_many_compacted_chunks_is_removed_in_bounded_steps(replica: Any) -> None:
    store = replica.machine.kv_store
    ino = replica.make(b"huge")
    inode = Partition(store, 1, 0).inode(ino)
    inode.layout = 3 * MAX_SLICES_PER_STEP
    layouts = {PREFIX + keys.key(keys.CHUNK_LAYOUT, ino, chunk): bytes(8) for chunk in range(inode.layout)}
    store.write({PREFIX + keys.key(keys.INODE, ino): encode(inode), **layouts})
    replica.do(Remove(ROOT_INO, b"huge", False, 1))
    replica.wait(KEEP + 5)
    while replica.ask(GetGcWork()).inodes_due:
        before = len(replica.everything())
        replica.do(CollectGarbage([], []))
        assert before - len(replica.everything()) <= MAX_SLICES_PER_STEP
    assert not layouts.keys() & dict(replica.everything()) and Partition(store, 1, 0).peek(ino) is None


async def test_inventory_reads_the_sessions_in_steps(replica: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    ended = encode(sessions.MountSession(ended=True))
    replica.machine.kv_store.write({PREFIX + keys.key(keys.SESSION, number): ended for number in range(1, 3001)})
    with count_per_step(monkeypatch, sessions, "load") as loads:
        (found,) = (await inventory.take_inventory(replica.machine, None)).partitions
    assert len(found.ended) == 3000 and max(loads) <= 1000
