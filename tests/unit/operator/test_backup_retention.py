"""Test that a backup of the chart's class outlives its VolumeSnapshot, unless its schedule lets it expire."""

from __future__ import annotations

from datetime import UTC, datetime
from typing import Any

import pytest
from aiohttp import test_utils, web
from kubernetes.aio.client import ApiClient, Configuration

from curve_operator.controllers.snapshot_schedule import plan, reconcile
from curve_operator.kube.client import KubeClient
from tests.support.chart_objects import rendered

RELEASE = ("PATCH", "snapcontent-uid1")
DELETE = ("DELETE", "night1")


def backup(night: int) -> dict[str, Any]:
    run = {plan.ANNOTATION_RUN: f"2027-01-0{night}T00:00:00Z"}
    return {
        "metadata": {"name": f"night{night}", "namespace": "shop", "uid": f"uid{night}", "annotations": run},
        "spec": {"volumeSnapshotClassName": "curve-backup", "source": {"persistentVolumeClaimName": "db"}},
        "status": {"readyToUse": True},
    }


@pytest.mark.parametrize(
    ("annotated", "policy", "original_class", "change"),
    [
        (True, "Retain", "curve-backup", RELEASE),
        (True, "Delete", "curve-backup", DELETE),
        (True, None, "curve-backup", DELETE),
        (False, "Retain", "curve-backup", DELETE),
        (True, "Retain", "archive", DELETE),
    ],
)
async def test_expiry_overrides_retain_only_if_the_class_allows_it(
    annotated: bool, policy: str | None, original_class: str, change: tuple[str, str]
) -> None:
    classes = rendered("curve-csi", "curve", None, "--show-only=templates/snapshot-classes.yaml")
    (retaining,) = [each for each in classes if each["deletionPolicy"] == "Retain"]
    schedule = {
        "metadata": {"name": "daily", "namespace": "shop", "generation": 1},
        "spec": {"schedule": "@daily", "keep": 1, "volumeSnapshotClassName": "curve-backup"},
        "status": {"lastScheduleTime": "2027-01-02T00:00:00Z"},
    }
    replies = {
        retaining["metadata"]["name"]: retaining if annotated else {**retaining, "metadata": {}},
        "curvesnapshotschedules": {"items": [schedule]},
        "volumesnapshots": {"items": [backup(1), backup(2)]},
        "snapcontent-uid1": policy and {"spec": {"deletionPolicy": policy, "volumeSnapshotClassName": original_class}},
    }
    changes = {}

    async def answer(request: web.BaseRequest) -> web.Response:
        if request.method != "GET":
            changes[request.method, request.url.name] = await request.json()
        reply = replies.get(request.url.name, {})
        return web.json_response(reply, status=404 if reply is None else 200)

    async with (
        test_utils.RawTestServer(answer) as server,
        ApiClient(Configuration(host=f"http://{server.host}:{server.port}")) as client,
    ):
        await reconcile.reconcile_all(KubeClient(client), datetime(2027, 1, 2, 12, tzinfo=UTC))
    assert list(changes) == [change, ("PATCH", "status")]
    if change == RELEASE:
        assert changes[RELEASE] == {"spec": {"deletionPolicy": "Delete"}}
