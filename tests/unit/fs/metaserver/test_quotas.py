"""Test the accounting and limits of quota directories."""

import errno
import stat
import struct
from typing import Any

import pytest

from curve_storage.fs.metadata import consistency, traversal
from curve_storage.fs.metadata.ops import locks
from curve_storage.fs.metadata.partition import Partition
from curve_storage.fs.protocol import model
from curve_storage.fs.protocol.model import (
    CHUNK_SIZE,
    ROOT_INO,
    XATTR_OVERHEAD,
    FileLock,
    QuotaUsage,
    Slice,
    SliceObjects,
)
from curve_storage.fs.protocol.requests.attributes import GetInode, SetAttributes, SetXattr
from curve_storage.fs.protocol.requests.directories import CreateInode, Link, Lookup, Remove, Rename
from curve_storage.fs.protocol.requests.gc import CloseUnlinked, CollectGarbage, GetGcWork
from curve_storage.fs.protocol.requests.leases import AcquireLease, ReleaseLeases, ReplayJournal
from curve_storage.fs.protocol.requests.locks import CloseLocks, SetLock
from curve_storage.fs.protocol.requests.quotas import (
    CreateQuotaDirectory,
    DeleteQuotaDirectory,
    GetQuotaDirectory,
    GetUsage,
    ListQuotaDirectories,
    SetQuota,
)
from curve_storage.fs.protocol.requests.sessions import RenewSession
from curve_storage.fs.protocol.requests.slices import Write

DIRECTORY = stat.S_IFDIR | 0o755


def tree(replica: Any, name: bytes, max_bytes: int = 0, max_files: int = 0) -> int:
    assert not replica.do(CreateQuotaDirectory(name, 0o777, 1, max_bytes, max_files)).errno
    return int(replica.ask(Lookup(ROOT_INO, name)).inode.ino)


def problems(replica: Any) -> list[traversal.Problem]:
    return list(consistency.find_problems(Partition(replica.machine.kv_store, 1, 0)))


def write(replica: Any, node: int, length: int, offset: int = 0) -> int:
    return int(replica.do(Write(node, [Slice(offset, length, SliceObjects(1, offset, bytes(4)))], 1)).errno)


def test_usage_is_charged_to_quota_directory_and_file_system(replica: Any) -> None:
    top = tree(replica, b"a", 100, 4)
    other = tree(replica, b"b", 100)
    directory = replica.make(b"folder", DIRECTORY, top)
    one = replica.make(b"one", parent=directory)
    two = replica.make(b"two", parent=top)
    assert replica.do(CreateInode(directory, b"three", stat.S_IFREG, 0, 0, 0, 1)).errno == errno.ENOSPC
    assert [write(replica, one, 60), write(replica, two, 41), write(replica, two, 40)] == [0, errno.ENOSPC, 0]
    assert not write(replica, replica.make(b"one", parent=other), 100)
    assert replica.do(Link(one, top, b"again", 1)).errno == errno.ENOSPC
    assert replica.ask(GetUsage(one)).usage == QuotaUsage(100, 4, 100, 4)
    assert replica.ask(GetUsage(ROOT_INO)).usage == QuotaUsage(200, 7)
    replica.do(Rename(directory, b"one", top, b"two", 1))
    replica.do(SetAttributes(one, 1, size=10))
    assert replica.do(CreateQuotaDirectory(b"a", 0, 1, 1, 1)).usage == QuotaUsage(10, 3, 100, 4)
    assert replica.do(SetQuota(500, None, b"a")).usage == QuotaUsage(10, 3, 500, 4)
    replica.do(SetQuota(150, None))
    assert replica.ask(GetUsage(one)).usage == QuotaUsage(10, 3, 50, 4)
    assert write(replica, one, 41, 10) == errno.ENOSPC


