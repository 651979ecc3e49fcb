"""Test the chart's class `curve-local` with the real provisioner. The test plays the kubelets and the scheduler."""

import pytest

from curve_csi.spec import topology
from curve_kube.objects.meta import SELECTED_NODE
from curve_kubectl import restore
from curve_storage.model.pool_names import local_pool_name, short_node_name
from testkit.installation.install import NAMESPACE
from testkit.installation.workload import claim, volume_snapshot
from tests.integration.csi.installation import LocalInstallation, installed

pytestmark = [pytest.mark.etcd, pytest.mark.timeout(900), pytest.mark.slow]
DRIVER = "block.csi.curve.io"
NODE = "ip-10-0-12-34.eu-central-1.compute.internal"
KEY = topology.node_key(DRIVER)


def add_node(site: LocalInstallation, name: str) -> None:
    labels = topology.segments({}, DRIVER, name)
    status = {"conditions": [{"type": "Ready", "status": "True"}]}
    spec = {"drivers": [{"name": DRIVER, "nodeID": name, "topologyKeys": list(labels)}]}
    site.plane.apply(
        {"apiVersion": "v1", "kind": "Node", "metadata": {"name": name, "labels": labels}, "status": status},
        {"apiVersion": "storage.k8s.io/v1", "kind": "CSINode", "metadata": {"name": name}, "spec": spec},
    )


def has_space(site: LocalInstallation) -> dict[str, bool]:
    return {
        each["nodeTopology"]["matchLabels"][KEY]: each["maximumVolumeSize"] != "0"
        for each in site.get("csistoragecapacities", "-n", NAMESPACE)["items"]
        if each["storageClassName"] == "curve-local"
    }


def test_claim_is_pinned_to_a_node_with_space_and_restored_only_for_a_pod(
    tmp_path_factory: pytest.TempPathFactory,
) -> None:
    directories = map(tmp_path_factory.mktemp, ("claims", "bucket"))
    with installed(*directories, local_pools=(local_pool_name("local", NODE),)) as site:
        for name in (NODE, "diskless"):
            add_node(site, name)
        site.until("capacity is published", lambda: has_space(site) == {short_node_name(NODE): True, "diskless": False})

        site.plane.apply(claim("data", storage_class="curve-local"))
        site.kubectl("annotate", "pvc/data", f"{SELECTED_NODE}=diskless")
        site.until(
            "the PVC is handed back to the scheduler",
            lambda: SELECTED_NODE not in site.get("pvc/data")["metadata"]["annotations"],
        )
        site.kubectl("annotate", "pvc/data", f"{SELECTED_NODE}={NODE}")
        (term,) = site.get("pv", site.volume_of("data"))["spec"]["nodeAffinity"]["required"]["nodeSelectorTerms"]
        assert term["matchExpressions"] == [{"key": KEY, "operator": "In", "values": [short_node_name(NODE)]}]

        site.write("data", "first")
        site.plane.apply(volume_snapshot("backup", "data", volumeSnapshotClassName="curve-backup"))
        site.content_of("backup")
        site.kubectl("delete", "pvc/data")
        assert site.restore(restore.Request("default")) == {"data": "needs a pod"}
        site.kubectl("annotate", "pvc/data", f"{SELECTED_NODE}={NODE}")
        assert site.read("data") == "first"
