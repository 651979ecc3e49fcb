"""Test the default schedules on a real API server, with the chart's snapshot classes and the operator's permissions.

No CSI driver runs, so the tests bind the PVCs and mark the VolumeSnapshots as ready themselves.
"""

import json
import uuid
from collections.abc import AsyncIterator, Iterator
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest
import yaml

from curve_kube.client import KubeClient
from curve_kube.objects.core import Namespace
from curve_kube.objects.custom import CurveCluster, CurveReplication, CurveSnapshotSchedule
from curve_kube.objects.meta import KubeObject
from curve_kube.objects.snapshots import VolumeSnapshot
from curve_kube.objects.storage import PersistentVolume, PersistentVolumeClaim
from curve_operator import inventory, names
from curve_operator.api import crd, kinds
from curve_operator.controllers.snapshot_schedule import reconcile
from curve_operator.kube.connection import connect
from curve_storage.telemetry.metrics import registry
from tests.support.chart_objects import rendered
from tests.support.cluster_edits import BASE
from tests.support.control_plane import ControlPlane

pytestmark = [pytest.mark.etcd, pytest.mark.timeout(300), pytest.mark.slow]
BLOCK = "block.csi.curve.io"
DEFAULT = "curve-backup-default"
OPT_OUT = {names.LABEL_BACKUP: "false"}
TARGET = {"s3": {"bucket": "backups", "endpoint": "https://s3.example.com", "secretRef": {"name": "curve-keys"}}}


