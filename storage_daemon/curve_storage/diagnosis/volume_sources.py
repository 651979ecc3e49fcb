"""List the volumes that the MDS and the daemons' metrics show, before Kubernetes' view is added.

A `Volume` is one of three things, which its path tells apart:

    /dir/name  a block volume. Only this kind has an ID.
    fs/        the whole file system `fs`
    fs/dir     a quota directory of `fs`

A volume's `placement` is a little-endian bitmap in which bit i is set if it depends on `state.replica_sets[i]`. A
*replica set* stands for all copysets that have the same disks and the same health.
"""

from collections.abc import Iterable, Mapping

from msgspec.structs import replace

from curve_storage.diagnosis.model import FILE, ClusterState, Filesystem, Volume
from curve_storage.diagnosis.rates import directory_path
from curve_storage.diagnosis.samples import Series


def list_block_volumes(state: ClusterState) -> Iterable[Volume]:
    """Return the MDS's block volumes, or else those that the volume hosts report as attached."""
    # `unknown` names the parts of the state that could not be read.
    if "volumes" not in state.unknown:
        return [replace(volume) for volume in state.volumes if volume.id]
    found: dict[int, Volume] = {}
    for scrape, series, _ in state.select("curve_volume_inflight_requests"):
        volume = _with_claim(Volume(path=series.labels["path"], id=int(series.labels["volume"])), series.labels)
        found.setdefault(volume.id, volume).nodes.append(scrape.target.node)
    return found.values()


def list_file_volumes(state: ClusterState) -> Iterable[Volume]:
    """Return the file systems, and the quota directories that appear in the metrics."""
    by_path = _list_filesystems(state)
    # A quota directory appears in this metric through its I/O.
    for _, series, _ in state.select("curve_fs_claim_bytes_total"):
        _add_directory(by_path, series)
    # The maintenance worker reports its usage. That comes last, so that the entry with the sizes is the one that stays.
    for _, series, used in state.select("curve_fs_claim_used_bytes"):
        if directory := _add_directory(by_path, series):
            directory.used = int(used)
            directory.size = int(series.values.get("curve_fs_claim_quota_bytes", 0))
    return by_path.values()


def _list_filesystems(state: ClusterState) -> dict[str, Volume]:
    """Return, by path, the file systems that the MDS lists or that a node reports as mounted."""
    by_path: dict[str, Volume] = {}
    for filesystem in state.filesystems:
        path = f"{filesystem.name}/"
        by_path[path] = Volume(
            path=path,
            kind=FILE,
            shared=True,
            nodes=sorted({mount.node for mount in filesystem.mounts if mount.node}),
            placement=_union(
                [filesystem.placement, *(each.placement for each in list_backing_volumes(state, filesystem))]
            ),
            encrypted=filesystem.encrypted,
        )
    for scrape, series, _ in state.select("curve_fs_inflight_requests"):
        path = f"{series.labels['filesystem']}/"
        root = by_path.setdefault(path, Volume(path=path, kind=FILE, shared=True))
        root.nodes = sorted({*root.nodes, scrape.target.node})
    return by_path


def list_backing_volumes(state: ClusterState, filesystem: Filesystem) -> list[Volume]:
    """Return the block volumes in which object servers may keep the contents of a file system's files.

    The `store` of such a volume has the form FILESYSTEM[.NUMBER], and names the file system for which it was made. It
    also counts for every other file system that has an object store in common with that one.
    """
    locations = set(filesystem.stores)
    sharing_a_store = {other.name for other in state.filesystems if locations.intersection(other.stores)}
    return [each for each in state.volumes if each.store and each.store.partition(".")[0] in sharing_a_store]


def _union(bitmaps: Iterable[bytes]) -> bytes:
    bits = 0
    for bitmap in bitmaps:
        bits |= int.from_bytes(bitmap, "little")
    return bits.to_bytes((bits.bit_length() + 7) // 8, "little")


def _add_directory(by_path: dict[str, Volume], series: Series) -> Volume | None:
    """Add and return the quota directory that a metric describes, unless its file system is unknown."""
    root = by_path.get(f"{series.labels['filesystem']}/")
    if root is None:
        return None
    # The directory starts as a copy of its file system, and so has the same nodes and placement.
    directory = _with_claim(replace(root, path=directory_path(series.labels)), series.labels)
    # Allocated bytes are stored for its current contents, and held bytes only for its snapshots.
    if (allocated := series.values.get("curve_fs_claim_allocated_bytes")) is not None:
        directory.allocated = int(allocated)
        directory.held = int(series.values.get("curve_fs_claim_held_bytes", 0))
    by_path[directory.path] = directory
    return directory


def _with_claim(volume: Volume, labels: Mapping[str, str]) -> Volume:
    return replace(
        volume,
        namespace=labels.get("namespace", ""),
        claim=labels.get("persistentvolumeclaim", ""),
        persistent_volume=labels.get("persistentvolume", ""),
    )
