"""Register and authenticate chunkservers and metaservers, and keep their addresses and versions current.

A daemon is identified by the UUID and the secret in its disk's identity file, regardless of where it runs. It gets the
secret and its ID when it first registers. All changes are made under the topology lock.

A disk that has a secret but no record is either another cluster's, or shows that etcd has lost changes. The disk's
*mark* tells which: it is the cluster ID and the newest version of the metadata that the disk has seen. The *version
guard* (`metadata_version`) compares marks with etcd, and stops the MDS from serving outdated metadata. An administrator
*accepts* such a loss by restoring a metadata backup.

    Record  Secret  The disk is                         Result
    yes     any     known                               its record is updated
    no      no      new                                 registered with a new ID
    no      yes     ours, and the loss is accepted      registered with its old ID
    no      yes     ours, and the loss is not accepted  refused, and the MDS stops serving
    no      yes     another cluster's                   refused

If several processes serve a disk, each registers in this way, and the others prove with the secret of the first that
they belong to it. They all have the same zone, which keeps the replicas of a copyset on separate disks.
"""

import hmac
from dataclasses import dataclass

import msgspec

from curve_storage.errors import (
    FailedPrecondition,
    InvalidArgument,
    NotFound,
    Unauthenticated,
    Unavailable,
)
from curve_storage.mds.context import MdsContext
from curve_storage.mds.feature_level import check_chunkserver
from curve_storage.mds.state.records import BLOCK, ChunkServerRecord
from curve_storage.mds.state.tables import Tables
from curve_storage.mds.topology.disk_rollback import check_not_rolled_back, with_disk_age
from curve_storage.mds.topology.metadata_mark import NO_MARK, MetadataMark
from curve_storage.mds.topology.metadata_version import MetadataVersionGuard
from curve_storage.mds.view.builder import RETIRED
from curve_storage.mds.view.reports import ServerReport
from curve_storage.model.feature_level import OLDEST
from curve_storage.model.pool_names import DEFAULT_META_POOL, DEFAULT_POOL
from curve_storage.untrusted import shell_word

_FOREIGN_DISK_REMEDY = (
    "The disk belongs to another cluster; use it there. If this cluster has lost its etcd data instead, do not erase "
    "the disk, and restore a metadata backup. Erase it only if it was added, empty, after that loss"
)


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
    """The disk's *age*, or 0 if it has none. This counter only grows, so a lower value reveals a reverted disk."""
    id: int = 0
    """The chunkserver ID stored on the disk, or 0 for a new disk."""
    process: int = 1
    """The number of the process. If it is not the disk's first, the next two fields identify that one."""
    first_process_id: int = 0
    first_process_secret: str = ""
    name: str = ""

    @property
    def pool_or_default(self) -> str:
        return self.pool or (DEFAULT_POOL if self.kind == BLOCK else DEFAULT_META_POOL)

    def check_complete(self) -> None:
        """Raise InvalidArgument if a required field is empty."""
        for what, value in (
            ("uuid", self.uuid),
            ("address", self.address),
            ("server", self.server),
            ("zone", self.zone),
        ):
            if not value:
                raise InvalidArgument(
                    f"cannot register the chunkserver: the {what} is missing",
                    where=self.address,
                    todo="Correct the chunkserver's configuration",
                )


