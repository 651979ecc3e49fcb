"""The transfers that the active instance hands to the other instances, and their results.

One instance of the snapshotclone service is *active*, and runs the backups and restores. A backup divides its data into
numbered *pieces* of 256 KiB, and appends them to large objects, the *packs*. Its *index* tells where they are. Only the
backups of one volume, a *series*, share packs. A `SourcePiece` has yet to be read, and a `Piece` is stored in a pack.

A transfer carries everything that is needed to perform it, and decides nothing. It is harmless whenever it arrives, so
it needs no fencing, and the active instance can repeat it without knowing what became of it:

- An `Upload` writes only packs with IDs that are reserved for this one request. A backup refers to them only if the
  active instance receives the result. Otherwise they are unused objects, which the collector deletes.
- A `Fill` changes only blocks that are still unrestored (see `wire.restores`), so it cannot overwrite newer data.

Instances share work only if they run the same version, so these messages can change with any release.
"""

from typing import Final

import msgspec

import curve_storage
from curve_storage.snapshotclone.config import SnapshotCloneConfig
from curve_storage.snapshotclone.store.file_parts import Part
from curve_storage.snapshotclone.store.format import BackupHeader, Piece
from curve_storage.snapshotclone.store.source_pages import SourcePiece

METHOD: Final = "/curve.backups.v1.Transfers/Transfer"
TIMEOUT_SECONDS: Final = 60.0
"""After this time, the active instance performs the transfer itself, and the other one abandons it."""


class VolumePieces(msgspec.Struct, frozen=True, tag=True):
    """Pieces of the snapshot `sn` of a volume."""

    volume_id: int
    sn: int
    pieces: list[SourcePiece[int]]


class FilePieces(msgspec.Struct, frozen=True, tag=True):
    """Pieces of the file data in a snapshot of a file system, which the active instance has pinned."""

    filesystem: str
    filesystem_id: int
    pieces: list[SourcePiece[list[Part]]]


class Upload(msgspec.Struct, frozen=True, kw_only=True, tag=True):
    """Read pieces of a snapshot, and upload those whose content is not stored yet. The result is `Uploaded`.

    Attributes:
        attempt: The ID of the backup's attempt, whose `key` encrypts the packs.
        first_pack: The first of the pack numbers that are reserved for this request, one for each piece.
        known: Stored pieces that can be shared.
    """

    source: VolumePieces | FilePieces
    series: str
    attempt: bytes
    key: bytes
    first_pack: int
    known: list[Piece]


class Uploaded(msgspec.Struct, frozen=True):
    """The stored form of each piece of an `Upload`, and the length of each pack that it has written."""

    pieces: list[Piece]
    packs: dict[bytes, int]


class Fill(msgspec.Struct, frozen=True, kw_only=True, tag=True):
    """Download pieces of a backup, and write them to the unrestored blocks of a volume. It has no result.

    Attributes:
        numbers: The pieces to restore, which lie in one chunk. Those that are not in `pieces` are zeros.
        keys: The keys of the packs of `pieces`, as in the backup's index.
    """

    volume_id: int
    backup: BackupHeader
    numbers: list[int]
    pieces: list[Piece]
    keys: dict[bytes, bytes]


Transfer = Upload | Fill


def describe_setup(config: SnapshotCloneConfig) -> str:
    """Return the version and the backup target, on which instances must agree. They differ during a rollout."""
    store = config.store
    target = f"{store.location} {store.options.get('endpoint', '')}".strip() if store else "none"
    return f"version {curve_storage.__version__} and backup target {target}"
