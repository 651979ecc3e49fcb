"""The scenarios of the lifecycle test.

Each scenario injects a fault or follows a documented administrative procedure, and then waits for the cluster to do the
rest automatically.
"""

import re
import shutil
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

from e2e.lifecycle import certificates, compromise, disk_processes, settings
from e2e.lifecycle.installation import BUCKET, IN_S3, SMALL_DISK, LifecycleInstallation
from e2e.smoke import faults
from testkit.installation.install import CLUSTER, NAMESPACE, disks, split_image_reference
from testkit.installation.workload import DEFAULT, Workload, claim, pod
from testkit.testcluster.command import run
from testkit.testcluster.images import catalog
from testkit.testcluster.s3_server import S3_ENDPOINT

NODES = 3
_IN_BUCKET = {"s3": {"bucket": BUCKET, "path": "backups", "endpoint": S3_ENDPOINT, "secretRef": {"name": IN_S3}}}


@dataclass(frozen=True)
class Scenario:
    """A named scenario. `goal` is the longest acceptable I/O stall in seconds."""

    name: str
    title: str
    do: Callable[[LifecycleInstallation], None]
    goal: float = 2.0


def _storage(site: LifecycleInstallation) -> list[dict[str, Any]]:
    return list(site.installation.values["cluster"]["spec"]["storage"]["nodes"])


def _set_storage(site: LifecycleInstallation, nodes: list[dict[str, Any]]) -> None:
    site.change({"cluster": {"spec": {"storage": {"nodes": nodes}}}})


def _host_path(site: LifecycleInstallation, node: str, path: str) -> Path:
    """Translate a path below /var/lib/curve on a node into the corresponding path on the host."""
    return site.kube_cluster.node(node).data / Path(path).relative_to("/var/lib")


def _lose_data(site: LifecycleInstallation, name: str) -> None:
    """Kill a pod's daemon and empty its data directory before it restarts."""
    spec = site.kube_cluster.get("pod", name, "-n", NAMESPACE)["spec"]
    (path,) = (volume["hostPath"]["path"] for volume in spec["volumes"] if volume["name"] == "data")
    directory = _host_path(site, spec["nodeName"], path)
    lost = directory.with_name(f"{directory.name}.lost")
    lost.mkdir()
    faults.kill_main(site.kube_cluster, name)
    for entry in list(directory.iterdir()):
        entry.rename(lost / entry.name)
    shutil.rmtree(lost)


def _voters(site: LifecycleInstallation) -> dict[str, str]:
    """Return the node of each voting etcd member, by member name."""
    return {each["name"]: each["node"] for each in site.status().get("etcdMembers", []) if each["state"] == "Voter"}


def _are_object_servers_spread(site: LifecycleInstallation) -> bool:
    pods = site.kube_cluster.get("pods", "-n", NAMESPACE, "-l", "app.kubernetes.io/component=objectserver")["items"]
    return len({pod["spec"].get("nodeName") for pod in pods}) == len(pods)


def grow(site: LifecycleInstallation) -> None:
    """Grow the cluster to three nodes, and wait until no node holds two replicas of the same data."""
    new = site.kube_cluster.nodes()[1:]
    for node in new:
        node.start()
    site.wait("the nodes have joined", lambda: len(site.kube_cluster.get("nodes")["items"]) == NODES)
    _set_storage(site, [*_storage(site), *(disks(node.name, 0, size=2 * SMALL_DISK) for node in new)])
    site.wait(
        "replicas spread across nodes", lambda: site.condition("ZonesSpread").get("reason") == "SpreadComplete", 1800
    )
    site.wait("etcd members spread across nodes", lambda: len(set(_voters(site).values())) == NODES)
    site.wait("object servers spread across nodes", lambda: _are_object_servers_spread(site))
    site.await_healthy()
    where = {
        item["status"].get("podIP"): item["spec"]["nodeName"]
        for item in site.kube_cluster.get("pods", "-n", NAMESPACE)["items"]
    }
    for copyset in site.curve("copyset", "list"):
        nodes = {where[member["address"].rpartition(":")[0]] for member in copyset["members"]}
        assert len(nodes) == NODES, f"a copyset is only on {sorted(nodes)}: {copyset}"
    # Delete one workload pod, because Kubernetes does not rebalance running pods onto new nodes.
    Workload(site.kube_cluster).delete(f"pod/{max(site.loads.pods())}")


def _next_release(site: LifecycleInstallation) -> str:
    """Give the current image a new tag on every node, and return the new reference.

    Upgrading to it replaces every pod. Real version skew is tested in tests/integration/versions.
    """
    reference = f"{catalog.PRODUCT.rpartition(':')[0]}:{site.installation.values['image']['tag']}-next"
    for node in site.kube_cluster.nodes():
        node.run(
            f"{node.programs}/ctr", "--namespace", "k8s.io", "images", "tag", "--force", catalog.PRODUCT, reference
        )
    return reference


