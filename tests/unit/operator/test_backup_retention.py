"""Test which of the chart's classes a schedule uses, and that only expiry deletes the data of a backup."""

from datetime import UTC, datetime
from typing import Any
from unittest.mock import patch

import pytest
from aiohttp import test_utils, web

from curve_kube.client import KubeClient
from curve_kube.direct import DirectConnection
from curve_operator.controllers.snapshot_schedule import contents as snapshot_contents
from curve_operator.controllers.snapshot_schedule import holds, kube_objects, reconcile, retention
from curve_storage.errors import FailedPrecondition
from tests.support.chart_objects import rendered
from tests.support.kube_objects import decoded
from tests.support.service_account import without_tls

pytestmark = pytest.mark.medium

LABEL = ("PATCH", "snapcontent-uid1")
DELETE = ("DELETE", "night1")


def backup(night: int, class_name: str, created: str = "2026-12-01T00:00:00Z") -> dict[str, Any]:
    run = {retention.ANNOTATION_RUN: f"2027-01-0{night}T00:00:00Z", retention.ANNOTATION_VOLUME: "db"}
    names = {"name": f"night{night}", "namespace": "shop", "uid": f"uid{night}"}
    return {
        "metadata": {**names, "annotations": run, "creationTimestamp": created},
        "spec": {"volumeSnapshotClassName": class_name, "source": {"persistentVolumeClaimName": "db"}},
        "status": {"readyToUse": True},
    }


def volume(name: str, driver: str = "block.csi.curve.io") -> dict[str, Any]:
    return {"metadata": {"name": name}, "spec": {"csi": {"driver": driver}}, "status": {"phase": "Bound"}}


@pytest.fixture(scope="module")
def classes() -> dict[str, Any]:
    found = rendered("curve", "curve", None, "--show-only=templates/csi/snapshot-classes.yaml")
    return {each["metadata"]["name"]: each for each in found}


async def reconciled(
    class_name: str, day: int, replies: dict[str, Any], is_stale: holds.IsStale | None = None
) -> list[tuple[tuple[str, str], Any]]:
    """Reconcile a daily schedule that last ran on day 2, and return the method, name and body of each change."""
    schedule = {
        "metadata": {"name": "daily", "namespace": "shop", "generation": 1},
        "spec": {"schedule": "@daily", "keep": 1, "volumeSnapshotClassName": class_name},
        "status": {"lastScheduleTime": "2027-01-02T00:00:00Z", "observedGeneration": 1},
    }
    replies = {
        "curvesnapshotschedules": {"items": [schedule]},
        "persistentvolumes": {"items": [volume("db")]},
        **replies,
    }
    changes = []

    async def answer(request: web.BaseRequest) -> web.Response:
        if request.method != "GET":
            changes.append(((request.method, request.url.name), await request.json()))
        reply = replies.get(request.url.name, {"items": []})
        return web.json_response(reply, status=404 if reply is None else 200)

    async with test_utils.RawTestServer(answer) as server:
        connection = DirectConnection(without_tls(server.port), short_lived=True)
        await reconcile.reconcile_all(KubeClient(connection), datetime(2027, 1, day, 12, tzinfo=UTC), is_stale)
    return changes


@pytest.mark.parametrize("name", ["curve-backup", "curve-fs-backup"])
@pytest.mark.parametrize("annotated", [True, False])
async def test_expiry_overrides_retain_only_if_the_class_allows_it(
    classes: dict[str, Any], name: str, annotated: bool
) -> None:
    assert classes[name]["deletionPolicy"] == "Retain"
    replies = {
        **classes,
        name: classes[name] if annotated else {**classes[name], "metadata": {}},
        "volumesnapshots": {"items": [backup(1, name), backup(2, name)]},
    }
    changes = dict(await reconciled("curve-backup", 2, replies))
    assert list(changes) == [DELETE, *[LABEL] * annotated, ("PATCH", "status")]
    if annotated:
        assert changes[LABEL] == {"metadata": {"labels": {snapshot_contents.LABEL_EXPIRED: "ready"}}}


@pytest.mark.parametrize(
    ("name", "missing", "expected"),
    [
        ("curve-snapshot", "", {"db": "curve-snapshot", "uploads": "curve-fs-snapshot"}),
        ("curve-fs-backup", "", {"db": "curve-backup", "uploads": "curve-fs-backup"}),
        ("curve-backup", "curve-fs-backup", {"db": "curve-backup"}),
    ],
)
async def test_each_claim_gets_the_class_of_its_driver_and_a_missing_companion_is_reported(
    classes: dict[str, Any], name: str, missing: str, expected: dict[str, str]
) -> None:
    drivers = {"db": "block.csi.curve.io", "uploads": "fs.csi.curve.io", "foreign": "csi.example.com"}
    volumes = [volume(*each) for each in drivers.items()]
    claims = [
        {"metadata": {"name": each}, "spec": {"volumeName": each}, "status": {"phase": "Bound"}} for each in drivers
    ]
    lists = {"persistentvolumes": {"items": volumes}, "persistentvolumeclaims": {"items": claims}}
    *created, last = [body for _, body in await reconciled(name, 3, {**classes, **lists, missing: None})]
    assert {each.volume: each.class_name for each in map(retention.parse_snapshot, decoded(created))} == expected
    assert last["status"]["phase"] == ("Failing" if missing else "Active") and missing in last["status"]["message"]


