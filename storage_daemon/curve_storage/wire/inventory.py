"""What a copyset holds, as its leader tells an MDS whose metadata were restored (`MessageType.INVENTORY`)."""

from __future__ import annotations

import msgspec

DELETED = (1 << 64) - 1


class InventoryRequest(msgspec.Struct):
    """owners: chunks whose volumes are wanted, in place of everything else."""

    group: int
    owners: list[int] = []


class VolumeWriter(msgspec.Struct, array_like=True):
    """fence: lower epochs are refused, `DELETED` for a volume that was removed. epoch, generation: of who wrote
    last, 0: nobody."""

    volume: int
    fence: int
    epoch: int
    generation: int


class HeldPartition(msgspec.Struct, array_like=True):
    """dropped: its file system was deleted. mounts: sessions that live. ended: those that have said goodbye."""

    filesystem: int
    number: int
    dropped: bool
    mounts: list[int]
    ended: list[int]


class Allocations(msgspec.Struct):
    """The allocated chunks and their volumes, u64 each. If `complete` is set, no other chunk can be written."""

    chunks: bytes
    volumes: bytes
    complete: bool


class Inventory(msgspec.Struct):
    """chunks: their ids, u64 each. owners: in the order of the request, 0: not known. level: the cluster's feature
    level, as far as this daemon has heard. allocations: None if the MDS has never sent the copyset any."""

    chunks: bytes = b""
    owners: list[int] = []
    writers: list[VolumeWriter] = []
    partitions: list[HeldPartition] = []
    level: int = 0
    allocations: Allocations | None = None
