"""Mutations of the ownership and the reads of shared block volumes."""

from __future__ import annotations

import pytest

from curve_storage.block.client.shared_volume import SharedVolume
from curve_storage.block.client.volume import BlockVolume
from curve_storage.mds.restore.procedure import RestoreProcedure
from curve_storage.mds.state.records import EntryRecord
from curve_storage.mds.volumes.attachment import Attachments
from tests.simulation.mutations.registry import SHARED_VOLUMES, mutation


async def _unchanged(_self: object, entry: EntryRecord, *_: object) -> EntryRecord:
    return entry


@mutation("A shared volume changes its owner without fencing the copysets", SHARED_VOLUMES, "takeovers")
def takeover_skips_the_fence(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Attachments, "fence", _unchanged)


@mutation("A node of a shared volume remembers that a segment is unallocated", SHARED_VOLUMES, "segments")
def shared_reads_trust_unallocated_segments(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(BlockVolume, "_segment_for_read", lambda self, index: self._segment(index, allocate=False))


@mutation("The MDS grants a delayed request for ownership", SHARED_VOLUMES, "delayed request")
def ownership_request_ignores_its_epoch(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Attachments, "check_epoch", lambda *_: None)


@mutation("A fenced write is repeated when its node is the owner again", SHARED_VOLUMES, "delayed write")
def write_outlives_its_ownership(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(SharedVolume, "_owned_since", lambda self, session, _: not session.read_only)


@mutation("The readers of a shared volume keep their segments across a restore", SHARED_VOLUMES, "restore")
def restore_keeps_shared_sessions(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(RestoreProcedure, "_end_shared_sessions", _unchanged)