def _await_image(site: LifecycleInstallation, reference: str, *components: str) -> None:
    def runs() -> bool:
        selector = f"app.kubernetes.io/component in ({','.join(components)})"
        named = site.kubectl("get", "pods", "-l", selector, "-o", "jsonpath={.items[*].spec.containers[0].image}")
        return set(named.split()) == {reference}

    site.wait(f"{', '.join(components)} upgraded", runs)


def upgrade_driver(site: LifecycleInstallation) -> None:
    """Upgrade the operator and the CSI drivers, while the storage daemons keep their image."""
    values = site.installation.values
    reference = _next_release(site)
    values["cluster"]["spec"].setdefault("image", "{registry}/{repository}:{tag}".format(**values["image"]))
    site.change({"image": split_image_reference(reference)})
    _await_image(site, reference, "node", "volumehost")


def upgrade(site: LifecycleInstallation) -> None:
    """Upgrade everything with one `helm upgrade`."""
    reference = _next_release(site)
    site.installation.values["cluster"]["spec"].pop("image", None)
    site.change({"image": split_image_reference(reference)})
    daemons = ("mds", "chunkserver", "metaserver", "objectserver", "fs-worker", "snapshotclone")
    _await_image(site, reference, *daemons, "node", "volumehost")


def drain(site: LifecycleInstallation, number: int) -> None:
    """Drain and uncordon a node, and meanwhile replace its keeper pod, which an upgrade never does."""
    node = site.kube_cluster.nodes()[number - 1].name
    site.kube_cluster.kubectl(
        "drain", node, "--ignore-daemonsets", "--delete-emptydir-data", "--timeout=600s", timeout=630
    )
    site.loads.await_writing()
    site.kubectl("delete", "pod", faults.pod_name(faults.pods(site.kube_cluster, "keeper", node)[0]))
    site.kube_cluster.kubectl("uncordon", node)


def replace_disk(site: LifecycleInstallation) -> None:
    """Replace the only disk of the last node with an empty one."""
    node = site.kube_cluster.nodes()[-1].name

    def disk() -> dict[str, Any]:
        disks: list[dict[str, Any]] = site.status()["disks"]
        return next(each for each in disks if each["node"] == node)

    before = disk()
    _lose_data(site, f"{before['name']}-0")
    site.wait("replacement disk registered", lambda: disk()["id"] not in (0, before["id"]))
    site.wait("old disk retired", lambda: not disk()["replaces"])


def remove_disk(site: LifecycleInstallation) -> None:
    first, *others = _storage(site)
    count = len(site.status()["disks"])
    _set_storage(site, [{**first, "directories": first["directories"][:-1]}, *others])
    site.wait("the disk is drained and released", lambda: len(site.status()["disks"]) == count - 1)


def lose_member(site: LifecycleInstallation) -> None:
    before = _voters(site)
    lost = min(before)
    _lose_data(site, f"{lost}-0")
    site.wait(
        "replacement etcd member is a voter", lambda: len(now := _voters(site)) == len(before) and lost not in now
    )


def lose_node(site: LifecycleInstallation) -> None:
    """Power off the node of the first workload pod, and restart it once the pod writes again elsewhere."""
    node = site.kube_cluster.node(min(site.loads.pods().items())[1])
    node.stop()
    site.loads.await_writing()
    node.start()

    def clean() -> bool:
        conditions = site.kube_cluster.get("node", node.name)
        left = list((node.data / "curve/volumehost/volumes").iterdir())
        return not conditions["spec"].get("taints") and not left

    site.wait("node rejoined, with no taints or stale volumes", clean)


def _set_backup_target(site: LifecycleInstallation, **metadata: int) -> None:
    # The scenarios remove the target again, which would leave the backup of a PVC unfinished.
    backup = {**_IN_BUCKET, "metadata": metadata, "defaultSchedule": {"enabled": False}}
    site.installation.values["cluster"]["spec"]["backup"] = backup
    site.installation.add_keyring()
    site.installation.release()
    site.wait("a metadata backup", lambda: site.condition("BackedUp").get("status") == "True")
    site.await_healthy()


def _remove_backup_target(site: LifecycleInstallation) -> None:
    del site.installation.values["cluster"]["spec"]["backup"]
    site.installation.release()
    site.wait("no backup target", lambda: site.condition("BackedUp").get("reason") == "NoBackupTarget")


def back_up(site: LifecycleInstallation) -> None:
    """Add a backup target, wait until newer metadata backups have replaced the first one, and remove the target."""
    directory = site.kube_cluster.paths.cluster_dir / "s3" / BUCKET / "backups/metadata-backups"
    _set_backup_target(site, intervalSeconds=10, keep=2)
    before = site.status()["lastBackup"]
    first = min(directory.glob("*.0"))
    site.wait("newer backups", lambda: site.status()["lastBackup"] != before and not first.exists())
    _remove_backup_target(site)


