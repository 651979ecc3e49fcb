"""What the quota or the store refuses: it is told, and no attempt leaves more behind than the first."""

from __future__ import annotations

import asyncio
import os
from contextlib import nullcontext
from typing import Any

import pytest

from curve_storage.client.files import open_file
from curve_storage.errors import NoSpace
from curve_storage.files import requests as r
from curve_storage.files.model import INLINE, Lock
from curve_storage.units import MiB


def quota(world: Any, size: int) -> None:
    world.apply(r.Head(1, 1, 0), r.SetQuota(size, None))


async def cut(mount: Any, node: int, size: int, unique: int = 1000) -> None:
    await asyncio.create_task(mount.files.alter(unique, r.SetAttributes(node, 1, size=size)))


async def test_a_truncation_that_fails_takes_no_writes_away(world: Any) -> None:
    mount = world.mount(1)
    await mount.open()
    for offset in (0, 1):  # hidden data: the file uses more when it gets longer
        await mount.write(b"a" * 10, offset, os.O_DSYNC)
    quota(world, 11)
    await mount.write(b"staged", 20)
    with pytest.raises(OSError, match="No space"):
        await cut(mount, world.node, 20)
    with pytest.raises(OSError, match="No space"):
        await mount.flush()
    quota(world, 0)
    await mount.flush()
    assert await world.mount(2).read() == b"a" * 11 + bytes(9) + b"staged"


@pytest.mark.parametrize("killed", [False, True])
async def test_writes_without_room_are_read_until_they_are_cut_off_and_never_after(world: Any, killed: bool) -> None:
    mount, seen = world.mount(1), []
    await mount.open()
    await mount.write(b"old", flags=os.O_DSYNC)
    quota(world, 3)
    await mount.write(b"newer")

    async def on_its_way(command: r.Command) -> None:
        if isinstance(command, r.SetAttributes):
            seen.append(await mount.read())

    async def dies(command: r.Command) -> None:
        if killed and isinstance(command, r.SetAttributes):
            raise asyncio.CancelledError

    mount.calls.before, mount.calls.after = on_its_way, dies
    await asyncio.gather(cut(mount, world.node, 0), return_exceptions=True)
    quota(world, 0)
    if killed:
        mount = world.mount(1, generation=2)
        await cut(mount, world.node, 0)
    await mount.flush()
    assert seen == [b"newer"] and await mount.read() == await world.mount(2).read() == b""


async def die_in_a_cut(world: Any, size: int, when: str) -> Any:
    """The successor. when: "before" or "after" the metaservers have got it."""
    mount = world.mount(1)
    await mount.open()
    await mount.write(b"staged", 20)

    async def dies(command: r.Command) -> None:
        if isinstance(command, r.SetAttributes):
            raise asyncio.CancelledError

    setattr(mount.calls, when, dies)
    await asyncio.gather(cut(mount, world.node, size), return_exceptions=True)
    return world.mount(1, generation=2)


@pytest.mark.parametrize("flushed", [False, True], ids=["repeated at once", "flushed first"])
@pytest.mark.parametrize(("when", "left"), [("before", b""), ("after", b"newer")])
async def test_a_truncation_that_cuts_off_writes_without_room_is_done_once(
    world: Any, when: str, left: bytes, flushed: bool
) -> None:
    other = world.mount(2)
    await other.write(b"old", flags=os.O_DSYNC)
    quota(world, 3)
    successor = await die_in_a_cut(world, 0, when)
    quota(world, 0)
    await other.write(b"newer", flags=os.O_DSYNC)
    if flushed:
        await asyncio.create_task(successor.flush())
        await successor.files.partitions.change(world.node, r.Renew())  # the metaservers forget their answer
    await cut(successor, world.node, 0)
    await successor.flush()
    assert await other.read(os.O_DIRECT) == await successor.read(os.O_DIRECT) == left


@pytest.mark.parametrize("when", ["before", "after"])
async def test_a_truncation_that_fails_in_a_successor_takes_no_writes_away(world: Any, when: str) -> None:
    other = world.mount(2)
    for offset in (0, 1):
        await other.write(b"a" * 10, offset, os.O_DSYNC)
    quota(world, 11)
    successor = await die_in_a_cut(world, 20, when)
    with pytest.raises(OSError, match="No space"):
        await cut(successor, world.node, 20)
    quota(world, 0)
    await world.mount(1, generation=3).flush()
    assert await other.read(os.O_DIRECT) == b"a" * 11 + bytes(9) + b"staged"


