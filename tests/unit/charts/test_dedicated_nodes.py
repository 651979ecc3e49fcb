"""With values-dedicated-nodes.yaml, no pod that can run on another node has access to a secret of the whole cluster."""

from collections.abc import Iterator
from typing import Any

import pytest
import yaml

from curve_operator.model.placement import Node
from testkit.installation.helm_values import merged
from tests.support import operator_pods
from tests.support.chart_objects import CHART, rendered

Manifest = dict[str, Any]
NAMESPACE = "curve"
VALUES = yaml.safe_load((CHART / "values-dedicated-nodes.yaml").read_text())
LABEL = {"node-restriction.kubernetes.io/curve": "storage"}
TAINT = "curve.io/dedicated"
EVERY_DAEMON = {
    "dashboard": {"enabled": True, "actions": {"enabled": True}},
    "encryption": {"secretName": "curve-keys"},
    "backup": {"s3": {"bucket": "backups", "endpoint": "https://s3.example.com", "secretRef": {"name": "s3"}}},
}
PUBLIC_SECRET = "curve-client-tls"
"""It holds only the certificate of the CA, as tests/unit/operator/test_node_credentials.py checks."""
HARMLESS_RIGHTS = {
    *(("nodes", verb) for verb in ("get", "list", "watch")),
    *(("certificatesigningrequests", verb) for verb in ("create", "get")),
    ("tokenreviews", "create"),
}
"""All that a pod on an ordinary node may do. Many rights besides reading Secrets lead to one, such as creating pods."""


@pytest.fixture(autouse=True)
def nodes(monkeypatch: pytest.MonkeyPatch) -> None:
    """Give the operator three dedicated nodes, and ordinary ones whose names sort first."""
    ordinary = [Node(f"application-{index}", {}) for index in range(3)]
    monkeypatch.setattr(operator_pods, "NODES", [*ordinary, *(Node(f"storage-{index}", LABEL) for index in range(3))])


def install(values: Manifest) -> list[Manifest]:
    """Return the objects of the chart, followed by those that the operator creates for them."""
    objects = rendered("curve", NAMESPACE, merged(values, {"cluster": {"spec": EVERY_DAEMON}}))
    (spec,) = (each["spec"] for each in objects if each["kind"] == "CurveCluster")
    return [*objects, *operator_pods.workloads(spec, NAMESPACE)]


def pod_specs(objects: list[Manifest]) -> dict[str, Manifest]:
    pods = [each for each in objects if each["kind"] == "Pod"]
    pods += [operator_pods.pod_of(each) for each in objects if "template" in each.get("spec", {})]
    return {each["metadata"]["name"]: each["spec"] for each in pods}


def is_confined(pod: Manifest) -> bool:
    return pod.get("nodeName", "").startswith("storage-") or pod.get("nodeSelector", {}).items() >= LABEL.items()


def find_secrets(value: Any) -> Iterator[str]:
    """Yield the Secrets that a pod's volumes and environment variables name."""
    if isinstance(value, list):
        for each in value:
            yield from find_secrets(each)
    elif isinstance(value, dict):
        for key, content in value.items():
            if key in ("secret", "secretRef", "secretKeyRef"):
                yield content.get("secretName") or content["name"]
            else:
                yield from find_secrets(content)


def find_rights(pod: Manifest, objects: list[Manifest]) -> set[tuple[str, str]]:
    account = pod.get("serviceAccountName", "default")
    bindings = [each for each in objects if any(subject["name"] == account for subject in each.get("subjects", ()))]
    bound = {(each["roleRef"]["kind"], each["roleRef"]["name"]) for each in bindings}
    rules = [rule for each in objects if (each["kind"], each["metadata"]["name"]) in bound for rule in each["rules"]]
    return {(resource, verb) for rule in rules for resource in rule["resources"] for verb in rule["verbs"]}


def find_exposed(objects: list[Manifest]) -> set[str]:
    """Return the pods that can run on an ordinary node, and have a Secret or rights that can lead to one."""
    return {
        name
        for name, pod in pod_specs(objects).items()
        if not is_confined(pod)
        and (set(find_secrets(pod)) - {PUBLIC_SECRET} or find_rights(pod, objects) - HARMLESS_RIGHTS)
    }


def test_no_pod_outside_the_dedicated_nodes_has_access_to_a_secret() -> None:
    objects = install(VALUES)
    assert not find_exposed(objects)
    elsewhere = {name for name, pod in pod_specs(objects).items() if not is_confined(pod)}
    assert {name for name in elsewhere if "test" not in name} == {"curve-csi-node", "curve-keeper", "curve-volumehost"}


def test_default_values_expose_the_secrets() -> None:
    exposed = " ".join(find_exposed(install({})))
    for part in ("operator", "apply-crds", "csi-controller", "etcd", "mds", "snapshotclone", "dashboard", "worker"):
        assert part in exposed


def test_confined_pods_tolerate_the_taint_and_are_pinned_only_to_dedicated_nodes() -> None:
    for name, pod in pod_specs(install(VALUES)).items():
        if is_confined(pod):
            assert any(each.get("key", TAINT) == TAINT for each in pod["tolerations"]), name
            assert "application-" not in str(pod), name


def test_controller_keeps_its_default_tolerations() -> None:
    defaults = yaml.safe_load((CHART / "values.yaml").read_text())["csi"]["controller"]["tolerations"]
    assert all(each in VALUES["csi"]["controller"]["tolerations"] for each in defaults)
