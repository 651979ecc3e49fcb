"""PVCs are moved into Curve, between its classes and back with `kubectl curve migrate`, as the guide describes."""

from __future__ import annotations

import os
import secrets
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from curve_operator.names import MIGRATION_KEY
from e2e.tests.namespaces import Namespace
from testkit.docs.guides import Guides
from testkit.installation.install import FILES_CLASS, NAMESPACE, STORAGE_CLASS, XFS_CLASS, Installation
from testkit.installation.kubectl_plugin import Plugin
from testkit.installation.workload import claim, pod
from testkit.testcluster.cluster import KubeCluster
from testkit.testcluster.images import catalog
from testkit.testcluster.paths import REPOSITORY

pytestmark = [pytest.mark.box, pytest.mark.slow, pytest.mark.timeout(1800)]

EXAMPLE = "examples/migration/statefulset.yaml"
OLD_CLASS = "node-directories"
SMALL_SECTORS = "migration-512"
FILL = """
cd /data
mkdir -p private/deep empty
head -c 20M /dev/urandom > private/deep/random
ln private/deep/random hard-link
ln -s /missing dangling
mkfifo pipe
echo secret > "$(printf '.odd \\n\\377name')"
truncate -s 64M sparse; echo end >> sparse
echo run > program
chown -R 999:998 private program; chown 26:27 .
chmod 700 private; chmod 4750 program; chmod 2770 .
touch -d 2001-02-03 private/deep/random
python3 - <<'END'
import os, struct
entries = [(1, 7, -1), (2, 5, 1234), (4, 5, -1), (16, 5, -1), (32, 0, -1)]
acl = struct.pack("<I", 2) + b"".join(struct.pack("<HHi", *each) for each in entries)
os.setxattr("sparse", "system.posix_acl_access", acl)
os.setxattr("empty", "system.posix_acl_default", acl)
os.setxattr("program", "user.note", b"kept")
END
"""
DESCRIBE = """
cd /data
python3 - <<'END'
import hashlib, os, pathlib
for path in sorted([pathlib.Path(), *pathlib.Path().rglob("*")]):
    if path.name != "log":
        status = path.lstat()
        names = sorted(os.listxattr(path, follow_symlinks=False))
        facts = [status.st_mode, status.st_uid, status.st_gid, [(name, os.getxattr(path, name)) for name in names]]
        if path.is_symlink():
            facts.append(os.readlink(path))
        elif path.is_file():
            is_sparse = status.st_blocks * 1024 < status.st_size
            facts += [status.st_nlink, status.st_mtime_ns, is_sparse, hashlib.sha256(path.read_bytes()).hexdigest()]
        print(ascii(str(path)), facts)
END
"""
CHANGE_AFTER_COPY = """
import os, pathlib
from curve_kubectl.migrate import copier
from curve_storage.errors import Corruption

source, target = pathlib.Path("/data/source"), pathlib.Path("/data/target")
source.mkdir()
target.mkdir()
(source / "file").write_text("text")
os.link(source / "file", source / "link")
os.setxattr(source / "file", "user.note", b"a")
for change in ("chmod 600 file", "chown 7 file", "rm link; cp -a file link", "touch new", "echo more >> file"):
    copier.copy_tree(source, target)
    os.system(f"cd {target}; {change}")
    try:
        copier.verify_metadata(source, target)
    except Corruption:
        print("detected")
"""


@pytest.fixture
def shop(box: KubeCluster, installation: Installation) -> Iterator[Namespace]:
    """Provide a namespace whose Pod Security level would not admit the pod that copies."""
    namespace = Namespace("shop")
    try:
        namespace.create()
        namespace.kubectl("label", "namespace", "shop", "pod-security.kubernetes.io/enforce=baseline")
        yield namespace
    finally:
        box.kubectl("delete", "pods,pvc", "-n", NAMESPACE, f"--selector={MIGRATION_KEY}", "--wait=false")
        box.kubectl("delete", "namespace", "shop", "--timeout=5m", timeout=330)
        for volume in box.get("pv")["items"]:
            if volume["spec"].get("storageClassName") == OLD_CLASS:
                box.kubectl("delete", "pv", volume["metadata"]["name"], "--wait=false")
            elif volume["spec"].get("claimRef", {}).get("namespace") == "shop" and is_retained(volume):
                deletion = '--patch={"spec": {"persistentVolumeReclaimPolicy": "Delete"}}'
                box.kubectl("patch", "pv", volume["metadata"]["name"], deletion)
        namespace.delete()
        box.kubectl("delete", "storageclass", SMALL_SECTORS, "--ignore-not-found")


