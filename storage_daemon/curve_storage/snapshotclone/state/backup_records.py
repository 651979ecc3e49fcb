"""Remember in etcd which backups this cluster has made, and has not deleted.

Authentication shows that an object in the store was changed, but not that it was removed. With these records, a backup
that vanishes is noticed (see `missing_backups`). They also tell how much of the store each namespace uses.

Each *series*, which is the set of backups of one volume, has one record. The *collector* makes a daily pass over the
store, and calls `record_pass` for each series, which also rebuilds lost records. A *header* describes one backup.
Headers are stored without the *manifest*, the label that holds the record of the backup's PVC.
"""

import asyncio
from collections.abc import Callable, Collection, Iterable, Mapping

import msgspec
from msgspec.structs import replace

from curve_storage.snapshotclone.state.tasks import TaskTable
from curve_storage.snapshotclone.store import format
from curve_storage.snapshotclone.store.format import BackupHeader
from curve_storage.telemetry.claims import MANIFEST_LABEL, NAMESPACE_LABEL
from curve_storage.units import KiB, MiB

_PREFIX = "backups/"
MAX_RECORD_BYTES = 512 * KiB
"""A larger record loses its oldest backups, because etcd limits the size of a request. Thousands fit."""
_MAX_HEADERS_BYTES = 256 * MiB
_NO_HEADERS = format.compress(msgspec.msgpack.encode([]))


class SeriesRecord(msgspec.Struct, frozen=True, kw_only=True):
    """The backups of one volume.

    Attributes:
        store: Where they are. The records of a former backup target are discarded.
        ids: Their IDs.
        packed: Their descriptions, oldest first. They are compressed, because they are nearly equal.
        missing: When each backup that has vanished was found to be missing, in milliseconds since 1970.
        claim: The newest of the backups that name the namespace of a PVC, if there is one.
        stored_bytes: The size of the series at the collector's last pass, plus what backups have uploaded since.
        excess: The backups that were made while the namespace was over its limit on backup space, each with the seconds
            for which the namespace has stayed over it since. `namespace_limit` uses that age to delete them.
    """

    store: str
    ids: frozenset[str]
    packed: bytes
    missing: dict[str, int] = {}
    claim: BackupHeader | None = None
    stored_bytes: int = 0
    excess: dict[str, float] = {}

    def list_headers(self) -> list[BackupHeader]:
        return format.decode(format.decompress(self.packed, _MAX_HEADERS_BYTES), list[BackupHeader])


