"""Back up the cluster's metadata at regular intervals, while this instance is active.

A metadata backup is a snapshot of etcd. Its *manifest* describes it, and its *serial* number orders it among the
cluster's backups without relying on a clock (see `store.metadata_store`).
"""

import asyncio
import hashlib
import tempfile
from collections.abc import Iterator
from typing import IO

from curve_storage.aio.backoff import Backoff
from curve_storage.aio.repeat import idle, repeat
from curve_storage.client import metadata_backup
from curve_storage.errors import Corruption, CurveError, Internal, Unavailable
from curve_storage.proto import mds_pb2
from curve_storage.snapshotclone.steps.context import TermContext
from curve_storage.snapshotclone.store.metadata_store import Manifest, MetadataStore
from curve_storage.telemetry import logs, scraped
from curve_storage.telemetry.scraped import Sample, ScrapeCollector
from curve_storage.units import MiB

_POLL_SECONDS = 2.0
_MAX_RETRY_SECONDS = 300.0
_TOLERATED_FAILURES = 2
"""A change of the MDS leader interrupts a backup, so only further failures in a row are reported."""

_LAST_SUCCESS = scraped.gauge(
    "curve_metadata_backup_last_success_timestamp_seconds",
    "When the newest metadata backup was taken or, if there is none, when the service began to try",
)
log = logs.get("snapshotclone")


class MetadataSchedule(ScrapeCollector):
    """Backs up the cluster's metadata at regular intervals while this instance is the active one.

    Attributes:
        newest: This cluster's newest backup, if one is known.
        error: Why the latest attempts have failed, or None.
    """

    def __init__(self, context: TermContext, store: MetadataStore) -> None:
        self._context = context
        self._config = context.config.metadata
        self.store = store
        self._lock = asyncio.Lock()
        self._started = context.clock.wall()
        self.newest: Manifest | None = None
        self.error: CurveError | None = None

    def samples(self) -> Iterator[Sample]:
        yield _LAST_SUCCESS.sample(self.newest.created_ms / 1000 if self.newest else self._started)

    async def run(self) -> None:
        """Make the backups that are due, until cancelled."""
        is_first = True
        failures = 0
        pause = 0.0

        async def attempt() -> None:
            nonlocal is_first, failures, pause
            try:
                pause = await self._back_up_if_due(is_first=is_first)
            except Exception as error:
                failures += 1
                if failures > _TOLERATED_FAILURES:
                    self.error = error if isinstance(error, CurveError) else Internal(repr(error), todo="See the log")
                raise
            is_first = False
            failures = 0

        await repeat(
            "metadata backup",
            attempt,
            interval=lambda: pause,
            retry=Backoff(_POLL_SECONDS, min(_MAX_RETRY_SECONDS, self._config.interval)),
            log=log,
            failure="the metadata backup failed; will retry",
        )

    async def _back_up_if_due(self, *, is_first: bool) -> float:
        """Make sure that there is a recent backup, and return the seconds until the next one is due."""
        # A new cluster has nothing to back up, and the MDS itself reports that it has lost its metadata.
        while not (await self._context.mds.admin.GetStatus(mds_pb2.Empty())).pools:
            with idle():
                await asyncio.sleep(_POLL_SECONDS)
        # Only the first wait depends on the wall clock, which can therefore delay a backup by one interval at most.
        if is_first and (newest := await self._find_newest(await self._context.get_cluster_id())):
            age = self._context.clock.wall() - newest.created_ms / 1000
            if 0 <= age < self._config.interval:
                self.error = None
                return self._config.interval - age
        await self.back_up()
        return self._config.interval

    async def back_up(self) -> None:
        """Make a backup now, and delete the old ones. Raise CurveError if the backup fails."""
        context = self._context
        async with self._lock:
            cluster_id = await context.get_cluster_id()
            try:
                serial = await self.store.next_serial(cluster_id, await self._find_newest(cluster_id))
            except Corruption:
                # A forged backup has used up the serial numbers. Forget it, so that deleting it from the store helps
                # without a restart.
                self.newest = None
                raise
            created_ms = int(context.clock.wall() * 1000)
            try:
                with tempfile.TemporaryFile() as file:
                    # The manifest lists the master keys without which a restore could not decrypt the data keys in the
                    # snapshot. A rotation may move those to another master key meanwhile, so ask both before and after.
                    keys = await self._list_needed_keys()
                    await metadata_backup.fetch(context.mds, file)
                    keys |= await self._list_needed_keys()
                    await asyncio.to_thread(_verify, file)
                    # The sealer encrypts the backup, with a key that the MDS accepts.
                    sealer = await context.get_accepted_sealer()
                    self.newest = await self.store.upload(file, sealer, cluster_id, serial, created_ms, keys)
                    self.error = None
            except OSError as error:
                raise Unavailable(
                    f"cannot buffer the metadata backup: {error.strerror}",
                    todo="Give the snapshotclone service a temporary directory with room for etcd's database",
                ) from error
            log.info("backed up the metadata", backup=self.newest.name, size=self.newest.size)
            try:
                await self.store.prune(cluster_id, self._config.keep)
            except CurveError as error:
                log.warning("cannot delete old metadata backups; will retry after the next one", error=str(error))

    async def _list_needed_keys(self) -> set[str]:
        uses = await self._context.mds.admin.ListKeys(mds_pb2.Empty())
        return {each.key for each in uses.keys if each.volumes or each.deleted_volumes or each.filesystems}

    async def _find_newest(self, cluster_id: str) -> Manifest | None:
        """Update `newest` from the store and return it. A listing that omits the known backup does not set it back."""
        known = [self.newest] if self.newest and self.newest.cluster_id == cluster_id else []
        found = [*known, *await self.store.read_newest(cluster_id, 1)]
        self.newest = max(found, key=lambda each: each.serial, default=None)
        return self.newest


def _verify(file: IO[bytes]) -> None:
    """Raise Corruption unless an etcd snapshot ends with the SHA-256 of what precedes it."""
    digest = hashlib.sha256()
    left = file.seek(0, 2) - digest.digest_size
    file.seek(0)
    while left > 0:
        digest.update(file.read(min(left, MiB)))
        left -= MiB
    if file.read() != digest.digest():
        raise Corruption("the snapshot that etcd has sent is damaged", todo="Check the disks of the etcd members")
