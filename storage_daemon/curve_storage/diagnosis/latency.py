"""Divide the latency of a claim by layer, and find what makes it slow.

A *claim* is a PVC, and a *layer* is a stage in which its requests spend time, such as "throttle" or "disk sync".
Requests are not traced. The layers below the node are estimated from the means of the disks that hold the claim.

Several calculations use the fact that the seconds spent in a stage per second equal the average number of requests in
it (Little's law). Dividing that by the requests per second gives the seconds per request. For example, if 2 requests
are waiting for the I/O limit on average (`throttled`) at 100 IOPS, each request waits for 20 ms.

`before` and `state` are two observations of the cluster, and `rates` has the load of each claim and disk between them.
`changes` yields the increase per second of a metric's counters.
"""

from collections.abc import Iterator
from typing import Final

from curve_storage.diagnosis.catalog import claim_finding, make_finding
from curve_storage.diagnosis.model import BLOCK, ClusterState, Volume
from curve_storage.diagnosis.rates import changes, disk_ids
from curve_storage.diagnosis.report import Finding, Load, Rates, format_latency
from curve_storage.units import KiB, format_size

NOTICEABLE_SECONDS: Final = 0.01
"""The mean latency from which a slow disk or a busy neighbor counts as slowing a claim down."""
_HIGH_SECONDS: Final = 0.1
"""The mean latency that is reported even if nothing else is wrong."""
_THROTTLED_FRACTION: Final = 0.25
"""A claim counts as throttled if more than this fraction of its latency is spent waiting for its I/O limit."""
_NOISY_QUEUE_DEPTH: Final = 4
"""A noisy neighbor has at least this many requests in progress, not counting those that wait for its own limit."""
_NOISY_FACTOR: Final = 5
"""A noisy neighbor also does at least this many times the I/O of the slow claim, as measured by `_cost`."""
_BYTES_PER_REQUEST: Final = 64 * KiB
"""When workloads are compared, transferring this much counts like one more request."""


def divide_latency(state: ClusterState, before: ClusterState, volume: Volume, rates: Rates) -> dict[str, float]:
    """Split the mean latency of a PVC's requests into the seconds spent in each layer, such as disk or network."""
    load = rates.claims.get(volume.name)
    if load is None or not load.latency:
        return {}
    if volume.kind == BLOCK:
        estimates = {"throttle": load.throttled / load.iops, **_estimate_disks(state, before, volume, rates)}
        # `rest` names the layer for the remaining time. Without estimates for the disks, that includes their time too.
        rest = "node and network" if len(estimates) > 1 else "not measured"
    else:
        estimates = {"object store": _estimate_store(state, before, volume, rates)}
        rest = "node and metadata"
    # The estimates can add up to more than the measured latency, so each gets at most what the earlier ones left.
    layers = {}
    left = load.latency
    for name, seconds in estimates.items():
        layers[name] = min(seconds, left)
        left -= layers[name]
    return {**layers, rest: left}


def _estimate_disks(state: ClusterState, before: ClusterState, volume: Volume, rates: Rates) -> dict[str, float]:
    """Return the seconds that the volume's average request spends on chunkservers, by layer."""
    disks = {disk.id for disk in state.disks_of(volume)} & rates.disks.keys()
    if not disks:
        return {}
    ids = disk_ids(state)
    # The time that the requests of all volumes spend on these disks, per second.
    busy = {"read": 0.0, "write": 0.0}
    for target, labels, change in changes(before, state, "curve_chunkserver_io_seconds_count"):
        if ids.get(target.name) in disks and labels["operation"] in busy:
            busy[labels["operation"]] += change.get("curve_chunkserver_io_seconds_sum", 0.0)
    load = rates.claims[volume.name]
    disk_loads = [rates.disks[disk] for disk in disks]
    all_reads = sum(each.read_iops for each in disk_loads) or 1
    all_writes = sum(each.write_iops for each in disk_loads) or 1
    # The volume is charged for that time in proportion to its part of the disks' reads or writes, and the charge is
    # spread over all of its requests. Multiplying a share by a busy time thus gives seconds per request.
    read_share = load.read_iops / all_reads / load.iops
    write_share = load.write_iops / all_writes / load.iops
    # Each write waits for one sync of the write-ahead log. The rest of the time of writes is replication and queueing.
    syncing = min(sum(each.write_iops * (each.sync_latency or 0) for each in disk_loads), busy["write"])
    return {
        "disk sync": write_share * syncing,
        "disk read": read_share * busy["read"],
        "replication and queueing": write_share * (busy["write"] - syncing),
    }


