"""Test a metaserver replica on disk: crashes, Raft snapshots, corruption, newer formats and malformed commands."""

import asyncio
import random
import shutil
from contextlib import nullcontext
from pathlib import Path
from typing import Any, get_args

import msgspec
import pytest

from curve_storage.consensus.api import SnapshotPiece
from curve_storage.errors import Aborted, Corruption, CurveError, NewerVersion, Overloaded
from curve_storage.fs.admin import dump
from curve_storage.fs.metaserver import raft_snapshot, state_machine
from curve_storage.fs.protocol.model import CHUNK_SIZE, MAX_INT64, ROOT_INO
from curve_storage.fs.protocol.requests.attributes import GetXattr, SetXattr
from curve_storage.fs.protocol.requests.base import BaseCommand, RequestHeader, encode
from curve_storage.fs.protocol.requests.codec import Command, Query
from curve_storage.fs.protocol.requests.directories import ListDirectory, Lookup, Remove
from curve_storage.fs.protocol.requests.partitions import DropPartition, FormatPartition
from curve_storage.fs.protocol.requests.quotas import SetQuota
from curve_storage.fs.protocol.requests.sessions import EndSession, EvictSession, RenewSession, ResumeAfterRescue
from curve_storage.fs.protocol.requests.slices import GetSlices

STORED = Path(__file__).with_name("format-1.dump")


def fill(replica: Any, count: int, first: int = 0) -> None:
    for number in range(first, first + count):
        replica.do(SetXattr(replica.make(b"%d" % number), b"user.x", random.Random(number).randbytes(1000), 1))


async def pieces_of(source: Any) -> list[SnapshotPiece]:
    return [piece async for piece in source.pieces()]


def test_range_scan_includes_start_and_excludes_end_in_both_directions(replica: Any) -> None:
    engine = replica.machine.kv_store
    engine.write({bytes((9, n)): b"" for n in (1, 3, 4, 5, 7)})
    for start, end, expected in ((2, 6, [3, 4, 5]), (3, 5, [3, 4]), (6, 7, [])):
        found = [engine.scan(bytes((9, start)), bytes((9, end)), 9, backwards=back) for back in (False, True)]
        assert [[key[1] for key, _ in each] for each in found] == [expected, expected[::-1]]


async def test_replica_recovers_to_last_checkpoint_after_crash(replica: Any, tmp_path: Path) -> None:
    fill(replica, 5)
    index = await replica.machine.checkpoint()
    before = replica.everything()
    fill(replica, 5, 5)
    shutil.copytree(replica.path, tmp_path / "crashed")
    # This file is rewritten without a sync at every start, so a crash can leave it empty.
    (tmp_path / "crashed" / "db" / "rocksdict-config.json").write_bytes(b"")
    replica.machine = replica.machines.load(tmp_path / "crashed", 1)
    assert replica.machine.durable_index() == index > 0 and replica.everything() == before


async def test_raft_snapshot_includes_the_commands_that_are_applied_while_it_is_sent(
    replica: Any, replicas: Any
) -> None:
    fill(replica, 300)
    replica.do(FormatPartition(1, 60), filesystem=3)
    source = await replica.machine.snapshot()
    target = replicas()
    target.do(FormatPartition(1, 60), filesystem=2)
    outgoing = await target.machine.snapshot()
    sink = await target.machine.restore()
    pieces = []
    states = {}
    async for piece in source.pieces():
        states[replica.machine.applied] = replica.everything()
        pieces.append(piece)
        # The transport may split a piece anywhere.
        for start, end in ((0, 3), (3, 20), (20, None)):
            await sink.piece(SnapshotPiece(piece.name, piece.offset + start, piece.data[start:end]))
        fill(replica, 5, 300 + 5 * len(pieces))
        replica.do(Remove(ROOT_INO, b"%d" % len(pieces), False, 1))
        if len(pieces) == 2:
            replica.do(DropPartition(), filesystem=3)
    await sink.commit(source.index)
    before = states[max(states)]
    assert max(len(piece.data) for piece in pieces) < 160 * 1024, "so much is read in one turn of the loop"
    assert len(pieces) > 2 and target.everything() == before and target.machine.durable_index() == source.index
    assert sorted(path.name for path in target.path.parent.iterdir()) == [replica.path.name, target.path.name]
    with pytest.raises(Aborted):
        await pieces_of(outgoing)


