"""Find the chunkservers for whose reports a restore of the metadata must wait. This module performs no I/O.

A copyset that was added after the backup has no record, so the restore learns of it only when one of its members
reports it. A chunkserver is *silent* until it has listed its replicas. The restore need not wait for every silent one,
but only while they could be all the members of some copyset.

For example, the copysets of a pool have three replicas in three zones. If only zones A and B have silent chunkservers,
each copyset has a member in another zone, which has reported it. If a chunkserver in zone C is silent too, the restore
waits for all of them.

A copyset that the backup calls new is created if no replica has a log. A member that has been down since the start has
none, so the restore then waits for as long as the silent chunkservers could be a majority of the members.

A disk that was declared *lost* never reports. It counts as silent all the same unless the backup has the outcome of its
loss, so that the restore reports what it may have held.

`tables` holds the records from the backup, and `monitor` what the chunkservers have reported since the restore began.
"""

from curve_storage.mds.restore.pools import count_zones, find_reported
from curve_storage.mds.state.records import PoolRecord
from curve_storage.mds.state.tables import Tables
from curve_storage.mds.view.builder import RETIRED
from curve_storage.mds.view.reports import ClusterMonitor

UNKNOWN_POOL = 0
"""Stands for the pools that were added after the backup, and of which no copyset has been reported."""


def find_awaited(
    tables: Tables, monitor: ClusterMonitor, latest_chunkservers: set[int], latest_pools: set[int]
) -> dict[int, set[int]]:
    """Return the IDs of the silent chunkservers that could hold all the data of a copyset, by the ID of its pool.

    `latest_chunkservers` and `latest_pools` are the IDs that were in use when the metadata was lost. Every disk stores
    these lists, so they include what the backup lacks.
    """
    reported = find_reported(monitor)
    awaited: dict[int, set[int]] = {}
    # A copyset that was both added and given up after the backup has left no trace except its lost disks.
    unaccounted = {each for each in tables.lost if not tables.chunkservers[each].is_loss_handled}
    latest_chunkservers = latest_chunkservers | unaccounted

    unknown_pools = latest_pools.difference(tables.pools, tables.deleted_pools)
    if unknown_pools and latest_chunkservers - reported:
        # Such a pool may have a single replica, on any chunkserver.
        awaited[UNKNOWN_POOL] = latest_chunkservers - reported

    # Nothing is known about these, so they may be in any pool and zone.
    unregistered = {each for each in latest_chunkservers if not _has_registered(tables, each)}
    recently_lost = (latest_chunkservers & tables.lost) - unregistered
    pools_with_new_copysets = {pool for pool, _ in tables.unestablished - monitor.used}
    for pool in tables.pools.values():
        lost = {each for each in recently_lost if tables.chunkservers[each].place == pool.place}
        silent = (_chunkservers_of(tables, pool) | lost | unregistered) - reported
        # This many members may have reported without revealing the data.
        empty = (pool.replicas - 1) // 2 if pool.id in pools_with_new_copysets else 0
        could_hold_copyset = len(silent) >= pool.replicas - empty and count_zones(tables, silent) >= pool.zones - empty
        if could_hold_copyset:
            awaited[pool.id] = silent
    return awaited


def _has_registered(tables: Tables, chunkserver: int) -> bool:
    """Return whether a chunkserver has a record with its place. A rescue makes an empty one for an unknown disk."""
    record = tables.chunkservers.get(chunkserver)
    return record is not None and bool(record.server)


def _chunkservers_of(tables: Tables, pool: PoolRecord) -> set[int]:
    """Return the chunkservers that are in use and registered for a pool, and those that hold one of its copysets."""
    # `place` is the kind and name of a pool, and `admin` is the state that an administrator has given the disk.
    registered = {
        each.id for each in tables.chunkservers.values() if each.place == pool.place and each.admin != RETIRED
    }
    return registered.union(tables.members_in.get(pool.id, ()))
