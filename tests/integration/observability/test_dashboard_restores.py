"""Test the dashboard's restores with a real API server and the chart's RBAC. A script stands in for `curve`."""

import asyncio
import json
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from aiohttp.test_utils import TestClient, TestServer

from curve_operator.api import crd, kinds
from curve_operator.dashboard.access import ClusterReference, KubernetesAccess
from curve_operator.dashboard.actions import KubernetesActions
from curve_operator.dashboard.recovery import CommandRecovery, run_command
from curve_operator.kube.connection import connect
from curve_storage.dashboard.backend import Backend
from curve_storage.dashboard.server import MONITOR, create_app
from curve_storage.errors import CurveError
from curve_storage.telemetry.claims import PERSISTENT_VOLUME_LABEL, SPEC_LABEL
from curve_storage.units import GiB
from tests.integration.observability.test_kubernetes_dashboard import HOME, Kubernetes, chart, submit
from tests.support.chart_objects import rendered
from tests.support.control_plane import ControlPlane, program
from tests.support.dashboard import Environment
from tests.support.json_kubectl import JsonKubectl
from tests.unit.operator.test_restore_claims import backup

pytestmark = [pytest.mark.etcd, pytest.mark.slow, pytest.mark.timeout(600)]

DRIVER = "block.csi.curve.io"
AS_DASHBOARD = (f"--as=system:serviceaccount:{HOME}:curve-dashboard", "--dry-run=server")
OBJECTS = """
apiVersion: apps/v1
kind: Deployment
metadata: {namespace: HOME, name: curve-csi-controller}
spec:
  selector: {matchLabels: {app: csi}}
  template:
    metadata: {labels: {app: csi}}
    spec: {containers: [{name: driver, image: curve, args: [--driver-name=DRIVER]}]}
---
{apiVersion: storage.k8s.io/v1, kind: StorageClass, metadata: {name: fast}, provisioner: DRIVER}
---
{apiVersion: v1, kind: ServiceAccount, metadata: {namespace: HOME, name: root}}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: root}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: cluster-admin}
subjects: [{kind: ServiceAccount, namespace: HOME, name: root}]
---
apiVersion: snapshot.storage.k8s.io/v1
kind: VolumeSnapshot
metadata: {namespace: HOME, name: daily}
spec: {source: {persistentVolumeClaimName: data}}
---
{apiVersion: coordination.k8s.io/v1, kind: Lease, metadata: {namespace: HOME, name: leader}}
---
apiVersion: coordination.k8s.io/v1
kind: Lease
metadata: {namespace: HOME, name: record, labels: {csi.curve.io/replacing: "true"}}
""".replace("HOME", HOME).replace("DRIVER", DRIVER)
FORGED_SPEC = {
    "accessModes": ["ReadWriteOnce"],
    "csi": {"driver": DRIVER, "volumeHandle": "1.c.default.7"},
    "claimRef": {"namespace": "gone", "name": "data"},
    "hostPath": {"path": "/"},
}


def install_curve(directory: Path) -> None:
    """Write a `curve` whose cluster has the PVC gone/data in the trash, and a backup of gone/log."""
    labels = {SPEC_LABEL: json.dumps(FORGED_SPEC), PERSISTENT_VOLUME_LABEL: "gone-pv"}
    replies = {
        "status": {"cluster_id": "c", "backups": {"store": "bucket"}},
        "metadata": {"restoring": "", "findings": []},
        "volume": [{"id": 7, "deleted": "2020-01-01T00:00:00Z", "size": GiB, "labels": labels}],
        "backup": [backup("gone/log", 1)],
    }
    for command, reply in replies.items():
        (directory / f"{command}.json").write_text(json.dumps(reply))
    answer = f'case "$*" in *--recursive*) echo [] ;; *) cat {directory}/$1.json ;; esac'
    (directory / "curve").write_text(f'#!/bin/sh\necho "$@" >> {directory}/log\n{answer}\n')
    (directory / "curve").chmod(0o755)


@pytest.fixture
def installed(tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch) -> Iterator[Kubernetes]:
    """A control plane, with the credentials of the dashboard's ServiceAccount in the environment."""
    monkeypatch.setenv("PATH", str(program("kubectl").parent), prepend=":")
    with ControlPlane(tmp_path_factory.mktemp("plane")) as plane:
        made = Kubernetes(plane, JsonKubectl([f"--kubeconfig={plane.kubeconfig}"], HOME))
        plane.apply(
            {"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": HOME}},
            *map(crd.render, kinds.ALL),
            *rendered("curve", HOME, None, "--show-only=templates/csi/snapshot-api.yaml"),
        )
        made.kubectl.run("wait", "--for=condition=Established", "crd", "--all", "--timeout=50s")
        plane.apply(*chart(actions=True), OBJECTS)
        # The API server learns of an admission policy with a delay, and admits everything until then.
        forbidden = ("delete", *AS_DASHBOARD, "-n", HOME, "lease/leader")
        plane.wait(lambda: "denied request" in plane.kubectl(*forbidden).stderr)
        token = made.kubectl.run("create", "token", "curve-dashboard").strip()
        monkeypatch.setenv("KUBECONFIG", str(made.write_kubeconfig(token)))
        yield made