async def test_raft_snapshot_ends_although_each_command_appends_to_the_database(replica: Any, replicas: Any) -> None:
    """Check that a transfer ends under writes of extended attributes, whose keys sort last in the database."""
    source = await replica.machine.snapshot()
    target = replicas()
    sink = await target.machine.restore()
    count = 0
    async for piece in source.pieces():
        await sink.piece(piece)
        sent = replica.everything()
        fill(replica, 1, count := count + 1)
        assert count < 10
    await sink.commit(source.index)
    assert target.everything() == sent


async def test_raft_snapshot_lacks_a_partition_that_is_dropped_after_it_was_sent(replica: Any, replicas: Any) -> None:
    fill(replica, 150)
    source = await replica.machine.snapshot()
    target = replicas()
    sink = await target.machine.restore()
    pieces = source.pieces()
    await sink.piece(await anext(pieces))
    fill(replica, 5, 150)
    replica.do(DropPartition())
    async for piece in pieces:
        await sink.piece(piece)
    await sink.commit(source.index)
    assert target.everything() == replica.everything()


@pytest.mark.parametrize("files", [1, 50])
async def test_bytes_that_wait_for_a_slow_receiver_are_limited(
    replica: Any, monkeypatch: pytest.MonkeyPatch, files: int
) -> None:
    """Only the newest value of a key waits, so overwriting one file stays within the limit."""
    monkeypatch.setattr(raft_snapshot, "_MAX_UNSENT_BYTES", 500_000)
    inos = [replica.make(b"early %d" % number) for number in range(files)]
    fill(replica, 300)
    pieces = (await replica.machine.snapshot()).pieces()
    await anext(pieces)
    for number in range(50):
        replica.do(SetXattr(inos[number % files], b"user.x", random.randbytes(20_000), 1))
    with pytest.raises(Overloaded) if files > 1 else nullcontext():
        await anext(pieces)


