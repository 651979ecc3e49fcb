"""The gRPC services for the cluster itself: topology, heartbeats, scheduling and administration.

A chunkserver stores block data on one disk, and a metaserver stores file system metadata. Both register and report
through the same calls. A copyset is a Raft group of them, whose key is its pool's ID and its own.

A *term* is the period during which this instance leads the MDS, and `term` holds the services that exist for that
period. etcd may be outdated when a term begins, for example if it was restored from a backup. Each disk therefore
reports a *mark*, the newest state of the metadata that it has seen. The metadata is *confirmed* once the marks show
that it is current. A call gets its term in one of three ways:

- `_leadership.term()` does not wait for that. It serves calls that only show the state, and those that the
  confirmation itself depends on, such as heartbeats.
- `_confirmed_term` and `_run` wait, so that no change is based on outdated metadata.
- `_term_for_client` also fails with a retryable error if etcd is empty, so that nodes wait for a restore.

A *restore* here is one of the metadata. In the replies, an *operator* is a scheduler's running operation on a copyset,
and has nothing to do with the Kubernetes operator. A volume is *broken* if its node reports that its I/O fails until it
is mounted again. The CSI controller reads those reports.
"""

from dataclasses import asdict
from typing import Any

import grpc.aio

from curve_storage import __version__
from curve_storage.mds import health
from curve_storage.mds.api import convert, rescue_preview
from curve_storage.mds.api.base import Context, Leadership, Service, calling_node, record_facts, time_left
from curve_storage.mds.api.placement import describe_placement
from curve_storage.mds.api.volume_service import NamespaceService
from curve_storage.mds.health_checks.local_pools import check_unused_local_disks
from curve_storage.mds.leader_term import LeaderTerm
from curve_storage.mds.scheduler_loop import NAMES
from curve_storage.mds.topology.registry import Registration
from curve_storage.model.pool_names import is_local_pool
from curve_storage.proto import mds_pb2 as pb
from curve_storage.proto import mds_pb2_grpc as rpc


