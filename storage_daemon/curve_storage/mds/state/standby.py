"""Keep the tables of a standby MDS current, so that it need not load them when it becomes the leader.

The tables always equal the contents of etcd at a *marker*: a random value that this process wrote to `MARKER_KEY`. To
catch up, it writes a new marker, and reads the changes from the old marker to the new one on a single watch stream.
A stream that contains both proves that nothing is missing in between. Revision numbers alone would not, because an etcd
that was restored from a backup uses them again. If the old marker is gone, after a restore or a compaction, all records
are loaded again.

A new leader writes its marker with its first fenced commit. No earlier leader can commit after that.

A *fenced* commit is one that etcd accepts only from the current leader. While a backup is being loaded into etcd, the
records are a mixture that may be inconsistent, so a standby keeps no copy during that time.
"""

import asyncio
import secrets
from collections.abc import Awaitable, Callable, Mapping
from contextlib import aclosing
from dataclasses import dataclass

from curve_storage.aio.pacing import batches
from curve_storage.aio.repeat import repeat
from curve_storage.coordination.etcd import EtcdClient
from curve_storage.coordination.watch import Change, replay
from curve_storage.errors import Aborted, Corruption, CurveError, NewerVersion, NoSpace, Unavailable
from curve_storage.mds.state.cluster_state import is_partial_backup
from curve_storage.mds.state.etcd_store import read_records
from curve_storage.mds.state.records import PREFIX, RestoreRecord, decode
from curve_storage.mds.state.tables import Tables
from curve_storage.telemetry import logs, metrics

_WATCHED = PREFIX.removesuffix("/").encode()
MARKER_KEY = _WATCHED + b".marker"
"""The etcd key of the markers. It is next to the records, so that one watch covers both, but is not one of them."""
INTERVAL_SECONDS = 10.0
"""How often a standby catches up. When it takes over, it applies the changes of at most this period."""
_UNUSABLE_RETRY_SECONDS = 60.0
"""The pause after a load that failed because of the records themselves."""
_REPLY_TIMEOUTS_SECONDS = (1.5, 3.0, 6.0)
"""How long each attempt to read the changes waits for the next reply of etcd."""
_RESTORE_KEY = RestoreRecord(id=0).key.encode()

log = logs.get("mds.standby")
_current = metrics.gauge(
    "curve_mds_standby_current", "1 if this MDS is a standby that can take over without loading the metadata"
)
_loads = metrics.counter("curve_mds_standby_loads", "Times this MDS loaded all metadata as a standby")

Write = Callable[[Mapping[bytes, bytes]], Awaitable[int]]
"""Stores key-value pairs in etcd, and returns the revision."""


@dataclass(frozen=True, slots=True)
class _Marker:
    value: bytes
    revision: int


