"""Test for which mounts the leader delays the reply to a change, and for how long."""

import asyncio
import itertools
import stat
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import pytest

from curve_storage.clock import ManualClock
from curve_storage.fs.metaserver import cached_inodes, state_machine
from curve_storage.fs.metaserver.state_machine import ReplicaContext
from curve_storage.fs.protocol.model import MAX_INT64, ROOT_INO, Slice
from curve_storage.fs.protocol.requests.attributes import GetInode, GetXattr, SetAttributes
from curve_storage.fs.protocol.requests.base import RequestHeader, encode
from curve_storage.fs.protocol.requests.codec import Command, Query
from curve_storage.fs.protocol.requests.directories import CreateInode, ListDirectory, Lookup, Remove, Rename
from curve_storage.fs.protocol.requests.invalidations import (
    HOLD_SECONDS,
    MAX_WAIT_SECONDS,
    ChangedRange,
    InvalidationsReply,
    WatchInvalidations,
)
from curve_storage.fs.protocol.requests.leases import AcquireLease, ReleaseInode, ReplayJournal
from curve_storage.fs.protocol.requests.partitions import FormatPartition
from curve_storage.fs.protocol.requests.quotas import CreateQuotaDirectory, DeleteQuotaDirectory
from curve_storage.fs.protocol.requests.read_leases import AcquireReadLease, ReleaseReadLease, read_range_of
from curve_storage.fs.protocol.requests.sessions import EndSession, RenewMaintenance, RenewSession
from curve_storage.fs.protocol.requests.slices import Allocate, Append, Write
from tests.unit.fs.metaserver.conftest import KEEP, Replica

WRITER = 1
READER = 2
THIRD = 3


class Leader:
    """A replica that passes requests to its `CacheHolders` as the service does, with a manual clock and timers."""

    def __init__(self, replica: Replica) -> None:
        self.clock = ManualClock()
        self.replica = replica
        self.machine = replica.machine
        self.machine._context = ReplicaContext(self.machine._context.cache, self.machine._context.io, self.clock)
        self.file = replica.make(b"file")
        self._timers: list[SimpleNamespace] = []
        self._numbers = itertools.count(100)
        self.machine.on_role(True, 1)
        self.wait(HOLD_SECONDS)

    def call_later(self, delay: float, callback: Callable[..., None], *arguments: Any) -> SimpleNamespace:
        timer = SimpleNamespace(at=self.clock.monotonic() + delay, run=lambda: callback(*arguments))
        timer.cancel = lambda: setattr(timer, "run", lambda: None)
        self._timers.append(timer)
        return timer

    def wait(self, seconds: float) -> None:
        end = self.clock.monotonic() + seconds
        while due := [each for each in self._timers if each.at <= end]:
            self._timers.remove(timer := min(due, key=lambda each: each.at))
            self.clock.advance(timer.at - self.clock.monotonic())
            timer.run()
        self.clock.advance(end - self.clock.monotonic())

    def read(self, query: Query, *, cached: bool = True) -> None:
        header = RequestHeader(1, 1, 0, READER, cached=cached)
        self.machine.cache_holders(header).on_answered(header, query, self.machine.query(header, query))

    def send(self, command: Command, session: int = WRITER, number: int = 0, *, cached: bool = False) -> list[bool]:
        """Apply a command, and return a list that is empty until the reply is sent."""
        header = RequestHeader(1, 1, 0, session, 1, number or next(self._numbers), cached=cached)
        replied = []
        entry = state_machine.encode_header(header.pack(), self.replica.wall)
        outcome = self.machine.apply(self.machine.applied + 1, 1, entry, memoryview(encode(command)))
        self.machine.cache_holders(header).on_applied(header, command, outcome, lambda: replied.append(True))
        return replied

    def chmod(self, ino: int = 0, session: int = WRITER, number: int = 0) -> list[bool]:
        return self.send(SetAttributes(ino or self.file, 2, 0o600), session, number)

    def poll(self, term: int = 0, number: int = 0, filesystem: int = 1, **reported: Any) -> list[InvalidationsReply]:
        answers: list[InvalidationsReply] = []
        holders = self.machine.cache_holders(RequestHeader(1, filesystem, 0))
        holders.watch(READER, WatchInvalidations(term, number, **reported), answers.append)
        return answers

    def acknowledge(self) -> InvalidationsReply:
        (reply,) = self.poll()
        self.poll(reply.term, reply.number)
        return reply


