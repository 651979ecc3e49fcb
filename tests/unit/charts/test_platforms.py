"""Tests that the chart's pods fit the nodes and the version of Kubernetes."""

from __future__ import annotations

from typing import Any

import pytest

from tests.support.chart_objects import REGISTRY, rendered
from tests.support.operator_pods import workloads

LINUX = {"kubernetes.io/os": "linux"}
OWN = {"placement": {"nodeSelector": {"own": "yes"}}}


def pod_specs(value: Any) -> list[dict[str, Any]]:
    if isinstance(value, dict):
        return [value] if isinstance(value.get("containers"), list) else pod_specs(list(value.values()))
    return [spec for each in value for spec in pod_specs(each)] if isinstance(value, list) else []


@pytest.mark.parametrize("architecture", ["", "arm64"])
def test_every_pod_selects_nodes_that_can_run_the_image(architecture: str) -> None:
    spec = {"mds": OWN, "metaserver": {"worker": OWN}, "dashboard": {"enabled": True}}
    cluster = {"spec": spec, "filesystem": {"spec": {"objectServer": OWN}}}
    objects = rendered(
        "curve", "curve", {"image": {"registry": REGISTRY, "architecture": architecture}, "cluster": cluster}
    )
    specs = {each["kind"]: each.get("spec") for each in objects}
    label = {"kubernetes.io/arch": architecture} if architecture else {}
    assert specs["CurveCluster"]["storage"]["nodeSelector"] == label
    assert specs["CurveFilesystem"]["objectServer"]["placement"]["nodeSelector"] == {"own": "yes", **label}
    # A pod that names its node runs where a daemon has left data.
    daemons = workloads({**specs["CurveCluster"], "storage": {"nodeSelector": {}, "directories": [{}]}}, "curve")
    pods = [each for each in pod_specs([*objects, *daemons]) if "nodeName" not in each]
    assert len(pods) > 15
    for pod in pods:
        assert pod["nodeSelector"].items() >= (LINUX | label).items(), pod["containers"][0]["name"]


@pytest.mark.parametrize(("version", "disabled"), [("1.31.4-eks-1", True), ("1.32.0-gke.1", False)])
def test_resizer_recovers_from_failures_only_where_kubernetes_can(version: str, disabled: bool) -> None:
    pods = pod_specs(rendered("curve", "curve", {}, f"--kube-version={version}"))
    resizers = [each for pod in pods for each in pod["containers"] if each["name"].endswith("resizer")]
    assert {"--feature-gates=RecoverVolumeExpansionFailure=false" in each["args"] for each in resizers} == {disabled}


def test_network_policies_are_on_and_let_an_ingress_reach_the_dashboard() -> None:
    def dashboard_rules(values: dict[str, Any]) -> list[Any]:
        objects = rendered("curve", "curve", values)
        (policy,) = (each for each in objects if (each["kind"], each["metadata"]["name"]) == ("NetworkPolicy", "curve"))
        return [rule for rule in policy["spec"]["ingress"] if rule["ports"] == [{"port": "web"}]]

    assert not dashboard_rules({})
    exposed = {"spec": {"dashboard": {"enabled": True}}, "dashboardIngress": {"host": "curve.example.com"}}
    assert dashboard_rules({"cluster": exposed}) == [{"ports": [{"port": "web"}]}]
