"""Measure a StorageClass with a temporary claim and pod.

A *job* is one I/O pattern of `probe.JOBS`, and its *depth* is the number of threads that run it at once. `base` is the
spec of an idle pod. The `Collector` reads the cluster's metrics, from which `measure` derives the load of each disk.
"""

from __future__ import annotations

import time
from typing import Any

from rich.console import Group

from curve_kube.objects.storage import StorageClass
from curve_kubectl import probe, probe_pod
from curve_kubectl.client import Kubectl
from curve_kubectl.collector import Collector
from curve_storage.cli.output import Column, table
from curve_storage.diagnosis.rates import measure
from curve_storage.diagnosis.report import format_latency
from curve_storage.errors import FailedPrecondition
from curve_storage.units import format_size

_USER = 10001
_COLUMNS = (
    Column("JOB", lambda row: row["job"]),
    Column("DEPTH", lambda row: str(row["depth"]), right=True),
    Column("IOPS", lambda row: f"{row['iops']:.0f}", right=True),
    Column("THROUGHPUT", lambda row: f"{format_size(row['bytes_per_second'])}/s", right=True),
    Column("MEDIAN", lambda row: format_latency(row["median_seconds"]), right=True),
    Column("P99", lambda row: format_latency(row["p99_seconds"]), right=True),
)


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
    kubectl: Kubectl, collector: Collector, spec: dict[str, Any], mebibytes: int, seconds: float, timeout: float
) -> dict[str, Any]:
    """Run the I/O benchmarks in a temporary pod in the namespace of `kubectl`, and return their results.

    The results include the sync latency of the cluster's disks during the run.
    """
    with probe_pod.create(kubectl, "bench", [spec]) as (name,):
        pod = probe_pod.wait_until_running(kubectl, name, time.monotonic() + timeout)
        before = collector.collect()
        limit = timeout + seconds * len(probe.JOBS)
        jobs = probe_pod.call(
            kubectl, name, probe.benchmark, limit, directory="/data", mebibytes=mebibytes, seconds=seconds
        )
        disks = measure(before, collector.collect()).disks
    syncs = {disk: load.sync_latency for disk, load in disks.items() if load.sync_latency}
    return {"node": pod.spec.node_name, "jobs": jobs, "disk_sync_seconds": syncs}


def render(result: dict[str, Any]) -> Group:
    """Render the results of the I/O benchmarks for the terminal."""
    syncs = result["disk_sync_seconds"].values()
    latency = f"{format_latency(min(syncs))} to {format_latency(max(syncs))}" if syncs else "unknown"
    footer = f"The pod ran on {result['node']}. The mean sync latency of Curve's disks was {latency}."
    return Group(table(result["jobs"], _COLUMNS), "", footer)
