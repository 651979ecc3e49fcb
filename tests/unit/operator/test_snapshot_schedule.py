"""Tests for the timing and the retention of snapshot schedules."""

from collections import Counter
from dataclasses import replace
from datetime import datetime, timedelta
from types import SimpleNamespace
from typing import Any

import pytest

from curve_kube.client import KubeClient
from curve_kube.objects.custom import CurveSnapshotSchedule
from curve_kube.objects.decoding import from_manifest
from curve_kube.objects.snapshots import VolumeSnapshot, VolumeSnapshotClass
from curve_kube.objects.storage import PersistentVolumeClaim
from curve_operator import names
from curve_operator.api.snapshot_schedule import LabelSelector
from curve_operator.controllers.snapshot_schedule import kube_objects, plan, reconcile, retention
from curve_operator.controllers.snapshot_schedule.observed import Claim, Observed, SnapshotClass
from curve_operator.controllers.snapshot_schedule.plan import SchedulePlan
from curve_operator.controllers.snapshot_schedule.retention import (
    MadeRoom,
    ScheduledSnapshot,
    parse_snapshot,
    timestamp,
)
from curve_operator.controllers.snapshot_schedule.timetable import runs_around
from curve_storage.errors import InvalidArgument
from curve_storage.model.snapshot_space import LIMIT_REACHED
from curve_storage.telemetry.claims import BACKUP_FAILED, SET_ANNOTATION, WAITING_FOR_SET
from tests.support.fake_api_server import FakeApiServer
from tests.support.kube_objects import decoded
from tests.support.loop_steps import count_per_step

at = datetime.fromisoformat


def night(day: int) -> str:
    return f"2027-01-{day:02}T00:00:00Z"


def taken(day: int, claim: str = "a", *, ready: bool = True, error: str = "") -> ScheduledSnapshot:
    return ScheduledSnapshot(
        night(day), f"{claim}{day}", claim, "curve-snapshot", night(day), ready and not error, error
    )


def planned(today: int, last_run: int, *snapshots: ScheduledSnapshot, claims: str = "a", **spec: Any) -> SchedulePlan:
    """Plan a daily schedule that was created on day 1. Each letter of `claims` is a PVC."""
    resource = {
        "metadata": {"name": "daily", "namespace": "shop", "creationTimestamp": "2027-01-01T08:00:00Z"},
        "spec": {"schedule": "@daily", "keep": 2, **spec},
        "status": {"lastScheduleTime": night(last_run)} if last_run else {},
    }
    name = spec.get("volumeSnapshotClassName", "curve-snapshot")
    observed = Observed(
        {name: SnapshotClass(local=name == "curve-snapshot")},
        [Claim(each, each, name, True) for each in claims],
        snapshots,
        "ab",
    )
    return plan.plan_schedule(
        from_manifest(CurveSnapshotSchedule, resource), observed, at(night(today)).replace(hour=12)
    )


def created(result: SchedulePlan) -> list[tuple[str, str]]:
    return [(each.volume, each.run) for each in map(parse_snapshot, decoded(result.create))]


def test_new_schedule_waits_for_its_first_run() -> None:
    result = planned(1, 0)
    assert (result.create, result.status.phase, result.status.next_schedule_time) == ([], "Active", night(2))
    assert created(planned(2, 0, claims="ab")) == [("a", night(2)), ("b", night(2))]


def test_missed_runs_are_made_up_for_once() -> None:
    result = planned(9, 2, taken(2))
    assert (created(result), result.status.last_schedule_time) == ([("a", night(9))], night(9))
    assert not planned(9, 9, taken(2)).create


def test_interrupted_run_creates_only_the_missing_snapshots() -> None:
    first, second = planned(3, 2, claims="ab").create
    first["metadata"]["creationTimestamp"] = night(3)
    assert planned(3, 2, parse_snapshot(from_manifest(VolumeSnapshot, first)), claims="ab").create == [second]


def test_oldest_snapshot_is_deleted_only_when_a_new_one_is_ready() -> None:
    assert planned(4, 4, taken(2), taken(3), taken(4, ready=False)).delete == []
    assert planned(4, 4, taken(4), taken(2), taken(3), taken(2, "b")).delete == ["a2"]


def test_failures_are_reported_and_replaced_without_displacing_ready_snapshots() -> None:
    result = planned(6, 5, taken(2), taken(3), taken(4, error="old"), taken(5, error="the bucket is full"))
    assert (created(result), result.delete, result.status.phase) == ([("a", night(6))], ["a4"], "Failing")
    assert result.status.message == "VolumeSnapshot a5 is not ready: the bucket is full"


