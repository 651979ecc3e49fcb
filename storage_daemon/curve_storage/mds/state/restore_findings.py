"""The findings of a restore: messages about what an administrator must review.

The cluster is degraded until each finding is accepted with `curve metadata accept`.
"""

from __future__ import annotations

from curve_storage.mds.state.records import FindingRecord
from curve_storage.mds.state.tables import CopysetKey
from curve_storage.units import format_size

LOST_AND_FOUND = "/lost+found"
"""The directory for volumes whose path is unknown or taken."""
VOLUME, TRASHED, FILESYSTEM = "volume_found", "volume_trashed", "filesystem_found"
ROLLBACK = "rollback_found"


def volume_found(volume: int, path: str, *, claimed: bool) -> FindingRecord:
    """Report a volume that was created after the backup.

    `claimed` means that a client had the volume open and has supplied its path and size.
    """
    if claimed:
        text = f"volume {volume} was created after the backup. It was recovered from its writer's information as {path}"
    else:
        text = (
            f"volume {volume} was created after the backup, and is now {path}. Its name and size are unknown. To "
            f"keep it: curve metadata adopt {volume} PATH --size SIZE. To remove it: curve volume delete {volume}"
        )
    return FindingRecord(kind=VOLUME, id=volume, message=text)


def volume_grown(volume: int, path: str, size: int) -> FindingRecord:
    text = (
        f"{path} was extended after the backup. Its size is now {format_size(size)}, which covers all of its data. "
        f"If it was larger, run: curve volume extend {volume} SIZE"
    )
    return FindingRecord(kind="volume_grown", id=volume, message=text)


def snapshots_found(volume: int, path: str, count: int) -> FindingRecord:
    text = (
        f"{count} snapshots of {path} were taken after the backup. They are intact, but their names, groups and labels "
        f"are unknown. To list them: curve snapshot list {volume}"
    )
    return FindingRecord(kind="snapshots_found", id=volume, message=text)


def rollback_found(volume: int, path: str) -> FindingRecord:
    text = (
        f"{path} was rolled back, or its rollback was interrupted. None of its replaced data and deleted snapshots "
        "is freed until this finding is accepted. If the metadata was restored before, check the volume's "
        "contents first. If writes are missing, restore a backup from between the restores, or the one used before"
    )
    return FindingRecord(kind=ROLLBACK, id=volume, message=text)


def attachment_lost(volume: int, path: str) -> FindingRecord:
    text = (
        f"{path} was used after the backup, but no node has claimed it. If a node is using it, attach it there "
        "again. On Kubernetes, stop its pod until the VolumeAttachment is gone"
    )
    return FindingRecord(kind="attachment_lost", id=volume, message=text)


def volume_trashed(volume: int, path: str) -> FindingRecord:
    text = (
        f"{path} is in the trash, but may have been recovered after the backup. It is kept until this finding "
        f"is accepted. If it is needed, run: curve volume recover {volume}"
    )
    return FindingRecord(kind=TRASHED, id=volume, message=text)


def chunks_nameless(chunks: int) -> FindingRecord:
    text = (
        f"{chunks} chunks were written after the backup, but their volume cannot be identified, so that volume LACKS "
        "DATA. The chunks are kept. Restore a later backup, or check the contents of the volumes"
    )
    return FindingRecord(kind="chunks_nameless", id=0, message=text)


def copysets_skipped(pool: int, names: str) -> FindingRecord:
    text = (
        f"copysets {names} did not respond and were skipped. Any volume may LACK DATA that it wrote to them after "
        "the backup"
    )
    return FindingRecord(kind="copysets_skipped", id=pool, message=text)


def chunkservers_skipped(names: str) -> FindingRecord:
    text = (
        f"chunkservers {names} did not report and were skipped. If a copyset was added on them after the backup, any "
        "volume may LACK DATA. If they return, run: curve metadata restore --in-place --force"
    )
    return FindingRecord(kind="chunkservers_skipped", id=0, message=text)


def pool_found(pool: int, name: str) -> FindingRecord:
    return FindingRecord(
        kind="pool_found", id=pool, message=f"pool {pool} was created after the backup; it is now in use as {name}"
    )


def chunkserver_gone(chunkserver: int, name: str) -> FindingRecord:
    text = (
        f"{name} sends no heartbeats and holds no copysets. If it was retired after the backup, retire it again: "
        f"curve chunkserver drain {chunkserver}"
    )
    return FindingRecord(kind="chunkserver_gone", id=chunkserver, message=text)


def filesystem_found(filesystem: int, partitions: tuple[CopysetKey, ...], store_table: bytes = b"") -> FindingRecord:
    text = (
        f"file system {filesystem} was created after the backup; its name and object store are unknown. To keep it: "
        f"curve metadata adopt-fs {filesystem} NAME --store STORE. To remove it, adopt it and then run curve fs "
        "delete"
    )
    return FindingRecord(kind=FILESYSTEM, id=filesystem, message=text, partitions=partitions, store_table=store_table)


def filesystem_deleted(filesystem: int, name: str, objects: str) -> FindingRecord:
    text = (
        f"file system {name} was deleted after the backup. If the deletion was interrupted, objects may remain "
        f"in {objects}"
    )
    return FindingRecord(kind="filesystem_deleted", id=filesystem, message=text)