class StandbyTables:
    """The copy of the records that an MDS keeps while it is not the leader."""

    def __init__(self, client: EtcdClient) -> None:
        self._client = client
        self._copy: tuple[Tables, _Marker] | None = None
        self._lock = asyncio.Lock()
        self._pause = INTERVAL_SECONDS

    async def follow(self) -> None:
        """Call `refresh` periodically, until cancelled."""
        await repeat(
            "standby copy",
            self._refresh_or_discard,
            interval=lambda: self._pause,
            pause_first=True,
            restart_helps=True,
            log=log,
        )

    async def _refresh_or_discard(self) -> None:
        try:
            await self.refresh()
        except Exception:
            # A bug may have left a change half applied, and this MDS must never lead with such a copy.
            self._copy = None
            _current.set(0)
            raise

    async def refresh(self) -> None:
        """Bring this standby's copy of the metadata up to date with etcd, loading it all if necessary.

        A failure is only logged.
        """
        async with self._lock:
            if self._pause == _UNUSABLE_RETRY_SECONDS:
                # The last attempt has failed because of the records. Another etcd member may have intact ones.
                self._client.fail_over(self._client.current)
            self._pause = INTERVAL_SECONDS
            try:
                if self._copy is not None:
                    await self._catch_up(await _mark(self._write))
                if self._copy is None:
                    await self._load()
            except CurveError as error:
                _current.set(0)
                if isinstance(error, (Corruption, NewerVersion)):
                    self._pause = _UNUSABLE_RETRY_SECONDS
                log.warning("failed to update this standby's copy of the metadata; will retry", error=str(error))
            else:
                _current.set(self._copy is not None)

    async def take(self, commit: Write) -> Tables | None:
        """Return this standby's in-memory copy of the metadata, brought up to date, when it becomes the MDS leader.

        `commit` makes a write that only the leader can make, and the copy includes every change before that write.
        Return None if that cannot be proved, so that the leader must load the records from etcd. Errors of `commit`
        other than NoSpace are propagated.
        """
        async with self._lock:
            _current.set(0)
            if self._copy is None:
                return None
            try:
                marker = await _mark(commit)
            # etcd is full and cannot store the marker, without which the copy cannot be proved complete.
            except NoSpace:
                self._copy = None
                return None
            try:
                await self._catch_up(marker)
            except Unavailable as error:
                self._discard(error)
            copy = self._copy
            self._copy = None
            return copy[0] if copy is not None else None

    async def _write(self, pairs: Mapping[bytes, bytes]) -> int:
        return (await self._client.txn(puts=pairs, repeatable=True)).revision

    async def _load(self) -> None:
        marker = await _mark(self._write)
        tables = Tables()
        # Keep no copy while a backup is being loaded. This checks the present state before any record is decoded, and
        # the loop checks the state at the marker. A restore that begins later is noticed when catching up.
        restore = await self._client.get(_RESTORE_KEY)
        if restore is not None and is_partial_backup(restore.value):
            return
        async for pairs in read_records(self._client, PREFIX, marker.revision):
            for key, value in pairs:
                # Only the leader can repair a corrupt record.
                record = decode(key, value)
                if isinstance(record, RestoreRecord) and record.loading:
                    return
                tables.put(record)
        self._copy = tables, marker
        _loads.inc()

    async def _catch_up(self, marker: _Marker) -> None:
        """Advance the tables to a new marker, or discard them. Raise Unavailable if etcd does not send the changes."""
        assert self._copy is not None
        tables, previous = self._copy
        try:
            changes, marker = await self._read_changes(previous, marker)
            # Tables that are between two markers must not survive a cancellation.
            self._copy = None
            async for batch in batches(changes):
                for change in batch:
                    _apply(tables, change)
            self._copy = tables, marker
        except Unavailable:
            raise
        # A CurveError means that the changes cannot be proved complete, or cannot be decoded. KeyError and ValueError
        # mean that somebody other than an MDS has written records that contradict each other.
        except (CurveError, KeyError, ValueError) as error:
            self._discard(error)

    def _discard(self, reason: Exception) -> None:
        self._copy = None
        log.info("discarding this standby's copy of the metadata; it will be loaded again", reason=str(reason))

    async def _read_changes(self, first: _Marker, last: _Marker) -> tuple[list[Change], _Marker]:
        """Try `_read_stream` with growing timeouts. After each failure, the client moves to another etcd member."""
        if last.revision <= first.revision:
            raise Aborted("etcd was restored from a backup")
        for timeout in _REPLY_TIMEOUTS_SECONDS[:-1]:
            try:
                return await self._read_stream(first, last, timeout)
            except Unavailable as error:
                log.info("failed to read the latest changes from an etcd member; trying the next", error=str(error))
        return await self._read_stream(first, last, _REPLY_TIMEOUTS_SECONDS[-1])

    async def _read_stream(self, first: _Marker, last: _Marker, timeout: float) -> tuple[list[Change], _Marker]:
        """Return the changes of records between two markers, and the last marker as the stream has reported it.

        The stream must begin with the first marker, and must have the last one no later than at its revision. Anything
        else shows that etcd's history is not the one in which the markers were written, and raises Aborted.

        The last marker can appear before its revision, because a write whose reply was lost is sent again.
        """
        changes: list[Change] = []
        has_first_marker = False
        async with aclosing(replay(self._client, _WATCHED, first.revision, timeout)) as stream:
            async for change in stream:
                if not has_first_marker:
                    if (change.key, change.value, change.revision) != (MARKER_KEY, first.value, first.revision):
                        break
                    has_first_marker = True
                elif (change.key, change.value) == (MARKER_KEY, last.value):
                    return changes, _Marker(last.value, change.revision)
                elif change.revision >= last.revision:
                    break
                elif change.key == _RESTORE_KEY and is_partial_backup(change.value):
                    raise Aborted("a metadata backup is being loaded into etcd")
                elif change.key.startswith(PREFIX.encode()):
                    changes.append(change)
        raise Aborted("etcd was restored from a backup")


async def _mark(write: Write) -> _Marker:
    value = secrets.token_bytes(16)
    return _Marker(value, await write({MARKER_KEY: value}))


def _apply(tables: Tables, change: Change) -> None:
    key = change.key.decode(errors="backslashreplace")
    if not change.deleted:
        tables.put(decode(key, change.value))
    # `find_key` knows only the tables from which the MDS deletes records. After any other deletion, the copy is
    # discarded.
    elif (present := tables.find_key(key)) is not None:
        tables.remove(present)
    else:
        raise Aborted("a record that the MDS never deletes was deleted", where=key)
