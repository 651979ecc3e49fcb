"""Tests that the chart's pods fit the nodes and the version of Kubernetes."""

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
    pods = pod_specs(rendered("curve", "curve", {"cluster": {"allowBootDisks": True}}, f"--kube-version={version}"))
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


CLAIM_SETS = {"volumeClaimSets": [{"name": "ssd", "count": 3, "storageClassName": "gp3", "size": "100Gi"}]}
ON_CLAIMS = {"etcd": {"volumeClaim": {"storageClassName": "gp3"}}, "storage": CLAIM_SETS, "metaserver": CLAIM_SETS}
EKS = "--kube-version=1.33.4-eks-e386d34"


@pytest.mark.parametrize(
    ("flag", "service"),
    [
        (EKS, "EKS"),
        ("--api-versions=vpcresources.k8s.aws/v1beta1", "EKS"),
        ("--kube-version=1.33.5-gke.1", "GKE"),
        ("--api-versions=acn.azure.com/v1alpha", "AKS"),
    ],
)
def test_managed_service_gets_data_on_boot_disks_only_if_the_user_insists(flag: str, service: str) -> None:
    with pytest.raises(AssertionError, match=f"boot disks, which {service} erases"):
        rendered("curve", "curve", {}, flag)
    assert rendered("curve", "curve", {"cluster": {"allowBootDisks": True}}, flag)


def test_every_daemon_with_data_must_leave_the_boot_disks() -> None:
    assert rendered("curve", "curve", {"cluster": {"spec": ON_CLAIMS}}, EKS)
    on_one_node = {**CLAIM_SETS, "nodes": [{"name": "a", "directories": [{"path": "/data"}]}]}
    for part, value in (("etcd", {}), ("metaserver", {}), ("storage", {}), ("storage", on_one_node)):
        with pytest.raises(AssertionError, match=rf"In cluster.spec, \w+ {part}\.[\w ]+ \(see"):
            rendered("curve", "curve", {"cluster": {"spec": {**ON_CLAIMS, part: value}}}, EKS)
