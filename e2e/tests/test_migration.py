"""PVCs are moved into Curve, between its classes and back with `kubectl curve migrate`, as the guide describes."""

import json
import re
from collections.abc import Iterator
from pathlib import Path

import pytest
import yaml

from curve_kubectl.migrate.state import READY_REPORT
from curve_operator.names import MIGRATION_KEY
from e2e.migration import (
    OLD_CLASS,
    WrittenStatefulSet,
    add_directory_volume,
    run_plugin,
    start_plugin,
    tenant,
    upgrade_release,
)
from e2e.tests.local_pool import LOCAL_CLASS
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
    copier.copy_tree(source, target, ".state")
    os.system(f"cd {target}; {change}")
    try:
        copier.verify_metadata(source, target)
    except Corruption:
        print("detected")
"""


@pytest.fixture
def shop(box: KubeCluster, installation: Installation) -> Iterator[Namespace]:
    with tenant("shop") as namespace:
        yield namespace
    box.kubectl("delete", "storageclass", SMALL_SECTORS, "--ignore-not-found")


@pytest.fixture
def plugin(box: KubeCluster) -> Plugin:
    return Plugin(box.paths.bin / "kubectl", box.kubeconfig, "--namespace=shop")


def run_once(shop: Namespace, script: str, *, block: bool = False) -> str:
    """Run a script in a new pod with the PVC `data`, and delete the pod."""
    shop.add(pod("user", "data", "exec sleep infinity", block=block))
    output = shop.run("user", script)
    shop.kubectl("delete", "pod", "user", timeout=180)
    return output


def volume_of(shop: Namespace, name: str = "data") -> str:
    return str(shop.get("pvc", name)["spec"]["volumeName"])


def interrupt_migration(shop: Namespace, subject: str, to_class: str = STORAGE_CLASS) -> None:
    """Start a migration, and kill the command as soon as it has created the pod that copies."""
    with start_plugin(shop, "migrate", subject, "--to-class", to_class) as process:
        try:
            pods = ("get", "pods", "--all-namespaces", f"--selector={MIGRATION_KEY}", "--output=name")
            shop.wait("pod created", lambda: "-copy" in shop.kubectl(*pods), 300, every=1)
        finally:
            process.kill()


def await_first_pass(shop: Namespace) -> None:
    logs = ("logs", f"--selector={MIGRATION_KEY}", "--tail=1")
    shop.wait("first pass made", lambda: READY_REPORT in Namespace(NAMESPACE).kubectl(*logs), 300, every=2)


def await_clean_up(shop: Namespace) -> None:
    kinds = ("get", "pods,pvc,pv", "--all-namespaces", f"--selector={MIGRATION_KEY}", "--output=name")
    shop.wait("temporary objects gone", lambda: "/migrate-" not in shop.kubectl(*kinds), 180, every=2)


def test_helm_release_moves_while_it_is_written_to_and_can_be_upgraded(shop: Namespace, tmp_path: Path) -> None:
    release = WrittenStatefulSet(shop, tmp_path)
    release.install()
    run_plugin(shop, "migrate", "statefulset/web", "--to-class", STORAGE_CLASS)
    print(f"The pods were stopped for at most {release.verify():.1f} s")
    await_clean_up(shop)
    assert shop.get("statefulset", "web")["spec"]["replicas"] == 3

    # This is the field that the command has changed.
    release.upgrade("1.0.1", OLD_CLASS, replicas=2)
    shop.kubectl("delete", "statefulset", "web", "--cascade=orphan")
    release.upgrade("1.0.2", STORAGE_CLASS)
    release.verify()


def test_namespace_with_a_nearly_full_claim_of_a_chart_moves_after_a_cancellation_and_an_interruption(
    shop: Namespace, tmp_path: Path
) -> None:
    def upgrade(version: str, storage_class: str, size: str) -> None:
        data = claim("data", size, storage_class=storage_class)
        spec = pod("app", "data", "exec sleep infinity", restart="Always")["spec"]
        template = {"metadata": {"labels": {"app": "app"}}, "spec": spec}
        deployment = {"replicas": 1, "selector": {"matchLabels": {"app": "app"}}, "template": template}
        app = {"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": "app"}, "spec": deployment}
        upgrade_release(shop, tmp_path, version, data, app)

    def run(script: str) -> str:
        shop.kubectl("rollout", "status", "deployment/app", "--timeout=5m", timeout=330)
        return shop.kubectl("exec", "deployment/app", "--", "sh", "-ec", script)

    add_directory_volume(shop, "data", 1, "64Mi")
    upgrade("1.0.0", OLD_CLASS, "64Mi")
    run(f"{FILL}head -c 40M /dev/urandom > big; for i in $(seq 300); do echo $i > empty/$i; done")
    pods = shop.kubectl("get", "pods", "--output=name")
    interrupt_migration(shop, "namespace/shop")
    run_plugin(shop, "migrate", "namespace/shop", "--cancel")
    await_clean_up(shop)
    interrupt_migration(shop, "namespace/shop")
    assert shop.kubectl("get", "pods", "--output=name") == pods
    before = run(f"echo later > /data/later{DESCRIBE}")
    run_plugin(shop, "migrate", "namespace/shop", "--to-class", STORAGE_CLASS)
    assert run(DESCRIBE) == before and volume_of(shop) != "old-data"
    # `kubectl rollout undo` would give the annotations of a ReplicaSet back to the Deployment.
    assert all(MIGRATION_KEY not in each["metadata"]["annotations"] for each in shop.get("replicasets")["items"])
    for version, size in (("1.0.0", "64Mi"), ("1.0.1", "64Mi"), ("1.0.1", "2Gi")):
        upgrade(version, STORAGE_CLASS, size)


def test_second_volume_for_a_csi_handle_does_not_disturb_the_application(shop: Namespace, plugin: Plugin) -> None:
    def await_writes() -> int:
        before = int(shop.run("writer", "wc -l < /data/log"))
        shop.wait("line written", lambda: int(shop.run("writer", "wc -l < /data/log")) > before, 30)
        return before

    write = "trap exit TERM; while :; do echo line >> /data/log; sync /data/log; sleep 0.2; done"
    shop.add(claim("data"), pod("writer", "data", write))
    shop.run("writer", "head -c 20M /dev/urandom > /data/idle; chown 999 /data/idle; cksum /data/idle > /data/sum")
    old = volume_of(shop)
    interrupt_migration(shop, "pvc/data", XFS_CLASS)
    await_first_pass(shop)
    # The second volume must not take the data with it, even if an administrator mistakes it for an old volume.
    (alias,) = (each for each in shop.kubectl("get", "pv", "--output=name").split() if "/migrate-" in each)
    shop.kubectl("patch", alias, '--patch={"spec": {"persistentVolumeReclaimPolicy": "Delete"}}')
    Namespace(NAMESPACE).kubectl("delete", "pods,pvc", f"--selector={MIGRATION_KEY}", timeout=180)
    shop.kubectl("wait", alias, "--for=jsonpath={.status.phase}=Released")
    await_writes()
    # A provisioner adds its finalizer to a volume that it will delete.
    assert not any("provisioner" in each for each in shop.get(alias)["metadata"]["finalizers"])
    run_plugin(shop, "migrate", "pvc/data", "--cancel")
    await_clean_up(shop)
    await_writes()
    assert volume_of(shop) == old

    interrupt_migration(shop, "pvc/data", XFS_CLASS)
    await_first_pass(shop)
    lines = await_writes()
    shop.kubectl("delete", "pod", "writer", timeout=180)
    progress = plugin.error("migrate", "pvc/data", "--to-class", XFS_CLASS, status=0)
    # The idle file of another user has been read only while the application ran.
    assert re.search(r"The last pass has read [\d.]+ (B|KiB)", progress), progress
    await_clean_up(shop)
    assert int(run_once(shop, "cksum /data/idle | cmp - /data/sum; wc -l < /data/log")) > lines
    shop.wait("old volume detached", lambda: f'"{old}"' not in json.dumps(shop.get("volumeattachments")), 120, every=2)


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

    interrupt_migration(shop, "pvc/data-web-0")
    shop.kubectl("scale", "statefulset/web", "--replicas=1")

    def is_refused() -> bool:
        events = shop.get("events", "--field-selector=type=Warning,involvedObject.name=web-0")["items"]
        return any("claim" in each["message"].lower() or "PVC" in each["message"] for each in events)

    shop.wait("pod refused", is_refused, 180, every=2)
    box.kubectl("delete", "pods", "-n", NAMESPACE, f"--selector={MIGRATION_KEY}", timeout=180)

    summary = guides.follow("migrate", replace={EXAMPLE: "web.yaml"})
    assert "--back-to old-data-web-0" in summary and "kubectl delete pv old-data-web-1" in summary
    await_clean_up(shop)
    tables = guides.follow("migrate", "Verify")
    assert (tables.count(STORAGE_CLASS), tables.count("Released")) == (2, 2), tables
    assert [shop.run(name, DESCRIBE) for name in pods] == before
    assert [shop.run(name, "cat /data/log") for name in pods] == ["started\n" * 2] * 2

    shop.kubectl("scale", "statefulset/web", "--replicas=0")
    shop.kubectl("wait", "pods", "--all", "--for=delete", "--timeout=100s")
    new = volume_of(shop, "data-web-0")
    guides.follow("migrate", "Cancel")
    guides.follow("migrate", "Go back", {"OLD_VOLUME": "old-data-web-0"})
    shop.kubectl("scale", "statefulset/web", "--replicas=1")
    shop.wait("pod created", lambda: shop.get("pod", "web-0"))
    assert (volume_of(shop, "data-web-0"), shop.run("web-0", DESCRIBE)) == ("old-data-web-0", before[0])
    guides.follow("migrate", "Delete the old volume", {"OLD_VOLUME": new})
    shop.kubectl("wait", f"pv/{new}", "--for=delete", "--timeout=100s")


def test_overfull_volume_moves_to_the_shared_file_system_with_a_larger_size_and_on_to_xfs(
    shop: Namespace, plugin: Plugin
) -> None:
    add_directory_volume(shop, "data", 2, "20Mi")
    shop.add(claim("data", "20Mi", storage_class=OLD_CLASS))
    before = run_once(shop, FILL + DESCRIBE)
    error = plugin.error("migrate", "pvc/data", "--to-class", FILES_CLASS, "--size=20Mi", status=5)
    assert "the files need 20 MiB" in error and "--back-to old-data" in error
    plugin.run("migrate", "pvc/data", "--back-to", "old-data")

    for options in (("--to-class", FILES_CLASS), ("--to-class", XFS_CLASS, "--size=1Gi")):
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


def test_last_pass_waits_for_a_pod_that_was_deleted_by_force_on_a_node_that_is_cut_off(
    shop: Namespace, plugin: Plugin
) -> None:
    node = shop.nodes()[2]
    directory = add_directory_volume(shop, "data", 2)
    # The file is hardly ever open, and the shell ignores SIGTERM, so it writes until it is killed.
    writer = pod("writer", "data", "while :; do echo line >> /data/log; sleep 0.2; done")
    writer["spec"]["terminationGracePeriodSeconds"] = 30
    shop.add(claim("data", storage_class=OLD_CLASS), writer)
    shop.run("writer", "true")
    command = ("migrate", "pvc/data", "--to-class", STORAGE_CLASS)
    interrupt_migration(shop, "pvc/data")
    await_first_pass(shop)
    shop.node(node.name).partition()
    try:
        shop.kubectl("delete", "pod", "writer", "--force")
        Namespace(NAMESPACE).kubectl("delete", "pods", f"--selector={MIGRATION_KEY}", "--force")
        error = plugin.error(*command, "--timeout=1", status=4)
        assert f"kubectl taint node {node.name} node.kubernetes.io/out-of-service" in error
    finally:
        shop.node(node.name).heal()
    run_plugin(shop, *command)
    assert run_once(shop, "cat /data/log") == (directory / "log").read_text()


def test_stateful_set_whose_pods_are_not_ready_is_stopped(shop: Namespace) -> None:
    text = (REPOSITORY / EXAMPLE).read_text().replace("busybox:1.36", catalog.WORKLOAD)
    manifest = yaml.safe_load(text.replace(STORAGE_CLASS, OLD_CLASS))
    probe = {"exec": {"command": ["test", "!", "-e", "/tmp/no-quorum"]}, "periodSeconds": 2, "timeoutSeconds": 10}
    manifest["spec"]["template"]["spec"]["containers"][0]["readinessProbe"] = probe
    pods = ("web-0", "web-1")
    for node, name in enumerate(pods):
        add_directory_volume(shop, f"data-{name}", node)
    shop.apply(manifest)
    shop.kubectl("rollout", "status", "statefulset/web", "--timeout=5m", timeout=330)
    for name in pods:
        shop.run(name, "touch /tmp/no-quorum")
    shop.kubectl("wait", "pods", "--all", "--for=condition=Ready=false", "--timeout=100s")
    run_plugin(shop, "migrate", "statefulset/web", "--to-class", STORAGE_CLASS, "--timeout=120")
    shop.kubectl("rollout", "status", "statefulset/web", "--timeout=5m", timeout=330)
    assert [shop.run(name, "cat /data/log") for name in pods] == ["started\n" * 2] * 2


def test_verification_detects_changed_metadata(shop: Namespace) -> None:
    manifest = pod("user", "data", "exec sleep infinity")
    manifest["spec"]["containers"][0] |= {"image": catalog.PRODUCT, "securityContext": {"runAsUser": 0}}
    shop.add(claim("data"), manifest)
    assert shop.run("user", f"python3 - <<'END'{CHANGE_AFTER_COPY}END").count("detected") == 5


@pytest.mark.usefixtures("local_pool")
@pytest.mark.parametrize("is_running", [True, False])
def test_replicas_get_their_local_volumes_on_different_nodes(shop: Namespace, is_running: bool) -> None:
    def apply(storage_class: str) -> list[str]:
        """Create the StatefulSet, and return the nodes of its pods."""
        text = (REPOSITORY / EXAMPLE).read_text().replace("busybox:1.36", catalog.WORKLOAD)
        manifest = yaml.safe_load(text.replace(STORAGE_CLASS, storage_class))
        term = {"topologyKey": "kubernetes.io/hostname", "labelSelector": {"matchLabels": {"app": "web"}}}
        affinity = {"podAntiAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [term]}}
        manifest["spec"]["template"]["spec"]["affinity"] = affinity
        shop.apply(manifest)
        shop.kubectl("rollout", "status", "statefulset/web", "--timeout=5m", timeout=330)
        return [shop.get("pod", name)["spec"]["nodeName"] for name in pods]

    pods = ("web-0", "web-1")
    before = apply(STORAGE_CLASS)
    if not is_running:
        shop.kubectl("scale", "statefulset/web", "--replicas=0")
        shop.kubectl("wait", "pods", "--all", "--for=delete", "--timeout=100s")
    subjects = ["statefulset/web"] if is_running else [f"pvc/data-{name}" for name in pods]
    run_plugin(shop, "migrate", *subjects, "--to-class", LOCAL_CLASS)
    shop.kubectl("delete", "statefulset/web", "--cascade=orphan")
    after = apply(LOCAL_CLASS)
    assert len(set(after)) == 2 and (after == before or not is_running)
    assert [shop.get("pvc", f"data-{name}")["spec"]["storageClassName"] for name in pods] == [LOCAL_CLASS] * 2
    assert [shop.run(name, "cat /data/log") for name in pods] == ["started\n" * 2] * 2
    await_clean_up(shop)
