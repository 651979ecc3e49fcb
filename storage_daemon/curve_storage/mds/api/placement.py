"""Describe which chunkservers hold each volume, and which metaservers hold each file system.

A replica set combines the copysets (Raft groups) of a pool that have the same members in the same state. To keep the
reply small, each volume and file system is a bitmap in which bit N means that it has data in replica set N.
"""

from collections.abc import Iterable

from curve_storage.aio.pacing import cooperatively
from curve_storage.mds.context import MdsContext
from curve_storage.mds.state.tables import CopysetKey
from curve_storage.mds.view.builder import find_suspect_copysets
from curve_storage.mds.view.reports import OnlineState
from curve_storage.proto import mds_pb2 as pb


async def describe_placement(context: MdsContext, volumes_at_risk: Iterable[int]) -> pb.PlacementReply:
    """Build the GetPlacement reply. Other calls are served in between, because a large cluster takes a while.

    `volumes_at_risk` are those whose snapshots block their writes, or will once their disks are a little fuller.
    """
    reply = pb.PlacementReply(volumes_at_risk=volumes_at_risk)
    positions = await _add_replica_sets(context, reply)

    def to_bitmap(copysets: Iterable[CopysetKey]) -> bytes:
        bitmap = bytearray((len(reply.replica_sets) + 7) // 8)
        for position in set(map(positions.get, copysets)):
            if position is not None:
                bitmap[position // 8] |= 1 << position % 8
        return bytes(bitmap)

    for filesystem in context.tables.filesystems.values():
        reply.filesystems[filesystem.id] = to_bitmap(filesystem.partitions)
    async for volume, segments in cooperatively(list(context.tables.segments.items()), 5):
        reply.volumes[volume] = to_bitmap(segments.copysets())
    return reply


async def _add_replica_sets(context: MdsContext, reply: pb.PlacementReply) -> dict[CopysetKey, int]:
    """Group the copysets into the reply's replica sets, and return the position of each copyset's set."""
    monitor = context.monitor
    now = context.clock.monotonic()
    # A quick filter: all other copysets are certainly healthy.
    suspects = set(find_suspect_copysets(context.tables, monitor, now))
    # The key is the pool, the members, the healthy members, and whether the copyset is available.
    groups: dict[tuple[int, tuple[int, ...], tuple[int, ...], bool], list[CopysetKey]] = {}
    # The number of zones that each copyset of a pool must span.
    zones = {pool.id: pool.zones for pool in context.tables.pools.values()}

    def disks_of(processes: Iterable[int]) -> tuple[int, ...]:
        return tuple(sorted(set(map(context.tables.disk_of, processes))))

    async for key, record in cooperatively(list(context.tables.copysets.items()), 200):
        members = healthy = tuple(sorted(record.members))
        available = True
        if key in suspects:
            # These replicas are corrupt or missing, wait for an upgrade, or store no new log entries.
            impaired = monitor.lost(record, now) | monitor.halted(record) | monitor.behind(record)
            healthy = tuple(m for m in members if m not in impaired and monitor.online(m, now) is OnlineState.ONLINE)
            # With `allow_handover`, a copyset that has only just lost its leader still counts as available.
            available = monitor.is_available(record, now, allow_handover=True)
        groups.setdefault((record.pool, disks_of(members), disks_of(healthy), available), []).append(key)
    async for (pool, members, healthy, available), keys in cooperatively(groups.items(), 200):
        reply.replica_sets.add(
            pool_id=pool, members=members, healthy=healthy, available=available, copysets=len(keys), zones=zones[pool]
        )
    return {key: position for position, keys in enumerate(groups.values()) for key in keys}