@pytest.mark.parametrize("killed", [False, True])
@pytest.mark.parametrize("by", ["quota", "store"])
async def test_the_stored_part_of_a_refused_flush_is_not_stored_again(
    world: Any, monkeypatch: pytest.MonkeyPatch, by: str, killed: bool
) -> None:
    monkeypatch.setattr(open_file, "MOST_RECORDS", 1)
    mount, other = world.mount(1), world.mount(2)
    store, put = mount.files.objects.store, mount.files.objects.store.put

    async def room_for_small_ones(name: str, data: bytes) -> None:
        if by == "store" and len(data) > 10:
            raise NoSpace("the store is full")
        await put(name, data)

    store.put = room_for_small_ones
    quota(world, 100 if by == "quota" else 0)
    await mount.open()
    await mount.write(b"first", INLINE)
    await mount.write(b"x" * 100, MiB)
    for _ in range(5):
        with pytest.raises((OSError, NoSpace)):
            await mount.flush()
    assert (await other.files.partitions.ask(world.node, r.GetUsage())).usage.bytes == 5
    assert len(list(world.store.glob("*/*"))) == 1
    await other.write(b"other", INLINE, os.O_DSYNC)
    store.put = put
    quota(world, 0)
    with mount.files.using(world.node) as file:  # as one that was on its way during the refusal
        file.write(INLINE - 5, memoryview(b"later"), 1)
    await mount.files.partitions.change(world.node, r.Renew())
    await (world.mount(1, generation=2) if killed else mount).flush()
    found = await other.files.read(world.node, INLINE - 5, MiB, os.O_DIRECT)
    assert found == b"later" + b"other".ljust(MiB - INLINE, b"\0") + b"x" * 100


async def test_a_successor_stores_all_of_a_flush_whose_second_attempt_was_cut_short(
    world: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(open_file, "MOST_RECORDS", 1)
    mount = world.mount(1)
    await mount.open()
    for offset in (0, 2, 4):
        await mount.write(b"x", offset)
    quota(world, 1)
    with pytest.raises(OSError, match="No space"):
        await mount.flush()
    quota(world, 0)
    await mount.files.partitions.change(world.node, r.Renew())

    async def dies(_: r.Command) -> None:
        raise asyncio.CancelledError

    mount.calls.after = dies
    await asyncio.gather(mount.flush(), return_exceptions=True)
    await world.mount(1, generation=2).flush()
    assert await world.mount(2).read() == b"x\0x\0x"


@pytest.mark.parametrize("synced", [False, True])
@pytest.mark.parametrize("how", ["unlock", "downgrade", "close", "release"])
async def test_writes_without_room_do_not_outlast_their_lock(world: Any, how: str, synced: bool) -> None:
    """Else they would be stored when there is room again, over what the next holder has written."""
    one, other, node = world.mount(1), world.mount(2), world.node
    handle, second, lock = await one.open(), await one.open(), Lock(0, 7, 0, 9, True)
    await one.locking.take(node, handle, lock)
    quota(world, 1)
    await one.write(b"stale")
    if synced:
        with pytest.raises(OSError, match="No space"):
            await one.files.sync(node, handle)
    await {
        "unlock": lambda: one.locking.give_up(node, lock),
        "downgrade": lambda: one.locking.take(node, handle, Lock(0, 7, 0, 9, False)),
        "close": lambda: one.locking.closed(node, lock.owner),
        "release": lambda: one.release(handle),
    }[how]()
    quota(world, 0)
    await other.write(b"newer", flags=os.O_DSYNC)
    for each in [second] if how == "release" else [handle, second]:
        told = synced and each == handle  # a database goes on after a transaction that had no room
        with nullcontext() if told else pytest.raises(OSError, match="Input/output"):
            await one.files.sync(node, each)
    assert await other.read(os.O_DIRECT) == await one.read(os.O_DIRECT) == b"newer"