def test_backup_that_has_failed_is_replaced_in_its_run_but_not_at_once() -> None:
    name = "daily-a-20270105-0000-ffffffffff"
    failed = replace(taken(5, error=f"{BACKUP_FAILED}: no progress"), name=name, taken=night(5), set_key="key/2")
    assert not planned(5, 5, replace(failed, created="2027-01-05T11:31:00Z")).create
    assert not planned(5, 5, replace(failed, error="the backup is waiting")).create
    result = planned(5, 5, taken(4), failed)
    (second,) = (replace(parse_snapshot(each), created=night(5)) for each in decoded(result.create))
    assert (second.run, second.set_key, result.delete) == (night(5), "key/2", [])

    result = planned(5, 5, taken(4), failed, second)
    assert (result.create, result.delete) == ([], [name])
    assert planned(5, 5, taken(4), failed, replace(second, ready=True)).status.last_successful_time == night(5)


@pytest.mark.parametrize(
    ("made_room", "deleted"),
    [
        ("", ["a2"]),
        ("1/5/2027-01-07T11:55:00Z", []),
        ("1/5/2027-01-07T11:54:00Z", ["a2", "a3"]),
        ("4/5/2027-01-07T11:54:00Z", ["a2", "a3", "a4", "a5"]),
        ("forged", ["a2"]),
    ],
)
def test_refusal_at_the_limit_deletes_ever_more_of_the_oldest_snapshots(made_room: str, deleted: list[str]) -> None:
    refused = replace(
        taken(7, error=f"rpc error: {LIMIT_REACHED}: they hold 2 GiB"), made_room=MadeRoom.parse(made_room)
    )
    result = planned(7, 7, *map(taken, range(2, 7)), refused, taken(2, "b"), taken(7, "b"), claims="ab", keep=24)
    assert result.delete == deleted
    assert result.made_room == (
        {"a7": MadeRoom(len(deleted), 5 - len(deleted), "2027-01-07T12:00:00Z")} if deleted else {}
    )


def test_schedule_whose_only_snapshot_has_reached_the_limit_keeps_it_and_names_the_remedy() -> None:
    refused = taken(7, error=LIMIT_REACHED)
    result = planned(7, 7, taken(6), refused)
    assert not result.delete and "`kubectl delete volumesnapshot a6`" in result.status.message
    assert "kubectl delete" not in planned(7, 7, taken(5), taken(6), refused).status.message
    assert planned(7, 7, taken(7)).status.phase == "Active"


def test_schedule_stays_below_the_limit_while_it_has_the_snapshot_that_was_refused() -> None:
    once_refused = replace(taken(4), made_room=MadeRoom(1, 2, night(4)))
    assert planned(5, 5, taken(3), once_refused, taken(5), keep=24).delete == ["a3"]


def test_damaged_backups_are_reported_and_do_not_displace_the_last_intact_one() -> None:
    damaged = [replace(taken(day), lost="0-4095") for day in (4, 5, 6)]
    result = planned(6, 6, taken(2), taken(3), *damaged)
    assert (result.delete, result.status.phase) == (["a2", "a4"], "Failing")
    assert "a6 is damaged, because bytes 0-4095" in result.status.message
    assert planned(7, 7, taken(3), *damaged[1:], taken(7)).delete == ["a3", "a5"]


def test_refusal_at_the_limit_deletes_no_backup() -> None:
    history = [replace(each, class_name="backup") for each in (taken(2), taken(3), taken(4, error=LIMIT_REACHED))]
    assert planned(4, 4, *history, volumeSnapshotClassName="backup").delete == []


def test_claim_with_an_unfinished_backup_is_skipped() -> None:
    result = planned(3, 2, taken(2, ready=False), taken(2, "b"), claims="ab")
    assert (created(result), result.delete, result.status.phase) == ([("b", night(3))], [], "Failing")


def test_run_succeeds_only_when_every_claim_has_its_snapshot() -> None:
    assert planned(3, 3, taken(3), taken(2, "b"), claims="ab").status.last_successful_time is None
    assert planned(3, 3, taken(3), taken(3, "b"), claims="ab").status.last_successful_time == night(3)
    status = planned(3, 3, claims="").status
    assert (status.last_successful_time, status.phase) == (None, "Failing")


