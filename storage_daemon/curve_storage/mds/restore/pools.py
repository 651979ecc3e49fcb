"""Recreate the records of pools and copysets that were created after the backup, from their leaders' reports.

`tables` holds the records from the backup, and `monitor` what the chunkservers have reported since the restore began. A
copyset that is missing from the records would never be asked for its inventory, so its data would be overlooked.

A pool's *place* is its kind and name, with which its chunkservers register. It is *complete* once all the copysets that
it was to have are recorded. A recovered copyset is marked as *established*, which means that a missing replica counts
as lost instead of being created empty. A copyset's key is (pool ID, copyset ID).
"""

from __future__ import annotations

from collections import Counter

from msgspec.structs import replace

from curve_storage.mds.state import restore_findings
from curve_storage.mds.state.records import CopysetRecord, EtcdRecord, PoolRecord
from curve_storage.mds.state.tables import CopysetKey, Tables
from curve_storage.mds.view.builder import RETIRED
from curve_storage.mds.view.reports import ClusterMonitor, DiskState
from curve_storage.model.pool_names import local_pool_name, split_pool_name


def unrecorded(tables: Tables, monitor: ClusterMonitor) -> list[CopysetKey]:
    """Return the copysets that chunkservers report but that are missing from the restored metadata."""
    held = (key for key, holders in monitor.holders.items() if holders and key[0] not in tables.deleted_pools)
    return sorted(key for key in held if key not in tables.copysets)


def silent_chunkservers(
    tables: Tables, monitor: ClusterMonitor, latest_chunkservers: set[int], latest_pools: set[int]
) -> list[int]:
    """Return the chunkservers whose reports a metadata restore must wait for, so that it misses no copyset.

    These are the ones that have not listed their replicas yet, if they could hold all members of a copyset. Nothing
    else would reveal such a copyset if it was added after the backup. `latest_chunkservers` and `latest_pools` are the
    IDs that were in use when the metadata was lost. A chunkserver that is newer than the backup may be in any zone and
    pool. A pool that is newer may have a single replica, on any chunkserver.
    """
    known = tables.chunkservers
    # The report of a failed disk may list no replicas although the disk has some, so it proves nothing.
    heard = {
        number
        for number, state in monitor.servers.items()
        if state.has_full_report and state.beat.disk is not DiskState.ERROR
    }
    has_unknown_pool = bool(latest_pools.difference(tables.pools, tables.deleted_pools))
    added = latest_chunkservers - known.keys()
    # Nothing is known about the shape of a pool that the backup lacks, so any silent chunkserver could hide a copyset.
    result = latest_chunkservers - heard if has_unknown_pool else set()
    for pool in tables.pools.values():
        in_use = {each.id for each in known.values() if each.place == pool.place and each.admin != RETIRED}
        silent = in_use.union(added, tables.members_in.get(pool.id, ())) - heard
        # A chunkserver that is not registered counts as a zone of its own.
        zones = {known[each].zone if each in known else each for each in silent}
        # With fewer silent chunkservers or zones than a copyset needs, every copyset has a member that has reported it.
        if len(silent) >= pool.replicas and len(zones) >= pool.zones:
            result |= silent
    return sorted(result)


def recover_records(tables: Tables, monitor: ClusterMonitor) -> list[EtcdRecord]:
    """Build etcd records for the copysets and pools that the restored metadata lacks, from their leaders' reports.

    Copysets without a Raft leader are skipped. Each pool precedes its copysets in the result.
    """
    by_pool: dict[int, list[CopysetRecord]] = {}
    for key in unrecorded(tables, monitor):
        if (report := monitor.leaders.get(key)) is not None:
            pool_id, copyset_id = key
            members = tuple(sorted(report.voters))
            copyset = CopysetRecord(pool=pool_id, id=copyset_id, members=members, epoch=report.epoch, established=True)
            by_pool.setdefault(pool_id, []).append(copyset)
    records: list[EtcdRecord] = []
    pools = dict(tables.pools)
    for pool_id in by_pool.keys() - pools.keys():
        leader = monitor.leaders[pool_id, by_pool[pool_id][0].id].leader
        pools[pool_id] = _pool(tables, pool_id, by_pool[pool_id], leader)
    # A name is reused only after its pool has been deleted, so it belongs to the pool with the highest ID.
    newest = {pools[pool_id].name: pool_id for pool_id in sorted(pools)}
    for pool_id, pool in sorted(pools.items()):
        copysets = by_pool.get(pool_id, [])
        if newest[pool.name] != pool_id:
            # The older pool was deleted after the backup. It is only renamed here, and the administrator deletes it
            # after accepting the restore. The name of a local pool must still end in its node.
            name = f"deleted-{pool_id}"
            _, node = split_pool_name(pool.name)
            pool = replace(pool, name=local_pool_name(name, node) if node else name)
        elif not copysets:
            continue
        if pool_id not in tables.pools:
            records.append(restore_findings.pool_found(pool_id, pool.name))
        count = len(tables.pool_copysets.get(pool_id, ())) + len(copysets)
        is_complete = pool.complete or count >= pool.copysets
        records += [replace(pool, copysets=max(pool.copysets, count), complete=is_complete), *copysets]
    return records


def _pool(tables: Tables, pool_id: int, copysets: list[CopysetRecord], member: int) -> PoolRecord:
    """Rebuild a pool's record from the shape of its copysets and the registration of one `member`."""
    # `member` has sent heartbeats, so it is registered, and its registration has the pool's name and kind.
    registration = tables.chunkservers[member]
    known = tables.chunkservers
    [(replicas, _)] = Counter(len(each.members) for each in copysets).most_common(1)
    # A member that is not registered counts as a zone of its own.
    zones = max(len({known[m].zone if m in known else m for m in each.members}) for each in copysets)
    # A single copyset can be in the middle of a change, hence the most common number of members and the highest number
    # of zones. The caller fills in the number of copysets. The reports do not show how the pool was configured, so it
    # gets the default of growing with its disks.
    return PoolRecord(
        id=pool_id, name=registration.pool, replicas=replicas,
        copysets=0, scatter_width=0, zones=min(zones, replicas), kind=registration.kind, grows=True,
    )  # fmt: skip
