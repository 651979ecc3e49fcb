"""Measure a StorageClass with a temporary claim and pod, and describe the cluster on which that was done.

A *job* is one I/O pattern, and its *depth* is the number of threads that run it at once. `base` is the spec of an idle
pod. The `Collector` reads the cluster's metrics, from which `measure_disks` derives the load of each disk.
"""

import time
from collections import Counter
from collections.abc import Iterable, Iterator
from dataclasses import asdict, dataclass
from typing import Annotated, Any

import msgspec
from rich.console import Group

from curve_kube.objects.core import Node
from curve_kube.objects.decoding import convert
from curve_kube.objects.storage import StorageClass
from curve_kubectl import probe, probe_pod
from curve_kubectl.client import Kubectl
from curve_kubectl.collector import Collector
from curve_operator.inventory import parse_bytes
from curve_storage.cli.output import Column, table
from curve_storage.cli.terminal import say
from curve_storage.diagnosis.model import BLOCK, ClusterState
from curve_storage.diagnosis.rates import measure
from curve_storage.diagnosis.report import format_latency
from curve_storage.errors import CurveError, DeadlineExceeded, FailedPrecondition
from curve_storage.units import GiB, MiB, format_size

_USER = 10001
_MAX_TOOL_SHARE = 0.1
"""The fraction of a job's `max_iops` above which the measuring program may have lowered the result."""
_COLUMNS = (
    Column("JOB", lambda row: row["job"]),
    Column("DEPTH", lambda row: str(row["depth"]), right=True),
    Column("IOPS", lambda row: f"{row['iops']:.0f}", right=True),
    Column("THROUGHPUT", lambda row: f"{format_size(row['bytes_per_second'])}/s", right=True),
    Column("MEDIAN", lambda row: _format_latency(row["median_seconds"]), right=True),
    Column("P99", lambda row: _format_latency(row["p99_seconds"]), right=True),
    Column("", lambda row: "*" if row["is_tool_limited"] else ""),
)

_Figure = Annotated[float, msgspec.Meta(ge=0, le=1e15)]
"""A number from the pod. The bounds exclude infinity and NaN."""


@dataclass(frozen=True)
class Job:
    """The result of one job. `max_iops` is what the measuring program reaches in the same pod without any storage."""

    job: str
    depth: int
    iops: _Figure
    max_iops: _Figure
    bytes_per_second: _Figure
    median_seconds: _Figure
    p99_seconds: _Figure

    @property
    def is_tool_limited(self) -> bool:
        return self.iops > self.max_iops * _MAX_TOOL_SHARE


@dataclass(frozen=True)
class Measurement:
    """What the pod reports. `cpu_model` is empty if its kernel names none, as on arm64."""

    cpu_model: str
    jobs: list[Job]


@dataclass(frozen=True)
class Report:
    """The results, with what is needed to judge them. It has no names of nodes, namespaces or PVCs, and no addresses.

    A text or list is empty if it is unknown.

    Attributes:
        nodes: A description of each kind of node, with their number.
        disk_bytes: The capacity of each chunkserver.
        disk_sync_seconds: The mean sync latency of each of Curve's disks during the run.
    """

    storage_class: str
    file_bytes: int
    seconds: float
    versions: list[str]
    health: str
    nodes: list[str]
    cpu_model: str
    disk_bytes: list[int]
    disk_sync_seconds: list[float]
    jobs: list[Job]


def pod_spec(kubectl: Kubectl, base: dict[str, Any], storage_class: str) -> dict[str, Any]:
    """Return a pod for the `restricted` Pod Security level. Its claim is ephemeral, and so is deleted with it."""
    if kubectl.require(StorageClass, storage_class).reclaim_policy != "Delete":
        raise FailedPrecondition(
            f"the StorageClass {storage_class} would retain the temporary volume", todo="Choose another with --class"
        )
    container = {
        **base["containers"][0],
        "securityContext": {"allowPrivilegeEscalation": False, "capabilities": {"drop": ["ALL"]}},
        "volumeMounts": [{"name": "data", "mountPath": "/data"}],
    }
    claim = {
        "accessModes": ["ReadWriteOnce"],
        "storageClassName": storage_class,
        "resources": {"requests": {"storage": "1Gi"}},
    }
    return {
        **base,
        "securityContext": {
            "runAsNonRoot": True,
            "runAsUser": _USER,
            "fsGroup": _USER,
            "seccompProfile": {"type": "RuntimeDefault"},
        },
        "containers": [container],
        "volumes": [{"name": "data", "ephemeral": {"volumeClaimTemplate": {"spec": claim}}}],
    }


