"""Extend the volume of an object store before it is full, as far as its size limit and its pool allow.

The store also reports a *growth limit*, the size that it can reach. The metaservers count the space up to that limit as
available, and purge the trash early if too little is left. A limit that is too low therefore destroys data that users
could have restored, so an outage of the MDS does not lower it.

    `_max_size`              The configured maximum.
    `_reachable_size`        The size that the pool allowed at the last query. The volume is extended only this far.
    `objects.growth_limit`   The reported limit. It usually counts offline disks too, and can then be larger.
                             It is _CANNOT_GROW after the MDS has refused a request.

For example, a volume has 100 GiB and may have 500. Its pool has room for 20 GiB more, and for another 80 once an
offline disk is back. The reachable size is 120 GiB. The reported limit is 200 GiB, or 120 if the store is almost full.
"""

from typing import Final

from curve_storage.block.client.volume import BlockVolume
from curve_storage.client.cluster import Cluster
from curve_storage.errors import CurveError, DeadlineExceeded, Unavailable
from curve_storage.fs.objectserver.volume_backend.store import VolumeObjectStore
from curve_storage.objectstore.api import StoreSpace
from curve_storage.proto import mds_pb2 as pb
from curve_storage.telemetry import logs, metrics
from curve_storage.units import GiB

GROW_BELOW_FREE: Final = 0.3
"""The share of free space below which the volume is extended."""
_EXHAUSTED_BELOW_FREE: Final = 0.05
"""The share of free space below which offline disks no longer count towards the size that a store can reach."""
_REFRESH_SECONDS: Final = 10.0
"""Seconds between queries for the pool's free space, and between attempts after a failure."""
_MDS_TIMEOUT: Final = 10.0
_CANNOT_GROW: Final = 0

log = logs.get("objectserver")


def reachable_size(size: int, max_size: int, pool: str, pools: pb.ListPoolsReply, *, with_offline: bool = False) -> int:
    """Return the size in bytes to which a volume of `size` bytes can be extended now, or once all disks are online."""
    found = next((each for each in pools.pools if each.name == pool), pb.Pool())
    # `unprovisioned` is what the pool can still promise to volumes, and `unused` is what its disks really have free.
    # `left_with_offline` is what `left` will be once the offline disks are back, and `offline` is their capacity.
    unprovisioned = max(found.left, found.left_with_offline) if with_offline else found.left
    # An over-provisioned pool promises more than its disks hold, and writes to full disks block instead of failing.
    unused = found.capacity - found.used + (found.offline if with_offline else 0)
    growth = max(0, min(max_size - size, unprovisioned, unused))
    return size + growth // GiB * GiB


def reported_limit(size: int, max_size: int, pool: str, pools: pb.ListPoolsReply, space: StoreSpace) -> int:
    """Return the size in bytes that the object server reports as the limit to which its volume can grow.

    The space allowed for the trash and the store's reserved space are calculated from it. Offline disks do not lower
    it, unless the store is about to refuse objects, so that trash must be purged.
    """
    with_offline = space.free >= space.total * _EXHAUSTED_BELOW_FREE
    # After a rescue, a pool has no capacity until the lost disks are replaced. Its future size is unknown.
    if with_offline and any(each.name == pool and not (each.capacity or each.offline) for each in pools.pools):
        return max(size, max_size)
    return reachable_size(size, max_size, pool, pools, with_offline=with_offline)


def next_size(size: int, limit: int, space: StoreSpace) -> int:
    """Return the size in bytes that the volume should have: a quarter more, in whole GiB, if space is short."""
    if space.free >= space.total * GROW_BELOW_FREE:
        return size
    quarter_in_gib = (size + 4 * GiB - 1) // (4 * GiB)
    return max(size, min(limit, size + quarter_in_gib * GiB))


class VolumeGrowth:
    """Extends the volume of the active object server up to `max_size` bytes."""

    def __init__(self, cluster: Cluster, max_size: int) -> None:
        self._cluster = cluster
        self._max_size = max_size // GiB * GiB
        self._refresh_at = 0.0
        self._reachable_size = self._max_size
        self._extensions = metrics.counter(
            "curve_objectserver_extensions_total", "Times this server extended the volume"
        )

    def on_opened(self, objects: VolumeObjectStore) -> None:
        """Set a newly opened store's growth limit to the configured maximum, until `check` determines the real one.

        This keeps the trash from being purged for lack of space in the meantime.
        """
        objects.growth_limit = self._max_size
        self._refresh_at = 0.0

    async def check(self, volume: BlockVolume, pool: str, objects: VolumeObjectStore) -> None:
        """Extend the volume if it is short of space, and update the store's `growth_limit`. Failures are logged."""
        if volume.size >= self._max_size:
            return
        now = self._cluster.clock.monotonic()
        try:
            size = volume.size
            space = await objects.usable_space()
            if now >= self._refresh_at or self._is_extension_promising(size, objects, space):
                self._refresh_at = now + _REFRESH_SECONDS
                await self._refresh_and_extend(volume, size, pool, objects, space)
        except CurveError as error:
            is_outage = isinstance(error, Unavailable | DeadlineExceeded)
            if not is_outage:
                objects.growth_limit = _CANNOT_GROW
            log.warning("the object store volume cannot grow; retrying later", volume=volume.path, error=str(error))

    def _is_extension_promising(self, size: int, objects: VolumeObjectStore, space: StoreSpace) -> bool:
        """Return whether space is short and the last answers of the MDS let the volume grow.

        Only then is it worth asking the MDS before the next refresh. A full pool shows in `_reachable_size`, and a
        refused request in `growth_limit`.
        """
        return next_size(size, min(self._reachable_size, objects.growth_limit), space) > size

    async def _refresh_and_extend(
        self, volume: BlockVolume, size: int, pool: str, objects: VolumeObjectStore, space: StoreSpace
    ) -> None:
        """Calculate the limits from the pool's free space, and extend the volume from `size` if `space` is short."""
        mds = self._cluster.mds
        pools = await mds.topology.ListPools(pb.Empty(), timeout=_MDS_TIMEOUT)
        self._reachable_size = reachable_size(size, self._max_size, pool, pools)
        growth_limit = reported_limit(size, self._max_size, pool, pools, space)
        has_just_hit_limit = growth_limit == size and objects.growth_limit != size
        if (target := next_size(size, self._reachable_size, space)) > size:
            request = pb.ExtendVolumeRequest(volume=pb.VolumeRef(id=volume.volume_id), size=target)
            await mds.namespace.ExtendVolume(request, timeout=_MDS_TIMEOUT)
            await volume.refresh()
            self._extensions.inc()
            log.info("extended the object store volume", volume=volume.path, size=target)
        elif has_just_hit_limit:
            log.warning("the object store volume cannot grow because its pool is full", volume=volume.path)
        objects.growth_limit = growth_limit
