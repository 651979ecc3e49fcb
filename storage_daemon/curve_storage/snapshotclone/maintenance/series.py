"""Find out which objects the backups of one volume (a *series*) use, so that the collector can delete the others.

A backup writes a *checkpoint* object first, then its data as *packs*, and last its *index*, which lists all packs that
it uses. While it runs, it has no index. It then uses what it has written itself, and the packs of an earlier backup,
its *parent*. A restore uses the packs in its *hold*, which is its own copy of an index. While it runs, it writes an
empty object each day, a *renewal*, to show other clusters that the hold is still needed.

A mistake here would delete the data of a backup, so a listing of the store is not trusted to be complete.
"""

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field

from curve_storage.aio.pacing import cooperatively
from curve_storage.errors import CurveError, NotFound
from curve_storage.snapshotclone.maintenance.missing_backups import forget_if_deleted
from curve_storage.snapshotclone.state.tasks import Task
from curve_storage.snapshotclone.steps.context import TermContext
from curve_storage.snapshotclone.store import format
from curve_storage.snapshotclone.store.format import BackupHeader, Index
from curve_storage.snapshotclone.store.repository import (
    DAMAGED,
    HOLD,
    UNREADABLE,
    Repository,
    backups_among,
    checkpoint_name,
    held_backup,
    hold_of,
    is_written_by,
    pack_name,
)


@dataclass
class Series:
    """The objects of one volume's backups, and what those backups use.

    Attributes:
        objects: The size of each object by its name. Indexes are stored elsewhere, and are not among them.
        running: The tasks of the backups that this cluster is making, by ID.
        created_ms: When each complete and readable backup was taken, by its ID.
        headers: The descriptions of those backups.
        has_missing: Whether a backup that this cluster has recorded has vanished. Its index may yet be put back.
        clusters: The IDs of the clusters that have made the backups.
        merged: An index with the packs and keys of all those backups, or None if there are none.
        holds: The packs that each hold adds to those of the backups, by its name. None means that they are unknown.
        own_holds: The holds of this cluster's running restores.
        unreadable: The error of an index that could not be read, if there is one.
    """

    id: str
    objects: Mapping[str, int]
    running: dict[str, Task]
    created_ms: dict[str, int] = field(default_factory=dict)
    headers: list[BackupHeader] = field(default_factory=list)
    has_missing: bool = False
    clusters: set[str] = field(default_factory=set)
    merged: Index | None = None
    holds: dict[str, Collection[bytes] | None] = field(default_factory=dict)
    own_holds: set[str] = field(default_factory=set)
    unreadable: CurveError | None = None

    def add(self, index: Index) -> None:
        """Count a complete backup."""
        header = index.header
        self.created_ms[header.id] = header.created_ms
        self.headers.append(header)
        self.clusters.add(header.cluster_id)
        self.merged = self.merged or Index(BackupHeader(id=header.id))
        self.merged.keys |= index.keys
        self.merged.packs |= index.packs

    @property
    def is_usage_known(self) -> bool:
        """Whether all packs in use are known. Otherwise nothing may be deleted."""
        # Only its parent's index tells which packs a running backup shares, and the parent may have been deleted.
        has_all_parents = all(parent in self.created_ms for task in self.running.values() for parent in task.parents)
        return self.unreadable is None and has_all_parents and not self.has_missing

    async def list_unused(self, *, keep: Collection[str], recent: Collection[str]) -> list[str]:
        """Return the names of the objects that no backup or restore uses, except for those in `keep`.

        `recent` has the names of the holds and renewals that are not too old. The hold of another cluster counts as
        abandoned, and so as unused, if neither it nor one of its renewals is among them.
        """
        # A complete backup keeps its checkpoint, by which `read_series` finds it even if a listing omits its index.
        used = {*map(checkpoint_name, self.created_ms), *keep}
        used.update(name for name in recent if hold_of(name) in self.holds)
        # A hold is still needed if its restore runs in this cluster, or if it or one of its renewals is recent.
        for hold in self.holds.keys() & self.own_holds.union(map(hold_of, recent)):
            if (packs := self.holds[hold]) is None:
                return []
            used.add(hold)
            used |= {pack_name(pack) async for pack in cooperatively(packs)}
        if self.merged is not None:
            used |= {pack_name(pack) async for pack in cooperatively(self.merged.packs)}
        for backup_id in self.running:
            used |= {name async for name in cooperatively(self.objects) if is_written_by(name, backup_id)}
        # An object named DAMAGED plus a pack's name records that the pack is damaged. It stays while that pack is used.
        return [name async for name in cooperatively(self.objects) if name.removeprefix(DAMAGED) not in used]


