"""Account for the space of each pool: its capacity, what its volumes are charged, and what requests have reserved.

Volumes are thin-provisioned, so admission goes by promises, not by the use of the disks. A volume is *charged* its full
size and what its snapshots hold (see `view.ledger`). The charges and the reservations together are the *provisioned*
bytes, which must not exceed the capacity times `over_provisioning`. All of these count one replica.

Deleted volumes in the trash are charged too, but that part is *reclaimable*: they are purged early if a request needs
the space. A *tenant* is the namespace of a volume's PVC, or else its owner.
"""

from collections.abc import Iterator
from contextlib import contextmanager

from curve_storage.errors import Unavailable
from curve_storage.mds.context import MdsContext
from curve_storage.mds.state.records import PoolRecord
from curve_storage.mds.view import capacity, trash
from curve_storage.mds.view.builder import RETIRED
from curve_storage.mds.view.ledger import SpaceLedger
from curve_storage.mds.view.open_pools import OpenPools
from curve_storage.mds.view.reports import OnlineState
from curve_storage.units import format_size


class PoolSpace:
    """Decides whether a new or larger volume fits into its pool, and chooses what to purge from the trash if not.

    Attributes:
        ledger: What each volume is charged.
        early_purges: The volumes in the trash that have given their space to a request. The garbage collector purges
            them, and removes them from this set.
    """

    def __init__(self, context: MdsContext, pools: OpenPools) -> None:
        self._context = context
        self._pools = pools
        self.ledger = SpaceLedger(context.tables)
        self.early_purges: set[int] = set()
        # The bytes reserved by volume creations and expansions that are in progress, by pool name.
        self._reserved_bytes: dict[str, int] = {}

    def pool_used(self, pool: PoolRecord) -> int | None:
        """Return the used bytes of the pool's disks, after replication, or None if none of them has reported.

        A disk that has failed before this MDS became the leader never reports. Its replicas count as being as large as
        those on the other disks.
        """
        context = self._context
        tables = context.tables
        # A disk's *share* of the pool's data is estimated from its number of chunks. Its copysets count too, because
        # those of a metadata pool have no chunks.
        members = context.members_of_pool(pool)
        shares = {each: tables.chunks_on[each] + len(tables.copysets_of.get(each, ())) for each in members}
        known = list(filter(context.is_usage_known, members))
        if not (known_share := sum(shares[each] for each in known)):
            return None
        # `process_usage` returns (capacity, used). Scale the reported usage up from the known shares to all shares.
        used = sum(context.process_usage(each)[1] for each in known)
        return used * sum(shares.values()) // known_share // pool.replicas

    def pool_capacity(self, pool: PoolRecord, *, with_offline: bool = False) -> int:
        """Return the usable capacity of the pool in bytes, after replication."""
        now = self._context.clock.monotonic()
        present: list[capacity.Disk] = []
        lost: list[capacity.Disk] = []
        for member in self._context.members_of_pool(pool):
            record = self._context.tables.chunkservers.get(member)
            # A retired chunkserver has been taken out of the cluster, although its record remains. One that was
            # declared lost counts as offline until its replicas are rebuilt, so that the declaration changes nothing.
            if record is None or (record.admin == RETIRED and not record.lost):
                continue
            is_offline = record.lost or self._context.monitor.online(member, now) is OnlineState.OFFLINE
            disks = lost if is_offline and not with_offline else present
            disks.append(capacity.Disk(record.zone, record.machine, self._context.process_usage(member)[0]))
        # The disks in `lost` count only if the other disks alone cannot hold all replicas of a copyset, but can still
        # serve a majority. Without this exception, three nodes with one down would have no capacity at all.
        counted = capacity.counted_disks(present, lost, pool.replicas, pool.zones)
        return capacity.usable_bytes(counted, pool.replicas, pool.zones)

    def installed_capacity(self, pool: str) -> int:
        """Return the usable bytes of a pool including its offline disks, so that an outage does not reduce it."""
        return self.pool_capacity(self._pools.require_pool(pool), with_offline=True)

    def provisioned_bytes(self, pool: str) -> int:
        """Return the bytes that are charged to the volumes of a pool or reserved for requests in progress."""
        return self.ledger.totals(pool).charged + self._reserved_bytes.get(pool, 0)

    def unprovisioned_bytes(self, pool: str, *, with_offline: bool = False) -> int:
        """Return the bytes that can still be provisioned in a pool, counting as free what purging the trash frees.

        Raises:
            FailedPrecondition: There is no such pool.
        """
        return capacity.unprovisioned_bytes(
            capacity=self.pool_capacity(self._pools.require_pool(pool), with_offline=with_offline),
            provisioned=self.provisioned_bytes(pool) - self.ledger.totals(pool).reclaimable,
            over_provisioning=self._context.config.over_provisioning,
        )

    @contextmanager
    def reserve_space(
        self, pool: str, size: int, tenant: str = "", *, inherited: int = 0, recovered: int = 0
    ) -> Iterator[None]:
        """Reserve `size` bytes while a volume is being created or extended, so that they cannot be provisioned twice.

        If the pool is too full, volumes in the trash are chosen to make room. They are purged only if the `with` block
        ends without an error.

        Args:
            tenant: Who needs the space; see `ledger.tenant_of`.
            inherited: The part of `size` that is charged to deleted volumes now, and that the new volume takes over.
            recovered: The ID of a volume that must not be purged, because the space is for its recovery.

        Raises:
            PoolFull: The bytes do not fit.
            Unavailable: That depends on deleted volumes which have not been measured yet.
            FailedPrecondition: There is no such pool.
        """
        usable = self.pool_capacity(self._pools.require_pool(pool))
        factor = self._context.config.over_provisioning
        provisioned = self.provisioned_bytes(pool) - inherited
        freed = 0
        chosen: list[int] = []
        if size and (missing := provisioned + size - int(usable * factor)) > 0:
            # A deleted volume is charged for all its segments until it has been measured. That estimate can be far too
            # high, so it must not cause a purge or a final refusal.
            if estimates := self.ledger.totals(pool).estimates:
                raise Unavailable(
                    f"cannot tell yet whether {format_size(size)} fit: the space of {estimates} deleted volumes is "
                    "still being measured",
                    where=f"pool {pool}",
                    todo="Retry. If chunkservers are down, start them, or empty the trash: curve volume purge",
                )
            chosen, freed = trash.choose_to_purge(
                self.ledger, pool, self.installed_capacity(pool), missing,
                tenant=tenant, may_purge=lambda volumes: recovered not in volumes,
            )  # fmt: skip
        # This raises PoolFull. `protected` is the trash that was not chosen, and only affects the error's advice.
        capacity.check_provisioning(
            pool=pool, capacity=usable, provisioned=provisioned - freed, requested=size, over_provisioning=factor,
            protected=self.ledger.totals(pool).reclaimable - freed,
        )  # fmt: skip
        # The chosen volumes count as purged at once, so that no other request can claim their space or recover them.
        # The garbage collector is told to purge them only at the end, when the request has succeeded.
        self.ledger.begin_early_purge(chosen)
        self._reserved_bytes[pool] = self._reserved_bytes.get(pool, 0) + size - inherited
        try:
            yield
        except BaseException:
            self.ledger.cancel_early_purge(chosen)
            raise
        finally:
            self._reserved_bytes[pool] -= size - inherited
        self.early_purges.update(chosen)

    def purge_early(self, volumes: list[int]) -> None:
        """Have these volumes in the trash purged, and count their space as free from now on."""
        self.ledger.begin_early_purge(volumes)
        self.early_purges.update(volumes)

    def has_reservations(self, pool: str) -> bool:
        """Return whether a request that has reserved space in this pool is still in progress."""
        return bool(self._reserved_bytes.get(pool))
