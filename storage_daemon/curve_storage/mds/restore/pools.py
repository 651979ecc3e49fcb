"""Recreate the records of pools and copysets that were created after a backup of the metadata.

A restore asks only recorded copysets for their contents, so it would overlook the data of any other. It therefore first
records those that the chunkservers report. `tables` holds the records from the backup, and `monitor` what the
chunkservers have reported since the restore began. A copyset's key is (pool ID, copyset ID).

An administrator can declare disks permanently *lost* (`tables.lost`). A copyset that has thereby lost its quorum needs
a *rescue*, which makes one surviving replica its only voter. `tables.lost_copysets` had no survivor and were given up.
A copyset's *epoch* is the version of its membership, and starts at 1.

For example, the backup has pool 1, named "ssd". That pool was deleted later, and pool 2 was created with the same name.
The leader of copyset (2, 1) now reports it, which has these results:

- Copyset (2, 1) is recorded with the members that its leader reports.
- Pool 2 is recorded with the name "ssd", for which that leader has registered.
- Pool 1 is renamed to "deleted-1". The administrator deletes it after accepting the restore.
"""

import dataclasses
from collections.abc import Iterable, Mapping

from msgspec.structs import replace

from curve_storage.mds.state import restore_findings
from curve_storage.mds.state.records import CopysetRecord, EtcdRecord, PoolRecord
from curve_storage.mds.state.tables import CopysetKey, Tables
from curve_storage.mds.topology.memberships import find_forgotten_rescue
from curve_storage.mds.topology.metadata_mark import PoolShape
from curve_storage.mds.view.builder import RETIRED
from curve_storage.mds.view.operations import LeaderReport
from curve_storage.mds.view.reports import ClusterMonitor, DiskState, ReplicaReport
from curve_storage.model.pool_names import is_local_pool, local_pool_name, split_pool_name


def unrecorded(tables: Tables, monitor: ClusterMonitor) -> list[CopysetKey]:
    """Return the copysets that chunkservers report but that are missing from the restored metadata."""
    # `holders` has, for each copyset, the chunkservers that report a replica of it.
    reported = (key for key, chunkservers in monitor.holders.items() if chunkservers)
    unknown = (key for key in reported if key not in tables.copysets and key not in tables.lost_copysets)
    return sorted(key for key in unknown if key[0] not in tables.deleted_pools)


def recover_records(tables: Tables, monitor: ClusterMonitor, shapes: Mapping[int, PoolShape]) -> list[EtcdRecord]:
    """Return the records to store for the unrecorded copysets that have a leader, need a rescue, or are new.

    Each pool precedes its copysets. `shapes` has what the disks remember about each pool, by its ID.
    """
    new_copysets = _recover_copysets(tables, monitor)
    new_pools = {
        pool_id: _recover_pool(tables, monitor, copysets, shapes.get(pool_id))
        for pool_id, copysets in new_copysets.items()
        if pool_id not in tables.pools
    }
    pools = tables.pools | new_pools
    replaced = _find_replaced(pools)

    records: list[EtcdRecord] = []
    for pool_id in sorted(new_copysets.keys() | replaced):
        pool = _renamed_as_deleted(pools[pool_id]) if pool_id in replaced else pools[pool_id]
        copysets = new_copysets.get(pool_id, [])
        if pool_id in new_pools:
            # This tells the administrator about the pool.
            records.append(restore_findings.pool_found(pool_id, pool.name))
        records += [_with_added_copysets(tables, pool, len(copysets)), *copysets]
    return records


def _recover_copysets(tables: Tables, monitor: ClusterMonitor) -> dict[int, list[CopysetRecord]]:
    """Build the records of the unrecorded copysets from their members' reports, and return them by pool ID."""
    by_pool: dict[int, list[CopysetRecord]] = {}
    for pool_id, copyset_id in unrecorded(tables, monitor):
        if (report := _find_membership(tables, monitor, (pool_id, copyset_id))) is not None:
            members = tuple(sorted(report.voters))
            # No replica of an unused copyset has had a log entry, so the copyset is still being created.
            is_new = monitor.is_unused((pool_id, copyset_id))
            copyset = CopysetRecord(
                pool=pool_id, id=copyset_id, members=members, epoch=report.epoch, established=not is_new
            )
            # A rescue raises the epoch by a large jump. If the report shows one, the rescue may not have finished, so
            # it is recorded as pending, and its remaining steps are repeated.
            copyset = replace(copyset, rescue=find_forgotten_rescue(report, recorded_epoch=1))
            by_pool.setdefault(pool_id, []).append(copyset)
    return by_pool


