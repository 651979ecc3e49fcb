"""Test the measuring program and the report of `kubectl curve bench`."""

import json
import subprocess
import sys
from dataclasses import asdict, replace
from pathlib import Path
from unittest.mock import Mock

import pytest
from rich.console import Console

from curve_kube.objects.core import Node, NodeInfo, NodeStatus
from curve_kube.objects.decoding import convert
from curve_kube.objects.meta import ObjectMeta
from curve_kube.objects.pods import Pod, PodStatus
from curve_kube.objects.storage import StorageClass
from curve_kubectl import bench, probe
from curve_kubectl.client import Kubectl
from curve_kubectl.collector import Collector
from curve_storage.diagnosis.model import ClusterState, Disk, Status
from curve_storage.errors import CurveError, DeadlineExceeded
from curve_storage.units import GiB

JOB = bench.Job("read", 1, iops=100, max_iops=1e5, bytes_per_second=4e5, median_seconds=2e-5, p99_seconds=0.01)


def run_probe(directory: Path) -> subprocess.CompletedProcess[str]:
    arguments = json.dumps({"directory": str(directory), "mebibytes": 1, "seconds": 0})
    command = [sys.executable, "-IS", probe.__file__, "benchmark", arguments]
    return subprocess.run(command, capture_output=True, text=True, check=False)


def test_program_needs_only_the_standard_library_and_leaves_no_file(tmp_path: Path) -> None:
    jobs = convert(json.loads(run_probe(tmp_path).stdout), bench.Measurement).jobs
    assert len(jobs) == 7 and all(0 < each.median_seconds <= each.p99_seconds for each in jobs)
    assert not list(tmp_path.iterdir())


def test_program_names_the_error_of_an_unusable_volume(tmp_path: Path) -> None:
    done = run_probe(tmp_path / "absent")
    assert done.returncode == 1
    assert done.stderr == "cannot measure the volume with direct I/O: No such file or directory\n"


def test_program_creates_a_limited_number_of_files(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(probe, "_MAX_FILES", 1)
    probe._measure_small_files(str(tmp_path), 0.1)
    assert [each.stat().st_size for each in tmp_path.iterdir()] == [4096]


def node(name: str, memory: str) -> Node:
    info = NodeInfo(kernel_version="6.12", kubelet_version="v1.34.1", os_image="Debian", architecture="amd64")
    return Node(ObjectMeta(name=name), status=NodeStatus(node_info=info, capacity={"cpu": "8", "memory": memory}))


def measure(answer: str | CurveError, state: ClusterState, *nodes: Node) -> bench.Report:
    """Run the benchmark in a pod that gives this answer, and check that the pod is deleted."""
    objects = {StorageClass: StorageClass(reclaim_policy="Delete"), Pod: Pod(status=PodStatus(phase="Running"))}
    kubectl = Mock(Kubectl, namespace="secret", require=lambda kind, _: objects[kind])
    kubectl.execute.side_effect = [answer]
    collector = Mock(Collector, objects=nodes, collect=lambda: state)
    try:
        return bench.run(kubectl, collector, {"containers": [{}]}, "fast", mebibytes=8, seconds=1, timeout=10)
    finally:
        kubectl.delete.assert_called_once()


def answer_with(job: bench.Job) -> str:
    return json.dumps(asdict(bench.Measurement("Xeon", [job])))


def render(report: bench.Report) -> list[str]:
    console = Console(width=200)
    with console.capture() as capture:
        console.print(bench.render(report))
    return [" ".join(line.split()) for line in capture.get().splitlines()]


def test_report_has_the_versions_and_the_hardware_but_no_names() -> None:
    disks = [Disk(id=each, node="secret", device="secret", capacity=100 * GiB) for each in (1, 2)]
    state = ClusterState(time=0, status=Status(versions=["1.2.3"]), disks=disks)
    nodes = node("secret-1", "32768000Ki"), node("secret-2", "32768004Ki"), node("secret-3", "16Gi")
    report = measure(answer_with(JOB), state, *nodes)
    assert render(report)[:6] == [
        "StorageClass fast, with a file of 8 MiB, 1 s for each job",
        "Curve 1.2.3, healthy",
        "Nodes 2 with 8 CPUs, 31 GiB, amd64, Debian, kernel 6.12, Kubernetes v1.34.1",
        "Nodes 1 with 8 CPUs, 16 GiB, amd64, Debian, kernel 6.12, Kubernetes v1.34.1",
        "Pod's CPU Xeon",
        "Curve's disks 2 of 100 GiB",
    ]
    assert "secret" not in repr(report)


def test_report_says_what_is_unknown() -> None:
    lines = render(measure(answer_with(JOB), ClusterState(time=0)))
    assert {"Curve unknown", "Nodes unknown", "Curve's disks unknown", "Their syncs unknown"} <= set(lines)


@pytest.mark.parametrize(("iops", "is_marked"), [(100, False), (50_000, True)])
def test_report_marks_a_result_near_the_limit_of_the_program(iops: int, is_marked: bool) -> None:
    lines = render(measure(answer_with(replace(JOB, iops=iops)), ClusterState(time=0)))
    assert f"read 1 {iops} 390.6 KiB/s 0.020 ms 10.0 ms" + (" *" if is_marked else "") in lines
    assert lines[-1].startswith("* The measuring program") == is_marked


@pytest.mark.parametrize(
    "answer",
    ["", "[]", "[" * 100_000, *(answer_with(replace(JOB, iops=float(each))) for each in ("nan", "inf", "-1"))],
    ids=["empty", "list", "deep", "nan", "inf", "negative"],
)
def test_invalid_answer_of_the_pod_is_an_error(answer: str) -> None:
    with pytest.raises(CurveError, match="has sent an invalid result"):
        measure(answer, ClusterState(time=0))


def test_stalled_volume_is_named_when_the_time_is_up() -> None:
    with pytest.raises(DeadlineExceeded, match="within 18 seconds, so the volume is stalled"):
        measure(DeadlineExceeded("it has not finished"), ClusterState(time=0))
