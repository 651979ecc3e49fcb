"""Test the operator's resource use with many nodes, on a separate control plane. Run with -s to see the figures."""

import json
import os
import re
import time
from pathlib import Path
from typing import Any

import aiohttp
import pytest
import yaml

from curve_kube.objects.core import Node
from curve_kube.objects.custom import CurveCluster
from curve_operator.api import crd, kinds
from curve_operator.kube.connection import connect
from curve_storage.units import MiB, parse_size
from tests.support.control_plane import ControlPlane
from tests.support.fake_cluster import Operator, fake_cluster, settled

NODES = int(os.environ.get("CURVE_TEST_NODES") or (1000 if os.environ.get("ALL") else 200))
VALUES = Path(__file__).resolve().parents[3] / "charts" / "curve" / "values.yaml"
MAX_ETCD_OBJECT_BYTES = 1.5 * MiB
pytestmark = [
    pytest.mark.etcd,
    pytest.mark.timeout(1800),
    pytest.mark.slow,
]


@pytest.fixture(autouse=True)
def nothing_left() -> None:
    """Override the package's cleanup fixture, which would start a second control plane."""


def node(index: int) -> dict[str, Any]:
    """Return a Node of realistic size, including a list of 50 images."""
    images = [{"names": [f"registry.example/team/image{n}@sha256:{n:064x}", f"registry.example/team/image{n}:1"],
               "sizeBytes": n} for n in range(50)]  # fmt: skip
    metadata = {"name": f"node-{index:04}", "labels": {"topology.kubernetes.io/zone": f"z{index % 3}"}}
    status = {"conditions": [{"type": "Ready", "status": "True"}], "images": images}
    return {"apiVersion": "v1", "kind": "Node", "metadata": metadata, "status": status}


async def read_metrics(operator: Operator) -> dict[str, float]:
    async with aiohttp.request("GET", f"http://127.0.0.1:{operator.port}/metrics") as answer:
        found = dict(re.findall(r"(?m)^curve_operator_(\w+) (\S+)$", await answer.text()))
    process = Path(f"/proc/{operator.process.pid}")
    found["memory"] = int(re.findall(r"VmHWM:\s+(\d+)", (process / "status").read_text())[0]) * 1024
    found["cpu"] = sum(map(int, (process / "stat").read_text().split()[13:15])) / os.sysconf("SC_CLK_TCK")
    return {name: float(value) for name, value in found.items()}


async def test_operator_memory_api_requests_and_status_size_stay_bounded_with_many_nodes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with ControlPlane(tmp_path) as plane:
        plane.apply(*map(crd.render, kinds.ALL))
        assert plane.kubectl("wait", "--for=condition=Established", "crd", "--all").returncode == 0
        monkeypatch.setenv("KUBECONFIG", str(plane.kubeconfig))
        async with connect() as kube, fake_cluster(plane, kube, tmp_path) as cluster:
            for index in range(NODES):
                await kube.create(Node, node(index))
            await cluster.apply({"storage": {"nodeSelector": {}, "devices": [{"name": "nvme1n1"}]}})
            began = time.monotonic()
            async with cluster.operator("first", "curve:1") as first:
                status = await cluster.until(settled, first.assert_still_running, seconds=1200)
                assert status["ready"] == f"{NODES + 7}/{NODES + 7}"
                made = time.monotonic() - began
                limit = (await read_metrics(first))["memory"]
            # An operator that takes over an existing cluster reads all of its objects at once.
            async with cluster.operator("second", "curve:1") as second:

                async def after(rounds: float) -> dict[str, float]:
                    """Wait until the operator is idle after this many reconciles, and return its metrics."""
                    last: dict[str, float] = {}
                    while True:
                        await second.assert_still_running()
                        try:
                            now = await read_metrics(second)
                        except aiohttp.ClientError:
                            continue
                        if now["rounds_total"] >= rounds and now["cpu"] - last.get("cpu", -1) < 0.05:
                            return now
                        last = now

                before = await after(1)
                mark = {"metadata": {"annotations": {"woken": "1"}}}
                woken = await kube.patch(CurveCluster, "curve", cluster.namespace, mark)
                idle = await after(before["rounds_total"] + 1)
            resource = await cluster.resource()
    rounds = idle["rounds_total"] - before["rounds_total"]
    each = {name: (idle[name] - before[name]) / rounds for name in ("round_seconds_sum", "cpu", "api_requests_total")}
    limit = max(limit, idle["memory"])
    size = len(json.dumps(resource, separators=(",", ":")))
    print(
        f"\n{NODES} nodes: healthy after {made:.0f} s; an idle round takes {each['round_seconds_sum']:.1f} s, "
        f"{each['cpu']:.1f} s of CPU and {each['api_requests_total']:.0f} requests; at most {limit / MiB:.0f} MiB of "
        f"memory; the resource has {size / 1024:.0f} KiB"
    )
    assert resource["metadata"]["resourceVersion"] == woken["metadata"]["resourceVersion"], "an idle round writes"
    assert each["api_requests_total"] < 25 + NODES / 20
    assert limit < parse_size(yaml.safe_load(VALUES.read_text())["operator"]["resources"]["limits"]["memory"]) * (
        0.3 + NODES / 2000
    )
    assert size / NODES * 1000 < MAX_ETCD_OBJECT_BYTES / 4
