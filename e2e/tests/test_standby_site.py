"""A StatefulSet is drilled, failed over to a second Curve cluster and failed back, by the commands of the guide.

Both sites share the test cluster, so each kubeconfig context of the guide becomes a pair of namespaces.
"""

import json
import re
import shutil
import time
import uuid
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
import yaml

from curve_storage.telemetry.claims import NOT_PRIMARY
from e2e.tests.namespaces import Namespace
from e2e.tests.test_snapshots import await_backup_service, configure_backups
from testkit.docs.guides import Guides
from testkit.installation.helm_values import merged
from testkit.installation.install import CHART, CLUSTER, KEYS_SECRET, NAMESPACE, RELEASE, STORAGE_CLASS, Installation
from testkit.installation.kubectl_plugin import Plugin
from testkit.installation.workload import claim, stateful_set
from testkit.testcluster.cluster import KubeCluster
from testkit.testcluster.paths import REPOSITORY
from testkit.testcluster.s3_server import S3_KEYS

pytestmark = [pytest.mark.box, pytest.mark.slow, pytest.mark.timeout(3400)]


@dataclass(frozen=True)
class Site:
    """The namespaces of Curve and of the application at one site, and its StorageClass."""

    curve: str
    application: str
    storage_class: str


A = Site(NAMESPACE, "site-a", STORAGE_CLASS)
B = Site("team-a", "site-b", "team-a-block")
DRILL = "site-drill"
NAME = f"db-{uuid.uuid4().hex[:8]}"
"""The name of the replication. It is new in each run, so that nothing from an aborted run can pair with it."""
DIRECTORY = f"/var/lib/curve/{B.curve}"
"""Only /var/lib/curve is on the disk of a test node."""
CHECKSUM = "sha256sum /data/file /log/file"
WRITE = f"for d in /data /log; do head -c 4M /dev/urandom > $d/file; sync $d/file $d; done; {CHECKSUM}"


def standby_values(first: dict[str, Any], node: str) -> dict[str, Any]:
    """Return the example's values for a second cluster, reduced to one node, one disk and the block driver."""
    example = yaml.safe_load((REPOSITORY / "examples" / "second-cluster" / "curve.yaml").read_text())
    small = {"resources": {"requests": {"cpu": "30m"}}}
    placed = {"nodeSelector": {"kubernetes.io/hostname": node}, **small}
    spec = {
        "nodes": [node],
        "dataDir": f"{DIRECTORY}/daemons",
        "backup": first["cluster"]["spec"]["backup"],
        "encryption": first["cluster"]["spec"]["encryption"],
        "etcd": {**first["cluster"]["spec"]["etcd"], "count": 1, **small},
        "mds": {**first["cluster"]["spec"]["mds"], "count": 1, **small},
        "storage": {
            "nodes": [{"name": node}],
            "directories": [{"path": f"{DIRECTORY}/disk", "size": "3Gi"}],
            "pools": [{"name": "default", "replicas": 1, "copysets": 4}],
            **small,
        },
    }
    csi = {
        **first["csi"],
        "dataDir": f"{DIRECTORY}/node",
        "drivers": {"fs": False},
        "snapshots": {"enabled": False},
        "controller": {"replicas": 1},
        **dict.fromkeys(("node", "volumehost", "keeper"), placed),
    }
    cluster = {"spec": spec, "filesystem": {"enabled": False}}
    return dict(merged(example, {"image": first["image"], "cluster": cluster, "csi": csi}))


def remove_standby(box: KubeCluster) -> None:
    """Remove whatever this test or an aborted run of it has created. The operator must watch the second cluster."""
    for site in (A, B):
        Namespace(site.curve).kubectl("delete", "curvereplications", "--all")
    for name in (DRILL, B.application, A.application):
        Namespace(name).delete()
    second = Namespace(B.curve)
    if second.get("curveclusters")["items"]:
        second.kubectl(
            "patch", "curvecluster", CLUSTER, "--type=merge", '--patch={"spec":{"cleanupConfirm":"Confirm"}}'
        )
        second.kubectl("delete", "curvecluster", CLUSTER, "--timeout=5m", timeout=330)
    box.wait(
        "second release uninstalled", lambda: second.helm("uninstall", RELEASE, "--ignore-not-found") or True, 180, 2
    )
    box.wait("its pods gone", lambda: not box.get("pods", "-n", B.curve)["items"], 300, 2)
    shutil.rmtree(box.paths.cluster_dir / box.nodes()[-1].name / "curve" / B.curve, ignore_errors=True)


