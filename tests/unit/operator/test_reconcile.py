"""Tests for full reconciles against an in-memory Kubernetes API: error reporting and disk conflicts."""

import copy
from collections.abc import AsyncIterator, Mapping
from typing import Any

import pytest

from curve_kube.client import KubeClient
from curve_kube.objects.custom import CurveCluster, CurveFilesystem, CustomResource
from curve_kube.objects.decoding import from_manifest
from curve_kube.objects.meta import Manifest
from curve_operator import names
from curve_operator.controllers.cluster import earlier_data
from curve_operator.controllers.cluster.reconcile import ClusterReconciler
from curve_operator.kube.work_queue import ReconcileResult
from curve_operator.runtime import namespaces
from curve_operator.runtime.ownership import Ownership
from curve_operator.runtime.process import has_stale_status
from curve_operator.status.publisher import StatusPublisher
from curve_storage.errors import Aborted, NotFound, PermissionDenied, Unavailable
from curve_storage.telemetry.metrics import registry

DIRECTORY = {"nodeSelector": {}, "directories": [{"path": "/d0", "size": "4Gi"}]}


class ApiInMemory(KubeClient):
    """An in-memory Kubernetes API. `refuse` maps a kind to the error that listing it raises."""

    def __init__(self) -> None:
        self.objects: dict[tuple[str, str, str], dict[str, Any]] = {}
        self.refuse: dict[str, Exception] = {}
        for index in range(3):
            ready = {"conditions": [{"type": "Ready", "status": "True"}]}
            self.put({"kind": "Node", "metadata": {"name": f"n{index}"}, "status": ready})

    def put(self, item: Mapping[str, Any]) -> dict[str, Any]:
        stored = copy.deepcopy(dict(item))
        metadata = stored["metadata"]
        self.objects[stored["kind"], metadata.get("namespace", ""), metadata["name"]] = stored
        return copy.deepcopy(stored)

    def cluster(self, namespace: str, name: str, spec: Any, created: int = 0) -> None:
        metadata = {
            "name": name,
            "namespace": namespace,
            "uid": f"uid-{namespace}/{name}",
            "generation": 1,
            "resourceVersion": "1",
            "creationTimestamp": f"2026-01-01T00:00:{created:02}Z",
        }
        self.put({"kind": names.KIND, "metadata": metadata, "spec": spec})

    def status(self, namespace: str, name: str) -> dict[str, Any]:
        return dict(self.objects[names.KIND, namespace, name].get("status", {}))

    def condition(self, namespace: str, name: str, type_: str) -> dict[str, Any]:
        return next(item for item in self.status(namespace, name)["conditions"] if item["type"] == type_)

    async def get(self, kind: Any, name: str, namespace: str = "") -> Any:
        found = self.objects.get((kind.resource.kind, namespace, name))
        return from_manifest(kind, copy.deepcopy(found)) if found else None

    async def list(self, kind: Any, namespace: str = "", *, labels: str = "", **_: Any) -> AsyncIterator[Any]:
        async for manifest in self.list_manifests(kind, namespace, labels=labels):
            yield from_manifest(kind, manifest)

    async def list_manifests(
        self, kind: Any, namespace: str = "", *, labels: str = "", **_: Any
    ) -> AsyncIterator[Manifest]:
        if kind.resource.kind in self.refuse:
            raise self.refuse[kind.resource.kind]
        wanted = dict(part.split("=") for part in labels.split(",") if part)
        for (its_kind, its_namespace, _name), item in [*self.objects.items()]:
            is_selected = wanted.items() <= (item["metadata"].get("labels") or {}).items()
            if its_kind == kind.resource.kind and namespace in ("", its_namespace) and is_selected:
                yield copy.deepcopy(item)

    async def apply(self, kind: Any, manifest: Manifest, manager: str) -> Manifest:
        return self.put(manifest)

    async def create(self, kind: Any, manifest: Manifest) -> Manifest:
        return self.put(manifest)

    async def patch(self, kind: Any, name: str, namespace: str, changes: Manifest, **_: Any) -> Manifest:
        item = self.objects.get((kind.resource.kind, namespace, name))
        if item is None:
            raise NotFound("gone")
        for key, value in changes.items():
            item[key] = {**item.get(key, {}), **value}
        return copy.deepcopy(item)


