"""Tests for the timing and the retention of snapshot schedules."""

from __future__ import annotations

from datetime import datetime
from typing import Any
from unittest.mock import AsyncMock

import pytest

from curve_operator.api.snapshot_schedule import LabelSelector
from curve_operator.controllers.snapshot_schedule import plan, reconcile
from curve_operator.controllers.snapshot_schedule.plan import ScheduledSnapshot, SchedulePlan
from curve_operator.controllers.snapshot_schedule.timetable import runs_around
from curve_storage.aio.pacing import ITEMS_PER_STEP
from curve_storage.errors import InvalidArgument
from tests.support.loop_steps import count_per_step

at = datetime.fromisoformat


def night(day: int) -> str:
    return f"2027-01-{day:02}T00:00:00Z"


def taken(day: int, claim: str = "a", *, ready: bool = True, error: str = "") -> ScheduledSnapshot:
    return ScheduledSnapshot(night(day), f"{claim}{day}", claim, "curve-snapshot", ready and not error, error)


def planned(today: int, last_run: int, *snapshots: ScheduledSnapshot, claims: str = "a", **spec: Any) -> SchedulePlan:
    """Plan a daily schedule that was created on day 1. Each letter of `claims` is a PVC."""
    resource = {
        "metadata": {"name": "daily", "namespace": "shop", "creationTimestamp": "2027-01-01T08:00:00Z"},
        "spec": {"schedule": "@daily", "keep": 2, **spec},
        "status": {"lastScheduleTime": night(last_run)} if last_run else {},
    }
    name = spec.get("volumeSnapshotClassName", "curve-snapshot")
    return plan.plan_schedule(
        resource, [name], dict.fromkeys(claims, name), snapshots, at(night(today)).replace(hour=12)
    )


def created(result: SchedulePlan) -> list[tuple[str, str]]:
    return [(each.claim, each.run) for each in map(plan.parse_snapshot, result.create)]


def test_new_schedule_waits_for_its_first_run() -> None:
    result = planned(1, 0)
    assert (result.create, result.status.phase, result.status.next_schedule_time) == ([], "Active", night(2))
    assert created(planned(2, 0, claims="ab")) == [("a", night(2)), ("b", night(2))]


def test_missed_runs_are_made_up_for_once() -> None:
    result = planned(9, 2, taken(2))
    assert (created(result), result.status.last_schedule_time) == ([("a", night(9))], night(9))
    assert not planned(9, 9, taken(2)).create


def test_interrupted_run_creates_only_the_missing_snapshots() -> None:
    assert created(planned(3, 2, taken(3), claims="ab")) == [("b", night(3))]


def test_oldest_snapshot_is_deleted_only_when_a_new_one_is_ready() -> None:
    assert planned(4, 4, taken(2), taken(3), taken(4, ready=False)).delete == []
    assert planned(4, 4, taken(4), taken(2), taken(3), taken(2, "b")).delete == ["a2"]


def test_failures_are_reported_and_replaced_without_displacing_ready_snapshots() -> None:
    result = planned(6, 5, taken(2), taken(3), taken(4, error="old"), taken(5, error="the bucket is full"))
    assert (created(result), result.delete, result.status.phase) == ([("a", night(6))], ["a4"], "Failing")
    assert result.status.message == "VolumeSnapshot a5 is not ready: the bucket is full"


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
        return plan.parse_snapshot(planned(day, day - 1).create[0] | {"status": status})

    first, second, third = map(uploading, (3, 4, 5))
    assert planned(5, 5, taken(2), first, second, third).delete == [second.name]
    assert planned(4, 4, taken(2), first, taken(4)).delete == [first.name]


async def test_many_snapshots_are_examined_in_steps(monkeypatch: pytest.MonkeyPatch) -> None:
    items = [{"metadata": {"name": str(number)}, "spec": {"source": {}}} for number in range(4 * ITEMS_PER_STEP)]
    kube = AsyncMock()
    kube.get.return_value = {"metadata": {}, "driver": "block"}
    kube.list.side_effect = lambda _api, kind, *_: items if kind == "VolumeSnapshot" else []
    resource = {
        "metadata": {"name": "nightly", "namespace": "shop", "creationTimestamp": night(1)},
        "spec": {"schedule": "0 3 * * *", "keep": 1, "volumeSnapshotClassName": "backup"},
    }
    with (
        count_per_step(monkeypatch, plan, "parse_snapshot") as parsed,
        count_per_step(monkeypatch, plan, "plan_schedule") as planned_on_the_loop,
    ):
        status = await reconcile._reconcile(kube, resource, {}, datetime.fromisoformat(night(2)))
    assert status.next_schedule_time and sum(parsed) == len(items)
    assert max(parsed) <= ITEMS_PER_STEP and not any(planned_on_the_loop)
