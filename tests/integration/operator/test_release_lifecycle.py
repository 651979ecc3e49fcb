"""Test the `curve` chart and its uninstall guard on a real API server.

The control plane has no kubelet, so the tests run each hook Job's command themselves, with the Job's service account.
"""

import json
import os
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
import yaml

from curve_operator import names
from tests.support.chart_objects import CHART, only
from tests.support.control_plane import ControlPlane, program
from tests.support.waiting import WaitTimeout

pytestmark = [
    pytest.mark.etcd,
    pytest.mark.timeout(300),
    pytest.mark.slow,
]
REGISTRY = "--set=image.registry=registry.example.com"
WHOLE = ("curve", CHART, REGISTRY)
CLASSES = {"curve-block", "curve-block-xfs", "curve-fs"}
SNAPSHOT_CLASSES = "volumesnapshotclasses,volumegroupsnapshotclasses"


@pytest.fixture(scope="module")
def kubernetes(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ControlPlane]:
    """Run a separate control plane, which has no CRDs until the chart installs them."""
    with ControlPlane(tmp_path_factory.mktemp("release-plane")) as plane:
        plane.apply({"apiVersion": "v1", "kind": "Node", "metadata": {"name": "n0"}})
        yield plane


def until(what: str, done: Callable[[], Any]) -> None:
    deadline = time.monotonic() + 60
    while not done():
        if time.monotonic() >= deadline:
            raise WaitTimeout(f"never: {what}")
        time.sleep(0.3)


class Namespace:
    """A namespace in which a test runs Helm, kubectl and the operator's commands."""

    def __init__(self, plane: ControlPlane, name: str, directory: Path) -> None:
        self.plane = plane
        self.name = name
        self.directory = directory
        plane.apply({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": name}})

    def kubectl(self, *arguments: str) -> str:
        done = self.plane.kubectl(f"--namespace={self.name}", *arguments)
        assert done.returncode == 0, done.stderr
        return done.stdout

    def names(self, kinds: str) -> set[str]:
        return set(self.kubectl("get", kinds, "--output=jsonpath={.items[*].metadata.name}").split())

    def set_status(self, target: str, **status: Any) -> None:
        self.kubectl(
            "patch", target, "--subresource=status", "--type=merge", f"--patch={json.dumps({'status': status})}"
        )

    def start_operator(self, account: str, *arguments: str) -> subprocess.Popen[bytes]:
        """Start `curve-operator` with the permissions of a service account."""
        config = yaml.safe_load(self.plane.kubeconfig.read_text())
        config["users"][0]["user"] = {"token": self.kubectl("create", "token", account).strip()}
        (self.directory / account).write_text(json.dumps(config))
        environment = {**os.environ, "KUBECONFIG": str(self.directory / account)}
        return subprocess.Popen([sys.executable, "-m", "curve_operator.main", *arguments], env=environment)

    def helm(self, *arguments: Any, job: str = "") -> str:
        """Run Helm, and the hook Job `job` when it appears. Return Helm's error output, or "" on success."""
        command = [program("helm"), f"--kubeconfig={self.plane.kubeconfig}", f"--namespace={self.name}", *arguments]
        with subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE, text=True) as process:
            try:
                if job:
                    until(f"the Job {job} exists", lambda: process.poll() is not None or job in self.names("jobs"))
                    assert process.poll() is None, process.communicate()[1]
                    self._run_job(job)
                errors = process.communicate(timeout=60)[1]
            finally:
                process.kill()
        return errors if process.returncode else ""

    def run_job_command(self, name: str) -> int:
        """Run a Job's command with its service account, and return the exit status."""
        pod = json.loads(self.kubectl("get", "job", name, "--output=json"))["spec"]["template"]["spec"]
        (container,) = pod["containers"]
        with self.start_operator(pod["serviceAccountName"], *container["command"][1:], *container["args"]) as process:
            try:
                return process.wait(90)
            finally:
                process.kill()

    def _run_job(self, name: str) -> None:
        assert self.run_job_command(name) == 0
        now = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime())
        conditions = [{"type": each, "status": "True"} for each in ("SuccessCriteriaMet", "Complete")]
        self.set_status(f"job/{name}", startTime=now, completionTime=now, succeeded=1, conditions=conditions)

    def uninstall_job(self, release: str) -> list[dict[str, Any]]:
        """Return the uninstall Job of an installed release, with its service account and permissions."""
        command = [program("helm"), f"--kubeconfig={self.plane.kubeconfig}", f"--namespace={self.name}"]
        hooks = yaml.safe_load_all(subprocess.check_output([*command, "get", "hooks", release]))
        return [each for each in hooks if each and each["metadata"]["name"] == "curve-delete-cluster"]

    def await_guard(self, guard: str, text: str) -> None:
        """Wait until the API server refuses to delete a guard with `text`, or allows it if `text` is empty."""

        def as_expected() -> bool:
            said = self.plane.kubectl("delete", "configmap", guard, "-n", self.name, "--dry-run=server").stderr
            return text in said if text else not said

        until(f"the guard {guard} answers {text!r}", as_expected)

    def release_status(self, release: str) -> str:
        query = "--output=jsonpath={.items[-1].metadata.labels.status}"
        return self.kubectl("get", "secrets", f"--selector=owner=helm,name={release}", query)

    def bind_volume(self, driver: str) -> None:
        spec = {
            "accessModes": ["ReadWriteOnce"],
            "capacity": {"storage": "1Gi"},
            "csi": {"driver": driver, "volumeHandle": "handle"},
            "claimRef": {"namespace": "shop", "name": "orders"},
        }
        self.plane.apply(
            {"apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": self.name}, "spec": spec}
        )
        self.set_status(f"pv/{self.name}", phase="Bound")


