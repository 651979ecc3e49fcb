"""A CurveFilesystem without a status, while a restore has found file systems: their names are not known."""

from __future__ import annotations

from dataclasses import replace
from types import SimpleNamespace
from typing import Any

import pytest

from curve_operator.controllers.filesystem import adoption, observe
from curve_operator.controllers.filesystem.actions import Create, MakeVolume
from curve_operator.controllers.filesystem.observed import Answers, Seen, Volume
from curve_operator.controllers.filesystem.settings import read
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
from tests.support.filesystem_harness import CLAIM, EMPTY, ON_CLAIM, RECORD, Place

S3 = {"s3": {"bucket": "data"}}
NOTHING = Answers(cluster_id="c-1")
FOUND = replace(NOTHING, found_filesystems=(5,))


def waits(place: Place) -> bool:
    """And tells both ways on."""
    return not place.step().calls and all(each in place.status.message for each in ("adopt-fs ID shared", "accept ID"))


@pytest.mark.parametrize("spec", [S3, ON_CLAIM, {}])
def test_no_empty_file_system_takes_the_name(spec: dict[str, Any]) -> None:
    place = Place(spec)
    place.answers = replace(NOTHING, volume=None if spec else Volume(7, "/object-stores/shared", 10 * GiB, "shared"))
    place.step()
    for each in place.objects.values():
        each["status"] = {"phase": "Bound", "readyReplicas": 2, "updatedReplicas": 2}
    place.answers = replace(place.answers, found_filesystems=(5,))
    assert waits(place)
    place.answers = replace(place.answers, found_filesystems=())
    assert [type(call) for call in place.step().calls] == [Create]


@pytest.mark.parametrize("spec", [ON_CLAIM, {}])
def test_no_empty_store_takes_the_place_of_its_own(spec: dict[str, Any]) -> None:
    place = Place(spec)
    place.answers = FOUND
    assert waits(place) and not place.objects
    place.answers = NOTHING
    assert [type(call) for call in place.step().calls] == [MakeVolume] or CLAIM in place.objects


def test_one_that_the_mds_knows_goes_on_and_one_that_it_has_lost_is_to_be_adopted() -> None:
    place = Place(S3)
    record = replace(RECORD, store="s3://data")
    place.answers = replace(FOUND, record=replace(record, state="creating"))
    assert [type(call) for call in place.step().calls] == [Create]
    place.answers = replace(EMPTY, record=record, found_filesystems=(6,))
    place.step()
    assert place.status.phase == "Ready"
    place.answers = FOUND
    assert not place.step().calls and "adopt-fs 5 shared --store s3://data" in place.status.message


@pytest.mark.parametrize(("found", "number"), [((5,), "5"), ((5, 6), "ID")])
def test_a_dedicated_claim_gets_its_adopt_command(found: tuple[int, ...], number: str) -> None:
    wanted: Any = SimpleNamespace(name="shared", store="curve://objects:6900", spec=SimpleNamespace(s3=None))
    seen = Seen({}, None, None, replace(NOTHING, found_filesystems=found), {}, [], dedicated=("csi.pvc-1",))
    advice = adoption.dedicated_claims(wanted, seen)
    assert advice.endswith(f"curve metadata adopt-fs {number} csi.pvc-1 --store curve://objects:6900")
    assert not adoption.dedicated_claims(wanted, replace(seen, dedicated=()))


class Mds:
    """Cluster, client and services in one."""

    def __init__(self, state: metadata_pb2.State | CurveError) -> None:
        self.mds = self.admin = self.filesystems = self.metadata = self
        self._state = state

    async def GetStatus(self, request: Any) -> Any:
        return mds_pb2.StatusReply(cluster_id="c-1")

    async def List(self, request: Any) -> Any:
        return filesystems_pb2.ListReply()

    async def GetState(self, request: Any) -> Any:
        if isinstance(self._state, CurveError):
            raise self._state
        return self._state


async def asked(state: metadata_pb2.State | CurveError, spec: dict[str, Any] = S3) -> Answers:
    resource = {"metadata": {"name": "shared", "namespace": "curve"}, "spec": spec}
    anything: Any = Mds(state)
    seen = Seen(resource, {"status": {"clusterId": "c-1"}}, None, Answers())
    return await observe._ask(anything, anything, read(resource), seen)


@pytest.mark.parametrize("spec", [S3, ON_CLAIM])
async def test_findings_are_asked_for_whatever_the_store(spec: dict[str, Any]) -> None:
    state = metadata_pb2.State(findings=[metadata_pb2.Finding(kind="filesystem_found", id=5)])
    assert await asked(state, spec) == FOUND


@pytest.mark.parametrize("error", [Unavailable, DeadlineExceeded, PermissionDenied, NotFound, Internal])
async def test_findings_that_are_not_known_are_not_none(error: type[CurveError]) -> None:
    assert (await asked(error("no"))).error


async def test_an_mds_that_knows_no_restores_has_found_nothing() -> None:
    assert await asked(Unimplemented("Method not found!")) == NOTHING
