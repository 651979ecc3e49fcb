"""Convert between the protobuf messages of mds.proto and the internal types of the MDS."""

from __future__ import annotations

from collections import Counter as Tally
from typing import cast

from curve_storage.feature_level import known
from curve_storage.mds.context import Core
from curve_storage.mds.feature_level import Levels
from curve_storage.mds.state.records import RECYCLE_ID, ChunkServerRecord, CopysetRecord, Entry, PoolRecord, Segment
from curve_storage.mds.state.tables import CopysetKey, Tables
from curve_storage.mds.topology.heartbeat import Answer
from curve_storage.mds.topology.metadata_version import Mark
from curve_storage.mds.view.builder import RETIRED, attention
from curve_storage.mds.view.operations import Change
from curve_storage.mds.view.reports import Beat, Disk, Replica
from curve_storage.mds.volumes.attachment import attached_by
from curve_storage.mds.volumes.node_liveness import Holder
from curve_storage.mds.volumes.sessions import Sessions
from curve_storage.proto import mds_pb2 as pb
from curve_storage.units import CHUNK_SIZE, SEGMENT_SIZE


def volume(core: Core, sessions: Sessions, entry: Entry) -> pb.Volume:
    return pb.Volume(
        id=entry.id,
        path=core.tables.path(entry) or "/",
        owner=entry.owner,
        size=entry.size,
        status=cast("pb.VolumeStatus.ValueType", entry.status),
        epoch=0 if entry.directory else entry.epoch,
        generation=entry.generation,
        attached_node=entry.attached_node,
        directory=entry.directory,
        created_ms=entry.created_ms,
        segment_size=0 if entry.directory else SEGMENT_SIZE,
        chunk_size=0 if entry.directory else CHUNK_SIZE,
        poolset=entry.poolset,
        allocated=core.tables.allocated(entry.id),
        labels=entry.labels,
        throttle=pb.Throttle(iops=entry.iops, bytes_per_second=entry.bytes_per_second),
        original_path=entry.original_path if entry.parent == RECYCLE_ID else "",
        deleted_ms=entry.deleted_ms,
        read_only_attach=entry.read_only_attach,
        open_sessions=len(sessions.of(entry.id)),
    )


def segment(record: Segment) -> pb.Segment:
    return pb.Segment(
        volume_id=record.volume,
        offset=record.index * SEGMENT_SIZE,
        pool_id=record.pool,
        chunk_size=CHUNK_SIZE,
        chunks=[pb.Chunk(id=chunk, copyset_id=copyset) for chunk, copyset in record.chunks()],
    )


def chunkserver(core: Core, record: ChunkServerRecord) -> pb.ChunkServer:
    state = core.monitor.servers.get(record.id)
    capacity, used = core.reported(record.id)
    online = core.monitor.online(record.id, core.clock.monotonic())
    return pb.ChunkServer(
        id=record.id,
        uuid=record.uuid,
        address=record.address,
        server=record.server,
        zone=record.zone,
        physical_pool=record.physical_pool,
        online=cast("pb.OnlineState.ValueType", online.value),
        disk=cast("pb.DiskState.ValueType", state.beat.disk.value if state else 0),
        admin=cast("pb.AdminState.ValueType", record.admin),
        capacity=capacity,
        used=used,
        copysets=len(core.tables.copysets_of.get(record.id, ())),
        leaders=len(state.leads) if state else 0,
        version=record.version,
        last_heartbeat_ms=int(state.last_wall * 1000) if state else 0,
        format_percent=state.beat.format_percent if state else 0,
        disk_path=record.disk_path,
        kind=cast("pb.PoolKind.ValueType", record.kind),
        level=known(record.level),
    )


def pool(core: Core, record: PoolRecord) -> pb.Pool:
    return _pool(core, record, _broken(core)[record.id])


def pools(core: Core) -> list[pb.Pool]:
    broken = _broken(core)
    return [_pool(core, record, broken[record.id]) for record in core.tables.pools.values()]


def _broken(core: Core) -> Tally[int]:
    """Return the number of unhealthy copysets in each pool."""
    now = core.clock.monotonic()
    found: Tally[int] = Tally()
    for key in attention(core.tables, core.monitor, now):
        record = core.tables.copysets[key]
        if not core.monitor.healthy(record, now, core.tables.pools[record.pool].replicas):
            found[record.pool] += 1
    return found


def poolsets(core: Core) -> list[pb.Poolset]:
    """Describe each poolset that has a block pool, with its free space and the largest volume that fits."""
    config = core.config
    found = []
    for name in sorted({record.poolset for record in core.block_pools()}):
        left = core.left(name)
        largest = min(left, config.max_volume_size) // config.volume_granularity * config.volume_granularity
        found.append(
            pb.Poolset(name=name, left=left, largest_volume=largest if largest >= config.min_volume_size else 0)
        )
    return found


def _pool(core: Core, record: PoolRecord, broken: int) -> pb.Pool:
    copysets = len(core.tables.pool_copysets.get(record.id, ()))
    used = sum(core.reported(member)[1] for member in core.members_of_pool(record))
    return pb.Pool(
        id=record.id,
        name=record.name,
        physical_pool=record.physical_pool,
        poolset=record.poolset,
        replicas=record.replicas,
        copysets=copysets,
        scatter_width=record.scatter_width,
        capacity=core.pool_capacity(record),
        allocated=core.tables.allocated_in(record.id),
        used=used // record.replicas,
        copysets_healthy=copysets - broken,
        copysets_crowded=sum(pool == record.id for pool, _ in core.tables.crowded),
        kind=cast("pb.PoolKind.ValueType", record.kind),
    )


