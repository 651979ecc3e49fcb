"""Test `kubectl curve migrate` against a real API server, with its controllers for volumes and quotas.

The tests act as the provisioner and the kubelet. e2e/tests/test_migration.py copies real data.
"""

import json
import os
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from dataclasses import replace
from itertools import count
from pathlib import Path
from typing import Any

import pytest

from curve_kube.objects.meta import HELM_NAMESPACE, HELM_RELEASE
from curve_kubectl import recreate
from curve_kubectl.migrate.migrator import Migrator
from curve_kubectl.migrate.state import Request
from curve_kubectl.migrate.steps import Step
from curve_operator.names import MIGRATION_KEY
from curve_storage.errors import AlreadyExists, PermissionDenied
from testkit.installation.kubectl_plugin import Plugin
from tests.integration.csi.installation import CONTROLLERS
from tests.integration.fs.cluster import until as wait_until
from tests.integration.operator.test_kubectl_plugin import (
    DRIVER,
    STORAGE,
    SYSTEM,
    controller_deployment,
    driver_pod,
    item,
    set_status,
)
from tests.support.control_plane import ControlPlane, program
from tests.support.helm_release import ClaimRelease
from tests.support.json_kubectl import JsonKubectl
from tests.unit.operator.test_migration_plan import name_of, phase_of, policy_of

pytestmark = [pytest.mark.etcd, pytest.mark.timeout(600), pytest.mark.slow]
NUMBERS = count()
SPEC = {"accessModes": ["ReadWriteOnce"], "storageClassName": "other", "resources": {"requests": {"storage": "1Gi"}}}


@pytest.fixture(scope="module")
def kubernetes(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ControlPlane]:
    controllers = [*CONTROLLERS, "resourcequota-controller"]
    with ControlPlane(tmp_path_factory.mktemp("migrate"), controllers=controllers) as plane:
        plane.apply(
            item("Namespace", SYSTEM),
            item("ServiceAccount", f"{SYSTEM}/default"),
            item("StorageClass", "curve", STORAGE, provisioner=DRIVER, allowVolumeExpansion=True),
            item("StorageClass", "other", STORAGE, provisioner="example.com/other"),
            controller_deployment(),
        )
        yield plane


@pytest.fixture(autouse=True)
def nothing_left() -> None:
    """Replace the package's cleanup, because each test has its own namespace."""


