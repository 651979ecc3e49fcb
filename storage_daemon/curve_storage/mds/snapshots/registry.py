"""Create, find and delete snapshots. `taking` has the protocol that takes them in the copysets.

A snapshot is identified by its volume and its number, `sn`. A *hidden* snapshot is one that users do not see, because
it was deleted or was taken only to make a clone. It is kept while other volumes share its data.

A *cut* is the message that tells the copysets a volume's list of snapshots. They drop the data of any that is missing
from it. Raising the volume's `cut_version` makes a background task, the *cleaner*, send it.

The *facts* are the copy of a volume's records in the copysets, from which a restore of the metadata rebuilds them.

A volume's *holder* is the only node or component that may write to it. A replication copies volumes to a standby site,
where it is their holder. Its snapshots at both sites are called *points*, and have the label POINT_LABEL.
"""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext, suppress
from functools import partial

from msgspec.structs import replace

from curve_storage.aio.tasks import gather_all
from curve_storage.errors import (
    AlreadyExists,
    CurveError,
    FailedPrecondition,
    InvalidArgument,
    NotFound,
    SnapshotSpaceFull,
    Unavailable,
)
from curve_storage.mds.context import MdsContext
from curve_storage.mds.health_checks.reason import join_truncated
from curve_storage.mds.snapshots.flushes import Flushes
from curve_storage.mds.snapshots.limits import SnapshotLimits
from curve_storage.mds.snapshots.taking import SnapshotTaker
from curve_storage.mds.state import restore_findings
from curve_storage.mds.state.records import CLONING, EntryRecord, SnapshotRecord
from curve_storage.mds.state.store import MAX_CHANGES
from curve_storage.mds.view.lost_data import has_lost_data
from curve_storage.mds.volumes import paths
from curve_storage.mds.volumes.attachment import check_repaired
from curve_storage.mds.volumes.cuts import Cuts
from curve_storage.mds.volumes.facts import FactRecorder
from curve_storage.mds.volumes.instant_restores import InstantRestores
from curve_storage.mds.volumes.namespace import Namespace
from curve_storage.mds.volumes.sessions import Sessions
from curve_storage.model import snapshot_space, standby
from curve_storage.model.holder import ReplicationHolder, describe_holder
from curve_storage.untrusted import shell_word

MAX_SNAPSHOTS_PER_VOLUME = 250
"""Backups and replications may exceed this by the few snapshots that they need."""
MAX_GROUP_SIZE = 32
"""The records of a group and of its volumes must fit into one etcd transaction."""
_DELETE_TIMEOUT_SECONDS = 1.0


