"""Both database charts on an encrypted class, through a rotation of the key and the loss of a node.

`make test-full PART=databases` runs this.
"""

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from curve_storage.crypto import keyring
from e2e.tests import test_databases as databases
from testkit.docs.guides import Guides
from testkit.installation.install import CLUSTER, HEALTHY_TIMEOUT, NAMESPACE, Installation, storage_class
from testkit.installation.kubectl_plugin import Plugin
from testkit.installation.workload import Workload
from testkit.testcluster.cluster import KubeCluster

# The limit includes the start of the test cluster and the builds of its images, if this file runs alone.
pytestmark = [pytest.mark.box, pytest.mark.slow, pytest.mark.timeout(5400)]
CLASS = "curve-block-encrypted"
SECRET = "curve-keys"


def curve(box: KubeCluster, *arguments: str) -> Any:
    pod = ("-n", NAMESPACE, "exec", "deploy/curve-csi-controller", "-c", "driver")
    return json.loads(box.kubectl(*pod, "--", "curve", *arguments, "--output=json"))


def key_states(box: KubeCluster) -> dict[str, str]:
    return {row["key"]: row["state"] for row in curve(box, "key", "list")}


def await_rollout(box: KubeCluster, installation: Installation, *, with_keys: bool) -> None:
    """Wait until all pods of the MDS and the snapshotclone service are ready, with or without the keyring."""

    def is_done(component: str) -> bool:
        found = box.get("statefulset", f"{CLUSTER}-{component}", "-n", NAMESPACE)
        spec = found["spec"]
        status = found["status"]
        return (
            (SECRET in json.dumps(spec["template"]["spec"]["volumes"])) == with_keys
            and status.get("observedGeneration") == found["metadata"]["generation"]
            and status.get("updatedReplicas") == status.get("readyReplicas") == spec["replicas"]
        )

    box.wait("daemons restarted", lambda: is_done("mds") and is_done("snapshotclone"), HEALTHY_TIMEOUT, 2, extend=True)
    box.wait("Curve healthy", installation.healthy, HEALTHY_TIMEOUT, 2, extend=True)


@pytest.fixture
def guides(box: KubeCluster, installation: Installation, tmp_path: Path) -> Iterator[Guides]:
    """Add a keyring by its guide, and an encrypted class. Remove both from the release afterwards.

    The Secret stays for the next run, because the MDS would refuse a new keyring as outdated.
    """
    found = Guides(box.paths.bin / "kubectl", box.kubeconfig, tmp_path)
    cluster = installation.values["cluster"]
    encrypted = storage_class(CLASS, "xfs")
    encrypted["parameters"]["encrypted"] = "true"
    if not box.kubectl("get", "secret", SECRET, "-n", NAMESPACE, "--ignore-not-found").strip():
        found.follow("encrypt-data", "Create the keyring")
    cluster["spec"]["encryption"] = {"secretName": SECRET}
    cluster["storageClasses"].append(encrypted)
    try:
        installation.release()
        await_rollout(box, installation, with_keys=True)
        yield found
    finally:
        # An earlier test may have left a backup target, which requires the keyring.
        if "backup" not in cluster["spec"]:
            del cluster["spec"]["encryption"]
        cluster["storageClasses"].remove(encrypted)
        Workload(box).remove_all()
        installation.release()
        await_rollout(box, installation, with_keys=False)


def test_no_commit_is_lost_through_a_key_rotation_and_the_loss_of_a_node(
    box: KubeCluster, installation: Installation, guides: Guides, tmp_path: Path
) -> None:
    def on_encrypted_class(values: dict[str, str]) -> dict[str, str]:
        return {old: f"{new} --set storage.className={CLASS}" for old, new in values.items()}

    def replace_key() -> None:
        """Rotate the key and remove the old one, so that the volumes can move to other nodes only with the new one."""
        servers = {**mysql.servers(), **postgres.servers()}
        guides.follow("encrypt-data", "Rotate the key")
        keys = keyring.load(max(each for each in tmp_path.glob("keys-*.json") if "pruned" not in each.name))
        new = keys.active
        # The guide may have pruned keys of earlier runs already.
        rotated = dict.fromkeys(keys.keys, "unused") | {new: "active"}
        box.wait("old key unused", lambda: (now := key_states(box)).items() <= rotated.items() and new in now, 300, 5)
        plugin = Plugin(box.paths.bin / "kubectl", box.kubeconfig, f"--curve-namespace={NAMESPACE}")
        plugin.run("key", "prune", str(tmp_path / "pruned.json"))
        box.wait("old key removed", lambda: key_states(box) == {new: "active"}, 300, every=5)
        assert lives({**mysql.servers(), **postgres.servers()}) == lives(servers), "the rotation has stopped a pod"

    def lives(pods: dict[str, Any]) -> dict[str, list[int]]:
        return {
            pod["metadata"]["uid"]: [each["restartCount"] for each in pod["status"]["containerStatuses"]]
            for pod in pods.values()
        }

    with (
        databases.installed_mysql(box, guides, on_encrypted_class(databases.MYSQL_VALUES)) as mysql,
        databases.installed_postgres(box, guides, on_encrypted_class(databases.POSTGRES_VALUES)) as postgres,
    ):
        claims = [box.get("pvc", f"data-{server}") for server in (*mysql.servers(), *postgres.servers())]
        volumes = {each["path"]: each["master_key"] for each in curve(box, "volume", "list", "/csi")}
        (active,) = [name for name, state in key_states(box).items() if state == "active"]
        assert [volumes[f"/csi/{each['spec']['volumeName']}"] for each in claims] == [active] * 5
        databases.cut_power_under_load(installation, guides, mysql, postgres, replace_key)
