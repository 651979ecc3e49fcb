"""Convert between the protobuf messages of mds.proto and the internal types of the MDS.

A function that is named after a message, such as `volume` or `pool`, builds that message. `beat`, `replicas` and `mark`
go the other way, and read a heartbeat. Stored records come from `context.tables`, and what the latest heartbeats have
reported from `context.monitor`.

mds.proto describes each field. A volume's `held` bytes are those that it stores only for its snapshots, and `charged`
is what it counts against its pool (see `view.ledger`). A disk's *scatter width* is the number of other disks with which
it shares a copyset. A pool is *open* if new data may be placed in it.

Several chunkserver *processes* can serve one disk. Each has its own `ChunkServerRecord` and ID, and copysets list those
IDs as their members. A `pb.ChunkServer` describes a whole disk, which has the ID of its first process. Metaservers use
the same records and messages.
"""

from collections import Counter as Tally
from collections.abc import Iterable, Sequence
from itertools import chain, islice
from typing import cast

from curve_storage.aio.pacing import batches, cooperatively
from curve_storage.mds.context import MdsContext
from curve_storage.mds.feature_level import FeatureLevelManager
from curve_storage.mds.leader_term import LeaderTerm
from curve_storage.mds.master_keys import encrypted_filesystems, encrypted_volumes
from curve_storage.mds.state.records import (
    BLOCK,
    TRASH_ID,
    ChunkServerRecord,
    CopysetRecord,
    EntryRecord,
    MountRecord,
    PoolRecord,
    SegmentRecord,
)
from curve_storage.mds.state.tables import CopysetKey, Tables
from curve_storage.mds.topology.heartbeat import HeartbeatResult
from curve_storage.mds.topology.metadata_mark import MetadataMark, PoolShape
from curve_storage.mds.view.builder import RETIRED, find_suspect_copysets
from curve_storage.mds.view.disks import find_condition
from curve_storage.mds.view.lost_data import has_lost_data
from curve_storage.mds.view.operations import ChangeState
from curve_storage.mds.view.reports import DiskState, OnlineState, ReplicaReport, ServerReport
from curve_storage.mds.volumes.node_liveness import NodeHoldings
from curve_storage.model import snapshot_space
from curve_storage.objectstore.api import VOLUME_LABEL
from curve_storage.proto import mds_pb2 as pb
from curve_storage.rpc import holder_messages
from curve_storage.telemetry.claims import CLAIM_LABEL
from curve_storage.units import CHUNK_SIZE, SEGMENT_SIZE, in_whole_chunks


def volume(term: LeaderTerm, entry: EntryRecord, path: str = "") -> pb.Volume:
    context = term.context
    origin = entry.origin
    return pb.Volume(
        id=entry.id,
        path=path or context.tables.path(entry) or "/",
        owner=entry.owner,
        size=entry.size,
        status=cast("pb.VolumeStatus.ValueType", entry.status),
        epoch=0 if entry.directory else entry.epoch,
        generation=entry.generation,
        holder=holder_messages.encode(entry.holder),
        directory=entry.directory,
        created_ms=entry.created_ms,
        segment_size=0 if entry.directory else SEGMENT_SIZE,
        chunk_size=0 if entry.directory else CHUNK_SIZE,
        pool=entry.pool,
        allocated=min(context.tables.allocated(entry.id), entry.size),
        space=_volume_space(term, entry),
        labels=entry.labels,
        properties=entry.properties.to_parameters(),
        throttle=pb.Throttle(iops=entry.iops, bytes_per_second=entry.bytes_per_second),
        original_path=entry.original_path if entry.parent == TRASH_ID else "",
        deleted_ms=entry.deleted_ms,
        read_only_attach=entry.read_only_attach,
        open_sessions=len(term.sessions.live_sessions(entry.id)),
        sn=entry.sn,
        rescued_ms=entry.rescued_ms,
        rescued_epoch=entry.rescued_epoch,
        snapshots=context.tables.count_snapshots(entry.id),
        origin=pb.Origin(volume_id=origin.volume, sn=origin.sn, name=origin.name) if origin else None,
        dependent=bool(entry.sources),
        flattening=entry.flattening,
        flatten_percent=term.flattening.get_percent(entry.id),
        restore=_volume_restore(term, entry),
        encrypted=entry.data_key is not None,
        master_key=entry.data_key.master if entry.data_key else "",
        is_key_missing=entry.data_key is not None and not context.master_keys.wrapper.find_master(entry.data_key),
        has_lost_data=has_lost_data(context.tables, entry.id),
        shared=[
            pb.SharedAttachment(
                node=node,
                epoch=each.epoch,
                sharing=pb.SHARING_EXPLICIT if each.explicit else pb.SHARING_AUTOMATIC,
                read_only=each.read_only,
                by=each.by,
                opened=each.opened,
            )
            for node, each in sorted(entry.shared.items())
        ],
    )


