"""Neither a static pod nor a tenant's pod is taken for one of Curve's, even without the admission policy."""

import re
from types import SimpleNamespace
from typing import Any

import pytest

from curve_kube.objects.custom import CurveCluster
from curve_kube.objects.decoding import from_manifest
from curve_kube.objects.meta import MIRROR_POD
from curve_kube.objects.pods import Pod
from curve_kube.objects.storage import PersistentVolumeClaim, StorageClass
from curve_kubectl import support
from curve_kubectl.client import Kubectl
from curve_operator import inventory, names
from curve_storage.diagnosis.kube import Kubernetes
from curve_storage.errors import Unavailable
from testkit.docs.documents import ROOT

SYSTEM = "curve-system"
DRIVER = "block.csi.curve.io"
IMPOSTORS = {
    "static": {"namespace": SYSTEM, "annotations": {MIRROR_POD: ""}},
    "tenant": {"namespace": "shop"},
}


def pod(metadata: dict[str, Any], application: str = "curve-csi", component: str = "controller") -> Pod:
    labels = {names.LABEL_NAME: application, names.LABEL_COMPONENT: component}
    container = {"name": "driver", "args": [f"--driver-name={DRIVER}"], "ports": [{"name": "http", "containerPort": 1}]}
    status = {
        "phase": "Running",
        "podIP": "10.0.0.1",
        "conditions": [{"type": "Ready", "status": "True"}],
        "containerStatuses": [{"name": "driver", "state": {"running": {}}}],
    }
    manifest = {"metadata": {"name": "a", "labels": labels, **metadata}, "spec": {"containers": [container]}}
    return from_manifest(Pod, manifest | {"status": status})


@pytest.fixture(params=IMPOSTORS)
def impostor(request: pytest.FixtureRequest) -> dict[str, Any]:
    return IMPOSTORS[request.param]


def test_impostor_receives_no_command(impostor: dict[str, Any]) -> None:
    kubectl = Kubectl(namespace=SYSTEM)
    assert "real" in kubectl.choose_container([pod(impostor), pod({"name": "real", "namespace": SYSTEM})])
    with pytest.raises(Unavailable):
        kubectl.choose_container([pod(impostor)])


def test_metrics_of_an_impostor_are_not_read(impostor: dict[str, Any]) -> None:
    pods = [pod(each, "curve", "mds") for each in (impostor, {"name": "real", "namespace": SYSTEM})]
    assert [each.name for each in inventory.find_targets(pods, SYSTEM)] == ["real"]


def test_impostor_cannot_hide_the_claims_of_a_driver_that_is_down(impostor: dict[str, Any]) -> None:
    storage_class = from_manifest(StorageClass, {"metadata": {"name": "fast"}, "provisioner": DRIVER})
    claim = from_manifest(PersistentVolumeClaim, {"metadata": {"name": "db"}, "spec": {"storageClassName": "fast"}})
    records = inventory.convert([storage_class, claim, pod(impostor)], SYSTEM)
    assert [each.name for each in records.claims] == ["db"] and not records.pods


def test_support_bundle_has_only_the_operator_that_manages_the_cluster(impostor: dict[str, Any]) -> None:
    metadata = {"namespace": SYSTEM, "annotations": {names.ANNOTATION_OPERATOR: "operators/curve-operator"}}
    cluster = from_manifest(CurveCluster, {"metadata": metadata})
    real, false = (pod(each, "curve-operator", "") for each in ({"namespace": "operators"}, impostor))
    collector: Any = SimpleNamespace(namespace=SYSTEM, objects=[cluster, real, false], records=Kubernetes())
    assert support._select_objects(collector) == [cluster, real]


def test_every_module_that_selects_pods_by_label_checks_that_they_are_curves() -> None:
    sources = {path: path.read_text() for part in ("operator", "csi") for path in (ROOT / part).rglob("*.py")}
    selecting = [path for path, text in sources.items() if re.search(r"\([\w.]*\bPod,[^)]*labels=", text)]
    assert selecting
    assert not [path for path in selecting if "is_own(" not in sources[path]]
