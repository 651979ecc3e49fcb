"""Register chunkservers, change their administrative state, and create pools with their copysets.

All changes are made under the topology lock. A chunkserver is identified by the UUID and the secret in its disk's
identity file, regardless of where it runs.
"""

from __future__ import annotations

import asyncio
import hmac
from collections.abc import Sequence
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
from curve_storage.feature_level import Feature, FeatureLevel
from curve_storage.mds.context import DEFAULT_POOLSET, Core
from curve_storage.mds.feature_level import check_chunkserver
from curve_storage.mds.state.records import BLOCK, ChunkServerRecord, CopysetRecord, Place, PoolRecord
from curve_storage.mds.state.store import MAX_CHANGES
from curve_storage.mds.topology import pending_moves, placement
from curve_storage.mds.topology.disk_rollback import refuse_set_back, remembered
from curve_storage.mds.topology.metadata_version import NO_MARK, Lineage, Mark
from curve_storage.mds.view import failing_disks
from curve_storage.mds.view.builder import PENDING, READWRITE, RETIRED
from curve_storage.mds.view.reports import Beat, Disk, Online

DEFAULT_PHYSICAL_POOL = "default"
DEFAULT_REPLICAS = 3
MAX_COPYSETS = 100_000
PER_METASERVER = 6
"""The default number of copysets per metaserver. It is low because each one is a database with its own buffers."""
_FORGOTTEN = 1000
"""The number of chunkserver IDs to skip when serving outdated metadata, which may not know the latest IDs."""


@dataclass(frozen=True, slots=True)
class Registration:
    """The request with which a chunkserver or metaserver registers its disk."""

    uuid: str
    secret: str
    address: str
    server: str
    zone: str
    physical_pool: str = ""
    poolset: str = ""
    disk_type: str = ""
    disk_path: str = ""
    capacity: int = 0
    version: str = ""
    level: int = 0
    mark: Mark = NO_MARK
    """The metadata version stored on the disk. Its cluster ID is empty for a new disk."""
    kind: int = BLOCK
    kept_ms: int = 0
    """The age counter on the disk, or 0 if it has none. See `disk_rollback`."""
    id: int = 0
    """The chunkserver ID stored on the disk, or 0 for a new disk."""