class TopologyRegistry:
    """Maintains the records that identify chunkservers and metaservers."""

    def __init__(self, context: MdsContext, version_guard: MetadataVersionGuard) -> None:
        self._context = context
        self._version_guard = version_guard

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

    def reject_foreign_disk(self, chunkserver: int, secret: str, *, address: str, mark: MetadataMark) -> None:
        """Raise an error if a disk from other metadata has the ID of one of the chunkservers in the present metadata.

        That happens if etcd is lost, and empty disks form a new cluster before the old ones report. The old disk may
        have the only copy of its data, so it must be told neither that it is lost, nor to register as a new one.
        """
        record = self._context.tables.chunkservers.get(chunkserver)
        # The right secret proves that the disk has registered here, whatever mark it has stored.
        if record is None or hmac.compare_digest(secret.encode(), record.secret.encode()):
            return
        if self._version_guard.is_from_other_history(mark):
            # This notes another cluster for `metadata_lost`. If both have the same configured ID, it stops the MDS.
            self._version_guard.check_unknown_disk(address, mark)
            raise Unauthenticated(
                f"the disk of chunkserver {chunkserver} belongs to cluster {mark.cluster}, and not to this one",
                where=address,
                todo=_FOREIGN_DISK_REMEDY,
            )

    def _wrong_secret(self, record: ChunkServerRecord) -> Unauthenticated:
        return Unauthenticated(
            f"the secret does not belong to chunkserver {record.id} (uuid {record.uuid})",
            where=f"chunkserver {record.id}",
            todo="If etcd has lost data, do not erase the disk, and restore a metadata backup. Otherwise its identity "
            "file was changed or copied: restore the file, or empty the data directory to register a new chunkserver",
        )

    def is_registered(self, uuid: str) -> bool:
        return uuid in self._context.tables.by_uuid

    async def register(self, registration: Registration) -> ChunkServerRecord:
        """Register a new or returning chunkserver and return its record.

        A first registration can be repeated without the secret, in case its reply was lost. Once the secret has been
        presented, the record is `confirmed`, and the secret is always required.
        """
        registration.check_complete()
        check_chunkserver(self._context, registration.level, registration.address)
        async with self._context.topology_lock:
            if (lost := self._find_lost(registration)) is not None:
                return lost
            known_id = self._context.tables.by_uuid.get(registration.uuid)
            if known_id is None:
                record = await self._register_unknown(registration)
            else:
                record = await self._register_returning(self._context.tables.chunkservers[known_id], registration)
            # This raises if the disk has seen newer metadata than etcd has.
            self._version_guard.check_mark(record.id, registration.mark)
            await self._take_address(record)
            self._count_as_heartbeat(record)
            return record

    def _find_lost(self, registration: Registration) -> ChunkServerRecord | None:
        """Return the record of a registering disk if it was declared lost. The reply then tells it so."""
        tables = self._context.tables
        # A disk that is missing from a restored backup can be declared lost by its ID. Its record then lacks the real
        # UUID, so fall back to the ID on the disk, provided that the disk is ours.
        is_ours = tables.cluster is not None and registration.mark.cluster == tables.cluster.cluster_id
        number = tables.by_uuid.get(registration.uuid, registration.id if is_ours else 0)
        return tables.chunkservers[number] if number in tables.lost else None

    async def _register_unknown(self, registration: Registration) -> ChunkServerRecord:
        """Register a disk that has no record."""
        guard = self._version_guard
        if registration.secret:
            self._check_may_rejoin(registration)
        self._check_etcd_not_wiped()
        record = await self._create_record(registration)
        # A new leader serves only after the marks of enough disks have *confirmed* that its metadata is not outdated.
        # A new disk has seen no metadata, so it does not count. A disk that rejoins after a restore does.
        if not guard.predates_restore(registration.mark):
            guard.exclude_from_confirmation(record.id)
        return record

    def _check_may_rejoin(self, registration: Registration) -> None:
        """Raise an error unless a disk with a secret but no record is ours, and the loss of its record is accepted."""
        tables = self._context.tables
        mark = registration.mark
        # This stops the MDS from serving if the disk is ours and the loss is not accepted.
        self._version_guard.check_unknown_disk(registration.address, mark)
        is_ours = tables.cluster is not None and mark.cluster == tables.cluster.cluster_id
        is_loss_accepted = self._version_guard.predates_restore(mark)
        is_id_free = registration.id > 0 and registration.id not in tables.chunkservers
        if not (is_ours and is_loss_accepted and is_id_free):
            raise Unauthenticated(
                f"this cluster does not know the disk with the uuid {registration.uuid}",
                where=registration.address,
                todo=_FOREIGN_DISK_REMEDY,
            )

    def _check_etcd_not_wiped(self) -> None:
        """Raise Unavailable if etcd has no pool yet, while disks with another cluster ID are calling.

        etcd has then probably lost that cluster's metadata. Registering a disk would make it look like a new cluster.
        """
        if lost := self._version_guard.lost_clusters():
            raise Unavailable(f"etcd has lost the metadata of cluster {lost[0]}", todo="See `curve status`")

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

    async def _create_record(self, registration: Registration) -> ChunkServerRecord:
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
            name=registration.name,
        )
        if registration.first_process_id:
            record = self._join_disk(record, registration)
        check_fits_pool(self._context.tables, record)
        await self._context.state.commit(record)
        self._context.on_event("chunkserver_registered", {"chunkserver": record.id, "address": record.address})
        return record

    def _join_disk(self, record: ChunkServerRecord, registration: Registration) -> ChunkServerRecord:
        """Return a new record as that of a further process on a registered disk, or raise an error if it cannot be."""
        tables = self._context.tables
        # After a restore of the metadata, the record of the first process may be missing too, until it registers.
        if registration.first_process_id not in tables.chunkservers:
            raise Unavailable("the first process of this disk has not registered yet", where=registration.address)
        first = self.authenticate(registration.first_process_id, registration.first_process_secret)
        # `place` is the pair of the pool's kind and its name. The named process must itself be the first of its disk.
        if first.admin == RETIRED or first.first_process_id or first.place != record.place:
            raise FailedPrecondition(
                f"cannot add a process to chunkserver {first.disk_id}: it is retired, or not in pool {record.pool}",
                where=registration.address,
                todo="Set its pool back, or if it is retired, empty its data directory",
            )
        if any(each.process == registration.process for each in tables.processes_of(first.id)):
            # The process must not get its old ID, because it has forgotten its votes. The error is retryable so that
            # it waits: if it exited, the disk's intact processes would end too.
            raise Unavailable(
                f"chunkserver {first.id} has lost the data directory of its process {registration.process}",
                where=registration.address,
                todo="When all other chunkservers are online and none is being rebuilt, "
                "stop this one, erase its whole disk, and start it. It is rebuilt under a new ID. Then run "
                f"`curve chunkserver drain {shell_word(first.id)}`",
            )
        return with_state_of_disk(
            msgspec.structs.replace(record, process=registration.process, first_process_id=first.id), first
        )

    async def _free_id(self) -> int:
        """Reserve a chunkserver ID that no disk has had."""
        tables = self._context.tables
        # During a restore, a chunkserver that was added after the backup may still be down, and so have no record. The
        # other disks remember its ID, which must not be reused.
        remembered_ids, _pool_ids = self._version_guard.latest_topology()
        while True:
            number = await self._context.state.reserve("chunkserver", batch=1)
            if number not in tables.chunkservers and number not in tables.copysets_of and number not in remembered_ids:
                return number

    async def _register_returning(self, record: ChunkServerRecord, registration: Registration) -> ChunkServerRecord:
        if registration.secret:
            self.authenticate(record.id, registration.secret)
        elif record.confirmed:
            raise self._wrong_secret(record)
        if record.admin == RETIRED:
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
            name=registration.name,
            # A disk that reports no age restarts its counter, so reset the stored one too.
            kept_ms=record.kept_ms if registration.kept_ms else 0,
        )
        check_fits_pool(self._context.tables, changed)
        if changed != record:
            # If a disk were in two zones for a moment, it could be given two replicas of one copyset.
            others = (each for each in self._context.tables.processes_of(record.id) if each.id != record.id)
            await self._context.state.commit(changed, *(with_state_of_disk(each, changed) for each in others))
        return changed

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
        is_resized = capacity != 0 and 100 * abs(capacity - record.capacity) > 2 * record.capacity
        has_moved = address not in ("", record.address)
        is_upgraded = version not in ("", record.version) or level != record.level
        # The stored age follows the reported one only in large steps, so that few heartbeats write to etcd.
        kept_ms = with_disk_age(record, kept_ms).kept_ms
        if record.confirmed and not (has_moved or is_upgraded or is_resized or kept_ms != record.kept_ms):
            return
        async with self._context.topology_lock:
            # Other fields may have changed during the wait for the lock, so start from the latest record.
            if record.id in self._context.tables.lost:
                return
            changed = msgspec.structs.replace(
                self._context.tables.chunkservers[record.id],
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


def with_state_of_disk(record: ChunkServerRecord, source: ChunkServerRecord) -> ChunkServerRecord:
    """Return a process's record with the fields that describe its disk taken from `source`, a process of that disk."""
    return msgspec.structs.replace(
        record,
        server=source.server,
        zone=source.zone,
        admin=source.admin,
        disk_failures=source.disk_failures,
        disk_failure=source.disk_failure,
        forgiven_ms=source.forgiven_ms,
    )


def check_separate_disks(record: ChunkServerRecord, *, replicas: int, zones: int) -> None:
    """Raise FailedPrecondition if a pool could place two replicas of a copyset on the processes of `record`'s disk.

    Only their common zone keeps the replicas apart, so the pool must require a different zone for each replica. A
    *local* pool, whose disks are all on one machine, never allows several processes.
    """
    if record.first_process_id and record.admin != RETIRED and (zones < replicas or record.is_local):
        raise FailedPrecondition(
            f"chunkserver {record.disk_id} cannot have several processes in pool {record.pool}: that needs a pool that "
            "is not local, and has each replica in another zone",
            where=record.address,
            todo="Give the pool's chunkservers one process, or use a pool with as many zones as replicas",
        )


def check_fits_pool(tables: Tables, record: ChunkServerRecord) -> None:
    """Raise FailedPrecondition if the daemon's zone, kind or machine conflicts with its pool."""
    if record.is_local and record.kind != BLOCK:
        raise FailedPrecondition(
            f"a metaserver cannot be in the local pool {record.pool}",
            where=record.address,
            todo="Correct `pool` in the daemon's configuration",
        )
    if (pool := tables.pool_named(record.pool)) is not None:
        check_separate_disks(record, replicas=pool.replicas, zones=pool.zones)
    for other in tables.chunkservers.values():
        if other.disk_id == record.disk_id or other.admin == RETIRED or other.pool != record.pool:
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
