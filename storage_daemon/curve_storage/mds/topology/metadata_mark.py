"""The version of the MDS metadata that a chunkserver has seen (its *mark*), and what follows from it.

The MDS versions its metadata with a counter, the *stamp*. Each leadership term issues a run of stamps, and the metadata
lists the terms that led to it. A chunkserver stores the newest mark on its disk, and reports it in every heartbeat.
"""

from collections.abc import Iterable, Sequence
from typing import NamedTuple

KEPT_TERMS = 512
"""The number of recent leadership terms that the cluster record lists."""


class PoolShape(NamedTuple):
    """What a restore must know about a pool, and cannot learn from the reports of its replicas.

    Attributes:
        replicas: The number of members that a copyset should have. It has fewer during a rebuild and after a rescue.
        zones: The number of zones that those members must span.
        copysets: The number of copysets that the pool has ever had, including those that were given up.
    """

    id: int
    replicas: int
    zones: int
    copysets: int


class MetadataMark(NamedTuple):
    """The newest version of the MDS metadata that a chunkserver has seen, as stored on its disk.

    All fields are empty if the chunkserver has not received a version yet.

    Attributes:
        cluster: The cluster ID.
        term: The random ID of the MDS leadership term in which the version was issued.
        stamp: The version number, which increases as the metadata changes.
        chunkservers: A bitmap of the IDs of the chunkservers and metaservers that were not retired at that version.
        pools: A bitmap of the IDs of the pools at that version.
        retired: A bitmap of the IDs of those servers that had been emptied and retired. It omits the lost ones.
        deleted_pools: A bitmap of the IDs of the pools that had been deleted.
        shapes: The shape of each pool at that version. Local pools are omitted, because every node may have some.
    """

    cluster: str = ""
    term: int = 0
    stamp: int = 0
    chunkservers: bytes = b""
    pools: bytes = b""
    retired: bytes = b""
    deleted_pools: bytes = b""
    shapes: tuple[PoolShape, ...] = ()


NO_MARK = MetadataMark()


def to_bitmap(ids: Iterable[int]) -> bytes:
    bits = sum(1 << each for each in ids)
    return bits.to_bytes((bits.bit_length() + 7) // 8, "little")


def _from_bitmap(bitmap: bytes) -> set[int]:
    numbers: set[int] = set()
    for at, byte in enumerate(bitmap):
        if byte:
            numbers.update(8 * at + bit for bit in range(8) if byte >> bit & 1)
    return numbers


def is_from_lost_history(terms: Sequence[tuple[int, int]], newest: int, mark: MetadataMark, settled: int = 0) -> bool:
    """Return whether a chunkserver has seen a metadata version that etcd lacks, which means that etcd lost changes.

    For example, with the terms (A, 1) and (B, 10) and a `newest` of 12, term A has issued 1 to 9, and term B 10 to 12.
    The marks (A, 9) and (B, 12) fit. (A, 10), (B, 13) and any mark of a term C do not.

    Args:
        terms: The (ID, first version number) of at most `KEPT_TERMS` leadership terms, oldest first.
        newest: The current version number in etcd.
        mark: The metadata version that the chunkserver reported.
        settled: The loss of versions up to this one has been accepted, for example by a restore.
    """
    if mark.stamp <= settled:
        return False
    first_versions = [first for _, first in terms]
    for position, (term, _) in enumerate(terms):
        if term == mark.term:
            last = first_versions[position + 1] - 1 if position + 1 < len(terms) else newest
            return mark.stamp > last
    # An unknown term is from a lost history, unless it is so old that etcd no longer lists it.
    forgotten = len(terms) >= KEPT_TERMS and mark.stamp < first_versions[0]
    return not forgotten


class NewestMarks:
    """Keeps the reported marks with the highest stamp.

    From them a restore learns of the chunkservers and pools that were added after the backup, even if all their disks
    are down. Marks of different terms can have the same stamp if etcd has lost changes, so there may be several.
    """

    def __init__(self) -> None:
        self._marks: set[MetadataMark] = set()

    def add(self, mark: MetadataMark) -> bool:
        """Consider a mark, and return whether it is a new one among those with the highest stamp."""
        # The mark in a registration has no bitmaps.
        if mark.chunkservers and mark not in self._marks:
            marks = {*self._marks, mark}
            newest = max(each.stamp for each in marks)
            self._marks = {each for each in marks if each.stamp == newest}
            return mark in self._marks
        return False

    def chunkserver_ids(self) -> set[int]:
        return {each for mark in self._marks for each in _from_bitmap(mark.chunkservers)}

    def pool_ids(self) -> set[int]:
        return {each for mark in self._marks for each in _from_bitmap(mark.pools)}

    def pool_shapes(self) -> dict[int, PoolShape]:
        """Return the shapes by pool ID. Where the marks differ, that with the most copysets is taken."""
        shapes = sorted((shape for mark in self._marks for shape in mark.shapes), key=lambda shape: shape.copysets)
        return {shape.id: shape for shape in shapes}

    def retired_ids(self) -> set[int]:
        return {each for mark in self._marks for each in _from_bitmap(mark.retired)}

    def deleted_pool_ids(self) -> set[int]:
        return {each for mark in self._marks for each in _from_bitmap(mark.deleted_pools)}
