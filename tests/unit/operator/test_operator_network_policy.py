"""The NetworkPolicy of the chart curve-cluster, held against the pods that the operator makes."""

from __future__ import annotations

import subprocess
from pathlib import Path
from typing import Any

import yaml
from control_plane import program

CHART = Path(__file__).resolve().parents[3] / "charts" / "curve-cluster"


def test_everybody_reaches_the_metrics_and_nothing_else_whatever_the_ports(make_world: Any) -> None:
    storage = {"useAllNodes": True, "directories": [{"path": "/d0"}], "port": 8201, "httpPort": 9201}
    spec = {"mds": {"port": 6701, "httpPort": 7701}, "storage": storage}
    world = make_world(spec)
    for _ in range(4):
        world.step()
        world.run_all()
    values = yaml.safe_dump({"spec": spec, "networkPolicy": {"enabled": True}})
    command = [program("helm"), "template", "release", CHART, "--values=-", "--show-only=templates/policy.yaml"]
    policy = next(yaml.safe_load_all(subprocess.check_output(command, input=values, text=True)))
    public = {each["port"] for rule in policy["spec"]["ingress"] if "from" not in rule for each in rule["ports"]}
    reached = {
        port["containerPort"]
        for (kind, _), item in world.objects.items()
        if kind == "StatefulSet"
        for port in item["spec"]["template"]["spec"]["containers"][0]["ports"]
        if public & {port["name"], port["containerPort"]}
    }
    assert reached == {2381, 7701, 9201}
