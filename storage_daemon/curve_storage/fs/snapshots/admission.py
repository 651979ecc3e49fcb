"""Refuse a snapshot or a clone of a quota directory whose snapshots would take space from other tenants.

Snapshots reserve no space. The bytes that only they keep, because the files have overwritten or deleted them, are
called *held*. Three limits apply: one for the directory, one for the deleted directories of its namespace, and the room
that is left in the object store.
"""

import errno
import os

from curve_storage.errors import SnapshotSpaceFull
from curve_storage.fs.admin import snapshot_list
from curve_storage.fs.client.meta.client import MetadataClient
from curve_storage.fs.protocol.requests.snapshots import GetSnapshotSpace, SnapshotSpaceReply
from curve_storage.model import snapshot_space
from curve_storage.telemetry import claims
from curve_storage.units import format_size
from curve_storage.untrusted import shell_word


async def check(metadata: MetadataClient, filesystem: str, quota_dir: int, *, for_backup: bool = False) -> None:
    """Raise SnapshotSpaceFull unless a quota directory may get another snapshot.

    A directory that has just been deleted passes, because taking the snapshot then reports that. Raises CurveError if
    the metaserver cannot be queried.

    With `for_backup`, the limits apply only if several backups of the directory are unfinished.
    """
    space = await metadata.query(quota_dir, GetSnapshotSpace(quota_dir), expected=(errno.ENOENT,))
    try:
        _check_limits(space, filesystem)
    except SnapshotSpaceFull:
        if not for_backup or space.directory is None:
            raise
        own = [each for each in await snapshot_list.list_all(metadata) if each.source == space.directory.name]
        if not snapshot_space.is_backup_exempt(each.labels for each in own):
            raise


def _check_limits(space: SnapshotSpaceReply, filesystem: str) -> None:
    if (directory := space.directory) is None:
        return
    name = directory.labels.get(claims.CLAIM_LABEL) or f"{filesystem}/{os.fsdecode(directory.name)}"
    if directory.usage.max_bytes:
        # `inherited` is what snapshots hold of a deleted directory of which this one is a clone.
        held = space.held + space.inherited
        snapshot_space.check_limit(name, held, directory.usage.max_bytes, directory.labels)
    # Without this limit, deleting and recreating a PVC would reset its held bytes while its snapshots remain.
    if space.deleted_limit is not None and space.held_by_deleted > space.deleted_limit:
        raise SnapshotSpaceFull(
            f"cannot take a snapshot or clone of {name}: the snapshots of deleted PVCs in its namespace hold "
            f"{format_size(space.held_by_deleted)}, and {snapshot_space.PARAMETER} allows "
            f"{format_size(space.deleted_limit)} for the existing ones",
            where=name,
            todo=f"Delete snapshots of the deleted PVCs, which `curve fs usage {shell_word(filesystem)}` lists",
        )
    # Quotas may add up to more than the store holds, so the limit alone does not keep one PVC from filling it. What it
    # holds shows how much it overwrites. Expect another snapshot to hold as much again, but no more than the data that
    # no snapshot has yet. A large PVC that changes little can therefore still have snapshots.
    #
    # The whole total is compared with the room that is left, not only the increase. A PVC thus gets no more snapshots
    # once they would hold more than now remains for everybody. For example, with 10 GiB held and 4 GiB that no snapshot
    # has yet, the store must have room for 14 GiB.
    expected = space.held + min(space.held, space.unshared)
    if space.store_room is not None and expected > space.store_room:
        raise SnapshotSpaceFull(
            f"{snapshot_space.LIMIT_REACHED}: the snapshots of {name} hold {format_size(space.held)}, and may hold "
            f"{format_size(expected)} with another one. The object store has left only {format_size(space.store_room)} "
            "for all PVCs",
            where=name,
            todo="Delete some of its snapshots, or enlarge the store",
        )
