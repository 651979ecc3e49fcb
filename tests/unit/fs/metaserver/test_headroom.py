"""Tests that metadata does not bring a node's own disk near the kubelet's eviction thresholds."""

from __future__ import annotations

import os
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from curve_storage.errors import NoSpace
from curve_storage.fs.admin import dump
from curve_storage.fs.metaserver.replica_store import MetaStore
from curve_storage.fs.metaserver.service import MetaService
from curve_storage.system import headroom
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
    copysets: Any = SimpleNamespace(by_group={1: SimpleNamespace(kv_store=database(path, used))})
    return MetaStore(path, copysets, unused, GiB, unused)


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
        return MetaService(host, {}, store_on(tmp_path, monkeypatch, free, 5), host), host

    _, follower = service(16, {})
    leader, host = service(40, {2: follower.notice()})
    assert follower.notice() and not host.notice()
    assert leader._is_full(1) and not leader._is_full(2)