def _estimate_store(state: ClusterState, before: ClusterState, volume: Volume, rates: Rates) -> float:
    """Attribute the same fraction of the claim's latency to the store as of its whole file system's."""

    def total_rate(metric: str) -> float:
        return sum(
            change.get(metric, 0.0)
            for _, labels, change in changes(before, state, metric)
            if labels["filesystem"] == volume.filesystem
        )

    in_store = total_rate("curve_fs_store_request_seconds_sum")
    in_mounts = total_rate("curve_fs_request_seconds_sum")
    return (rates.claims[volume.name].latency or 0.0) * in_store / in_mounts if in_mounts else 0.0


def find_slowdowns(state: ClusterState, volume: Volume, rates: Rates, layers: dict[str, float]) -> Iterator[Finding]:
    """Yield findings on why one PVC is slow, such as its I/O limit or a noisy neighbor.

    They matter only to this PVC, and are therefore not among the findings of the cluster.
    """
    latency = sum(layers.values())
    throttled = layers.get("throttle", 0.0)
    if throttled > _THROTTLED_FRACTION * latency:
        limits = [f"{volume.iops_limit} IOPS"] if volume.iops_limit else []
        limits += [f"{format_size(volume.bandwidth_limit)}/s"] if volume.bandwidth_limit else []
        evidence = f"requests spend {throttled / latency:.0%} of their time waiting for the limit"
        yield claim_finding("throttled", volume.name, f"{evidence} of {' and '.join(limits)}" if limits else evidence)
    elif latency >= NOTICEABLE_SECONDS and (neighbors := _find_noisy_neighbors(state, volume, rates)):
        evidence = "; ".join(_describe_load(name, rates.claims[name]) for name in neighbors[:3])
        yield claim_finding("noisy_neighbor", volume.name, evidence)
    elif latency >= _HIGH_SECONDS:
        layer = max(layers, key=lambda name: layers[name])
        evidence = f"a request takes {format_latency(latency)}, with {format_latency(layers[layer])} for: {layer}"
        if layer == "disk sync":
            disk = max(state.disks_of(volume), key=lambda disk: rates.disks.get(disk.id, Load()).sync_latency or 0)
            evidence += f". The slowest is {disk}"
            yield make_finding("disk_slow", f"disk/{disk.id}", evidence, [volume.name], name=disk.name)
        else:
            code = "object_store_slow" if layer == "object store" else "high_latency"
            yield claim_finding(code, volume.name, evidence)


def _cost(load: Load) -> float:
    return load.iops + (load.read_bytes + load.write_bytes) / _BYTES_PER_REQUEST


def _describe_load(name: str, load: Load) -> str:
    bandwidth = format_size(load.read_bytes + load.write_bytes)
    return f"{name} runs {load.iops:.0f} IOPS and {bandwidth}/s, with {load.queue_depth:.0f} requests in progress"


def _find_noisy_neighbors(state: ClusterState, volume: Volume, rates: Rates) -> list[str]:
    """Return the claims that share disks with a volume, keep them busy and do far more I/O, the heaviest first."""
    disks = {disk.id for disk in state.disks_of(volume)}
    sharing = set(state.volumes_on(lambda each: not disks.isdisjoint(each.disks)))
    # A quota directory's own file system is not a neighbor, because its load includes that of the directory.
    sharing -= {each.name for each in state.volumes if each.path == f"{volume.filesystem}/"}
    threshold = _NOISY_FACTOR * _cost(rates.claims[volume.name])
    noisy = [
        name
        for name, load in rates.claims.items()
        if name in sharing and load.queue_depth - load.throttled >= _NOISY_QUEUE_DEPTH and _cost(load) >= threshold
    ]
    return sorted(noisy, key=lambda name: -_cost(rates.claims[name]))
