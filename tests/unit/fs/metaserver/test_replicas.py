"""A replica on its disk: crashes, copies, damage, newer versions, and commands that nobody should send."""

from __future__ import annotations

import random
import shutil
from pathlib import Path
from typing import Any, get_args

import msgspec
import pytest

from curve_storage.consensus.api import Piece
from curve_storage.errors import Aborted, Corruption, CurveError, NewerVersion
from curve_storage.fs.metaserver import state_machine
from curve_storage.fs.protocol import requests as r
from curve_storage.fs.protocol.model import CHUNK, LARGEST, ROOT
from curve_storage.fs.protocol.requests import Head

STORED = Path(__file__).with_name("format-1.dump")


def fill(replica: Any, count: int, first: int = 0) -> None:
    for number in range(first, first + count):
        replica.do(r.SetXattr(replica.make(b"%d" % number), b"user.x", random.Random(number).randbytes(1000), 1))


async def pieces_of(source: Any) -> list[Piece]:
    return [piece async for piece in source.pieces()]


def test_ranges_end_where_they_are_said_to(replica: Any) -> None:
    engine = replica.machine.engine
    engine.write({bytes((9, n)): b"" for n in (1, 3, 4, 5, 7)})
    for start, end, expected in ((2, 6, [3, 4, 5]), (3, 5, [3, 4]), (6, 7, [])):
        found = [engine.scan(bytes((9, start)), bytes((9, end)), 9, backwards=back) for back in (False, True)]
        assert [[key[1] for key, _ in each] for each in found] == [expected, expected[::-1]]


async def test_a_crash_leaves_the_last_checkpoint(replica: Any, tmp_path: Path) -> None:
    fill(replica, 5)
    index, before = await replica.machine.checkpoint(), replica.everything()
    fill(replica, 5, 5)
    shutil.copytree(replica.path, tmp_path / "crashed")
    (tmp_path / "crashed" / "db" / "rocksdict-config.json").write_bytes(b"")  # rewritten at each start, without a sync
    replica.machine = replica.machines.load(tmp_path / "crashed", 1)
    assert replica.machine.durable_index() == index > 0 and replica.everything() == before


async def test_a_copy_is_of_one_moment_while_commands_go_on(replica: Any, replicas: Any) -> None:
    fill(replica, 300)
    source, before = await replica.machine.snapshot(), replica.everything()
    fill(replica, 5, 300)
    target = replicas()
    target.do(r.Format(1, 60), filesystem=2)
    outgoing = await target.machine.snapshot()
    sink, pieces = await target.machine.restore(), await pieces_of(source)
    for piece in pieces:
        await sink.piece(piece)
    await sink.commit(source.index)
    assert max(len(piece.data) for piece in pieces) < 160 * 1024, "so much is read in one turn of the loop"
    assert len(pieces) > 2 and target.everything() == before and target.machine.durable_index() == source.index
    assert sorted(path.name for path in target.path.parent.iterdir()) == [replica.path.name, target.path.name]
    with pytest.raises(Aborted):
        await pieces_of(outgoing)


async def test_a_copy_touches_no_other_replica_of_the_same_daemon(replica: Any, replicas: Any) -> None:
    target, other = replicas(), replicas()
    other.do(r.Format(1, 60))
    fill(other, 3)
    await other.machine.checkpoint()
    before, tables = other.everything(), {path: path.read_bytes() for path in other.path.rglob("*.sst")}
    source, sink = await replica.machine.snapshot(), await target.machine.restore()
    for piece in await pieces_of(source):
        await sink.piece(piece)
    await sink.commit(source.index)
    assert target.everything() == replica.everything() != before == other.everything()
    assert tables and tables == {path: path.read_bytes() for path in other.path.rglob("*.sst")}


