"""Register chunkservers, change their administrative state, and create pools with their copysets.

All changes are made under the topology lock. A chunkserver is identified by the UUID and the secret in its disk's
identity file, regardless of where it runs.

The administrative state (`admin`) is READWRITE for a disk in use, PENDING while it is being drained, and then RETIRED.
A *mark* is the newest version of the metadata that a disk has seen, by which outdated metadata is detected (see
`metadata_version`). The *grace period* is the time that a new MDS leader gives the chunkservers to report.
A disk's *age* (`kept_ms`) is a counter on it that only grows, so a lower value reveals a disk that was rolled back.

A metadata restore brings back records that lack the disks added since the backup. Those disks still have their IDs and
secrets, and are registered again with them. The same applies if the administrator has accepted outdated metadata by
setting `serve_older_metadata`.
"""

from __future__ import annotations

import asyncio
import hmac
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass

import msgspec

from curve_storage.errors import (
    AlreadyExists,
    FailedPrecondition,
    InvalidArgument,
    NotFound,
    Unauthenticated,
    Unavailable,
)
from curve_storage.mds.context import MdsContext
from curve_storage.mds.feature_level import check_chunkserver
from curve_storage.mds.schedulers import copyset_balance
from curve_storage.mds.state.records import BLOCK, ChunkServerRecord, CopysetRecord, Place, PoolRecord
from curve_storage.mds.topology import pending_moves, placement
from curve_storage.mds.topology.disk_rollback import check_not_rolled_back, with_disk_age
from curve_storage.mds.topology.metadata_version import NO_MARK, MetadataMark, MetadataVersionGuard
from curve_storage.mds.topology.pool_growth import MAX_COPYSETS, as_candidates, copysets_per_server
from curve_storage.mds.view import failing_disks
from curve_storage.mds.view.builder import PENDING, READWRITE, RETIRED, build_chunkserver_view, build_view
from curve_storage.mds.view.reports import ServerReport
from curve_storage.model.feature_level import OLDEST
from curve_storage.model.pool_names import DEFAULT_META_POOL, DEFAULT_POOL, is_local_pool, split_pool_name
from curve_storage.untrusted import shell_word

DEFAULT_REPLICAS = 3
_SKIPPED_IDS = 1000
"""The number of chunkserver IDs to skip when serving outdated metadata, which may not know the latest IDs."""


@dataclass(frozen=True, slots=True)
class Registration:
    """The request with which a chunkserver or metaserver registers its disk."""

    uuid: str
    secret: str
    address: str
    server: str
    zone: str
    pool: str = ""
    disk_type: str = ""
    disk_path: str = ""
    capacity: int = 0
    version: str = ""
    level: int = OLDEST
    mark: MetadataMark = NO_MARK
    """The metadata version stored on the disk. Its cluster ID is empty for a new disk."""
    kind: int = BLOCK
    kept_ms: int = 0
    """The counter on the disk that grows with time and reveals a rollback, or 0 if it has none; see `disk_rollback`."""
    id: int = 0
    """The chunkserver ID stored on the disk, or 0 for a new disk."""

    @property
    def pool_or_default(self) -> str:
        return self.pool or (DEFAULT_POOL if self.kind == BLOCK else DEFAULT_META_POOL)


