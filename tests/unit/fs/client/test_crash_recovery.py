"""Test the recovery of a lost mount's staged writes and journals, in the states that a power loss can leave."""

from __future__ import annotations

import asyncio
import errno
import io
import os
import random
import shutil
from pathlib import Path
from typing import Any

import pytest
from structlog.testing import capture_logs

from curve_storage.fs.client import crash_recovery, open_file
from curve_storage.fs.client.write_behind.journal import Journal, JournalEntry
from curve_storage.fs.protocol.model import ROOT_INO, Slice
from curve_storage.fs.protocol.requests.attributes import GetInode, SetAttributes, SetXattr
from curve_storage.fs.protocol.requests.base import Reply, encode
from curve_storage.fs.protocol.requests.codec import Command
from curve_storage.fs.protocol.requests.leases import ReleaseInode
from curve_storage.fs.protocol.requests.locks import CloseLocks
from curve_storage.fs.protocol.requests.slices import SetWriteError, Write

PART = 20_000


def part(number: int) -> bytes:
    return bytes((65 + number,)) * PART


def staged(world: Any, session: int = 1) -> Path:
    return Path(world.folder / f"mount{session}" / "staged")


def saver(world: Any, generation: int) -> Any:
    """Return a mount that ignores the staged files, for use of its connection and object store only."""
    staged(world).rename(aside := world.folder / "aside")
    mount = world.mount(1, generation)
    aside.rename(staged(world))
    mount.files.metadata.settled = lambda: False
    return mount


async def save(world: Any, mount: Any = None) -> list[str]:
    """Recover the staged writes and return the reasons for any rejections."""
    files = (mount or saver(world, 9)).files
    with capture_logs() as said:
        await crash_recovery.recover_staged_writes(staged(world), files.metadata, files.objects)
    assert not os.listdir(staged(world))
    return [each["reason"] for each in said if "rejected the staged writes" in each["event"]]


async def content(world: Any) -> bytes:
    return bytes(await world.mount(50).read())


async def three_stages(world: Any) -> Any:
    """Return a mount with one stored write, followed by three staging files of two writes each."""
    mount = world.mount(1)
    await mount.open()
    await mount.write(part(0), flags=os.O_DSYNC)
    for number in range(1, 7):
        await mount.write(part(number), number * PART)
        if number % 2 == 0:
            # Start a new staging file, as if this one were full.
            mount.files.files[world.node]._current = None
    return mount


WHOLE = b"".join(map(part, range(7)))


@pytest.mark.parametrize("stored", range(3))
async def test_staged_writes_are_stored(world: Any, stored: int) -> None:
    file = (await three_stages(world)).files.files[world.node]
    await file._commit_all(file.staging_files[:stored])
    assert await save(world) == [] and await content(world) == WHOLE


@pytest.mark.parametrize("seed", range(30))
async def test_damaged_staging_files_are_recovered_up_to_first_damage(world: Any, seed: int) -> None:
    await three_stages(world)
    rng, files = random.Random(seed), sorted(staged(world).iterdir())
    which = rng.randrange(3)
    data = files[which].read_bytes()
    at, one = rng.choice((rng.randrange(120), rng.randrange(len(data)))), (len(data) - 2 * PART) // 2 + PART
    tail, other = data[-(PART + 28) :], files[which - 1].read_bytes()
    damaged = [
        data[:at],
        data[:at] + b"\xff" * 9 + data[at + 9 :],
        data[: at - at % 4096] + bytes(4096) + data[at - at % 4096 + 4096 :],
        data[: -2 * len(tail)] + tail + data[-2 * len(tail) : -len(tail)],
        data[: -len(tail)] + other[-len(tail) :],
        other,
    ][seed % 6]
    files[which].write_bytes(damaged) if seed < 27 else files[which].unlink()
    await save(world)
    found = await content(world)
    assert found == WHOLE[: len(found)] and len(found) // PART in (1 + 2 * which, 2 + 2 * which)
    if seed < 27 and seed % 6 < 3 and at > one + 4200:
        assert len(found) == (2 + 2 * which) * PART


