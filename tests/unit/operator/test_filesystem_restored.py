"""Tests for a CurveFilesystem without status after a restore has found file systems with unknown names."""

from dataclasses import replace
from types import SimpleNamespace
from typing import Any

import pytest

from curve_kube.objects.custom import CurveCluster, CurveFilesystem
from curve_kube.objects.decoding import from_manifest
from curve_operator.controllers.filesystem import observe
from curve_operator.controllers.filesystem.actions import CreateFilesystem, CreateVolume
from curve_operator.controllers.filesystem.observed import ObservedFilesystem, ReportedState, StoreVolume
from curve_operator.controllers.filesystem.settings import parse_filesystem
from curve_storage.errors import (
    CurveError,
    DeadlineExceeded,
    Internal,
    NotFound,
    PermissionDenied,
    Unavailable,
    Unimplemented,
)
from curve_storage.proto import filesystems_pb2, mds_pb2, metadata_pb2
from curve_storage.units import GiB
from tests.support.filesystem_harness import EMPTY, RECORD, FilesystemHarness

S3 = {"s3": {"bucket": "data"}}
NOTHING = ReportedState(cluster_id="c-1")
FOUND = replace(NOTHING, found_filesystems=(5,))


def waits(place: FilesystemHarness) -> bool:
    """Return whether the resource is waiting and its status explains both ways to proceed."""
    return not place.step().calls and all(each in place.status.message for each in ("adopt-fs ID shared", "accept ID"))


@pytest.mark.parametrize("spec", [S3, {}])
def test_empty_filesystem_is_not_created_while_restored_ones_are_unadopted(spec: dict[str, Any]) -> None:
    place = FilesystemHarness(spec)
    place.answers = replace(
        NOTHING, volume=None if spec else StoreVolume(7, "/object-stores/shared", 10 * GiB, "shared")
    )
    place.step()
    for each in place.objects.values():
        each["status"] = {"readyReplicas": 2, "updatedReplicas": 2}
    place.answers = replace(place.answers, found_filesystems=(5,))
    assert waits(place)
    place.answers = replace(place.answers, found_filesystems=())
    assert [type(call) for call in place.step().calls] == [CreateFilesystem]


def test_empty_store_is_not_created_while_restored_filesystems_are_unadopted() -> None:
    place = FilesystemHarness()
    place.answers = FOUND
    assert waits(place) and not place.objects
    place.answers = NOTHING
    assert [type(call) for call in place.step().calls] == [CreateVolume]


def test_known_filesystem_continues_and_lost_one_requires_adoption() -> None:
    place = FilesystemHarness(S3)
    record = replace(RECORD, store="s3://data")
    place.answers = replace(FOUND, record=replace(record, state="creating"))
    assert [type(call) for call in place.step().calls] == [CreateFilesystem]
    place.answers = replace(EMPTY, record=record, found_filesystems=(6,))
    place.step()
    assert place.status.phase == "Ready"
    place.answers = FOUND
    assert not place.step().calls and "adopt-fs 5 shared --store s3://data" in place.status.message


class Mds:
    """A stub that acts as the cluster connection, the MDS client and all of its services."""

    def __init__(self, state: metadata_pb2.State | CurveError) -> None:
        self.mds = self.admin = self.filesystems = self.metadata = self.namespace = self
        self._state = state

    async def GetStatus(self, request: Any) -> Any:
        return mds_pb2.StatusReply(cluster_id="c-1")

    async def List(self, request: Any) -> Any:
        return filesystems_pb2.ListReply()

    async def GetVolume(self, request: Any) -> Any:
        raise NotFound("no such path")

    ListDirectory = GetVolume

    async def ListTrash(self, request: Any) -> Any:
        return SimpleNamespace(entries=[])

    async def GetState(self, request: Any) -> Any:
        if isinstance(self._state, CurveError):
            raise self._state
        return self._state


async def asked(state: metadata_pb2.State | CurveError, spec: dict[str, Any] = S3) -> ReportedState:
    resource = {"metadata": {"name": "shared", "namespace": "curve"}, "spec": spec}
    anything: Any = Mds(state)
    seen = ObservedFilesystem(
        from_manifest(CurveFilesystem, resource), CurveCluster(status={"clusterId": "c-1"}), None, ReportedState()
    )
    return await observe._query_cluster(anything, parse_filesystem(from_manifest(CurveFilesystem, resource)), seen)


@pytest.mark.parametrize("spec", [S3, {}])
async def test_restore_findings_are_queried_for_every_store_type(spec: dict[str, Any]) -> None:
    state = metadata_pb2.State(findings=[metadata_pb2.Finding(kind="filesystem_found", id=5)])
    assert await asked(state, spec) == FOUND


@pytest.mark.parametrize("error", [Unavailable, DeadlineExceeded, PermissionDenied, NotFound, Internal, Unimplemented])
async def test_failed_findings_query_is_an_error_not_an_empty_result(error: type[CurveError]) -> None:
    assert (await asked(error("no"))).error