def run(
    kubectl: Kubectl,
    collector: Collector,
    base: dict[str, Any],
    storage_class: str,
    *,
    mebibytes: int,
    seconds: float,
    timeout: float,
) -> Report:
    """Run the jobs in a temporary pod in the namespace of `kubectl`. The pod must start within `timeout` seconds."""
    with probe_pod.create(kubectl, "bench", [pod_spec(kubectl, base, storage_class)]) as (name,):
        say(f"waiting for the pod {name} and its PVC", err=True)
        pod = probe_pod.wait_until_running(kubectl, name, time.monotonic() + timeout)
        say(f"measuring on the node {pod.spec.node_name}", err=True)
        before = collector.collect()
        measurement = _measure_in_pod(kubectl, name, mebibytes, seconds, timeout)
        after = collector.collect()
    return Report(
        storage_class=storage_class,
        file_bytes=mebibytes * MiB,
        seconds=seconds,
        versions=after.status.versions if after.status else [],
        health=after.status.health if after.status else "",
        nodes=describe_nodes(each for each in collector.objects if isinstance(each, Node)),
        cpu_model=measurement.cpu_model,
        disk_bytes=sorted(disk.capacity for disk in after.disks if disk.kind == BLOCK),
        disk_sync_seconds=_list_sync_latencies(before, after),
        jobs=measurement.jobs,
    )


def _measure_in_pod(kubectl: Kubectl, name: str, mebibytes: int, seconds: float, timeout: float) -> Measurement:
    # `timeout` allows for writing the test file. The small files take two more turns: to be created and to be removed.
    limit = timeout + seconds * (len(probe.JOBS) + 2)
    try:
        answer = probe_pod.call(
            kubectl, name, probe.benchmark, limit, directory="/data", mebibytes=mebibytes, seconds=seconds
        )
        return convert(answer, Measurement)
    except DeadlineExceeded:
        raise DeadlineExceeded(
            f"the measurement has not finished within {limit:g} seconds, so the volume is stalled or very slow",
            todo="Check the storage with `kubectl curve doctor`, or lower --mebibytes, or raise --timeout",
        ) from None
    except (ValueError, RecursionError, msgspec.ValidationError) as error:
        raise CurveError(
            f"the pod {name} has sent an invalid result: {error}", todo="Check the image and the node"
        ) from None


def _list_sync_latencies(before: ClusterState, after: ClusterState) -> list[float]:
    return sorted(load.sync_latency for load in measure(before, after).disks.values() if load.sync_latency)


def describe_nodes(nodes: Iterable[Node]) -> list[str]:
    """Return one line for each combination of hardware and software, with its number of nodes."""

    def describe(node: Node) -> str:
        info = node.status.node_info
        capacity = node.status.capacity
        # The memory of equal machines differs by a few pages.
        hardware = f"{capacity.get('cpu', '?')} CPUs, {parse_bytes(capacity.get('memory')) / GiB:.0f} GiB"
        software = f"{info.os_image}, kernel {info.kernel_version}, Kubernetes {info.kubelet_version}"
        return f"{hardware}, {info.architecture}, {software}"

    return [f"{count} with {text}" for text, count in Counter(map(describe, nodes)).most_common()]


def render(report: Report) -> Group:
    """Render the report as plain text."""
    rows = [asdict(job) | {"is_tool_limited": job.is_tool_limited} for job in report.jobs]
    notes = ["Reads bypass the pod's page cache, but the storage system may serve them from its own caches."]
    if any(job.is_tool_limited for job in report.jobs):
        notes.append("* The measuring program may be the limit, so the storage may be faster. Use fio for this job.")
    facts = [f"{label:<14}{text or 'unknown'}" for label, text in _list_facts(report)]
    return Group(*facts, "", table(rows, _COLUMNS), "", *notes)


def _list_facts(report: Report) -> Iterator[tuple[str, str]]:
    """Yield the label and the text of each line above the table."""
    load = f"a file of {format_size(report.file_bytes)}, {report.seconds:g} s for each job"
    yield "StorageClass", f"{report.storage_class}, with {load}"
    yield "Curve", ", ".join(filter(None, (*report.versions, report.health)))
    for text in report.nodes or [""]:
        yield "Nodes", text
    yield "Pod's CPU", report.cpu_model
    sizes = Counter(map(format_size, report.disk_bytes))
    yield "Curve's disks", ", ".join(f"{count} of {size}" for size, count in sizes.items())
    syncs = report.disk_sync_seconds
    yield "Their syncs", f"{_format_latency(min(syncs))} to {_format_latency(max(syncs))}" if syncs else ""


def _format_latency(seconds: float) -> str:
    # The usual format would show the latency of a fast disk as zero.
    return f"{1000 * seconds:.3f} ms" if seconds < 0.001 else format_latency(seconds)