@pytest.fixture
def leader(replica: Replica, monkeypatch: pytest.MonkeyPatch) -> Leader:
    made = Leader(replica)
    monkeypatch.setattr(asyncio, "get_running_loop", lambda: made)
    return made


@pytest.mark.parametrize("kind", ["lookup", "listing", "inode", "acl"])
def test_change_waits_for_the_acknowledgement_of_a_reader(leader: Leader, kind: str) -> None:
    queries: dict[str, Query] = {
        "lookup": Lookup(ROOT_INO, b"file"),
        "listing": ListDirectory(ROOT_INO, 0, 10),
        "inode": GetInode(leader.file),
        "acl": GetXattr(leader.file, b"system.posix_acl_access"),
    }
    leader.read(queries[kind])
    answers = leader.poll()
    replied = leader.chmod()
    (invalidation,) = answers
    assert (invalidation.attributes, invalidation.names, replied) == ([leader.file], [], [])
    leader.poll(invalidation.term + 1, invalidation.number)
    assert not replied
    leader.poll(invalidation.term, invalidation.number)
    assert replied and leader.chmod()
    assert not leader.send(Remove(ROOT_INO, b"file", False, 3)), "the name is still cached"
    assert leader.acknowledge().names == [leader.file]


def test_change_does_not_wait_for_itself_for_other_inodes_or_for_clients_without_a_kernel(leader: Leader) -> None:
    leader.read(GetInode(leader.file), cached=False)
    leader.read(GetInode(ROOT_INO))
    assert leader.chmod() and leader.chmod(ROOT_INO, READER)


def test_mount_that_never_acknowledges_delays_a_change_for_one_hold(leader: Leader) -> None:
    leader.read(GetInode(leader.file))
    replied = leader.chmod()
    leader.wait(HOLD_SECONDS - 0.125)
    leader.read(GetInode(leader.file))
    assert not replied
    leader.wait(0.125)
    assert replied == [True]
    assert leader.machine._context.invalidations == {"expired": 1}


@pytest.mark.parametrize(
    ("then", "seconds"), [("finishes", 5), ("freezes", 4 + HOLD_SECONDS), ("never finishes", MAX_WAIT_SECONDS)]
)
def test_unfinished_invalidation_delays_only_the_changes_of_its_inodes(
    leader: Leader, then: str, seconds: float
) -> None:
    leader.read(GetInode(leader.file))
    leader.read(GetInode(ROOT_INO))
    first = leader.chmod()
    (slow,) = leader.poll()
    overlapping = leader.chmod(session=THIRD)
    unrelated = leader.chmod(ROOT_INO)
    (fast,) = leader.poll(slow.term, slow.number, unfinished=[leader.file])
    assert fast.attributes == [leader.file, ROOT_INO]
    for quarter in range(int(4 * seconds)):
        if then != "freezes" or quarter <= 16:
            assert not leader.poll(fast.term, fast.number, unfinished=[leader.file])
        assert unrelated and not first and not overlapping
        leader.wait(0.25)
    if then == "finishes":
        leader.poll(fast.term, fast.number)
    assert first and overlapping


def test_late_reply_is_held_again(leader: Leader) -> None:
    leader.poll(late=[leader.file])
    assert leader.chmod(ROOT_INO) and not leader.chmod()