def test_one_release_is_installed_upgraded_guarded_and_uninstalled(kubernetes: ControlPlane, tmp_path: Path) -> None:
    site = Namespace(kubernetes, "whole", tmp_path)
    assert not site.names("crds")
    assert site.helm("install", *WHOLE) == ""
    assert site.names("storageclasses") == CLASSES
    assert site.names("curveclusters,curvefilesystems") == {"curve", "shared"}
    assert site.names(SNAPSHOT_CLASSES) == {
        f"curve-{suffix}" for suffix in ("snapshot", "backup", "fs-snapshot", "fs-backup", "group")
    }

    # An upgrade restores a field that an older CRD lacks.
    field = "/spec/versions/0/schema/openAPIV3Schema/properties/status/properties/lastBackup"
    definition = f"crd/{names.PLURAL}.{names.GROUP}"
    site.kubectl("patch", definition, "--type=json", f"--patch={json.dumps([{'op': 'remove', 'path': field}])}")
    assert site.helm("upgrade", *WHOLE, job="curve-apply-crds") == ""
    assert '"lastBackup"' in site.kubectl("get", definition, "--output=json")

    # One upgrade replaces the image of every workload, and one rollback restores it.
    def images() -> set[str]:
        query = "--output=jsonpath={.items[*].spec.template.spec.containers[*].image}"
        return {each for each in site.kubectl("get", "deployments,daemonsets", query).split() if "/curve:" in each}

    installed = images()
    assert site.helm("upgrade", *WHOLE, "--set=image.tag=next", job="curve-apply-crds") == ""
    assert images() == {"registry.example.com/curve:next"}
    assert site.helm("rollback", "curve") == "" and images() == installed

    # The uninstall Job deletes nothing if something other than `helm uninstall` creates it.
    hooks = tmp_path / "hooks.yaml"
    hooks.write_text(yaml.safe_dump_all(site.uninstall_job("curve")))
    site.kubectl("apply", f"--filename={hooks}")
    status = site.run_job_command("curve-delete-cluster")
    assert (status, site.names("curveclusters,curvefilesystems")) == (1, {"curve", "shared"})
    site.kubectl("delete", f"--filename={hooks}")

    everything = "storageclasses,csidrivers,daemonsets,deployments,configmaps,curveclusters,curvefilesystems"
    everything += f",{SNAPSHOT_CLASSES}"
    before = site.names(everything)
    assert {"curve-snapshot-controller", "curve-snapshot"} <= before
    site.bind_volume("fs.csi.curve.io")
    site.await_guard("curve-uninstall-guard", "shop/orders")
    assert "cannot uninstall curve: PVC shop/orders uses the driver fs.csi.curve.io" in site.helm("uninstall", "curve")
    site.set_status("curvefilesystem/shared", inUse="1 PersistentVolume(s) use the file system")
    site.kubectl("annotate", "curvecluster/curve", f"{names.ANNOTATION_OPERATOR}=whole/curve-operator")
    for setting, refusal in (
        ("cluster.filesystem.enabled=false", "cannot disable the file system shared: 1 PersistentVolume(s)"),
        ("csi.drivers.fs=false", "cannot remove the driver fs.csi.curve.io: PVC shop/orders"),
        ("csi.enabled=false", "would delete the DaemonSet curve-keeper"),
        ("csi.dataDir=/srv/curve", "csi.dataDir cannot change from /var/lib/curve"),
        ("cluster.enabled=false", "would delete the CurveCluster curve"),
        ("cluster.name=other", "cluster.name cannot change from curve"),
        ("operator.enabled=false", "would leave the CurveCluster whole/curve without its operator"),
    ):
        assert refusal in site.helm("upgrade", *WHOLE, f"--set={setting}")
    assert (site.names(everything), site.release_status("curve")) == (before, "deployed")

    site.set_status("pv/whole", phase="Released")
    site.set_status("curvefilesystem/shared", inUse="")
    site.await_guard("curve-uninstall-guard", "")
    options = ("--namespace=whole", "--lease-namespace=whole", "--http=127.0.0.1:0", "--image=curve:1")
    with site.start_operator("curve-operator", *options) as operator:
        try:
            query = ("get", "curvecluster/curve", "--output=jsonpath={.metadata.finalizers}")
            until("the cluster has a finalizer", lambda: site.kubectl(*query))
            assert site.helm("uninstall", "curve", job="curve-delete-cluster") == ""
        finally:
            operator.kill()
    assert site.names(f"{everything},statefulsets,jobs,roles,validatingadmissionpolicies") == set()
    assert site.helm("install", *WHOLE) == "", "the CRDs that the hook applied conflict with a new installation"
    assert site.helm("uninstall", "curve", "--no-hooks") == ""