def _volume_restore(term: LeaderTerm, entry: EntryRecord) -> pb.VolumeRestore | None:
    source = term.instant_restores.find_source(entry)
    if source is None or (restore := source.pending_restore) is None:
        return None
    progress = term.instant_restores.get_progress(source.id)
    return pb.VolumeRestore(
        task=restore.task, backup=restore.backup, percent=progress.percent, problem=progress.problem
    )


def _volume_space(term: LeaderTerm, entry: EntryRecord) -> pb.VolumeSpace | None:
    """Return a volume's disk usage, or None if it has not been measured yet."""
    usage = term.space.ledger.usage(entry.id)
    account = term.space.ledger.account(entry.id)
    # A volume without segments stores nothing, and so needs no measurement.
    if account is None or (usage is None and term.context.tables.allocated(entry.id)):
        return None
    return pb.VolumeSpace(
        allocated=usage.allocated if usage else 0,
        held=account.held,
        held_limit=snapshot_space.limit_of(in_whole_chunks(entry.size), entry.labels),
        charged=account.charged,
        measured=True,
    )


def key_uses(context: MdsContext) -> pb.KeyUses:
    """Count the volumes, snapshots and file systems that need each master key of the keyring.

    An administrator removes keys that are reported as unused, so `doubt` says why the counts may be too low.

    A master key *wraps* (encrypts) the data key of a volume or file system. One data key can need two master keys: the
    present one, and the previous one, with which a restore of the metadata could bring it back. A key is `missing` if
    the keyring lacks it, and `accepted_key` is the fingerprint of the one that etcd records as active.
    """
    keys = context.master_keys
    tables = context.tables
    uses = {name: pb.KeyUse(key=name, active=name == keys.wrapper.active) for name in keys.wrapper.names}
    for entry, wrapped in encrypted_volumes(tables):
        for name in keys.needed_by(wrapped):
            use = uses.setdefault(name, pb.KeyUse(key=name))
            use.volumes += entry.parent != TRASH_ID
            use.deleted_volumes += entry.parent == TRASH_ID
            use.snapshots += tables.count_snapshots(entry.id)
        if not keys.wrapper.find_master(wrapped):
            uses[wrapped.master].missing = True
    for _, wrapped in encrypted_filesystems(tables):
        for name in keys.needed_by(wrapped):
            uses.setdefault(name, pb.KeyUse(key=name)).filesystems += 1
        if not keys.wrapper.find_master(wrapped):
            uses[wrapped.master].missing = True
    reply = pb.KeyUses(keys=[uses[name] for name in sorted(uses)], accepted_key=keys.accepted_key(tables))
    if not tables.pools:
        reply.doubt = "the MDS has no pool: either the cluster is new, or etcd has lost the volumes that need keys"
    elif any(each.lacks_key for each in tables.findings.values()):
        reply.doubt = "a restore has found a file system whose key is unknown. See `curve metadata status`"
    elif problem := keys.check_keyring(tables):
        reply.doubt = str(problem)
    return reply