def test_hold_lasts_for_its_whole_time_and_is_then_forgotten(leader: Leader) -> None:
    leader.read(GetInode(ROOT_INO))
    leader.wait(1)
    leader.read(GetInode(leader.file))
    leader.wait(1)
    assert not leader.chmod()
    leader.wait(2 * HOLD_SECONDS)
    assert not leader.machine.cache_holders(RequestHeader(1, 1, 0))._holders


def test_inode_that_is_read_again_before_the_acknowledgement_stays_held(leader: Leader) -> None:
    leader.read(GetInode(leader.file))
    leader.chmod()
    leader.read(GetInode(leader.file))
    leader.acknowledge()
    assert not leader.chmod()


def test_retry_waits_like_its_first_attempt(leader: Leader) -> None:
    leader.read(GetInode(leader.file))
    attempts = [leader.chmod(number=500), leader.chmod(number=500)]
    assert attempts == [[], []]
    leader.acknowledge()
    assert all(attempts)


def test_retry_of_an_administrator_waits_like_its_first_attempt(leader: Leader) -> None:
    leader.replica.do(CreateQuotaDirectory(b"claim", 0o755, 1, 0, 0))
    claim = leader.replica.ask(Lookup(ROOT_INO, b"claim")).inode.ino
    leader.read(Lookup(ROOT_INO, b"claim"))
    attempts = [leader.send(DeleteQuotaDirectory(claim, 2), session=0) for _ in range(2)]
    assert attempts == [[], []]
    assert leader.acknowledge().names == [claim]
    assert all(attempts)


def test_reuse_of_a_name_waits_until_its_former_inode_is_invalidated(leader: Leader) -> None:
    leader.read(Lookup(ROOT_INO, b"file"))
    leader.send(Rename(ROOT_INO, b"file", ROOT_INO, b"old", 2))
    created = leader.send(CreateInode(ROOT_INO, b"file", stat.S_IFREG, 0, 0, 0, 3), THIRD)
    assert not created
    leader.acknowledge()
    assert created


def test_write_lease_is_granted_only_after_names_are_invalidated(leader: Leader) -> None:
    leader.read(Lookup(ROOT_INO, b"file"))
    assert not leader.send(AcquireLease(leader.file))
    assert leader.acknowledge().names == [leader.file]


@pytest.mark.parametrize("end", ["read lease", "write lease", "single inode"])
def test_mount_holds_what_it_has_cached_under_a_lease(leader: Leader, end: str) -> None:
    replica = leader.replica
    replica.do(CreateQuotaDirectory(b"claim", 0o755, 1, 0, 0))
    if end == "read lease":
        lease = replica.do(AcquireReadLease(0, 0, [read_range_of(leader.file)]), READER).lease
        command: Command = ReleaseReadLease(lease)
    else:
        lease = replica.do(AcquireLease(leader.file), READER).grant.lease
        command = ReplayJournal(lease, 0, [ReleaseInode(leader.file)] * (end == "single inode"), end == "write lease")
    leader.send(command, READER, cached=True)
    assert leader.chmod(replica.ask(Lookup(ROOT_INO, b"claim")).inode.ino), "this is in another quota directory"
    assert not leader.chmod()
    leader.acknowledge()
    assert leader.chmod()
    assert not leader.send(Remove(ROOT_INO, b"file", False, 3)), "the name is still cached"


@pytest.mark.parametrize("is_late", [False, True])
def test_only_the_journal_of_an_expired_lease_waits_for_readers(leader: Leader, is_late: bool) -> None:
    lease = leader.replica.do(AcquireLease(leader.file), WRITER).grant.lease
    leader.replica.wait(20 * is_late)
    leader.send(ReleaseReadLease(leader.replica.do(AcquireReadLease(0, 0, [0]), READER).lease), READER, cached=True)
    replied = leader.send(ReplayJournal(lease, 0, [SetAttributes(leader.file, 2, 0o600)]))
    assert bool(replied) != is_late