class TopologyRegistry:
    """Maintains the records of chunkservers and pools."""

    def __init__(self, context: MdsContext, version_guard: MetadataVersionGuard) -> None:
        self._context = context
        self._version_guard = version_guard

    # ---- Chunkservers

    def authenticate(self, chunkserver: int, secret: str) -> ChunkServerRecord:
        """Return a chunkserver's record. Raise NotFound if it is unknown, or Unauthenticated if the secret is wrong."""
        record = self._context.tables.chunkservers.get(chunkserver)
        if record is None:
            raise NotFound(
                f"chunkserver {chunkserver} is not known to this cluster",
                where=f"chunkserver {chunkserver}",
                todo="Register it: restart it with the data directory that belongs to this cluster",
            )
        if not hmac.compare_digest(secret.encode(), record.secret.encode()):
            raise self._wrong_secret(record)
        return record

    def _wrong_secret(self, record: ChunkServerRecord) -> Unauthenticated:
        return Unauthenticated(
            f"the secret does not belong to chunkserver {record.id} (uuid {record.uuid})",
            where=f"chunkserver {record.id}",
            todo="Its identity file was changed or copied: restore the file, or empty the data directory so that it "
            "registers as a new chunkserver",
        )

    def is_registered(self, uuid: str) -> bool:
        return uuid in self._context.tables.by_uuid

    async def register(self, registration: Registration) -> ChunkServerRecord:
        """Register a new or returning chunkserver and return its record.

        A first registration can be repeated without the secret, in case its reply was lost. Once the secret has been
        presented, the record is `confirmed`, and the secret is always required.
        """
        for what, value in (
            ("uuid", registration.uuid),
            ("address", registration.address),
            ("server", registration.server),
            ("zone", registration.zone),
        ):
            if not value:
                raise InvalidArgument(
                    f"cannot register the chunkserver: the {what} is missing",
                    where=registration.address,
                    todo="Correct the chunkserver's configuration",
                )
        check_chunkserver(self._context, registration.level, registration.address)
        async with self._context.topology_lock:
            known = self._context.tables.by_uuid.get(registration.uuid)
            # A disk gets its secret when it first registers. The cases for a disk without a record are:
            #
            #   Secret  The disk is                                Result
            #   no      new                                        registered with a new ID
            #   yes     ours, and its record's loss is accepted    registered with its old ID
            #   yes     ours, and that loss is not accepted        refused; the metadata is outdated
            #   yes     another cluster's                          refused
            if known is None:
                if registration.secret:
                    # This stops the MDS from serving in the third case, and remembers the other cluster in the fourth.
                    self._version_guard.check_unknown_disk(registration.address, registration.mark)
                if registration.secret and not self._is_missing_from_metadata(registration):
                    raise Unauthenticated(
                        f"this cluster does not know the disk with the uuid {registration.uuid}",
                        where=registration.address,
                        todo="The disk belongs to another cluster; use it there. If this cluster has lost its "
                        "etcd data instead, do not erase the disk, and restore a metadata backup",
                    )
                # If etcd has no chunkservers while disks of "another" cluster are calling, it has probably lost that
                # cluster's metadata. Registering a new disk would make it look like a new cluster.
                if lost := self._version_guard.lost_clusters():
                    raise Unavailable(f"etcd has lost the metadata of cluster {lost[0]}", todo="See `curve status`")
                record = await self._register_new(registration)
                # A new leader serves only after enough disks have confirmed its metadata with their marks. A new disk
                # has seen no metadata, so `note_new_disk` excludes it from that count. A disk whose mark predates a
                # restore is not new, and does count.
                if not self._version_guard.is_superseded_by_restore(registration.mark):
                    self._version_guard.note_new_disk(record.id)
            else:
                record = await self._register_returning(self._context.tables.chunkservers[known], registration)
            # This raises if the disk has seen newer metadata than etcd has. Otherwise the disk counts towards the
            # confirmation described above.
            self._version_guard.check_mark(record.id, registration.mark)
            await self._take_address(record)
            self._count_as_heartbeat(record)
            return record

    def _is_missing_from_metadata(self, registration: Registration) -> bool:
        """Return whether the disk belongs to this cluster but is missing from restored or outdated metadata.

        Such a disk is accepted, because copysets may need its replicas.
        """
        cluster = self._context.tables.cluster
        tables = self._context.tables
        mine = cluster is not None and registration.mark.cluster == cluster.cluster_id
        accepted = self._context.config.serve_older_metadata or self._version_guard.is_superseded_by_restore(
            registration.mark
        )
        return accepted and mine and registration.id > 0 and registration.id not in tables.chunkservers

    def _count_as_heartbeat(self, record: ChunkServerRecord) -> None:
        """Count a registration as a heartbeat, so that a pool can be created without waiting for the first one.

        This does not apply to a chunkserver that holds copysets and has reported before. One that crashes at every
        start while loading its replicas must still be declared offline.
        """
        state = self._context.monitor.servers.get(record.id)
        if state is not None and self._context.tables.copysets_of.get(record.id):
            return
        beat = state.beat if state is not None else ServerReport(capacity=record.capacity, version=record.version)
        self._context.monitor.on_heartbeat(record.id, beat, self._context.clock.monotonic(), self._context.clock.wall())

    async def _register_new(self, registration: Registration) -> ChunkServerRecord:
        record = ChunkServerRecord(
            id=registration.id if registration.secret else await self._free_id(),
            uuid=registration.uuid,
            secret=registration.secret or f"{self._context.rng.getrandbits(192):048x}",
            confirmed=bool(registration.secret),
            address=registration.address,
            server=registration.server,
            zone=registration.zone,
            pool=registration.pool_or_default,
            disk_type=registration.disk_type,
            disk_path=registration.disk_path,
            capacity=registration.capacity,
            version=registration.version,
            kind=registration.kind,
            level=registration.level,
        )
        self._check_place(record)
        await self._context.state.commit(record)
        self._context.on_event("chunkserver_registered", {"chunkserver": record.id, "address": record.address})
        return record

    async def _free_id(self) -> int:
        """Reserve an unused chunkserver ID, skipping IDs that outdated metadata may have lost track of."""
        tables = self._context.tables
        floor = max(tables.chunkservers, default=0) + _SKIPPED_IDS if self._context.config.serve_older_metadata else 0
        # Besides its version, a mark lists the IDs of the chunkservers that existed then. During a restore, some of
        # those may have no record and still be down, so their IDs must not be reused.
        taken, _ = self._version_guard.latest_topology()
        while True:
            number = await self._context.state.reserve("chunkserver", batch=1, floor=floor)
            if number not in tables.chunkservers and number not in tables.copysets_of and number not in taken:
                return number

    async def _register_returning(self, record: ChunkServerRecord, registration: Registration) -> ChunkServerRecord:
        if registration.secret:
            self.authenticate(record.id, registration.secret)
        elif record.confirmed:
            raise self._wrong_secret(record)
        # `may_return` marks a disk that was retired only because its local pool was abandoned; see `readmit`.
        if record.admin == RETIRED and not record.may_return:
            raise FailedPrecondition(
                f"chunkserver {record.id} was retired",
                where=registration.address,
                todo="Empty its data directory to reuse the disk as a new chunkserver",
            )
        check_not_rolled_back(record, registration.kept_ms)
        if registration.kind != record.kind:
            raise FailedPrecondition(
                f"the disk of daemon {record.id} was registered for pools of kind {record.kind}, "
                f"not {registration.kind} (0 is a chunkserver, 1 a metaserver)",
                where=registration.address,
                todo="Start the kind of daemon (chunkserver or metaserver) that wrote the data, or empty the "
                "data directory",
            )
        # Even an empty disk keeps its pool. If a metadata restore finds copysets of a pool that the backup lacks, it
        # takes the pool's name from the record of one of their members.
        if registration.pool_or_default != record.pool:
            raise FailedPrecondition(
                f"the disk of daemon {record.id} belongs to pool {record.pool} and cannot change to pool "
                f"{registration.pool_or_default}",
                where=registration.address,
                todo=f"Set its pool back. To move the disk, run `curve chunkserver drain {shell_word(record.id)}`, and "
                "empty its data directory when it is retired",
            )
        changed = msgspec.structs.replace(
            record,
            address=registration.address,
            server=registration.server,
            zone=registration.zone,
            disk_type=registration.disk_type,
            disk_path=registration.disk_path,
            capacity=registration.capacity or record.capacity,
            version=registration.version,
            level=registration.level,
            # A disk that reports no age restarts its counter, so reset the stored one too.
            kept_ms=record.kept_ms if registration.kept_ms else 0,
        )
        self._check_place(changed)
        if changed != record:
            await self._context.state.commit(changed)
        return changed

    def _check_place(self, record: ChunkServerRecord) -> None:
        """Raise FailedPrecondition if the daemon's zone, kind or machine conflicts with its pool."""
        if record.is_local and record.kind != BLOCK:
            raise FailedPrecondition(
                f"a metaserver cannot be in the local pool {record.pool}",
                where=record.address,
                todo="Correct `pool` in the daemon's configuration",
            )
        for other in self._context.tables.chunkservers.values():
            if other.id == record.id or other.admin == RETIRED or other.pool != record.pool:
                continue
            if record.is_local and other.machine != record.machine:
                raise FailedPrecondition(
                    f"the local pool {record.pool} is on server {other.machine} (chunkserver {other.id}), and cannot "
                    f"have a disk on {record.machine}",
                    where=record.address,
                    todo="Correct `pool` in the daemon's configuration",
                )
            if not record.is_local and other.server == record.server and other.zone != record.zone:
                raise FailedPrecondition(
                    f"server {record.server} is in zone {other.zone} (chunkserver {other.id}), not in {record.zone}",
                    where=record.address,
                    todo="Give all chunkservers of a server the same zone",
                )
            if other.kind != record.kind:
                raise FailedPrecondition(
                    f"pool {record.pool} cannot have both chunkservers and metaservers (see daemon {other.id})",
                    where=record.address,
                    todo="Correct `pool` in the daemon's configuration",
                )

    async def _take_address(self, record: ChunkServerRecord) -> None:
        """Remove this chunkserver's address from any other record, because pod IP addresses are reused."""
        former = [
            msgspec.structs.replace(other, address="")
            for other in self._context.tables.chunkservers.values()
            if other.id != record.id and other.address == record.address
        ]
        await self._context.state.commit_in_batches(former)

    async def update_from_heartbeat(
        self, record: ChunkServerRecord, *, address: str, capacity: int, version: str, level: int, kept_ms: int
    ) -> None:
        """Store a chunkserver's address, capacity, version, feature level and disk age if its heartbeat changes them.

        A future MDS leader needs these before it receives a heartbeat itself. Capacity changes of up to 2% are ignored.
        """
        # A capacity of 0, and an empty address or version, mean that the heartbeat does not report them.
        is_resized = capacity != 0 and abs(capacity - record.capacity) * 50 > record.capacity
        has_same_address = address in ("", record.address)
        has_same_version = version in ("", record.version) and level == record.level
        kept_ms = with_disk_age(record, kept_ms).kept_ms
        if record.confirmed and has_same_address and has_same_version and not is_resized and kept_ms == record.kept_ms:
            return
        async with self._context.topology_lock:
            present = self._context.tables.chunkservers[record.id]
            changed = msgspec.structs.replace(
                present,
                confirmed=True,
                address=address or record.address,
                capacity=capacity if is_resized else record.capacity,
                version=version or record.version,
                level=level,
                kept_ms=kept_ms,
            )
            await self._context.state.commit(changed)
            if changed.address != record.address:
                await self._take_address(changed)
                self._context.on_event("chunkserver_moved", {"chunkserver": record.id, "address": changed.address})

    async def readmit(self, chunkserver: int) -> ChunkServerRecord:
        """Reactivate a chunkserver that was retired when its local pool was abandoned, and whose disk works again.

        It stays retired if a pool of that name is on another machine by now. Return its current record.
        """
        async with self._context.topology_lock:
            record = self._context.tables.chunkservers[chunkserver]
            with suppress(FailedPrecondition):
                self._check_place(record)
                await self._context.state.commit(msgspec.structs.replace(record, admin=READWRITE, may_return=False))
                self._context.on_event("chunkserver_state_changed", {"chunkserver": chunkserver, "admin": READWRITE})
            return self._context.tables.chunkservers[chunkserver]

    async def record_disk_failure(self, chunkserver: int, beat: ServerReport) -> None:
        """Record a disk failure that a heartbeat reports, and start draining a disk that fails repeatedly."""

        def changed() -> ChunkServerRecord:
            record = self._context.tables.chunkservers[chunkserver]
            every = self._context.tables.chunkservers.values()
            return failing_disks.record_failure(record, beat.failed_ms, beat.failure, self._context.now_ms(), every)

        # Nearly all heartbeats report nothing new, and need not wait for the lock.
        if changed() is self._context.tables.chunkservers[chunkserver]:
            return
        async with self._context.topology_lock:
            record = self._context.tables.chunkservers[chunkserver]
            after = changed()
            if after is record:
                return
            await self._context.state.commit(after)
        event = "disk_failed" if after.admin == record.admin else "draining_repeatedly_failing_disk"
        self._context.on_event(
            event, {"chunkserver": chunkserver, "why": beat.failure, "count": len(after.disk_failures)}
        )

    async def set_state(self, chunkserver: int, admin: int, *, require_destination: bool = False) -> None:
        """Activate, drain or retire a chunkserver. Activating it also clears its failure history and disk age.

        With `require_destination`, a drain that could not finish with the present chunkservers is refused.
        """
        async with self._context.topology_lock:
            record = self._context.tables.chunkservers.get(chunkserver)
            if record is None:
                raise NotFound(
                    "no such chunkserver", where=f"chunkserver {chunkserver}", todo="List them: curve chunkserver list"
                )
            # Activating a disk that is already active is how an administrator forgives its failures or its rollback.
            has_history_to_clear = admin == READWRITE and (record.disk_failures or record.kept_ms)
            if record.admin == admin and not has_history_to_clear:
                return
            copysets = len(self._context.tables.copysets_of.get(chunkserver, ()))
            if record.admin == RETIRED:
                raise FailedPrecondition(
                    f"chunkserver {chunkserver} is permanently retired",
                    where=record.address,
                    todo="Empty its data directory and start it, so that it registers as a new chunkserver",
                )
            if admin == RETIRED and copysets:
                raise FailedPrecondition(
                    f"chunkserver {chunkserver} still holds {copysets} copysets",
                    where=record.address,
                    todo=f"Run `curve chunkserver drain {shell_word(record.id)}` and wait until it is empty",
                )
            if admin == RETIRED and pending_moves.reports_missing(self._context, chunkserver):
                raise Unavailable(
                    f"cannot retire chunkserver {chunkserver} yet: this MDS has just become leader and does not know "
                    "whether a replica is being moved to it",
                    where=record.address,
                    todo="Retry in a few seconds",
                )
            if admin == RETIRED and pending_moves.is_move_target(self._context, chunkserver):
                raise FailedPrecondition(
                    f"a copyset is being moved to chunkserver {chunkserver}",
                    where=record.address,
                    todo=f"Run `curve chunkserver drain {shell_word(record.id)}`: it is retired when it is empty",
                )
            if admin not in (READWRITE, PENDING, RETIRED):
                raise InvalidArgument(
                    f"the requested chunkserver state {admin} is not known", where=record.address, todo=""
                )
            if admin == PENDING and require_destination:
                self._check_destination(record)
            if admin == READWRITE:
                record = msgspec.structs.replace(failing_disks.clear_failures(record), kept_ms=0)
            await self._context.state.commit(msgspec.structs.replace(record, admin=admin))
            self._context.on_event("chunkserver_state_changed", {"chunkserver": chunkserver, "admin": admin})

    def _check_destination(self, record: ChunkServerRecord) -> None:
        """Raise FailedPrecondition if no other chunkserver can take some of this one's replicas."""
        context = self._context
        now = self._context.clock.monotonic()
        if any(map(context.is_lost_local, context.tables.copysets_of.get(record.id, ()))):
            raise FailedPrecondition(
                f"cannot drain chunkserver {record.id}: it is out of service, and has the only replica of its data",
                where=record.address,
                todo=f"Start it. If its disk is permanently lost: curve pool abandon {shell_word(record.pool)}",
            )
        view = build_view(context.tables, context.monitor, {}, now=now, per_node=1)
        immovable = copyset_balance.find_immovable(view, record.id)
        if not immovable:
            return
        kind = "chunkserver" if record.kind == BLOCK else "metaserver"
        if context.monitor.in_grace(list(view.nodes), now):
            raise Unavailable(
                f"cannot drain {kind} {record.id} yet: this MDS has just become leader and does not know which "
                f"{kind}s can take its replicas",
                where=record.address,
                todo="Retry in a few seconds",
            )
        place = f"pool {record.pool}" if record.is_local else f"zone {record.zone} or in a new zone"
        raise FailedPrecondition(
            f"cannot drain {kind} {record.id}: no other {kind} is online, has space and is in a suitable zone for "
            f"{len(immovable)} of its copysets",
            where=record.address,
            todo=f"Add or start a {kind} in {place}. To let the drain wait for one, run: "
            f"curve chunkserver drain {shell_word(record.id)} --force",
        )

    async def retire_drained(self) -> list[int]:
        """Retire the draining chunkservers that are empty, and return their IDs.

        Retirement is permanent, so it applies only where an administrator requested the drain. A disk that was drained
        because of repeated failures may turn out to be healthy, and its chunkserver must be able to start again.
        """
        retired = []
        for record in list(self._context.tables.chunkservers.values()):
            if (
                record.admin != PENDING
                or failing_disks.is_failing(record)
                or self._context.tables.copysets_of.get(record.id)
            ):
                continue
            # The records show a new member only once its move has finished. A disk that looks empty may therefore
            # already have a vote that a copyset needs, so wait until the reports rule that out.
            if any(
                check(self._context, record.id)
                for check in (
                    pending_moves.reports_missing,
                    pending_moves.may_have_unreported_move,
                    pending_moves.is_move_target,
                )
            ):
                continue
            await self.set_state(record.id, RETIRED)
            retired.append(record.id)
        return retired

    # ---- Pools

    async def create_pool(
        self,
        name: str,
        *,
        replicas: int = 0,
        copysets: int = 0,
        scatter_width: int = 0,
        zones: int = 0,
        kind: int = BLOCK,
    ) -> PoolRecord:
        """Create a pool on the daemons that have registered with its name, or resume an interrupted creation.

        The chunkservers are ordered to create the replicas in the replies to their next heartbeats. A resumed creation
        plans all copysets again, but stores only those whose numbers are missing.

        `scatter_width` is the number of other chunkservers with which each should share a copyset. For all counts, 0
        selects the default.
        """
        if not name:
            raise InvalidArgument("a pool needs a name", todo="Specify a name")
        if is_local_pool(name) and (replicas > 1 or kind != BLOCK):
            raise InvalidArgument(
                "cannot create the pool: only a local pool, whose volumes have one replica, may have @ in its name",
                where=name,
                todo="Choose a name without @, or create a pool for volumes with one replica",
            )
        replicas = replicas or (1 if is_local_pool(name) else DEFAULT_REPLICAS)
        zones = zones or replicas
        if not 1 <= zones <= replicas <= 7:
            raise InvalidArgument(
                f"cannot create the pool: {replicas} replicas in {zones} zones are not possible",
                where=name,
                todo="Use 1 to 7 replicas, and between 1 and that many zones",
            )
        if copysets > MAX_COPYSETS:
            raise InvalidArgument(
                f"cannot create the pool: {copysets} copysets are too many", where=name, todo=f"At most {MAX_COPYSETS}"
            )
        async with self._context.topology_lock:
            pool = self._context.tables.pool_named(name)
            if pool is not None:
                if pool.deleting:
                    raise FailedPrecondition(
                        "the pool is being deleted",
                        where=name,
                        todo=f"Finish that first: curve pool {'abandon' if pool.abandoned else 'delete'} "
                        f"{shell_word(name)}",
                    )
                self._check_same(pool, replicas, copysets, scatter_width, zones, kind)
                if pool.complete:
                    return pool
            self._check_name_unambiguous(name)
            candidates = self._candidates((kind, name), replicas, zones)
            # Planning takes seconds for thousands of chunkservers. Run it in a thread, so that the etcd lease can still
            # be renewed.
            plan = await asyncio.to_thread(
                placement.plan,
                candidates,
                replicas=replicas,
                zones=zones,
                count=copysets,
                scatter_width=scatter_width,
                per_chunkserver=copysets_per_server(self._context.config, (kind, name)),
                where=f"pool {name}",
                rng=self._context.rng,
            )
            if pool is None:
                pool = PoolRecord(
                    id=await self._context.state.reserve("pool", batch=1),
                    name=name,
                    replicas=replicas,
                    copysets=len(plan.copysets),
                    scatter_width=plan.min_scatter_width,
                    zones=zones,
                    requested_scatter=scatter_width,
                    # Unless their number was requested, the pool gets more copysets as chunkservers are added.
                    grows=not copysets,
                    kind=kind,
                )
                await self._context.state.commit(pool)
            return await self._store_copysets(pool, plan)

    def _check_name_unambiguous(self, name: str) -> None:
        """Raise FailedPrecondition if the name in a StorageClass would stand for both replicated and local pools."""
        short = split_pool_name(name)[0]
        local = is_local_pool(name)
        for other in self._context.tables.pools.values():
            if other.is_local != local and split_pool_name(other.name)[0] == short:
                raise FailedPrecondition(
                    f"cannot create the pool: pool {other.name} exists, and a local pool cannot share the name {short} "
                    "with a replicated one",
                    where=f"pool {name}",
                    todo="Choose another name",
                )

    async def _store_copysets(self, pool: PoolRecord, plan: placement.Placement) -> PoolRecord:
        """Store the planned copysets that do not exist yet, and mark the pool as complete."""
        present = {copyset for pool_id, copyset in self._context.tables.copysets if pool_id == pool.id}
        missing = [
            CopysetRecord(pool=pool.id, id=number, members=members)
            for number, members in enumerate(plan.copysets, start=1)
            if number not in present
        ]
        await self._context.state.commit_in_batches(missing)
        pool = msgspec.structs.replace(pool, complete=True, copysets=len(plan.copysets))
        await self._context.state.commit(pool)
        self._context.on_event("pool_created", {"pool": pool.name, "id": pool.id, "copysets": pool.copysets})
        return pool

    def _check_same(self, pool: PoolRecord, replicas: int, copysets: int, scatter: int, zones: int, kind: int) -> None:
        """Raise AlreadyExists unless an existing pool matches a request, in which 0 leaves a count open."""
        differs = [
            f"{what} {have}, not {want}"
            for what, have, want in (
                ("kind", pool.kind, kind),
                ("replicas", pool.replicas, replicas),
                ("zones", pool.zones, zones),
                ("copysets", pool.copysets, copysets or pool.copysets),
                ("scatter width", pool.requested_scatter, scatter or pool.requested_scatter),
            )
            if have != want
        ]
        if differs:
            raise AlreadyExists(
                f"a pool with this name already exists with {' and '.join(differs)}",
                where=pool.name,
                todo="Use the same settings, or delete the pool first",
            )

    def _candidates(self, place: Place, replicas: int, zones: int) -> Sequence[placement.PlacementCandidate]:
        context = self._context
        now = self._context.clock.monotonic()
        ids = [record.id for record in context.tables.chunkservers.values() if record.place == place]
        if not ids:
            kind, name = place
            daemon = "chunkserver" if kind == BLOCK else "metaserver"
            raise FailedPrecondition(
                f"cannot create the pool: no {daemon} has registered for it",
                where=f"pool {name}",
                todo=f"Start {daemon}s with `pool: {name}` in their configuration, or use a name from "
                "`curve chunkserver list`",
            )
        nodes = [build_chunkserver_view(context.tables, context.monitor, each, now) for each in ids]
        return as_candidates([node for node in nodes if node.online and not node.draining], replicas, zones)

    async def wait_for_leaders(self, pool: PoolRecord, timeout: float) -> None:
        """Wait until every copyset of the pool has a leader, or until `timeout` seconds have passed."""
        keys = [key for key in self._context.tables.copysets if key[0] == pool.id]
        deadline = self._context.clock.monotonic() + timeout
        while True:
            now = self._context.clock.monotonic()
            if now >= deadline or all(self._context.monitor.leader(key, now) for key in keys):
                return
            await asyncio.sleep(0.1)
