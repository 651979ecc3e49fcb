"""Find the chunkservers for whose reports a restore of the metadata must wait. This module performs no I/O.

A copyset that was added after the backup has no record, so the restore learns of it only when one of its members
reports it. A chunkserver is *silent* until it has listed its replicas. The restore need not wait for every silent one,
but only while they could be all the members of some copyset.

For example, the copysets of a pool have three replicas in three zones. If only zones A and B have silent chunkservers,
each copyset has a member in another zone, which has reported it. If a chunkserver in zone C is silent too, the restore
waits for all of them.

That third member may lack its replica, as during a rebuild. The disks therefore also remember how many copysets each
pool had. While the restore knows of fewer, it waits if the silent chunkservers could be just a quorum of the members.

A disk that an administrator has declared *lost* never reports, and the restore does not wait for it. It still counts as
silent here, so that the restore can warn of the data that it may have held. The exception is a disk that was out of use
when the metadata was lost, and whose loss the backup shows as dealt with (`is_loss_handled`). In a *rescue*, a copyset
that has no quorum without the lost disks continues from one replica. A copyset with no replica left is *given up*.

`tables` holds the records from the backup, and `monitor` what the chunkservers have reported since the restore began.
"""

from collections.abc import Mapping

from curve_storage.mds.restore.pools import count_zones, find_reported
from curve_storage.mds.state.records import PoolRecord
from curve_storage.mds.state.tables import Tables
from curve_storage.mds.topology.metadata_mark import PoolShape
from curve_storage.mds.view.builder import RETIRED
from curve_storage.mds.view.reports import ClusterMonitor

UNKNOWN_POOL = 0
"""Stands for the pools that were added after the backup, and of which no copyset has been reported."""


def find_awaited(
    tables: Tables,
    monitor: ClusterMonitor,
    latest_chunkservers: set[int],
    latest_pools: set[int],
    latest_shapes: Mapping[int, PoolShape],
) -> dict[int, set[int]]:
    """Return the IDs of the silent chunkservers that could hold all the data of a copyset, by the ID of its pool.

    `latest_chunkservers` and `latest_pools` are the IDs that were in use when the metadata was lost. Every disk stores
    these lists and the pools' `latest_shapes`, so they include what the backup lacks.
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

    # These chunkservers have no record with their place, so each may be in any pool and zone.
    unregistered = {each for each in latest_chunkservers if not _has_registered(tables, each)}
    recently_lost = (latest_chunkservers & tables.lost) - unregistered
    known_copysets = tables.count_all_copysets()
    for pool in tables.pools.values():
        lost = {each for each in recently_lost if tables.chunkservers[each].place == pool.place}
        silent = (_chunkservers_of(tables, pool) | lost | unregistered) - reported
        lacks_copysets = pool.id in latest_shapes and known_copysets[pool.id] < latest_shapes[pool.id].copysets
        # A minority of the members may lack a replica, so that their reports do not reveal the copyset.
        without_replica = (pool.replicas - 1) // 2 if lacks_copysets else 0
        has_enough_zones = count_zones(tables, silent) >= pool.zones - without_replica
        if has_enough_zones and len(silent) >= pool.replicas - without_replica:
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
