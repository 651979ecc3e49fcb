"""Find the volumes and file systems that would be lost if a cluster were deleted."""

from dataclasses import replace

from curve_operator.model.observed import ObservedCluster
from curve_operator.model.settings import ClusterSettings
from curve_operator.names import abbreviate
from curve_storage.untrusted import printable

_MAX_DESCRIPTION_LENGTH = 1000
"""The API server discards the message of an admission policy if it is too long, or has a line break."""


def _persistent_volumes(observed: ObservedCluster) -> list[str]:
    """Report the PersistentVolumes in this cluster, regardless of their CSI driver's name."""
    volumes = observed.persistent_volumes
    return [f"{len(volumes)} PersistentVolume(s) use this cluster: {abbreviate(volumes)}"] if volumes else []


def _volumes(observed: ObservedCluster) -> list[str]:
    """Return a message if block volumes still exist in the MDS, or if the MDS cannot be queried about them.

    The volumes of object stores do not count. Remaining volumes are not reported while PersistentVolumes already block
    the deletion.
    """
    mds = observed.mds
    if not mds.known:
        # A cluster that never had a pool cannot have volumes.
        if observed.status.pool_created:
            return [f"cannot check for remaining volumes because the MDS is unreachable ({mds.error})"]
        return []
    others = mds.volumes - len(observed.store_volumes)
    if others <= 0 or observed.persistent_volumes:
        return []
    named = [path for path in mds.volume_names if path not in observed.store_volumes]
    omitted = f" and {others - len(named)} more" if 0 < len(named) < others else ""
    return [f"{others} volume(s) exist: {', '.join(named)}{omitted}"]


def _filesystems(observed: ObservedCluster) -> list[str]:
    """Report the file systems that are in use. An empty CurveFilesystem is deleted with its cluster."""
    mds = observed.mds
    found = [f"file system {item.name} is in use: {item.in_use}" for item in observed.filesystems if item.in_use]
    # With `pool_created`, `_volumes` has already reported the unreachable MDS.
    if not mds.known and observed.status.meta_pool_created and not observed.status.pool_created:
        found.append(f"cannot check for remaining file systems because the MDS is unreachable ({mds.error})")
    others = sorted(set(mds.filesystems) - {item.name for item in observed.filesystems})
    if others and not observed.persistent_volumes:
        found.append(f"{len(others)} file system(s) without a CurveFilesystem exist: {abbreviate(others)}")
    return found


def describe_deletion_blockers(observed: ObservedCluster) -> str:
    """Name the volumes and file systems that would block a deletion, for the refusals of the admission policies."""
    if not observed.mds.known:
        return observed.status.deletion_blockers
    # PersistentVolumes are listed completely only during a deletion, so they must not stand in for their volumes.
    in_mds = replace(observed, persistent_volumes=())
    return printable("; ".join([*_volumes(in_mds), *_filesystems(in_mds)]))[:_MAX_DESCRIPTION_LENGTH]


def find_deletion_blockers(settings: ClusterSettings, observed: ObservedCluster) -> list[str]:
    """Return a message for everything that blocks the deletion. An empty list means that it may proceed."""
    if settings.confirm_deletion:
        return []
    return [*_persistent_volumes(observed), *_volumes(observed), *_filesystems(observed)]
