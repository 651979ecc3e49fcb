"""Mutations of the way in which the MDS takes and restores snapshots."""

import asyncio
from dataclasses import replace

import pytest

from curve_storage.block.chunkserver.copyset.state_machine import Copyset
from curve_storage.mds.restore.snapshot_ranges import SnapshotRanges
from curve_storage.mds.snapshots import taking
from curve_storage.mds.volumes.cuts import Cuts
from curve_storage.mds.volumes.facts import FactRecorder
from tests.simulation.mutations.registry import SNAPSHOT_OPERATIONS, mutation


@mutation("The MDS takes a group snapshot without holding writes", SNAPSHOT_OPERATIONS, "group")
def group_snapshot_requests_no_hold(patch: pytest.MonkeyPatch) -> None:
    send = Cuts.send
    patch.setattr(
        Cuts,
        "send",
        lambda self, cut, copysets, timeout, hold_ms=0, check=None: send(self, cut, copysets, timeout, 0, check),
    )


@mutation("The MDS accepts a group snapshot that took longer than its hold", SNAPSHOT_OPERATIONS, "group")
def group_snapshot_outlasts_its_hold(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(taking, "_USABLE_PART_OF_HOLD", 5.0)


@mutation("Only background work records the facts of volumes", SNAPSHOT_OPERATIONS, "facts")
def requests_do_not_wait_for_their_facts(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(FactRecorder, "record", lambda *_: asyncio.sleep(0))


@mutation("Checkpoints and Raft snapshots omit the facts of volumes", SNAPSHOT_OPERATIONS, "facts")
def checkpoints_omit_facts(patch: pytest.MonkeyPatch) -> None:
    describe = Copyset.describe
    patch.setattr(Copyset, "describe", lambda self: replace(describe(self), facts={}))


@mutation("A restore frees the segments that a rollback has replaced", SNAPSHOT_OPERATIONS, "restore")
def restore_ignores_rollbacks(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(SnapshotRanges, "including", lambda self, serial: [])
