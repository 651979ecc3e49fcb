"""Measure for how long `kubectl curve migrate` stops a StatefulSet that is being written to.

    python -m e2e.migration [--offline-revision REVISION]

This needs the cluster of `make up`. For a comparison, the option takes the plugin and the copier from a Git revision
that could copy only while the pods were stopped. e2e/tests/test_migration.py shares the other functions.
"""

import argparse
import json
import os
import secrets
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from itertools import pairwise
from pathlib import Path
from typing import Any

from curve_operator.names import MIGRATION_KEY
from e2e.tests.namespaces import Namespace
from testkit.installation.install import NAMESPACE, STORAGE_CLASS
from testkit.installation.workload import claim, pod
from testkit.testcluster.paths import REPOSITORY

OLD_CLASS = "node-directories"
_PLUGIN = (sys.executable, "-m", "curve_kubectl.main")
_PODS = ("web-0", "web-1", "web-2")
_WRITER = """
import mmap, os, pathlib, signal, time

os.chdir("/data")
stopped = []
signal.signal(signal.SIGTERM, lambda *_: stopped.append(True))
SIZE = 32 << 20
log, table, preserved = map(pathlib.Path, ("log", "table", "preserved"))
if not log.exists():
    table.write_bytes(bytes(SIZE))
    preserved.write_text("0".zfill(9))
    pathlib.Path("name-0").touch()
    log.touch()

def change(data, number):
    at = number % 50 * 150 * 4096 + number // 50 * 8
    data[at : at + 8] = number.to_bytes(8)

last = len(log.read_text().splitlines())
expected = bytearray(SIZE)
for number in range(1, last + 1):
    change(expected, number)
assert table.read_bytes() == expected and int(preserved.read_text()) == last, "a write is lost"
assert [each.name for each in pathlib.Path().glob("name-*")] == [f"name-{last}"], "a rename is lost"
with table.open("r+b") as file, mmap.mmap(file.fileno(), SIZE) as mapped, log.open("a") as lines:
    while not stopped:
        last += 1
        change(mapped, last)
        with preserved.open("r+") as text:
            text.write(str(last).zfill(9))
        os.utime(preserved, (1, 1))
        os.rename(f"name-{last - 1}", f"name-{last}")
        print(time.time(), file=lines, flush=True)
        os.fsync(lines.fileno())
        time.sleep(0.2)
"""
"""Changes a mapped file, a file whose size and mtime stay the same, and a name. It checks all three when it starts."""


@contextmanager
def tenant(name: str) -> Iterator[Namespace]:
    """Provide a namespace whose Pod Security level would not admit the pod that copies. Delete all its volumes."""
    namespace = Namespace(name)
    try:
        namespace.create()
        namespace.kubectl("label", "namespace", name, "pod-security.kubernetes.io/enforce=baseline")
        yield namespace
    finally:
        Namespace(NAMESPACE).kubectl("delete", "pods,pvc", f"--selector={MIGRATION_KEY}", "--wait=false")
        namespace.kubectl("delete", "namespace", name, "--timeout=5m", timeout=330)
        for volume in namespace.get("pv")["items"]:
            spec, volume_name = volume["spec"], volume["metadata"]["name"]
            is_own = spec.get("claimRef", {}).get("namespace") == name
            if spec.get("storageClassName") == OLD_CLASS or volume_name.endswith("-alias-volume"):
                namespace.kubectl("delete", "pv", volume_name, "--wait=false", "--ignore-not-found")
            elif is_own and spec["persistentVolumeReclaimPolicy"] == "Retain":
                deletion = '--patch={"spec": {"persistentVolumeReclaimPolicy": "Delete"}}'
                namespace.kubectl("patch", "pv", volume_name, deletion)
        namespace.delete()
        for node in namespace.nodes():
            for directory in namespace.node(node.name).data.glob(f"curve/migration-{name}-*"):
                shutil.rmtree(directory, ignore_errors=True)


def add_directory_volume(shop: Namespace, name: str, node: int | None, size: str = "1Gi") -> Path:
    """Create the PersistentVolume old-NAME for the PVC `name`, like those of the local-path provisioner.

    Returns its directory on the host.
    """
    directory = f"curve/migration-{shop.name}-{secrets.token_hex(4)}"
    spec: dict[str, Any] = {
        "accessModes": ["ReadWriteOnce"],
        "capacity": {"storage": size},
        "storageClassName": OLD_CLASS,
        "claimRef": {"namespace": shop.name, "name": name},
        "hostPath": {"path": f"/var/lib/{directory}", "type": "DirectoryOrCreate"},
    }
    if node is not None:
        term = {"key": "kubernetes.io/hostname", "operator": "In", "values": [shop.nodes()[node].name]}
        spec["nodeAffinity"] = {"required": {"nodeSelectorTerms": [{"matchExpressions": [term]}]}}
    shop.apply({"apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": f"old-{name}"}, "spec": spec})
    return shop.node(shop.nodes()[node or 0].name).data / directory


def start_plugin(shop: Namespace, *arguments: str, program: Sequence[str] = _PLUGIN) -> subprocess.Popen[bytes]:
    """Start `kubectl curve` for a namespace, and let it print its progress."""
    environment = {**os.environ, "KUBECONFIG": str(shop.kubeconfig), "PATH": str(shop.paths.bin)}
    return subprocess.Popen([*program, *arguments, f"--namespace={shop.name}"], env=environment)


def run_plugin(shop: Namespace, *arguments: str, program: Sequence[str] = _PLUGIN) -> None:
    with start_plugin(shop, *arguments, program=program) as process:
        try:
            assert process.wait() == 0, f"kubectl curve {' '.join(arguments)} has failed"
        finally:
            process.kill()