async def read_series(context: TermContext, series_id: str, objects: Mapping[str, int]) -> Series:
    """Read the indexes of a series, whose `objects` the caller has just listed."""
    # The running backups are listed twice. The first list has those that finish during this call, whose index may be
    # requested before it exists. The second has those that start meanwhile, and share the packs of their parents.
    series = Series(series_id, objects, running=_list_running(context, series_id))
    begun = backups_among(series_id, objects).union(series.running)
    # etcd records the backups that this cluster has made and not deleted.
    recorded = await context.records.list_ids(series_id)
    await _read_indexes(context.repository, series, begun | recorded)
    # A recorded backup without an index has vanished, unless the store has a notice that it was deleted on purpose.
    for backup_id in sorted(recorded.difference(series.created_ms)):
        if series.unreadable is None and not await forget_if_deleted(context, backup_id):
            series.has_missing = True
    await _read_holds(context, series)
    await _find_cluster_in_checkpoints(context.repository, series, begun)
    series.running |= _list_running(context, series_id)
    return series


def _list_running(context: TermContext, series_id: str) -> dict[str, Task]:
    running = (task for task in context.table.tasks.values() if task.kind == "backup" and not task.ended)
    return {task.id: task for task in running if format.series_of(task.id) == series_id}


async def _read_indexes(repository: Repository, series: Series, begun: Collection[str]) -> None:
    """Add the complete backups to `series`. `begun` has the IDs of the backups that have a checkpoint or are running.

    The index of each of those is requested even if the store does not list it, in case the listing is wrong.
    """
    listed = await repository.list_ids(series.id)
    for backup_id in sorted(listed.union(begun)):
        try:
            series.add(await repository.read_index(backup_id))
        except NotFound as error:
            # Normally the backup is unfinished or deleted. If its index is still listed, the store may be wrong.
            if backup_id in listed and backup_id in await repository.list_ids(series.id):
                series.unreadable = error
        except UNREADABLE as error:
            series.unreadable = error


async def _read_holds(context: TermContext, series: Series) -> None:
    """Add the holds that the store lists, and those of this cluster's restores even if the store has refused them.

    A restore that starts after the listing has read its backup's index. The earliest pass that can delete its packs is
    therefore the next one, which sees its hold.
    """
    series.own_holds = {
        each.hold for each in context.holds.list_running() if format.series_of(each.backup) == series.id
    }
    listed = {hold_of(name) async for name in cooperatively(series.objects) if name.startswith(HOLD)}
    for hold in sorted(listed | series.own_holds):
        backup_id = held_backup(series.id, hold)
        must_exist = hold in series.objects or hold in series.own_holds
        # While the backup itself exists, its hold adds no packs, and need not be read.
        if must_exist and backup_id in series.created_ms:
            series.holds[hold] = ()
            continue
        try:
            series.holds[hold] = (await context.repository.read_hold(backup_id, hold)).packs
        except NotFound:
            # If only renewals of the hold are listed, its restore has ended, and it is rightly gone.
            if must_exist:
                series.holds[hold] = None
        except UNREADABLE:
            series.holds[hold] = None


async def _find_cluster_in_checkpoints(repository: Repository, series: Series, begun: Collection[str]) -> None:
    """Learn from a checkpoint whose series this is, if it has no index to tell that.

    This lets a volume whose backups all fail get its space back too.
    """
    if series.clusters or series.unreadable:
        return
    for backup_id in sorted(begun):
        if checkpoint := await repository.read_checkpoint(backup_id):
            series.clusters.add(checkpoint.header.cluster_id)
            return