def _with_headers(record: SeriesRecord, headers: Iterable[BackupHeader]) -> SeriesRecord | None:
    """Return a record that has only these backups, or None if there are none."""
    kept = sorted(headers, key=lambda each: (each.created_ms, each.id))
    while kept:
        ids = frozenset(each.id for each in kept)
        changed = replace(
            record,
            ids=ids,
            packed=format.compress(msgspec.msgpack.encode(kept)),
            missing={key: value for key, value in record.missing.items() if key in ids},
            claim=next((each for each in reversed(kept) if NAMESPACE_LABEL in each.labels), None),
            excess={key: value for key, value in record.excess.items() if key in ids},
        )
        if len(msgspec.json.encode(changed)) <= MAX_RECORD_BYTES:
            return changed
        del kept[: len(kept) // 10 + 1]
    return None


def _with_added(record: SeriesRecord, headers: Iterable[BackupHeader]) -> SeriesRecord | None:
    new = [_without_manifest(each) for each in headers if each.id not in record.ids]
    return _with_headers(record, [*record.list_headers(), *new]) if new else record


def _without_manifest(header: BackupHeader) -> BackupHeader:
    return replace(header, labels={key: value for key, value in header.labels.items() if key != MANIFEST_LABEL})


class BackupRecords:
    """The records of the backups in the store at `where`. They are loaded at their first use."""

    def __init__(self, table: TaskTable, where: str) -> None:
        self._table = table
        self._where = where
        self._lock = asyncio.Lock()
        self._records: dict[str, SeriesRecord] | None = None
        self._missing: dict[str, list[BackupHeader]] = {}
        """The descriptions of the missing backups of some series. Each lookup of a backup needs them."""

    async def read(self) -> Mapping[str, SeriesRecord]:
        """Return the records by series."""
        async with self._lock:
            return dict(await self._load())

    async def list_ids(self, series: str) -> frozenset[str]:
        async with self._lock:
            record = (await self._load()).get(series)
        return record.ids if record else frozenset()

    async def list_missing(self) -> list[tuple[BackupHeader, int]]:
        """Return each backup that has vanished, with the time at which that was noticed."""
        found = []
        for series, record in (await self.read()).items():
            if record.missing and series not in self._missing:
                self._missing[series] = [each for each in record.list_headers() if each.id in record.missing]
            found += [(each, record.missing[each.id]) for each in self._missing.get(series, ())]
        return found

    async def add(self, header: BackupHeader, *, is_excess: bool) -> None:
        """Record a backup that has just been completed."""

        def change(record: SeriesRecord) -> SeriesRecord | None:
            # The collector may have recorded it first.
            uploaded = 0 if header.id in record.ids else header.uploaded_bytes
            excess = record.excess | ({header.id: 0.0} if is_excess else {})
            return _with_added(replace(record, stored_bytes=record.stored_bytes + uploaded, excess=excess), [header])

        await self._change(format.series_of(header.id), change)

    async def record_pass(self, series: str, headers: Collection[BackupHeader], stored_bytes: int) -> None:
        """Record the size of a series, and those of its complete backups that are not recorded yet."""
        await self._change(series, lambda record: _with_added(replace(record, stored_bytes=stored_bytes), headers))

    async def age_excess(self, series: str, seconds: float | None) -> Mapping[str, float]:
        """Add `seconds` to the ages in `SeriesRecord.excess`, and return those. None clears `excess` instead."""

        def change(record: SeriesRecord) -> SeriesRecord:
            ages = {} if seconds is None else {key: age + seconds for key, age in record.excess.items()}
            return replace(record, excess=ages)

        record = await self._change(series, change)
        return record.excess if record else {}

    async def forget(self, backup_id: str) -> None:
        """Remove a backup that was deleted on purpose."""

        def change(record: SeriesRecord) -> SeriesRecord | None:
            return _with_headers(record, (each for each in record.list_headers() if each.id != backup_id))

        await self._change(format.series_of(backup_id), change)

    async def set_missing(self, series: str, backup_ids: Collection[str], now_ms: int) -> None:
        """Record that exactly these backups of a volume are missing."""

        def change(record: SeriesRecord) -> SeriesRecord:
            missing = {key: record.missing.get(key, now_ms) for key in sorted(record.ids.intersection(backup_ids))}
            return replace(record, missing=missing)

        await self._change(series, change)

    async def _change(self, series: str, change: Callable[[SeriesRecord], SeriesRecord | None]) -> SeriesRecord | None:
        """Apply `change` to a series' record in etcd and in memory. A record without backups is deleted."""

        async def store() -> SeriesRecord | None:
            async with self._lock:
                records = await self._load()
                empty = SeriesRecord(store=self._where, ids=frozenset(), packed=_NO_HEADERS)
                changed = change(records.get(series, empty))
                if changed is not None and not changed.ids:
                    changed = None
                if changed != records.get(series):
                    await self._table.write_state(_PREFIX + series, changed)
                    self._missing.pop(series, None)
                    records.pop(series, None)
                    records.update({series: changed} if changed else {})
                return changed

        # The write continues if the caller is cancelled, so the copy in memory must follow it then too.
        return await asyncio.shield(store())

    async def _load(self) -> dict[str, SeriesRecord]:
        if self._records is None:
            records = {}
            for name, record in (await self._table.read_states(_PREFIX, SeriesRecord)).items():
                if record is not None and record.store == self._where:
                    records[name.removeprefix(_PREFIX)] = record
                else:
                    await self._table.write_state(name, None)
            self._records = records
        return self._records