class Tenant:
    """A restricted namespace whose quota is used up by the PVC `data`, which is bound to the volume `old`."""

    def __init__(self, plane: ControlPlane) -> None:
        self.plane = plane
        self.name = f"tenant-{next(NUMBERS)}"
        self.old = f"old-{self.name}"
        self.kubectl = JsonKubectl([f"--kubeconfig={plane.kubeconfig}"], self.name)
        self.system = JsonKubectl(self.kubectl.options, SYSTEM)
        self.plugin = Plugin(program("kubectl"), plane.kubeconfig, f"--namespace={self.name}")
        # Without a kubelet, only a pod that has no node can be deleted while it is pending.
        pod_spec = {"containers": driver_pod("any")["spec"]["containers"]}
        self.move = Request(self.name, "data", SYSTEM, to_class="curve", pod_spec=pod_spec)
        self.back = replace(self.move, to_class="", back_to=self.old)
        self.manifest = item("PersistentVolumeClaim", f"{self.name}/data", metadata={"labels": {"a": "b"}}, spec=SPEC)
        restricted = {"labels": {"pod-security.kubernetes.io/enforce": "restricted"}}
        plane.apply(item("Namespace", self.name, metadata=restricted), self.manifest)
        self._provision(self.claim(), self.old)
        plane.apply(item("ResourceQuota", f"{self.name}/limits", spec={"hard": {"requests.storage": "1Gi"}}))
        self.kubectl.run("wait", "pvc/data", "--for=jsonpath={.status.phase}=Bound")
        self.kubectl.run("wait", "quota/limits", r"--for=jsonpath={.status.used.requests\.storage}=1Gi")

    def claim(self) -> Any:
        return self.kubectl.find("pvc", "data")

    def _provision(self, claim: Any, name: str) -> None:
        spec = {key: claim["spec"][key] for key in ("accessModes", "storageClassName")} | {
            "capacity": claim["spec"]["resources"]["requests"],
            "claimRef": {key: claim["metadata"][key] for key in ("namespace", "name", "uid")},
            "csi": {"driver": DRIVER, "volumeHandle": name},
            "persistentVolumeReclaimPolicy": "Delete",
        }
        metadata = {"annotations": {"pv.kubernetes.io/provisioned-by": DRIVER}}
        volume = item("PersistentVolume", name, metadata=metadata, spec=spec)
        with suppress(AlreadyExists):
            self.kubectl.create(volume)

    def temporary(self) -> list[Any]:
        return self.system.objects("pvc,pods", f"--selector={MIGRATION_KEY}={self.move.key}")

    def serve(self) -> None:
        """Provision the new volume, and let the pod succeed once its PVCs are bound."""
        pending = [each for each in self.temporary() if phase_of(each) == "Pending"]
        for each in pending:
            if name_of(each).endswith("-target"):
                self._provision(each, f"new-{each['metadata']['uid']}")
        if len(pending) == 1 and name_of(pending[0]).endswith("-copy"):
            set_status(self.plane, {"phase": "Succeeded"}, "pod", "-n", SYSTEM, name_of(pending[0]))

    def take_steps(self, request: Request, until: Callable[[Step], object] = lambda step: False) -> Step:
        """Take each step as a new command, and return the last one, which is not taken."""
        steps = []

        def advance() -> bool:
            migrator = Migrator(self.kubectl, request, {DRIVER: False})
            steps.append(migrator.choose(migrator.observe()))
            if steps[-1].action == "done" or until(steps[-1]):
                return True
            migrator.take(steps[-1])
            if steps[-1].action == "wait":
                self.serve()
            return False

        wait_until(advance, 300)
        return steps[-1]

    def assert_uses(self, storage_class: str, policy: str) -> None:
        claim = self.claim()
        volume: Any = self.kubectl.find("pv", claim["spec"]["volumeName"])
        assert (phase_of(claim), claim["metadata"]["labels"]) == ("Bound", {"a": "b"})
        assert (volume["spec"]["storageClassName"], policy_of(volume)) == (storage_class, policy)
        assert volume["spec"]["claimRef"]["uid"] == claim["metadata"]["uid"]
        wait_until(lambda: not self.temporary(), 60)

    def assert_old_volume_is_retained(self) -> None:
        self.kubectl.run("wait", f"pv/{self.old}", "--for=jsonpath={.status.phase}=Released")
        volume: Any = self.kubectl.find("pv", self.old)
        assert (policy_of(volume), volume["spec"]["claimRef"]["name"]) == ("Retain", "data")


@pytest.fixture
def tenant(kubernetes: ControlPlane, monkeypatch: pytest.MonkeyPatch) -> Tenant:
    monkeypatch.setenv("PATH", f"{program('kubectl').parent}:{os.environ['PATH']}")
    return Tenant(kubernetes)


def creates_claim(step: Step) -> bool:
    return step.action == "create" and name_of(step.subject) == "data"


def deletes_claim(step: Step) -> bool:
    return step.action == "delete" and name_of(step.subject) == "data"


def await_free_quota(tenant: Tenant) -> None:
    tenant.kubectl.run("wait", "quota/limits", r"--for=jsonpath={.status.used.requests\.storage}=0")


def test_migration_survives_an_interruption_after_every_step_and_can_be_taken_back(tenant: Tenant) -> None:
    tenant.take_steps(tenant.move, until=creates_claim)
    await_free_quota(tenant)
    assert f"--back-to {tenant.old}" in tenant.take_steps(tenant.move).message
    tenant.assert_uses("curve", "Delete")
    tenant.assert_old_volume_is_retained()

    new = tenant.claim()["spec"]["volumeName"]
    assert f"--back-to {new}".encode() in tenant.plugin.run("migrate", "pvc/data", "--back-to", tenant.old).stdout
    tenant.assert_uses("other", "Retain")