def test_cluster_release_with_volumes_is_uninstalled_only_after_confirmation(
    kubernetes: ControlPlane, tmp_path: Path
) -> None:
    site = Namespace(kubernetes, "cluster", tmp_path)
    site.kubectl("apply", "--server-side", f"--filename={CHART / 'crds'}")
    site.kubectl("wait", "--for=condition=Established", "crd", "--all")
    assert site.helm("install", "cluster", CHART, only("cluster")) == ""
    site.set_status("curvecluster/curve", volumes=3, storeVolumes=1, deletionBlockers="/a, /b")
    site.await_guard("cluster-uninstall-guard", "2 volume(s)")
    refusal = site.helm("uninstall", "cluster")
    assert "cannot uninstall cluster: CurveCluster curve has 2 volume(s)" in refusal and "(/a, /b)" in refusal
    assert site.names("storageclasses") == CLASSES

    # The release can still be upgraded. Adding a device keeps the default directory, which holds data.
    upgrade = ("upgrade", "cluster", CHART, only("cluster"), "--set=cluster.spec.storage.devices[0].name=/dev/sdb")
    directories = ("get", "curvecluster/curve", "--output=jsonpath={.spec.storage.directories}")
    for _ in range(2):
        assert site.helm(*upgrade) == ""
        assert json.loads(site.kubectl(*directories)) == [{"percentage": 50}]
    assert site.helm(*upgrade, "--set=cluster.spec.storage.directories=null") == site.kubectl(*directories) == ""

    # If only the listed nodes have disks, an upgrade does not give the other nodes the default directory.
    selected = {"nodeSelector": {}, "nodes": [{"name": "n0", "devices": [{"name": "/dev/sdb"}]}]}
    for given in (None, []):
        values = json.dumps({**selected, "directories": given})
        (tmp_path / "values.json").write_text(f'{{"cluster": {{"spec": {{"storage": {values}}}}}}}')
        assert site.helm(*upgrade[:4], f"--values={tmp_path / 'values.json'}") == site.kubectl(*directories) == ""

    # Disabling the file system removes the metaservers only until their pool exists.
    without_files = (*upgrade, "--set=cluster.filesystem.enabled=false")
    metaserver = ("get", "curvecluster/curve", "--output=jsonpath={.spec.metaserver}")
    assert site.helm(*without_files) == site.kubectl(*metaserver) == ""
    assert site.helm(*upgrade) == ""
    site.set_status("curvecluster/curve", metaPoolCreated=True)
    assert site.helm(*without_files) == ""
    assert site.kubectl(*metaserver) and not site.names("curvefilesystems")

    site.kubectl(*refusal.rpartition("kubectl ")[2].split())
    site.await_guard("cluster-uninstall-guard", "")
    assert site.helm("uninstall", "cluster") == ""
    assert not site.names("storageclasses,curveclusters,configmaps")