def restore(site: LifecycleInstallation) -> None:
    """Back up the metadata to stdout, destroy etcd, and restore the metadata from stdin."""
    box = site.kube_cluster
    file = site.kube_cluster.paths.cluster_dir / "metadata.backup"

    def through(redirection: str, *arguments: str) -> None:
        command = box.command("kubectl", *site.curve_command("metadata", *arguments))
        run(["sh", "-c", f'exec "$@" {redirection} "$0"', file, *command], env=box.environment(), timeout=600)

    through(">", "backup", "-")
    _lose_etcd(site, partial(through, "<", "restore", "-"))


def restore_from_target(site: LifecycleInstallation) -> None:
    """Back up the metadata to the backup target, destroy etcd, and restore it from there as the guide does."""
    _set_backup_target(site)
    site.kube_cluster.kubectl(*site.curve_command("metadata", "backup"), stdin="")

    def restore_newest() -> None:
        # The operator restarts the service after it has recreated etcd.
        site.wait("the service has restarted", lambda: site.condition("SnapShotCloneReady").get("status") == "True")
        command = ("curve", "metadata", "restore", "--service-config", "/etc/curve/snapshotclone.yaml")
        site.kubectl("exec", f"{CLUSTER}-snapshotclone-0", "--", *command, timeout=600)

    _lose_etcd(site, restore_newest)
    _remove_backup_target(site)


def _lose_etcd(site: LifecycleInstallation, restore_backup: Callable[[], None]) -> None:
    """Create a volume that is not in the backup, destroy all etcd data, and check that a restore recovers it."""
    box = site.kube_cluster
    work = Workload(site.kube_cluster)
    script = "date > /data/mark; sync -f /data; while sleep 1; do date >> /data/mark; sync -f /data; done"
    box.apply(claim("late"), pod("late", "late", script))
    site.wait("a volume after the backup", lambda: work.run("late", "cat", "/data/mark"))
    mark = work.run("late", "head", "-1", "/data/mark")
    volume = box.get("pvc", "late", "-n", DEFAULT)["spec"]["volumeName"]
    for member in _voters(site):
        _lose_data(site, f"{member}-0")

    def advice() -> list[str]:
        return re.findall(r"operator\.curve\.io/recreate-etcd=[\w-]+", " ".join(site.status()["reasons"]))

    site.wait("recovery instructions in the CurveCluster status", advice)
    site.kubectl("annotate", "--overwrite", "curvecluster", CLUSTER, advice()[0])
    site.wait("an empty etcd", lambda: "metadata_lost" in site.curve_output("status", "-o", "json"))
    restore_backup()
    found = site.curve("metadata", "status")["findings"]
    assert [each["kind"] for each in found if volume in each["message"]] == [], found
    box.kubectl(*site.curve_command("metadata", "accept"), stdin="")
    work.delete("pod/late")
    box.apply(pod("late", "late", "head -1 /data/mark"))
    assert work.finish("late") == mark, "the data of the volume that the backup does not know differ"
    work.delete("pod/late", "pvc/late")


def switch_tls_mode(site: LifecycleInstallation) -> None:
    """Leave the data unencrypted and encrypt it again, neither of which may restart a pod."""

    def pods() -> set[tuple[str, int]]:
        items = site.kube_cluster.get("pods", "-n", NAMESPACE)["items"]
        return {
            (item["metadata"]["uid"], container["restartCount"])
            for item in items
            for container in item["status"]["containerStatuses"]
        }

    def switch(mode: str, reason: str) -> None:
        site.change({"cluster": {"spec": {"tls": {"mode": mode}}}})
        site.wait(f"all pods use {mode}", lambda: site.condition("TlsModeApplied").get("reason") == reason)
        site.loads.await_writing()

    before = pods()
    switch("AuthenticateOnly", "AuthenticatedOnly")
    switch("Encrypt", "Encrypted")
    assert pods() == before


def change_settings(site: LifecycleInstallation) -> None:
    for changed in settings.CHANGES:
        site.change(changed)
        site.await_healthy()


SCENARIOS = (
    Scenario("grow", "grow from one node to three", grow),
    Scenario("upgrade", "upgrade", upgrade),
    Scenario("certificates", "replace every certificate", certificates.renew),
    *(Scenario(f"drain-{n}", f"drain node {n}", partial(drain, number=n)) for n in range(1, NODES + 1)),
    Scenario("replace-disk", "replace a disk", replace_disk),
    Scenario("lose-member", "lose a member of etcd", lose_member),
    Scenario("lose-node", "lose a node", lose_node, 60.0),
    Scenario("compromised-node", "recover from a compromised node", compromise.replace_credentials, 60.0),
    Scenario("tls-mode", "stop and resume encrypting", switch_tls_mode),
    Scenario("backup", "back up on a schedule", back_up),
    Scenario("restore", "lose all of etcd, and restore it", restore),
    Scenario("settings", "change every allowed setting", change_settings),
    Scenario("restore-target", "lose it again, and restore from S3", restore_from_target),
    Scenario("remove-disk", "take a disk out", remove_disk),
    Scenario("processes", "add processes, and kill one", disk_processes.add_and_kill),
)
