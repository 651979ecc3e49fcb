"""Files that the kernel writes by itself, at moments that real mounts do not meet. Here the test writes to the backing
file."""

from __future__ import annotations

import asyncio
import errno
import os
import random
import struct
from contextlib import suppress
from typing import Any

import pytest
from crc32c import crc32c
from structlog.testing import capture_logs

from curve_storage.client.files.backing_file import only_theirs
from curve_storage.client.files.draft import BASELINE
from curve_storage.errors import NotFound
from curve_storage.filemount.drafts import Drafts
from curve_storage.files import requests as r
from curve_storage.files.model import INLINE, PIECE
from curve_storage.units import MiB


class Writer:
    """A data process whose kernel has the file open."""

    def __init__(self, world: Any, session: int = 1, generation: int = 1) -> None:
        self.mount = world.mount(session, generation)
        self.folder = world.folder / f"mount{session}" / "passed"
        self.folder.mkdir(exist_ok=True)
        self.files, self.node = self.mount.files, world.node
        self.drafts = Drafts(self.files, self.files.cache, self.folder, 0.0)
        self.files.partitions.settled = lambda: self.drafts.settled
        self.flush = self.mount.flush

    async def begin(self) -> Writer:
        await self.mount.open(os.O_WRONLY)
        assert self.drafts.begin(self.node, os.O_WRONLY)
        os.symlink("1", self.folder / str(self.node))
        return self

    def write(self, data: bytes, offset: int = 0) -> None:
        os.pwrite(self.drafts.of(self.node).file.descriptor, data, offset)

    async def read(self) -> bytes:
        return await self.mount.read(os.O_DIRECT)


async def killed(command: r.Command) -> None:
    if isinstance(command, r.Write):
        raise asyncio.CancelledError


def test_a_merge_touches_only_bytes_that_they_alone_have_changed() -> None:
    assert only_theirs(b"aaaaaaa", b"aabbaaa", b"acccaca") == [(1, 2), (5, 6)]


async def test_only_changed_pieces_are_stored_again_also_those_that_keep_their_crc(world: Any) -> None:
    def sealed(fill: bytes) -> bytes:
        return fill * (PIECE - 4) + struct.pack("<I", crc32c(fill * (PIECE - 4)))

    writer = await Writer(world).begin()
    writer.write(sealed(b"a") * 3)
    await writer.flush()
    before = set(world.store.glob("*/*"))
    assert crc32c(sealed(b"a")) == crc32c(sealed(b"b"))
    writer.write(sealed(b"b"), PIECE)
    await writer.flush()
    assert [new.read_bytes() for new in set(world.store.glob("*/*")) - before] == [sealed(b"b")]


async def test_a_write_during_the_upload_goes_with_the_next_flush(world: Any) -> None:
    writer, other = await Writer(world).begin(), world.mount(2)

    async def meanwhile(_: r.Command) -> None:
        writer.write(b"b" * 10)

    writer.write(b"a" * 50_000)
    writer.mount.calls.before = meanwhile
    await writer.flush()
    assert await other.read(os.O_DIRECT) == b"a" * 50_000
    await writer.flush()
    assert await other.read(os.O_DIRECT) == b"b" * 10 + b"a" * 49_990


async def test_what_another_mount_commits_during_the_upload_stays(world: Any) -> None:
    writer, other = await Writer(world).begin(), world.mount(2)
    theirs = [b"theirs"]

    async def meanwhile(_: r.Command) -> None:
        while theirs:
            await other.write(theirs.pop(), 20_000, os.O_DSYNC)

    writer.write(b"a" * 20_000)
    writer.write(b"z", 20_006)
    writer.mount.calls.before = meanwhile
    await writer.flush()
    assert await other.read(os.O_DIRECT) == b"a" * 20_000 + b"theirsz"
    assert len(list(world.store.glob("*/*"))) == 2, "the object of the refused push stays"


