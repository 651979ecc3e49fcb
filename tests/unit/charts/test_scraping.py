"""The PodMonitors keep the labels of PVCs, identify each target and reach the CSI sidecars."""

import pytest

from tests.unit.charts.test_render import pods, render

ENABLED = "metrics.podMonitor.enabled=true"


@pytest.mark.parametrize("part", ["cluster", "csi", "operator"])
def test_monitors_honor_labels_and_identify_targets(part: str) -> None:
    monitors = [each for each in render(part, ENABLED) if each["kind"] == "PodMonitor"]
    assert monitors
    for monitor in monitors:
        for endpoint in monitor["spec"]["podMetricsEndpoints"]:
            added = {each["targetLabel"]: each.get("replacement") for each in endpoint["relabelings"]}
            assert endpoint["honorLabels"] and {"component", "node"} <= added.keys()
            # One operator serves several clusters, so it sets this label itself.
            cluster = None if part == "operator" else f"{monitor['metadata']['namespace']}/curve"
            assert added.get("curve_cluster") == cluster


def test_each_sidecar_is_scraped_on_its_own_port_unless_it_has_an_address() -> None:
    given = "csi.sidecars.attacher.extraArgs={--metrics-address=:8080}"
    documents = render("csi", ENABLED, "networkPolicy.enabled=true", given)
    specs = {(each["kind"], each["metadata"]["name"]): each.get("spec") for each in documents}
    scraped = {each["port"] for each in specs["PodMonitor", "curve-csi"]["podMetricsEndpoints"]}
    assert scraped == {each["port"] for each in specs["NetworkPolicy", "curve-csi"]["ingress"][-1]["ports"]}
    containers = {each["name"]: each for each in dict(pods(documents))["curve-csi-controller"]["containers"]}
    assert "--http-endpoint" not in str(containers.pop("attacher"))
    for container in containers.values():
        (port,) = container["ports"]
        assert port["name"] in scraped and any(arg.endswith(f":{port['containerPort']}") for arg in container["args"])
    assert len({each["ports"][0]["containerPort"] for each in containers.values()}) == len(containers) >= 6
