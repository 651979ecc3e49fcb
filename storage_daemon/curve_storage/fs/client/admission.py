"""Decide whether a write may be staged on the node, or must be committed before it is acknowledged.

A staged write is acknowledged before the metaserver has seen it, so the mount first reserves quota for it (see
`fs.metadata.ops.reservations`). Without a reservation the write is synchronous, and the application gets ENOSPC from
write(2). Writes are also synchronous while a quota directory has MAX_STAGED_BYTES on the node's disk, or as much as its
write budget, and for a while after the object store was found to be full. The limit is much lower while the node's disk
lacks headroom (see `system.headroom`).

A reservation covers all staged writes of the mount in one quota directory, plus some spare bytes from which further
writes are admitted without a request. If another command needs that quota, the metaserver *recalls* the reservation,
and the mount commits its staged writes in order to release it. The *write budget* is the amount of data that the
metaserver currently lets the mount write to the quota directory (see `write_budget`).

`file.growth()` is an upper bound on the quota that a file's staged writes will use once they are committed, and
`file.growth(offset, length)` is the same with one more write. Their difference is what that write must reserve.
"""

from __future__ import annotations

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


class _Account:
    """How many more bytes of writes a mount may buffer on the node's disk for one quota directory.

    Attributes:
        ino: An inode of the quota directory's partition, by which requests are routed.
        quota_bytes: The part of the quota reservation that no staged write needs yet.
        disk_bytes: The bytes that may be staged before the staging files are measured again.
        active: Whether a write has used the reservation since the last renewal.
        valid_until: The monotonic time until which `quota_bytes` may be used. Minus infinity means that there is no
            reservation to renew or release.
        paused_until: The monotonic time until which no write asks for a reservation, after a recall.
        requesting: Held during a request, because each one replaces the previous reservation.
    """

    def __init__(self, ino: int) -> None:
        self.ino = ino
        self.quota_bytes = 0
        self.disk_bytes = 0
        self.active = False
        self.valid_until = float("-inf")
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
        self._cache = cache
        self._limit: int = MAX_STAGED_BYTES
        self._limit_expires = float("-inf")
        self._metadata = metadata
        self._files = files
        self._budgets = budgets
        self._start_flush = start_flush
        self._now = metadata.clock.monotonic
        self._accounts: dict[int, _Account] = {}
        self._synchronous_until = float("-inf")

    async def admit(self, file: OpenFile, inode: Inode, offset: int, length: int) -> bool:
        """Return whether a write may be staged on the node's disk, and reserve quota and disk space for it if so.

        After True, the caller must stage the write before it awaits anything else. After False, it must commit the
        write synchronously. Raises CurveError if the mount has ended.
        """
        # A deleted file counts towards no quota until the metaserver learns that a mount has it open, and marks it
        # `open_unlinked`. Its first write charges all of it, which a reservation for the write alone would not cover.
        if self._now() < self._synchronous_until or not (inode.links or inode.open_unlinked):
            return False
        account = self._accounts.get(inode.quota_dir)
        if account is None:
            account = self._accounts[inode.quota_dir] = _Account(inode.ino)
        if not self._take_disk_space(account, inode.quota_dir, length + (0 if file.staging_files else _FILE_OVERHEAD)):
            return False
        if self._take_quota(account, file, offset, length):
            return True
        async with account.requesting:
            # Another write may have enlarged the reservation while this one waited for the lock.
            if self._take_quota(account, file, offset, length):
                return True
            if self._now() < account.paused_until:
                return False
            await self._reserve(account, inode.quota_dir, file.growth(offset, length) - file.growth())
        # The metaserver may have granted less than was asked for, in which case the write is synchronous.
        return self._take_quota(account, file, offset, length)

    def on_out_of_space(self) -> None:
        """Make writes synchronous for a while, so that applications get ENOSPC from write(2)."""
        self._synchronous_until = self._now() + _FULL_COOLDOWN_SECONDS

    async def renew(self, partition_ino: int) -> None:
        """Renew the mount's quota reservations in one partition that writes have used recently, and release the others.

        Raises CurveError.
        """
        for quota_dir, account in list(self._accounts.items()):
            # The high bits of an inode number are the number of its partition.
            if account.ino >> INO_BITS != partition_ino >> INO_BITS:
                continue
            async with account.requesting:
                if account.valid_until > float("-inf"):
                    active = account.active
                    account.active = False
                    # Asking for one more byte keeps a spare amount reserved. Asking for none releases it.
                    await self._reserve(account, quota_dir, int(active))

    def _disk_limit(self) -> int:
        now = self._now()
        if self._cache is not None and now >= self._limit_expires:
            self._limit_expires = now + _HEADROOM_CHECK_SECONDS
            with suppress(OSError):
                self._limit = MAX_STAGED_BYTES if self._cache.files.has_room() else MIN_STAGED_BYTES
        return self._limit

    def _take_disk_space(self, account: _Account, quota_dir: int, size: int) -> bool:
        """Count `size` bytes against a quota directory's limit on staged data, and return whether they fit."""
        size += _WRITE_OVERHEAD
        limit = min(self._disk_limit(), self._budgets.staging_limit(quota_dir))
        # The allowance is used up, or the limit has fallen. Measure the staging files again, which flushes shrink.
        if not size <= account.disk_bytes <= limit:
            files = self._staged_in(quota_dir)
            used = _FILE_OVERHEAD * len(files) + sum(
                [staging_file.size for file in files for staging_file in file.staging_files]
            )
            account.disk_bytes = limit - used
            if account.disk_bytes < size:
                return False
        account.disk_bytes -= size
        return True

    def _take_quota(self, account: _Account, file: OpenFile, offset: int, length: int) -> bool:
        """Take the quota that a write needs from the current reservation, and return whether that covers it."""
        # This is the quota that the write adds to the file's other staged writes. An overwrite may need none.
        growth = file.growth(offset, length) - file.growth()
        if growth <= 0:
            return True
        if growth > account.quota_bytes or self._now() >= account.valid_until:
            return False
        account.quota_bytes -= growth
        account.active = True
        return True

    async def _reserve(self, account: _Account, quota_dir: int, wanted: int) -> None:
        """Ask the metaserver to reserve quota for the writes staged in a quota directory, plus `wanted` bytes.

        If the metaserver has recalled the reservation, start to flush those writes instead.
        """
        # The new reservation replaces the old one and may be smaller, so admit no write from the old one meanwhile.
        account.quota_bytes = 0
        for file in list(self._files.values()):
            # Staging files that were inherited from the previous data process have no inode loaded yet.
            if file.staging_files and file.content.inode is None and file.ino >> INO_BITS == account.ino >> INO_BITS:
                with suppress(OSError):
                    await file.content.get_inode()
        staged = sum([file.growth() for file in self._staged_in(quota_dir)])
        requested_at = self._now()
        # If the request is cancelled, this makes `renew` release whatever it may have reserved.
        account.valid_until = requested_at
        reply = await self._metadata.execute(account.ino, ReserveQuota(quota_dir, staged, wanted))
        account.quota_bytes = max(0, reply.reserved_bytes - staged)
        account.valid_until = (
            requested_at + _VALID_SECONDS if reply.reserved_bytes and (staged or wanted) else float("-inf")
        )
        if reply.recalled:
            account.paused_until = self._now() + _RECALL_COOLDOWN_SECONDS
            for file in self._staged_in(quota_dir):
                if not file.flushing.locked():
                    self._start_flush(file)

    def _staged_in(self, quota_dir: int) -> list[OpenFile]:
        found = []
        for file in self._files.values():
            inode = file.content.inode
            if file.staging_files and inode is not None and inode.quota_dir == quota_dir:
                found.append(file)
        return found
