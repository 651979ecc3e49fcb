"""The INVENTORY messages, with which an MDS restored from a backup learns what a copyset contains."""

from __future__ import annotations

import msgspec

DELETED = (1 << 64) - 1


class InventoryRequest(msgspec.Struct):
    """Requests a copyset's inventory or, if `owners` lists chunk IDs, only the volumes that own those chunks."""

    group: int
    owners: list[int] = []


class VolumeWriter(msgspec.Struct, array_like=True):
    """The fencing state of one volume in a copyset.

    Attributes:
        fence: Writes with a lower epoch are rejected. It is `DELETED` if the volume was deleted.
        epoch: The epoch of the last writer, or 0 if there was none.
        generation: The generation of the last writer.
    """

    volume: int
    fence: int
    epoch: int
    generation: int


class PartitionInventory(msgspec.Struct, array_like=True):
    """A file system partition that the copyset stores.

    Attributes:
        dropped: Its file system has been deleted.
        mounts: The IDs of its live sessions.
        ended: The IDs of the sessions that were closed.
        store_table: Its encoded list of object stores.
    """

    filesystem: int
    number: int
    dropped: bool
    mounts: list[int]
    ended: list[int]
    store_table: bytes = b""


class VolumeCut(msgspec.Struct, array_like=True):
    """A volume's sequence number in a copyset, and the version and snapshots of its latest cut there.

    `version` is 0 if the copyset knows the number only from a write or a clone.
    """

    volume: int
    version: int
    sn: int
    live: list[int]


class CloneRange(msgspec.Struct, array_like=True):
    """Consecutive chunks that were cloned at the sequence number `sn` and still depend on their source."""

    first_chunk: int
    count: int
    volume: int
    sn: int
    source_chunk: int
    source_volume: int
    snapshot: int


class Inventory(msgspec.Struct):
    """What a copyset contains, as its leader reports it to an MDS that was restored from a backup.

    Attributes:
        chunks: The chunk IDs, as an array of u64.
        owners: The volume ID of each requested chunk, in order, or 0 if it is unknown.
        level: The cluster's feature level, as last seen by this server.
        allocated_chunks: The IDs of the chunks that the MDS has allocated, written or not, as an array of u64.
        allocated_volumes: The volume ID of each of those chunks, as an array of u64.
    """

    chunks: bytes = b""
    owners: list[int] = []
    writers: list[VolumeWriter] = []
    partitions: list[PartitionInventory] = []
    level: int = 0
    allocated_chunks: bytes = b""
    allocated_volumes: bytes = b""
    cuts: list[VolumeCut] = []
    clones: list[CloneRange] = []
