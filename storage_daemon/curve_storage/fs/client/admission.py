"""Decide whether a write may be *staged* on the node's disk, or must be committed before it is acknowledged.

A staged write is acknowledged before the metaserver has seen it, so it must not fail later for lack of space. It is
therefore admitted only if all of these hold. Otherwise it is synchronous, and write(2) itself reports any ENOSPC.

1. The object store has not been found to be full recently.
2. The staging files of its quota directory stay within their limit on the node's disk (`_DiskAllowances`).
3. The metaserver has set quota aside for it (`_Reservation`, and `fs.metadata.ops.reservations`).

A mount has one reservation for each quota directory. For example, with 3 MiB staged, it asks for 1 MiB more for a new
write, and the metaserver grants 10 MiB. That admits this write and 6 MiB of further ones without a request. If another
command needs that quota, the metaserver *recalls* the reservation, and the mount commits its writes to release it.
"""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from typing import Final

from curve_storage.fs.client.cache.disk_cache import DiskCache
from curve_storage.fs.client.meta.client import MetadataClient
from curve_storage.fs.client.open_file import OpenFile
from curve_storage.fs.client.write_budget import WriteBudgets
from curve_storage.fs.protocol.model import INO_BITS, Inode
from curve_storage.fs.protocol.requests.reservations import ReserveQuota
from curve_storage.units import KiB, MiB

RENEW_INTERVAL: Final = 0.5
"""Seconds between calls of `StagingAdmission.renew`. A command that recalls a reservation waits about this long."""
MAX_STAGED_BYTES: Final = 256 * MiB
"""The limit for the staging files of one quota directory in one mount."""
MIN_STAGED_BYTES: Final = 16 * MiB
"""The limit for those staging files while the node's disk lacks headroom."""
_HEADROOM_CHECK_SECONDS: Final = 0.1
_VALID_SECONDS: Final = 2 * RENEW_INTERVAL
"""Seconds for which the mount relies on a reservation, counted from when it sent the request."""
_RECALL_COOLDOWN_SECONDS: Final = 1.0
"""Seconds after a recall during which no new reservation is requested, so that the waiting command can run."""
_FULL_COOLDOWN_SECONDS: Final = 10.0
"""Seconds for which all writes are synchronous after the object store was found to be full."""
_FILE_OVERHEAD: Final = 256 * KiB
"""Each file with staged writes counts this much more, which also limits the number of open staging files."""
_WRITE_OVERHEAD: Final = 32
"""The bytes that each staged write counts in addition to its data, for its record header."""


def _staged_in(files: dict[int, OpenFile], quota_dir: int) -> list[OpenFile]:
    """Return the files of a quota directory that have staged writes."""
    found = []
    for file in files.values():
        inode = file.content.inode
        if file.staging_files and inode is not None and inode.quota_dir == quota_dir:
            found.append(file)
    return found


def _quota_needed(file: OpenFile, offset: int, length: int) -> int:
    """Return how much more quota a file's staged writes will use with this one. An overwrite may need none."""
    return file.growth(offset, length) - file.growth()


class _DiskAllowances:
    """Limits the size of each quota directory's staging files.

    Adding up those files for every write would be slow. What is left of the limit is therefore remembered as an
    *allowance*, which writes use up. Only then are the files, which flushes have shrunk meanwhile, measured again.
    """

    def __init__(
        self, metadata: MetadataClient, budgets: WriteBudgets, files: dict[int, OpenFile], cache: DiskCache | None
    ) -> None:
        self._now = metadata.clock.monotonic
        self._budgets = budgets
        self._files = files
        self._cache = cache
        self._allowances: dict[int, int] = {}
        self._disk_limit: int = MAX_STAGED_BYTES
        self._disk_limit_expires = float("-inf")

    def take(self, quota_dir: int, file: OpenFile, length: int) -> bool:
        """Count a write of `length` bytes against its quota directory's limit, and return whether it fits."""
        size = length + _WRITE_OVERHEAD + (0 if file.staging_files else _FILE_OVERHEAD)
        # The write budget is what the metaserver currently lets the mount write to this directory.
        limit = min(self._current_disk_limit(), self._budgets.staging_limit(quota_dir))
        allowance = self._allowances.get(quota_dir, 0)
        has_limit_fallen = allowance > limit
        if allowance < size or has_limit_fallen:
            allowance = limit - self._measure(quota_dir)
        fits = size <= allowance
        self._allowances[quota_dir] = allowance - size if fits else allowance
        return fits

    def _measure(self, quota_dir: int) -> int:
        files = _staged_in(self._files, quota_dir)
        return _FILE_OVERHEAD * len(files) + sum([each.size for file in files for each in file.staging_files])

    def _current_disk_limit(self) -> int:
        now = self._now()
        if self._cache is not None and now >= self._disk_limit_expires:
            self._disk_limit_expires = now + _HEADROOM_CHECK_SECONDS
            with suppress(OSError):
                self._disk_limit = MAX_STAGED_BYTES if self._cache.files.has_room() else MIN_STAGED_BYTES
        return self._disk_limit


class _Reservation:
    """The quota that the metaserver has set aside for a mount's staged writes in one quota directory.

    Attributes:
        ino: An inode of the quota directory's partition, by which requests are routed.
        spare_bytes: The part that no staged write needs yet.
        valid_until: The monotonic time until which `spare_bytes` may be used.
        may_be_held: Whether the metaserver may have anything set aside, which must then be renewed or released.
        was_used: Whether a write has taken spare bytes since the last renewal.
        paused_until: The monotonic time until which no write asks for a reservation, after a recall.
        requesting: Held during a request, because each one replaces the previous reservation.
    """

    def __init__(self, ino: int) -> None:
        self.ino = ino
        self.spare_bytes = 0
        self.valid_until = float("-inf")
        self.may_be_held = False
        self.was_used = False
        self.paused_until = float("-inf")
        self.requesting = asyncio.Lock()