@pytest.mark.parametrize("annotations", [None, {kube_objects.ANNOTATION_DELETE_EXPIRED: "true"}])
async def test_young_backup_stays_whatever_the_schedule_says(classes: dict[str, Any], annotations: Any) -> None:
    own = classes["curve-backup"] | ({"metadata": {"annotations": annotations}} if annotations else {})
    items = [backup(night, "curve-backup", "2026-12-27T00:00:00Z") for night in (1, 2)]
    changes = await reconciled("curve-backup", 2, {**classes, "curve-backup": own, "volumesnapshots": {"items": items}})
    assert [change for change, _ in changes] == [("PATCH", "status")]


def cluster(namespace: str, **status: str) -> dict[str, Any]:
    return {"metadata": {"name": "curve", "namespace": namespace}, "status": status}


@pytest.mark.parametrize(
    ("status", "cause"),
    [
        ({"rescueTime": "2026-12-02T00:00:00Z"}, "rescue --accept"),
        # A further rescue may have followed the backup without the operator noticing.
        ({"rescueTime": "2026-11-30T00:00:00Z"}, "rescue --accept"),
        ({"health": "Unavailable"}, "curve/curve is unavailable"),
        ({"health": "Degraded"}, ""),
    ],
)
async def test_backup_stays_until_a_rescue_is_accepted(
    classes: dict[str, Any], status: dict[str, str], cause: str
) -> None:
    replies = {
        **classes,
        "curveclusters": {"items": [cluster("curve", **status)]},
        "volumesnapshots": {"items": [backup(1, "curve-backup"), backup(2, "curve-backup", "2027-01-02T00:00:00Z")]},
    }
    changes = dict(await reconciled("curve-backup", 2, replies))
    assert (DELETE not in changes) == bool(cause)
    # This schedule has a problem too, which must not hide the pause.
    reported = changes["PATCH", "status"]["status"]
    assert reported["phase"] == "Failing" and cause in reported["message"]


@pytest.mark.parametrize("name", ["curve-backup", "curve-fs-snapshot"])
@pytest.mark.parametrize(
    "status", [{"rescueTime": "2026-12-02T00:00:00Z"}, {"health": "Unavailable"}, {"phase": "Failed"}]
)
@pytest.mark.parametrize(
    ("namespace", "is_annotated", "is_kept"), [("curve", True, True), ("other", True, False), ("other", False, True)]
)
async def test_cluster_pauses_only_the_schedules_that_may_be_its_own(
    classes: dict[str, Any], name: str, status: dict[str, str], namespace: str, is_annotated: bool, is_kept: bool
) -> None:
    clusters = {each: cluster(each) for each in ("curve", "other")} | {namespace: cluster(namespace, **status)}
    replies = {
        **classes,
        "volumesnapshotclasses": {"items": [*classes.values()] if is_annotated else []},
        "curveclusters": {"items": [*clusters.values()]},
        "volumesnapshots": {"items": [backup(1, name), backup(2, name)]},
    }
    changes = dict(await reconciled(name, 2, replies, lambda each: each.status.get("phase") == "Failed"))
    assert (DELETE not in changes) == is_kept
    assert (f"CurveCluster {namespace}/curve" in changes["PATCH", "status"]["status"]["message"]) == is_kept


async def test_refused_snapshot_does_not_hide_the_pause(classes: dict[str, Any]) -> None:
    claim = {"metadata": {"name": "db"}, "spec": {"volumeName": "db"}, "status": {"phase": "Bound"}}
    replies = {
        **classes,
        "curveclusters": {"items": [cluster("curve", rescueTime="2026-12-02T00:00:00Z")]},
        "persistentvolumeclaims": {"items": [claim]},
    }
    with patch.object(reconcile, "_create", side_effect=FailedPrecondition("exceeded quota")):
        message = dict(await reconciled("curve-backup", 3, replies))["PATCH", "status"]["status"]["message"]
    assert "rescue --accept" in message and "exceeded quota" in message


def test_message_of_a_schedule_is_outdated_once_its_hold_has_ended() -> None:
    message = holds.UNKNOWN.otherwise
    assert holds.Holds({"block": ""}).has_ended(message)
    assert not holds.UNKNOWN.has_ended(message) and not holds.NONE.has_ended("")


@pytest.mark.parametrize("is_stale", [True, False])
async def test_last_snapshot_stays_while_the_status_may_have_missed_a_rescue(
    classes: dict[str, Any], is_stale: bool
) -> None:
    replies = {
        **classes,
        "curveclusters": {"items": [{"metadata": {"name": "curve"}, "status": {"health": "Healthy"}}]},
        "volumesnapshots": {
            "items": [backup(1, "curve-snapshot"), backup(2, "curve-snapshot", "2027-01-02T00:00:00Z")]
        },
    }
    assert (DELETE not in dict(await reconciled("curve-snapshot", 2, replies, lambda _: is_stale))) == is_stale


async def test_history_of_a_deleted_claim_is_marked(classes: dict[str, Any]) -> None:
    replies = {"volumesnapshots": {"items": [backup(2, "curve-backup")]}, "persistentvolumes": {"items": []}}
    changes = dict(await reconciled("curve-backup", 2, classes | replies))
    annotations = changes["PATCH", "night2"]["metadata"]["annotations"]
    assert annotations == {retention.ANNOTATION_VOLUME_DELETED: "2027-01-02T12:00:00Z"}
