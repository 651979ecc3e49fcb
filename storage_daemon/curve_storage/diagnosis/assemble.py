"""Join what the MDS, the metrics and Kubernetes say about the volumes into one state.

No source knows everything, and any of them may be unreadable, which `unknown` records by the name of the missing part.

- The MDS lists the block volumes and the file systems. Without it, the metrics still show those that are in use.
- The *scrapes*, which are the metrics of each daemon, provide the quota directories and the used space.
- Kubernetes lists the PVCs (*claims*) and their pods. Volumes and metrics also carry *labels* that name their claim,
  but that name is kept only if the claims cannot be listed.

A volume's *placement* is a bitmap in which bit i is set if it depends on `state.replica_sets[i]`. A *replica set*
stands for all copysets that have the same disks and the same health.
"""

from collections.abc import Iterator, Mapping, Sequence
from typing import Final

from msgspec.structs import replace

from curve_storage.diagnosis.kube import Claim, Kubernetes
from curve_storage.diagnosis.model import BLOCK, FILE, ClusterState, Disk, Volume
from curve_storage.diagnosis.samples import Scrape
from curve_storage.diagnosis.volume_sources import list_block_volumes, list_file_volumes
from curve_storage.model.backup_series import series_for

_MDS_PARTS: Final = (
    "status", "pools", "disks", "replica_sets", "volumes", "trash", "filesystems", "snapshots", "backups", "moves"
)  # fmt: skip


def without_mds(time: float, reason: str) -> ClusterState:
    """Return the state of a cluster whose MDS could not be asked."""
    return ClusterState(time=time, unknown=dict.fromkeys(_MDS_PARTS, reason))


def _is_expected_failure(state: ClusterState, scrape: Scrape) -> bool:
    """Return whether a scrape has failed because the daemon's disk was declared lost."""
    target = scrape.target
    return bool(scrape.error) and target.component in ("chunkserver", "metaserver") and target.node in state.lost_nodes


def assemble(state: ClusterState, scrapes: Sequence[Scrape], kubernetes: Kubernetes | None = None) -> ClusterState:
    """Combine what the MDS has reported with the daemons' metrics and the Kubernetes objects into a new state.

    Its list of volumes is completed with the shared file systems' volumes and the PVCs.
    """
    unknown = {part: reason for part, reason in state.unknown.items() if part != "scrapes"}
    if not scrapes:
        unknown["scrapes"] = "no metrics addresses are known. Outside Kubernetes, give them with --metrics"
    scrapes = [each for each in scrapes if not _is_expected_failure(state, each)]
    state = replace(state, scrapes=scrapes, kubernetes=kubernetes, unknown=unknown)
    used = {series.labels["volume"]: int(value) for _, series, value in state.select("curve_volume_used_bytes")}
    volumes = [replace(each, used=used.get(str(each.id), each.used)) for each in list_block_volumes(state)]
    created = {volume.id: volume.created for volume in volumes}
    volumes += list_file_volumes(state)
    if kubernetes and "claims" not in kubernetes.unknown:
        # Discard the names from the labels, so that `_join_claims` sets only those of existing claims. Labels outlive
        # their claim, and its name may belong to someone else by now.
        volumes = [replace(volume, namespace="", claim="") for volume in volumes]
    if kubernetes:
        volumes = list(_join_claims(volumes, kubernetes))
    state.volumes = _with_unique_names(volumes)
    if kubernetes and kubernetes.nodes:
        state.disks = _locate_disks(state, {node.name for node in kubernetes.nodes})
    if kubernetes:
        state.disks = [replace(disk, device=kubernetes.devices.get(disk.id, "")) for disk in state.disks]
    _set_redundancy(state)
    _set_backup_series(state, created)
    return state


def _locate_disks(state: ClusterState, nodes: set[str]) -> list[Disk]:
    """Return the disks, each with the name of the Kubernetes node on which its daemon runs.

    A disk on a PVC registers with the MDS under a server name of its own, which is not among the `nodes`. Its node is
    that of the scraped pod with the same host address.
    """
    targets = (each.target for each in state.scrapes if each.target.component in ("chunkserver", "metaserver"))
    by_host = {target.address.rpartition(":")[0]: target.node for target in targets}
    return [
        disk if disk.node in nodes else replace(disk, node=by_host.get(disk.address.rpartition(":")[0], disk.node))
        for disk in state.disks
    ]