def test_helm_manages_a_migrated_claim_although_the_command_was_interrupted_after_creating_it(
    tenant: Tenant, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    tenant.kubectl.run("delete", "quota/limits")
    helm = (f"{HELM_RELEASE}=app", f"{HELM_NAMESPACE}={tenant.name}")
    tenant.kubectl.run("annotate", "pvc/data", *helm)
    tenant.kubectl.run("label", "pvc/data", "app.kubernetes.io/managed-by=Helm")
    release = ClaimRelease(tenant.plane, tmp_path, tenant.name, data=SPEC)
    release.install()
    creation = tenant.take_steps(tenant.move, until=creates_claim)
    with monkeypatch.context() as patch:
        patch.setattr(recreate, "hand_over", lambda *_: None)
        Migrator(tenant.kubectl, tenant.move, {}).take(creation)
    tenant.take_steps(tenant.move)
    release.specs["data"] = SPEC | {"storageClassName": "curve"}
    release.assert_manages_its_claims()


def test_wait_for_the_new_volume_shows_only_warnings_that_need_attention(tenant: Tenant) -> None:
    def step_after_warning(name: str, message: str) -> Step:
        subject = {"kind": "Pod", "namespace": SYSTEM, "name": name_of(pod), "uid": pod["metadata"]["uid"]}
        tenant.plane.apply(item("Event", f"{SYSTEM}/{name}", type="Warning", message=message, involvedObject=subject))
        return tenant.take_steps(tenant.move, until=lambda step: True)

    tenant.take_steps(tenant.move, until=lambda step: step.action == "wait" and "new volume" in step.message)
    (pod,) = (each for each in tenant.temporary() if each["kind"] == "Pod")
    harmless = "0/3 nodes are available: pod has unbound immediate PersistentVolumeClaims."
    assert step_after_warning("provisioning", harmless).warning == ""
    assert step_after_warning("no-memory", "3 Insufficient memory").warning == "3 Insufficient memory"


def test_two_commands_at_once_make_one_copy(tenant: Tenant) -> None:
    with ThreadPoolExecutor() as pool:
        commands = [pool.submit(tenant.plugin.run, "migrate", "pvc/data", "--to-class=curve") for _ in range(2)]
        wait_until(lambda: tenant.serve() or all(each.done() for each in commands), 300)
    assert commands[0].result().stdout == commands[1].result().stdout
    assert commands[0].result().stdout.count(b"is retained") == 1
    tenant.assert_uses("curve", "Delete")
    tenant.assert_old_volume_is_retained()


def test_claim_that_a_controller_creates_first_gets_the_copy_and_survives_a_late_deletion(tenant: Tenant) -> None:
    deletion = tenant.take_steps(tenant.move, until=deletes_claim)
    tenant.take_steps(tenant.move, until=creates_claim)
    await_free_quota(tenant)
    tenant.plane.apply(tenant.manifest)
    Migrator(tenant.kubectl, tenant.move, {}).take(deletion)
    assert "deletionTimestamp" not in tenant.claim()["metadata"]
    assert b"with the class 'other'" in tenant.plugin.run("migrate", "pvc/data", "--to-class=curve").stdout
    tenant.assert_uses("curve", "Delete")


def test_cancelled_migration_leaves_the_same_claim_and_defeats_a_late_decision(tenant: Tenant) -> None:
    uid = tenant.claim()["metadata"]["uid"]
    decision = tenant.take_steps(tenant.move, until=lambda step: '"destination"' in str(step.patch))
    tenant.kubectl.run("wait", "pvc/data", "--for=jsonpath={.status.phase}=Lost")
    tenant.take_steps(tenant.back)
    Migrator(tenant.kubectl, tenant.move, {}).take(decision)
    assert tenant.claim()["metadata"]["uid"] == uid
    assert not tenant.kubectl.objects("pv", f"--selector={MIGRATION_KEY}={tenant.move.key}")
    tenant.assert_uses("other", "Delete")


def test_new_claim_keeps_only_the_owners_that_still_exist(tenant: Tenant) -> None:
    revision = item("ControllerRevision", f"{tenant.name}/kept", "apps/v1", revision=1, data={})
    replaced = item("ConfigMap", f"{tenant.name}/replaced")
    tenant.plane.apply(revision, replaced)
    owners = [
        {key: each[key] for key in ("apiVersion", "kind")} | {key: each["metadata"][key] for key in ("name", "uid")}
        for each in tenant.kubectl.objects("controllerrevision/kept", "configmap/replaced")
    ]
    unknown = {"apiVersion": "example.com/v1", "kind": "Removed", "name": "any", "uid": "1"}
    patch = {"metadata": {"ownerReferences": [*owners, unknown]}}
    tenant.kubectl.run("patch", "pvc/data", "--type=merge", f"--patch={json.dumps(patch)}")
    tenant.take_steps(tenant.move, until=creates_claim)
    tenant.kubectl.run("delete", "configmap/replaced")
    tenant.plane.apply(replaced)
    await_free_quota(tenant)
    tenant.take_steps(tenant.move)
    assert tenant.claim()["metadata"]["ownerReferences"] == owners[:1]


def test_existing_volume_that_kubernetes_chooses_as_the_target_is_retained(tenant: Tenant) -> None:
    creation = tenant.take_steps(tenant.move, until=lambda step: step.subject and "-target" in name_of(step.subject))
    spec = {
        "accessModes": ["ReadWriteOnce"],
        "capacity": {"storage": "1Gi"},
        "storageClassName": "curve",
        "csi": {"driver": DRIVER, "volumeHandle": "rescued"},
        "persistentVolumeReclaimPolicy": "Delete",
    }
    tenant.plane.apply(item("PersistentVolume", "rescued", spec=spec))
    tenant.kubectl.run("wait", "pv/rescued", "--for=jsonpath={.status.phase}=Available")
    Migrator(tenant.kubectl, tenant.move, {}).take(creation)
    assert "cannot copy to pv/rescued" in tenant.plugin.error("migrate", "pvc/data", "--to-class=curve", status=5)
    assert not any(name_of(each).endswith("-copy") for each in tenant.temporary())
    tenant.take_steps(tenant.back)
    tenant.assert_uses("other", "Delete")
    assert policy_of(tenant.kubectl.objects("pv", "rescued")[0]) == "Retain"


def test_command_that_makes_no_progress_says_how_to_cancel(tenant: Tenant) -> None:
    error = tenant.plugin.error("migrate", "pvc/data", "--to-class=curve", "--timeout=8", status=4)
    assert "no progress" in error and f"--back-to {tenant.old}" in error


def test_copy_waits_for_a_node_that_does_not_answer_until_it_is_out_of_service(tenant: Tenant) -> None:
    tenant.plane.apply(item("Node", "silent"))
    try:
        waiting = tenant.take_steps(tenant.move, until=lambda step: "node silent" in step.message)
        assert not any(name_of(each).endswith("-copy") for each in tenant.temporary())
        tenant.kubectl.run(*waiting.warning.partition("run: kubectl ")[2].split())
        tenant.take_steps(tenant.move, until=creates_claim)
    finally:
        tenant.kubectl.run("delete", "node/silent")


def test_user_who_may_not_ask_the_kubelets_is_not_told_to_power_off_a_node(tenant: Tenant) -> None:
    tenant.plane.apply(item("Node", "healthy"))
    try:
        tenant.take_steps(tenant.move, until=lambda step: "node healthy" in step.message)
        resources = "--resource=nodes,persistentvolumes,persistentvolumeclaims,pods,csidrivers"
        tenant.kubectl.run("create", "clusterrole", "reader", "--verb=get,list", resources)
        tenant.kubectl.run("create", "clusterrolebinding", "reader", "--clusterrole=reader", "--user=reader")
        migrator = Migrator(JsonKubectl([*tenant.kubectl.options, "--as=reader"], tenant.name), tenant.move, {})
        with pytest.raises(PermissionDenied, match=f"nodes/proxy.*--back-to {tenant.old}"):
            migrator.run(3)
    finally:
        tenant.kubectl.run("delete", "node/healthy")


def test_claim_that_admission_would_refuse_is_left_unchanged(tenant: Tenant) -> None:
    limits = [{"type": "PersistentVolumeClaim", "min": {"storage": "2Gi"}}]
    tenant.plane.apply(item("LimitRange", f"{tenant.name}/sizes", spec={"limits": limits}))
    error = tenant.plugin.error("migrate", "pvc/data", "--to-class=curve", status=6)
    assert "minimum storage usage" in error and "Nothing was changed" in error
    tenant.assert_uses("other", "Delete")


def test_first_pass_reads_through_a_second_volume_while_the_claim_stays_bound(tenant: Tenant) -> None:
    tenant.kubectl.run("label", "namespace", tenant.name, "pod-security.kubernetes.io/enforce-")
    volumes = [{"name": "data", "persistentVolumeClaim": {"claimName": "data"}}]
    pod = item("Pod", f"{tenant.name}/app", spec={**tenant.move.pod_spec, "volumes": volumes, "nodeName": "n1"})
    tenant.plane.apply(item("ServiceAccount", f"{tenant.name}/default"), pod)
    set_status(tenant.plane, {"phase": "Running"}, "pod", "-n", tenant.name, "app")
    creation = tenant.take_steps(tenant.move, until=lambda step: step.message == "creating the pod that copies")
    alias = creation.subject["spec"]["volumes"][0]["persistentVolumeClaim"]["claimName"]
    tenant.system.run("wait", f"pvc/{alias}", "--for=jsonpath={.status.phase}=Bound")
    assert tenant.kubectl.objects(f"pv/{alias}-volume")[0]["spec"]["csi"]["volumeHandle"] == tenant.old
    assert tenant.kubectl.objects(f"pv/{tenant.old}")[0]["spec"]["claimRef"]["uid"] == tenant.claim()["metadata"]["uid"]
    tenant.plugin.run("migrate", "pvc/data", "--cancel")
    tenant.assert_uses("other", "Delete")
    wait_until(lambda: not tenant.kubectl.objects("pv", f"--selector={MIGRATION_KEY}={tenant.move.key}"), 60)


@contextmanager
def running_application(tenant: Tenant, *, attaches: bool) -> Iterator[None]:
    """Run a pod with the PVC on the first of two nodes, whose kubelets do not answer."""
    tenant.kubectl.run("label", "namespace", tenant.name, "pod-security.kubernetes.io/enforce-")
    volumes = [{"name": "data", "persistentVolumeClaim": {"claimName": "data"}}]
    pod = item("Pod", f"{tenant.name}/app", spec={**tenant.move.pod_spec, "volumes": volumes, "nodeName": "n1"})
    driver = item("CSIDriver", DRIVER, STORAGE, spec={"attachRequired": attaches})
    tenant.plane.apply(item("ServiceAccount", f"{tenant.name}/default"), item("Node", "n1"), item("Node", "n2"), driver)
    try:
        tenant.plane.apply(pod)
        set_status(tenant.plane, {"phase": "Running"}, "pod", "-n", tenant.name, "app")
        yield
    finally:
        tenant.kubectl.run("delete", "node/n1", "node/n2", f"csidriver/{DRIVER}")


def test_kubelet_of_the_first_pass_is_asked_although_the_volume_is_attached(tenant: Tenant) -> None:
    with running_application(tenant, attaches=True):
        step = tenant.take_steps(tenant.move, until=lambda step: "the node" in step.message or "copies" in step.message)
    assert "node n1" in step.message and "its kubelet does not say" in step.warning


def test_device_that_two_nodes_could_mount_gets_no_first_pass(tenant: Tenant) -> None:
    with running_application(tenant, attaches=False):
        step = tenant.take_steps(tenant.move, until=lambda step: step.action != "patch")
    assert step.message == "waiting until these pods have been stopped and deleted: app" and not tenant.temporary()


def test_stateful_set_stays_stopped_for_the_copy_and_returns_to_its_deployment_tool(tenant: Tenant) -> None:
    def apply(replicas: int, policy: str, *options: str) -> None:
        manifest["spec"] |= {"replicas": replicas, "persistentVolumeClaimRetentionPolicy": {"whenScaled": policy}}
        command = ("apply", "--server-side", "--field-manager=tool", *options, "--filename=-")
        tenant.kubectl.run(*command, stdin=json.dumps(manifest))

    def read() -> tuple[int, str]:
        spec = tenant.kubectl.objects("statefulset/web")[0]["spec"]
        return spec["replicas"], spec["persistentVolumeClaimRetentionPolicy"]["whenScaled"]

    tenant.kubectl.run("label", "namespace", tenant.name, "pod-security.kubernetes.io/enforce-")
    spec = {**tenant.move.pod_spec, "volumes": [{"name": "data", "persistentVolumeClaim": {"claimName": "data"}}]}
    template = {"metadata": {"labels": {"a": "b"}}, "spec": spec}
    fields = {"selector": {"matchLabels": {"a": "b"}}, "template": template}
    manifest = item("StatefulSet", f"{tenant.name}/web", "apps/v1", spec=fields)
    # The pod comes first, because the StatefulSet's controller would create one without a node. It adopts this one.
    pod = item("Pod", f"{tenant.name}/web-0", metadata={"labels": {"a": "b"}}, spec=spec | {"nodeName": "n1"})
    tenant.plane.apply(item("ServiceAccount", f"{tenant.name}/default"), pod)
    apply(2, "Delete")
    wait_until(lambda: tenant.kubectl.objects("pod/web-0")[0]["metadata"].get("ownerReferences"), 60)

    command = ("migrate", "statefulset/web", "--to-class=curve")
    assert "whenScaled to Retain" in tenant.plugin.error(*command, "--timeout=1", status=5)
    assert read() == (2, "Delete")
    tenant.assert_uses("other", "Delete")
    apply(2, "Retain")
    assert "remains stopped" in tenant.plugin.error(*command, "--timeout=1", status=4)
    assert read() == (0, "Retain")
    tenant.plugin.run("migrate", "statefulset/web", "--cancel")
    assert read() == (2, "Retain")
    tenant.assert_uses("other", "Delete")

    with ThreadPoolExecutor() as pool:
        migration = pool.submit(tenant.plugin.run, *command)
        wait_until(lambda: read() == (0, "Retain"), 60)
        apply(2, "Delete", "--force-conflicts")
        wait_until(lambda: read() == (0, "Retain"), 60)
        tenant.kubectl.run("delete", "pod/web-0", "--force")
        wait_until(lambda: tenant.serve() or migration.done(), 300)
    migration.result()
    tenant.assert_uses("curve", "Delete")
    assert read() == (2, "Retain")
    apply(3, "Delete")
    assert b"is retained" in tenant.plugin.run(*command).stdout


def leave_label(tenant: Tenant) -> None:
    """Leave a StatefulSet with the label of an unfinished command, and scale it from one replica to two."""
    tenant.kubectl.run("label", "namespace", tenant.name, "pod-security.kubernetes.io/enforce-")
    volumes = [{"name": "data", "persistentVolumeClaim": {"claimName": "data"}}]
    # Without a kubelet, a pod that has a node takes for ever to terminate.
    pod_spec = {**tenant.move.pod_spec, "volumes": volumes, "nodeName": "n1"}
    spec = {
        "selector": {"matchLabels": {"a": "b"}},
        "template": {"metadata": {"labels": {"a": "b"}}, "spec": pod_spec},
        "podManagementPolicy": "Parallel",
    }
    stateful_set = item("StatefulSet", f"{tenant.name}/web", "apps/v1", spec=spec)
    tenant.plane.apply(item("ServiceAccount", f"{tenant.name}/default"), stateful_set)
    wait_until(lambda: tenant.kubectl.find("pod", "web-0"), 60)
    error = tenant.plugin.error("migrate", "statefulset/web", "--to-class=curve", "--timeout=1", status=4)
    assert "remains stopped" in error and f"--back-to {tenant.old}" in error
    tenant.take_steps(tenant.back)
    tenant.kubectl.run("scale", "statefulset/web", "--replicas=2")
    wait_until(lambda: tenant.kubectl.find("pod", "web-1"), 60)
    set_status(tenant.plane, {"phase": "Running"}, "pod", "-n", tenant.name, "web-1")


def test_label_of_an_unfinished_command_does_not_stop_an_application_that_runs_again(tenant: Tenant) -> None:
    leave_label(tenant)
    command = ("migrate", "statefulset/web")
    tenant.plugin.error(*command, "--to-class=missing", status=3)
    assert "stopping it" not in tenant.plugin.error(*command, "--to-class=curve", "--timeout=1", status=4)
    tenant.plugin.run(*command, "--cancel")
    (stateful_set,) = tenant.kubectl.objects("statefulset/web")
    assert MIGRATION_KEY not in stateful_set["metadata"].get("labels", {})
    assert stateful_set["spec"]["replicas"] == 2
    assert "deletionTimestamp" not in tenant.kubectl.objects("pod/web-1")[0]["metadata"]