@pytest.fixture(scope="module")
def kubernetes(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ControlPlane]:
    """Run a control plane with the snapshot API, the operator's roles, and the classes of two releases."""
    with ControlPlane(tmp_path_factory.mktemp("plane")) as plane:
        templates = ("csi/snapshot-api", "operator/rbac", "csi/snapshot-classes")
        api, roles, classes = (f"--show-only=templates/{each}.yaml" for each in templates)
        plane.apply(*({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": each}} for each in ("one", "two")))
        plane.apply(*map(crd.render, kinds.ALL), *rendered("curve", "one", None, api, roles))
        assert plane.kubectl("wait", "--for=condition=Established", "crd", "--all").returncode == 0
        second = {"csi": {"driverName": "second"}}
        plane.apply(*rendered("curve", "one", None, classes), *rendered("curve", "two", second, classes))
        yield plane


@pytest.fixture(autouse=True)
def nothing_left() -> None:
    """Replace the directory's cleanup, because `site` deletes what a test has created."""


class Site:
    """Acts as the administrator, and runs the operator's rounds at a time that the test controls."""

    def __init__(self, plane: ControlPlane, admin: KubeClient, operator: KubeClient) -> None:
        self.plane = plane
        self.admin = admin
        self.operator = operator
        self.now = datetime.now(UTC)
        self.namespaces: list[str] = []

    async def create(self, kind: type[KubeObject], metadata: dict[str, Any], **fields: Any) -> None:
        names_of_kind = {"apiVersion": kind.resource.api_version, "kind": kind.resource.kind}
        await self.admin.create(kind, {**names_of_kind, "metadata": metadata, **fields})

    async def set_target(self, backup: dict[str, Any] | None, namespace: str = "one") -> None:
        spec = {**BASE, "encryption": {"secretName": "curve-keys"}, **({"backup": backup} if backup else {})}
        manifest = {"apiVersion": names.API, "kind": names.KIND, "metadata": {"name": "curve", "namespace": namespace}}
        await self.admin.apply(CurveCluster, {**manifest, "spec": spec}, "test")

    async def add_namespace(self, **metadata: Any) -> str:
        self.namespaces.append(name := f"shop-{uuid.uuid4().hex[:8]}")
        await self.create(Namespace, {"name": name, **metadata})
        return name

    async def add_claim(self, namespace: str, name: str, driver: str = BLOCK, **metadata: Any) -> None:
        volume = f"{namespace}-{name}"
        size = {"storage": "1Gi"}
        modes = {"accessModes": ["ReadWriteOnce"]}
        spec = {**modes, "volumeName": volume, "resources": {"requests": size}}
        await self.create(PersistentVolumeClaim, {"name": name, "namespace": namespace, **metadata}, spec=spec)
        reference = {"uid": (await self.admin.require(PersistentVolumeClaim, name, namespace)).uid}
        source = {"driver": driver, "volumeHandle": volume}
        spec = {**modes, "capacity": size, "csi": source, "claimRef": reference}
        await self.create(PersistentVolume, {"name": volume}, spec=spec)
        bound = {"status": {"phase": "Bound"}}
        await self.admin.patch(PersistentVolume, volume, "", bound, subresource="status")
        await self.admin.patch(PersistentVolumeClaim, name, namespace, bound, subresource="status")

    async def run_round(self) -> None:
        await reconcile.reconcile_all(self.operator, self.now)

    async def pass_nights(self, count: int = 1) -> None:
        """Run a round in each night, complete its backups, and let another round notice that."""
        for _ in range(count):
            self.now += timedelta(days=1)
            await self.run_round()
            await self.complete_backups()
            await self.run_round()

    async def complete_backups(self) -> None:
        for each in await self.admin.list_all(VolumeSnapshot):
            if not each.status.ready_to_use:
                ready = {"status": {"readyToUse": True}}
                await self.admin.patch(VolumeSnapshot, each.name, each.namespace, ready, subresource="status")

    async def list_backups(self, namespace: str) -> list[tuple[str, str]]:
        """Return the PVC and the class of each VolumeSnapshot."""
        specs = [each.spec for each in await self.admin.list_all(VolumeSnapshot, namespace)]
        return sorted((each.source.persistent_volume_claim_name, each.volume_snapshot_class_name) for each in specs)

    async def read_phases(self, namespace: str) -> dict[str, str]:
        return {each.name: each.status["phase"] for each in await self.admin.list_all(CurveSnapshotSchedule, namespace)}

    async def clean_up(self) -> None:
        released = {"metadata": {"finalizers": None}}
        for kind in (PersistentVolumeClaim, CurveCluster, CurveReplication, CurveSnapshotSchedule, VolumeSnapshot):
            for each in await self.admin.list_all(kind):
                await self.admin.patch(kind, each.name, each.namespace, released)
                await self.admin.delete(kind, each.name, each.namespace)


@pytest.fixture
async def site(kubernetes: ControlPlane, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Site]:
    config = yaml.safe_load(kubernetes.kubeconfig.read_text())
    token = kubernetes.kubectl("create", "token", "curve-operator", "-n", "one").stdout.strip()
    config["users"][0]["user"] = {"token": token}
    (restricted := kubernetes.kubeconfig.with_name("operator")).write_text(json.dumps(config))
    monkeypatch.setenv("KUBECONFIG", str(kubernetes.kubeconfig))
    async with connect(count_requests=False) as admin:
        monkeypatch.setenv("KUBECONFIG", str(restricted))
        async with connect() as operator:
            made = Site(kubernetes, admin, operator)
            await made.set_target(TARGET)
            yield made
            await made.clean_up()


def list_exported(metric: str) -> set[str]:
    samples = (sample for family in registry().collect() for sample in family.samples if sample.name == metric)
    return {each.labels["persistentvolumeclaim"] for each in samples}


def count_requests() -> float:
    return registry().get_sample_value("curve_operator_api_requests_total") or 0


async def test_every_claim_is_backed_up_once_unless_it_has_opted_out(site: Site) -> None:
    shop = await site.add_namespace()
    scratch = await site.add_namespace(labels=OPT_OUT)
    await site.add_claim(scratch, "temporary")
    await site.add_claim(shop, "data")
    await site.add_claim(shop, "uploads", "fs.csi.curve.io")
    await site.add_claim(shop, "foreign", "ebs.csi.aws.com")
    await site.add_claim(shop, "cache", labels=OPT_OUT)
    await site.add_claim(shop, "own", labels={"backup": "own"})
    await site.add_claim(shop, "standby")
    # The garbage collector leaves an object alone if it does not know the kind of its owner.
    owner = {"apiVersion": "velero.io/v2alpha1", "kind": "DataUpload", "name": "upload", "uid": "1"}
    await site.add_claim(shop, "clone", ownerReferences=[owner])
    own = {"schedule": "@daily", "volumeSnapshotClassName": "curve-backup"}
    selected = {**own, "selector": {"matchLabels": {"backup": "own"}}}
    for name, spec in (("own", selected), ("suspended", {**own, "suspend": True}), ("local", {"schedule": "@yearly"})):
        await site.create(CurveSnapshotSchedule, {"name": name, "namespace": shop}, spec=spec)
    spec = {"initialRole": "Standby", "claims": {"namespace": shop}}
    await site.create(CurveReplication, {"name": "shop", "namespace": "one"}, spec=spec)
    status = {"status": {"role": "Standby", "claims": [{"name": "standby"}]}}
    await site.admin.patch(CurveReplication, "shop", "one", status, subresource="status")

    await site.pass_nights()
    backups = [each for each in await site.list_backups(shop) if each[1].endswith("backup")]
    assert backups == [("data", "curve-backup"), ("own", "curve-backup"), ("uploads", "curve-fs-backup")]
    assert (await site.read_phases(shop))[DEFAULT] == "Active"
    assert not await site.read_phases(scratch)
    assert list_exported("curve_operator_claim_needs_backup_timestamp_seconds") == {"data", "own", "uploads"}
    assert list_exported("curve_operator_claim_opted_out") == {"temporary", "cache", "standby", "clone"}

    # The diagnosis comes to the same result as the operator.
    objects = [each for kind in inventory.KINDS for each in await site.admin.list_all(kind)]
    claims = inventory.convert(objects, "one").claims
    assert {each.name for each in claims if each.opt_out} == {"temporary", "cache", "standby", "clone"}
    covered = {claim.name for claim in claims if DEFAULT in (each.name for each in claim.schedules)}
    assert covered == {"data", "uploads"}


async def test_naming_a_bucket_backs_up_old_claims_at_once_and_removing_it_deletes_no_backup(site: Site) -> None:
    await site.set_target(None)
    shop = await site.add_namespace()
    await site.add_claim(shop, "data")
    await site.pass_nights()
    assert not await site.read_phases(shop)
    assert list_exported("curve_operator_claim_needs_backup_timestamp_seconds") == {"data"}

    await site.set_target({**TARGET, "defaultSchedule": {"keep": 1}})
    await site.run_round()
    assert len(await site.list_backups(shop)) == 1
    await site.complete_backups()

    for backup in (None, {**TARGET, "defaultSchedule": {"enabled": False}}):
        await site.set_target(backup)
        await site.pass_nights()
        assert (await site.read_phases(shop), len(await site.list_backups(shop))) == ({}, 1)


async def test_each_cluster_has_its_own_default_schedule(site: Site) -> None:
    await site.set_target({**TARGET, "defaultSchedule": {"keep": 3}}, "two")
    shop = await site.add_namespace()
    await site.add_claim(shop, "data")
    await site.add_claim(shop, "other", "second")
    await site.pass_nights()
    assert await site.list_backups(shop) == [("data", "curve-backup"), ("other", "second-backup")]
    schedules = await site.admin.list_all(CurveSnapshotSchedule, shop)
    assert {each.name: each.spec["keep"] for each in schedules} == {DEFAULT: 14, "second-backup-default": 3}


async def test_backups_expire_after_an_opt_out_and_then_the_schedule_is_deleted(site: Site) -> None:
    await site.set_target({**TARGET, "defaultSchedule": {"keepDeletedDays": 8}})
    shop = await site.add_namespace()
    await site.add_claim(shop, "data")
    await site.pass_nights(2)
    await site.admin.patch(Namespace, shop, "", {"metadata": {"labels": OPT_OUT}})
    await site.run_round()
    await site.pass_nights(7)
    assert (await site.read_phases(shop), len(await site.list_backups(shop))) == ({DEFAULT: "Active"}, 2)
    await site.pass_nights(2)
    assert (await site.read_phases(shop), await site.list_backups(shop)) == ({}, [])


async def test_tenant_cannot_stop_or_shorten_the_default_schedule_but_can_copy_it(site: Site) -> None:
    shop = await site.add_namespace()
    await site.add_claim(shop, "data")
    await site.pass_nights(8)
    original = await site.admin.require(CurveSnapshotSchedule, DEFAULT, shop)
    hostile = {"suspend": True, "keep": 1, "volumeSnapshotClassName": "absent", "selector": {"matchLabels": {"a": "b"}}}
    await site.admin.patch(CurveSnapshotSchedule, DEFAULT, shop, {"spec": hostile})
    await site.pass_nights()
    assert (await site.admin.require(CurveSnapshotSchedule, DEFAULT, shop)).spec == original.spec
    await site.admin.delete(CurveSnapshotSchedule, DEFAULT, shop)
    await site.pass_nights()
    assert len(await site.list_backups(shop)) == 10

    copy = {"name": "copy", "namespace": shop, "labels": original.metadata.labels}
    await site.create(CurveSnapshotSchedule, copy, spec=original.spec)
    await site.pass_nights()
    assert await site.read_phases(shop) == {"copy": "Active", DEFAULT: "Active"}
    assert len(await site.list_backups(shop)) == 11


async def test_schedule_that_makes_no_backups_does_not_take_a_claim_over_for_long(site: Site) -> None:
    await site.set_target({**TARGET, "defaultSchedule": {"keepDeletedDays": 1}})
    half_a_year = f"0 0 1 {(site.now.month + 5) % 12 + 1} *"
    specs = [{"schedule": "@daily", "timeZone": "Europe/Berlim"}, {"schedule": half_a_year}]
    for _ in specs:
        await site.add_claim(await site.add_namespace(), "data")
    await site.pass_nights()
    for shop, spec in zip(site.namespaces, specs, strict=True):
        spec["volumeSnapshotClassName"] = "curve-backup"
        await site.create(CurveSnapshotSchedule, {"name": "own", "namespace": shop}, spec=spec)
    await site.run_round()
    await site.pass_nights(9)
    # The default schedule has left out one night, in which the other one was less than two days old.
    assert [len(await site.list_backups(shop)) for shop in site.namespaces] == [9, 9]


async def test_unfinished_backups_are_deleted_when_no_run_will_replace_them(site: Site) -> None:
    """Kubernetes does not delete a PVC while one of its VolumeSnapshots is not ready."""
    shop = await site.add_namespace()
    await site.add_claim(shop, "deleted", finalizers=["example.com/hold"])
    await site.add_claim(shop, "kept")
    await site.pass_nights()
    site.now += timedelta(days=1)
    await site.run_round()
    for each in await site.admin.list_all(VolumeSnapshot, shop):
        if not each.status.ready_to_use:
            failed = {"status": {"readyToUse": False, "error": {"message": "the bucket does not exist"}}}
            await site.admin.patch(VolumeSnapshot, each.name, shop, failed, subresource="status")

    await site.admin.delete(PersistentVolumeClaim, "deleted", shop)
    await site.run_round()
    assert [claim for claim, _ in await site.list_backups(shop)] == ["deleted", "kept", "kept"]
    await site.set_target(None)
    await site.run_round()
    assert [each.status.ready_to_use for each in await site.admin.list_all(VolumeSnapshot, shop)] == [True, True]


async def test_full_quota_costs_the_oldest_volume_snapshot_and_not_the_next_backup(site: Site) -> None:
    shop = await site.add_namespace()
    await site.add_claim(shop, "data")
    await site.pass_nights(2)
    _, newer = sorted(each.name for each in await site.admin.list_all(VolumeSnapshot, shop))
    resource = "count/volumesnapshots.snapshot.storage.k8s.io"
    metadata = {"name": "quota", "namespace": shop}
    site.plane.apply(
        {"apiVersion": "v1", "kind": "ResourceQuota", "metadata": metadata, "spec": {"hard": {resource: 2}}}
    )

    def record_usage(used: int) -> None:
        """Do the work of Kubernetes' quota controller."""
        change = json.dumps({"status": {"hard": {resource: 2}, "used": {resource: used}}})
        done = site.plane.kubectl("patch", "quota/quota", "-n", shop, "--subresource=status", "-p", change)
        assert done.returncode == 0, done.stderr

    record_usage(2)
    # Both rounds of this night are refused, and the second one must not delete the last backup.
    await site.pass_nights()
    assert [each.name for each in await site.admin.list_all(VolumeSnapshot, shop)] == [newer]
    schedule = await site.admin.require(CurveSnapshotSchedule, DEFAULT, shop)
    assert "Raise the namespace's ResourceQuota" in schedule.status["message"]
    record_usage(1)
    await site.run_round()
    assert (await site.read_phases(shop), len(await site.list_backups(shop))) == ({DEFAULT: "Active"}, 2)


async def test_terminating_namespace_gets_no_schedule(site: Site) -> None:
    shop = await site.add_namespace()
    await site.add_claim(shop, "data", finalizers=["example.com/hold"])
    await site.admin.delete(Namespace, shop)
    await site.pass_nights()
    assert (await site.read_phases(shop), await site.list_backups(shop)) == ({}, [])
    assert registry().get_sample_value("curve_operator_failing_snapshot_schedules") == 0


async def test_runs_start_in_batches_and_idle_schedules_cost_no_requests(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def count_requests_of_round() -> float:
        before = count_requests()
        await site.run_round()
        return count_requests() - before

    without_claims = await count_requests_of_round()
    monkeypatch.setattr(reconcile, "DEFAULT_SNAPSHOTS_PER_ROUND", 2)
    for _ in range(4):
        await site.add_claim(await site.add_namespace(), "data")
    site.now += timedelta(days=1)
    for started in (2, 4):
        await site.run_round()
        assert len(await site.admin.list_all(VolumeSnapshot)) == started
    site.now -= timedelta(days=1)
    await site.pass_nights()
    assert 0 < await count_requests_of_round() == without_claims

    change = {"metadata": {"annotations": {names.ANNOTATION_RUN_NOW: "now"}}}
    await site.admin.patch(CurveSnapshotSchedule, DEFAULT, site.namespaces[0], change)
    await site.run_round()
    assert len(await site.admin.list_all(VolumeSnapshot)) == 5
