"""Collect the data of a backup into packs and upload them, and choose the old packs that it should stop using.

A backup consists of *pieces* of content. A stored copy of a piece is a *blob*, and blobs are concatenated into objects
called *packs*. A backup's *index* lists the packs that it uses, which include packs of earlier backups of its source.
"""

from curve_storage.crypto.encryption import Cipher
from curve_storage.snapshotclone.store import format
from curve_storage.snapshotclone.store.format import (
    Blob,
    Index,
    PackBuilder,
)
from curve_storage.snapshotclone.store.repository import Repository
from curve_storage.telemetry import metrics
from curve_storage.units import MiB

PACK_BYTES = 16 * MiB
"""A data pack is uploaded once it has this size, and a list pack at a quarter of it."""
_MIN_USED_SHARE = 0.5
"""A pack counts as mostly unused if the backup uses less than this share of it."""
_REWRITTEN_SHARE = 0.01
"""The share of its size that any backup may upload again to retire packs."""
_REWRITTEN_PER_NEW_BYTE = 2 / 3
"""The bytes that a backup may upload again for each byte of new data, if that allows more than _REWRITTEN_SHARE.

This keeps up with any rate of change, and spreads the work over many backups when all packs of the first one become
mostly unused at the same time.
"""
_TOLERATED_WASTE = 0.25
"""No pack is retired while the waste in mostly unused packs is at most this share of all bytes that the backup uses.

Retiring is expensive, because the backup must make a second pass over its source.
"""

_uploaded = metrics.counter("curve_snapshotclone_uploaded_bytes_total", "Compressed data written to the backup target")


class PackWriter:
    """The packs that one attempt of a backup is filling and uploading.

    Args:
        attempt: The ID of the attempt, which is part of the IDs of its packs.
        sizes: The index's table of packs. Each pack is added to it, with its size, once it is stored.
        first_number: The number of the first pack. Two packs with the same number would be encrypted with equal nonces.
    """

    def __init__(
        self,
        repository: Repository,
        series: str,
        attempt: bytes,
        cipher: Cipher,
        sizes: dict[bytes, int],
        first_number: int = 0,
    ) -> None:
        self._repository = repository
        self._series = series
        self._attempt = attempt
        self._cipher = cipher
        self._sizes = sizes
        self._next_number = first_number
        self._open: dict[tuple[bytes, int], PackBuilder] = {}
        """The packs that are being filled, by their kind and by which copy of a piece they take."""
        self._unsent: list[PackBuilder] = []

    def reserve_numbers(self, count: int) -> int:
        """Return the first of `count` pack numbers that this writer will never use or return again."""
        self._next_number += count
        return self._next_number - count

    def add_blobs(self, compressed: bytes, copies: int) -> tuple[Blob, ...]:
        """Add a piece to the open packs, and return the location of each copy.

        Data has one copy, in a data pack. Lists of pieces and file metadata have two, in separate list packs, so that
        the loss of one object cannot take both.
        """
        kind = format.DATA_PACK if copies == 1 else format.LIST_PACK
        full_size = PACK_BYTES if kind == format.DATA_PACK else PACK_BYTES // 4
        blobs = []
        for copy in range(copies):
            if (builder := self._open.get((kind, copy))) is None:
                pack = kind + self._attempt + self.reserve_numbers(1).to_bytes(4, "big")
                builder = self._open[kind, copy] = PackBuilder(pack, self._cipher)
            blobs.append(builder.add(compressed))
            if len(builder.data) >= full_size:
                self._unsent.append(self._open.pop((kind, copy)).finish())
        return tuple(blobs)

    async def send_full(self) -> None:
        """Upload the packs that are full. One that fails stays in the queue, because pieces already refer to it."""
        while self._unsent:
            builder = self._unsent.pop(0)
            try:
                await self._repository.write_pack(self._series, builder.id, builder.data)
            except BaseException:
                self._unsent.append(builder)
                raise
            self._sizes[builder.id] = len(builder.data)
            _uploaded.inc(len(builder.data))

    async def send_all(self) -> None:
        """Upload all packs, even those that are not full."""
        self._unsent += [builder.finish() for builder in self._open.values()]
        self._open = {}
        await self.send_full()


def choose_packs_to_retire(index: Index) -> set[bytes]:
    """Return the mostly unused packs that a new backup should give up, by uploading their remaining pieces again.

    The collector deletes only whole packs, so without this a volume could keep many times its size. What a backup
    uploads for this purpose is limited to a share of its new data or of its size, whichever is more.
    """
    used = index.used_bytes()
    header = index.header
    used_share = {pack: size / index.packs[pack] for pack, size in used.items()}
    mostly_unused = [pack for pack, share in used_share.items() if share < _MIN_USED_SHARE]
    wasted_bytes = sum(index.packs[pack] - used[pack] for pack in mostly_unused)
    if wasted_bytes <= _TOLERATED_WASTE * used.total():
        return set()
    retired = set()
    bytes_allowed = max(_REWRITTEN_PER_NEW_BYTE * header.uploaded_bytes, _REWRITTEN_SHARE * header.stored_bytes)
    # The least used packs free the most space for each byte that is uploaded.
    for pack in sorted(mostly_unused, key=lambda pack: used_share[pack]):
        if used[pack] <= bytes_allowed:
            bytes_allowed -= used[pack]
            retired.add(pack)
    return retired