class Snapshots:
    """The snapshots of all volumes."""

    def __init__(
        self,
        context: MdsContext,
        namespace: Namespace,
        sessions: Sessions,
        cuts: Cuts,
        facts: FactRecorder,
        flushes: Flushes,
        limits: SnapshotLimits,
        restores: InstantRestores,
    ) -> None:
        self._context = context
        self._tables = context.tables
        self._namespace = namespace
        self._sessions = sessions
        self._cuts = cuts
        self._facts = facts
        self._flushes = flushes
        self._limits = limits
        self._restores = restores
        self._taker = SnapshotTaker(context, cuts, facts)
        self._names_being_taken: set[str] = set()

    # ---- Lookup

    def find(self, path: str, entry_id: int, sn: int, name: str = "") -> SnapshotRecord:
        """Return a snapshot by its number or, if that is 0, by its name. Raise NotFound if it is missing or hidden."""
        for snapshot in self.select(self._namespace.find_with_deleted(path, entry_id)):
            is_wanted = snapshot.sn == sn if sn else snapshot.name == name
            if is_wanted:
                return snapshot
        raise NotFound(
            "no such snapshot", where=f"{path or entry_id}@{sn or name}", todo="List the snapshots: curve snapshot list"
        )

    def select(
        self, volumes: Sequence[int] | None = None, *, name: str = "", group: str = "", include_hidden: bool = False
    ) -> list[SnapshotRecord]:
        """Return the snapshots that match all given criteria, by volume and number."""
        if volumes is None and (name or group):
            # This index has each snapshot under both its name and the name of its group.
            volumes = sorted({volume for volume, _ in self._tables.snapshots_named.get(name or group, ())})
        return [
            each
            for volume in (sorted(self._tables.snapshots) if volumes is None else volumes)
            for each in self._tables.snapshots_of(volume)
            if name in ("", each.name) and group in ("", each.group) and (include_hidden or not each.hidden)
        ]

    # ---- Creation

    async def create(
        self,
        volumes: Sequence[int],
        name: str,
        *,
        timeout: float,
        group: bool = False,
        unique_name: bool = False,
        skip_flush: bool = False,
        for_backup: bool = False,
        holder: ReplicationHolder | None = None,
        labels: dict[str, str] | None = None,
    ) -> list[SnapshotRecord]:
        """Take a snapshot of each volume at the same instant, or return the snapshots that have this name already.

        Snapshots of several volumes form a *group* with this name, as does a single one with `group`. A name must be
        unique only within its volume, except that of a group or with `unique_name`, which no other volume may use.
        For volumes at a standby site, `holder` is the replication that has attached them in place of a node, to be
        their only writer.

        Raises:
            AlreadyExists: The name must be unique, and other snapshots have it.
            SnapshotSpaceFull: The snapshots of a volume hold as much space as they may.
            Unavailable: A copyset did not answer in time. No snapshot remains.
        """
        paths.check_snapshot_name(name)
        if not 0 < len(volumes) == len(set(volumes)) <= MAX_GROUP_SIZE:
            raise InvalidArgument(
                f"a snapshot request must name 1 to {MAX_GROUP_SIZE} volumes, and none of them twice",
                where=name,
                todo="Correct the list of volumes",
            )
        group_name = name if group or len(volumes) > 1 else ""
        unique_name = unique_name or bool(group_name)
        if existing := self._find_existing(volumes, name, group_name, unique_name):
            return existing
        labels = labels or {}
        if holder:
            # A replication caches no writes, and no limit applies to it, so only the first step of `prepare` is needed.
            flushed = [True] * len(volumes)
            await gather_all([self._restores.allocate_all(each, timeout) for each in volumes])
        else:
            flushed = await gather_all(
                [self.prepare(each, labels, skip_flush=skip_flush, for_backup=for_backup) for each in volumes]
            )
        drafts = [
            SnapshotRecord(volume=volume, name=name, group=group_name, flushed=done, labels=labels)
            for volume, done in zip(volumes, flushed, strict=True)
        ]
        # The flushes ran without the locks, so an equal request may have finished meanwhile.
        async with self._context.locks.hold(*volumes):
            if existing := self._find_existing(volumes, name, group_name, unique_name):
                return existing
            with self._claim_name(name) if unique_name else nullcontext():
                return await self.take(drafts, timeout, holder, for_backup=for_backup)

    @contextmanager
    def _claim_name(self, name: str) -> Iterator[None]:
        """Keep requests for other volumes, which take other locks, from using a name that has no record yet."""
        if name in self._names_being_taken:
            raise Unavailable("another snapshot with this name is being taken", where=name, todo="Retry")
        self._names_being_taken.add(name)
        try:
            yield
        finally:
            self._names_being_taken.remove(name)

    async def create_together(
        self, names: Mapping[int, str], labels: dict[str, str], *, timeout: float, for_backup: bool = False
    ) -> list[SnapshotRecord]:
        """Take independent snapshots at one instant, given the name for each volume, and return the new ones.

        A volume is skipped if it already has a snapshot with that name or cannot take one now, so that the others are
        not held up.
        """
        if len(names) > MAX_GROUP_SIZE:
            raise InvalidArgument(f"a snapshot request can name at most {MAX_GROUP_SIZE} volumes", todo="Name fewer")
        for name in names.values():
            paths.check_snapshot_name(name)

        async def draft(volume: int) -> SnapshotRecord | None:
            try:
                if self.find_refusal(self._namespace.find("", volume)):
                    return None
                flushed = await self.prepare(volume, labels, for_backup=for_backup)
            except NotFound, FailedPrecondition, SnapshotSpaceFull, Unavailable:
                return None
            return SnapshotRecord(volume=volume, name=names[volume], flushed=flushed, labels=labels)

        drafts = await gather_all([draft(volume) for volume in sorted(names)])
        async with self._context.locks.hold(*names):
            missing = [each for each in drafts if each and not self.select([each.volume], name=each.name)]
            return await self.take(missing, timeout, for_backup=for_backup) if missing else []

    def find_refusal(self, entry: EntryRecord) -> str:
        """Return why a snapshot of a volume would time out, and so hold up those of others, or an empty string."""
        if entry.status == CLONING:
            return "it is still being cloned or rolled back"
        if entry.needs_repair:
            return "a rescue of its copysets has not finished"
        if has_lost_data(self._tables, entry.id):
            return "some of its data was only on lost disks"
        monitor = self._context.monitor
        now = self._context.clock.monotonic()
        copysets = (self._tables.copysets.get(key) for key in self._tables.copysets_with_layers(entry.id))
        if not all(each and monitor.is_available(each, now, allow_handover=True) for each in copysets):
            return f"some of its data in pool {entry.pool} is unavailable"
        return ""

    def _find_existing(self, volumes: Sequence[int], name: str, group: str, unique_name: bool) -> list[SnapshotRecord]:
        """Return the snapshots of an earlier, equal request. Raise AlreadyExists if others have the name."""
        found = self.select(None if unique_name else volumes, name=name)
        if found and {(each.volume, each.group) for each in found} != {(volume, group) for volume in volumes}:
            raise AlreadyExists(
                "cannot take the snapshot: the name is used by "
                f"{'the group of ' if found[0].group else ''}"
                f"{join_truncated([self._tables.snapshot_name(each) for each in found])}",
                where=name,
                todo="Choose another name",
            )
        return sorted(found, key=lambda each: volumes.index(each.volume))

    async def prepare(
        self, volume: int, labels: Mapping[str, str], *, skip_flush: bool = False, for_backup: bool = False
    ) -> bool:
        """Prepare a snapshot with these labels: check the volume's limits, and ask its node to flush cached writes.

        Return whether no earlier write can still be in a cache. The snapshot is taken either way, and records this as
        `flushed`.
        """
        # A volume that is being restored from a backup may lack segments, and a snapshot includes only existing ones.
        await self._restores.allocate_all(volume, self._context.config.fence_timeout)
        entry = self._check_ready(volume)
        if not self._is_exempt(volume, labels, for_backup=for_backup):
            self._check_count(volume)
            await self._limits.check(entry)
            # The volume is not locked, and may have changed while its space was measured.
            entry = self._check_ready(volume)
        # Without a writer, and without an attachment that permits one, there is no cache to flush.
        if not self._sessions.live_writers(volume) and (entry.read_only_attach or entry.holder is None):
            return True
        return not skip_flush and await self._flushes.flush(entry)

    def _check_ready(self, volume: int, holder: ReplicationHolder | None = None) -> EntryRecord:
        """Return the volume, or raise the reason why no snapshot of it can be taken."""
        entry = self._namespace.find_complete_volume(volume)
        where = self._tables.path(entry)
        # If the metadata was restored without lost disks, the volume's records may lack segments or snapshots.
        restore_findings.check_nothing_missing(self._tables, "take a snapshot")
        # The replica from which a rescue continues may have missed a clone of this volume. If the new cut reached it
        # first, it could no longer take the older snapshot that the clone needs, and the clone would read as zeros.
        check_repaired(self._tables, entry)
        # Only the replication that holds a standby volume may take snapshots of it.
        if holder is None:
            standby.check_not_held(entry.holder, "take a snapshot, a clone or a backup of", where)
        elif entry.holder != holder:
            raise FailedPrecondition(
                f"cannot take a snapshot: the volume is no longer attached to {describe_holder(holder)}",
                where=where,
                todo="Retry",
            )
        return entry

    def _is_exempt(self, volume: int, labels: Mapping[str, str], *, for_backup: bool) -> bool:
        """Return whether no limit applies to a new snapshot, because it serves a copy outside the cluster."""
        # A volume belongs to at most one replication, which keeps only a few points.
        if standby.POINT_LABEL in labels:
            return True
        # A backup is exempt only while few of the volume's snapshots belong to other unfinished backups.
        return for_backup and snapshot_space.is_backup_exempt(each.labels for each in self.select([volume]))

    def _check_count(self, volume: int) -> None:
        if self._tables.count_snapshots(volume) >= MAX_SNAPSHOTS_PER_VOLUME:
            where = self._tables.path(self._namespace.find_volume("", volume))
            raise FailedPrecondition(
                f"{snapshot_space.LIMIT_REACHED}: the volume has the maximum of {MAX_SNAPSHOTS_PER_VOLUME} snapshots",
                where=where,
                todo=f"Delete some of them. To list them: curve snapshot list {shell_word(where)}",
            )

    async def take(
        self,
        drafts: Sequence[SnapshotRecord],
        timeout: float,
        holder: ReplicationHolder | None = None,
        *,
        for_backup: bool = False,
    ) -> list[SnapshotRecord]:
        """Take the snapshots that `drafts` describe, and return their records. The caller holds the volumes' locks."""
        # No limit may refuse the snapshots of a standby, because a failover needs them.
        for draft in drafts:
            if not holder and not self._is_exempt(draft.volume, draft.labels, for_backup=for_backup):
                self._check_count(draft.volume)
        return await self._taker.take(drafts, timeout, partial(self._check_ready, holder=holder))

    # ---- Deletion

    async def delete(self, snapshots: Sequence[SnapshotRecord], *, by_replication: bool = False) -> None:
        """Delete one snapshot, or those of a group. A snapshot whose data a volume still shares is only hidden.

        Raises:
            FailedPrecondition: A replication needs the snapshot to fail over to this site, and is not the caller.
        """
        context = self._context
        tables = self._tables
        volumes = [each.volume for each in snapshots]
        async with context.locks.hold(*volumes):
            # Skip a snapshot whose record has changed or gone since the caller read it without the lock.
            present = [each for each in snapshots if tables.find(each) == each]
            for snapshot in present:
                if standby.POINT_LABEL in snapshot.labels and not by_replication:
                    holder = tables.entries[snapshot.volume].holder
                    standby.check_point_not_needed(holder, tables.snapshot_name(snapshot))
            await context.state.commit(*(replace(each, hidden=True) for each in present))
            for snapshot in present:
                context.on_event("snapshot_deleted", {"snapshot": tables.snapshot_name(snapshot)})
                await self.release_hidden(snapshot.volume)
        # The cleaner would do this too, but a restore of the metadata before then would bring the snapshot back.
        await gather_all([self._facts.try_to_record(volume) for volume in volumes])
        with suppress(CurveError):
            await gather_all([self._cuts.synchronize(volume, _DELETE_TIMEOUT_SECONDS) for volume in volumes])

    async def ungroup(self, snapshot: SnapshotRecord, name: str, labels: dict[str, str]) -> None:
        """Take a snapshot out of its group, and replace its name and labels."""
        paths.check_snapshot_name(name)
        async with self._context.locks.hold(snapshot.volume):
            # The snapshot may have been deleted since the caller read it without the lock.
            snapshot = self.find(path="", entry_id=snapshot.volume, sn=snapshot.sn)
            if any(each.sn != snapshot.sn for each in self.select([snapshot.volume], name=name)):
                raise AlreadyExists(
                    "cannot rename the snapshot: its volume has another one with this name",
                    where=name,
                    todo="Delete that snapshot",
                )
            await self._context.state.commit(replace(snapshot, name=name, group="", group_cuts=(), labels=labels))
        await self._facts.try_to_record(snapshot.volume)

    async def release_hidden(self, volume: int) -> None:
        """Clean up a volume's hidden snapshots, as far as the volumes that depend on them allow.

        - If no volume depends on a snapshot, its record is deleted.
        - If a clone of it, or a rollback to it, is unfinished, it stays in the cut, because the copysets need it for
          that.
        - Otherwise its record stays but is no longer `readable`. This drops it from the cut, and the copysets then keep
          only the data that its clones need.

        After a change, the cut must be sent again. The caller must hold the volume's lock.
        """
        context = self._context
        tables = self._tables
        unused = list[SnapshotRecord]()
        unreadable = list[SnapshotRecord]()
        for snapshot in tables.snapshots_of(volume):
            # The changes must fit into one transaction with the volume's record. The cleaner continues with the rest.
            if snapshot.hidden and len(unused) + len(unreadable) < MAX_CHANGES - 1:
                dependants = tables.dependants_of(snapshot)
                if not dependants:
                    unused.append(snapshot)
                elif snapshot.readable and not any(each.pending_clone for each in dependants):
                    unreadable.append(replace(snapshot, readable=False))
        if unused or unreadable:
            entry = tables.entries[volume]
            entry = replace(entry, cut_version=context.next_version(entry.cut_version))
            await context.state.commit(entry, *unreadable, delete=unused)