async def listing(term: LeaderTerm, entries: list[EntryRecord]) -> pb.ListDirectoryReply:
    """Build the ListDirectory reply for these volumes and directories, pausing so that other calls are served."""
    reply = pb.ListDirectoryReply()
    # The paths are determined first, because a directory may be renamed or removed in the meantime.
    async for batch in batches([(entry, term.context.tables.path(entry)) for entry in entries], 50):
        reply.entries.extend(volume(term, entry, path) for entry, path in batch)
    return reply


def segment(record: SegmentRecord) -> pb.Segment:
    return pb.Segment(
        volume_id=record.volume,
        offset=record.index * SEGMENT_SIZE,
        pool_id=record.pool,
        chunk_size=CHUNK_SIZE,
        chunks=[pb.Chunk(id=chunk, copyset_id=copyset) for chunk, copyset in record.chunks()],
    )


def chunkserver(context: MdsContext, processes: Sequence[ChunkServerRecord]) -> pb.ChunkServer:
    """Describe a disk, given the records of its processes."""
    record = processes[0]
    reports = [state for each in processes if (state := context.monitor.servers.get(each.id))]
    capacity, used = context.disk_usage(processes)
    condition = find_condition(context.monitor, processes, context.clock.monotonic())
    return pb.ChunkServer(
        id=record.disk_id,
        uuid=record.uuid,
        address=record.address,
        server=record.server,
        zone=record.zone,
        pool=record.pool,
        online=cast("pb.OnlineState.ValueType", condition.online.value),
        disk=cast("pb.DiskState.ValueType", condition.state.value),
        admin=cast("pb.AdminState.ValueType", record.admin),
        capacity=capacity,
        used=used if all(context.is_usage_known(each.id) for each in processes) else None,
        copysets=sum(len(context.tables.copysets_of.get(each.id, ())) for each in processes),
        leaders=sum(len(each.leads) for each in reports),
        version=record.version,
        last_heartbeat_ms=int(condition.last_seen_wall * 1000),
        format_percent=condition.format_percent,
        disk_path=record.disk_path,
        kind=cast("pb.PoolKind.ValueType", record.kind),
        level=record.level,
        scatter_width=context.tables.disk_scatter_width(record.disk_id),
        process_ids=[each.id for each in processes],
        lost=record.lost,
    )


def pool(term: LeaderTerm, record: PoolRecord) -> pb.Pool:
    return _pool(term, record, _count_unhealthy(term.context)[record.id])


def pools(term: LeaderTerm) -> list[pb.Pool]:
    context = term.context
    unhealthy = _count_unhealthy(context)
    described = [_pool(term, record, unhealthy[record.id]) for record in context.tables.pools.values()]
    volumes = [entry for entry in context.tables.entries.values() if not entry.directory]
    total = Tally(entry.pool for entry in volumes)
    attached = Tally(entry.pool for entry in volumes if (entry.holder or entry.shared) and not entry.deleted_ms)
    for each in described:
        each.volumes = total[each.name]
        each.volumes_attached = attached[each.name]
    return described


def _count_unhealthy(context: MdsContext) -> Tally[int]:
    """Return the number of unhealthy copysets in each pool."""
    now = context.clock.monotonic()
    found: Tally[int] = Tally()
    for key in find_suspect_copysets(context.tables, context.monitor, now):
        record = context.tables.copysets[key]
        if not context.monitor.is_healthy(record, now, context.tables.pools[record.pool].replicas):
            found[record.pool] += 1
    return found


