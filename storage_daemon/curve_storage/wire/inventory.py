"""The messages with which an MDS stores facts in a copyset, and learns what it contains after a restore.

A copyset is a Raft group of chunkservers or metaservers. The MDS (metadata service) keeps its records in etcd, and a
restore replaces them with an older backup. The copysets then tell it what has changed since. A segment is the run of
chunks that the MDS allocates to a volume at once.
"""

from __future__ import annotations

import msgspec

DELETED = (1 << 64) - 1
"""The fencing epoch of a deleted volume. It is the highest possible one, so all requests are rejected."""


class FactsRequest(msgspec.Struct):
    """A request to store a copy of a volume's description (its facts) in a copyset, for a restore of the metadata.

    It has no effect if the copyset has a higher version. Only the MDS interprets the facts.
    """

    group: int
    volume: int
    version: int
    facts: bytes


class KeyRecordsRequest(msgspec.Struct):
    """A request to store the wrapped data keys (key records) of encrypted volumes in a copyset, by volume ID.

    Of two records for one volume, the copyset keeps the newer. A record begins with its version in big-endian order, so
    that is the one whose bytes compare greater.
    """

    group: int
    records: dict[int, bytes]


class InventoryRequest(msgspec.Struct):
    """A request for the list of what a copyset contains, from an MDS that was restored from a backup."""

    group: int


class SegmentPart(msgspec.Struct, array_like=True, gc=False):
    """The chunks of one segment in a copyset. Bit `n` of a mask stands for the chunk `first_chunk + n`.

    Attributes:
        allocated: The chunks that the MDS has allocated here.
        written: Those of them that have data, now or in a snapshot, or that read from a source.
        generations: The position and the generation of each chunk whose generation is not 0. A restore of the metadata
            may skip unreachable copysets. Giving up their data allocates all chunks of a segment again, with a
            generation that is higher than all earlier ones. If a skipped copyset returns, its chunks are therefore
            recognized as outdated.
    """

    volume: int
    first_chunk: int
    allocated: int
    written: int
    generations: tuple[tuple[int, int], ...] = ()


class PartitionInventory(msgspec.Struct, array_like=True):
    """A file system partition that the copyset stores.

    Attributes:
        dropped: Its file system has been deleted.
        mounts: The IDs of its live sessions.
        ended: The IDs of the sessions that were closed.
        store_table: Its encoded list of object stores.
        key_record: In partition 0 of an encrypted file system, the wrapped data key.
        encrypted: Its file system is encrypted.
    """

    filesystem: int
    number: int
    dropped: bool
    mounts: list[int]
    ended: list[int]
    store_table: bytes = b""
    key_record: bytes = b""
    encrypted: bool = False


class Inventory(msgspec.Struct):
    """What a copyset contains, as its leader reports it to an MDS that was restored from a backup.

    Attributes:
        facts: The version and the contents of each volume description that the MDS keeps here, by volume ID.
        key_records: The wrapped data key of each encrypted volume that has chunks here, by volume ID.
        fences: The epoch below which each volume's requests are rejected, or `DELETED`.
        cuts: Two numbers for each volume ID. The first is the version of its latest *cut*, the message in which the MDS
            lists the volume's snapshots. The second is the highest snapshot number that the MDS has confirmed.
        level: The cluster's feature level, as last seen by this server.
    """

    facts: dict[int, tuple[int, bytes]] = {}
    key_records: dict[int, bytes] = {}
    fences: dict[int, int] = {}
    cuts: dict[int, tuple[int, int]] = {}
    segments: list[SegmentPart] = []
    partitions: list[PartitionInventory] = []
    level: int = 0
