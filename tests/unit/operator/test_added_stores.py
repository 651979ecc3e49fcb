"""Tests for the further stores of a CurveFilesystem. A volume that may hold data is never deleted or replaced."""

from dataclasses import replace
from typing import Any

import pytest
import yaml

from curve_kube.objects.custom import CurveFilesystem
from curve_kube.objects.decoding import from_manifest
from curve_operator.controllers.filesystem.actions import (
    AddStore,
    CreateVolume,
    DeleteFilesystem,
    DeleteVolume,
    DrainStore,
    LabelVolume,
)
from curve_operator.controllers.filesystem.observe import find_guests, shares_store
from curve_operator.controllers.filesystem.observed import DELETED, StoreVolume
from curve_operator.controllers.filesystem.settings import parse_filesystem
from curve_storage.fs.objectserver.config import ObjectServerConfig
from curve_storage.fs.protocol.store_table import StorePhase, StoreTable
from curve_storage.units import GiB, KiB
from tests.support.filesystem_harness import EMPTY, RECORD, FilesystemHarness
from tests.unit.operator.test_store_volume import PAIR, VOLUME, calls, run

SECOND_PAIR = ("Deployment", "shared-objects-1")
LOCATION = "curve://shared-objects-1.curve.svc:6900"
SECOND = StoreVolume(8, "/object-stores/shared.1", 10 * GiB, "shared.1")
TWO = StoreTable().with_store(LOCATION)
DRAINING = TWO.with_drain(1, 0)
REMOVED = DRAINING.with_phase(1, StorePhase.REMOVED)


def report(place: FilesystemHarness, table: StoreTable, **changes: Any) -> None:
    place.answers = replace(place.answers, record=replace(RECORD, stores=table), **changes)


def scale(place: FilesystemHarness, stores: int) -> None:
    place.resource["spec"]["objectServer"] = {"stores": stores}


@pytest.fixture
def place() -> FilesystemHarness:
    """Add a second store, checking that its volume comes first, then its servers, and then its entry."""
    place = FilesystemHarness({"objectServer": {"stores": 2, "allocationUnit": "64Ki"}})
    place.answers = replace(EMPTY, volume=VOLUME)
    assert calls(place) == [CreateVolume] and SECOND_PAIR not in place.objects
    run(place)
    report(place, StoreTable(), added_volumes={1: SECOND})
    assert not calls(place) and place.status.phase == "Ready" and "shared-objects-1" in place.status.waiting_for[0]
    place.objects[SECOND_PAIR]["status"] = place.objects[PAIR]["status"]
    assert place.step().calls == [AddStore("shared", LOCATION, {}, 0, "objectServer.stores is 2")]
    report(place, TWO)
    plan = place.step()
    assert (plan.calls, plan.actions, plan.waiting) == ([], [], [])
    return place


def test_each_store_has_its_own_volume_and_service(place: FilesystemHarness) -> None:
    text = place.objects["ConfigMap", SECOND_PAIR[1]]["data"]["objectserver.yaml"]
    volume = ObjectServerConfig.model_validate({**yaml.safe_load(text), "tls": None}).volume
    assert (volume.path, volume.id, volume.allocation_unit) == (SECOND.path, SECOND.id, 64 * KiB)
    assert [each.location for each in place.status.stores] == [RECORD.store, f"curve://{volume.service}"]
    for _, service in (PAIR, SECOND_PAIR):
        selector = place.objects["Service", service]["spec"]["selector"].items()
        for pair in (PAIR, SECOND_PAIR):
            labels = place.objects[pair]["spec"]["template"]["metadata"]["labels"].items()
            assert (selector <= labels) == (pair[1] == service)


def test_volume_is_deleted_only_after_its_drain_and_its_number_is_not_reused(place: FilesystemHarness) -> None:
    scale(place, 1)
    assert place.step().calls == [DrainStore("shared", 1, "objectServer.stores is 1")]
    for table in (DRAINING, DRAINING.with_phase(1, StorePhase.MOVED)):
        report(place, table)
        assert not calls(place) and SECOND_PAIR in place.objects and "being drained" in place.status.message
    report(place, REMOVED)
    assert not calls(place) and {name for _, name in place.objects} == {PAIR[1]}
    assert place.step().calls == [DeleteVolume("shared.1", SECOND.id, "the store is no longer in use")]
    report(place, REMOVED, added_volumes={})
    assert not place.step().waiting
    scale(place, 2)
    assert [(type(call), call.name) for call in place.step().calls] == [(CreateVolume, "shared.2")]


