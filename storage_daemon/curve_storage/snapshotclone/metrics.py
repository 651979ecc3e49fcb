"""The Prometheus metrics of the complete backups, which only the active instance exports.

The *store* is the backup target, and a `BackupHeader` describes one backup in it. `claim_of` finds the namespace, PVC
and PersistentVolume in a backup's labels.
"""

from collections import Counter
from collections.abc import Iterator
from contextlib import suppress

from curve_storage.aio.pacing import cooperatively
from curve_storage.aio.repeat import repeat
from curve_storage.errors import CurveError
from curve_storage.snapshotclone.steps.context import TermContext
from curve_storage.snapshotclone.store.format import BackupHeader
from curve_storage.snapshotclone.tasks.catalog import Catalog
from curve_storage.telemetry import claims, logs, scraped
from curve_storage.telemetry.scraped import Sample, ScrapeCollector

_POLL_SECONDS = 5.0
_POLL_SECONDS_PER_BACKUP = 0.0005
"""Counting a large store is repeated less often, so that it takes a fixed share of the CPU."""
_SOURCE = ("path", *claims.METRIC_LABELS)
_COUNT = scraped.gauge("curve_backups", "Complete backups of a volume or quota directory", _SOURCE)
_NEWEST = scraped.gauge(
    "curve_backup_last_success_timestamp_seconds", "When the snapshot of the newest complete backup was taken", _SOURCE
)

log = logs.get("snapshotclone")


class BackupMetrics(ScrapeCollector):
    """Exports the number and the age of the backups of each volume and quota directory."""

    def __init__(self, catalog: Catalog, context: TermContext) -> None:
        self._catalog = catalog
        self._context = context
        self._counts = Counter[str]()
        self._newest: dict[str, BackupHeader] = {}

    async def run(self) -> None:
        """Count the backups until cancelled. S3 bills for requests, so it is listed again only after a task ends."""
        listed_after: set[tuple[str, str]] | None = None

        async def count_if_changed() -> None:
            nonlocal listed_after
            ended: set[tuple[str, str]] = {
                (task.id, task.kind) for task in self._context.table.tasks.values() if task.ended
            }
            if ended != listed_after:
                # The daemon's probe reports an unreachable store.
                with suppress(CurveError):
                    await self._count_own()
                    listed_after = ended

        await repeat(
            "backup metrics",
            count_if_changed,
            interval=lambda: _POLL_SECONDS + self._counts.total() * _POLL_SECONDS_PER_BACKUP,
            pause_first=True,
            log=log,
        )

    async def _count_own(self) -> None:
        """Leave out the backups of other clusters in the same store, whose volumes may have the same paths."""
        cluster_id = await self._context.get_cluster_id()
        counts = Counter[str]()
        newest = dict[str, BackupHeader]()
        async for each in cooperatively(await self._catalog.list_complete(lambda each: each.cluster_id == cluster_id)):
            counts[each.volume_path] += 1
            if each.created_ms >= newest.get(each.volume_path, each).created_ms:
                newest[each.volume_path] = each
        self._counts = counts
        self._newest = newest

    def samples(self) -> Iterator[Sample]:
        for path, newest in self._newest.items():
            labels = path, *claims.claim_of({**newest.volume_labels, **newest.labels})
            yield _COUNT.sample(self._counts[path], *labels)
            yield _NEWEST.sample(newest.created_ms / 1000, *labels)