def test_suspended_schedule_and_another_class_delete_nothing() -> None:
    history = [taken(day) for day in (2, 3, 4)]
    result = planned(5, 4, *history, suspend=True)
    assert (result.create, result.delete, result.status.phase) == ([], [], "Suspended")
    assert planned(5, 4, *history, volumeSnapshotClassName="other").delete == []


@pytest.mark.parametrize(
    ("now", "last", "following"),
    [
        ("2027-01-10T01:30:00Z", "2027-01-10T01:30Z", "2027-01-11T01:30Z"),
        ("2027-01-10T01:29:59Z", "2027-01-09T01:30Z", "2027-01-10T01:30Z"),
        # On these two nights, 02:30 is skipped and repeated.
        ("2027-03-28T01:00:10Z", "2027-03-28T01:00Z", "2027-03-29T00:30Z"),
        ("2027-10-31T01:45:00Z", "2027-10-31T00:30Z", "2027-11-01T01:30Z"),
    ],
)
def test_nightly_schedule_runs_once_a_night_in_its_time_zone(now: str, last: str, following: str) -> None:
    assert runs_around("30 2 * * *", "Europe/Berlin", at(now)) == (at(last), at(following))


@pytest.mark.parametrize(
    "spec", [{"schedule": "61 * * * *"}, {"schedule": "0 0 30 2 *"}, {"timeZone": "Europe"}, {"timeZone": "../x"}]
)
def test_invalid_schedule_or_time_zone_is_named(spec: dict[str, str]) -> None:
    with pytest.raises(InvalidArgument, match=f"spec.{next(iter(spec))}"):
        planned(2, 0, **spec)


def test_selector_becomes_a_list_query() -> None:
    expressions = [{"key": "b", "operator": "NotIn", "values": ["2", "3"]}, {"key": "c", "operator": "DoesNotExist"}]
    selector = LabelSelector.model_validate({"matchLabels": {"a": "1"}, "matchExpressions": expressions})
    assert plan.selector_query(selector) == "a=1,b notin (2,3),!c"


def test_long_upload_that_once_had_an_error_is_kept_until_a_later_backup_is_ready() -> None:
    def uploading(day: int) -> ScheduledSnapshot:
        status = {"creationTime": night(day), "error": {"message": "the backup is waiting"}}
        return parse_snapshot(from_manifest(VolumeSnapshot, planned(day, day - 1).create[0] | {"status": status}))

    first, second, third = map(uploading, (3, 4, 5))
    assert planned(5, 5, taken(2), first, second, third).delete == [second.name]
    assert planned(4, 4, taken(2), first, taken(4)).delete == [first.name]


async def test_schedule_is_planned_outside_the_event_loop(monkeypatch: pytest.MonkeyPatch) -> None:
    server = FakeApiServer()
    server.add(VolumeSnapshotClass, {"metadata": {"name": "backup"}, "driver": "block"})
    server.add(PersistentVolumeClaim)
    server.add(VolumeSnapshot)
    resource = {
        "metadata": {"name": "nightly", "namespace": "shop", "creationTimestamp": night(1)},
        "spec": {"schedule": "0 3 * * *", "keep": 1, "volumeSnapshotClassName": "backup"},
    }
    schedule = kube_objects.ListedSchedule(from_manifest(CurveSnapshotSchedule, resource))
    with count_per_step(monkeypatch, plan, "plan_schedule") as planned_on_the_loop:
        status = await reconcile._reconcile(KubeClient(server), schedule, {}, datetime.fromisoformat(night(2)))
    assert status.next_schedule_time and not any(planned_on_the_loop)


