"""Test the expiry of the snapshots whose schedule or namespace was deleted."""

import copy
import json
import tracemalloc
from collections.abc import AsyncIterator
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest

from curve_kube.objects.custom import CurveCluster, CurveSnapshotSchedule
from curve_kube.objects.decoding import MalformedObject, from_json, from_manifest, require_complete
from curve_kube.objects.snapshots import VolumeSnapshot, VolumeSnapshotClass, VolumeSnapshotContent
from curve_kube.objects.storage import PersistentVolumeClaim
from curve_operator.controllers.snapshot_schedule import abandoned, kube_objects, plan, reconcile, retention, sweeps
from curve_operator.controllers.snapshot_schedule import contents as snapshot_contents
from curve_operator.controllers.snapshot_schedule.observed import Claim, Observed, SnapshotClass
from curve_storage.errors import Aborted, Unavailable

NEVER_EXPIRE = "operator.curve.io/never-expire"
CONTENT = "VolumeSnapshotContent"
SNAPSHOT = "VolumeSnapshot"
CLASSES = {
    "backup": {kube_objects.ANNOTATION_DELETE_EXPIRED: "true"},
    "brief": {kube_objects.ANNOTATION_DELETE_EXPIRED: "true", kube_objects.ANNOTATION_MINIMUM_DAYS: "0"},
    "archive": {},
    "local": {},
}


