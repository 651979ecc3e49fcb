"""Tell whether the disks of local pools are lost. This module performs no I/O.

A local pool has no other replica to fail over to, and a lost disk can stay lost for weeks. Nothing that serves other
pools may therefore wait for it.
"""

from msgspec.structs import replace

from curve_storage.mds.state.records import CopysetRecord, PoolRecord
from curve_storage.mds.state.tables import CopysetKey, Tables
from curve_storage.mds.view.reports import ClusterMonitor, DiskState, OnlineState
from curve_storage.untrusted import shell_word


def describe_failure(monitor: ClusterMonitor, disk: int, now: float) -> str:
    """Return why a chunkserver serves nothing, as the end of a sentence about it, or "" if it works."""
    state = monitor.servers.get(disk)
    if state is not None and state.beat.disk is DiskState.ERROR:
        return f"has a failed disk ({state.beat.disk_message or 'I/O errors'})"
    if monitor.online(disk, now) is not OnlineState.ONLINE:
        return f"has sent no heartbeat for {now - (state.last_seen if state else monitor.started):.0f} s"
    return ""


def may_be_mount_point(tables: Tables, monitor: ClusterMonitor, disk: int, now: float) -> bool:
    """Return whether an empty disk in a local pool may really be the bare mount point of another, unmounted disk.

    Such a directory registers as a new disk, and data that is moved there disappears when the real disk is mounted
    again. This is ruled out once it has been online together with every disk that holds the pool's data. Their
    heartbeats must overlap too, because a disk still counts as online for a moment after it stops.
    """
    record = tables.chunkservers[disk]
    own = monitor.servers.get(disk)
    if tables.copysets_of.get(disk) or not record.is_local:
        return False
    pool = tables.pool_named(record.pool)
    if pool is None:
        return False
    for member in tables.members_in.get(pool.id, ()):
        other = monitor.servers.get(member)
        if own is None or other is None or monitor.online(member, now) is not OnlineState.ONLINE:
            return True
        # Each disk has been online from `online_since` to `last_seen`. These two periods do not overlap.
        if min(own.last_seen, other.last_seen) < max(own.online_since, other.online_since):
            return True
    return False


def describe_loss(tables: Tables, monitor: ClusterMonitor, key: CopysetKey, now: float) -> str:
    """Return what has happened to the replica of a local copyset, or "" if it is intact or the pool is not local."""
    pool = tables.pools.get(key[0])
    record = tables.copysets.get(key)
    if pool is None or record is None or not pool.is_local:
        return ""
    record = replace(record, members=_find_voters(monitor, record))
    for member in record.members:
        if failure := describe_failure(monitor, member, now):
            return f"chunkserver {member} {failure}"
    lost = monitor.lost(record, now)
    return f"chunkserver {min(lost)} has a corrupt or missing replica" if lost else ""


def _find_voters(monitor: ClusterMonitor, record: CopysetRecord) -> tuple[int, ...]:
    """Return the disks that a local copyset needs: its recorded members, and a move's target once that is a voter.

    While the only replica moves to another disk, the record names just the source. Once the source reports the target
    as a voter (joint consensus), every write needs both, so losing the target stops the copyset too. `epoch` is the
    version of the membership, and a report that is older than the record is ignored.
    """
    voters = set(record.members)
    for state in filter(None, map(monitor.servers.get, record.members)):
        replica = state.replicas.get((record.pool, record.id))
        if replica is not None and replica.epoch >= record.epoch:
            voters.update(replica.voters)
    return tuple(sorted(voters))


def describe_pool_losses(tables: Tables, monitor: ClusterMonitor, pool: PoolRecord, now: float) -> str:
    """Return what has happened to the replicas of a pool, or "" if all are intact or the pool is not local."""
    keys = tables.pool_copysets.get(pool.id, ()) if pool.is_local else ()
    return ", and ".join(sorted({loss for key in keys if (loss := describe_loss(tables, monitor, key, now))}))


def list_missing_disks(tables: Tables, monitor: ClusterMonitor, pool: PoolRecord, now: float) -> list[int]:
    """Return the disks of a local pool that are down, have failed, or have a corrupt or missing replica."""
    missing = set[int]()
    for key in tables.pool_copysets.get(pool.id, ()) if pool.is_local else ():
        record = replace(tables.copysets[key], members=_find_voters(monitor, tables.copysets[key]))
        missing.update(each for each in record.members if describe_failure(monitor, each, now))
        missing.update(monitor.lost(record, now))
    return sorted(set(map(tables.disk_of, missing)))


def suggest_rescue(tables: Tables, monitor: ClusterMonitor, now: float) -> str:
    """Return advice to run `curve rescue` if a local pool has lost a disk, and otherwise "".

    It is appended to messages about operations that wait for all disks.
    """
    for pool in tables.pools.values():
        if disks := list_missing_disks(tables, monitor, pool, now):
            return f". If a local disk is permanently lost, declare it lost first: curve rescue {shell_word(disks[0])}"
    return ""
