"""Limit how much of the backup target each Kubernetes namespace uses, without leaving its PVCs unprotected.

A tenant can create backups that never expire, and a full target stops the backups of everybody. The limit is a multiple
of the size of the namespace's existing PVCs that have backups, which a ResourceQuota bounds.

Refusing all backups at the limit would be permanent, because a schedule deletes an old backup only after a new one. A
namespace that is over its limit therefore still gets one backup of each PVC a day. These *excess* backups are bounded:

- Those of one day are together no larger than the existing PVCs, so replacing PVCs gains nothing.
- Each is deleted once the namespace has stayed over its limit for EXCESS_SECONDS, unless it is the newest backup of an
  existing PVC, or its newest intact one. A schedule with the default retention has deleted it long before.

A *series* is the set of backups of one volume. The `claim` of its record is the description of its newest backup that
names a namespace.
"""

from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from typing import NamedTuple

from curve_storage.aio.repeat import repeat
from curve_storage.errors import CurveError, FailedPrecondition, InUse, NotFound
from curve_storage.fs.admin import quotas
from curve_storage.fs.admin.lifecycle import admin_access
from curve_storage.proto import mds_pb2
from curve_storage.snapshotclone.state.backup_records import SeriesRecord
from curve_storage.snapshotclone.steps.context import TermContext
from curve_storage.snapshotclone.store import format
from curve_storage.snapshotclone.store.format import BackupHeader
from curve_storage.telemetry import logs, scraped
from curve_storage.telemetry.claims import NAMESPACE_LABEL, NAMESPACE_UID_LABEL
from curve_storage.telemetry.scraped import Sample, ScrapeCollector
from curve_storage.units import KiB, format_size

DAY_SECONDS = 20 * 3600.0
"""The least time between two excess backups of a PVC. It is less than a day, because a nightly run can start late."""
EXCESS_SECONDS = 30 * 86400.0
CHECK_SECONDS = 3600.0
_INDEX_BYTES = 64 * KiB
"""What each backup counts for its index, which is not among the objects of its volume."""
_SIZE_CACHE_SECONDS = 600.0

_USED = scraped.gauge(
    "curve_snapshotclone_namespace_bytes", "What a namespace uses of the backup target", ("namespace",)
)
_OVER = scraped.gauge(
    "curve_snapshotclone_namespace_over_limit", "1 while each of its PVCs gets only one backup a day", ("namespace",)
)
log = logs.get("snapshotclone")


class _Tenant(NamedTuple):
    """A Kubernetes namespace. The UID tells it from an earlier one of the same name."""

    namespace: str
    uid: str


class _CachedSize(NamedTuple):
    """The size of a volume in bytes, and the monotonic time at which it was looked up."""

    size: int
    looked_up_at: float


def _tenant_of(header: BackupHeader) -> _Tenant:
    return _Tenant(header.labels.get(NAMESPACE_LABEL, ""), header.labels.get(NAMESPACE_UID_LABEL, ""))


def _count_bytes(records: Iterable[SeriesRecord]) -> int:
    return sum(each.stored_bytes + _INDEX_BYTES * len(each.ids) for each in records)


def _find_last_intact(record: SeriesRecord) -> str | None:
    """Return the ID of the newest backup that has not vanished, and that lacks no bad blocks of its volume."""
    intact = (each for each in reversed(record.list_headers()) if not (each.lost_ranges or each.id in record.missing))
    return next((each.id for each in intact), None)