async def test_recovery_does_not_overwrite_later_write_of_another_mount(world: Any) -> None:
    await three_stages(world)
    await world.mount(2).write(b"theirs", PART, flags=os.O_DSYNC)
    reasons = await save(world)
    assert len(reasons) == 3 and "changed" in reasons[0] and await content(world) == part(0) + b"theirs"
    assert len([each for each in world.store.rglob("*") if each.is_file()]) == 1


async def test_recovery_detects_foreign_write_even_after_own_earlier_commit(world: Any) -> None:
    file = (await three_stages(world)).files.files[world.node]
    await world.mount(2).write(b"theirs", 3 * PART, flags=os.O_DSYNC)
    await file._commit_all(file.staging_files[:1])
    assert len(await save(world)) == 2 and await content(world) == WHOLE[: 3 * PART] + b"theirs"


async def test_already_committed_staging_file_is_not_recovered_again(world: Any) -> None:
    mount = await three_stages(world)
    shutil.copytree(staged(world), world.folder / "disk")
    await mount.flush()
    await mount.files.flush_and_execute(0, SetAttributes(world.node, 1, size=PART))
    shutil.copytree(world.folder / "disk", staged(world), dirs_exist_ok=True)
    assert len(await save(world)) == 3 and await content(world) == part(0)


async def test_staging_files_of_another_mount_are_rejected(world: Any) -> None:
    await three_stages(world)
    assert len(await save(world, world.mount(2))) == 3 and await content(world) == part(0)


@pytest.mark.parametrize(
    ("mine", "given_up", "reason"), [(True, True, "lost its lock"), (False, False, "holds a lock")]
)
async def test_recovery_rejects_writes_if_lock_was_lost_or_is_held_by_another_mount(
    world: Any, mine: bool, given_up: bool, reason: str
) -> None:
    lost, other = world.mount(1), world.mount(2)
    handle = await lost.open()
    if mine:
        await lost.lock(handle)
    await lost.write(b"late")
    world.wait(40)
    await other.lock(theirs := await other.open())
    if given_up:
        await other.release(theirs)
    (said,) = await save(world)
    assert reason in said and await content(world) == b""


