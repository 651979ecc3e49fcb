"""The findings of a restore: messages about what an administrator must review.

A restore loads a metadata backup, and recovers newer changes from the copysets. It *skips* those that do not answer if
the administrator allows that. *Facts* are the copy of a volume's records that its copysets keep.

These findings are records in etcd, unlike those of `curve doctor`. The cluster is degraded until each is accepted with
`curve metadata accept`.
"""

from __future__ import annotations

from collections.abc import Collection

from curve_storage.errors import FailedPrecondition
from curve_storage.mds.state.records import FindingRecord
from curve_storage.mds.state.tables import CopysetKey, Tables
from curve_storage.untrusted import shell_word

LOST_AND_FOUND = "/lost+found"
"""The directory for volumes whose path is unknown or taken."""
VOLUME = "volume_found"
FILESYSTEM = "filesystem_found"
DATA_SKIPPED = "data_skipped"
_COPYSETS_SKIPPED = "copysets_skipped"
_CHUNKSERVERS_SKIPPED = "chunkservers_skipped"
SKIPPED = (_COPYSETS_SKIPPED, _CHUNKSERVERS_SKIPPED)
"""The kinds of findings after which segments and facts may exist that the metadata lacks."""
SKIPPED_REMEDY = (
    "Start their chunkservers and run `curve metadata restore --in-place --force`, or give up their data: "
    "curve metadata accept"
)


def has_skipped(tables: Tables) -> bool:
    """Return whether a metadata restore has skipped unreachable copysets whose data has not been given up yet."""
    return any(kind in SKIPPED or kind == DATA_SKIPPED for kind, _ in tables.findings)


def skipped_pools(tables: Tables) -> set[int]:
    """Return the IDs of the pools in which a metadata restore has skipped copysets, until that is accepted."""
    return {pool for kind, pool in tables.findings if kind == _COPYSETS_SKIPPED}


def check_nothing_skipped(tables: Tables, action: str) -> None:
    """Refuse `action` with FailedPrecondition if a metadata restore has skipped unreachable copysets.

    Until an administrator gives up their data, the records of any volume may lack segments and snapshots.
    """
    if has_skipped(tables):
        raise FailedPrecondition(
            f"cannot {action}: a restore of the metadata has skipped copysets", todo=SKIPPED_REMEDY
        )


def incomplete_segments(tables: Tables, volume: int) -> frozenset[int]:
    """Return the first chunk ID of each segment of a volume that may have chunks in copysets that a restore skipped.

    The records of these segments name substitute copysets for those chunks. The chunks are allocated there only when an
    administrator gives up the skipped data, after which the result is empty.
    """
    finding = tables.findings.get((DATA_SKIPPED, volume))
    return finding.segments if finding else frozenset()


def data_skipped(volume: int, path: str, segments: Collection[int]) -> FindingRecord:
    text = (
        f"volume {path} and its snapshots may LACK DATA in {len(segments)} GiB, parts of which may be in skipped "
        "copysets. Reads and writes wait there. Accepting this replaces those parts with zeros"
    )
    return FindingRecord(kind=DATA_SKIPPED, id=volume, message=text, segments=frozenset(segments))


def volume_found(volume: int, path: str) -> FindingRecord:
    """Return the finding that tells an administrator that a metadata restore put a volume at `path` in /lost+found."""
    text = (
        f"volume {volume} is now {path}, because its path is taken, or was recorded only in copysets that were "
        f"skipped. To keep it: curve metadata adopt {shell_word(volume)} PATH --size SIZE. To remove it: curve volume "
        f"delete {shell_word(volume)}"
    )
    return FindingRecord(kind=VOLUME, id=volume, message=text)


def copysets_skipped(pool: int, names: str) -> FindingRecord:
    text = (
        f"copysets {names} did not respond and were skipped. Any volume may LACK DATA that it wrote to them after "
        "the backup. Accepting this gives up that data. If they return first: curve metadata restore --in-place --force"
    )
    return FindingRecord(kind=_COPYSETS_SKIPPED, id=pool, message=text)


def unknown_chunkservers(tables: Tables) -> set[int]:
    """Return the skipped chunkservers of which the metadata has only the ID, until their data is given up."""
    skipped = {member for kind, member in tables.findings if kind == _CHUNKSERVERS_SKIPPED and member}
    return skipped - tables.chunkservers.keys()


def chunkservers_skipped(names: str, unknown: int = 0) -> FindingRecord:
    """Return the finding for skipped chunkservers. One that the backup lacks has its own, with its ID in `unknown`."""
    text = (
        f"chunkservers {names} did not report and were skipped. If a copyset was added on them after the backup, any "
        "volume may LACK DATA. Accepting this gives up that data. If they return first: curve metadata restore "
        "--in-place --force"
    )
    return FindingRecord(kind=_CHUNKSERVERS_SKIPPED, id=unknown, message=text)


def pool_found(pool: int, name: str) -> FindingRecord:
    return FindingRecord(
        kind="pool_found", id=pool, message=f"pool {pool} was created after the backup; it is now in use as {name}"
    )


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