def test_labels_of_two_clients_do_not_erase_each_other(replica: Any) -> None:
    tree(replica, b"a", 100)
    replica.do(SetQuota(None, None, b"a", {"claim": "shop/data", "record": "for the trash"}))
    replica.do(SetQuota(None, None, b"a", {"claim": ""}))
    assert replica.ask(GetQuotaDirectory(b"a")).quota_dir.labels == {"claim": "", "record": "for the trash"}


def test_temporary_files_count_until_they_are_closed_linked_or_swept(replica: Any) -> None:
    top = tree(replica, b"a", 100, 4)
    temporary = CreateInode(top, None, stat.S_IFREG, 0, 0, 0, 1)
    closed, linked, abandoned = (replica.do(temporary).inode.ino for _ in range(3))
    assert replica.do(temporary).errno == errno.ENOSPC
    assert [write(replica, node, 40) for node in (closed, linked, abandoned)] == [0, 0, errno.ENOSPC]
    for _ in range(2):
        replica.do(CloseUnlinked(closed))
    assert not write(replica, abandoned, 60) and not replica.do(Link(linked, top, b"name", 1)).errno
    replica.do(CloseUnlinked(linked))
    assert replica.ask(GetUsage(top)).usage == QuotaUsage(100, 3, 100, 4) and not problems(replica)
    replica.wait(62)
    replica.do(CollectGarbage())
    assert replica.ask(GetUsage(top)).usage == QuotaUsage(40, 2, 100, 4) and not problems(replica)


def test_a_removed_file_counts_again_when_it_grows_or_is_reported_open(replica: Any) -> None:
    top = tree(replica, b"a", 100)
    held = replica.make(b"held", parent=top)
    growing = replica.make(b"growing", parent=top)
    for node, name in ((held, b"held"), (growing, b"growing")):
        write(replica, node, 40)
        replica.do(Remove(top, name, False, 1))
    assert replica.ask(GetUsage(top)).usage == QuotaUsage(0, 1, 100)
    replica.do(RenewSession([held]))
    assert [write(replica, growing, length, 40) for length in (21, 20)] == [errno.ENOSPC, 0]
    assert replica.ask(GetUsage(top)).usage == QuotaUsage(100, 3, 100) and not problems(replica)
    replica.do(DeleteQuotaDirectory(top, 1))
    assert not replica.do(RenewSession([held])).errno and not replica.do(CloseUnlinked(held)).errno
    assert replica.ask(GetUsage()).usage == QuotaUsage(0, 1)


def test_each_hard_link_counts_as_a_file(replica: Any) -> None:
    top = tree(replica, b"a", 100, 3)
    node = replica.make(b"file", parent=top)
    write(replica, node, 10)
    assert [replica.do(Link(node, top, name, 1)).errno for name in (b"one", b"two")] == [0, errno.ENOSPC]
    assert not problems(replica)
    replica.do(Remove(top, b"file", False, 1))
    assert replica.ask(GetUsage(top)).usage == QuotaUsage(10, 2, 100, 3)


def test_extended_attributes_are_charged_to_the_quota(replica: Any) -> None:
    top = tree(replica, b"a", 1000)
    size = len(b"user.x") + 600 + XATTR_OVERHEAD
    one = replica.make(b"one", parent=top)
    two = replica.make(b"two", parent=top)
    assert [replica.do(SetXattr(node, b"user.x", bytes(600), 1)).errno for node in (one, two)] == [0, errno.ENOSPC]
    assert replica.ask(GetUsage(top)).usage.bytes == size and not problems(replica)
    replica.do(Remove(top, b"one", False, 1))
    assert not replica.do(SetXattr(two, b"user.x", bytes(600), 1)).errno
    replica.do(SetXattr(two, b"user.x", None, 1))
    assert replica.ask(GetUsage(top)).usage.bytes == 0 and not problems(replica)


