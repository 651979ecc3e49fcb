"""Mutations of the rescue from a minority of replicas."""

import asyncio

import pytest

from curve_storage.mds.rescue import survivors
from curve_storage.mds.rescue.filesystems import FilesystemRescue
from curve_storage.mds.rescue.volumes import VolumeRescue
from curve_storage.mds.topology.orders import RescuedPartition
from curve_storage.replica_server.daemon import ReplicaDaemon
from tests.simulation.mutations.registry import RESCUE, mutation


@mutation("A rescue neither fences nor reports the volumes", RESCUE, "volumes")
def rescue_leaves_writers_running(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(VolumeRescue, "fence", lambda *_: asyncio.sleep(0))


@mutation("The survivor of a rescue never gets the allocations that it has missed", RESCUE, "volumes")
def rescue_omits_allocations(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(VolumeRescue, "_announce_segments", lambda *_: asyncio.sleep(0))


@mutation("The survivor of a rescue serves a mount that it has not seen before", RESCUE, "files")
def rescue_ends_only_known_sessions(patch: pytest.MonkeyPatch) -> None:
    list_partitions = FilesystemRescue.list_partitions

    def without_mounts(self: FilesystemRescue, key: tuple[int, int], *, is_fenced: bool) -> list[RescuedPartition]:
        return [each._replace(mounts=()) for each in list_partitions(self, key, is_fenced=is_fenced)]

    patch.setattr(FilesystemRescue, "list_partitions", without_mounts)


@mutation("A rescue chooses a survivor without comparing the logs", RESCUE, "two survivors")
def rescue_chooses_any_survivor(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(survivors, "_position", lambda _: (0, 0))


@mutation("Only the MDS tells a disk that it was declared lost", RESCUE, "return")
def peers_do_not_stop_lost_disks(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(ReplicaDaemon, "_notify_lost_peer", lambda *_: None)
