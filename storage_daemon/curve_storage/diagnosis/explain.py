"""Explain why one claim is stuck or slow, by ranking the findings that affect it.

The result has a verdict, the findings that cause it, and the *chain*: the components that the claim needs, in order.
Each component is a *link* with a health of its own.

A *claim* is a PVC. The catalog of findings (`entries`) states for each kind the link that it concerns, and its *effect*
on a claim. `_judge` turns each effect into a *verdict*: stuck, slow or degraded. The worst is the claim's verdict.

    Effect     Meaning                                           Verdict
    stuck      The claim cannot be used.                         stuck
    symptom    It is visibly stuck, for an unstated reason.      stuck
    may_block  The finding blocks only some claims.              stuck if there is a symptom, else degraded
    slow       The finding can delay its requests.               slow if its latency confirms that, else degraded
    degraded   It works, but depends on something impaired.      degraded
    none       The finding is left out.

The *layers* divide the claim's mean latency into the seconds spent in each place, such as its I/O limit or the disks,
so their sum is that latency. A whole file system is listed among the volumes too, with the path `NAME/`.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator
from typing import Final

from msgspec.structs import replace

from curve_storage.diagnosis.catalog import entries, merge, rank, restrict
from curve_storage.diagnosis.causes import flatten, fold
from curve_storage.diagnosis.findings import derive_findings
from curve_storage.diagnosis.latency import NOTICEABLE_SECONDS, divide_latency, find_slowdowns
from curve_storage.diagnosis.model import BLOCK, ClusterState, Volume
from curve_storage.diagnosis.protection import find_listing_gap
from curve_storage.diagnosis.rates import disk_ids, measure
from curve_storage.diagnosis.report import Explanation, Link, Rates, format_names
from curve_storage.errors import NotFound, Unavailable
from curve_storage.units import format_size

_VERDICTS: Final = ("stuck", "slow", "degraded")
_LINKS: Final = (
    "PVC", "class", "driver", "metadata service", "volume", "attachment", "node plugin", "data process", "limits",
    "network", "replicas", "disks", "object store", "space",
)  # fmt: skip


def explain(
    state: ClusterState,
    name: str,
    before: ClusterState | None = None,
    *,
    namespaces: Collection[str] | None = None,
    rates: Rates | None = None,
) -> Explanation:
    """Return whether and why a PVC is stuck or slow. `name` is NAMESPACE/CLAIM or the path of a volume.

    `before` is the state of a few seconds earlier. With `namespaces`, the result has only what their tenant may see. A
    caller that has already measured the `rates` between the two states can pass them.

    Raises:
        NotFound: There is no such claim, or it belongs to another tenant.
        Unavailable: The claim was not found, but the list of claims is incomplete.
    """
    volume = _find_volume(state, name, namespaces)
    # Without an earlier state, comparing the state with itself yields no rates, and therefore no latency.
    rates = rates or measure(before or state, state)
    layers = divide_latency(state, before or state, volume, rates)
    found = [*derive_findings(state, before), *find_slowdowns(state, volume, rates, layers)]
    # Keep the findings that affect this claim, and combine those with the same code and subject.
    causes = merge(
        replace(each, claims=[volume.name])
        for each in found
        if volume.name in each.claims and entries()[each.code].effect != "none"
    )
    verdicts = _judge({cause.code for cause in causes}, sum(layers.values()))
    # Sort by verdict and then in the catalog's order. A high latency comes last, because it is only an observation,
    # which any other cause may explain.
    causes.sort(key=lambda cause: (cause.code == "high_latency", _VERDICTS.index(verdicts[cause.code]), rank(cause)))
    links = {link.name: link for link in _list_links(state, volume)}
    # Go backwards, so that the most important cause of a link is stored last.
    for cause in reversed(causes):
        if link := entries()[cause.code].link:
            # A tenant may see the chain, so it has the summary without names.
            summary = entries()[cause.code].summary
            links[link] = Link(link, "broken" if verdicts[cause.code] == "stuck" else "degraded", summary)
    if causes:
        verdict = min(verdicts.values(), key=_VERDICTS.index)
    else:
        verdict = "unknown" if any(link.state == "unknown" for link in links.values()) else "healthy"
    # So far, `causes` is a flat list in order of importance. Remember that order, because `fold` loses it.
    positions = {cause.code: position for position, cause in enumerate(causes)}
    # For a tenant, `restrict` removes the details that are not about this claim, such as the names of disks. `fold`
    # then returns only the root causes, each with the findings that it explains nested in it.
    causes = fold(causes if namespaces is None else restrict(causes, [volume.name]))
    return Explanation(
        claim=volume.name,
        verdict=verdict,
        # A root cause ranks as high as the most important finding among itself and those nested in it.
        causes=sorted(causes, key=lambda cause: min(positions[each.code] for each in flatten([cause]))),
        chain=[links[each] for each in _LINKS if each in links],
        load=rates.claims.get(volume.name),
        layers=layers,
    )


def _find_volume(state: ClusterState, name: str, namespaces: Collection[str] | None) -> Volume:
    visible = [volume for volume in state.volumes if namespaces is None or volume.belongs_to(namespaces)]
    # The name of a claim takes precedence over the equal path of another volume.
    by_name = {volume.path: volume for volume in visible if volume.path} | {volume.name: volume for volume in visible}
    if volume := by_name.get(name) or by_name.get(f"{name}/"):
        return volume
    # A tenant always gets NotFound, because the reason for an incomplete list is not for tenants to see.
    gap = find_listing_gap(state)
    if gap and namespaces is None:
        raise Unavailable(f"cannot find out whether {name} exists: {gap}")
    raise NotFound(f"this cluster has no PVC or volume {name}", todo="Check the name")


def _judge(codes: set[str], latency: float) -> dict[str, str]:
    """Return what each kind of finding does to a claim, given the others and the claim's mean latency."""
    has_symptom = any(entries()[code].effect == "symptom" for code in codes)
    verdicts = {
        "stuck": "stuck",
        "symptom": "stuck",
        "may_block": "stuck" if has_symptom else "degraded",
        # A quorum often hides one slow disk completely, so the latency must confirm the finding. "throttled" needs no
        # confirmation, because it is itself derived from the time for which this claim's requests wait.
        "slow": "slow" if latency >= NOTICEABLE_SECONDS or "throttled" in codes else "degraded",
        "degraded": "degraded",
    }
    result = {code: verdicts[entries()[code].effect] for code in codes}
    # A volume is reported as stalled whenever requests wait for long enough. If a measured latency shows that they do
    # complete, and another finding explains the delay, the claim is not stuck.
    if "volume_stalled" in codes and latency and not codes.isdisjoint(("throttled", "disk_slow", "noisy_neighbor")):
        result["volume_stalled"] = "degraded"
    return result