class TopologyService(Service, rpc.TopologyServicer):
    """Implements the `Topology` service of mds.proto: chunkservers, pools and copysets."""

    async def RegisterChunkServer(
        self, request: pb.RegisterChunkServerRequest, context: Context[Any, Any]
    ) -> pb.RegisterChunkServerReply:
        registration = Registration(
            uuid=request.uuid,
            secret=request.secret,
            address=request.address,
            server=request.server,
            zone=request.zone,
            pool=request.pool,
            disk_type=request.disk_type,
            disk_path=request.disk_path,
            capacity=request.capacity,
            version=request.version,
            level=request.level,
            mark=convert.mark(request.mark),
            kind=request.kind,
            kept_ms=request.kept_ms,
            id=request.chunkserver_id,
            process=request.process or 1,
            first_process_id=request.first_process_id,
            first_process_secret=request.first_process_secret,
            name=request.name,
        )
        term = self._leadership.term()
        # A disk with a secret has registered before, and brings its ID. A restore needs such disks, even those that the
        # backup lacks, and the metadata cannot be confirmed until the restore has ended.
        is_returning = registration.secret and term.restore.running
        # Issue a new ID only from confirmed metadata, because outdated metadata could reuse the ID of another
        # chunkserver.
        if not (term.topology.is_registered(registration.uuid) or is_returning):
            await term.version_guard.wait_confirmed(time_left(context))
        record = await term.run(term.topology.register(registration))
        if record.lost:
            return pb.RegisterChunkServerReply(chunkserver_id=record.id, lost=True)
        cluster = term.context.tables.cluster
        return pb.RegisterChunkServerReply(
            chunkserver_id=record.id, secret=record.secret, cluster_id=cluster.cluster_id if cluster else ""
        )

    async def CreatePool(self, request: pb.CreatePoolRequest, context: Context[Any, Any]) -> pb.PoolReply:
        term = await self._confirmed_term(context)
        is_first = not term.context.tables.pools
        pool = await term.run(
            term.pool_creation.create_pool(
                request.name,
                replicas=request.replicas,
                copysets=request.copysets,
                scatter_width=request.scatter_width,
                zones=request.zones,
                kind=request.kind,
            )
        )
        # A new cluster has no data that a rollback to an older release would need, so it can use all features at once.
        if is_first:
            await term.run(term.feature_levels.raise_for_first_pool())
        await term.pool_creation.wait_until_available(pool, min(term.context.config.pool_wait, time_left(context)))
        return pb.PoolReply(pool=convert.pool(term, pool))

    async def DeletePool(self, request: pb.DeletePoolRequest, context: Context[Any, Any]) -> pb.Empty:
        term = await self._confirmed_term(context)
        await term.run(term.pool_deletion.delete_pool(request.name))
        return pb.Empty()

    async def AcceptLoss(self, request: pb.VolumeRef, context: Context[Any, Any]) -> pb.Empty:
        term = await self._confirmed_term(context)
        # A deleted volume, whose snapshots may lack data, has only its ID.
        volume = request.id or term.namespace.find_volume(request.path, 0).id
        await term.run(term.loss_acceptance.accept(volume, time_left(context)))
        await record_facts(term, [volume], context)
        return pb.Empty()

    async def Rescue(self, request: pb.RescueRequest, context: Context[Any, Any]) -> pb.RescueReply:
        # Do not wait for the confirmation of the metadata. It, or a restore, may be waiting for the lost disks.
        term = self._leadership.term()
        named = await term.rescue.select_disks(request.disks)
        reply = await rescue_preview.describe_rescue(term.context, named)
        if not request.dry_run:
            await term.run(term.rescue.declare_lost(named))
        return reply

    async def AcceptRescue(self, request: pb.Empty, context: Context[Any, Any]) -> pb.AcceptRescueReply:
        volumes, filesystems = await self._run(context, lambda term: term.rescue.accept())
        return pb.AcceptRescueReply(volumes=volumes, filesystems=filesystems)

    async def ListPools(self, request: pb.Empty, context: Context[Any, Any]) -> pb.ListPoolsReply:
        return pb.ListPoolsReply(pools=convert.pools(self._leadership.term()))

    async def ListServers(self, request: pb.Empty, context: Context[Any, Any]) -> pb.ListServersReply:
        return pb.ListServersReply(servers=convert.servers(self._leadership.term().context))

    async def ListChunkServers(
        self, request: pb.ListChunkServersRequest, context: Context[Any, Any]
    ) -> pb.ListChunkServersReply:
        mds_context = self._leadership.term().context
        wanted = request.pool
        return pb.ListChunkServersReply(
            chunkservers=[
                convert.chunkserver(mds_context, processes)
                for processes in mds_context.tables.disks()
                if not wanted or processes[0].pool == wanted
            ]
        )

    async def SetChunkServerState(self, request: pb.SetChunkServerStateRequest, context: Context[Any, Any]) -> pb.Empty:
        # Do not wait until the chunkservers have confirmed that the metadata is up to date: retiring lost chunkservers
        # may be what makes that confirmation possible.
        term = self._leadership.term()
        # During a restore, the chunkserver may hold more copysets than the restored metadata shows.
        if term.restore.running:
            raise term.version_guard.restore_in_progress_error()
        await term.run(
            term.admin_states.set_state(
                request.chunkserver_id, request.admin, require_destination=request.require_destination
            )
        )
        return pb.Empty()

    async def GetCopysets(self, request: pb.GetCopysetsRequest, context: Context[Any, Any]) -> pb.GetCopysetsReply:
        mds_context = self._leadership.term().context
        if request.copyset_ids:
            keys = [
                (request.pool_id, i) for i in request.copyset_ids if (request.pool_id, i) in mds_context.tables.copysets
            ]
        else:
            keys = sorted(key for key in mds_context.tables.copysets if key[0] == request.pool_id)
        reply = await convert.copysets(mds_context, keys)
        lost = mds_context.tables.lost_copysets
        reply.lost_ids.extend(each for each in request.copyset_ids if (request.pool_id, each) in lost)
        if request.node:
            convert.mark_near_members(reply, mds_context.tables, node=request.node, zone=request.zone)
        return reply

    async def ListCopysets(self, request: pb.ListCopysetsRequest, context: Context[Any, Any]) -> pb.GetCopysetsReply:
        mds_context = self._leadership.term().context
        tables = mds_context.tables
        keys = tables.copysets_on_disk(request.chunkserver_id) if request.chunkserver_id else tables.copysets
        wanted = sorted(key for key in keys if request.pool_id in (0, key[0]))
        reply = await convert.copysets(mds_context, wanted, only_unhealthy=request.only_unhealthy)
        convert.name_members_by_disk(reply, tables)
        return reply

    async def GetPlacement(self, request: pb.Empty, context: Context[Any, Any]) -> pb.PlacementReply:
        term = self._leadership.term()
        return await describe_placement(term.context, term.meter.volumes_at_risk)


