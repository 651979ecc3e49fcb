"""Tests that metadata does not bring a node's own disk near the kubelet's eviction thresholds."""

import errno
import itertools
import os
import stat
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from curve_storage.clock import SystemClock
from curve_storage.errors import NoSpace
from curve_storage.fs.admin import dump
from curve_storage.fs.metadata.ops import trash_shares
from curve_storage.fs.metaserver import member_disks
from curve_storage.fs.metaserver.replica_store import MetaStore
from curve_storage.fs.metaserver.service import MetaService
from curve_storage.fs.protocol.model import ROOT_INO, Slice
from curve_storage.fs.protocol.requests.attributes import SetAttributes, SetXattr
from curve_storage.fs.protocol.requests.base import RequestHeader, encode
from curve_storage.fs.protocol.requests.codec import decode_reply
from curve_storage.fs.protocol.requests.directories import CreateInode, Link, Remove
from curve_storage.fs.protocol.requests.gc import CollectGarbage
from curve_storage.fs.protocol.requests.leases import AcquireLease, WatchLease
from curve_storage.fs.protocol.requests.quotas import (
    CreateQuotaDirectory,
    DeleteQuotaDirectory,
    GetQuotaDirectory,
    SetQuota,
)
from curve_storage.fs.protocol.requests.slices import Write
from curve_storage.fs.protocol.requests.snapshots import AddSnapshotPage, BeginCapture
from curve_storage.fs.protocol.requests.space import GetSpace, GetWriteBudget
from curve_storage.fs.protocol.requests.trash import ExpireTrash, ListTrash
from curve_storage.system import headroom
from curve_storage.telemetry.claims import labels_for
from curve_storage.units import GiB


def database(path: Path, gibibytes: float) -> Any:
    return SimpleNamespace(path=path, size=lambda: int(gibibytes * GiB))


def store_on(
    path: Path, patch: pytest.MonkeyPatch, free: int, used: float, *, own: bool = True, inodes: int = 100
) -> MetaStore:
    """Return a store with `used` GiB of metadata, on a disk of 100 GiB and 100 inodes with `free` GiB."""
    patch.setattr(headroom, "_SYSTEM_FILES", (str(path),) if own else ())
    patch.setattr(os, "statvfs", lambda _: os.statvfs_result((GiB, GiB, 100, free, free, 100, inodes, inodes, 0, 255)))
    unused: Any = None
    replica = SimpleNamespace(kv_store=database(path, used), exports=SimpleNamespace(expire=lambda _: None))
    copysets: Any = SimpleNamespace(by_group={1: replica}, trash=SimpleNamespace(iterdir=list))
    return MetaStore(path, copysets, unused, GiB, SystemClock())


@pytest.mark.parametrize(
    ("free", "used", "disk", "capacity"),
    [
        (40, 5, {}, 28),
        (16, 5, {}, 5),
        (40, 5, {"inodes": 10}, 5),
        (16, 0.5, {}, 1),
        (16, 5, {"own": False}, 20),
    ],
)
def test_capacity_ends_before_eviction(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, free: int, used: float, disk: dict[str, Any], capacity: int
) -> None:
    store = store_on(tmp_path, monkeypatch, free, used, **disk)
    assert store.capacity == pytest.approx(capacity * GiB) and store.full == (capacity == used)
    if store.full:
        with pytest.raises(NoSpace, match="17%"):
            dump.check_headroom(database(tmp_path, used))
    else:
        dump.check_headroom(database(tmp_path, used))


