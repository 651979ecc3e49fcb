"""Serve the requests about replications, keep a runner for each, and free their space when applications need it.

Each replication has a *record* in etcd, with its settings and a *member* for each of its volumes, and a `Runner` that
does its work in a background task. A *point* is a snapshot of all its volumes at one instant. The runner changes the
record too, so a request stops the runner before it changes the record, and starts it again afterwards.

Metadata backups do not include the records. After a restore of the metadata, they are therefore rebuilt from the copies
in the labels of the volumes (see `labels`).

A member that *has left* is no longer replicated, but stays in the record until its points are deleted. A deletion only
marks the record. The runner does the work and then sets `is_removed`, after which the name is free again.

`runner.local` has the record, the volumes and the points at this site. At a standby site, the MDS has the replication
as the *holder* of each volume, instead of a node.
"""

import asyncio
import secrets
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress

import msgspec

from curve_storage.aio.repeat import repeat
from curve_storage.aio.tasks import TaskSet, ignore_exception
from curve_storage.errors import FailedPrecondition, InvalidArgument, NotFound, NotLeader, Unavailable
from curve_storage.model import standby
from curve_storage.model.holder import ReplicationHolder
from curve_storage.objectstore.api import DirectoryListingStore
from curve_storage.proto import mds_pb2
from curve_storage.proto import replications_pb2 as pb
from curve_storage.rpc import holder_messages
from curve_storage.snapshotclone.replication import format, labels, records, requests, status
from curve_storage.snapshotclone.replication.bucket import Bucket, SharedStore
from curve_storage.snapshotclone.replication.records import Member, Record, Settings
from curve_storage.snapshotclone.replication.runner import Runner
from curve_storage.snapshotclone.replication.volumes import LocalVolumes
from curve_storage.snapshotclone.steps.context import TermContext, no_store_error
from curve_storage.snapshotclone.steps.volume_steps import get_restore_time
from curve_storage.snapshotclone.tasks import snapshot_space, supervisor
from curve_storage.telemetry import logs

_RECOVERY = "replication-recovery"
_VOLUMES_PER_PAGE = 500
_LATE_INTERVALS = 5
"""A replication whose last point is older than this many intervals may not keep snapshots on nearly full disks."""

log = logs.get("snapshotclone")


class _Recovery(msgspec.Struct, frozen=True):
    """The time of the last restore of the metadata for which the records have been rebuilt from the labels."""

    restored_ms: int = 0