async def test_a_damaged_copy_does_not_take_the_replicas_place(replica: Any, replicas: Any) -> None:
    source, target = await replica.machine.snapshot(), replicas()
    before, sink = target.everything(), await target.machine.restore()
    for piece in await pieces_of(source):
        await sink.piece(Piece(piece.name, piece.offset, bytes(piece.data).replace(b"format", b"Format")))
    with pytest.raises(Corruption):
        await sink.commit(source.index)
    sink.abort()
    assert target.everything() == before and len(list(target.path.parent.iterdir())) == 2


async def test_a_dump_of_the_first_format_loads(replicas: Any) -> None:
    target = replicas()
    sink = await target.machine.restore()
    await sink.piece(Piece("curvefs.dump", 0, STORED.read_bytes()))
    await sink.commit(6)
    folder = target.ask(r.Lookup(ROOT, b"folder")).inode
    (entry,) = target.ask(r.List(folder.node, 0, 10)).entries
    assert (entry.name, entry.inode.size) == (b"file", 70_000)
    assert [one.data or one.objects.number for _, one in target.ask(r.GetRecords(entry.inode.node, 0)).records] == [
        b"inline",
        7,
    ]
    assert target.ask(r.GetXattr(entry.inode.node, b"user.x")).data == b"value"
    assert not target.do(r.Remove(folder.node, b"file", False, 1), session=2).errno


async def test_rot_takes_the_replica_out_of_service(replica: Any) -> None:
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
            replica.ask(r.GetXattr(node, b"user.x"))
    with pytest.raises(Corruption):
        replica.do(r.Renew())


def test_what_a_newer_version_has_written_stops_it_and_changes_nothing(replica: Any) -> None:
    header, before = state_machine.header(Head(1, 1, 0, 1).pack(), 0), replica.everything()
    for entry in ((header, r.encode([63, 1])), (b"\2" + header[1:], r.encode(r.Renew()))):
        with pytest.raises(NewerVersion):
            replica.machine.apply(replica.machine.applied + 1, 1, entry[0], memoryview(entry[1]))
    assert replica.everything() == before


def wild(rng: random.Random, kind: Any) -> Any:
    """A value that the type of a field lets through, mostly."""
    match kind:
        case msgspec.inspect.StructType():
            return [kind.tag] * (kind.tag is not None) + [wild(rng, field.type) for field in kind.fields]
        case msgspec.inspect.UnionType():
            return wild(rng, rng.choice(kind.types))
        case msgspec.inspect.ListType():
            return [wild(rng, kind.item_type) for _ in range(rng.randrange(3))]
        case msgspec.inspect.IntType():
            edge = LARGEST if kind.lt is None and kind.le is None else kind.le or kind.lt - 1
            return rng.choice((0, 1, 1, 1, 2, 2, 3, 4, edge, edge - 1, 0o40755, 0o100644, 0o120777, CHUNK - 1))
        case msgspec.inspect.BytesType():
            return rng.choice((b"", b"a", b"b", b"g", b"..", b"x" * 300, bytes(4), b"system.posix_acl_default"))
        case msgspec.inspect.BoolType():
            return rng.random() < 0.5
    return None


@pytest.mark.parametrize("seed", range(3))
def test_no_request_that_a_leader_takes_ends_a_replica(replica: Any, seed: int) -> None:
    """It would end all of them, again at every start."""
    rng = random.Random(seed)
    replica.make(b"a")
    replica.make(b"b", 0o40755)
    kinds = [msgspec.inspect.type_info(one) for one in (*get_args(r.Command), *get_args(r.Query))]
    kinds = [kind for kind in kinds if kind.cls not in (r.Drop, r.Leave, r.Evict, r.SetQuota)]
    for _ in range(3000):
        kind = rng.choice(kinds)
        try:
            request = msgspec.msgpack.decode(r.encode(wild(rng, kind)), type=kind.cls)
        except msgspec.ValidationError:
            continue
        replica.wall += 0.2
        try:
            replica.do(request, rng.choice((1, 2))) if kind.tag < 64 else r.encode(replica.ask(request))
        except CurveError as error:
            raise AssertionError(request) from error