def _list_links(state: ClusterState, volume: Volume) -> Iterator[Link]:
    """Yield the links that the rules have checked, as they are if no finding concerns them."""
    unknown = {*state.unknown, *(state.kubernetes.unknown if state.kubernetes else ())}

    def link(name: str, detail: str, *parts: str, is_known: bool = True) -> Link:
        """Return a healthy link, or an unknown one if any of the `parts` of the state could not be read."""
        if is_known and unknown.isdisjoint(parts):
            return Link(name, "ok", detail)
        return Link(name, "unknown", "The facts could not be collected.")

    claim = next((c for c in state.kubernetes.claims if c.key == volume.name), None) if state.kubernetes else None
    if claim:
        yield link("PVC", claim.phase, "claims", "pods", "nodes", "events", "drivers")
        if claim.phase == "Pending":
            yield link("class", claim.storage_class, "classes")
            return
    yield link("metadata service", "a leader answers", "status")
    size = f", {format_size(volume.size)}" if volume.size else ""
    if volume.encrypted:
        size += ", encrypted"
    if volume.restored_percent is not None:
        size += f", {volume.restored_percent}% restored from its backup"
    listing = "volumes" if volume.kind == BLOCK else "filesystems"
    yield link("volume", volume.path + size, listing, is_known=bool(volume.path))
    yield link("attachment", format_names(volume.nodes) or volume.other_holder or "not in use", "attachments", listing)
    if volume.nodes:
        yield link("data process", "running", is_known=_find_reporting_nodes(state, volume) >= set(volume.nodes))
    replicas = f"{volume.healthy_replicas} of {volume.replicas} are healthy" if volume.replicas else "no data yet"
    redundancy = link("replicas", replicas, "replica_sets", "disks", is_known=not state.replica_doubt)
    is_reduced = redundancy.state == "ok" and (volume.healthy_replicas or 0) < volume.replicas
    yield replace(redundancy, state="degraded") if is_reduced else redundancy
    if disks := {disk.id for disk in state.disks_of(volume)}:
        yield link("disks", f"{len(disks)} are in use", is_known=disks <= set(disk_ids(state).values()))
    # A quota directory (`fs/dir`, unlike the whole file system `fs/`) may be full, which only the maintenance worker
    # reports. `curve_fs_data_bytes` shows whether that worker reports on this file system at all. If it does not, a
    # missing usage proves nothing, so the link is unknown.
    is_unmeasured = volume.filesystem and not volume.path.endswith("/") and volume.used is None
    if is_unmeasured and not state.values("curve_fs_data_bytes", filesystem=volume.filesystem):
        yield link("space", "", is_known=False)
        return
    figures = {"used": volume.used, "allocated": volume.allocated, "held by snapshots": volume.held}
    if known := [f"{format_size(size)} {name}" for name, size in figures.items() if size is not None]:
        yield link("space", ", ".join(known))


def _find_reporting_nodes(state: ClusterState, volume: Volume) -> set[str]:
    """Return the nodes whose metrics report the condition of the volume's data process."""
    if volume.kind == BLOCK:
        metric = "curve_volume_condition"
        label = "volume"
        value = str(volume.id)
    else:
        metric = "curve_fs_mount_condition"
        label = "filesystem"
        value = volume.filesystem
    return {scrape.target.node for scrape, series, _ in state.select(metric) if series.labels[label] == value}