class ReplicationManager:
    """Runs all replications while this instance is the active one, and serves the requests of replications.proto."""

    def __init__(self, context: TermContext, store: DirectoryListingStore | None) -> None:
        self._context = context
        self._has_store = store is not None
        self._store = SharedStore(context, store)
        self._runners: dict[str, Runner] = {}
        # The background task of each runner. One that is stopped has none.
        self._tasks: dict[str, asyncio.Task[None]] = {}
        self._requests = TaskSet(ignore_exception)
        self._loading = asyncio.Lock()
        # Held while volumes join a replication, so that two replications cannot take the same one.
        self._joining = asyncio.Lock()
        # The time of the last restore of the metadata when the records were loaded, or None before they are.
        self._restored_ms: int | None = None
        self._cluster_id = ""
        self._is_closed = False

    async def run(self) -> None:
        """Run all replications until cancelled."""

        async def check() -> None:
            await self._load_if_outdated()
            await self._check_space()

        try:
            await repeat(
                "replication checks",
                check,
                interval=supervisor.ROUND_SECONDS,
                log=log,
                failure="failed to check the replications; will retry",
            )
        finally:
            self._is_closed = True
            await self._stop(*self._tasks)

    # ---- Requests

    async def apply(self, request: pb.ApplyRequest) -> pb.Replication:
        # A caller that gives up must not leave a record without its runner.
        await asyncio.shield(self._requests.spawn(self._apply(request)))
        return await self._describe(request.name)

    async def _apply(self, request: pb.ApplyRequest) -> None:
        requests.check_request(request)
        if not self._has_store:
            raise no_store_error()
        await self._load_if_outdated()
        async with self._lock(request.name):
            if (runner := self._runners.get(request.name)) is None or runner.is_removed:
                await self._create(request)
            else:
                await self._update(runner, request)

    async def get(self, name: str) -> pb.Replication:
        await self._load_if_outdated()
        return await self._describe(name)

    async def list_all(self) -> list[pb.Replication]:
        await self._load_if_outdated()
        for name in list(self._runners):
            with suppress(NotFound):
                await self._find_observed(name)
        return self.summarize()

    def summarize(self) -> list[pb.Replication]:
        """Return what is known about all replications, without their descriptions."""
        runners = [runner for _, runner in sorted(self._runners.items()) if not runner.is_removed]
        return [status.describe(each, with_descriptions=False) for each in runners]

    async def delete(self, name: str) -> None:
        await asyncio.shield(self._requests.spawn(self._delete(name)))

    async def _delete(self, name: str) -> None:
        await self._load_if_outdated()
        async with self._lock(name):
            if (runner := self._runners.get(name)) and not runner.local.record.settings.is_deleting:
                async with self._interrupt(runner):
                    await runner.local.save(runner.local.record.with_settings(is_deleting=True))

    async def _describe(self, name: str) -> pb.Replication:
        return status.describe(await self._find_observed(name))

    async def _find_observed(self, name: str) -> Runner:
        """Return a runner once it has read its volumes, because until then it would report that there are none."""
        while (runner := self._runners.get(name)) and not runner.is_removed:
            if runner.is_observed:
                return runner
            if self._is_closed:
                raise NotLeader("this snapshotclone instance is no longer active", todo="Retry the request")
            if runner.error:
                raise Unavailable(f"cannot read the replication's volumes: {runner.error}", where=name)
            await asyncio.sleep(0.02)
        raise _not_found(name)

    async def _create(self, request: pb.ApplyRequest) -> None:
        # A request without a role can only change an existing replication.
        if (role := records.ROLES.get(request.role)) is None:
            raise _not_found(request.name)
        now_ms = int(self._context.clock.wall() * 1000)
        settings = Settings(name=request.name, id=secrets.token_hex(8), created_ms=now_ms, role=role, desired_role=role)
        # A standby learns its volumes from the primary, and ignores those in the request.
        listed = await self._find_members(request) if role == "primary" else []
        record = requests.with_request(Record(settings=settings), request, listed)
        async with self._joining:
            self._check_free(request.name, listed)
            await self._context.table.write_state(records.PREFIX + request.name, record)
            self._start(self._make_runner(record))

    async def _update(self, runner: Runner, request: pb.ApplyRequest) -> None:
        local = runner.local
        if local.record.settings.is_deleting:
            raise FailedPrecondition(
                "cannot configure the replication: it is being deleted", where=local.name, todo="Wait until it is gone"
            )
        listed = await self._find_members(request) if local.record.settings.role == "primary" else []
        self._check_free(local.name, listed)
        # A request that changes nothing must not interrupt a transfer. Otherwise, the check and the change are repeated
        # under the lock, because the records may have changed during the wait.
        if requests.with_request(local.record, request, listed) != local.record:
            async with self._interrupt(runner), self._joining:
                self._check_free(local.name, listed)
                await local.save(requests.with_request(local.record, request, listed))
                # The reply must wait until the runner has read the volumes of the new record. See `_find_observed`.
                runner.is_observed = False
                runner.error = None

    async def _find_members(self, request: pb.ApplyRequest) -> list[Member]:
        """Look up and validate the volumes that a request lists, and return a new member for each."""
        members: dict[int, Member] = {}
        for each in request.volumes:
            volume = await self._context.get_volume(each.volume)
            if cause := _find_refusal(volume, is_repeated=volume.id in members):
                raise InvalidArgument(
                    f"cannot replicate {volume.original_path or volume.path}: it {cause}",
                    where=request.name,
                    todo="Correct the list of volumes",
                )
            holder = holder_messages.decode(volume.holder)
            # The volume is a standby copy of another replication, so this call raises.
            if isinstance(holder, ReplicationHolder) and holder.name != request.name:
                standby.check_not_held(holder, "replicate", volume.path)
            # The UID names the volume at both sites. It changes if the key, the name given by the user, passes to
            # another volume, so that the standby then starts a new copy.
            uid = format.derive_id(self._cluster_id, volume.id, volume.created_ms, each.key)
            members[volume.id] = Member(uid=uid, key=each.key, volume_id=volume.id, description=each.description)
        return list(members.values())

    def _check_free(self, name: str, listed: list[Member]) -> None:
        """Raise FailedPrecondition if one of these volumes belongs to a replication other than `name`."""
        keys = {each.volume_id: each.key for each in listed}
        for other, runner in self._runners.items():
            for member in runner.local.record.members:
                if member.volume_id in keys and other != name and not member.has_left:
                    raise FailedPrecondition(
                        f"cannot replicate {keys[member.volume_id]}: it belongs to replication {other}",
                        where=name,
                        todo="Remove it from one of the two replications",
                    )

    # ---- Runners

    def _lock(self, name: str) -> asyncio.Lock:
        return self._context.lock(records.PREFIX + name)

    def _make_runner(self, record: Record) -> Runner:
        local = LocalVolumes(self._context, record, self._restored_ms or 0)
        return Runner(local, Bucket(self._store, local.name, self._cluster_id))

    def _start(self, runner: Runner) -> None:
        self._runners[runner.local.name] = runner
        if not self._is_closed:
            self._tasks[runner.local.name] = asyncio.create_task(runner.run())

    async def _stop(self, *names: str) -> None:
        tasks = [self._tasks.pop(name) for name in names if name in self._tasks]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    @asynccontextmanager
    async def _interrupt(self, runner: Runner) -> AsyncIterator[None]:
        """Stop a runner for a while, so that no action outlives the record on which it was decided.

        The caller must hold the replication's lock.
        """
        try:
            await self._stop(runner.local.name)
            yield
        finally:
            self._start(runner)

    async def _load_if_outdated(self) -> None:
        """Create the runners from the stored records: at the first call, and again after each restore of the metadata.

        A restore replaces the MDS's list of volumes with an older one, which the running runners may not match. It is
        recognized by its time, which differs from `_restored_ms`. Every request and every periodic check begins here.
        """
        # The result is not needed. The MDS answers only after any restore has finished, so the time below is final.
        await self._context.get_volume(mds_pb2.VolumeRef(path="/"))
        if await get_restore_time(self._context) == self._restored_ms:
            return
        async with self._loading:
            restored_ms = await get_restore_time(self._context)
            # Another caller may have loaded the records during the wait for the lock.
            if restored_ms != self._restored_ms:
                await self._replace_runners(restored_ms)

    async def _replace_runners(self, restored_ms: int) -> None:
        """Stop all runners, and start a new one for each record."""
        # The runners write their records, so they must stop before those are read.
        for name in list(self._runners):
            async with self._lock(name):
                await self._stop(name)
        self._cluster_id = await self._context.get_cluster_id()
        loaded = await _read_records(self._context, restored_ms)
        await self._context.site_keys.keep_only(loaded)
        # A request that was already under way may have started a runner since the loop above.
        await self._stop(*self._tasks)
        self._restored_ms = restored_ms
        self._runners = {}
        for record in loaded.values():
            self._start(self._make_runner(record))

    # ---- Space

    async def _check_space(self) -> None:
        """Make each primary delete its points before they can block the writes of applications.

        The snapshots of a point keep all data that applications overwrite, so they grow for as long as they exist.
        """
        # A volume that has left is still in the older points, and may have joined another replication.
        members = [
            (member.volume_id, runner)
            for runner in self._runners.values()
            if runner.local.record.settings.role == "primary"
            for member in runner.local.record.members
            if not member.has_left or any(member.uid in each.snapshots for each in runner.local.points.values())
        ]
        disks = await snapshot_space.find_short_disks(self._context, [volume_id for volume_id, _ in members])
        for volume_id, runner in members:
            disk = disks.get(volume_id)
            if disk is not None and await self._must_free_space(runner, volume_id, disk):
                await self._free_space(runner, disk)

    async def _must_free_space(self, runner: Runner, volume_id: int, disk: snapshot_space.ShortDisk) -> bool:
        """Return whether a replication must give up its points for a volume, whose fullest disk is `disk`."""
        if disk.is_volume_at_risk:
            # The MDS will soon block the volume's writes.
            return True
        if disk.used <= _tolerated_disk_usage(runner):
            return False
        # Without a point, the next transfer is a full copy. That is justified only if the snapshots can grow because
        # the volume is open, or already hold space. `is_full=True` makes the second case count.
        return await snapshot_space.takes_space(self._context, volume_id, is_full=True)

    async def _free_space(self, runner: Runner, disk: snapshot_space.ShortDisk) -> None:
        """Make a runner delete its points, and take no new ones for a while."""
        name = runner.local.name
        was_short = runner.is_short_of_space
        runner.report_shortage(
            f"the primary has deleted its points to protect its applications, because chunkserver {disk.id} "
            f"is {disk.used:.0%} full. Free or add space there. The replication then continues with a full copy"
        )
        if was_short:
            return
        log.error("a replication deletes its recovery points to free space", replication=name)
        # Restarting the runner interrupts its transfer, so that it deletes the points at once.
        async with self._lock(name):
            # The runners may have been replaced during the wait for the lock.
            if self._runners.get(name) is runner:
                await self._stop(name)
                self._start(runner)