class Topology:
    """Maintains the records of chunkservers and pools."""

    def __init__(self, core: Core, lineage: Lineage) -> None:
        self._core = core
        self._lineage = lineage

    # ---- Chunkservers

    def authenticate(self, chunkserver: int, secret: str) -> ChunkServerRecord:
        """Return a chunkserver's record. Raise NotFound if it is unknown, or Unauthenticated if the secret is wrong."""
        record = self._core.tables.chunkservers.get(chunkserver)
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

    def knows(self, uuid: str) -> bool:
        return uuid in self._core.tables.by_uuid

    async def register(self, wish: Registration) -> ChunkServerRecord:
        """Register a new or returning chunkserver and return its record.

        A first registration can be repeated without the secret, in case its reply was lost. Once the secret has been
        presented, it is always required.
        """
        for what, value in (
            ("uuid", wish.uuid),
            ("address", wish.address),
            ("server", wish.server),
            ("zone", wish.zone),
        ):
            if not value:
                raise InvalidArgument(
                    f"cannot register the chunkserver: the {what} is missing",
                    where=wish.address,
                    todo="Correct the chunkserver's configuration",
                )
        check_chunkserver(self._core, wish.level, wish.address)
        async with self._core.topology:
            known = self._core.tables.by_uuid.get(wish.uuid)
            if known is None:
                if wish.secret:
                    self._lineage.hear_stranger(wish.address, wish.mark)
                if wish.secret and not self._is_forgotten(wish):
                    raise Unauthenticated(
                        f"this cluster does not know the uuid {wish.uuid}",
                        where=wish.address,
                        todo="The disk belongs to another cluster; use it there. If this cluster has lost its "
                        "etcd data instead, do not erase the disk, and restore a metadata backup",
                    )
                if lost := self._core.lost_clusters():
                    raise Unavailable(f"etcd has lost the metadata of cluster {lost[0]}", todo="See `curve status`")
                record = await self._new(wish)
                if not self._lineage.restored_over(wish.mark):
                    self._lineage.welcome(record.id)
            else:
                record = await self._returning(self._core.tables.chunkservers[known], wish)
            self._lineage.hear(record.id, wish.mark)
            await self._take_address(record)
            self._heard_of(record)
            return record

    def _is_forgotten(self, wish: Registration) -> bool:
        """Return whether the disk belongs to this cluster but is missing from restored or outdated metadata.

        Such a disk is accepted, because copysets may need its replicas.
        """
        cluster, tables = self._core.tables.cluster, self._core.tables
        mine = cluster is not None and wish.mark.cluster == cluster.cluster_id
        wanted = self._core.config.serve_older_metadata or self._lineage.restored_over(wish.mark)
        return wanted and mine and wish.id > 0 and wish.id not in tables.chunkservers

    def _heard_of(self, record: ChunkServerRecord) -> None:
        """Count a registration as a heartbeat, so that a pool can be created without waiting for the first one.

        This does not apply to a chunkserver that holds copysets and has reported before. One that crashes at every
        start while loading its replicas must still be declared offline.
        """
        state = self._core.monitor.servers.get(record.id)
        if state is not None and self._core.tables.copysets_of.get(record.id):
            return
        beat = state.beat if state is not None else Beat(capacity=record.capacity, version=record.version)
        self._core.monitor.beat(record.id, beat, self._core.clock.monotonic(), self._core.clock.wall())

    def _check_kind(self, kind: int) -> None:
        """Raise FailedPrecondition if the feature level does not allow this kind of pool.

        An MDS that does not know pool kinds would treat every pool as a block pool.
        """
        if kind != BLOCK:
            FeatureLevel(self._core.tables.level).require(Feature.POOL_KINDS)

    async def _new(self, wish: Registration) -> ChunkServerRecord:
        self._check_kind(wish.kind)
        record = ChunkServerRecord(
            id=wish.id if wish.secret else await self._free_id(),
            uuid=wish.uuid,
            secret=wish.secret or f"{self._core.rng.getrandbits(192):048x}",
            confirmed=bool(wish.secret),
            address=wish.address,
            server=wish.server,
            zone=wish.zone,
            physical_pool=wish.physical_pool or DEFAULT_PHYSICAL_POOL,
            poolset=wish.poolset or DEFAULT_POOLSET,
            disk_type=wish.disk_type,
            disk_path=wish.disk_path,
            capacity=wish.capacity,
            version=wish.version,
            kind=wish.kind,
            level=wish.level,
        )
        self._check_place(record)
        await self._core.state.commit(record)
        self._core.on_event("chunkserver_registered", {"chunkserver": record.id, "address": record.address})
        return record

    async def _free_id(self) -> int:
        """Reserve an unused chunkserver ID, skipping IDs that outdated metadata may have lost track of."""
        tables = self._core.tables
        floor = max(tables.chunkservers, default=0) + _FORGOTTEN if self._core.config.serve_older_metadata else 0
        while True:
            number = await self._core.state.reserve("chunkserver", batch=1, floor=floor)
            if number not in tables.chunkservers and number not in tables.copysets_of:
                return number

    async def _returning(self, record: ChunkServerRecord, wish: Registration) -> ChunkServerRecord:
        if wish.secret:
            self.authenticate(record.id, wish.secret)
        elif record.confirmed:
            raise self._wrong_secret(record)
        if record.admin == RETIRED:
            raise FailedPrecondition(
                f"chunkserver {record.id} was retired",
                where=wish.address,
                todo="Empty its data directory to reuse the disk as a new chunkserver",
            )
        refuse_set_back(record, wish.kept_ms)
        if wish.kind != record.kind:
            raise FailedPrecondition(
                f"the disk of daemon {record.id} was registered for pools of kind {record.kind}, not {wish.kind}",
                where=wish.address,
                todo="Start the kind of daemon (chunkserver or metaserver) that wrote the data, or empty the "
                "data directory",
            )
        changed = msgspec.structs.replace(
            record,
            address=wish.address,
            server=wish.server,
            zone=wish.zone,
            physical_pool=wish.physical_pool or DEFAULT_PHYSICAL_POOL,
            poolset=wish.poolset or DEFAULT_POOLSET,
            disk_type=wish.disk_type,
            disk_path=wish.disk_path,
            capacity=wish.capacity or record.capacity,
            version=wish.version,
            level=wish.level,
            # A disk that reports no age restarts its counter, so reset the stored one too.
            kept_ms=record.kept_ms if wish.kept_ms else 0,
        )
        moved = (changed.physical_pool, changed.poolset) != (record.physical_pool, record.poolset)
        if moved and self._core.tables.copysets_of.get(record.id):
            raise FailedPrecondition(
                f"chunkserver {record.id} holds copysets of physical pool {record.physical_pool} and cannot change to "
                f"{changed.physical_pool}",
                where=wish.address,
                todo="Set its physical_pool and poolset back, or drain it first",
            )
        self._check_place(changed)
        if changed != record:
            await self._core.state.commit(changed)
        return changed

    def _check_place(self, record: ChunkServerRecord) -> None:
        """Raise FailedPrecondition if the record puts a server in two zones or a physical pool in two poolsets."""
        for other in self._core.tables.chunkservers.values():
            if other.id == record.id or other.admin == RETIRED or other.physical_pool != record.physical_pool:
                continue
            if other.server == record.server and other.zone != record.zone:
                raise FailedPrecondition(
                    f"server {record.server} is in zone {other.zone} (chunkserver {other.id}), not in {record.zone}",
                    where=record.address,
                    todo="Give all chunkservers of a server the same zone",
                )
            if other.kind == record.kind and other.poolset != record.poolset:
                raise FailedPrecondition(
                    f"physical pool {record.physical_pool} belongs to poolset {other.poolset}, not {record.poolset}",
                    where=record.address,
                    todo="Correct poolset or physical_pool in its configuration",
                )

    async def _take_address(self, record: ChunkServerRecord) -> None:
        """Remove this chunkserver's address from any other record, because pod IP addresses are reused."""
        former = [
            msgspec.structs.replace(other, address="")
            for other in self._core.tables.chunkservers.values()
            if other.id != record.id and other.address == record.address
        ]
        for start in range(0, len(former), MAX_CHANGES):
            await self._core.state.commit(*former[start : start + MAX_CHANGES])

    async def learn(
        self, record: ChunkServerRecord, *, address: str, capacity: int, version: str, level: int = 0, kept_ms: int = 0
    ) -> ChunkServerRecord:
        """Store the changes in a heartbeat that a future MDS leader needs before it receives a heartbeat itself."""
        grown = abs(capacity - record.capacity) * 50 > record.capacity if capacity else False
        same = version in ("", record.version) and level == record.level
        kept_ms = remembered(record, kept_ms).kept_ms
        same = same and kept_ms == record.kept_ms
        if record.confirmed and not grown and address in ("", record.address) and same:
            return record
        changed = msgspec.structs.replace(
            record,
            confirmed=True,
            address=address or record.address,
            capacity=capacity if grown else record.capacity,
            version=version or record.version,
            level=level,
        )
        async with self._core.topology:
            present = self._core.tables.chunkservers[record.id]
            changed = msgspec.structs.replace(
                present, confirmed=True, address=changed.address, capacity=changed.capacity, version=changed.version,
                level=level, kept_ms=kept_ms,
            )  # fmt: skip
            await self._core.state.commit(changed)
            if changed.address != record.address:
                await self._take_address(changed)
                self._core.on_event("chunkserver_moved", {"chunkserver": record.id, "address": changed.address})
        return changed

    async def learn_failure(self, chunkserver: int, beat: Beat) -> None:
        """Record a disk failure that a heartbeat reports, and start draining a disk that fails repeatedly."""

        def changed() -> ChunkServerRecord:
            record = self._core.tables.chunkservers[chunkserver]
            every = self._core.tables.chunkservers.values()
            return failing_disks.failed(record, beat.failed_ms, beat.failure, self._core.now_ms(), every)

        if changed() is self._core.tables.chunkservers[chunkserver]:
            return
        async with self._core.topology:
            record, after = self._core.tables.chunkservers[chunkserver], changed()
            if after is record:
                return
            await self._core.state.commit(after)
        event = "disk_failed" if after.admin == record.admin else "draining_repeatedly_failing_disk"
        self._core.on_event(event, {"chunkserver": chunkserver, "why": beat.failure, "count": len(after.disk_failures)})

    async def set_state(self, chunkserver: int, admin: int) -> None:
        """Activate, drain or retire a chunkserver. Activating it also clears its failure history and disk age."""
        async with self._core.topology:
            record = self._core.tables.chunkservers.get(chunkserver)
            if record is None:
                raise NotFound(
                    "no such chunkserver", where=f"chunkserver {chunkserver}", todo="List them: curve chunkserver list"
                )
            if record.admin == admin and not (admin == READWRITE and (record.disk_failures or record.kept_ms)):
                return
            copysets = len(self._core.tables.copysets_of.get(chunkserver, ()))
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
                    todo="Drain it first (state pending) and wait until it is empty",
                )
            if admin == RETIRED and pending_moves.reports_missing(self._core, chunkserver):
                raise Unavailable(
                    f"cannot retire chunkserver {chunkserver} yet: this MDS has just become leader and does not know "
                    "whether a replica is being moved to it",
                    where=record.address,
                    todo="Retry in a few seconds",
                )
            if admin == RETIRED and pending_moves.receives(self._core, chunkserver):
                raise FailedPrecondition(
                    f"a copyset is being moved to chunkserver {chunkserver}",
                    where=record.address,
                    todo="Drain it first (state pending): it is retired when it is empty",
                )
            if admin not in (READWRITE, PENDING, RETIRED):
                raise InvalidArgument(f"state {admin} is not known", where=record.address, todo="")
            if admin == READWRITE:
                record = msgspec.structs.replace(failing_disks.forgiven(record), kept_ms=0)
            await self._core.state.commit(msgspec.structs.replace(record, admin=admin))
            self._core.on_event("chunkserver_state_changed", {"chunkserver": chunkserver, "admin": admin})

    async def retire_drained(self) -> list[int]:
        """Retire the draining chunkservers that are empty, and return their IDs.

        Retirement is permanent, so it applies only where an administrator requested the drain. A disk that was drained
        because of repeated failures may turn out to be healthy, and its chunkserver must be able to start again.
        """
        retired = []
        for record in list(self._core.tables.chunkservers.values()):
            if record.admin != PENDING or failing_disks.failing(record) or self._core.tables.copysets_of.get(record.id):
                continue
            if any(
                doubt(self._core, record.id)
                for doubt in (pending_moves.reports_missing, pending_moves.untold, pending_moves.receives)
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
        physical_pool: str = "",
        poolset: str = "",
        replicas: int = 0,
        copysets: int = 0,
        scatter_width: int = 0,
        zones: int = 0,
        kind: int = BLOCK,
    ) -> PoolRecord:
        """Create a pool and its copysets, or resume an interrupted creation.

        The chunkservers are ordered to create the replicas in the replies to their next heartbeats.
        """
        if not name:
            raise InvalidArgument("a pool needs a name", todo="Specify a name")
        self._check_kind(kind)
        replicas = replicas or DEFAULT_REPLICAS
        zones = zones or replicas
        physical_pool = physical_pool or DEFAULT_PHYSICAL_POOL
        if not 1 <= zones <= replicas <= 7:
            raise InvalidArgument(
                f"{replicas} replicas in {zones} zones are not possible",
                where=name,
                todo="Use 1 to 7 replicas, and between 1 and that many zones",
            )
        if copysets > MAX_COPYSETS:
            raise InvalidArgument(f"{copysets} copysets are too many", where=name, todo=f"At most {MAX_COPYSETS}")
        async with self._core.topology:
            pool = next((p for p in self._core.tables.pools.values() if p.name == name), None)
            if pool is not None:
                if pool.deleting:
                    raise FailedPrecondition(
                        "the pool is being deleted", where=name, todo=f"Finish that first: curve pool delete {name}"
                    )
                self._check_same(pool, physical_pool, poolset, replicas, copysets, scatter_width, zones, kind)
                if pool.complete:
                    return pool
            candidates = self._candidates((kind, physical_pool))
            # Planning takes seconds for thousands of chunkservers. Run it in a thread, so that the etcd lease can still
            # be renewed.
            plan = await asyncio.to_thread(
                placement.plan,
                candidates,
                replicas=replicas,
                zones=zones,
                count=copysets,
                scatter_width=scatter_width,
                per_chunkserver=self._core.config.copysets_per_chunkserver if kind == BLOCK else PER_METASERVER,
                where=f"physical pool {physical_pool}",
                rng=self._core.rng,
            )
            actual = self._core.tables.chunkservers[candidates[0].id].poolset
            if poolset and poolset != actual:
                raise FailedPrecondition(
                    f"physical pool {physical_pool} belongs to poolset {actual}", where=name, todo="Correct the poolset"
                )
            if pool is None:
                pool = PoolRecord(
                    id=await self._core.state.reserve("pool", batch=1),
                    name=name,
                    physical_pool=physical_pool,
                    poolset=actual,
                    replicas=replicas,
                    copysets=len(plan.copysets),
                    scatter_width=plan.least_scatter,
                    zones=zones,
                    requested_copysets=copysets,
                    requested_scatter=scatter_width,
                    kind=kind,
                )
                await self._core.state.commit(pool)
            return await self._fill(pool, plan)

    async def _fill(self, pool: PoolRecord, plan: placement.Placement) -> PoolRecord:
        """Store the planned copysets that do not exist yet, and mark the pool as complete."""
        present = {copyset for pool_id, copyset in self._core.tables.copysets if pool_id == pool.id}
        missing = [
            CopysetRecord(pool=pool.id, id=number, members=members)
            for number, members in enumerate(plan.copysets, start=1)
            if number not in present
        ]
        for start in range(0, len(missing), MAX_CHANGES):
            await self._core.state.commit(*missing[start : start + MAX_CHANGES])
        pool = msgspec.structs.replace(pool, complete=True, copysets=len(plan.copysets))
        await self._core.state.commit(pool)
        self._core.on_event("pool_created", {"pool": pool.name, "id": pool.id, "copysets": pool.copysets})
        return pool

    def _check_same(
        self,
        pool: PoolRecord,
        physical_pool: str,
        poolset: str,
        replicas: int,
        copysets: int,
        scatter: int,
        zones: int,
        kind: int,
    ) -> None:
        differs = [
            f"{what} {have}, not {want}"
            for what, have, want in (
                ("kind", pool.kind, kind),
                ("physical pool", pool.physical_pool, physical_pool),
                ("poolset", pool.poolset, poolset or pool.poolset),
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
                todo="Choose another name",
            )

    def _candidates(self, place: Place) -> Sequence[placement.Candidate]:
        now = self._core.clock.monotonic()
        found = []
        for record in self._core.tables.chunkservers.values():
            state = self._core.monitor.servers.get(record.id)
            if record.place != place or record.admin != READWRITE or state is None:
                continue
            if self._core.monitor.online(record.id, now) is Online.ONLINE and state.beat.disk is not Disk.ERROR:
                found.append(placement.Candidate(record.id, record.zone, record.server))
        return found

    async def wait_for_leaders(self, pool: PoolRecord, timeout: float) -> None:
        """Wait until every copyset of the pool has a leader, or until `timeout` seconds have passed."""
        keys = [key for key in self._core.tables.copysets if key[0] == pool.id]
        deadline = self._core.clock.monotonic() + timeout
        while True:
            now = self._core.clock.monotonic()
            if now >= deadline or all(self._core.monitor.leader(key, now) for key in keys):
                return
            await asyncio.sleep(0.1)
