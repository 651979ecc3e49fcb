"""The findings of a restore: messages about what an administrator must review.

A *restore* loads a backup of the MDS's metadata, and recovers newer changes from the copysets. A file system that was
created after the backup gets only a finding, and no record until an administrator *adopts* it.

In a *rescue*, an administrator declares disks lost (`tables.lost`). A copyset that has no quorum without them continues
from one replica, the *survivor*, which may lack the last writes.

These findings are records in etcd, unlike those of `curve doctor`. The cluster is degraded until each is accepted with
`curve metadata accept`.
"""

from curve_storage.errors import FailedPrecondition
from curve_storage.mds.state.records import EPOCH_JUMP, FindingRecord
from curve_storage.mds.state.tables import CopysetKey, Tables
from curve_storage.untrusted import shell_word

LOST_AND_FOUND = "/lost+found"
"""The directory for volumes whose path is unknown or taken."""
VOLUME = "volume_found"
FILESYSTEM = "filesystem_found"
DATA_MISSING = "data_missing"
POOL_RESCUED = "pool_rescued"
"""The kind of finding that is reported and accepted together with the rescue."""
MISSING_REMEDY = "Restore a newer backup of the metadata if there is one, or give up that data: curve metadata accept"


def may_miss_data(tables: Tables) -> bool:
    """Return whether lost disks may have held data of which restored metadata knows nothing, until that is accepted."""
    return (DATA_MISSING, 0) in tables.findings


def may_have_been_rescued(tables: Tables, finding: FindingRecord) -> bool:
    """Return whether a rescue may have affected the file system of a finding, which has no record to say so."""
    if finding.ended_mounts:
        return True
    # A survivor may have missed a whole partition, so the file system may have used any copyset of its pool.
    pools = {pool for pool, _ in finding.partitions}
    copysets = (tables.copysets[key] for pool in pools for key in tables.pool_copysets.get(pool, ()))
    # `rescue` is set during a rescue. A finished one shows in the membership's epoch, which it raised by EPOCH_JUMP.
    return bool(tables.lost) and any(each.rescue or each.epoch > EPOCH_JUMP for each in copysets)


def check_nothing_missing(tables: Tables, action: str) -> None:
    """Refuse `action` with FailedPrecondition while the records of any volume may lack segments and snapshots."""
    if may_miss_data(tables):
        raise FailedPrecondition(
            f"cannot {action}: the metadata was restored without lost disks, and may lack data", todo=MISSING_REMEDY
        )


def data_missing(pools: str) -> FindingRecord:
    text = (
        f"lost disks may have held data that is newer than the backup, in these pools: {pools}. Any volume there may "
        f"LACK DATA in a GiB that it first wrote after the backup, which would then read as zeros. {MISSING_REMEDY}"
    )
    return FindingRecord(kind=DATA_MISSING, id=0, message=text)


def volume_found(volume: int, path: str) -> FindingRecord:
    """Return the finding that tells an administrator that a metadata restore put a volume at `path` in /lost+found."""
    text = (
        f"volume {volume} is now {path}, because its path is taken, or was recorded only in copysets that are "
        f"lost. To keep it: curve metadata adopt {shell_word(volume)} PATH --size SIZE. To remove it: curve volume "
        f"delete {shell_word(volume)}, and then curve metadata accept {shell_word(volume)}"
    )
    return FindingRecord(kind=VOLUME, id=volume, message=text)


def pool_found(pool: int, name: str) -> FindingRecord:
    return FindingRecord(
        kind="pool_found", id=pool, message=f"pool {pool} was created after the backup; it is now in use as {name}"
    )


def pool_rescued(pool: int, name: str) -> FindingRecord:
    text = (
        f"pool {name} was rescued after the backup. A volume, snapshot or file system that was created in between is "
        "MISSING if the surviving replicas had missed it. Check for it, and restore it from a backup of its data. "
        "Then run: curve rescue --accept"
    )
    return FindingRecord(kind=POOL_RESCUED, id=pool, message=text)


def chunkserver_gone(chunkserver: int, name: str) -> FindingRecord:
    text = (
        f"{name} sends no heartbeats and holds no copysets. If it was retired after the backup, retire it again: "
        f"curve chunkserver drain {shell_word(chunkserver)}"
    )
    return FindingRecord(kind="chunkserver_gone", id=chunkserver, message=text)


def filesystem_found(
    filesystem: int,
    partitions: tuple[CopysetKey, ...],
    store_table: bytes = b"",
    key_record: bytes = b"",
    *,
    encrypted: bool = False,
) -> FindingRecord:
    """Return the finding for a file system that only the metaservers know, with their copy of its stores and key."""
    text = (
        f"file system {filesystem} was created after the backup; its name and object store are unknown. To keep it: "
        f"curve metadata adopt-fs {shell_word(filesystem)} NAME --store STORE. To remove it, adopt it and then run "
        "curve fs delete"
    )
    return FindingRecord(
        kind=FILESYSTEM,
        id=filesystem,
        message=text,
        partitions=partitions,
        store_table=store_table,
        key_record=key_record,
        lacks_key=encrypted and not key_record,
    )


def filesystem_deleted(filesystem: int, name: str, objects: str) -> FindingRecord:
    text = (
        f"file system {name} was deleted after the backup. If the deletion was interrupted, objects may remain "
        f"in {objects}"
    )
    return FindingRecord(kind="filesystem_deleted", id=filesystem, message=text)