def test_mount_that_has_read_too_many_inodes_holds_all(leader: Leader, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(cached_inodes, "MAX_HELD_INODES", 1)
    leader.read(GetInode(ROOT_INO))
    leader.read(GetInode(leader.file))
    assert not leader.chmod()


def test_unmounting_ends_the_wait(leader: Leader) -> None:
    leader.read(GetInode(leader.file))
    replied = leader.chmod()
    leader.send(EndSession(), READER)
    assert replied


def test_new_leader_waits_for_one_hold_if_there_is_another_mount(leader: Leader) -> None:
    leader.replica.do(RenewSession(limit=1000), READER)
    leader.replica.do(RenewMaintenance(), THIRD)
    leader.machine.on_role(True, 2)
    leader.wait(1)
    replied = leader.chmod()
    assert not replied and leader.chmod(session=READER) and leader.send(RenewSession())
    leader.wait(HOLD_SECONDS - 1)
    assert replied


def test_mount_learns_nothing_about_another_file_system(leader: Leader) -> None:
    leader.replica.do(FormatPartition(1, KEEP), filesystem=2)
    leader.read(GetInode(leader.file))
    answers = leader.poll(filesystem=2)
    replied = leader.chmod()
    leader.poll(1, 1 << 40, filesystem=2)
    assert (answers[0].attributes, replied) == ([], [])


def report_open(leader: Leader) -> InvalidationsReply:
    """Report the file as open in a first poll, and return the reply, which comes at once."""
    (reply,) = leader.poll(open_inos=[leader.file])
    assert reply.has_gap and reply.open_list
    return reply


def test_open_file_is_held_for_as_long_as_its_mount_polls(leader: Leader) -> None:
    first = report_open(leader)
    for _ in range(10):
        answers = leader.poll(first.term, open_list=first.open_list)
        leader.wait(HOLD_SECONDS / 2)
        assert not answers[0].has_gap
    for _ in range(2):
        replied = leader.chmod()
        (reply,) = leader.poll(first.term, open_list=first.open_list)
        assert (reply.attributes, replied) == ([leader.file], [])
        leader.poll(reply.term, reply.number, open_list=first.open_list)
        assert replied
    leader.poll(first.term, open_list=first.open_list, open_inos=[])
    assert leader.chmod()


@pytest.mark.parametrize("cause", ["silence", "lost invalidation", "new leader"])
def test_mount_learns_that_it_may_have_missed_a_change(leader: Leader, cause: str) -> None:
    first = report_open(leader)
    if cause == "silence":
        leader.wait(HOLD_SECONDS)
    elif cause == "new leader":
        leader.machine.on_role(True, 2)
    else:
        replied = leader.chmod()
        while not replied:
            leader.poll(first.term, open_list=first.open_list)
            leader.wait(HOLD_SECONDS / 2)
    (reply,) = leader.poll(first.term, open_list=first.open_list)
    assert reply.has_gap and not reply.open_list


def test_delayed_poll_does_not_remove_a_file_that_was_opened_since(leader: Leader) -> None:
    first = report_open(leader)
    leader.poll(first.term, open_list=first.open_list, open_inos=[leader.file])
    leader.poll(first.term, open_list=first.open_list, open_inos=[])
    assert not leader.chmod()


def test_invalidation_says_where_the_content_has_changed(leader: Leader) -> None:
    ino = leader.file
    commands: list[Command] = [
        Write(ino, [Slice(10, 2, None, b"ab")], 2),
        Append(ino, [Slice(0, 3, None, b"cde")], 2),
        Allocate(ino, 4, 4, True, True, 2),
        SetAttributes(ino, 2, size=7),
        SetAttributes(ino, 2, 0o600),
    ]
    leader.read(GetInode(ino))
    for command in commands:
        leader.send(command)
    expected = [(10, 12), (12, 15), (4, 8), (6, MAX_INT64)]
    assert leader.acknowledge().ranges == [ChangedRange(ino, start, end) for start, end in expected]