def upgrade_release(shop: Namespace, chart: Path, version: str, *objects: dict[str, Any]) -> None:
    """Install or upgrade a release of these objects, with the labels of `helm create` and without forcing anything."""
    labels = {"helm.sh/chart": f"app-{version}", "app.kubernetes.io/managed-by": "Helm"}
    (chart / "templates").mkdir(exist_ok=True)
    (chart / "Chart.yaml").write_text(json.dumps({"apiVersion": "v2", "name": "app", "version": version}))
    for each in objects:
        manifest = each | {"metadata": {"name": each["metadata"]["name"], "labels": labels}}
        (chart / "templates" / f"{each['kind']}.yaml").write_text(json.dumps(manifest, indent=1))
    shop.helm("upgrade", "--install", "app", chart, "--server-side=true")


class WrittenStatefulSet:
    """A Helm release with the StatefulSet `web`, whose three pods keep writing to PVCs of 1 GiB.

    Each PVC has 640 MiB in files that do not change, and a file of 32 MiB that does. The pods stop and start in turn.
    """

    def __init__(self, shop: Namespace, chart: Path) -> None:
        self._shop = shop
        self._chart = chart
        self._old: dict[str, Path] = {}

    def install(self) -> None:
        """Install the release on directories of the nodes, and fill them."""
        self._old = {name: add_directory_volume(self._shop, f"data-{name}", node) for node, name in enumerate(_PODS)}
        self.upgrade("1.0.0", OLD_CLASS)
        fill = """
            mkdir /data/files; cd /data/files
            head -c 320M /dev/urandom > large
            split --bytes=1M large part-
            cksum * > ../sums
        """
        for name in _PODS:
            self._shop.run(name, fill)

    def upgrade(self, version: str, storage_class: str, *, replicas: int = 3) -> None:
        """Install a version of the chart, and wait for its pods."""
        spec = pod("web", "data", "", restart="Always")["spec"] | {"terminationGracePeriodSeconds": 30}
        del spec["volumes"]
        spec["containers"][0]["command"] = ["python3", "-c", _WRITER]
        data = {"metadata": {"name": "data"}, "spec": claim("data", storage_class=storage_class)["spec"]}
        stateful_set = {
            "replicas": replicas,
            "selector": {"matchLabels": {"app": "web"}},
            "template": {"metadata": {"labels": {"app": "web"}}, "spec": spec},
            "volumeClaimTemplates": [data],
        }
        manifest = {"apiVersion": "apps/v1", "kind": "StatefulSet", "metadata": {"name": "web"}, "spec": stateful_set}
        upgrade_release(self._shop, self._chart, version, manifest)
        self._await_pods()

    def _await_pods(self) -> None:
        self._shop.kubectl("rollout", "status", "statefulset/web", "--timeout=10m", timeout=630)

    def verify(self) -> float:
        """Check that the pods go on writing in Curve and have lost nothing. Return the longest stop in seconds."""
        self._await_pods()
        stops = []
        for name, directory in self._old.items():
            assert self._shop.get("pvc", f"data-{name}")["spec"]["storageClassName"] == STORAGE_CLASS
            old = (directory / "log").read_text().splitlines()
            resumed = f"timeout 60 sh -c 'until [ $(wc -l < /data/log) -gt {len(old)} ]; do sleep 0.2; done'"
            new = self._shop.run(name, f"{resumed}; cat /data/log").splitlines()
            assert new[: len(old)] == old
            stops.append(max(float(after) - float(before) for before, after in pairwise(new[: len(old) + 1])))
        for name in _PODS:
            self._shop.run(name, "cd /data/files; cksum * | cmp - ../sums")
        return max(stops)


def _extract_plugin(revision: str, directory: Path) -> list[str]:
    """Return the command that runs the plugin of a Git revision, and makes its pods run that revision's copier."""
    archive = subprocess.run(
        ["git", "archive", revision, "operator", "storage_daemon"], cwd=REPOSITORY, check=True, capture_output=True
    )
    subprocess.run(["tar", "--extract"], cwd=directory, input=archive.stdout, check=True)
    package = directory / "operator/curve_kubectl/migrate"
    manifests = (package / "manifests.py").read_text()
    module = '"-m", "curve_kubectl.migrate.copier"'
    assert module in manifests
    (package / "manifests.py").write_text(manifests.replace(module, f'"-c", {(package / "copier.py").read_text()!r}'))
    paths = [str(directory / "operator"), str(directory / "storage_daemon")]
    return [sys.executable, "-c", f"import sys; sys.path[:0] = {paths!r}; from curve_kubectl.main import main; main()"]


def main() -> None:
    """Migrate the StatefulSet, check its data, and print the longest stop of a pod."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--offline-revision", metavar="REVISION")
    revision = parser.parse_args().offline_revision
    with tenant("stop-time") as shop, tempfile.TemporaryDirectory() as chart, tempfile.TemporaryDirectory() as code:
        old_plugin = _extract_plugin(revision, Path(code)) if revision else None
        release = WrittenStatefulSet(shop, Path(chart))
        release.install()
        if old_plugin:
            shop.kubectl("scale", "statefulset/web", "--replicas=0")
            shop.kubectl("wait", "pods", "--all", "--for=delete", "--timeout=5m", timeout=330)
            claims = [f"pvc/data-{name}" for name in _PODS]
            run_plugin(shop, "migrate", *claims, "--to-class", STORAGE_CLASS, program=old_plugin)
            shop.kubectl("scale", "statefulset/web", "--replicas=3")
        else:
            run_plugin(shop, "migrate", "statefulset/web", "--to-class", STORAGE_CLASS)
        print(f"The pods were stopped for at most {release.verify():.1f} s", flush=True)


if __name__ == "__main__":
    main()
