"""Decide which volumes get no more space on nearly full disks, so that the others can still be written.

Each volume is *charged* its full size plus what it stores only for its snapshots. Overwriting a volume after a snapshot
raises that charge without any admission, so a pool can become *overcommitted*: charged above its capacity. The volumes
that are to blame are those with an *excess*, which store more than their size. They are *blocked*: on nearly full
disks, their writes wait for space. A `SpaceReserve` lists these volumes and disks.

For example, a pool of 100 GiB is charged 112 GiB, and purging the trash can free 2 GiB. That leaves 10 GiB. Of three
volumes with an excess of 7, 4 and 1 GiB, the first two are blocked.
"""

from collections.abc import Mapping

from curve_storage.mds.context import MdsContext
from curve_storage.mds.pool_space import PoolSpace
from curve_storage.mds.view import trash
from curve_storage.mds.view.open_pools import OpenPools
from curve_storage.mds.view.space_reserve import RESERVED_ABOVE, SpaceReserve, choose_volumes


def compute_reserve(
    context: MdsContext, pools: OpenPools, space: PoolSpace, used_fractions: Mapping[int, float]
) -> SpaceReserve:
    """Return the volumes to block and the disks on which to block them, given how full each disk is."""
    volumes: list[int] = []
    disks: set[int] = set()
    for pool in pools.block_pools():
        fractions = {disk: used_fractions.get(disk, 0) for disk in context.members_of_pool(pool)}
        reserve = _reserve_in_pool(space, pool.name, fractions)
        volumes += reserve.volumes
        disks.update(reserve.disks)
    return SpaceReserve(tuple(volumes), tuple(sorted(disks)))


def _reserve_in_pool(space: PoolSpace, pool: str, used_fractions: Mapping[int, float]) -> SpaceReserve:
    nearly_full = [disk for disk, fraction in used_fractions.items() if fraction > RESERVED_ABOVE]
    if not nearly_full:
        return SpaceReserve()
    capacity = space.installed_capacity(pool)
    charged = space.ledger.totals(pool).charged
    is_overcommitted = 0 < capacity < charged
    if not is_overcommitted or not (excess := space.ledger.excess_over_size(pool)):
        return SpaceReserve()
    # Trash that may be purged early is as good as free space. This only asks for its total, and purges nothing.
    purgeable = trash.choose_to_purge(space.ledger, pool, capacity, wanted=charged).freed
    # If that is 2% of the pool, a disk may be 2% fuller, but no fuller than where the purging of the trash begins.
    max_fraction = min(RESERVED_ABOVE + purgeable / capacity, 1 - trash.MIN_FREE_FRACTION)
    disks = tuple(disk for disk in nearly_full if used_fractions[disk] > max_fraction)
    volumes = choose_volumes(excess, missing=charged - purgeable - capacity) if disks else []
    return SpaceReserve(tuple(volumes), disks) if volumes else SpaceReserve()
