"""Mutations of the ownership and the reads of shared block volumes."""

import pytest

from curve_storage.block.client.segment_lookup import SegmentLookup
from curve_storage.block.client.shared_volume import SharedVolume
from curve_storage.mds.restore import volumes
from curve_storage.mds.restore.inventory import VolumeTraces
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
    patch.setattr(SegmentLookup, "for_read", lambda self, index: self.get(index, allocate=False))


@mutation("The MDS grants a delayed request for ownership", SHARED_VOLUMES, "delayed request")
def ownership_request_ignores_its_epoch(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Attachments, "check_epoch", lambda *_: None)


@mutation("A fenced write is repeated when its node is the owner again", SHARED_VOLUMES, "delayed write")
def write_outlives_its_ownership(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(SharedVolume, "_owned_since", lambda self, session, _: not session.read_only)


@mutation("A restore takes the owner of a shared volume from the backup", SHARED_VOLUMES, "restore")
def restore_prefers_the_backup(patch: pytest.MonkeyPatch) -> None:
    latest = volumes.latest_facts
    patch.setattr(
        volumes, "latest_facts", lambda tables, volume, _, **more: latest(tables, volume, VolumeTraces(), **more)
    )