def _tolerated_disk_usage(runner: Runner) -> float:
    """Return the used fraction of a disk up to which a replication may keep its points.

    A replication that is stuck keeps old points, which only grow, so it gives way before the disk is full.
    """
    is_stuck = runner.idle_intervals > _LATE_INTERVALS
    return snapshot_space.NEARLY_FULL_DISK if is_stuck else snapshot_space.FULL


async def _read_records(context: TermContext, restored_ms: int) -> dict[str, Record]:
    """Return the records of all replications by name, after rebuilding them if those in etcd cannot be trusted.

    That is so if one is damaged, or if they have not been rebuilt since the metadata was restored at `restored_ms`.
    """
    # A damaged record is None here.
    by_key = await context.table.read_states(records.PREFIX, Record)
    intact = {each.settings.name: each for each in by_key.values() if each}
    last_rebuild = await context.table.read_state(_RECOVERY, _Recovery) or _Recovery()
    has_damaged_record = len(intact) < len(by_key)
    if last_rebuild.restored_ms == restored_ms and not has_damaged_record:
        return intact

    rebuilt = labels.recover(intact, await _list_labelled_volumes(context))
    stored_names = {key.removeprefix(records.PREFIX) for key in by_key}
    for name in sorted(stored_names.union(rebuilt)):
        # Writing None deletes the record of a replication that was not recovered.
        await context.table.write_state(records.PREFIX + name, rebuilt.get(name))
    # This is written last, so that an interrupted rebuild after a restore is repeated.
    await context.table.write_state(_RECOVERY, _Recovery(restored_ms))
    return rebuilt


async def _list_labelled_volumes(context: TermContext) -> list[mds_pb2.Volume]:
    """Return the volumes that have a copy of a replication's record in their labels."""
    request = mds_pb2.ListDirectoryRequest(path="/", recursive=True, limit=_VOLUMES_PER_PAGE)
    volumes: list[mds_pb2.Volume] = []
    while True:
        page = await context.mds.namespace.ListDirectory(request)
        volumes += [each for each in page.entries if records.VOLUME_LABEL in each.labels]
        if not page.more:
            return volumes
        request.start_after = page.entries[-1].path


def _find_refusal(volume: mds_pb2.Volume, *, is_repeated: bool) -> str:
    """Return why an entry of a request cannot be replicated, as the end of a sentence about it, or ""."""
    if volume.directory:
        return "is a directory"
    if volume.deleted_ms:
        return "is deleted"
    return "is listed twice" if is_repeated else ""


def _not_found(name: str) -> NotFound:
    return NotFound("no such replication", where=name, todo="List the replications: curve replication list")
