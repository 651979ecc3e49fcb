"""Test the expiry of the snapshots whose schedule or namespace was deleted."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta
from typing import Any

import pytest

from curve_operator.controllers.snapshot_schedule import abandoned, plan, reconcile
from curve_storage.errors import Unavailable

CONTENT, SNAPSHOT = "VolumeSnapshotContent", "VolumeSnapshot"
CLASSES = {
    "backup": {reconcile.ANNOTATION_DELETE_EXPIRED: "true"},
    "archive": {},
    "local": {},
}


class Kubernetes:
    """The API server and the snapshot controller, with a schedule that has taken one snapshot of one PVC."""

    def __init__(self, class_name: str = "backup", **spec: Any) -> None:
        self.now = datetime(2027, 1, 1, tzinfo=UTC)
        self.broken = ""
        self.class_name = class_name
        self.schedule = {
            "metadata": {"name": "daily", "namespace": "shop", "creationTimestamp": "2026-01-01T00:00:00Z"},
            "spec": {"schedule": "@daily", "volumeSnapshotClassName": class_name, **spec},
        }
        volume = {"metadata": {"name": "pv"}, "spec": {"csi": {"volumeHandle": "h"}}, "status": {"phase": "Bound"}}
        self.schedules = [self.schedule]
        self.objects: dict[str, dict[str, Any]] = {CONTENT: {}, SNAPSHOT: {}, "PersistentVolume": {"pv": volume}}
        self.data: set[str] = set()
        self.first = self.take()

    def take(self, name: str = "") -> str:
        self.now += timedelta(days=1)
        claims = [plan.Claim("db", "pv", self.class_name, True)]
        observed = plan.Observed({self.class_name: plan.SnapshotClass()}, claims, [], ["pv"])
        (snapshot,) = plan.plan_schedule(self.schedule, observed, self.now).create
        name = name or snapshot["metadata"]["name"]
        snapshot["metadata"].update(name=name, uid=name)
        spec = {
            "volumeSnapshotRef": {"name": name, "namespace": "shop", "uid": name},
            "volumeSnapshotClassName": self.class_name,
            "source": {"volumeHandle": "h"},
            "deletionPolicy": "Delete" if self.class_name == "local" else "Retain",
        }
        self.objects[SNAPSHOT][name] = snapshot
        self.objects[CONTENT][name] = {"metadata": {"name": name, "annotations": {}}, "spec": spec}
        self.data.add(name)
        return name

    def delete_namespace(self) -> None:
        self.schedules = []
        self.objects[SNAPSHOT].clear()
        self.objects["PersistentVolume"].clear()

    async def run(self, days: int) -> set[str]:
        """Sweep twice a day, and return the snapshots whose data still exists."""
        kube: Any = self
        for _ in range(2 * days):
            await reconcile.sweep(kube, self.now)
            self.now += timedelta(hours=12)
        return self.data

    async def list_custom(self, _kind: str) -> Any:
        return self.schedules

    async def list(self, _api: str, kind: str, *, keep: Any) -> Any:
        if kind == self.broken:
            raise Unavailable("the API server does not answer")
        return [keep(each) for each in self.objects[kind].values()]

    async def get(self, _api: str, _kind: str, name: str) -> Any:
        return {"metadata": {"name": name, "annotations": CLASSES[name]}} if name in CLASSES else None

    async def patch(self, _api: str, kind: str, name: str, _namespace: str, body: Any) -> None:
        item = self.objects[kind][name]
        merged = item["metadata"]["annotations"] | body["metadata"]["annotations"]
        item["metadata"]["annotations"] = {key: value for key, value in merged.items() if value is not None}
        item["spec"].update(body.get("spec", {}))

    async def delete(self, _api: str, kind: str, name: str, _namespace: str = "") -> None:
        if self.objects[CONTENT][name]["spec"]["deletionPolicy"] == "Delete":
            self.data.remove(name)
            del self.objects[CONTENT][name]
        self.objects[kind].pop(name, None)


@pytest.mark.parametrize(("spec", "days"), [({}, 30), ({"keepDeletedDays": 90}, 90), ({"keepDeletedDays": 1}, 7)])
async def test_backups_of_a_deleted_namespace_stay_for_their_days_and_then_expire(spec: Any, days: int) -> None:
    site = Kubernetes(**spec)
    assert await site.run(100)
    site.delete_namespace()
    assert await site.run(days)
    assert not await site.run(1) and not site.objects[CONTENT]


async def test_backup_from_just_before_the_deletion_stays_as_long_as_the_others() -> None:
    site = Kubernetes(keepDeletedDays=90)
    await site.run(1)
    site.take()
    site.delete_namespace()
    assert len(await site.run(90)) == 2
    assert not await site.run(1)


@pytest.mark.parametrize("class_name", ["backup", "local"])
async def test_snapshots_of_a_deleted_schedule_expire_only_after_their_claim_is_gone(class_name: str) -> None:
    site = Kubernetes(class_name)
    site.schedules = []
    assert await site.run(100)
    status = site.objects["PersistentVolume"]["pv"]["status"]
    for phase in ("Released", "Bound", "Released"):
        status["phase"] = phase
        assert await site.run(30)
    assert not await site.run(1)


@pytest.mark.parametrize(("spec", "stays"), [({}, False), ({"suspend": True}, True)])
async def test_snapshots_of_an_earlier_class_expire_unless_the_schedule_is_suspended(spec: Any, stays: bool) -> None:
    site = Kubernetes("local")
    site.class_name = "backup"
    site.schedule["spec"]["volumeSnapshotClassName"] = "backup"
    managed = site.take()
    site.schedule["spec"].update(spec)
    site.objects["PersistentVolume"].clear()
    assert await site.run(40) == ({site.first, managed} if stays else {managed})


async def test_manual_and_exempted_backups_never_expire() -> None:
    site = Kubernetes()
    site.take("before-upgrade")
    del site.objects[SNAPSHOT][site.first]["metadata"]["labels"]
    saved = site.take()
    await site.run(1)
    site.delete_namespace()
    await site.run(29)
    site.objects[CONTENT][saved]["metadata"]["annotations"][abandoned.ANNOTATION_KEEP] = abandoned.FOREVER
    assert len(await site.run(100)) == 3


@pytest.mark.parametrize("class_name", ["archive", "missing"])
async def test_retained_data_stays_unless_its_class_lets_it_expire(class_name: str) -> None:
    site = Kubernetes(class_name)
    site.delete_namespace()
    assert await site.run(100)


@pytest.mark.parametrize("days", [365, -365])
async def test_wrong_clock_neither_hastens_nor_prevents_expiry(days: int) -> None:
    site = Kubernetes()
    site.delete_namespace()
    for jump in (days, -days):
        await site.run(1)
        site.now += timedelta(days=jump)
    assert await site.run(26)
    assert not await site.run(6)


async def test_list_that_fails_does_not_mean_that_the_snapshots_are_gone() -> None:
    site = Kubernetes()
    site.broken = SNAPSHOT
    with pytest.raises(Unavailable):
        await site.run(1)
    assert not site.objects[CONTENT][site.first]["metadata"]["annotations"]
