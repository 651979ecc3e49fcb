"""Format the results of a comparison with other storage systems."""

from collections.abc import Mapping, Sequence
from typing import Any

from rich.table import Table

from bench.block.__main__ import COST_TITLES, cost_cells
from bench.harness.block_jobs import Job
from bench.harness.output import columns

SYSTEMS = ("curve", "ceph", "gluster", "gluster-strict")
MEANING = {
    "curve": "acknowledged: synced in the log of two of three replicas at least (loop device, with TLS)",
    "ceph": "acknowledged: in the log of all three OSDs (RBD through fio's engine, no client cache)",
    "gluster": "acknowledged: in the page caches of the bricks; only write_4k_qd1 (with fsync) is durable",
    "gluster-strict": "O_DIRECT on the bricks, nothing written behind",
}


def ratio_to_peer(results: Mapping[str, Any], peer: str) -> float | None:
    """Return Curve's result on a loop device as a multiple of a peer's, or None if either is missing."""
    ours = results.get("fuse")
    theirs = results.get(peer)
    return round(ours / theirs, 2) if ours and theirs else None


def table(results: Mapping[str, Mapping[str, Any]], jobs: Sequence[Job], systems: Sequence[str]) -> Table:
    peers = [system for system in systems if system != "curve"]
    titles = ["JOB", "RAW", "RAW SYNC", "CURVE", *(peer.upper() for peer in peers)]
    out = columns([*titles, *(f"CURVE / {peer.upper()}" for peer in peers), *COST_TITLES], left=("JOB",))
    for job in jobs:
        entry = results[job.key]
        cells = [f"{entry[key]:,.0f}" if key in entry else "-" for key in ("raw", "raw_sync", "fuse", *peers)]
        multiples = [ratio_to_peer(entry, peer) for peer in peers]
        cells += ["-" if value is None else f"{value:.2f} ×" for value in multiples]
        out.add_row(f"{job.key} ({job.unit})", *cells, *cost_cells(entry))
    return out


def durability(systems: Sequence[str], versions: Mapping[str, str]) -> str:
    """Describe what an acknowledged write means in each system, because the guarantees affect the results."""
    return "\n".join(
        f"{system}{f' ({versions[system]})' if system in versions else ''}: {MEANING[system]}" for system in systems
    )