def _find_membership(tables: Tables, monitor: ClusterMonitor, key: CopysetKey) -> LeaderReport | ReplicaReport | None:
    """Return the report with a copyset's members: normally its leader's, or None while it has no leader.

    The newest replica's report is used if the copyset needs its record in order to get a leader. That is so if a disk
    was declared lost, which may require a rescue, or if the copyset is still being created.
    """
    if key in monitor.leaders:
        return monitor.leaders[key]
    reports = (monitor.servers[holder].replicas[key] for holder in sorted(monitor.holders[key]))
    newest = max(reports, key=lambda report: report.epoch)
    if not newest.voters:
        return _assume_membership(tables, monitor, key, damaged=newest)
    # Any lost disk counts, because the replica may have missed the change that made that disk a voter.
    return newest if tables.lost or monitor.is_unused(key) else None


def _assume_membership(
    tables: Tables, monitor: ClusterMonitor, key: CopysetKey, *, damaged: ReplicaReport
) -> ReplicaReport | None:
    """Return members for a copyset whose reported replicas are all damaged, and therefore name none.

    The result is None while a silent disk may have an intact replica. Otherwise the copyset needs a record only in
    order to be given up. If a disk is lost, it becomes a member, so that its declaration permits that.
    """
    in_use = {each.id for each in tables.chunkservers.values() if each.admin != RETIRED}
    if (in_use | monitor.used_before_restore) - tables.lost - find_reported(monitor):
        return None
    return dataclasses.replace(damaged, voters=(*monitor.holders[key], *sorted(tables.lost)[:1]))


def find_reported(monitor: ClusterMonitor) -> set[int]:
    """Return the chunkservers that have listed all their replicas."""
    # The report of a failed disk may list no replicas although the disk has some, so it proves nothing.
    return {
        chunkserver
        for chunkserver, state in monitor.servers.items()
        if state.has_full_report and state.beat.disk is not DiskState.ERROR
    }


def _recover_pool(
    tables: Tables, monitor: ClusterMonitor, copysets: list[CopysetRecord], shape: PoolShape | None
) -> PoolRecord:
    """Build the record of the pool to which these recovered copysets belong, without counting them yet."""
    first = copysets[0]
    # A member that has sent heartbeats is registered. Its registration has the pool's name and kind.
    key = (first.pool, first.id)
    member = tables.chunkservers[monitor.leaders[key].leader if key in monitor.leaders else min(monitor.holders[key])]
    if shape is not None:
        replicas, zones = shape.replicas, shape.zones
    else:
        # The pool is local, or so new that no disk has stored its shape.
        replicas = 1 if is_local_pool(member.pool) else max(len(each.members) for each in copysets)
        zones = max(count_zones(tables, each.members) for each in copysets)
    return PoolRecord(
        id=first.pool,
        name=member.pool,
        kind=member.kind,
        replicas=replicas,
        zones=min(zones, replicas),
        copysets=0,
        # The reports do not show these settings, so they get their defaults: the MDS chooses with how many others a
        # disk shares copysets, and adds copysets as disks are added.
        scatter_width=0,
        grows=True,
    )


def count_zones(tables: Tables, chunkservers: Iterable[int]) -> int:
    """Return the number of zones that chunkservers span. One that is not registered counts as a zone of its own."""
    registered = tables.chunkservers
    # A rescue makes a record without a zone for a lost disk that the backup lacks.
    return len({(each in registered and registered[each].zone) or each for each in chunkservers})


def _find_replaced(pools: dict[int, PoolRecord]) -> set[int]:
    """Return the IDs of the pools whose name a later pool has. That shows that they were deleted after the backup."""
    highest_id_by_name = {pools[pool_id].name: pool_id for pool_id in sorted(pools)}
    return pools.keys() - set(highest_id_by_name.values())


def _renamed_as_deleted(pool: PoolRecord) -> PoolRecord:
    name = f"deleted-{pool.id}"
    # The name of a local pool has the form NAME@NODE, and must keep its node.
    _, node = split_pool_name(pool.name)
    return replace(pool, name=local_pool_name(name, node) if node else name)


def _with_added_copysets(tables: Tables, pool: PoolRecord, added: int) -> PoolRecord:
    """Return a pool with `added` more copysets. It is `complete` once it has all that it was created with."""
    total = len(tables.pool_copysets.get(pool.id, ())) + added
    return replace(pool, copysets=max(pool.copysets, total), complete=pool.complete or total >= pool.copysets)