def test_operator_is_not_removed_while_it_manages_the_cluster_of_another_release(
    kubernetes: ControlPlane, tmp_path: Path
) -> None:
    site, team = (Namespace(kubernetes, name, tmp_path) for name in ("operator", "team"))
    operator = ("operator", CHART, REGISTRY, only("operator"), "--set=operator.watchNamespaces={team}")
    assert site.helm("install", *operator) == ""
    for place in (team, site):
        cluster = ("upgrade", "--install", "cluster", CHART, only("cluster"))
        annotate = ("annotate", "--overwrite", "curvecluster/curve")
        assert place.helm(*cluster) == ""
        place.kubectl(*annotate, f"{names.ANNOTATION_OPERATOR}=operator/curve-operator")
        assert place.helm(*cluster) == "", "a release that never had the operator can be upgraded"

        managed = f"CurveCluster {place.name}/curve"
        site.await_guard("operator-uninstall-guard", managed)
        assert f"its operator manages {managed}" in site.helm("uninstall", "operator")
        assert f"would leave the {managed}" in site.helm("upgrade", *operator, "--set=operator.enabled=false")

        place.kubectl(*annotate, f"{names.ANNOTATION_OPERATOR}=operator-two/curve-operator")
        site.await_guard("operator-uninstall-guard", "")
        assert site.helm("upgrade", *operator, "--set=operator.enabled=false", "--dry-run=server") == ""
        assert place.helm("uninstall", "cluster") == ""
    assert site.helm("uninstall", "operator") == ""
    assert not site.names("deployments,configmaps,validatingadmissionpolicies")


def test_csi_release_with_bound_volume_can_be_rolled_back_but_not_uninstalled(
    kubernetes: ControlPlane, tmp_path: Path
) -> None:
    site = Namespace(kubernetes, "drivers", tmp_path)
    drivers = ("csi", CHART, only("csi"), REGISTRY)
    assert site.helm("install", *drivers, "--set=deletionProtection.enabled=false") == ""
    site.bind_volume("block.csi.curve.io")
    assert site.helm("upgrade", *drivers) == ""
    site.await_guard("csi-uninstall-guard", "shop/orders")
    assert site.helm("rollback", "csi", "1") == ""
    assert site.helm("upgrade", *drivers) == ""
    site.await_guard("csi-uninstall-guard", "shop/orders")
    refusal = site.helm("uninstall", "csi")
    assert "PVC shop/orders uses the driver block.csi.curve.io" in refusal
    assert "curve-keeper" in site.names("daemonsets") and site.release_status("csi") == "deployed"
    site.kubectl(*refusal.rpartition("kubectl ")[2].split())
    assert site.helm("uninstall", "csi") == ""
    assert not site.names("daemonsets,configmaps")


