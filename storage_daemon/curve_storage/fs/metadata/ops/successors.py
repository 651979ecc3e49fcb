"""Find the successor of a deleted quota directory: the clone whose limits include what snapshots keep of it.

Shared data stays charged to its source, but a deleted source makes no requests that a limit could refuse. The successor
is the oldest existing clone that is not in another namespace. There is only one, so that the data counts once.

For example, a user clones a PVC from a snapshot and deletes the original. The snapshot still keeps the original's data.
Without a successor that data would count towards no PVC's limit on snapshots, and repeating this could fill the store.

A clone is filled by restoring a snapshot into a new quota directory. Its *sources* are the directories that own the
data which it shares, so a clone of a clone can have several. The keys (CLONE, source, clone) list the existing clones
of each source. They are ordered by the clone's inode number, which stands for its age.
"""

from typing import Final

from curve_storage.fs.metadata import keys
from curve_storage.fs.metadata.partition import Partition, decode_quota_dir
from curve_storage.fs.protocol.model import QuotaDirectory
from curve_storage.telemetry.claims import claim_of

_MAX_SOURCES: Final = 16
"""How many sources a clone remembers: those with the highest inode numbers.

The list must stay short, because the clone's record is rewritten whenever one of its files grows.
"""
_MAX_CANDIDATES: Final = 64
"""How many of a directory's oldest clones are examined to find its successor."""


def add_source(partition: Partition, clone: int, source: int) -> None:
    """Record that a directory which is being restored shares data that `source` owns."""
    quota_dir = partition.get_quota_dir(clone)
    if quota_dir is not None and source not in quota_dir.sources:
        quota_dir.sources = sorted([*quota_dir.sources, source])[-_MAX_SOURCES:]
        partition.store_quota_dir(quota_dir)


def register(partition: Partition, clone: QuotaDirectory) -> None:
    """Record that a clone may inherit the snapshot usage of its source directories if they are deleted.

    Call this when the clone is complete or is restored from the trash.
    """
    for source in clone.sources:
        partition.put(keys.key(keys.CLONE, source, clone.ino), b"")


def unregister(partition: Partition, clone: QuotaDirectory) -> None:
    """Record that a deleted clone can no longer inherit the snapshot usage of its source directories."""
    for source in clone.sources:
        partition.delete(keys.key(keys.CLONE, source, clone.ino))


def inherited_bytes(partition: Partition, clone: QuotaDirectory) -> int:
    """Return the bytes that snapshots keep of a clone's deleted sources, and that count towards the clone's limits."""
    total = 0
    for source in clone.sources:
        usage = partition.space(source)
        # A source without snapshot metadata has no snapshots.
        if usage.snapshot_metadata and _successor_of(partition, source) == clone.ino:
            # `held` is what only snapshots keep. `shared` is what a source in the trash still has in common with them,
            # which becomes held when it is purged.
            total += usage.held + usage.shared
    return total


def _successor_of(partition: Partition, ino: int) -> int:
    """Return the successor of a quota directory, or 0 if it has none or is not deleted."""
    removed = partition.get(keys.key(keys.REMOVED_QUOTA_DIR, ino))
    source = partition.get_quota_dir(ino) if removed is None else decode_quota_dir(removed)
    # A deleted directory is either in the trash, or has been permanently removed.
    if source is None or (removed is None and not source.in_trash):
        return 0
    for key, _ in partition.scan_prefix(keys.key(keys.CLONE, ino), _MAX_CANDIDATES):
        _source, clone_ino = keys.unpack(key, 2)
        clone = partition.get_quota_dir(clone_ino)
        # One tenant must not be charged for the snapshots of another. A clone that belongs to no PVC has no namespace,
        # and qualifies too.
        if clone is not None and _namespace_of(clone) in ("", _namespace_of(source)):
            return clone.ino
    return 0


def _namespace_of(quota_dir: QuotaDirectory) -> str:
    namespace, _claim, _volume = claim_of(quota_dir.labels)
    return namespace