class Kubernetes:
    """The API server and the snapshot controller, with a schedule that has taken one snapshot of one PVC."""

    def __init__(self, class_name: str = "backup", **spec: Any) -> None:
        self.now = datetime(2027, 1, 1, tzinfo=UTC)
        self.broken = ""
        self.held: set[str] = set()
        """The VolumeSnapshots that a finalizer keeps after their deletion."""
        self.class_name = class_name
        self.schedule = {
            "metadata": {
                "name": "daily",
                "namespace": "shop",
                "creationTimestamp": "2026-01-01T00:00:00Z",
                "generation": 1,
            },
            "spec": {"schedule": "@daily", "volumeSnapshotClassName": class_name, **spec},
        }
        volume = {"metadata": {"name": "pv"}, "spec": {"csi": {"volumeHandle": "h"}}, "status": {"phase": "Bound"}}
        self.schedules = [self.schedule]
        self.cluster_status: dict[str, str] = {}
        self.listed_classes: list[dict[str, Any]] = []
        self.objects: dict[str, dict[str, Any]] = {CONTENT: {}, SNAPSHOT: {}, "PersistentVolume": {"pv": volume}}
        self.data: set[str] = set()
        self.first = self.take()

    def take(self, name: str = "") -> str:
        self.now += timedelta(days=1)
        claims = [Claim("db", "pv", self.class_name, True)]
        observed = Observed({self.class_name: SnapshotClass()}, claims, [], ["pv"])
        (snapshot,) = plan.plan_schedule(from_manifest(CurveSnapshotSchedule, self.schedule), observed, self.now).create
        name = name or snapshot["metadata"]["name"]
        snapshot["metadata"].update(name=name, uid=name)
        spec = {
            "volumeSnapshotRef": {"name": name, "namespace": "shop", "uid": name},
            "volumeSnapshotClassName": self.class_name,
            "source": {"volumeHandle": "h"},
            "deletionPolicy": "Delete" if self.class_name == "local" else "Retain",
        }
        self.objects[SNAPSHOT][name] = snapshot
        snapshot["metadata"]["creationTimestamp"] = retention.timestamp(self.now)
        snapshot["status"] = {"readyToUse": True}
        status = {"readyToUse": True, "snapshotHandle": f"backup.{name}"}
        metadata = {"name": name, "annotations": {}, "creationTimestamp": retention.timestamp(self.now)}
        metadata["resourceVersion"] = "1"
        self.objects[CONTENT][name] = {"metadata": metadata, "spec": spec, "status": status}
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
            await sweeps.sweep(kube, self.now)
            self.now += timedelta(hours=12)
        return self.data

    async def run_schedule(self) -> None:
        kube: Any = self
        self.schedule.setdefault("status", {})["lastScheduleTime"] = retention.timestamp(self.now)
        volumes = {"pv": kube_objects.BoundVolume("pv", "block", "h")}
        schedule = kube_objects.ListedSchedule(from_manifest(CurveSnapshotSchedule, self.schedule))
        status = await reconcile._reconcile(kube, schedule, volumes, self.now)
        assert self.broken or (status.phase == "Active" and status.last_successful_time)
        self.schedule["status"] = status.model_dump(by_alias=True) | {"observedGeneration": 1}

    async def list(self, kind: Any, *_: str, strict: bool = False, **__: Any) -> AsyncIterator[Any]:
        if kind is CurveSnapshotSchedule:
            manifests = self.schedules
        elif kind is CurveCluster:
            manifests = [
                {"metadata": {"name": "curve", "namespace": "first"}, "status": self.cluster_status},
                {"metadata": {"name": "curve", "namespace": "second"}},
            ]
        elif kind is VolumeSnapshotClass:
            manifests = self.listed_classes
        elif kind is PersistentVolumeClaim:
            manifests = [{"metadata": {"name": "db"}, "spec": {"volumeName": "pv"}, "status": {"phase": "Bound"}}]
        elif kind.resource.kind == self.broken:
            raise Unavailable("the API server does not answer")
        else:
            manifests = [*self.objects[kind.resource.kind].values()]
        for each in manifests:
            item = from_json(kind, json.dumps(each).encode())
            yield require_complete(item) if strict else item

    async def get(self, kind: Any, name: str) -> Any:
        if kind is VolumeSnapshotContent:
            found = self.objects[CONTENT].get(name)
        else:
            found = (
                {"metadata": {"name": name, "annotations": CLASSES[name]}, "driver": "block"}
                if name in CLASSES
                else None
            )
        return from_manifest(kind, found) if found else None

    async def patch(self, object_type: Any, name: str, _namespace: str, body: Any, *, version: str = "") -> None:
        item = self.objects[object_type.resource.kind][name.removeprefix("snapcontent-")]
        metadata = item["metadata"]
        changes = body["metadata"]
        if version and version != metadata["resourceVersion"]:
            raise Aborted("the object has been modified")
        for field in ("annotations", "labels"):
            merged = metadata.get(field, {}) | changes.get(field, {})
            metadata[field] = {key: value for key, value in merged.items() if value is not None}
        item["spec"].update(body.get("spec", {}))
        assert "spec" not in body or name not in self.objects[SNAPSHOT], "a tenant could delete the backup now"

    async def delete(self, object_type: Any, name: str, _namespace: str = "") -> None:
        kind = object_type.resource.kind
        if kind == SNAPSHOT and name in self.held:
            self.objects[kind][name]["metadata"]["deletionTimestamp"] = retention.timestamp(self.now)
            return
        if self.objects[CONTENT][name]["spec"]["deletionPolicy"] == "Delete":
            self.data.remove(name)
            del self.objects[CONTENT][name]
        self.objects[kind].pop(name, None)

    def exempt(self, name: str) -> None:
        metadata = self.objects[CONTENT][name]["metadata"]
        metadata["annotations"][NEVER_EXPIRE] = "true"
        metadata["resourceVersion"] += "1"

    def set_failed(self, name: str) -> None:
        self.objects[SNAPSHOT][name]["status"] = {"error": {"message": "the bucket is unreachable"}}
        self.objects[CONTENT][name]["status"]["readyToUse"] = False


@pytest.mark.parametrize(("spec", "days"), [({}, 30), ({"keepDeletedDays": 90}, 90), ({"keepDeletedDays": 1}, 7)])
async def test_backups_of_a_deleted_namespace_stay_for_their_days_and_then_expire(spec: Any, days: int) -> None:
    site = Kubernetes(**spec)
    assert await site.run(100)
    site.delete_namespace()
    assert await site.run(days)
    assert not await site.run(1) and not site.objects[CONTENT]