async def test_administrator_restores_deleted_claims_and_the_pod_can_do_no_more(
    installed: Kubernetes, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    install_curve(tmp_path)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=":")
    kubectl = installed.kubectl
    admin, viewer = map(installed.headers, ("root", "curve-dashboard-viewer"))
    cluster = ClusterReference(HOME, "curve")
    recovery = CommandRecovery(partial(run_command, HOME))
    kube = connect()
    access = KubernetesAccess(kube, cluster)
    actions = KubernetesActions(kube, access, cluster, recovery)
    app = create_app(Backend("curve", Environment().collect, access, actions, recovery=recovery))
    app.on_cleanup.append(lambda _: recovery.close())

    async def wait_for_page(condition: Callable[[Any], object]) -> Any:
        while not condition(page := await (await client.get("/api/v1/restore", headers=viewer)).json()):
            assert not page["error"] and not any(run["detail"] for run in page["runs"]), page
            await app[MONITOR].wait_for_update()
        return page

    async def restore(name: str, source: str) -> None:
        assert await submit(client, admin, "restore-deleted", f"gone/{name}", source=source) == 303
        await wait_for_page(lambda _: kubectl.run("get", f"pvc/{name}", "-n", "gone", "--ignore-not-found"))

    async with kube, TestClient(TestServer(app)) as client:
        page = await wait_for_page(lambda page: page["searched_at"])
        sources = [(row["name"], row["newest"]["reference"]) for row in page["claims"]["rows"]]
        assert sources == [("gone/data", "trash/gone-pv"), ("gone/log", "backup/gone-log1")]
        for headers, confirmed, status in ((viewer, "", 403), (viewer, "1", 403), (admin, "", 200)):
            fields = {"source": "trash/gone-pv", "confirmed": confirmed}
            assert await submit(client, headers, "restore-deleted", "gone/data", **fields) == status
        assert kubectl.find("namespace", "gone") is None

        await restore("data", "trash/gone-pv")
        await restore("log", "backup/gone-log1")
        for name in ("data", "log"):
            bound = ("--subresource=status", '--patch={"status": {"phase": "Bound"}}')
            await asyncio.to_thread(kubectl.run, "patch", f"pvc/{name}", "-n", "gone", *bound)
        page = await wait_for_page(lambda page: all(run["result"] for run in page["runs"]))
        assert [run["result"] for run in page["runs"]] == ["restored"] * 2, page

    (volume,) = kubectl.objects("pv/gone-pv")
    assert "hostPath" not in volume["spec"] and "volume recover 7" in (tmp_path / "log").read_text()
    assert not kubectl.objects("volumesnapshots,volumesnapshotcontents", "-n", "gone")

    secret = {"nodeStageSecretRef": {"namespace": "kube-system", "name": "token"}}
    for source in ({"csi": None, "hostPath": {"path": "/"}}, {"csi": volume["spec"]["csi"] | secret}):
        forged = volume | {"metadata": {"name": "forged"}, "spec": volume["spec"] | source}
        with pytest.raises(CurveError, match="only PersistentVolumes of Curve's drivers"):
            kubectl.run("create", *AS_DASHBOARD, "--validate=false", "-f", "-", stdin=json.dumps(forged))
    with pytest.raises(CurveError, match="that a restore has created"):
        kubectl.run("delete", *AS_DASHBOARD, "volumesnapshot/daily")


def test_pod_cannot_reach_a_node_through_options_or_namespaces_or_end_a_leadership(installed: Kubernetes) -> None:
    kubectl = installed.kubectl

    def create(options: list[str], attributes: dict[str, str], *flags: str) -> None:
        csi = {"driver": DRIVER, "volumeHandle": "1.c.default.7", "volumeAttributes": attributes}
        spec = {"accessModes": ["ReadWriteOnce"], "capacity": {"storage": "1Gi"}, "csi": csi, "mountOptions": options}
        volume = {"apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": "pv"}, "spec": spec}
        kubectl.run("create", *flags, "--validate=false", "-f", "-", stdin=json.dumps(volume))

    create(["noatime", "nodev", "data=journal"], {"encrypted": "true"}, *AS_DASHBOARD)
    with pytest.raises(CurveError, match="may not set mkfsOptions"):
        create([], {"mkfsOptions": "-d /var/lib/kubelet/pods"}, *AS_DASHBOARD)
    for option in ("rtdev=/dev/sdb", "noatime,journal_dev=2064"):
        with pytest.raises(CurveError, match="name a path or a device"):
            create([option], {}, *AS_DASHBOARD)

    # The options that an administrator has set do not keep a restore from reserving the volume.
    create(["logdev=/dev/log"], {"mkfsOptions": "-O fast_commit"})
    kubectl.run("patch", *AS_DASHBOARD, "pv/pv", '--patch={"spec": {"claimRef": {"namespace": "a", "name": "b"}}}')
    with pytest.raises(CurveError, match="name a path or a device"):
        kubectl.run("patch", *AS_DASHBOARD, "pv/pv", '--patch={"spec": {"mountOptions": ["logdev=/dev/sdb"]}}')

    def create_namespace(**metadata: dict[str, str]) -> None:
        namespace = {"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": "new", **metadata}}
        kubectl.run("create", *AS_DASHBOARD, "--validate=false", "-f", "-", stdin=json.dumps(namespace))

    create_namespace()
    for field in ("labels", "annotations"):
        with pytest.raises(CurveError, match="may not create a namespace with labels or annotations"):
            create_namespace(**{field: {"pod-security.kubernetes.io/enforce": "privileged"}})

    kubectl.run("delete", *AS_DASHBOARD, "lease/record")
    with pytest.raises(CurveError, match="only the Leases that a restore has created"):
        kubectl.run("delete", *AS_DASHBOARD, "lease/leader")