async def handle_heartbeat(term: LeaderTerm, request: pb.HeartbeatRequest) -> pb.HeartbeatReply:
    """Process a heartbeat request and return its protobuf reply."""
    result = await term.run(
        term.heartbeats.report(
            request.chunkserver_id,
            request.secret,
            address=request.address,
            full=request.full,
            beat=convert.beat(request),
            replicas=convert.replicas(request, term.context.tables),
            mark=convert.mark(request.mark),
        )
    )
    return convert.heartbeat_reply(result)


class HeartbeatService(Service, rpc.HeartbeatServicer):
    """Implements the `Heartbeat` service of mds.proto, to which chunkservers and metaservers report their state."""

    async def Report(self, request: pb.HeartbeatRequest, context: Context[Any, Any]) -> pb.HeartbeatReply:
        return await handle_heartbeat(self._leadership.term(), request)


class ScheduleService(Service, rpc.ScheduleServicer):
    """Implements the `Schedule` service of mds.proto, which shows and controls the schedulers."""

    async def GetStatus(self, request: pb.Empty, context: Context[Any, Any]) -> pb.ScheduleStatusReply:
        term = self._leadership.term()
        return pb.ScheduleStatusReply(
            schedulers=[pb.SchedulerStatus(name=name, enabled=term.scheduler_loop.enabled(name)) for name in NAMES],
            operators=[
                pb.OperatorInfo(
                    pool_id=key[0],
                    copyset_id=key[1],
                    scheduler=operation.step.scheduler,
                    step=str(operation.step),
                    started_ms=int(operation.started_wall * 1000),
                )
                for key, operation in sorted(term.context.operations.running.items())
            ],
        )

    async def SetScheduler(self, request: pb.SetSchedulerRequest, context: Context[Any, Any]) -> pb.Empty:
        await self._run(context, lambda term: term.scheduler_loop.set_enabled(request.name, request.enabled))
        return pb.Empty()

    async def RapidLeader(self, request: pb.RapidLeaderRequest, context: Context[Any, Any]) -> pb.Empty:
        # Balance the pool's Raft leaders now, without the usual limit on concurrent transfers.
        self._leadership.term().scheduler_loop.rapid_leader(request.pool_id)
        return pb.Empty()