async def test_snapshot_misses_no_change_when_another_one_overflows(
    replica: Any, replicas: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(raft_snapshot, "_MAX_UNSENT_BYTES", 500_000)
    inos = [replica.make(b"early %d" % number) for number in range(30)]
    fill(replica, 300)

    def change(some_inos: list[int]) -> None:
        for ino in some_inos:
            replica.do(SetXattr(ino, b"user.x", random.randbytes(20_000), 1))

    # The stalled snapshot has a backlog when the second one starts, so only it exceeds the limit.
    stalled_pieces = (await replica.machine.snapshot()).pieces()
    await anext(stalled_pieces)
    change(inos[:20])
    target = replicas()
    source = await replica.machine.snapshot()
    sink = await target.machine.restore()
    pieces = source.pieces()
    for _ in range(3):
        await sink.piece(await anext(pieces))
    change(inos[20:])
    with pytest.raises(Overloaded):
        await anext(stalled_pieces)
    async for piece in pieces:
        await sink.piece(piece)
    await sink.commit(source.index)
    assert target.everything() == replica.everything()


async def test_installing_snapshot_does_not_affect_other_replicas(replica: Any, replicas: Any) -> None:
    target = replicas()
    other = replicas()
    other.do(FormatPartition(1, 60))
    fill(other, 3)
    await other.machine.checkpoint()
    before = other.everything()
    tables = {path: path.read_bytes() for path in other.path.rglob("*.sst")}
    source = await replica.machine.snapshot()
    sink = await target.machine.restore()
    for piece in await pieces_of(source):
        await sink.piece(piece)
    await sink.commit(source.index)
    assert target.everything() == replica.everything() != before == other.everything()
    assert tables and tables == {path: path.read_bytes() for path in other.path.rglob("*.sst")}


@pytest.mark.parametrize("damage", ["changed", "truncated"])
async def test_corrupt_snapshot_does_not_replace_replica(replica: Any, replicas: Any, damage: str) -> None:
    fill(replica, 150)
    source = await replica.machine.snapshot()
    target = replicas()
    before = target.everything()
    sink = await target.machine.restore()
    first, *others = await pieces_of(source)
    with pytest.raises(Corruption):
        await sink.piece(first if damage == "truncated" else SnapshotPiece(first.name, 0, first.data[:-1] + b"?"))
        await sink.commit(source.index)
    assert others
    sink.abort()
    await asyncio.wrap_future(target.machine._context.io.submit(int))
    assert target.everything() == before and len(list(target.path.parent.iterdir())) == 2


def test_a_dump_of_the_first_format_loads(replicas: Any) -> None:
    target = replicas()
    dump.read(STORED, target.machine.kv_store)
    directory = target.ask(Lookup(ROOT_INO, b"folder")).inode
    (entry,) = target.ask(ListDirectory(directory.ino, 0, 10)).entries
    assert (entry.name, entry.inode.size) == (b"file", 70_000)
    assert [one.data or one.objects.number for _, one in target.ask(GetSlices(entry.inode.ino, 0)).slices] == [
        b"inline",
        7,
    ]
    assert target.ask(GetXattr(entry.inode.ino, b"user.x")).data == b"value"
    assert not target.do(Remove(directory.ino, b"file", False, 1), session=2).errno


async def test_corrupt_table_file_takes_replica_out_of_service(replica: Any) -> None:
    fill(replica, 100)
    await replica.machine.checkpoint()
    replica.machine.close()
    table = max((replica.path / "db").glob("*.sst"), key=lambda path: path.stat().st_size)
    data = bytearray(table.read_bytes())
    data[len(data) // 2] ^= 1
    table.write_bytes(data)
    replica.machine = replica.machines.load(replica.path, 1)
    with pytest.raises(Corruption):
        for node in range(2, 102):
            replica.ask(GetXattr(node, b"user.x"))
    with pytest.raises(Corruption):
        replica.do(RenewSession())


def test_log_entry_of_newer_version_raises_and_changes_nothing(replica: Any) -> None:
    header = state_machine.encode_header(RequestHeader(1, 1, 0, 1).pack(), 0)
    before = replica.everything()
    for entry in ((header, encode([63, 1])), (b"\2" + header[1:], encode(RenewSession()))):
        with pytest.raises(NewerVersion):
            replica.machine.apply(replica.machine.applied + 1, 1, entry[0], memoryview(entry[1]))
    assert replica.everything() == before


def random_value(rng: random.Random, kind: Any) -> Any:
    """Return a random value, biased toward edge cases, that is usually valid for the field type."""
    match kind:
        case msgspec.inspect.StructType():
            return [kind.tag] * (kind.tag is not None) + [random_value(rng, field.type) for field in kind.fields]
        case msgspec.inspect.UnionType():
            return random_value(rng, rng.choice(kind.types))
        case msgspec.inspect.ListType():
            return [random_value(rng, kind.item_type) for _ in range(rng.randrange(3))]
        case msgspec.inspect.DictType():
            return {random_value(rng, kind.key_type): random_value(rng, kind.value_type)}
        case msgspec.inspect.IntType():
            edge = MAX_INT64 if kind.lt is None and kind.le is None else kind.le or kind.lt - 1
            return rng.choice((0, 1, 1, 1, 2, 2, 3, 4, edge, edge - 1, 0o40755, 0o100644, 0o120777, CHUNK_SIZE - 1))
        case msgspec.inspect.BytesType():
            return rng.choice((b"", b"a", b"b", b"g", b"..", b"x" * 300, bytes(4), b"system.posix_acl_default"))
        case msgspec.inspect.BoolType():
            return rng.random() < 0.5
    return None


@pytest.mark.parametrize("seed", range(3))
def test_no_decodable_request_crashes_replica(replica: Any, seed: int) -> None:
    """Such a request would crash every replica, and again at each restart when the log is replayed."""
    rng = random.Random(seed)
    replica.make(b"a")
    replica.make(b"b", 0o40755)
    kinds = [msgspec.inspect.type_info(one) for one in (*get_args(Command), *get_args(Query))]
    excluded = (DropPartition, EndSession, EvictSession, ResumeAfterRescue, SetQuota)
    kinds = [kind for kind in kinds if kind.cls not in excluded]
    for _ in range(3000):
        kind = rng.choice(kinds)
        try:
            request = msgspec.msgpack.decode(encode(random_value(rng, kind)), type=kind.cls)
        except msgspec.ValidationError:
            continue
        replica.wall += 0.2
        try:
            replica.do(request, rng.choice((1, 2))) if isinstance(request, BaseCommand) else encode(
                replica.ask(request)
            )
        except CurveError as error:
            raise AssertionError(request) from error