@pytest.fixture
def node(box: KubeCluster, installation: Installation, tmp_path: Path) -> Iterator[str]:
    """Install the second cluster as docs/how-to/multiple-clusters.md describes, and provide the name of its node."""
    second = Namespace(B.curve)
    name = box.nodes()[-1].name
    labels = {"pod-security.kubernetes.io/enforce": "privileged"}
    box.apply({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": B.curve, "labels": labels}})
    installation.values.setdefault("operator", {})["watchNamespaces"] = [B.curve]
    configure_backups(box, installation)
    try:
        remove_standby(box)
        second.add(
            {"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "volume-backups"}, "stringData": S3_KEYS}
        )
        keys = box.get("secret", KEYS_SECRET, "-n", A.curve)["data"]
        second.add({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": KEYS_SECRET}, "data": keys})
        values = tmp_path / "team-a.yaml"
        values.write_text(json.dumps(standby_values(installation.values, name)))
        second.helm("upgrade", "--install", RELEASE, CHART, "--skip-crds", "--values", values, "--wait=false")
        for condition in ("jsonpath={.status.health}=Healthy", "condition=BackedUp"):
            second.kubectl("wait", f"curvecluster/{CLUSTER}", f"--for={condition}", "--timeout=8m", timeout=510)
        for each in ("deployment/curve-csi-controller", "daemonset/curve-csi-node", "daemonset/curve-volumehost"):
            second.kubectl("rollout", "status", each, "--timeout=5m", timeout=330)
        await_backup_service(box)
        yield name
    finally:
        # pytest shows this only after a failure.
        print(box.kubectl("get", "curvereplications", "--all-namespaces", "--output=yaml"))
        print(box.kubectl("get", "curveclusters,pods,pvc", "--all-namespaces", "--output=wide"))
        print(box.kubectl("get", "events", "--all-namespaces", "--field-selector=type=Warning"))
        remove_standby(box)
        installation.values["operator"]["watchNamespaces"] = []
        installation.release()
        second.delete()


def adapt_guide(a: Site, b: Site) -> dict[str, str]:
    """Return the replacements, in order, with which the guide's contexts `a` and `b` mean these sites."""
    replacements = {"examples/standby-site/": "", "--timeout=24h": "--timeout=8m", "shop-drill": DRILL}
    for context, site in (("--context=a", a), ("--context=b", b)):
        replacements[f"curve {context}"] = f"curve --curve-namespace={site.curve}"
        replacements[f"{context} -n curve-system"] = f"-n {site.curve}"
        replacements[f"{context} -n shop"] = f"-n {site.application}"
        replacements[context] = ""
    return replacements | {"shop": NAME}


def write_examples(directory: Path) -> None:
    for file, site in (("primary.yaml", A), ("standby.yaml", B)):
        resource = yaml.safe_load((REPOSITORY / "examples" / "standby-site" / file).read_text())
        spec = {
            "claims": {"namespace": site.application},
            "intervalSeconds": 15,
            "storageClassName": site.storage_class,
        }
        changes = {"metadata": {"name": NAME, "namespace": site.curve}, "spec": spec}
        (directory / file).write_text(json.dumps(merged(resource, changes)))


def deploy(namespace: Namespace, site: Site, node: str) -> None:
    """Create the StatefulSet or scale it up again, and wait until its pod exists."""
    application = stateful_set("db", *(claim(name, storage_class=site.storage_class) for name in ("data", "log")))
    pod = {"spec": {"nodeSelector": {"kubernetes.io/hostname": node}}}
    namespace.add(merged(application, {"spec": {"replicas": 1, "template": pod}}))
    namespace.wait("pod created", lambda: namespace.get("pod", "db-0"), every=2)


def await_refusal(namespace: Namespace) -> None:
    namespace.wait("the standby refuses", lambda: NOT_PRIMARY in namespace.kubectl("get", "events"), 300, every=3)
    assert namespace.get("pod", "db-0")["status"]["phase"] == "Pending"


def await_point(standby: Site) -> None:
    curve = Namespace(standby.curve)
    now = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime())
    curve.wait("new point", lambda: curve.get("curvereplication", NAME)["status"].get("lastSyncTime", "") > now, 300, 3)


def test_stateful_set_is_drilled_fails_over_and_fails_back(box: KubeCluster, node: str, tmp_path: Path) -> None:
    guides = Guides(box.paths.bin / "kubectl", box.kubeconfig, tmp_path)
    a, b, drill = map(Namespace, (A.application, B.application, DRILL))
    write_examples(tmp_path)

    def follow(section: str, primary: Site = A, standby: Site = B) -> str:
        started = time.monotonic()
        output = guides.follow("standby-site", section, adapt_guide(primary, standby))
        print(f"{section}: {time.monotonic() - started:.0f} s\n{output}")
        return output

    a.create()
    b.create()
    deploy(a, A, box.nodes()[0].name)
    written = a.run("db-0", WRITE)
    follow("Set up")
    deploy(b, B, node)
    await_refusal(b)

    follow("Run a drill")
    deploy(drill, B, node)
    assert drill.run("db-0", CHECKSUM) == written
    drill.run("db-0", WRITE)
    written = a.run("db-0", WRITE)
    await_point(B)
    follow("End a drill")
    # This waits until its PersistentVolumes are gone.
    drill.delete()

    assert b.get("pod", "db-0")["status"]["phase"] == "Pending"
    follow("Fail over after a disaster")
    assert b.run("db-0", CHECKSUM) == written

    a.run("db-0", WRITE)
    diverged = re.findall(r"Diverged snapshot: (\S+)", follow("Bring the failed site back"))
    assert len(diverged) == 2
    await_point(A)
    plugin = Plugin(box.paths.bin / "kubectl", box.kubeconfig, f"--curve-namespace={A.curve}")
    plugin.run("snapshot", "delete", "--group", diverged[0])
    deploy(a, A, box.nodes()[0].name)
    await_refusal(a)

    written = b.run("db-0", WRITE)
    follow("Move without loss", B, A)
    assert a.run("db-0", CHECKSUM) == written
    await_point(B)
    follow("Stop replicating")