class AdminService(Service, rpc.AdminServicer):
    """Implements the `Admin` service of mds.proto: health, node fencing and feature level."""

    async def GetStatus(self, request: pb.Empty, context: Context[Any, Any]) -> pb.StatusReply:
        term = self._leadership.term()
        mds_context = term.context
        members = await self._leadership.members()
        leader = self._leadership.leader()[1]
        survey = await term.surveyor.take()
        reasons = term.health.evaluate(survey)
        counts = term.health.count_copysets(survey)
        chunkservers = [convert.chunkserver(mds_context, processes) for processes in mds_context.tables.disks()]
        in_use = [c for c in chunkservers if c.admin != pb.ADMIN_STATE_RETIRED]
        block = [c for c in in_use if c.kind == pb.POOL_KIND_BLOCK]
        meta = [c for c in in_use if c.kind == pb.POOL_KIND_META]
        block_online = [c for c in block if c.online == pb.ONLINE_STATE_ONLINE]
        pools = convert.pools(term)
        volumes = [e for e in mds_context.tables.entries.values() if not e.directory and not e.deleted_ms]
        # The operator refuses to delete a cluster that has volumes, and snapshots need the same protection.
        kept_for_snapshots = [e for e in mds_context.tables.trashed() if mds_context.tables.count_snapshots(e.id) > 0]
        return pb.StatusReply(
            cluster_id=mds_context.tables.cluster.cluster_id if mds_context.tables.cluster else "",
            health=health.overall_health(reasons),
            reasons=[pb.Reason(**asdict(r)) for r in reasons],
            mds=[pb.MdsMember(name=n, address=a, leader=a == leader) for n, a in sorted(members)],
            pools=pools,
            chunkservers=len(block),
            chunkservers_online=len(block_online),
            metaservers=len(meta),
            metaservers_online=sum(1 for c in meta if c.online == pb.ONLINE_STATE_ONLINE),
            copysets=counts.total,
            copysets_healthy=counts.healthy,
            copysets_available=counts.available,
            volumes=len(volumes) + len(kept_for_snapshots),
            volume_names=convert.volume_names(mds_context.tables, [*volumes, *kept_for_snapshots]),
            versions=sorted({c.version for c in in_use if c.version}),
            operators_running=len(mds_context.operations.running),
            volume_bytes=sum(mds_context.tables.live_bytes.values()),
            feature_level=convert.feature_level(mds_context, term.feature_levels),
            mds_version=__version__,
            notices=[
                *(pb.Reason(code="scheduler_disabled", message=m) for m in term.scheduler_loop.describe_disabled()),
                *(pb.Reason(**asdict(r)) for r in check_unused_local_disks(mds_context)),
            ],
            io=convert.io_rates(mds_context, (process for c in block_online for process in c.process_ids)),
        )

    async def ListKeys(self, request: pb.Empty, context: Context[Any, Any]) -> pb.KeyUses:
        term = await self._confirmed_term(context)
        # The caller may remove a master key that is reported as unused. Store which key is active first, so that a
        # later leader with an outdated keyring cannot begin to use the removed one.
        await term.run(term.key_rotation.record_active_key())
        return convert.key_uses(term.context)

    async def ListNodes(self, request: pb.ListNodesRequest, context: Context[Any, Any]) -> pb.ListNodesReply:
        term = await self._term_for_client(context)
        return await convert.nodes(term.context, term.node_liveness.holdings(), request.silent_ms / 1000)

    async def FenceNode(self, request: pb.FenceNodeRequest, context: Context[Any, Any]) -> pb.FenceNodeReply:
        term = await self._term_for_client(context)
        await term.run(
            term.node_liveness.fence(request.node, request.silent_ms / 1000, request.volumes, time_left(context))
        )
        # Fencing has given the volumes new epochs. Copy their records to the chunkservers, so that these survive a loss
        # of etcd. That is impossible for a local volume, whose only disks are on the fenced node.
        entries = filter(None, map(term.context.tables.entries.get, request.volumes))
        await record_facts(term, [each.id for each in entries if not is_local_pool(each.pool)], context)
        # The caller evicts the node's mounts from their file systems itself, with these tokens.
        found = (term.context.tables.mounts.get(mount_id) for mount_id in request.mounts)
        mounts = [each for each in found if each is not None and each.node == request.node]
        return pb.FenceNodeReply(tokens={each.id: term.filesystems.token(each.filesystem, each) for each in mounts})

    async def ReportBrokenVolumes(self, request: pb.BrokenVolumes, context: Context[Any, Any]) -> pb.Empty:
        term = await self._term_for_client(context)
        for each in request.volumes:
            term.broken_volumes.report(each.node, each.volume_id, each.reason, caller=calling_node())
        return pb.Empty()

    async def ListBrokenVolumes(self, request: pb.Empty, context: Context[Any, Any]) -> pb.BrokenVolumes:
        term = await self._term_for_client(context)
        cluster = term.context.tables.cluster
        reply = pb.BrokenVolumes(cluster_id=cluster.cluster_id if cluster else "")
        for node, volume_id, reason in term.broken_volumes.current():
            reply.volumes.add(node=node, volume_id=volume_id, reason=reason)
        return reply

    async def RaiseFeatureLevel(self, request: pb.Empty, context: Context[Any, Any]) -> pb.FeatureLevel:
        term = await self._confirmed_term(context)
        await term.run(term.feature_levels.raise_now())
        return convert.feature_level(term.context, term.feature_levels)


def add_services(server: grpc.aio.Server, leadership: Leadership) -> None:
    """Register all services of mds.proto except `Relay` with a gRPC server."""
    rpc.add_NamespaceServicer_to_server(NamespaceService(leadership), server)
    rpc.add_TopologyServicer_to_server(TopologyService(leadership), server)
    rpc.add_HeartbeatServicer_to_server(HeartbeatService(leadership), server)
    rpc.add_ScheduleServicer_to_server(ScheduleService(leadership), server)
    rpc.add_AdminServicer_to_server(AdminService(leadership), server)
