"""Remember which backups the backup target has, and their descriptions, without I/O. There can be over 100,000.

A backup's *description* is the header of its index. A *series* is the set of backups of one volume.

The *index* is the object that makes a backup complete. Every known backup is in exactly one of `_unread`, `headers` and
`refusals`. To change its state, a method first calls `invalidate`, which returns it to `_unread`.
"""

from bisect import bisect_left, insort
from collections.abc import Iterator
from itertools import chain

from msgspec.structs import replace

from curve_storage.client.backups import name_tag
from curve_storage.errors import CurveError
from curve_storage.snapshotclone.store.format import BackupHeader, series_of, with_tag

_SHARED_FIELDS = (
    "cluster_id",
    "volume_path",
    "owner",
    "pool",
    "filesystem",
    "key",
    "labels",
    "volume_labels",
    "properties",
)


def without_traceback(error: CurveError) -> CurveError:
    """Return a copy of an error. The traceback of one that was raised keeps the object's content in memory."""
    return type(error)(error.what, where=error.where, todo=error.todo)


def _age_key(header: BackupHeader) -> tuple[int, str]:
    return header.created_ms, header.id


class KnownBackups:
    """A cache of the backups that have an index. Each is unread, has a description, or is known to be unreadable.

    Attributes:
        by_series: The IDs of the backups in each series.
        refusals: Why an intact index cannot be read, as when another cluster has encrypted it with its own key.
    """

    def __init__(self) -> None:
        self.by_series: dict[str, set[str]] = {}
        self.headers: dict[str, BackupHeader] = {}
        self.refusals: dict[str, CurveError] = {}
        self._unread: set[str] = set()
        self._by_name: dict[str, tuple[str, ...]] = {}
        self._by_age: dict[str, list[BackupHeader]] = {}
        """The descriptions in each series, oldest first."""
        self._refused: dict[str, set[str]] = {}
        """The IDs of the backups whose index cannot be read, by series."""
        self._samples: dict[str, BackupHeader] = {}
        """A description from each series, whose values the others share to save memory."""

    def __contains__(self, backup_id: str) -> bool:
        return backup_id in self.by_series.get(series_of(backup_id), ())

    def select(self, series: str = "", name: str = "") -> set[str]:
        """Return the IDs of one volume's backups (`series`), or else of those that may be called `name`, or all.

        The name of an unread or unreadable backup is unknown. If `name` has a tag, which is a short hash that is also
        part of the backup's ID, the tag tells whether it may be that one.
        """
        if series:
            return set(self.by_series.get(series, ()))
        if tag := name_tag(name):
            return with_tag(chain(self._unread, self.refusals), tag).union(self._by_name.get(name, ()))
        if name:
            # Without a tag, any unread backup may have this name.
            return self._unread.union(self._by_name.get(name, ()))
        return set().union(*self.by_series.values())

    def list_unread(self) -> list[str]:
        """Return the IDs of the backups whose description is neither cached nor known to be unreadable."""
        return list(self._unread)

    def newest_first(self, series: str) -> Iterator[BackupHeader]:
        """Return the cached descriptions of one volume's backups, newest first.

        The cache must not change while they are consumed.
        """
        return reversed(self._by_age.get(series, ()))

    def refused_in(self, series: str) -> Iterator[str]:
        """Return the IDs of one volume's backups whose index is intact but unreadable, for example for lack of a key.

        The cache must not change while they are consumed.
        """
        return iter(self._refused.get(series, ()))

    def add(self, backup_id: str) -> None:
        if backup_id not in self:
            self.by_series.setdefault(series_of(backup_id), set()).add(backup_id)
            self._unread.add(backup_id)

    def remove(self, backup_id: str) -> None:
        if backup_id in self:
            self.invalidate(backup_id)
            self._unread.remove(backup_id)
            self.by_series[series := series_of(backup_id)].remove(backup_id)
            if not self.by_series[series]:
                del self.by_series[series]
                for index in (self._samples, self._by_age, self._refused):
                    index.pop(series, None)

    def describe(self, header: BackupHeader) -> None:
        """Remember the description of a known backup."""
        if header.id in self:
            sample = self._samples.get(series := series_of(header.id), header)
            # Where a field equals the sample's, use the sample's object, so that it is in memory only once.
            values = {name: getattr(sample, name) for name in _SHARED_FIELDS}
            equal = {name: value for name, value in values.items() if value == getattr(header, name)}
            header = replace(header, **equal)
            self.invalidate(header.id)
            self._unread.remove(header.id)
            self.headers[header.id] = self._samples[series] = header
            self._by_name[header.name] = (*self._by_name.get(header.name, ()), header.id)
            insort(self._by_age.setdefault(series, []), header, key=_age_key)

    def refuse(self, backup_id: str, error: CurveError) -> None:
        """Remember why the index of a known backup cannot be read."""
        if backup_id in self:
            self.invalidate(backup_id)
            self._unread.remove(backup_id)
            self.refusals[backup_id] = without_traceback(error)
            self._refused.setdefault(series_of(backup_id), set()).add(backup_id)

    def invalidate(self, backup_id: str) -> None:
        """Drop what is cached about a backup's index, so that it is read again."""
        if backup_id in self:
            self._unread.add(backup_id)
            if self.refusals.pop(backup_id, None):
                self._refused[series_of(backup_id)].remove(backup_id)
            if header := self.headers.pop(backup_id, None):
                by_age = self._by_age[series_of(backup_id)]
                del by_age[bisect_left(by_age, _age_key(header), key=_age_key)]
                if others := tuple(each for each in self._by_name.pop(header.name) if each != backup_id):
                    self._by_name[header.name] = others

    def invalidate_all(self) -> None:
        self._unread = self.select()
        self.headers = {}
        self.refusals = {}
        self._by_name = {}
        self._by_age = {}
        self._refused = {}
