"""The messages with which the MDS rebuilds its records from the copysets after a restore.

A restore replaces the MDS's records in etcd with an older backup. To find out what has happened since, the MDS asks
each copyset for an `Inventory` of what it contains. The copysets know their chunks and partitions anyway. What only the
MDS would know, it stores in them beforehand, during normal operation:

- The *facts* of a volume are a versioned copy of its description (`FactsRequest`).
- The *key record* of an encrypted volume is its data key, encrypted with the keyring (`KeyRecordsRequest`).
"""

import msgspec

DELETED = (1 << 64) - 1
"""The fencing epoch of a deleted volume. It is the highest possible one, so all requests are rejected."""


class FactsRequest(msgspec.Struct):
    """A request to store a volume's facts in the copyset `group`.

    It has no effect if the copyset has a higher version. Only the MDS interprets the facts.
    """

    group: int
    volume: int
    version: int
    facts: bytes


class KeyRecordsRequest(msgspec.Struct):
    """A request to store key records in the copyset `group`, by volume ID.

    Of two records for one volume, the copyset keeps the newer. A record begins with its version in big-endian order, so
    that is the one whose bytes compare greater.
    """

    group: int
    records: dict[int, bytes]


class InventoryRequest(msgspec.Struct):
    """A request for the list of what a copyset contains, from an MDS that was restored from a backup."""

    group: int


class SegmentPart(msgspec.Struct, array_like=True, gc=False):
    """Those chunks of one segment of a volume that are in this copyset.

    A segment's chunks have consecutive IDs from `first_chunk` on, and are spread over several copysets. The *position*
    of a chunk is its ID minus `first_chunk`, and a mask has one bit for each position. For example, if `first_chunk` is
    64, the mask 0b101 stands for the chunks 64 and 66.

    Attributes:
        allocated: The mask of the chunks that the MDS has allocated here.
        written: The mask of those that have data: their own, a snapshot's, or that of the source of a clone.
        generations: The (position, generation) of each chunk whose generation is not 0. The *generation* rises when a
            restore gives up on an unreachable copyset and allocates the chunk again. If that copyset returns, the lower
            generation shows that its chunk is outdated.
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
        key_record: In partition 0 of an encrypted file system, the key record.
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
        facts: The (version, facts) that the MDS has stored here, by volume ID.
        key_records: The key record of each encrypted volume that has chunks here, by volume ID.
        fences: The lowest epoch that is still accepted from each volume's writer, or `DELETED`, by volume ID. Each new
            writer gets a higher *epoch*.
        cuts: The (version, snapshot number) of each volume, by volume ID. A *cut* is a message in which the MDS lists
            a volume's snapshots. These are the version of the latest cut, and the highest snapshot number that the MDS
            has confirmed. The restored MDS must not use either of them again.
        level: The cluster's feature level, as last seen by this server.
    """

    facts: dict[int, tuple[int, bytes]] = {}
    key_records: dict[int, bytes] = {}
    fences: dict[int, int] = {}
    cuts: dict[int, tuple[int, int]] = {}
    segments: list[SegmentPart] = []
    partitions: list[PartitionInventory] = []
    level: int = 0