def _pool(term: LeaderTerm, record: PoolRecord, unhealthy: int) -> pb.Pool:
    context = term.context
    copysets = len(context.tables.pool_copysets.get(record.id, ()))
    disks = set(map(context.tables.disk_of, context.members_of_pool(record)))
    described = pb.Pool(
        id=record.id,
        name=record.name,
        replicas=record.replicas,
        copysets=copysets,
        scatter_width=min(map(context.tables.disk_scatter_width, disks), default=0),
        capacity=term.space.pool_capacity(record),
        allocated=context.tables.allocated_in(record.id),
        used=term.space.pool_used(record),
        copysets_healthy=copysets - unhealthy,
        copysets_crowded=sum(pool == record.id for pool, _ in context.tables.zone_violations),
        kind=cast("pb.PoolKind.ValueType", record.kind),
    )
    if record.kind == BLOCK and term.pools.is_open(record):
        config = context.config
        # `left` is what can still be provisioned to volumes. `offline` is the capacity that is missing because disks
        # are offline, and `left_with_offline` is what `left` will be when those disks are back.
        left = term.space.unprovisioned_bytes(record.name)
        # A volume is charged for whole chunks.
        largest = min(left - left % CHUNK_SIZE, config.max_volume_size)
        largest = largest // config.volume_granularity * config.volume_granularity
        described.left = left
        described.largest_volume = largest if largest >= config.min_volume_size else 0
        described.offline = max(0, term.space.installed_capacity(record.name) - described.capacity)
        described.left_with_offline = term.space.unprovisioned_bytes(record.name, with_offline=True)
    return described


async def copysets(context: MdsContext, keys: list[CopysetKey], *, only_unhealthy: bool = False) -> pb.GetCopysetsReply:
    """Build the GetCopysets reply, omitting copysets that do not exist and pausing so that other calls are served."""
    reply = pb.GetCopysetsReply()
    records = context.tables.copysets
    async for batch in batches(keys, 50):
        described = (copyset(context, records[key]) for key in batch if key in records)
        reply.copysets.extend(each for each in described if not (only_unhealthy and each.healthy))
    return reply


def copyset(context: MdsContext, record: CopysetRecord) -> pb.Copyset:
    now = context.clock.monotonic()
    key = (record.pool, record.id)
    report = context.monitor.leaders.get(key)
    return pb.Copyset(
        pool_id=record.pool,
        copyset_id=record.id,
        epoch=record.epoch,
        members=[pb.CopysetMember(chunkserver_id=m, address=context.tables.address_of(m)) for m in record.members],
        leader=context.monitor.leader(key, now),
        healthy=context.monitor.is_healthy(record, now, context.tables.pools[record.pool].replicas),
        learners=report.learners if report else (),
    )


def mark_near_members(reply: pb.GetCopysetsReply, tables: Tables, *, node: str, zone: str) -> None:
    """Mark the members that are on a client's node or in its zone.

    The zones of the node's own daemons take precedence over `zone`, because the cluster's specification can override
    the label of a node. The zone of a local pool's disk is only the name of its node.
    """
    active = (each for each in tables.chunkservers.values() if each.admin != RETIRED and not each.is_local)
    zones = {each.zone for each in active if each.machine == node} or {zone}
    for described in reply.copysets:
        for member in described.members:
            if record := tables.chunkservers.get(member.chunkserver_id):
                member.same_node = record.machine == node
                member.same_zone = record.zone in zones


def name_members_by_disk(reply: pb.GetCopysetsReply, tables: Tables) -> None:
    """Replace the IDs of chunkserver processes with those of their disks, which administrators know."""
    # If no disk has a second process, the IDs of processes and disks are the same.
    if not tables.further_processes:
        return
    for described in reply.copysets:
        described.leader = tables.disk_of(described.leader)
        described.learners[:] = [tables.disk_of(each) for each in described.learners]
        for member in described.members:
            member.chunkserver_id = tables.disk_of(member.chunkserver_id)


def servers(context: MdsContext) -> list[pb.ServerInfo]:
    """Summarize the chunkservers and metaservers that are not retired, by machine and zone."""
    now = context.clock.monotonic()
    found: dict[tuple[str, str], pb.ServerInfo] = {}
    for processes in context.tables.disks():
        record = processes[0]
        if record.admin == RETIRED:
            continue
        info = found.setdefault((record.server, record.zone), pb.ServerInfo(name=record.server, zone=record.zone))
        if record.pool not in info.pools:
            info.pools.append(record.pool)
        is_online = find_condition(context.monitor, processes, now).online is OnlineState.ONLINE
        if record.kind == BLOCK:
            info.chunkservers += 1
            info.online += is_online
        else:
            info.metaservers += 1
            info.metaservers_online += is_online
    return [found[key] for key in sorted(found)]