def test_leader_refuses_growth_for_a_member_without_headroom(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def service(free: int, notices: dict[int, int]) -> tuple[MetaService, Any]:
        members = {1: (1, 2, 3), 2: (1, 3, 4)}
        host: Any = SimpleNamespace(
            notices=notices, status=lambda group: SimpleNamespace(membership=SimpleNamespace(members=members[group]))
        )
        return MetaService(host, {}, store_on(tmp_path, monkeypatch, free, 5), SystemClock()), host

    _, follower = service(16, {})
    leader, host = service(40, {2: follower.notice()})
    assert follower.notice() and not host.notice()
    assert leader._disks.is_full(1) and not leader._disks.is_full(2)
    host.notices[2] = member_disks.notice_of(store_on(tmp_path, monkeypatch, 16, 0.9))
    assert leader._disks.is_nearly_full(1) and not leader._disks.is_full(1) and not leader._disks.is_nearly_full(2)


def test_leader_refuses_growth_for_a_boot_disk_below_its_reserve(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Other programs have filled the disk, so the database has not used up its allowance."""
    follower = store_on(tmp_path, monkeypatch, 0, 0.5)
    assert follower.full and not follower.lacks_headroom
    status = SimpleNamespace(membership=SimpleNamespace(members=(1, 2, 3)))
    host: Any = SimpleNamespace(notices={2: member_disks.notice_of(follower)}, status=lambda _: status)
    assert member_disks.MemberDisks(host, store_on(tmp_path, monkeypatch, 40, 0.5)).is_full(1)
    assert not member_disks.notice_of(store_on(tmp_path, monkeypatch, 0, 0.5, own=False))


@pytest.mark.parametrize(("free", "used", "expected"), [(16, 80, 0), (8, 72, 42), (1, 80, 100)])
def test_own_disk_of_a_metaserver_is_nearly_full_at_85_percent_and_does_not_limit_other_leaders(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, free: int, used: int, expected: int
) -> None:
    store = store_on(tmp_path, monkeypatch, free, used, own=False)
    assert store.pressure == pytest.approx(expected, abs=1) and bool(store.pressure) == bool(expected)
    assert not member_disks.notice_of(store)


async def test_images_alone_do_not_make_a_boot_disk_nearly_full(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def is_nearly_full(free: int, used: float) -> bool:
        await (store := store_on(tmp_path, monkeypatch, free, used)).housekeeping()
        host: Any = SimpleNamespace(notices={})
        return MetaService(host, {}, store, SystemClock())._disks.is_nearly_full(1)

    steps = [(30, 20), (18, 20), (16, 20), (15, 20.4), (15, 20.6), (20, 20.6)]
    assert [await is_nearly_full(*each) for each in steps] == [False, False, False, False, True, False]


async def test_large_database_may_grow_while_images_fill_the_disk_but_a_restart_adds_nothing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def is_full(free: int, used: float) -> bool:
        await (store := store_on(tmp_path, monkeypatch, free, used)).housekeeping()
        return store.full

    steps = [(20, 5), (16, 5), (15, 5.9), (15, 6), (16, 6), (20, 6), (16, 6.9), (16, 7)]
    assert [await is_full(*each) for each in steps] == [False, False, False, True, True, False, False, True]


def serve(replica: Any, store: Any) -> Callable[..., Any]:
    """Return a function that sends a command with its number, or a query with 0, to a leader and returns any reply."""

    def submit(_: int, header: bytes, payload: bytes, on_done: Any) -> None:
        on_done(replica.machine.apply(replica.machine.applied + 1, 1, header, memoryview(payload)), None)

    def call(number: int, message: Any) -> Any:
        replies: list[bytes] = []
        header = RequestHeader(1, 1, 0, 7, 1, number, 1)
        request: Any = SimpleNamespace(meta=header.pack(), payload=encode(message))
        request.identity, request.reply = None, lambda _, reply: replies.append(reply)
        (service._handle_command if number else service._handle_query)(request)
        return decode_reply(message, replies[0]) if replies else None

    host: Any = SimpleNamespace(notices={}, lease_valid=lambda _: True, submit=submit)
    service = MetaService(host, {1: replica.machine}, store, SystemClock())
    return call


def test_deleted_claims_of_a_busy_tenant_give_way_before_the_disk_is_full(
    replica: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(trash_shares, "METASERVER_SHARE", 2500)
    claims = [("quiet", 800), ("quiet", 800), ("large", 9000), *[("busy", 800)] * 4]
    for number, (namespace, size) in enumerate(claims):
        replica.do(CreateQuotaDirectory(name := b"%d" % number, 0o777, 1, 0, 0))
        replica.do(SetQuota(None, None, name, labels_for(namespace, "claim", "volume")))
        claim = replica.ask(GetQuotaDirectory(name)).quota_dir.ino
        replica.do(SetXattr(claim, b"user.a", bytes(size), 1))
        replica.do(DeleteQuotaDirectory(claim, 1, to_trash=True))
    store = SimpleNamespace(full=False, used=GiB, pressure=0)
    call = serve(replica, store)
    numbers = itertools.count(1)

    def maintain() -> list[int]:
        while call(0, GetSpace()).trash_due:
            assert call(next(numbers), ExpireTrash()).purged == 1
            replica.do(CollectGarbage())
        return [int(each.name) for each in replica.ask(ListTrash()).entries]

    assert maintain() == list(range(7))
    store.pressure = 1
    assert maintain() == [0, 1, 2, 5, 6]


async def test_nearly_full_disk_stops_the_claims_with_the_most_metadata_first(replica: Any) -> None:
    def send(message: Any) -> Any:
        return call(next(numbers), message)

    def growth_errors(claim: int) -> set[int]:
        name = b"%d" % next(numbers)
        page = next(numbers)
        commands = [
            CreateInode(claim, name, stat.S_IFLNK, 0, 0, 0, 1, target=b"x"),
            Link(files[claim], claim, name + b".link", 1),
            SetXattr(files[claim], b"user." + name, b"1", 1),
            AddSnapshotPage(1, page, claim, []),
        ]
        return {send(each).errno for each in commands}

    store = SimpleNamespace(full=False, used=100_000, pressure=0)
    call = serve(replica, store)
    numbers = itertools.count(1)
    files = {}
    for name, size in ((b"large", 60_000), (b"medium", 30_000), (b"small", 10)):
        replica.do(CreateQuotaDirectory(name, 0o777, 1, 0, 0))
        claim = replica.ask(GetQuotaDirectory(name)).quota_dir.ino
        files[claim] = send(CreateInode(claim, b"file", stat.S_IFREG, 0, 0, 0, 1)).inode.ino
        send(SetXattr(files[claim], b"user.a", bytes(size), 1))
    large, _, small = files
    leases = {each: send(AcquireLease(replica.make(b"leased", parent=each))).grant.lease for each in (large, small)}
    send(BeginCapture(1, files[small]))
    for store.pressure, stopped in ((0, 0), (1, 1), (80, 2)):
        assert [growth_errors(each) for each in files] == [{errno.ENOSPC}] * stopped + [{0}] * (3 - stopped)

    assert [call(0, WatchLease(each)) is not None for each in leases.values()] == [True, False]
    assert [bool(send(AcquireLease(each)).grant) for each in (large, small)] == [False, True]
    budgets = [call(0, GetWriteBudget(each)) for each in (large, small)]
    assert [(each.bytes > 0, each.small_files, each.inline_bytes > 0) for each in budgets] == [
        (True, False, False),
        (True, True, True),
    ]
    assert not send(SetXattr(files[large], b"user.a", None, 1)).errno
    assert growth_errors(large) == {0}


def add_claim_with_file(replica: Any, name: bytes) -> tuple[int, int]:
    replica.do(CreateQuotaDirectory(name, 0o777, 1, 0, 0))
    claim = replica.ask(GetQuotaDirectory(name)).quota_dir.ino
    return claim, replica.make(b"file", parent=claim)


def test_only_claim_may_use_all_of_a_nearly_full_disk(replica: Any) -> None:
    claim, ino = add_claim_with_file(replica, b"only")
    replica.do(DeleteQuotaDirectory(add_claim_with_file(replica, b"deleted")[0], 1, to_trash=True))
    call = serve(replica, SimpleNamespace(full=False, used=1000, pressure=99))
    assert not call(1, SetXattr(ino, b"user.a", b"1", 1)).errno and call(0, GetWriteBudget(claim)).small_files
    add_claim_with_file(replica, b"neighbour")
    assert call(2, SetXattr(ino, b"user.b", b"1", 1)).errno == errno.ENOSPC


def test_nearly_full_disk_stops_writes_whose_records_exceed_the_limit(replica: Any) -> None:
    claim, ino = add_claim_with_file(replica, b"scattered")
    neighbour, _ = add_claim_with_file(replica, b"neighbour")
    call = serve(replica, store := SimpleNamespace(full=False, used=8000, pressure=1))
    replica.do(Write(ino, [Slice(100_000 + 2 * number, 1, data=b"x") for number in range(100)], 1))
    for store.full, expected in ((False, (0, True)), (True, (errno.ENOSPC, False))):
        replies = [call(0, GetWriteBudget(each)) for each in (claim, neighbour)]
        assert [(each.errno, each.small_files) for each in replies] == [(errno.ENOSPC, False), expected]


def test_full_leader_never_makes_a_mount_wait_and_still_answers_retries(replica: Any) -> None:
    def send(number: int, message: Any) -> int:
        return int(call(number, message).errno)

    store = SimpleNamespace(full=False, pressure=0)
    call = serve(replica, store)
    ino = replica.make(b"old")
    first, second = (CreateInode(ROOT_INO, name, stat.S_IFREG, 0, 0, 0, 1) for name in (b"first", b"second"))
    assert send(1, first) == send(2, SetXattr(ino, b"user.a", b"1", 1)) == send(0, GetWriteBudget(0)) == 0
    store.full = True
    assert send(1, first) == 0
    refused = [second, Link(ino, ROOT_INO, b"link", 1), SetXattr(ino, b"user.b", b"1", 1)]
    assert {send(*each) for each in [(0, GetWriteBudget(0)), *enumerate(refused, 3)]} == {errno.ENOSPC}
    allowed = [
        Write(ino, [Slice(0, 1, data=b"x")], 1),
        SetXattr(ino, b"user.a", None, 1),
        SetAttributes(ino, 1, size=0),
        Remove(ROOT_INO, b"old", False, 1),
    ]
    assert {send(*each) for each in enumerate(allowed, 10)} == {0}