class Site:
    """An hourly schedule whose plans are carried out. `pvcs` has the PersistentVolume of each PVC."""

    def __init__(self, minimum_days: int = 0, **spec: Any) -> None:
        self.now = at(night(1))
        self.pvcs = {"data": "good"}
        self.items: dict[str, Any] = {}
        self.classes = {"c": SnapshotClass(minimum_days, local=not minimum_days)}
        metadata = {"name": "hourly", "namespace": "shop", "creationTimestamp": night(1), "annotations": {}}
        self.resource = {"metadata": metadata, "spec": {"schedule": "@hourly", "keep": 4, **spec}, "status": {}}

    @property
    def status(self) -> Any:
        return self.resource["status"]

    def plan(self) -> SchedulePlan:
        claims = [Claim(name, volume, "c", block=name != "shared") for name, volume in self.pvcs.items()]
        snapshots = [parse_snapshot(from_manifest(VolumeSnapshot, each)) for each in self.items.values()]
        return plan.plan_schedule(
            from_manifest(CurveSnapshotSchedule, self.resource),
            Observed(self.classes, claims, snapshots, self.pvcs.values()),
            self.now,
        )

    def run(self, rounds: int = 1, hours: float = 1) -> Counter[str]:
        """Run rounds that are `hours` apart, and return the number of VolumeSnapshots of each volume."""
        for _ in range(rounds):
            self.now += timedelta(hours=hours)
            result = self.plan()
            self.resource["status"] = result.status.model_dump(by_alias=True, exclude_none=True)
            for name, time in result.mark.items():
                self.items[name]["metadata"]["annotations"][retention.ANNOTATION_VOLUME_DELETED] = time or ""
            for name in result.delete:
                del self.items[name]
            for manifest in result.create:
                self.add(manifest)
        return Counter(parse_snapshot(from_manifest(VolumeSnapshot, each)).volume for each in self.items.values())

    def add(self, manifest: Any) -> None:
        assert manifest["metadata"]["name"] not in self.items
        manifest["metadata"]["creationTimestamp"] = timestamp(self.now)
        status = {"readyToUse": True, "creationTime": timestamp(self.now)}
        self.items[manifest["metadata"]["name"]] = manifest | {"status": status}

    def forge(self, name: str, run: str) -> None:
        annotations = {retention.ANNOTATION_RUN: run, retention.ANNOTATION_VOLUME: "good"}
        spec = {"volumeSnapshotClassName": "c", "source": {"persistentVolumeClaimName": "data"}}
        self.add({"metadata": {"name": name, "annotations": annotations}, "spec": spec})


def test_recreated_claim_does_not_displace_its_predecessor_whose_history_expires_by_age() -> None:
    site = Site(keepDeletedDays=2)
    site.run(10)
    site.pvcs = {"data": "empty"}
    assert site.run(48) == {"good": 4, "empty": 5} and site.status["deletedClaims"] == 1
    assert site.run(1) == {"empty": 5}


def test_schedule_continues_to_run_during_a_hold_and_catches_up_on_expiry_afterwards() -> None:
    site = Site()
    site.classes["c"] = SnapshotClass(local=True, hold="expiry is paused")
    assert site.run(10) == {"good": 10}
    assert (site.status["phase"], site.status["message"]) == ("Active", "expiry is paused")
    site.classes["c"] = SnapshotClass(local=True)
    assert site.run(1) == {"good": 5} and not site.status["message"]


def test_age_of_a_deleted_claim_counts_from_its_last_deletion() -> None:
    site = Site(schedule="@monthly")
    site.run(100, hours=24)
    for pvcs in ({}, {"data": "good"}, {}):
        site.pvcs = pvcs
        assert site.run(29 if not pvcs else 1, hours=24)["good"] >= 3
    assert not site.run(2, hours=24)


def test_tenant_cannot_make_a_backup_expire_before_the_minimum_age() -> None:
    site = Site(minimum_days=7, schedule="@daily", keep=14, keepDeletedDays=1)
    site.run(14, hours=24)
    young = [*site.items][-7:]
    for number in range(14):
        site.forge(f"forged{number}", timestamp(site.now + timedelta(seconds=number + 1)))
    site.resource["spec"]["keep"] = 1
    for item in site.items.values():
        item["metadata"]["annotations"][retention.ANNOTATION_VOLUME_DELETED] = night(1)
    site.pvcs = {}
    site.run(3)
    assert [name for name in site.items if not name.startswith("forged")] == young


def test_snapshots_from_the_future_neither_displace_others_nor_stop_the_schedule() -> None:
    site = Site()
    site.run(4)
    genuine = [*site.items]
    for number in range(4):
        site.forge(f"forged{number}", "2991-01-01T00:00:00Z")
    site.run(hours=0.1)
    assert [*site.items] == genuine
    site.forge("forged", "2991-01-01T00:00:00Z")
    site.now += timedelta(hours=1)
    # Not even a VolumeSnapshot that has the right name and was made long before passes for the run.
    (due,) = site.plan().create
    site.add(due)
    due["metadata"]["creationTimestamp"] = night(1)
    assert len(site.plan().create) == 1