@pytest.mark.parametrize("status", [{"rescueTime": "2026-01-31T00:00:00Z"}, {"health": "Unavailable"}])
async def test_abandoned_backup_stays_until_a_rescue_is_accepted(status: dict[str, str]) -> None:
    site = Kubernetes()
    site.delete_namespace()
    assert await site.run(29)
    site.cluster_status = status
    assert await site.run(5)
    site.cluster_status = {}
    assert not await site.run(1)


@pytest.mark.parametrize(("owner", "stays"), [("first/curve", True), ("second/curve", False), ("deleted/curve", True)])
async def test_abandoned_backup_expires_despite_the_outage_of_another_cluster(owner: str, stays: bool) -> None:
    site = Kubernetes()
    metadata = {"name": "backup", "annotations": {"operator.curve.io/default-for": owner}}
    site.listed_classes = [{"metadata": metadata, "driver": "block"}]
    site.cluster_status = {"health": "Unavailable"}
    site.delete_namespace()
    assert bool(await site.run(31)) == stays


async def test_abandoned_backup_stays_while_the_status_may_have_missed_a_rescue() -> None:
    site: Any = Kubernetes()
    site.delete_namespace()
    assert await site.run(30)
    await sweeps.sweep(site, site.now, lambda _: True)
    assert site.data
    await sweeps.sweep(site, site.now, lambda _: False)
    assert not site.data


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
    site.objects[CONTENT][saved]["metadata"]["annotations"][NEVER_EXPIRE] = "true"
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


async def test_backup_that_an_administrator_keeps_outlasts_its_schedule_and_its_namespace() -> None:
    site = Kubernetes(keep=1)
    site.objects[CONTENT][site.first]["metadata"]["annotations"][NEVER_EXPIRE] = "true"
    await site.run(10)
    site.take()
    for _ in range(2):
        await site.run_schedule()
    assert site.first not in site.objects[SNAPSHOT]
    site.delete_namespace()
    assert await site.run(40) == {site.first}


async def test_backup_can_be_kept_while_the_sweep_that_would_delete_it_is_running() -> None:
    site = Kubernetes()
    site.delete_namespace()
    await site.run(30)
    patch = site.patch

    async def annotate_first(*arguments: Any, **options: Any) -> None:
        site.objects[CONTENT][site.first]["metadata"]["annotations"][NEVER_EXPIRE] = "true"
        await patch(*arguments, **options)

    site.patch = annotate_first
    assert await site.run(2)


async def test_last_backup_keeps_its_days_if_the_namespace_is_deleted_before_a_sweep() -> None:
    site = Kubernetes(keepDeletedDays=90)
    site.schedule["status"] = {"observedGeneration": 1}
    await site.run_schedule()
    site.delete_namespace()
    assert await site.run(90)
    assert not await site.run(1)


@pytest.mark.parametrize(("before", "after"), [(30, 90), (60, 90), (10, 20), (10, 30)])
async def test_days_that_are_raised_just_before_the_deletion_hold_for_all_backups(before: int, after: int) -> None:
    site = Kubernetes(keepDeletedDays=before)
    site.take()
    await site.run_schedule()
    await site.run(1)
    site.schedule["metadata"]["generation"] = 2
    site.schedule["spec"]["keepDeletedDays"] = after
    await site.run_schedule()
    site.delete_namespace()
    assert len(await site.run(after)) == 2
    assert not await site.run(1)


async def test_backup_stays_while_another_content_refers_to_it() -> None:
    site = Kubernetes()
    site.delete_namespace()
    reference = {"name": "rescued", "namespace": "new"}
    spec = {"volumeSnapshotRef": reference, "source": {"snapshotHandle": f"backup.{site.first}"}}
    site.objects[CONTENT]["rescued"] = {"metadata": {"name": "rescued"}, "spec": spec}
    assert await site.run(60)
    del site.objects[CONTENT]["rescued"]
    assert not await site.run(31)


