"""Remember in etcd what the verification of backups has found.

A backup is verified in two ways. A *full* verification, which a user requests, decodes all its data. A *pass* is the
daily background check, which reads a share of the stored objects and only checks their integrity.

Each *series*, which is the set of backups of one volume, has one record. A pass keeps only the damaged backups and the
newest intact one in it, so its size does not depend on the length of a healthy history.
"""

import asyncio
from collections.abc import Collection, Mapping

import msgspec

from curve_storage.snapshotclone.state.tasks import TaskTable
from curve_storage.snapshotclone.store.format import series_of

_PREFIX = "verified/"


class Verification(msgspec.Struct, frozen=True):
    """The result of the latest verification of a backup. `is_full` means that a user has had all of it read."""

    time_ms: int
    is_damaged: bool
    is_full: bool = False


class _Record(msgspec.Struct, frozen=True):
    backups: dict[str, Verification]


class Verifications:
    """The results of backup verifications, which are stored in etcd as one record for each volume.

    They are loaded at their first use after this instance has become active.
    """

    def __init__(self, table: TaskTable) -> None:
        self._table = table
        self._lock = asyncio.Lock()
        self._records: dict[str, dict[str, Verification]] | None = None

    async def read(self) -> dict[str, Verification]:
        """Return the recorded verification results by backup ID."""
        async with self._lock:
            return {key: each for record in (await self._load()).values() for key, each in record.items()}

    async def record_full(self, backup_id: str, time_ms: int, *, is_damaged: bool) -> None:
        """Store the result of `curve backup verify`."""
        async with self._lock:
            earlier = (await self._load()).get(series := series_of(backup_id), {})
            await self._store(series, earlier | {backup_id: Verification(time_ms, is_damaged, is_full=True)})

    async def record_pass(self, series: str, time_ms: int, taken: Mapping[str, int], damaged: Collection[str]) -> None:
        """Store which of a volume's backups the periodic verification has found damaged, and the newest intact one.

        `taken` has the creation time of each backup that it has checked, by ID. The results of other backups, such as
        deleted ones, are dropped.
        """
        async with self._lock:
            earlier = (await self._load()).get(series, {})
            # A pass does not decode the data, so it cannot disprove what a full verification has found.
            found = {key: each for key, each in earlier.items() if key in taken and each.is_full and each.is_damaged}
            found = dict.fromkeys(damaged, Verification(time_ms, is_damaged=True)) | found
            if newest := max(taken.keys() - found.keys(), key=lambda key: (taken[key], key), default=None):
                found[newest] = Verification(time_ms, is_damaged=False)
            await self._store(series, found)

    async def forget_others(self, series: Collection[str]) -> None:
        """Delete the verification results of all volumes except those whose backup series are listed."""
        async with self._lock:
            for each in [each for each in await self._load() if each not in series]:
                await self._store(each, {})

    async def _load(self) -> dict[str, dict[str, Verification]]:
        if self._records is None:
            stored = await self._table.read_states(_PREFIX, _Record)
            self._records = {name.removeprefix(_PREFIX): each.backups if each else {} for name, each in stored.items()}
        return self._records

    async def _store(self, series: str, backups: dict[str, Verification]) -> None:
        records = await self._load()
        if backups:
            await self._table.write_state(_PREFIX + series, _Record(backups))
            records[series] = backups
        elif series in records:
            await self._table.write_state(_PREFIX + series, None)
            del records[series]