@pytest.mark.parametrize("days", [365, -365])
def test_wrong_clock_deletes_nothing_early_and_does_not_stop_the_schedule(days: int) -> None:
    site = Site(minimum_days=1, keepDeletedDays=2)
    site.pvcs["old"] = "deleted"
    site.run(6)
    del site.pvcs["old"]
    site.run(2)
    site.now += timedelta(days=days)
    assert site.run(6) == {"good": 14, "deleted": 6}
    site.now -= timedelta(days=days)
    assert site.run(6) == {"good": 20, "deleted": 6} and site.status["phase"] == "Active"
    assert site.run(48) == {"good": 24}
    assert all(
        0 <= (site.now - at(parse_snapshot(from_manifest(VolumeSnapshot, each)).run)).days < 1
        for each in site.items.values()
    )


def test_more_local_snapshots_than_a_volume_can_have_are_reported_and_rotated(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(plan, "MAX_LOCAL_KEEP", 5)
    site = Site(keep=336)
    site.pvcs["shared"] = "files"
    assert site.run(10) == {"good": 6, "files": 10}
    assert site.status["phase"] == "Failing" and "Lower spec.keep" in site.status["message"]


def test_each_new_request_starts_one_run_once_the_uploads_have_ended() -> None:
    site = Site(schedule="@yearly")
    for count, request in enumerate(("a", "b", "a"), 1):
        site.resource["metadata"]["annotations"][names.ANNOTATION_RUN_NOW] = request
        assert site.run(hours=0.001) == {"good": count} and site.status.get("completedRequest") != request
        assert site.run(2, hours=0.001) == {"good": count} and site.status["completedRequest"] == request
    [*site.items.values()][-1]["status"]["readyToUse"] = False
    site.resource["metadata"]["annotations"][names.ANNOTATION_RUN_NOW] = "c"
    assert site.run() == {"good": 3} and site.status["startedRequest"] == "a"


def test_interrupted_request_is_completed_under_its_first_time() -> None:
    site = Site(schedule="@yearly")
    site.pvcs["log"] = "log"
    site.resource["metadata"]["annotations"][names.ANNOTATION_RUN_NOW] = "now"
    site.add(site.plan().create[0])
    assert site.run(2) == {"good": 1, "log": 1} and site.status["completedRequest"] == "now"
    assert len({each["metadata"]["annotations"][SET_ANNOTATION] for each in site.items.values()}) == 1


def test_sets_do_not_separate_the_claims_of_one_application() -> None:
    claims = [Claim(f"cache-{number}", f"cache-{number}", "c", True) for number in range(31)]
    claims += [Claim(name, name, "c", True, "mysql") for name in ("data-mysql-replica-0", "data-mysql-source-0")]
    resource = Site().resource
    result = plan.plan_schedule(
        from_manifest(CurveSnapshotSchedule, resource), Observed({"c": SnapshotClass()}, claims, [], []), at(night(2))
    )
    keys = {each.volume: each.set_key for each in map(parse_snapshot, decoded(result.create))}
    assert keys["data-mysql-replica-0"] == keys["data-mysql-source-0"] != keys["cache-0"]
    assert sorted(Counter(keys.values()).values()) == [2, 31]


def test_block_claims_of_a_run_form_sets_and_different_instants_are_reported() -> None:
    site = Site()
    site.pvcs = {name: name for name in ("shared", *(f"pvc{number:02}" for number in range(35)))}
    site.run(2, hours=0.6)
    sets = Counter(parse_snapshot(from_manifest(VolumeSnapshot, each)).set_key for each in site.items.values())
    assert {key.partition("/")[2]: count for key, count in sets.items()} == {"32": 32, "3": 3, "": 1}
    first = next(iter(site.items.values()))["status"]
    first.update(readyToUse=False, error={"message": f"rpc error: {WAITING_FOR_SET}: 1 of 32 have arrived"})
    assert site.plan().status.phase == "Active"
    first["creationTime"] = night(2)
    assert site.plan().status.phase == "Failing" and "instead of at one instant" in site.plan().status.message


def test_status_says_when_the_minimum_age_keeps_more_than_the_schedule_asks_for() -> None:
    site = Site(minimum_days=7)
    site.run(5)
    assert not site.status["message"]
    site.run(3)
    assert site.status["phase"] == "Active"
    assert site.status["message"].startswith("3 more VolumeSnapshots") and "7 days" in site.status["message"]


@pytest.mark.parametrize(
    ("handle", "is_block"),
    [("1.c0ffee.default.1a", True), ("1.c0ffee.local@node-1.1a", True), ("1.c0ffee/shared/pvc-1", False)],
)
def test_block_volumes_are_recognized_in_every_kind_of_pool(handle: str, is_block: bool) -> None:
    assert reconcile._is_block(SimpleNamespace(handle=handle)) is is_block
