"""Test exactly-once execution of commands, and the expiry of a session's locks."""

import errno
import stat
from typing import Any

import pytest

from curve_storage.errors import Aborted, Fenced, InvalidArgument
from curve_storage.fs.metadata import sessions
from curve_storage.fs.metadata.partition import Partition
from curve_storage.fs.protocol.model import MAX_INT64, ROOT_INO, FileLock, Slice
from curve_storage.fs.protocol.requests.attributes import GetInode, SetAttributes
from curve_storage.fs.protocol.requests.base import RequestHeader
from curve_storage.fs.protocol.requests.directories import CreateInode, Lookup, Remove
from curve_storage.fs.protocol.requests.leases import AcquireLease
from curve_storage.fs.protocol.requests.locks import CloseLocks, GetLock, SetLock
from curve_storage.fs.protocol.requests.partitions import DropPartition, FormatPartition
from curve_storage.fs.protocol.requests.sessions import SESSION_TTL, EndSession, EvictSession, RenewSession
from curve_storage.fs.protocol.requests.slices import Write

MAKE = CreateInode(ROOT_INO, b"name", stat.S_IFREG, 0, 0, 0, 1)


def head(generation: int, number: int, low: int, unique: int = 0, *, settled: bool = False) -> RequestHeader:
    return RequestHeader(1, 1, 0, 7, generation, number, low, unique, settled)


def answers(replica: Any) -> int:
    return len(sessions.load(Partition(replica.machine.kv_store, 1, 0), 7).replies)


@pytest.mark.parametrize("unique", [0, 40])
def test_retry_gets_cached_reply_and_stale_duplicate_is_aborted(replica: Any, unique: int) -> None:
    first = replica.apply(head(1, 1, 1, unique), MAKE)
    assert not first.errno and replica.apply(head(1, 1, 1, unique), MAKE) == first
    replica.apply(head(1, 2, 2), Remove(ROOT_INO, b"name", False, 1))
    assert isinstance(replica.apply(head(1, 1, 1, unique), MAKE), Aborted)
    assert replica.ask(Lookup(ROOT_INO, b"name")).errno == errno.ENOENT and answers(replica) == 1


def test_retry_of_failed_command_gets_cached_error(replica: Any) -> None:
    replica.make(b"name")
    assert replica.apply(head(1, 1, 1, 40), MAKE).errno == errno.EEXIST
    replica.do(Remove(ROOT_INO, b"name", False, 1))
    assert replica.apply(head(1, 1, 1, 40), MAKE).errno == errno.EEXIST


def test_later_generations_get_cached_reply_by_fuse_request_id_until_settled(replica: Any) -> None:
    first = replica.apply(head(1, 5, 5, 40), MAKE)
    replica.apply(head(1, 6, 5, 42), SetAttributes(ROOT_INO, 1))
    for generation in (2, 3):
        replica.apply(head(generation, 1, 1), RenewSession())
        assert replica.apply(head(generation, 2, 2, 40), MAKE) == first
    assert isinstance(replica.apply(head(1, 7, 5, 44), Remove(ROOT_INO, b"name", False, 1)), Fenced)
    replica.apply(head(3, 3, 3, settled=True), RenewSession())
    assert answers(replica) == 1


def test_sequence_numbers_of_new_generation_do_not_match_old_replies(replica: Any) -> None:
    replica.apply(head(1, 1, 1), RenewSession())
    assert replica.apply(head(2, 1, 1), MAKE).inode is not None


def test_an_evicted_session_can_neither_change_nor_read(replica: Any) -> None:
    assert replica.do(AcquireLease(ROOT_INO), session=5).grant is not None
    replica.do(EvictSession(5))
    with pytest.raises(Fenced):
        replica.do(MAKE, session=5)
    with pytest.raises(Fenced):
        replica.machine.query(RequestHeader(1, 1, 0, 5), GetInode(ROOT_INO))
    assert replica.do(MAKE, session=6).inode is not None


def test_commands_are_rejected_after_session_ends_or_file_system_is_dropped(replica: Any) -> None:
    replica.apply(head(1, 2, 1), EndSession())
    assert isinstance(replica.apply(head(1, 1, 1), MAKE), Fenced)
    replica.do(FormatPartition(1, 60), filesystem=2)
    replica.do(DropPartition())
    with pytest.raises(InvalidArgument, match="deleted"):
        replica.do(FormatPartition(1, 60))
    assert [key for key, _ in replica.everything() if key[3] == 1] == [b"\0\0\0\1\0\0\0\0p"]
    assert replica.ask(GetInode(ROOT_INO), filesystem=2).inode is not None


def lock(start: int = 0, last: int = MAX_INT64, *, exclusive: bool = True) -> FileLock:
    return FileLock(0, 1, start, last, exclusive)


def test_lock_ranges_of_one_owner_are_split_and_merged(replica: Any) -> None:
    node = replica.make(b"file")
    for one in (lock(0, 9), lock(20, 29), lock(10, 19), lock(5, 6, exclusive=False)):
        assert not replica.do(SetLock(node, one)).errno
    found = replica.ask(GetLock(node, lock(5, 100, exclusive=False))).lock
    assert (found.start, found.last) == (7, 29)
    assert not replica.do(SetLock(node, lock(5, 6, exclusive=False)), session=2).errno
    assert replica.do(SetLock(node, lock(5, 6))).errno == errno.EAGAIN


def test_session_that_lost_expired_lock_cannot_write_until_it_closes_file(replica: Any) -> None:
    wanted = replica.make(b"wanted")
    unwanted = replica.make(b"unwanted")
    for node in (wanted, unwanted):
        replica.do(SetLock(node, lock()))
    replica.wait(int(SESSION_TTL))
    assert replica.do(SetLock(wanted, lock()), session=2).errno == errno.EAGAIN
    replica.wait(1)
    assert not replica.do(SetLock(wanted, lock()), session=2).errno

    def write(node: int) -> int:
        return replica.do(Write(node, [Slice(0, 1, data=b"x")], 1)).errno

    assert (write(wanted), write(unwanted)) == (errno.EIO, 0)
    assert replica.do(SetAttributes(wanted, 1, size=0)).errno == errno.EIO
    assert replica.do(SetLock(unwanted, lock()), session=2).errno == errno.EAGAIN, "it is back, and has kept this one"
    replica.do(CloseLocks(wanted, [], last=True))
    assert write(wanted) == 0