class NamespaceLimit(ScrapeCollector):
    """Decides whether a namespace may make a backup, and deletes old excess backups with `delete_backup`."""

    def __init__(self, context: TermContext, delete_backup: Callable[[str], Awaitable[object]]) -> None:
        self._context = context
        self._delete_backup = delete_backup
        self._sizes: dict[str, _CachedSize] = {}
        """The size of each series' volume."""
        self._samples: list[Sample] = []

    async def admit(self, source: BackupHeader) -> bool:
        """Return whether a new backup is an excess one. Raise FailedPrecondition if it must not be made."""
        tenant = _tenant_of(source)
        if not tenant.namespace or not self._context.config.namespace_limit:
            return False
        records = (await self._group_records()).get(tenant, {})
        series = format.series_of(source.id)
        volumes = {key: each.claim for key, each in records.items() if each.claim} | {series: source}
        used = _count_bytes(records.values())
        if not await self._is_over_limit(used, volumes):
            return False
        # The namespace is over its limit. This PVC gets an excess backup if it has had no backup in the last day, and
        # if that day's excess backups, with this one, cover no more than the total size of the existing PVCs.
        size = sum([await self._get_size(key, each) for key, each in volumes.items()])
        recent = self._list_recent(tenant, records)
        excess_bytes = sum([await self._get_excess_size(key, each) for key, each in recent.items() if each])
        if series not in recent and excess_bytes + await self._get_size(series, source) <= size:
            return True
        raise FailedPrecondition(
            f"cannot back up the PVC now: the backups of its namespace use {format_size(used)}, which is more than "
            f"{self._context.config.namespace_limit:g} times the size of its PVCs, so each PVC gets only one a day",
            where=f"namespace {tenant.namespace}",
            todo="Keep fewer backups, or ask the administrator to delete some or to raise `namespace_limit`",
        )

    def _list_recent(self, tenant: _Tenant, records: Mapping[str, SeriesRecord]) -> dict[str, BackupHeader | None]:
        """Return the series that have a running backup, or one from the last day.

        The value for each is that backup if it is an excess one, and otherwise None.
        """
        now = self._context.clock.wall()
        recent: dict[str, BackupHeader | None] = {}
        for series, record in records.items():
            # The absolute value keeps a backup from the future, after a wrong clock, from blocking all others.
            newest = record.claim
            if newest and newest.id not in record.missing and abs(now - newest.created_ms / 1000) < DAY_SECONDS:
                recent[series] = newest if newest.id in record.excess else None
        for task in self._context.table.tasks.values():
            if task.kind == "backup" and not task.ended and _tenant_of(task.source) == tenant:
                recent[format.series_of(task.id)] = task.source if task.is_excess else None
        return recent

    async def _get_excess_size(self, series: str, backup: BackupHeader) -> int:
        """Return the size of a backup's volume, even if that has been deleted since."""
        return await self._get_size(series, backup) or max(backup.size, backup.used_bytes)

    async def run(self) -> None:
        """Update the metrics and delete old excess backups until cancelled."""
        # The pause comes first, so that restarts cannot make time pass faster.
        await repeat(
            "namespace limits",
            self.check,
            interval=CHECK_SECONDS,
            pause_first=True,
            log=log,
            failure="failed to check how much of the backup target the namespaces use; will retry",
        )

    async def check(self, seconds: float = CHECK_SECONDS) -> None:
        """Add `seconds` to the age of the excess backups, and delete the old ones."""
        used_bytes: dict[str, int] = {}
        over_limit: set[str] = set()
        self._sizes.clear()
        for (namespace, _), records in (await self._group_records()).items():
            used = _count_bytes(records.values())
            used_bytes[namespace] = used_bytes.get(namespace, 0) + used
            try:
                if await self._check_tenant(used, records, seconds):
                    over_limit.add(namespace)
            except CurveError as error:
                log.warning("cannot check the backups of a namespace", namespace=namespace, error=str(error))
        self._samples = [_USED.sample(used, namespace) for namespace, used in used_bytes.items()]
        self._samples += [_OVER.sample(namespace in over_limit, namespace) for namespace in used_bytes]

    async def _check_tenant(self, used: int, records: Mapping[str, SeriesRecord], seconds: float) -> bool:
        """Add `seconds` to the age of a namespace's excess backups, and delete those that have expired.

        Return whether the namespace has PVCs and is over its limit.
        """
        volumes = {key: each.claim for key, each in records.items() if each.claim}
        is_over = await self._is_over_limit(used, volumes)
        for series, newest in volumes.items():
            # Once the namespace is within its limit, its excess backups become ordinary ones: None clears their ages.
            ages = await self._context.records.age_excess(series, seconds if is_over else None)
            expired = {backup_id for backup_id, age in ages.items() if age >= EXCESS_SECONDS}
            # The size is 0 if the PVC has been deleted. An existing PVC keeps its newest and its last intact backup.
            if expired and await self._get_size(series, newest):
                expired -= {newest.id, _find_last_intact(records[series])}
            for backup_id in sorted(expired):
                # A restore that is reading the backup can take very long, so leave the backup to the next check.
                with suppress(InUse):
                    await self._delete_backup(backup_id)
                    log.warning("deleting a backup that exceeds the limit of its namespace", backup=backup_id)
        return is_over and any([await self._get_size(key, each) for key, each in volumes.items()])

    def samples(self) -> Iterator[Sample]:
        return iter(self._samples)

    async def _group_records(self) -> dict[_Tenant, dict[str, SeriesRecord]]:
        groups: dict[_Tenant, dict[str, SeriesRecord]] = {}
        for series, record in (await self._context.records.read()).items():
            if record.claim is not None:
                groups.setdefault(_tenant_of(record.claim), {})[series] = record
        return groups

    async def _is_over_limit(self, used: int, volumes: Mapping[str, BackupHeader]) -> bool:
        """Compare `used` with the limit for these volumes, by series. Look up only as many as that takes."""
        if not (factor := self._context.config.namespace_limit):
            return False
        limit = 0.0
        for series, header in volumes.items():
            limit += factor * await self._get_size(series, header)
            if used <= limit:
                return False
        return True

    async def _get_size(self, series: str, backup: BackupHeader) -> int:
        """Return the present size of a backup's volume or quota directory, or 0 if it has been deleted."""
        now = self._context.clock.monotonic()
        if series not in self._sizes or now - self._sizes[series].looked_up_at > _SIZE_CACHE_SECONDS:
            try:
                self._sizes[series] = _CachedSize(await self._look_up_size(backup), now)
            except NotFound:
                self._sizes[series] = _CachedSize(0, now)
        return self._sizes[series].size

    async def _look_up_size(self, backup: BackupHeader) -> int:
        if not backup.filesystem:
            volume = await self._context.get_volume(mds_pb2.VolumeRef(id=backup.volume_id))
            is_in_trash = bool(volume.original_path)
            return 0 if is_in_trash else int(volume.size)
        async with admin_access(self._context.cluster, backup.filesystem) as (_, metadata):
            usage = (await quotas.get(metadata, backup.filesystem, backup.volume_path.partition("/")[2])).usage
        # An empty directory without a quota must not look deleted.
        return max(usage.max_bytes, usage.bytes, 1)
