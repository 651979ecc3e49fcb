"""Mutations of the way in which the MDS takes and restores snapshots."""

from __future__ import annotations

import pytest

from curve_storage.mds.restore import snapshots
from curve_storage.mds.snapshots import registry
from curve_storage.mds.volumes.cuts import Cuts
from tests.simulation.mutations.registry import SNAPSHOT_OPERATIONS, mutation


@mutation("The MDS takes a group snapshot without holding writes", SNAPSHOT_OPERATIONS, "group")
def group_snapshot_requests_no_hold(patch: pytest.MonkeyPatch) -> None:
    send = Cuts.send
    patch.setattr(Cuts, "send", lambda self, cut, copysets, timeout, hold_ms=0: send(self, cut, copysets, timeout))


@mutation("The MDS accepts a group snapshot that took longer than its hold", SNAPSHOT_OPERATIONS, "group")
def group_snapshot_outlasts_its_hold(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(registry, "_USABLE_PART_OF_HOLD", 5.0)


@mutation("A restore keeps the backup's list of snapshots", SNAPSHOT_OPERATIONS, "restore")
def restore_keeps_the_old_snapshot_list(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(snapshots, "surviving_snapshots", lambda tables, volume, *_: set(tables.snapshots.get(volume, ())))


@mutation("A restore frees the segments that a rollback has replaced", SNAPSHOT_OPERATIONS, "restore")
def restore_ignores_rollbacks(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(snapshots, "with_rollbacks", lambda tables, entry, traces, layout, **_: layout)