def test_rollback_to_another_data_directory_is_refused(kubernetes: ControlPlane, tmp_path: Path) -> None:
    site = Namespace(kubernetes, "moved", tmp_path)
    drivers = ("upgrade", "--install", "csi", CHART, only("csi"), REGISTRY, "--set=csi.driverName=moved.example")
    assert site.helm(*drivers, "--set=csi.dataDir=/srv/old") == ""
    site.kubectl("delete", "daemonset", "curve-keeper", "curve-volumehost")
    for level in ("info", "debug"):
        assert site.helm(*drivers, "--set=csi.dataDir=/srv/new", f"--set=csi.logLevel={level}") == ""
    probe = ("create", "configmap", "curve-rollback-guard", "--from-literal=dataDir=/srv/old", "--dry-run=server")
    until("the policy is current", lambda: "csi 3" in kubernetes.kubectl(*probe, "--namespace=moved").stderr)

    refusal = site.helm("rollback", "csi", "1")
    assert "csi.dataDir would change from /srv/new" in refusal
    assert "/srv/old" not in site.kubectl("get", "daemonsets,configmaps", "--output=json")
    assert site.helm(*refusal.split("`")[1].split()[1:]) == ""
    assert site.release_status("csi") == "deployed"
    assert site.helm("rollback", "csi", "2") == ""
    assert site.helm("uninstall", "csi") == ""


def test_snapshot_controller_is_installed_once_and_leaves_foreign_crds_alone(
    kubernetes: ControlPlane, tmp_path: Path
) -> None:
    first, second = (Namespace(kubernetes, name, tmp_path) for name in ("one", "two"))
    own = "--selector=app.kubernetes.io/name=curve-csi"

    def runs_controller(site: Namespace, mode: str = "auto") -> bool:
        values = (
            f"--set=image.registry=r.example,csi.driverName={site.name}.example,csi.snapshots.controller.install={mode}"
        )
        assert site.helm("upgrade", "--install", "csi", CHART, only("csi"), values) == ""
        return "curve-snapshot-controller" in site.names("deployments")

    first.kubectl("delete", "crd", own)
    assert not runs_controller(first, "never") and not first.kubectl("get", "crd", own)
    assert runs_controller(first) and not runs_controller(second)
    assert {"one.example-group", "two.example-group"} <= first.names(SNAPSHOT_CLASSES)
    first.kubectl("annotate", "crd", own, "helm.sh/resource-policy-")
    installed = first.names("crds")
    assert first.helm("rollback", "csi", "1") == ""
    assert first.helm("uninstall", "csi") == ""
    assert first.names("crds") == installed
    first.kubectl("create", "deployment", "tenants-snapshot-controller", "--image=none", "--replicas=0")
    # Applications that verify tokens commonly have this binding.
    first.kubectl(
        "create", "clusterrolebinding", "tenant", "--clusterrole=system:auth-delegator", "--serviceaccount=one:default"
    )
    assert runs_controller(second), "the CRDs that the first release left have no controller"
    first.kubectl("delete", "clusterrolebinding", "tenant")
    first.kubectl("delete", "deployment", "tenants-snapshot-controller")
    assert second.helm("uninstall", "csi") == ""

    # A platform provides the CRDs, but not those for groups.
    definitions = [f"crd/volumesnapshot{each}.snapshot.storage.k8s.io" for each in ("s", "classes", "contents")]
    first.kubectl("label", *definitions, "app.kubernetes.io/name-", "app.kubernetes.io/managed-by-")
    first.kubectl("delete", "crd", own)
    before = first.kubectl("get", *definitions, "--output=json")
    controller = ("get", "deployment/curve-csi-controller", "--output=json")
    assert not runs_controller(second) and "CSIVolumeGroupSnapshot=true" not in second.kubectl(*controller)
    assert "two.example-snapshot" in second.names("volumesnapshotclasses")
    assert runs_controller(second, "always") and "CSIVolumeGroupSnapshot=true" in second.kubectl(*controller)
    assert second.helm("uninstall", "csi") == ""
    assert first.kubectl("get", *definitions, "--output=json") == before