async def test_a_mount_that_writes_elsewhere_all_the_time_does_not_hold_it_up(world: Any) -> None:
    writer, other = await Writer(world).begin(), world.mount(2)
    commands: list[r.Command] = []

    async def meanwhile(command: r.Command) -> None:
        commands.append(command)
        assert len(commands) == 1
        await other.write(b"theirs", PIECE, os.O_DSYNC)

    writer.write(b"mine")
    writer.mount.calls.before = meanwhile
    await writer.flush()
    assert await other.read(os.O_DIRECT) == b"mine".ljust(PIECE, b"\0") + b"theirs"


@pytest.mark.parametrize("size", [100, 50_000])
@pytest.mark.parametrize("moment", ["before", "after"])
@pytest.mark.parametrize("then", ["overwritten there", "zeroed here"])
async def test_a_successor_ends_the_push_once(world: Any, size: int, moment: str, then: str) -> None:
    first, other = await Writer(world).begin(), world.mount(2)
    first.write(b"a" * size)
    setattr(first.mount.calls, moment, killed)
    with pytest.raises(asyncio.CancelledError):
        await first.flush()
    if then == "zeroed here":
        first.write(expected := bytes(size))
    else:
        await other.write(b"b" * size, flags=os.O_DSYNC)
        expected = (b"b" if moment == "after" else b"a") * size
    successor = Writer(world, generation=2)
    await successor.files.partitions.change(world.node, r.Renew())
    await successor.flush()
    assert await other.read(os.O_DIRECT) == await successor.read() == expected and successor.drafts.settled


async def test_a_successor_stores_nothing_again_and_leaves_the_time(world: Any) -> None:
    first = await Writer(world).begin()
    first.write(b"a" * 200_000)
    inode = await first.files.alter(0, r.SetAttributes(world.node, 7, mtime=7))
    successor = Writer(world, generation=2)
    await successor.flush()
    assert await successor.files.ask(world.node, r.GetInode(world.node)) == inode and inode.mtime == 7


async def test_no_flipped_bit_of_the_baseline_loses_a_write(world: Any) -> None:
    writer, other = await Writer(world).begin(), world.mount(2)
    writer.write(b"stored")
    await writer.flush()
    path = writer.folder / f"{world.node}{BASELINE}"
    noted = path.read_bytes()
    for place in range(len(noted)):
        path.write_bytes(noted[:place] + bytes([noted[place] ^ 1 << place % 8]) + noted[place + 1 :])
        writer.write(data := b"%03d" % place, 6)
        writer = Writer(world, generation=2 + place)
        await writer.flush()
        assert await other.read(os.O_DIRECT) == b"stored" + data
        await other.files.alter(0, r.SetAttributes(world.node, 1, size=6))


async def test_damage_of_the_backing_file_is_stored_only_with_a_write(world: Any) -> None:
    writer, other = await Writer(world).begin(), world.mount(2)
    writer.write(b"whole")
    await writer.flush()
    file = writer.drafts.of(world.node).file
    mtime = file.stat().st_mtime_ns
    writer.write(b"?")
    file.mark(mtime)
    await writer.flush()
    assert await other.read(os.O_DIRECT) == b"whole"
    writer.write(b"!", 5)
    await writer.flush()
    assert await other.read(os.O_DIRECT) == b"?hole!"


async def test_refused_writes_that_are_discarded_never_land(world: Any) -> None:
    writer, other = await Writer(world).begin(), world.mount(2)
    writer.write(b"a" * PIECE)
    await writer.flush()
    world.apply(r.Head(1, 1, 0), r.SetQuota(PIECE, None))
    writer.write(b"b" * 2 * PIECE)
    with pytest.raises(OSError) as raised:
        await writer.files.alter(0, r.SetAttributes(world.node, 1, size=5))
    assert raised.value.errno == errno.ENOSPC and await writer.read() == b"b" * 2 * PIECE
    await writer.files.flush_or_lose(world.node)
    world.apply(r.Head(1, 1, 0), r.SetQuota(0, None))
    writer.write(b"c", 1)
    await writer.flush()
    assert await other.read(os.O_DIRECT) == await writer.read() == b"ac" + b"a" * (PIECE - 2)