async def test_writes_dropped_with_lost_lock_are_deleted_durably_before_lock_is_closed(
    world: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    loser, other, events = world.mount(1), world.mount(2), []
    await loser.lock(handle := await loser.open())
    world.wait(40)
    await other.lock(await other.open())
    await loser.write(b"late")

    async def sent(command: Command) -> None:
        events.append(type(command))

    loser.calls.before = sent
    monkeypatch.setattr(os, "fsync", lambda directory: events.append(os.listdir(directory)))
    await loser.release(handle)
    assert events == [Write, SetWriteError, [], CloseLocks]


async def test_recovery_succeeds_if_expired_lock_was_not_taken_by_another_mount(world: Any) -> None:
    lost = world.mount(1)
    await lost.lock(await lost.open())
    await lost.write(b"late")
    world.wait(40)
    assert await save(world) == [] and await content(world) == b"late"


@pytest.mark.parametrize("when", ["before", "after"])
@pytest.mark.parametrize("commands", range(3))
async def test_interrupted_recovery_resumes_without_duplicate_commits(world: Any, when: str, commands: int) -> None:
    await three_stages(world)
    first, stopped, left = saver(world, 2), asyncio.Event(), iter(range(commands, -1, -1))

    async def hang(_: Command) -> None:
        if not next(left):
            stopped.set()
            await asyncio.Event().wait()

    setattr(first.calls, when, hang)
    task = asyncio.create_task(
        crash_recovery.recover_staged_writes(staged(world), first.files.metadata, first.files.objects)
    )
    await stopped.wait()
    task.cancel()
    assert await save(world) == [] and await content(world) == WHOLE
    assert (await world.mount(51).files.query_inode(world.node, GetInode(world.node))).version == 4


@pytest.mark.parametrize("theirs", [b"", b"theirs"])
async def test_recovery_does_not_repeat_commit_whose_reply_was_lost(world: Any, theirs: bytes) -> None:
    lost, stopped = await three_stages(world), asyncio.Event()
    if theirs:
        await world.mount(2).write(theirs, 3 * PART, flags=os.O_DSYNC)

    async def hang(_: Command) -> None:
        stopped.set()
        await asyncio.Event().wait()

    lost.calls.after = hang
    task = asyncio.create_task(lost.flush())
    await stopped.wait()
    assert bool(await save(world)) == bool(theirs)
    assert await content(world) == (WHOLE[: 3 * PART] + theirs if theirs else WHOLE)
    assert (await world.mount(51).files.query_inode(world.node, GetInode(world.node))).version == (3 if theirs else 4)
    task.cancel()


async def test_staged_writes_based_on_lost_journal_entry_are_rejected(world: Any, mount: Any) -> None:
    """This holds even if another mount has produced content with the same version number."""
    lost = await mount(3)
    world.node = await lost.make(await lost.busy_in(b"busy"), b"file")
    await lost.behind.sync(ROOT_INO)
    lost.link.up.clear()
    inode = (await lost.write(world.node, b"in the journal")).inode
    lost.behind.stop()
    files = world.mount(1).files
    files.add_handle(1, inode, os.O_RDWR)
    await files.write(2, world.node, 0, memoryview(b"staged"), 0)
    world.wait(20)
    other = await mount(2, take_leases=False)
    theirs = await other.do(world.node, Write(world.node, [Slice(0, 4, data=b"them")], 1))
    assert theirs.inode.version == inode.version
    assert len(await save(world)) == 1 and await content(world) == b"them"


async def test_staging_file_needing_several_commands_is_recovered_completely(
    world: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(open_file, "MAX_SLICES_PER_COMMAND", 2)
    lost = world.mount(1)
    await lost.open()
    for at in range(0, 10, 2):
        await lost.write(b"x", at)
    assert await save(world) == [] and await content(world) == b"x\0x\0x\0x\0x"


def test_journal_entry_is_valid_only_at_its_original_position(tmp_path: Path) -> None:
    def written(mount: str, name: str) -> Journal:
        (folder := tmp_path / mount / "journals").mkdir(parents=True, exist_ok=True)
        journal = Journal(folder / name)
        for node in range(3):
            journal.append(JournalEntry(0, ReleaseInode(node), encode(Reply()), []))
        journal.close()
        return journal

    journal = written("a", "0.1")
    data, size = journal.path.read_bytes(), journal.size // 3
    others = [each.path.read_bytes()[size:] for each in (written("a", "0.2"), written("b", "0.1"))]
    for rest in (data[2 * size :], data[:size], *others):
        journal.path.write_bytes(data[:size] + rest)
        assert len(journal.read()) == 1


@pytest.mark.parametrize(
    "change",
    [{"mode": 0o4755}, {"mode": 0o444}, {"uid": 7}, {"gid": 7}, {"name": b"security.capability", "value": b"all"}],
)
async def test_recovery_rejects_writes_if_file_permissions_have_changed(world: Any, change: Any) -> None:
    await three_stages(world)
    await world.mount(2).files.change_inode(
        world.node, (SetXattr if "name" in change else SetAttributes)(world.node, time=1, **change), 0
    )
    assert len(await save(world)) == 3 and await content(world) == part(0)


async def test_staged_writes_are_rejected_if_preceding_chmod_was_lost(world: Any, mount: Any) -> None:
    """The lost chmod may have restricted access to the file or cleared its setuid bit."""
    lost = await mount(3)
    world.node = await lost.make(await lost.busy_in(b"busy"), b"file")
    await lost.behind.sync(ROOT_INO)
    lost.link.up.clear()
    inode = (await lost.do(world.node, SetAttributes(world.node, 1, mode=0o600))).inode
    lost.behind.stop()
    files = world.mount(1).files
    files.add_handle(1, inode, os.O_RDWR)
    await files.write(2, world.node, 0, memoryview(b"secret"), 0)
    world.wait(20)
    assert len(await save(world)) == 1 and await content(world) == b""


def bad_sector(monkeypatch: pytest.MonkeyPatch, path: Path, at: int | None) -> None:
    """Simulate a bad sector at offset `at`: reads stop short of it, and reads that start in it fail with EIO.

    If `at` is None, the sector holds the inode, so the file cannot be opened.
    """

    def broken(function: Any) -> Any:
        def call(name: Any, *more: Any, **named: Any) -> Any:
            if at is None and name == path:
                raise OSError(errno.EIO, os.strerror(errno.EIO))
            return function(name, *more, **named)

        return call

    def pread(file: int, size: int, offset: int, real: Any = os.pread) -> Any:
        if at is None or os.fstat(file).st_ino != inode or os.fstat(file).st_size <= at:
            return real(file, size, offset)
        if offset >= at:
            raise OSError(errno.EIO, os.strerror(errno.EIO))
        return real(file, min(size, at - offset), offset)

    class File(io.FileIO):
        def read(self, size: int | None = -1) -> bytes:
            if size is None or size < 0:
                return b"".join(iter(lambda: self.read(4096), b""))
            self.seek(len(data := pread(self.fileno(), size, self.tell())), os.SEEK_CUR)
            return bytes(data)

    def opened(name: Path, *more: Any, real: Any = Path.open, **named: Any) -> Any:
        return File(name) if name == path else real(name, *more, **named)

    inode = path.stat().st_ino
    monkeypatch.setattr(os, "pread", pread)
    monkeypatch.setattr(Path, "open", broken(opened))
    monkeypatch.setattr(os, "open", broken(os.open))
    monkeypatch.setattr(os, "truncate", broken(os.truncate))


@pytest.mark.parametrize("sector", ["first", "later", "inode"])
@pytest.mark.parametrize("part_of", ["journals", "staged"])
async def test_bad_sector_loses_only_rest_of_affected_file(
    world: Any, mount: Any, monkeypatch: pytest.MonkeyPatch, part_of: str, sector: str
) -> None:
    lost, nodes = await mount(1), [world.node]
    nodes.append(await lost.make(ROOT_INO, b"other"))
    files = world.mount(3).files
    files._staged = staged(world)
    staged(world).mkdir()
    for node in nodes:
        files.add_handle(node, (await lost.behind.query(node, GetInode(node))).inode, os.O_RDWR)
        files.metadata.session = 1
        for number in range(2):
            files.files[node].write(number * PART, memoryview(part(number)), files.now())
    work = await lost.busy_in(b"busy")
    lost.link.up.clear()
    for name in (b"first", b"second"):
        await lost.make(work, name)
    lost.behind.stop()
    path = min((world.folder / "mount1" / part_of).iterdir(), key=lambda each: float(each.name))
    # In a staging file this is the header of the last write.
    later = path.stat().st_size - (1 if part_of == "journals" else PART + 28)
    bad_sector(monkeypatch, path, {"first": 0, "later": later, "inode": None}[sector])
    with capture_logs() as said:
        await crash_recovery.recover_mount(
            staged(world).parent, (await mount(1, 2, recovered=False)).behind, files.objects
        )
    assert [each["path"] for each in said if "disk error while reading" in each["event"]] == [str(path)]
    kept = {"journals": 2, "staged": 2, part_of: int(sector == "later")}
    assert await (await mount(2)).names(work) == [b"first", b"second"][: kept["journals"]]
    assert await content(world) == WHOLE[: kept["staged"] * PART]
    world.node = nodes[1]
    assert await content(world) == WHOLE[: 2 * PART]