def io_rates(context: MdsContext, chunkservers: Iterable[int]) -> pb.IoRates:
    """Add up the I/O rates in the latest heartbeats of these chunkservers."""
    beats = [state.beat for each in chunkservers if (state := context.monitor.servers.get(each)) is not None]
    return pb.IoRates(
        read_iops=sum(each.read_iops for each in beats),
        write_iops=sum(each.write_iops for each in beats),
        read_bytes_per_second=sum(each.read_bps for each in beats),
        write_bytes_per_second=sum(each.write_bps for each in beats),
    )


def feature_level(context: MdsContext, levels: FeatureLevelManager) -> pb.FeatureLevel:
    # `prospect` is None unless this MDS supports a higher level. `prospect.behind` names the daemons that do not.
    prospect = levels.pending_level()
    return pb.FeatureLevel(
        level=context.tables.level,
        next=prospect.next if prospect is not None else 0,
        note=levels.note(),
        is_blocked=prospect is not None and bool(prospect.behind),
    )


def beat(request: pb.HeartbeatRequest) -> ServerReport:
    """Extract the chunkserver's own status from a heartbeat.

    A disk state that only a newer chunkserver knows is treated as normal; `disk_message` still describes it.
    """
    return ServerReport(
        disk=_DISKS.get(request.disk, DiskState.NORMAL),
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
        read_iops=request.read_iops,
        write_iops=request.write_iops,
        read_bps=request.read_bps,
        write_bps=request.write_bps,
        damaged_volumes=tuple(request.damaged_volumes),
        lost=frozenset(request.lost),
    )


_DISKS = {disk.value: disk for disk in DiskState}
_CHANGES = {change.value: change for change in ChangeState}


def replicas(request: pb.HeartbeatRequest, tables: Tables) -> list[tuple[CopysetKey, ReplicaReport]]:
    """Extract the status of each replica from a chunkserver's heartbeat.

    A voter list that equals the one in the copyset's record reuses the record's tuple to save memory, because there may
    be millions of replicas.
    """
    found = []
    for report in request.copysets:
        key = (report.pool_id, report.copyset_id)
        record = tables.copysets.get(key)
        voters = tuple(report.voters)
        replica = ReplicaReport(
            leader=report.leader,
            term=report.term,
            epoch=report.epoch,
            voters=record.members if record is not None and record.members == voters else voters,
            learners=tuple(report.learners),
            # An unknown state comes from a newer version. Assume that a change is still running.
            change=_CHANGES.get(report.change, ChangeState.RUNNING),
            change_error=report.change_error,
            corrupt=report.corrupt,
            unreached=tuple(report.unreached),
            halted=(report.halted, report.halted_ms) if report.halted else None,
            behind=tuple(report.behind),
            size=report.size if report.HasField("size") else None,
            change_progress=report.change_progress,
            outgoing=tuple(report.outgoing),
            applied=report.applied,
            last_term=report.last_term,
            last_index=report.last_index,
        )
        found.append((key, replica))
    return found


def mark(message: pb.MetadataMark) -> MetadataMark:
    """Convert the mark by which a chunkserver shows the newest state of the metadata that it has seen."""
    bitmaps = message.chunkservers, message.pools, message.retired, message.deleted_pools
    shapes = tuple(PoolShape(each.id, each.replicas, each.zones, each.copysets) for each in message.shapes)
    return MetadataMark(message.cluster_id, message.term, message.stamp, *bitmaps, shapes)