@pytest.mark.medium
async def test_sweep_needs_little_memory_for_the_snapshots_of_existing_claims() -> None:
    site = Kubernetes()
    snapshot = site.objects[SNAPSHOT][site.first]
    content = site.objects[CONTENT][site.first]
    for uid in map(str, range(5000)):
        site.objects[SNAPSHOT][uid] = {"metadata": snapshot["metadata"] | {"uid": uid}}
        site.objects[CONTENT][uid] = copy.deepcopy(content)
        site.objects[CONTENT][uid]["spec"]["volumeSnapshotRef"]["uid"] = uid
    kube: Any = site
    await sweeps.sweep(kube, site.now)
    tracemalloc.start()
    try:
        await sweeps.sweep(kube, site.now)
        assert tracemalloc.get_traced_memory()[1] < 5000 * 100
    finally:
        tracemalloc.stop()


async def test_more_snapshots_than_one_sweep_examines_expire_but_none_early(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(abandoned, "MAX_EXAMINED", 3)
    site = Kubernetes(keepDeletedDays=60)
    await site.run(1)
    for _ in range(5):
        site.take()
    site.delete_namespace()
    assert len(await site.run(60)) == 6
    assert not await site.run(200)


async def surplus_backup(**spec: Any) -> Kubernetes:
    """Return a schedule whose next round expires its first backup."""
    site = Kubernetes(keep=1, **spec)
    await site.run(10)
    site.take()
    return site


@pytest.mark.parametrize("has_failed", [False, True])
async def test_expired_backup_is_deleted_by_the_first_sweep_after_its_volume_snapshot(has_failed: bool) -> None:
    site = await surplus_backup()
    expired = site.first
    if has_failed:
        site.set_failed(expired := site.take())
        site.take()
    site.held = {expired}
    await site.run_schedule()
    assert expired in await site.run(1)
    del site.objects[SNAPSHOT][expired]
    assert expired not in await site.run(1)


@pytest.mark.parametrize("moment", ["before the sweep", "just before the policy changes"])
async def test_backup_can_be_kept_after_its_schedule_has_begun_to_delete_it(moment: str) -> None:
    site = await surplus_backup()
    site.held, patch = {site.first}, site.patch
    await site.run_schedule()

    async def exempt_first(*arguments: Any, **options: Any) -> None:
        if "spec" in arguments[-1]:
            site.exempt(site.first)
        await patch(*arguments, **options)

    site.patch = exempt_first
    if moment == "before the sweep":
        site.exempt(site.first)
    site.held = set()
    await site.delete(VolumeSnapshot, site.first)
    with suppress(Aborted):
        await site.run(1)
    assert site.first in await site.run(40)


@pytest.mark.parametrize("moment", ["before the round", "before the sweep", "during the sweep"])
async def test_backup_that_seemed_to_have_failed_but_is_complete_stays_as_an_abandoned_one(moment: str) -> None:
    site = await surplus_backup()
    site.set_failed(site.first)
    status = site.objects[CONTENT][site.first]["status"]
    get = site.get
    status["readyToUse"] = moment == "before the round"
    await site.run_schedule()
    status["readyToUse"] = moment != "during the sweep"

    async def complete_first(kind: Any, name: str) -> Any:
        status["readyToUse"] |= kind is VolumeSnapshotContent
        return await get(kind, name)

    site.get = complete_first
    assert site.first not in site.objects[SNAPSHOT] and site.first in await site.run(30)
    assert site.first not in await site.run(1)


@pytest.mark.parametrize(("own_class", "days"), [("backup", 6), ("archive", 100)])
async def test_tenant_cannot_shorten_the_minimum_age_with_another_class(own_class: str, days: int) -> None:
    site = Kubernetes("brief", keep=1)
    site.objects[CONTENT][site.first]["spec"]["volumeSnapshotClassName"] = own_class
    site.take()
    await site.run_schedule()
    assert site.first not in site.objects[SNAPSHOT] and site.first in await site.run(days)


@pytest.mark.parametrize("takes_effect", [False, True])
@pytest.mark.parametrize("step", range(4))
async def test_expiry_that_is_interrupted_at_any_step_ends_later(step: int, takes_effect: bool) -> None:
    site = await surplus_backup()
    steps = iter(range(1000))
    site.schedule["status"] = {"observedGeneration": 1}
    site.broken = "one request"

    def interrupted(change: Any) -> Any:
        async def call(*arguments: Any, **options: Any) -> None:
            is_progress = snapshot_contents.ANNOTATION_ABANDONED in str(arguments[-1])
            fails = not is_progress and next(steps) == step
            if takes_effect or not fails:
                await change(*arguments, **options)
            if fails:
                raise Unavailable("the API server does not answer")

        return call

    site.patch, site.delete = interrupted(site.patch), interrupted(site.delete)
    for _ in range(2):
        await site.run_schedule()
        with suppress(Unavailable):
            await site.run(1)
    is_label_lost = (step, takes_effect) in ((0, True), (1, False))
    assert next(steps) > step and (site.first in site.data) == is_label_lost
    assert len(await site.run(30)) == 1 and site.first not in site.data


async def test_backup_whose_exemption_was_withdrawn_expires() -> None:
    site = Kubernetes(keep=1)
    metadata = site.objects[SNAPSHOT][site.first]["metadata"]
    labels = metadata.pop("labels")
    await site.run(10)
    site.take()
    metadata["labels"] = labels
    await site.run_schedule()
    assert site.first not in site.objects[SNAPSHOT]
    assert site.first not in await site.run(1)


async def test_sweep_that_began_before_the_days_were_raised_does_not_lower_them() -> None:
    site = Kubernetes(keepDeletedDays=60)
    await site.run_schedule()
    await site.run(1)
    list_objects = site.list

    async def raise_first(kind: Any, *arguments: str, **options: Any) -> AsyncIterator[Any]:
        if kind is VolumeSnapshotContent:
            site.schedule["metadata"]["generation"] = 2
            site.schedule["spec"]["keepDeletedDays"] = 90
            await site.run_schedule()
        async for each in list_objects(kind, *arguments, **options):
            yield each

    kube: Any = site
    kube.list = raise_first
    await sweeps.sweep(kube, site.now)
    kube.list = list_objects
    site.delete_namespace()
    assert await site.run(90)


@pytest.mark.parametrize("request_name", ["list", "patch"])
async def test_generation_is_observed_only_when_the_raised_days_are_recorded(request_name: str) -> None:
    site = Kubernetes(keepDeletedDays=60)
    await site.run_schedule()
    site.schedule["metadata"]["generation"] = 2
    site.schedule["spec"]["keepDeletedDays"] = 90
    kube: Any = site
    working = getattr(site, request_name)
    api = AsyncMock()
    volumes = {"pv": kube_objects.BoundVolume("pv", "block", "h")}
    failing = Mock(side_effect=Unavailable("the API server does not answer"))
    for request, generation in ((failing, 1), (working, 2)):
        setattr(site, request_name, request)
        schedule = from_manifest(CurveSnapshotSchedule, site.schedule)
        status = await reconcile._reconcile(kube, kube_objects.ListedSchedule(schedule), volumes, site.now)
        await reconcile._publish(api, schedule, status, site.now)
        site.schedule.update(api.patch.await_args.args[-1])
        assert site.schedule["status"]["observedGeneration"] == generation
    site.delete_namespace()
    assert await site.run(90)


async def test_volume_that_cannot_be_decoded_is_not_taken_for_a_deleted_one() -> None:
    site = Kubernetes()
    site.schedules = []
    site.objects["PersistentVolume"]["pv"]["status"] = {"phase": ["Bound"]}
    with pytest.raises(MalformedObject):
        await site.run(40)
    assert site.first in site.objects[SNAPSHOT]


async def test_backup_is_kept_while_a_content_that_may_import_it_cannot_be_decoded() -> None:
    site = Kubernetes()
    site.delete_namespace()
    spec = {"source": {"snapshotHandle": f"backup.{site.first}"}, "driver": 1}
    site.objects[CONTENT]["imported"] = {"metadata": {"name": "imported"}, "spec": spec}
    with pytest.raises(MalformedObject):
        await site.run(40)
    assert site.first in site.data