@pytest.fixture
def plugin(box: KubeCluster) -> Plugin:
    return Plugin(box.paths.bin / "kubectl", box.kubeconfig, "--namespace=shop")


def is_retained(volume: Any) -> bool:
    return bool(volume["spec"]["persistentVolumeReclaimPolicy"] == "Retain")


def add_directory_volume(shop: Namespace, name: str, node: int | None, size: str = "1Gi") -> None:
    """Create the PersistentVolume old-NAME for the PVC `name`, like those of the local-path provisioner."""
    spec: dict[str, Any] = {
        "accessModes": ["ReadWriteOnce"],
        "capacity": {"storage": size},
        "storageClassName": OLD_CLASS,
        "claimRef": {"namespace": shop.name, "name": name},
        "hostPath": {"path": f"/var/lib/kubelet/migration-{secrets.token_hex(4)}", "type": "DirectoryOrCreate"},
    }
    if node is not None:
        term = {"key": "kubernetes.io/hostname", "operator": "In", "values": [shop.nodes()[node].name]}
        spec["nodeAffinity"] = {"required": {"nodeSelectorTerms": [{"matchExpressions": [term]}]}}
    shop.apply({"apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": f"old-{name}"}, "spec": spec})


def run_once(shop: Namespace, script: str, *, block: bool = False) -> str:
    """Run a script in a new pod with the PVC `data`, and delete the pod."""
    shop.add(pod("user", "data", "exec sleep infinity", block=block))
    output = shop.run("user", script)
    shop.kubectl("delete", "pod", "user", timeout=180)
    return output


def volume_of(shop: Namespace, name: str = "data") -> str:
    return str(shop.get("pvc", name)["spec"]["volumeName"])


def interrupt_migration(shop: Namespace, name: str) -> None:
    """Start a migration, and kill the command as soon as it has created the pod that copies."""
    command = [str(Path(sys.executable).with_name("kubectl-curve")), "migrate", f"pvc/{name}", "-n", shop.name]
    environment = {**os.environ, "KUBECONFIG": str(shop.kubeconfig), "PATH": str(shop.paths.bin)}
    with subprocess.Popen([*command, "--to-class", STORAGE_CLASS], env=environment) as process:
        try:
            pods = ("get", "pods", "--all-namespaces", f"--selector={MIGRATION_KEY}", "--output=name")
            shop.wait("pod created", lambda: "-copy" in shop.kubectl(*pods), every=1)
        finally:
            process.kill()


def test_stateful_set_moves_into_curve_despite_an_interruption_and_a_pod_that_starts(
    box: KubeCluster, shop: Namespace, tmp_path: Path
) -> None:
    manifest = (REPOSITORY / EXAMPLE).read_text().replace("busybox:1.36", catalog.WORKLOAD)
    (tmp_path / "web.yaml").write_text(manifest)
    guides = Guides(box.paths.bin / "kubectl", box.kubeconfig, tmp_path)
    pods = ("web-0", "web-1")
    for node, name in enumerate(pods):
        add_directory_volume(shop, f"data-{name}", node)
    policy = "  persistentVolumeClaimRetentionPolicy: {whenDeleted: Delete}\n"
    shop.kubectl("apply", "-f", "-", stdin=manifest.replace(STORAGE_CLASS, OLD_CLASS) + policy)
    shop.kubectl("rollout", "status", "statefulset/web", "--timeout=5m", timeout=330)
    before = [shop.run(name, FILL + DESCRIBE) for name in pods]
    shop.kubectl("scale", "statefulset/web", "--replicas=0")
    shop.kubectl("wait", "pods", "--all", "--for=delete", "--timeout=100s")

    interrupt_migration(shop, "data-web-0")
    shop.kubectl("scale", "statefulset/web", "--replicas=1")

    def is_refused() -> bool:
        events = shop.get("events", "--field-selector=type=Warning,involvedObject.name=web-0")["items"]
        return any("claim" in each["message"].lower() or "PVC" in each["message"] for each in events)

    shop.wait("pod refused", is_refused, 180, every=2)
    box.kubectl("delete", "pods", "-n", NAMESPACE, f"--selector={MIGRATION_KEY}", timeout=180)

    summary = guides.follow("migrate", replace={EXAMPLE: "web.yaml"})
    assert "--back-to old-data-web-0" in summary and "kubectl delete pv old-data-web-1" in summary
    tables = guides.follow("migrate", "Verify")
    assert (tables.count(STORAGE_CLASS), tables.count("Released")) == (2, 2), tables
    assert [shop.run(name, DESCRIBE) for name in pods] == before
    assert [shop.run(name, "cat /data/log") for name in pods] == ["started\n" * 2] * 2

    shop.kubectl("scale", "statefulset/web", "--replicas=0")
    shop.kubectl("wait", "pods", "--all", "--for=delete", "--timeout=100s")
    new = volume_of(shop, "data-web-0")
    guides.follow("migrate", "Cancel or go back", {"OLD_VOLUME": "old-data-web-0"})
    shop.kubectl("scale", "statefulset/web", "--replicas=1")
    shop.wait("pod created", lambda: shop.get("pod", "web-0"))
    assert (volume_of(shop, "data-web-0"), shop.run("web-0", DESCRIBE)) == ("old-data-web-0", before[0])
    guides.follow("migrate", "Delete the old volume", {"OLD_VOLUME": new})
    shop.kubectl("wait", f"pv/{new}", "--for=delete", "--timeout=100s")


