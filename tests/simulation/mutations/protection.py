"""Mutations that make the protection of PVCs stop, keep wrong data, or use ever more space."""

import pytest

from curve_operator.controllers.snapshot_schedule import retention, runs
from curve_storage.mds.snapshots.registry import Snapshots
from curve_storage.snapshotclone.maintenance import collector
from curve_storage.snapshotclone.steps import earlier_pages
from tests.simulation.mutations.registry import MONTH, mutation


@mutation("A schedule deletes no snapshot when a PVC has reached its limit", MONTH, "nights")
def schedules_make_no_room(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(retention, "make_room", lambda *_: None)


@mutation("The limit on local snapshots also refuses backups and replication points", MONTH, "nights")
def limit_refuses_backups_and_points(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Snapshots, "_is_exempt", lambda *_, **__: False)


@mutation("A backup that has failed during an outage is not repeated until the next night", MONTH, "nights")
def failed_backups_are_not_replaced(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(runs, "replace_failed", lambda *_: [])


@mutation("A backup shares the pieces of its parent although they have changed", MONTH, "nights")
def changed_pieces_are_shared(patch: pytest.MonkeyPatch) -> None:
    def find_any(self: earlier_pages.KnownPieces, identity: bytes) -> object:
        return next(iter(self.by_digest.values()), None)

    patch.setattr(earlier_pages.KnownPieces, "find_unchanged", find_any)


@mutation("The collector never deletes the data of expired backups", MONTH, "month")
def expired_backups_keep_their_data(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(collector, "deletable", lambda *_, **__: set())