def _set_backup_series(state: ClusterState, created: Mapping[int, float]) -> None:
    """Set the *series* of each volume, which is the hash of its identity that all of its backups carry.

    `created` has the creation times of the block volumes by ID, because `_join_claims` has replaced them with those of
    the claims. File systems and quota directories have no ID, and are identified by their path.
    """
    filesystems = {each.name: each.created for each in state.filesystems}
    for volume in state.volumes:
        time = created.get(volume.id) if volume.id else filesystems.get(volume.filesystem)
        if state.status and time:
            volume.backup_series = series_for(state.status.cluster_id, volume.id or volume.path, round(time * 1000))


def _join_claims(volumes: list[Volume], kubernetes: Kubernetes) -> Iterator[Volume]:
    """Yield a volume for each claim, and then the volumes that have none."""
    by_path = {volume.path: volume for volume in volumes}
    by_label = {volume.persistent_volume: volume for volume in volumes if volume.persistent_volume}
    file_classes = {each.name for each in kubernetes.classes if "filesystem" in each.parameters}
    pods_by_claim = kubernetes.pods_by_claim()
    claimed = set()
    for claim in kubernetes.claims:
        pods = pods_by_claim.get(claim.key, [])
        # Prefer the label, because the path in a PersistentVolume is outdated after the volume has been renamed.
        listed = by_label.get(claim.persistent_volume) or by_path.get(claim.path)
        volume = listed or _make_unlisted_volume(claim, by_path, file_classes)
        claimed.add(volume.path)
        # A directory has inherited all nodes that mount its file system. Its pods tell on which it is really in use.
        is_mounted_by_pods = volume.kind == FILE and "pods" not in kubernetes.unknown
        yield replace(
            volume,
            namespace=claim.namespace,
            claim=claim.name,
            persistent_volume=claim.persistent_volume,
            size=volume.size or claim.size,
            created=claim.created,
            pods=[pod.name for pod in pods],
            nodes=sorted({pod.node for pod in pods if pod.node}) if is_mounted_by_pods else volume.nodes,
        )
    yield from (volume for volume in volumes if volume.path not in claimed)


def _make_unlisted_volume(claim: Claim, by_path: Mapping[str, Volume], file_classes: set[str]) -> Volume:
    """Return a volume for a claim that is unbound, or whose volume no source has listed."""
    # The path is `fs/dir` for a quota directory, `/name` for a block volume, and empty for an unbound claim.
    filesystem = claim.path.partition("/")[0]
    is_file = bool(filesystem) or claim.storage_class in file_classes
    root = by_path.get(f"{filesystem}/")
    return Volume(path=claim.path, kind=FILE if is_file else BLOCK, placement=root.placement if root else b"")


def _with_unique_names(volumes: list[Volume]) -> list[Volume]:
    """Sort volumes by name, which is NAMESPACE/CLAIM for a volume with a claim, and otherwise its path.

    If several volumes have the labels of the same claim, only the newest keeps them.
    """
    found: dict[str, Volume] = {}
    for volume in sorted(volumes, key=lambda volume: -volume.created):
        if volume.name in found:
            # This changes its name.
            volume.namespace = volume.claim = ""
        found[volume.name] = volume
    return [found[name] for name in sorted(found)]


def _set_redundancy(state: ClusterState) -> None:
    """Give each volume the healthy and the required number of replicas of the worst replica set that it uses."""
    wanted = {pool.id: pool.replicas for pool in state.pools}
    # The bitmap of the replica sets that have each pair of (healthy, required) replicas.
    masks: dict[tuple[int, int], int] = {}
    for index, each in enumerate(state.replica_sets):
        key = (len(each.healthy), wanted.get(each.pool, len(each.disks)))
        masks[key] = masks.get(key, 0) | (1 << index)
    for volume in state.volumes:
        bits = int.from_bytes(volume.placement, "little")
        if used := [key for key, mask in masks.items() if mask & bits]:
            volume.healthy_replicas, volume.replicas = min(used)