async def test_readers_keep_what_was_stored_when_refused_writes_go_with_their_lock(world: Any) -> None:
    writer = await Writer(world).begin()
    writer.write(b"a" * PIECE)
    await writer.flush()
    await writer.mount.lock(handle := await writer.mount.open(os.O_WRONLY))
    world.apply(r.Head(1, 1, 0), r.SetQuota(PIECE, None))
    writer.write(b"b" * 5000, PIECE)
    with capture_logs() as said:
        await writer.mount.release(handle)
    assert os.pread(writer.drafts.of(world.node).file.descriptor, MiB, 0) == b"a" * PIECE
    assert [each["bytes"] for each in said if "are lost" in each["event"]] == [5000]


@pytest.mark.parametrize("seed", range(6))
async def test_two_such_mounts_and_their_successors_keep_each_others_bytes(world: Any, seed: int) -> None:
    """Each writes to every other slot, whenever it likes; truncations come when all is stored."""
    rng, slot, model = random.Random(seed), (7, 3000, 50_000)[seed % 3], bytearray()
    writers = [await Writer(world, session).begin() for session in (1, 2)]
    for generation in range(2, 120):
        side, kind = rng.randrange(2), rng.random()
        writer = writers[side]
        if kind < 0.55:
            offset = (2 * rng.randrange(4) + side) * slot + rng.randrange(slot // 2)
            data = rng.randbytes(rng.randint(1, slot // 2)) if kind < 0.45 else bytes(slot // 2)
            writer.write(data, offset)
            model[:] = model.ljust(offset, b"\0")
            model[offset : offset + len(data)] = data
        elif kind < 0.7:
            await writer.flush()
        elif kind < 0.8:
            await writer.read()
        elif kind < 0.92:
            setattr(writer.mount.calls, rng.choice(("before", "after")), killed)
            with suppress(asyncio.CancelledError):
                await writer.flush()
            writer.files.stop()
            writers[side] = Writer(world, side + 1, generation)
        else:
            for each in writers:
                await each.flush()
            assert await writer.read() == await world.mount(3).read() == model
            size = rng.randrange(8 * slot)
            await writer.files.alter(0, r.SetAttributes(world.node, 1, size=size))
            model[:] = model[:size].ljust(size, b"\0")
            assert [await each.read() for each in writers] == [model, model]
    await asyncio.gather(*(each.flush() for each in writers))
    assert len(model) < MiB and await world.mount(3).read() == model


async def test_the_baseline_of_a_file_that_is_rewritten_for_ever_stays_small(world: Any) -> None:
    writer, other = await Writer(world).begin(), world.mount(2)
    writer.write(b"far", PIECE)
    for turn in range(1, 200):
        writer.write(bytes([turn]) * INLINE)
        await writer.flush()
    assert (writer.folder / f"{world.node}{BASELINE}").stat().st_size < 1.1 * MiB
    await other.write(b"FAR", PIECE, os.O_DSYNC)
    writer.write(b"!", PIECE + 3)
    await Writer(world, generation=2).flush()
    assert await other.read(os.O_DIRECT) == (bytes([199]) * INLINE).ljust(PIECE, b"\0") + b"FAR!"


async def test_what_was_not_written_here_is_not_stored_again_when_its_old_object_has_gone(world: Any) -> None:
    writer, other = await Writer(world).begin(), world.mount(2)
    writer.write(b"a" * 2 * PIECE)
    await writer.flush()
    (old,) = world.store.glob("*/*")
    await other.write(b"b" * 2 * PIECE, flags=os.O_DSYNC)
    old.unlink()  # collected while the writer was cut off
    writer.write(b"c" * PIECE)
    await writer.flush()
    assert await other.read(os.O_DIRECT) == await writer.read() == b"c" * PIECE + b"b" * PIECE


async def test_a_pull_whose_objects_have_gone_since_gives_way_to_a_new_one(world: Any) -> None:
    writer, other = await Writer(world).begin(), world.mount(2)
    await other.write(b"a" * PIECE, flags=os.O_DSYNC)
    (old,) = world.store.glob("*/*")
    old.unlink()
    with pytest.raises(NotFound):  # missing, not replaced
        await writer.read()
    await other.write(b"b" * PIECE, flags=os.O_DSYNC)
    writer.write(b"mine", PIECE)
    await writer.flush()
    assert await other.read(os.O_DIRECT) == await writer.read() == b"b" * PIECE + b"mine"