def copyset(core: Core, record: CopysetRecord) -> pb.Copyset:
    now = core.clock.monotonic()
    key = (record.pool, record.id)
    report = core.monitor.leaders.get(key)
    return pb.Copyset(
        pool_id=record.pool,
        copyset_id=record.id,
        epoch=record.epoch,
        members=[pb.CopysetMember(chunkserver_id=m, address=core.tables.address_of(m)) for m in record.members],
        leader=core.monitor.leader(key, now),
        healthy=core.monitor.healthy(record, now, core.tables.pools[record.pool].replicas),
        learners=report.learners if report else (),
    )


def servers(core: Core) -> list[pb.ServerInfo]:
    now = core.clock.monotonic()
    found: dict[tuple[str, str], pb.ServerInfo] = {}
    for record in core.tables.chunkservers.values():
        if record.admin == RETIRED:
            continue
        info = found.setdefault(
            (record.physical_pool, record.server),
            pb.ServerInfo(name=record.server, zone=record.zone, physical_pool=record.physical_pool),
        )
        info.chunkservers += 1
        info.online += core.monitor.online(record.id, now).value == 0
    return [found[key] for key in sorted(found)]


def feature_level(core: Core, levels: Levels) -> pb.FeatureLevel:
    prospect = levels.prospect()
    return pb.FeatureLevel(
        level=core.tables.level,
        next=prospect.next if prospect is not None else 0,
        note=levels.note(),
        sessions_behind=levels.sessions_behind(),
    )


def beat(request: pb.HeartbeatRequest) -> Beat:
    """Extract the chunkserver's own status from a heartbeat.

    A disk state that only a newer chunkserver knows is treated as normal; `disk_message` still describes it.
    """
    return Beat(
        disk=_DISKS.get(request.disk, Disk.NORMAL),
        disk_message=request.disk_message,
        capacity=request.capacity,
        used=request.used,
        format_percent=request.format_percent,
        version=request.version,
        failed_ms=request.failure.at_ms,
        failure=request.failure.message,
        level=request.level,
        now_ms=request.now_ms,
        kept_ms=request.kept_ms,
    )


_DISKS = {disk.value: disk for disk in Disk}
_CHANGES = {change.value: change for change in Change}


def replicas(request: pb.HeartbeatRequest, tables: Tables) -> list[tuple[CopysetKey, Replica]]:
    """Extract the replica reports from a heartbeat.

    A voter list that equals the recorded one reuses the record's tuple, because there may be millions of replicas.
    """
    found = []
    for report in request.copysets:
        key = (report.pool_id, report.copyset_id)
        record = tables.copysets.get(key)
        voters = tuple(report.voters)
        replica = Replica(
            report.leader,
            report.term,
            report.epoch,
            record.members if record is not None and record.members == voters else voters,
            tuple(report.learners),
            # An unknown state comes from a newer version. Assume that a change is still running.
            _CHANGES.get(report.change, Change.RUNNING),
            report.change_error,
            report.corrupt,
            tuple(report.unreached),
            (report.halted, report.halted_ms) if report.halted else None,
            tuple(report.behind),
        )
        found.append((key, replica))
    return found


def mark(shown: pb.MetadataMark) -> Mark:
    return Mark(shown.cluster_id, shown.term, shown.stamp)


def answer(given: Answer, deleted: list[int]) -> pb.HeartbeatReply:
    return pb.HeartbeatReply(
        orders=[
            pb.CopysetOrder(
                kind=cast("pb.CopysetOrder.Kind.ValueType", order.kind.value),
                pool_id=order.copyset[0],
                copyset_id=order.copyset[1],
                epoch=order.epoch,
                target=order.target,
                old=order.old,
                members=order.members,
            )
            for order in given.orders
        ],
        addresses=given.addresses,
        want_full=given.want_full,
        retired=given.retired,
        deleted_volumes=deleted,
        quiet_ms=int(1000 * given.quiet),
        now_ms=given.now_ms,
        cluster_level=given.level,
        mark=pb.MetadataMark(cluster_id=given.mark.cluster, term=given.mark.term, stamp=given.mark.stamp),
    )


def nodes(core: Core, holders: dict[str, Holder], silent: float) -> pb.ListNodesReply:
    """Describe the nodes that hold volumes or mounts.

    A volume that its node has opened is listed only if the node has been silent for at least `silent` seconds.
    """
    reply = pb.ListNodesReply(cluster_id=core.tables.cluster.cluster_id if core.tables.cluster else "")
    for name, holder in sorted(holders.items()):
        node = reply.nodes.add(name=name, silent_ms=int(holder.silent * 1000))
        for entry in holder.volumes:
            opened = entry.read_only_attach or entry.generation > 0
            if holder.silent >= silent or not opened:
                epoch = entry.attach_epoch or entry.epoch
                node.volumes.add(id=entry.id, epoch=epoch, opened=opened, by=attached_by(entry), poolset=entry.poolset)
        for mount in holder.mounts:
            # There is no record for a file system that a restore has found until it is adopted.
            record = core.tables.filesystems.get(mount.filesystem)
            node.mounts.add(id=mount.id, filesystem=record.name if record is not None else "", path=mount.path)
    return reply