@pytest.mark.parametrize(
    ("table", "changes"),
    [
        (StoreTable(), {}),
        (REMOVED, {"guests": {1: ["other"]}}),
        (REMOVED, {"found_filesystems": (9,)}),
        (REMOVED, {"error": "the MDS is unreachable"}),
        (REMOVED, {"added_volumes": {1: replace(SECOND, store_of="")}}),
    ],
)
def test_volume_that_may_hold_data_is_kept(place: FilesystemHarness, table: StoreTable, changes: Any) -> None:
    scale(place, 1)
    report(place, table, **changes)
    assert not calls(place) and not calls(place)


def test_volume_that_a_restore_has_lost_is_adopted_and_not_replaced(place: FilesystemHarness) -> None:
    report(place, TWO, added_volumes={})
    assert not calls(place) and f"curve metadata adopt ID {SECOND.path}" in place.status.message
    report(place, TWO, added_volumes={1: replace(SECOND, store_of="")})
    assert calls(place) == [LabelVolume]


def test_tiering_follows_the_spec_and_restores_lost_options(place: FilesystemHarness) -> None:
    place.resource["spec"]["tiering"] = {"s3": {"bucket": "cold"}, "afterDays": 1}
    assert place.step().calls == [AddStore("shared", "s3://cold", {}, 86400, "spec.tiering has changed")]
    report(place, table := TWO.with_store("s3://cold", 86400))
    assert calls(place) == [AddStore]
    report(place, table, added_options={"s3://cold": {}})
    assert not calls(place) and place.status.stores[2].cold
    place.resource["spec"]["tiering"]["afterDays"] = 2
    assert calls(place) == [AddStore]
    del place.resource["spec"]["tiering"]
    assert not calls(place) and "curve fs store drain shared 2" in place.status.notes[0]


def test_deletion_waits_for_guests_then_empties_the_bucket_and_deletes_all_volumes(place: FilesystemHarness) -> None:
    table = TWO.with_store("s3://cold", 1)
    report(place, table, guests={1: ["other"]})
    place.delete()
    assert not calls(place) and "other" in place.status.message
    report(place, table, guests={})
    call = place.step().calls[-1]
    assert isinstance(call, DeleteFilesystem) and (call.leave_objects, call.leave_stores) == (False, (0, 1))
    place.answers = replace(place.answers, record=None, usage=None, volume=replace(VOLUME, data=DELETED))
    assert not calls(place) and not place.objects
    assert [call.id for call in place.step().calls] == [SECOND.id]
    place.answers = replace(place.answers, added_volumes={})
    assert [call.id for call in place.step().calls] == [VOLUME.id]


def test_forced_deletion_includes_only_file_systems_that_still_depend_on_the_stores(place: FilesystemHarness) -> None:
    moved = StoreTable().with_store("s3://elsewhere").with_drain(0, 1).with_phase(0, StorePhase.REMOVED)
    others = [
        replace(RECORD, name="first"),
        replace(RECORD, name="second", store=LOCATION),
        replace(RECORD, name="moved", stores=moved),
        replace(RECORD, name="copied", stores=moved.with_phase(0, StorePhase.MOVED)),
        replace(RECORD, name="guest", store="s3://elsewhere", stores=TWO),
    ]
    desired = parse_filesystem(from_manifest(CurveFilesystem, place.resource))
    report(place, TWO, sharing=tuple(each for each in others if shares_store(desired, each)))
    place.delete(confirmed=True)
    deleted = [call.name for call in place.step().calls if isinstance(call, DeleteFilesystem)]
    assert deleted == ["first", "second", "shared"]
    assert find_guests(desired, others) == {0: ["copied"], 1: ["second", "guest"]}


@pytest.mark.parametrize(
    ("domain", "kept"), [("", True), (".curve", True), (".curve.svc.cluster.local", True), (".other.svc", False)]
)
def test_guest_is_recognized_under_every_name_of_the_service(place: FilesystemHarness, domain: str, kept: bool) -> None:
    guest = replace(RECORD, name="guest", store=f"curve://shared-objects-1{domain}:6900")
    scale(place, 1)
    report(
        place, REMOVED, guests=find_guests(parse_filesystem(from_manifest(CurveFilesystem, place.resource)), [guest])
    )
    assert calls(place) + calls(place) == ([] if kept else [DeleteVolume])


def test_found_file_systems_block_the_deletion_even_without_the_first_volume(place: FilesystemHarness) -> None:
    place.answers = replace(place.answers, record=None, usage=None, volume=None, found_filesystems=(9,))
    place.delete()
    assert not calls(place) and not calls(place)


def test_outage_of_the_cold_store_is_reported_and_leaves_the_file_system_ready(place: FilesystemHarness) -> None:
    report(place, TWO.with_store("s3://cold", 1), cold_store_error="no reply")
    failed = {each.type: each.reason for each in place.step().conditions if each.ok is False}
    assert failed == {"StoresConfigured": "ColdStoreUnreachable"}
    assert place.status.phase == "Ready" and "no reply" in place.status.message