def test_overfull_volume_moves_to_the_shared_file_system_with_a_larger_size_and_on_to_xfs(
    shop: Namespace, plugin: Plugin
) -> None:
    add_directory_volume(shop, "data", 2, "8Mi")
    shop.add(claim("data", "8Mi", storage_class=OLD_CLASS))
    before = run_once(shop, FILL + DESCRIBE)
    error = plugin.error("migrate", "pvc/data", "--to-class", FILES_CLASS, status=5)
    assert "the files need 20 MiB" in error and "--back-to old-data" in error
    plugin.run("migrate", "pvc/data", "--back-to", "old-data")

    for options in (("--to-class", FILES_CLASS, "--size=1Gi"), ("--to-class", XFS_CLASS)):
        assert "copied and verified 4 file(s)" in plugin.error("migrate", "pvc/data", *options, status=0)
        assert run_once(shop, DESCRIBE) == before


def test_directory_is_not_copied_from_a_node_that_lacks_it(shop: Namespace, plugin: Plugin) -> None:
    right, wrong = (node.name for node in shop.nodes()[:2])
    add_directory_volume(shop, "data", None)
    shop.add(claim("data", storage_class=OLD_CLASS), pod("writer", "data", "echo kept > /data/file", node=right))
    shop.kubectl("wait", "pod/writer", "--for=jsonpath={.status.phase}=Succeeded", "--timeout=100s")
    shop.kubectl("delete", "pod", "writer")
    command = ("migrate", "pvc/data", "--to-class", STORAGE_CLASS, "--node")
    assert "no files on this node" in plugin.error(*command, wrong, status=5)
    plugin.run("migrate", "pvc/data", "--back-to", "old-data")
    plugin.run(*command, right)
    assert run_once(shop, "cat /data/file") == "kept\n"


def test_raw_device_moves_only_to_a_class_with_its_sector_size(shop: Namespace, plugin: Plugin) -> None:
    original = shop.get("storageclass", STORAGE_CLASS)
    parameters = {**original.get("parameters", {}), "sectorSize": "512"}
    shop.apply({**original, "metadata": {"name": SMALL_SECTORS}, "parameters": parameters})
    shop.add(claim("data", block=True))
    write = "for at in 0 1021; do dd if=/dev/urandom of=/dev/data bs=1M seek=$at count=3 conv=fsync; done"
    before = run_once(shop, f"{write}; cksum /dev/data", block=True)
    old = volume_of(shop)
    assert "sectors of 4096 bytes" in plugin.error("migrate", "pvc/data", "--to-class", SMALL_SECTORS, status=5)
    plugin.run("migrate", "pvc/data", "--back-to", old)

    plugin.run("migrate", "pvc/data", "--to-class", XFS_CLASS, "--node", shop.nodes()[1].name)
    assert volume_of(shop) != old
    assert run_once(shop, "cksum /dev/data", block=True) == before


def test_verification_detects_changed_metadata(shop: Namespace) -> None:
    manifest = pod("user", "data", "exec sleep infinity")
    manifest["spec"]["containers"][0] |= {"image": catalog.PRODUCT, "securityContext": {"runAsUser": 0}}
    shop.add(claim("data"), manifest)
    assert shop.run("user", f"python3 - <<'END'{CHANGE_AFTER_COPY}END").count("detected") == 5
