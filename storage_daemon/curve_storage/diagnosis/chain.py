"""List the *chain* of a claim (PVC): the components that it needs, each of which is a *link* with a health of its own.

The links are listed as they are if no finding concerns them: "ok" if their part of the cluster's state could be read,
and otherwise "unknown". `explain` then replaces those that findings show to be broken or degraded.
"""

from collections.abc import Collection, Iterator
from typing import Final

from msgspec.structs import replace

from curve_storage.diagnosis.model import BLOCK, ClusterState, Volume
from curve_storage.diagnosis.rates import disk_ids
from curve_storage.diagnosis.report import Link, format_names
from curve_storage.units import format_size

LINK_ORDER: Final = (
    "PVC", "class", "driver", "metadata service", "volume", "attachment", "node plugin", "data process", "limits",
    "network", "replicas", "disks", "object store", "space",
)  # fmt: skip


def list_links(state: ClusterState, volume: Volume) -> Iterator[Link]:
    """Yield the links of a volume that the state says something about."""
    unread_parts = {*state.unknown, *(state.kubernetes.unknown if state.kubernetes else ())}

    def link(name: str, detail: str, *, needs: Collection[str] = (), is_known: bool = True) -> Link:
        """Return a healthy link, or an unknown one if a part of the state that it `needs` could not be read."""
        if is_known and unread_parts.isdisjoint(needs):
            return Link(name, "ok", detail)
        return Link(name, "unknown", "The facts could not be collected.")

    claims = state.kubernetes.claims if state.kubernetes else []
    if claim := next((each for each in claims if each.key == volume.name), None):
        yield link("PVC", claim.phase, needs=("claims", "pods", "nodes", "events", "drivers"))
        # A pending PVC has no volume yet, so its chain ends at the StorageClass.
        if claim.phase == "Pending":
            yield link("class", claim.storage_class, needs=("classes",))
            return

    yield link("metadata service", "a leader answers", needs=("status",))
    listing = "volumes" if volume.kind == BLOCK else "filesystems"
    yield link("volume", _describe_volume(volume), needs=(listing,), is_known=bool(volume.path))
    # `other_holder` describes a writer that is not a node, such as "replication shop".
    users = format_names(volume.nodes) or volume.other_holder or "not in use"
    yield link("attachment", users, needs=("attachments", listing))
    if volume.nodes:
        yield link("data process", "running", is_known=_find_reporting_nodes(state, volume).issuperset(volume.nodes))

    replicas = f"{volume.healthy_replicas} of {volume.replicas} are healthy" if volume.replicas else "no data yet"
    mds_can_judge_replicas = not state.replica_doubt
    redundancy = link("replicas", replicas, needs=("replica_sets", "disks"), is_known=mds_can_judge_replicas)
    is_reduced = redundancy.state == "ok" and (volume.healthy_replicas or 0) < volume.replicas
    yield replace(redundancy, state="degraded") if is_reduced else redundancy
    if disks := {disk.id for disk in state.disks_of(volume)}:
        disks_with_metrics = disk_ids(state).values()
        yield link("disks", f"{len(disks)} are in use", is_known=disks.issubset(disks_with_metrics))

    if _is_quota_usage_unknown(state, volume):
        yield link("space", "", is_known=False)
    elif space := _describe_space(volume):
        yield link("space", space)


def _describe_volume(volume: Volume) -> str:
    parts = [volume.path]
    if volume.size:
        parts.append(format_size(volume.size))
    if volume.encrypted:
        parts.append("encrypted")
    if volume.restored_percent is not None:
        parts.append(f"{volume.restored_percent}% restored from its backup")
    return ", ".join(parts)


def _describe_space(volume: Volume) -> str:
    figures = {"used": volume.used, "allocated": volume.allocated, "held by snapshots": volume.held}
    return ", ".join(f"{format_size(size)} {name}" for name, size in figures.items() if size is not None)


def _is_quota_usage_unknown(state: ClusterState, volume: Volume) -> bool:
    """Return whether this is a quota directory that may be full, which only the maintenance worker could tell."""
    # The path of a quota directory is `fs/dir`, and that of a whole file system is `fs/`.
    is_quota_directory = bool(volume.filesystem) and not volume.path.endswith("/")
    if not is_quota_directory or volume.used is not None:
        return False
    is_worker_reporting = bool(state.values("curve_fs_data_bytes", filesystem=volume.filesystem))
    return not is_worker_reporting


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