class StagingAdmission:
    """The quota reservations and staging limits of one mount.

    Args:
        files: The mount's open files by inode number.
        start_flush: Starts to flush a file in the background.
        cache: The mount's cache, which knows how much of the disk must stay free.
    """

    def __init__(
        self,
        metadata: MetadataClient,
        budgets: WriteBudgets,
        files: dict[int, OpenFile],
        start_flush: Callable[[OpenFile], None],
        cache: DiskCache | None,
    ) -> None:
        self._disk = _DiskAllowances(metadata, budgets, files, cache)
        self._metadata = metadata
        self._files = files
        self._start_flush = start_flush
        self._now = metadata.clock.monotonic
        self._reservations: dict[int, _Reservation] = {}
        self._synchronous_until = float("-inf")

    async def admit(self, file: OpenFile, inode: Inode, offset: int, length: int) -> bool:
        """Return whether a write may be staged on the node's disk, and reserve quota and disk space for it if so.

        After True, the caller must stage the write before it awaits anything else. After False, it must commit the
        write synchronously. Raises CurveError if the mount has ended.
        """
        if self._now() < self._synchronous_until:
            return False
        # A deleted file counts towards no quota until the metaserver learns that a mount has it open, and marks it
        # `open_unlinked`. Its first write charges all of it, which a reservation for the write alone would not cover.
        is_charged = inode.links > 0 or inode.open_unlinked
        if not is_charged or not self._disk.take(inode.quota_dir, file, length):
            return False
        reservation = self._reservations.get(inode.quota_dir)
        if reservation is None:
            reservation = self._reservations[inode.quota_dir] = _Reservation(inode.ino)
        if self._take_quota(reservation, file, offset, length):
            return True
        async with reservation.requesting:
            # Another write may have enlarged the reservation while this one waited for the lock.
            if self._take_quota(reservation, file, offset, length):
                return True
            if self._now() < reservation.paused_until:
                return False
            await self._reserve(reservation, inode.quota_dir, wanted=_quota_needed(file, offset, length))
        # The metaserver may have granted less than was asked for, in which case the write is synchronous.
        return self._take_quota(reservation, file, offset, length)

    def on_out_of_space(self) -> None:
        """Make writes synchronous for a while, so that applications get ENOSPC from write(2)."""
        self._synchronous_until = self._now() + _FULL_COOLDOWN_SECONDS

    async def renew(self, partition_ino: int) -> None:
        """Renew the mount's quota reservations in one partition that writes have used recently, and release the others.

        Raises CurveError.
        """
        for quota_dir, reservation in list(self._reservations.items()):
            # The high bits of an inode number are the number of its partition.
            if reservation.ino >> INO_BITS != partition_ino >> INO_BITS:
                continue
            async with reservation.requesting:
                if reservation.may_be_held:
                    # Asking for one more byte keeps a spare amount reserved. Asking for none releases it.
                    wanted = 1 if reservation.was_used else 0
                    reservation.was_used = False
                    await self._reserve(reservation, quota_dir, wanted=wanted)

    def _take_quota(self, reservation: _Reservation, file: OpenFile, offset: int, length: int) -> bool:
        """Take the quota that a write needs from the current reservation, and return whether that covers it."""
        growth = _quota_needed(file, offset, length)
        if growth <= 0:
            return True
        if growth > reservation.spare_bytes or self._now() >= reservation.valid_until:
            return False
        reservation.spare_bytes -= growth
        reservation.was_used = True
        return True

    async def _reserve(self, reservation: _Reservation, quota_dir: int, *, wanted: int) -> None:
        """Ask the metaserver to reserve quota for the writes staged in a quota directory, plus `wanted` bytes.

        If the metaserver has recalled the reservation, start to flush those writes instead.
        """
        # The new reservation replaces the old one and may be smaller, so admit no write from the old one meanwhile.
        reservation.spare_bytes = 0
        await self._load_inherited_inodes(reservation.ino >> INO_BITS)
        staged = sum([file.growth() for file in _staged_in(self._files, quota_dir)])
        requested_at = self._now()
        # If the request is cancelled, this makes `renew` release whatever it may have reserved.
        reservation.may_be_held = True
        reservation.valid_until = requested_at
        reply = await self._metadata.execute(reservation.ino, ReserveQuota(quota_dir, staged, wanted))
        reservation.spare_bytes = max(0, reply.reserved_bytes - staged)
        # A request for nothing has released the reservation.
        reservation.may_be_held = reply.reserved_bytes != 0 and (staged != 0 or wanted != 0)
        reservation.valid_until = requested_at + _VALID_SECONDS if reservation.may_be_held else float("-inf")
        if reply.recalled:
            reservation.paused_until = self._now() + _RECALL_COOLDOWN_SECONDS
            for file in _staged_in(self._files, quota_dir):
                if not file.flushing.locked():
                    self._start_flush(file)

    async def _load_inherited_inodes(self, partition: int) -> None:
        """Load the inodes of the staging files that the previous data process has left, to learn their directories."""
        for file in list(self._files.values()):
            if file.staging_files and file.content.inode is None and file.ino >> INO_BITS == partition:
                with suppress(OSError):
                    await file.content.get_inode()
