"""Select the few backups that show the health of each volume's backups. This module performs no I/O.

A *series* is the set of backups of one volume or quota directory. From each series, the newest backup of each of these
kinds is selected: running, failed, unreadable, complete but never verified, and verified as intact. All backups that
a verification has found damaged are selected too. A series of 500 healthy backups, of which some were verified, thus
yields two.
"""

from collections.abc import Collection, Container, Hashable, Iterator, Mapping
from typing import NamedTuple

from curve_storage.errors import CurveError
from curve_storage.proto import backups_pb2 as pb
from curve_storage.snapshotclone.state.tasks import Task
from curve_storage.snapshotclone.state.verifications import Verification
from curve_storage.snapshotclone.store import format
from curve_storage.snapshotclone.store.format import BackupHeader
from curve_storage.snapshotclone.store.known_backups import KnownBackups
from curve_storage.snapshotclone.tasks.messages import backup_state


class Candidate(NamedTuple):
    """A backup that may be among the latest. `source` is its task, its description, or why it is unreadable."""

    taken_ms: int
    id: str
    source: Task | BackupHeader | CurveError


class _NewestOfEachKind:
    """Keeps the newest backup of each kind. `verified` has the latest verification of each, by its ID."""

    def __init__(self, verified: Mapping[str, Verification]) -> None:
        self._verified = verified
        self.selected: dict[Hashable, Candidate] = {}

    def consider(self, backup_id: str, source: Task | BackupHeader | CurveError) -> None:
        if isinstance(source, Task):
            state = backup_state(source)
            taken_ms = source.source.created_ms
        elif isinstance(source, BackupHeader):
            state = pb.STATE_DONE
            taken_ms = source.created_ms
        else:
            state = pb.STATE_UNSPECIFIED
            taken_ms = 0
        if state == pb.STATE_DELETING:
            return
        kind = self._kind_of(backup_id, state)
        rival = self.selected.get(kind)
        if rival is None or (taken_ms, backup_id) > (rival.taken_ms, rival.id):
            self.selected[kind] = Candidate(taken_ms, backup_id, source)

    def _kind_of(self, backup_id: str, state: pb.State.ValueType) -> Hashable:
        """Return a value that is equal for the backups of which only the newest is listed."""
        verification = self._verified.get(backup_id)
        if verification is not None and verification.is_damaged:
            # Backups share data, so one lost object can damage many. None of them may hide another.
            return backup_id
        return format.series_of(backup_id), state, verification is not None


def select_latest(
    *,
    tasks: Mapping[str, Task],
    verified: Mapping[str, Verification],
    just_read: Mapping[str, BackupHeader | CurveError],
    cache: KnownBackups,
) -> Collection[Candidate]:
    """Return the selected backups, without examining every healthy one. All mappings are by the ID of the backup.

    Args:
        tasks: The tasks that are creating or deleting backups. They override the other arguments.
        verified: The latest verification of each backup that has one.
        just_read: The descriptions that were not cached, or the errors from reading them. These include every corrupt
            description, because those are never cached.
        cache: The other descriptions. Its `refusals` are the errors for those that need a missing key or a newer
            version.
    """
    newest = _NewestOfEachKind(verified)
    for backup_id, task in tasks.items():
        newest.consider(backup_id, task)
    for backup_id in [*just_read, *verified, *_list_cached_candidates(cache, tasks, verified)]:
        stored = cache.headers.get(backup_id) or cache.refusals.get(backup_id) or just_read.get(backup_id)
        if stored and backup_id not in tasks:
            newest.consider(backup_id, stored)
    return newest.selected.values()


def _list_cached_candidates(cache: KnownBackups, with_task: Container[str], verified: Container[str]) -> Iterator[str]:
    """Yield up to two IDs for each series: its newest unverified backup, and one whose description is refused."""
    for series in cache.by_series:
        for header in cache.newest_first(series):
            if header.id not in verified and header.id not in with_task:
                yield header.id
                break
        # The times of these backups are unknown, so any one will do.
        for backup_id in cache.refused_in(series):
            if backup_id not in with_task:
                yield backup_id
                break