@pytest.fixture(autouse=True)
def no_survey(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let new clusters start without the Jobs that look for earlier data, which nothing would run here."""
    monkeypatch.setattr(earlier_data, "read_surveys", lambda settings, observed: None)


@pytest.fixture
def api() -> ApiInMemory:
    return ApiInMemory()


def reconciler(api: ApiInMemory) -> ClusterReconciler:
    return ClusterReconciler(api, "curve:test", "test", lambda: True)


def workloads(api: ApiInMemory, namespace: str) -> list[str]:
    return [name for kind, its, name in api.objects if kind == "StatefulSet" and its == namespace]


async def test_unexpected_error_is_reported_and_cleared_by_next_reconcile(api: ApiInMemory) -> None:
    """nodeAffinity is not validated, so a malformed one raises an unexpected error."""
    bad = {"nodeAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": "node-1"}}
    api.cluster("a", "demo", {"storage": DIRECTORY, "placement": bad})
    operator = reconciler(api)
    with pytest.raises(AttributeError):
        await operator.reconcile("a", "demo")
    found = api.condition("a", "demo", "Reconciled")
    assert (found["status"], found["reason"]) == ("False", "InternalError")
    assert "AttributeError" in found["message"] and api.status("a", "demo")["message"] == found["message"]
    events = [item for (kind, _, _), item in api.objects.items() if kind == "Event"]
    assert [item["reason"] for item in events if item["type"] == "Warning"] == ["ReconcileFailed"]
    api.objects[names.KIND, "a", "demo"]["spec"].pop("placement")
    await operator.reconcile("a", "demo")
    assert api.condition("a", "demo", "Reconciled")["status"] == "True"
    await operator.close()


async def test_permission_error_is_reported_but_transient_error_is_not(api: ApiInMemory) -> None:
    api.cluster("a", "demo", {"storage": DIRECTORY})
    operator = reconciler(api)
    api.refuse["Secret"] = Unavailable("the API server restarts")
    with pytest.raises(Unavailable):
        await operator.reconcile("a", "demo")
    assert api.status("a", "demo") == {}
    api.refuse["Secret"] = PermissionDenied("secrets is forbidden")
    with pytest.raises(PermissionDenied):
        await operator.reconcile("a", "demo")
    assert "secrets is forbidden" in api.condition("a", "demo", "Reconciled")["message"]
    await operator.close()


async def test_status_is_stale_unless_the_last_reconcile_has_written_it(api: ApiInMemory) -> None:
    api.cluster("a", "demo", {"storage": DIRECTORY})
    stored = api.objects[names.KIND, "a", "demo"]
    stored["metadata"]["annotations"] = {names.ANNOTATION_OPERATOR: "own"}
    stored["status"] = {"health": "Healthy", "poolCreated": True}
    operator = reconciler(api)

    async def is_stale() -> bool:
        return has_stale_status(operator, "own", await api.get(CurveCluster, "demo", "a"))

    before_restart = await api.get(CurveCluster, "demo", "a")
    assert await is_stale()
    assert not has_stale_status(operator, "another", before_restart)
    await operator.reconcile("a", "demo")
    assert not await is_stale()
    assert has_stale_status(operator, "own", before_restart)

    api.refuse["Secret"] = Unavailable("the API server restarts")
    with pytest.raises(Unavailable):
        await operator.reconcile("a", "demo")
    assert await is_stale()
    api.refuse.clear()
    await operator.reconcile("a", "demo")
    assert not await is_stale()

    stored["spec"]["storage"] = "invalid"
    await operator.reconcile("a", "demo")
    assert await is_stale()
    await operator.close()


async def test_second_cluster_with_same_directory_is_rejected(api: ApiInMemory) -> None:
    """This holds in any reconcile order. The second cluster proceeds once the first is gone."""
    api.cluster("a", "demo", {"storage": DIRECTORY}, created=1)
    api.cluster("b", "demo", {"storage": DIRECTORY}, created=2)
    operator = reconciler(api)
    await operator.reconcile("b", "demo")
    await operator.reconcile("a", "demo")
    await operator.reconcile("b", "demo")
    accepted = api.condition("b", "demo", "Accepted")
    assert accepted["status"] == "False"
    assert accepted["message"].startswith("/d0 on n0, n1, n2 belongs to CurveCluster a/demo: use another path")
    assert api.condition("a", "demo", "Accepted")["status"] == "True"
    assert workloads(api, "b") == [] and len(workloads(api, "a")) == 6
    for key in [key for key in api.objects if key[1] == "a"]:
        del api.objects[key]
    await operator.reconcile("b", "demo")
    assert len(workloads(api, "b")) == 6
    await operator.close()


async def test_deleting_rejected_cluster_wipes_nothing(api: ApiInMemory) -> None:
    """An accepted cluster also wipes only the directories of its own daemons."""
    api.cluster("a", "demo", {"storage": DIRECTORY, "cleanupConfirm": "Confirm"}, created=1)
    api.cluster("b", "demo", {"storage": DIRECTORY, "cleanupConfirm": "Confirm"}, created=2)
    operator = reconciler(api)
    for namespace in "ab":
        await operator.reconcile(namespace, "demo")
        api.objects[names.KIND, namespace, "demo"]["metadata"]["deletionTimestamp"] = "2026-01-02T00:00:00Z"
        await operator.reconcile(namespace, "demo")
    jobs = {key: item for key, item in api.objects.items() if key[0] == "Job"}
    assert {namespace for _, namespace, _ in jobs} == {"a"} and len(jobs) == 3
    pod = next(iter(jobs.values()))["spec"]["template"]["spec"]
    command = " ".join(pod["containers"][0]["command"])
    assert "--directory /wipe/d0 --etcd /wipe/var/lib/curve/a-demo/etcd-a" in command
    assert [volume["hostPath"]["path"] for volume in pod["volumes"]] == ["/d0", "/var/lib/curve/a-demo/etcd-a"]
    await operator.close()


async def test_directory_in_use_is_not_taken_by_older_cluster(api: ApiInMemory) -> None:
    api.cluster("a", "demo", {"storage": {**DIRECTORY, "directories": [{"path": "/mine"}]}}, created=1)
    api.cluster("b", "demo", {"storage": DIRECTORY}, created=2)
    operator = reconciler(api)
    await operator.reconcile("a", "demo")
    await operator.reconcile("b", "demo")
    api.objects[names.KIND, "a", "demo"]["spec"] = {"storage": {**DIRECTORY, "directories": [{"path": "/d0/inner"}]}}
    await operator.reconcile("a", "demo")
    assert "/d0/inner on n0, n1, n2 overlaps /d0 of CurveCluster b/demo" in api.status("a", "demo")["message"]
    await operator.reconcile("b", "demo")
    assert api.condition("b", "demo", "Accepted")["status"] == "True"
    await operator.close()


async def test_etcd_directory_conflicts_are_detected(api: ApiInMemory) -> None:
    """Clusters a/x-y and a-x/y map to the same directory name."""
    api.cluster("a", "x-y", {"storage": DIRECTORY}, created=1)
    api.cluster("a-x", "y", {"storage": {**DIRECTORY, "directories": [{"path": "/d1"}]}}, created=2)
    operator = reconciler(api)
    await operator.reconcile("a", "x-y")
    await operator.reconcile("a-x", "y")
    assert "/var/lib/curve/a-x-y/etcd-a on n0 belongs to CurveCluster a/x-y" in api.status("a-x", "y")["message"]
    assert workloads(api, "a-x") == []
    await operator.close()


async def test_clusters_with_default_directories_do_not_conflict(api: ApiInMemory) -> None:
    spec = {"storage": {"nodeSelector": {}, "directories": [{"percentage": 50}]}}
    operator = reconciler(api)
    for number, namespace in enumerate("ab"):
        api.cluster(namespace, "demo", spec, created=number)
        await operator.reconcile(namespace, "demo")
        assert len(workloads(api, namespace)) == 6
    await operator.close()


async def test_directory_in_use_is_not_taken_by_cluster_of_another_operator(api: ApiInMemory) -> None:
    """The second cluster is older, and its operator can see only the spec and status of the first."""
    api.cluster("a", "demo", {"storage": DIRECTORY}, created=2)
    first, second = (ClusterReconciler(api, "curve:test", "test", lambda: True, namespaces=[each]) for each in "ab")
    await first.reconcile("a", "demo")
    api.objects[names.KIND, "a", "demo"]["status"]["clusterId"] = "c-1"
    api.cluster("b", "demo", {"storage": DIRECTORY}, created=1)
    await second.reconcile("b", "demo")
    assert "belongs to CurveCluster a/demo" in api.status("b", "demo")["message"] and workloads(api, "b") == []
    await first.close()
    await second.close()


class TestTwoOperators:
    @staticmethod
    def operator(api: ApiInMemory, me: str, rounds: list[str], kind: type[CustomResource] = CurveCluster) -> Ownership:
        async def run(namespace: str, name: str) -> ReconcileResult:
            rounds.append(me)
            return ReconcileResult(1)

        return Ownership(StatusPublisher(api, me, lambda: True, lambda: 0.0), kind, me, run)

    async def test_only_one_of_two_competing_operators_reconciles_cluster(
        self, api: ApiInMemory, monkeypatch: Any
    ) -> None:
        async def too_late(*_: Any, version: str) -> None:
            assert version == "1"
            raise Aborted("changed")

        api.cluster("a", "demo", {"storage": {}})
        monkeypatch.setattr(api, "patch", too_late)
        rounds: list[str] = []
        await self.operator(api, "one/lease", rounds).reconcile("a", "demo")
        assert rounds == []

    async def test_filesystem_follows_its_clusters_operator(self, api: ApiInMemory) -> None:
        api.cluster("a", "demo", {"storage": {}})
        metadata = {"name": "files", "namespace": "a", "annotations": {names.ANNOTATION_OPERATOR: "two/lease"}}
        api.put({"kind": names.FILESYSTEM_KIND, "metadata": metadata, "spec": {"clusterName": "demo"}})
        rounds: list[str] = []
        for me in ("one/lease", "two/lease"):
            operator = self.operator(api, me, rounds)
            for _ in range(2):
                await operator.reconcile("a", "demo")
                events = [api.objects.pop(key) for key in list(api.objects) if key[0] == "Event"]
                rounds += [item["reason"] for item in events]
            await self.operator(api, me, rounds, CurveFilesystem).reconcile("a", "files")
        assert rounds == [*["one/lease"] * 3, "ManagedByAnotherOperator"]


def test_abandoned_clusters_in_unwatched_namespaces_are_listed() -> None:
    def cluster(namespace: str, operator: str, *finalizers: str) -> CurveCluster:
        marks = {"annotations": {names.ANNOTATION_OPERATOR: operator}, "finalizers": finalizers}
        return from_manifest(CurveCluster, {"metadata": {"namespace": namespace, "name": "c", **marks}})

    started = [cluster(*each, names.FINALIZER) for each in (("own", "me"), ("a", "me"), ("c", "other"))]
    assert namespaces.unmanaged_clusters([*started, cluster("d", "me")], "me", ["own"]) == ["a/c"]


async def test_operator_without_permissions_does_not_assume_all_namespaces(api: ApiInMemory) -> None:
    api.refuse[names.KIND] = PermissionDenied("no")
    with pytest.raises(PermissionDenied):
        await namespaces.accessible_namespaces(api, ["a", "b"])


async def test_watches_restart_when_a_namespace_is_deleted(api: ApiInMemory, monkeypatch: Any) -> None:
    """An unreachable API server must not restart them."""
    answers = iter([None, Unavailable("restarts"), None, PermissionDenied("no")])
    listing = api.list

    def refusing(kind: Any, namespace: str = "", **options: Any) -> AsyncIterator[Any]:
        if namespace == "b" and (error := next(answers)):
            raise error
        return listing(kind, namespace, **options)

    monkeypatch.setattr(api, "list", refusing)
    monkeypatch.setattr(namespaces, "POLL_INTERVAL", 0)
    await namespaces.monitor_namespaces(StatusPublisher(api, "test", lambda: True, lambda: 0.0), "a/lease", "ab", "ab")
    assert list(answers) == []


class TestRunningClusterMeetsAnother:
    """A running cluster keeps its daemons when its spec starts to conflict with another cluster."""

    @pytest.fixture
    async def operator(self, api: ApiInMemory) -> AsyncIterator[ClusterReconciler]:
        """Start a/demo with /d0 on three nodes, then add the older b/demo, which requests /d0 on every node."""
        api.cluster("a", "demo", {"storage": DIRECTORY}, created=5)
        found = reconciler(api)
        await found.reconcile("a", "demo")
        api.objects[names.KIND, "a", "demo"]["status"]["clusterId"] = "c-1"
        api.cluster("b", "demo", {"storage": DIRECTORY}, created=1)
        yield found
        await found.close()

    async def test_only_conflicting_disk_is_skipped(self, api: ApiInMemory, operator: ClusterReconciler) -> None:
        api.put({"kind": "Node", "metadata": {"name": "n3"}, "status": {}})
        del api.objects["Secret", "a", "demo-keyring"]
        api.objects[names.KIND, "a", "demo"]["spec"]["image"] = "curve:next"
        await operator.reconcile("a", "demo")
        assert ("Secret", "a", "demo-keyring") in api.objects, "the cluster is frozen"
        images = [
            item["spec"]["template"]["spec"]["containers"][0]["image"]
            for (kind, namespace, name), item in api.objects.items()
            if kind == "StatefulSet" and "-cs-" in name
        ]
        assert images == ["curve:next"] * 3
        assert api.condition("a", "demo", "Accepted")["status"] == "True"
        refused = api.condition("a", "demo", "DisksRefused")
        assert refused["status"] == "True" and "/d0 on n3 belongs to CurveCluster b/demo" in refused["message"]
        assert {item["node"] for item in api.status("a", "demo")["disks"]} == {"n0", "n1", "n2"}

    @pytest.mark.parametrize("component", ["-cs-", "-etcd-", "-"])
    async def test_deleted_workloads_are_recreated_on_their_directories(
        self, api: ApiInMemory, operator: ClusterReconciler, component: str
    ) -> None:
        before = workloads(api, "a")
        for name in before:
            if component in name:
                del api.objects["StatefulSet", "a", name]
        await operator.reconcile("b", "demo")
        assert "belongs to CurveCluster a/demo" in api.status("b", "demo")["message"]
        await operator.reconcile("a", "demo")
        assert sorted(workloads(api, "a")) == sorted(before)

    async def test_status_does_not_list_disks_that_cluster_never_used(
        self, api: ApiInMemory, operator: ClusterReconciler
    ) -> None:
        cluster = api.objects[names.KIND, "a", "demo"]
        cluster["metadata"]["annotations"] = {names.ANNOTATION_PAUSE: "true"}
        api.put({"kind": "Node", "metadata": {"name": "n3"}, "status": {}})
        await operator.reconcile("a", "demo")
        cluster = api.objects[names.KIND, "a", "demo"]
        assert {item["node"] for item in cluster["status"]["disks"]} == {"n0", "n1", "n2"}


@pytest.mark.parametrize("protected", [False, True], ids=["before-the-finalizer", "finalizer-taken-by-hand"])
@pytest.mark.parametrize("again", [False, True], ids=["gone", "made-again"])
async def test_nothing_is_created_for_resource_deleted_during_reconcile(
    api: ApiInMemory, monkeypatch: pytest.MonkeyPatch, protected: bool, again: bool
) -> None:
    """The objects have no owner reference, so they would never be garbage collected."""
    api.cluster("a", "demo", {"storage": DIRECTORY})
    if protected:
        api.objects[names.KIND, "a", "demo"]["metadata"]["finalizers"] = [names.FINALIZER]
    look = api.list_manifests

    def deleted(self: ApiInMemory, *arguments: Any, **_: Any) -> AsyncIterator[Manifest]:
        resource = self.objects.pop((names.KIND, "a", "demo"), None)
        if again and resource:
            resource["metadata"].update(uid="uid-2", creationTimestamp="2026-01-02T00:00:00Z")
            self.put(resource)
        return look(*arguments)

    monkeypatch.setattr(ApiInMemory, "list_manifests", deleted)
    operator = reconciler(api)
    await operator.reconcile("a", "demo")
    assert {kind for kind, _, _ in api.objects} <= {"Node", "Event", names.KIND}
    await operator.close()


async def test_nothing_is_created_before_finalizer_is_set(api: ApiInMemory, monkeypatch: pytest.MonkeyPatch) -> None:
    api.cluster("a", "demo", {"storage": DIRECTORY})
    patch = api.patch

    async def changed_meanwhile(*arguments: Any, **more: Any) -> dict[str, Any]:
        if "finalizers" in arguments[3].get("metadata", {}):
            raise Aborted("the object has been modified")
        return await patch(*arguments, **more)

    monkeypatch.setattr(api, "patch", changed_meanwhile)
    operator = reconciler(api)
    await operator.reconcile("a", "demo")
    assert {kind for kind, _, _ in api.objects} <= {"Node", "Event", names.KIND}
    monkeypatch.setattr(api, "patch", patch)
    await operator.reconcile("a", "demo")
    assert len(workloads(api, "a")) == 6
    await operator.close()


async def test_certificate_expiry_is_exported_until_cluster_is_gone(api: ApiInMemory) -> None:
    def expiry(role: str) -> Any:
        labels = {"curve_cluster": "a/demo", "role": role}
        return registry().get_sample_value("curve_certificate_expiry_timestamp_seconds", labels)

    api.cluster("a", "demo", {"storage": DIRECTORY})
    operator = reconciler(api)
    for _ in range(4):
        await operator.reconcile("a", "demo")
    assert operator.wall() < expiry("mds") < expiry("ca")
    assert operator.wall() < expiry("etcd") < expiry("etcd-ca")
    del api.objects[names.KIND, "a", "demo"]
    await operator.reconcile("a", "demo")
    assert expiry("ca") is None