def heartbeat_reply(result: HeartbeatResult) -> pb.HeartbeatReply:
    mark = result.mark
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
                term=order.term,
                volume_epochs=dict(order.volume_epochs),
                partitions=[
                    pb.RescuedPartition(filesystem=each.filesystem, number=each.number, mounts=each.mounts)
                    for each in order.partitions
                ],
            )
            for order in result.orders
        ],
        addresses=result.addresses,
        want_full=result.want_full,
        retired=result.retired,
        lost=result.lost,
        blocked_volumes=result.reserve.volumes,
        nearly_full_disks=result.reserve.disks,
        quiet_ms=int(1000 * result.quiet),
        now_ms=result.now_ms,
        cluster_level=result.level,
        mark=pb.MetadataMark(
            cluster_id=mark.cluster,
            term=mark.term,
            stamp=mark.stamp,
            chunkservers=mark.chunkservers,
            pools=mark.pools,
            retired=mark.retired,
            deleted_pools=mark.deleted_pools,
            shapes=[pb.PoolShape(**each._asdict()) for each in mark.shapes],
        ),
    )


def volume_names(tables: Tables, volumes: Sequence[EntryRecord], limit: int = 5) -> list[str]:
    """Name the first few volumes for a message. Those of object stores come last, and have only their path."""

    def describe(entry: EntryRecord) -> str:
        if entry.deleted_ms:
            return f"{entry.original_path} (deleted, but `curve snapshot list --all` lists snapshots of it)"
        claim = entry.labels.get(CLAIM_LABEL)
        return f"{tables.path(entry)} (PVC {claim})" if claim else tables.path(entry)

    others = (each for each in volumes if VOLUME_LABEL not in each.labels)
    stores = (each for each in volumes if VOLUME_LABEL in each.labels)
    return [describe(each) for each in islice(chain(others, stores), limit)]


async def nodes(context: MdsContext, holdings: dict[str, NodeHoldings], silent: float) -> pb.ListNodesReply:
    """Build the ListNodes reply: each node with the volumes attached to it and its file system mounts.

    The CSI controller uses the reply to find failed nodes, and pods whose volumes no longer work. A volume that its
    node has opened is of no interest while that node is alive, so it is listed only if the node has not contacted the
    MDS for at least `silent` seconds. An *unclaimed* mount was found by a restore of the metadata, and its node is
    unknown until it contacts the MDS. Other calls are served in between.
    """
    reply = pb.ListNodesReply(cluster_id=context.tables.cluster.cluster_id if context.tables.cluster else "")
    # Nothing may be awaited between collecting `holdings` and this. A mount that its node claimed in between would be
    # in neither list, and would look dead.
    unclaimed = [mount for mount in context.tables.mounts.values() if not mount.node]
    reply.unclaimed_mounts.extend(_held_mount(context.tables, mount) for mount in unclaimed)
    async for name, held in cooperatively(sorted(holdings.items()), 20):
        node = reply.nodes.add(name=name, silent_ms=int(held.silent * 1000))
        for entry in held.volumes:
            shared = entry.shared.get(name)
            # Each new epoch resets `generation` to 0, and a writer raises it by opening the volume. If that has not
            # happened, any device that the node has for the volume is from an earlier epoch, and no longer works. A
            # reader does not raise `generation`, so a read-only attachment always counts as opened.
            opened = shared.opened if shared else entry.read_only_attach or entry.generation > 0
            if held.silent >= silent or not opened:
                by = shared.by if shared else entry.attached_by
                node.volumes.add(id=entry.id, epoch=entry.epoch_of(name), opened=opened, by=by, pool=entry.pool)
        node.mounts.extend(_held_mount(context.tables, mount) for mount in held.mounts)
    return reply


def _held_mount(tables: Tables, mount: MountRecord) -> pb.HeldMount:
    # A file system that a restore has discovered has no record until an administrator adopts it.
    record = tables.filesystems.get(mount.filesystem)
    if record is None:
        return pb.HeldMount(id=mount.id, path=mount.path)
    return pb.HeldMount(id=mount.id, filesystem=record.name, path=mount.path, rescued_ms=record.rescued_ms)