def test_inherited_acls_are_charged_to_the_quota(replica: Any) -> None:
    entries = [(1, 7, 0), (2, 7, 1000), (4, 5, 0), (16, 7, 0), (32, 5, 0)]
    default = struct.pack("<I", 2) + b"".join(struct.pack("<HHI", *entry) for entry in entries)
    assert not replica.do(SetXattr(ROOT_INO, b"system.posix_acl_default", default, 1)).errno
    top = tree(replica, b"a", 400)
    made = [replica.do(CreateInode(top, b"%d" % number, stat.S_IFREG, 0, 0, 0, 1)).errno for number in range(3)]
    assert made == [0, 0, errno.ENOSPC] and not problems(replica)


def test_the_extended_attributes_of_an_inode_are_limited_without_a_quota(replica: Any) -> None:
    node = replica.make(b"file")
    results = [replica.do(SetXattr(node, b"user.%d" % number, bytes(60_000), 1)).errno for number in range(3)]
    assert results == [0, 0, errno.ENOSPC]


def test_number_of_locks_per_quota_directory_is_limited(replica: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(locks, "MAX_EXTRA_LOCKS", 5)
    top = tree(replica, b"a")

    def granted(name: bytes) -> tuple[int, int]:
        node = replica.make(name, parent=top)
        wanted = [
            FileLock(session=1, owner=1, is_flock=False, exclusive=True, start=at, last=at) for at in range(0, 60, 2)
        ]
        return node, [replica.do(SetLock(node, lock)).errno for lock in wanted].index(errno.ENOLCK)

    first, count = granted(b"first")
    assert (count, granted(b"second")[1]) == (locks.FREE_LOCKS + 5, locks.FREE_LOCKS)
    replica.do(CloseLocks(first, owners=[1], last=True))
    assert granted(b"third")[1] == locks.FREE_LOCKS + 5
    replica.do(Remove(top, b"third", False, 1))
    replica.wait(62)
    replica.do(CollectGarbage())
    assert granted(b"fourth")[1] == locks.FREE_LOCKS + 5


def test_links_and_renames_across_or_of_quota_directories_are_rejected(replica: Any) -> None:
    top = tree(replica, b"a")
    other = tree(replica, b"b")
    inside = replica.make(b"in", parent=top)
    outside = replica.make(b"out")
    replica.make(b"plain", DIRECTORY)
    for command, expected in (
        (Link(inside, other, b"x", 1), errno.EXDEV),
        (Link(inside, ROOT_INO, b"x", 1), errno.EXDEV),
        (Link(outside, top, b"x", 1), errno.EXDEV),
        (Rename(top, b"in", other, b"x", 1), errno.EXDEV),
        (Rename(ROOT_INO, b"out", top, b"in", 1, exchange=True), errno.EXDEV),
        (Rename(ROOT_INO, b"a", ROOT_INO, b"x", 1), errno.EBUSY),
        (Rename(ROOT_INO, b"plain", ROOT_INO, b"b", 1), errno.EBUSY),
        (Rename(ROOT_INO, b"plain", ROOT_INO, b"b", 1, exchange=True), errno.EBUSY),
        (Remove(ROOT_INO, b"b", True, 1), errno.EBUSY),
        (CreateQuotaDirectory(b"plain", 0, 1, 0, 0), errno.EEXIST),
        (SetQuota(1, 1, b"plain"), errno.ENOENT),
    ):
        assert replica.do(command).errno == expected, command
    assert [each.name for each in replica.ask(ListQuotaDirectories()).quota_dirs] == [b"a", b"b"]
    assert [each.name for each in replica.ask(ListQuotaDirectories(top)).quota_dirs] == [b"b"]


def test_deleted_quota_directory_is_removed_incrementally_and_completely(replica: Any) -> None:
    kept = replica.make(b"kept")
    write(replica, kept, 5)
    before = {key for key, _ in replica.everything()}
    directory = top = tree(replica, b"a")
    for depth in range(3):
        directory = replica.make(b"deeper", DIRECTORY, directory)
        for number in range(150):
            node = replica.make(b"%d" % number, parent=directory)
            write(replica, node, 10)
        replica.do(Link(node, top, b"link%d" % depth, 1))
        replica.do(SetXattr(directory, b"user.x", b"", 1))
    for chunk in range(1, 601):
        write(replica, node, 10, chunk * CHUNK_SIZE)

    replica.do(DeleteQuotaDirectory(top, 1))
    assert replica.ask(GetUsage()).usage == QuotaUsage(5, 2) and replica.ask(GetInode(ROOT_INO)).inode.links == 2
    assert replica.do(CreateInode(directory, b"late", stat.S_IFREG, 0, 0, 0, 1)).errno == errno.ENOENT
    assert write(replica, node, 10, 10) == replica.ask(GetUsage(node)).errno == errno.ESTALE
    again = tree(replica, b"a")
    replica.do(DeleteQuotaDirectory(top, 1))
    assert replica.ask(GetQuotaDirectory(b"a")).quota_dir.ino == again
    replica.do(DeleteQuotaDirectory(again, 1))

    objects = set()
    steps = 0
    while (due := replica.ask(GetGcWork())).garbage or due.inodes_due:
        objects |= {(each.ino, each.file_slice.offset) for each in due.garbage}
        assert not replica.do(CollectGarbage([each.key for each in due.garbage])).errno
        steps += 1
    assert len(objects) == 450 + 600 and steps > 5
    replica.forget_changed_chunks()
    assert {key for key, _ in replica.everything()} == before
    assert replica.ask(GetUsage()).usage == QuotaUsage(5, 2)


@pytest.mark.parametrize("leased", [False, True])
@pytest.mark.parametrize("allowance", ["DELETED_BYTES_ALLOWANCE", "DELETED_FILES_ALLOWANCE"])
def test_deleted_files_that_wait_for_collection_are_limited(
    replica: Any, monkeypatch: pytest.MonkeyPatch, allowance: str, leased: bool
) -> None:
    monkeypatch.setattr(model, allowance, 0)
    top = tree(replica, b"a", 100, 2)
    other = tree(replica, b"b", 100, 2)
    for count in (1, 2, 3):
        ino = replica.make(b"file", parent=top)
        assert not write(replica, ino, 50)
        remove = Remove(top, b"file", False, 1)
        if leased:
            replica.do(AcquireLease(top, False))
            lease = replica.do(AcquireLease(ino, False)).grant.lease
            assert (replica.do(ReplayJournal(lease, 0, [remove])).grant is None) == (count == 3)
            replica.do(ReleaseLeases())
        else:
            replica.do(remove)
        record = Partition(replica.machine.kv_store, 1, 0).get_quota_dir(top)
        assert (record.usage, record.deleted) == (QuotaUsage(0, 1, 100, 2), QuotaUsage(50 * count, count))
    assert replica.do(CreateInode(top, b"file", stat.S_IFREG, 0, 0, 0, 1)).errno == errno.ENOSPC
    assert replica.do(AcquireLease(top, False)).grant is None
    assert not write(replica, replica.make(b"file", parent=other), 100)
    replica.wait(Partition(replica.machine.kv_store, 1, 0).state.retention_ms // 1000 + 1)
    replica.do(CollectGarbage())
    assert Partition(replica.machine.kv_store, 1, 0).get_quota_dir(top).deleted == QuotaUsage()
    assert not write(replica, replica.make(b"file", parent=top), 100)
    assert not problems(replica)


def test_limit_on_deleted_files_does_not_reject_acknowledged_writes(
    replica: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A write to a directory without a byte limit has no reservation."""
    monkeypatch.setattr(model, "DELETED_FILES_ALLOWANCE", 0)
    top = tree(replica, b"a", 0, 3)
    ino = replica.make(b"staged", parent=top)
    for _ in range(4):
        replica.make(b"file", parent=top)
        replica.do(Remove(top, b"file", False, 1))
    assert replica.do(CreateInode(top, b"file", stat.S_IFREG, 0, 0, 0, 1)).errno == errno.ENOSPC

    staged = Write(ino, [model.Slice(0, 5, data=b"hello")], 1)
    assert not replica.do(staged).errno
