"""The gRPC service for snapshots and clones. It translates requests to `mds.snapshots`.

`sn` is a snapshot's number within its volume. A *layer* is a file on a chunkserver with the blocks that were written
after a snapshot, and its *birth* is the volume's snapshot number at that time. `record_facts` copies a volume's records
to the chunkservers before the reply, so that an acknowledged change survives a loss of etcd.
`snapshots.delete` attempts that copy itself. A *hidden* snapshot exists only for the clones that share its data.

A *term* holds the services of this MDS while it is the leader. `_confirmed_term` waits until the chunkservers have
confirmed that its metadata is current. `_term_for_client` also fails with a retryable error if etcd seems to be empty,
so that a client does not conclude that its volume was deleted. `term.run` completes a change even if the caller leaves.

Before a snapshot, the node that writes to the volume is asked to *flush* its cache. The MDS does not call nodes, so
volume hosts collect these requests with the long poll `PollFlushes`, and answer with `FinishFlush`.
"""

import math
from typing import Any

from curve_storage.aio.pacing import batches
from curve_storage.errors import InvalidArgument, NotFound
from curve_storage.mds.api import convert
from curve_storage.mds.api.base import Context, Service, calling_node, record_facts, time_left
from curve_storage.mds.leader_term import LeaderTerm
from curve_storage.mds.snapshots.clones import CloneTarget
from curve_storage.mds.state import restore_findings
from curve_storage.mds.state.records import TRASH_ID, EntryRecord, SnapshotRecord
from curve_storage.mds.volumes.attachment import check_repaired
from curve_storage.model.holder import ReplicationHolder, describe_holder
from curve_storage.proto import mds_pb2
from curve_storage.proto import snapshots_pb2 as pb
from curve_storage.proto import snapshots_pb2_grpc as rpc
from curve_storage.rpc import holder_messages
from curve_storage.units import SEGMENT_SIZE
from curve_storage.wire.token import snapshot_scope

SEGMENTS_PER_PAGE = 256
_MAX_POLL_SECONDS = 30.0


def _find(term: LeaderTerm, ref: pb.SnapshotRef) -> SnapshotRecord:
    return term.snapshots.find(ref.volume.path, ref.volume.id, ref.sn, ref.name)


def _source(term: LeaderTerm, ref: pb.SnapshotRef) -> tuple[int, int]:
    """Return the volume ID and the snapshot number, which is 0 if `ref` names no snapshot.

    Numbers are not looked up, so that a repeated request succeeds even if the source has been deleted since.
    """
    if ref.name and not ref.sn:
        snapshot = _find(term, ref)
        return snapshot.volume, snapshot.sn
    return ref.volume.id or term.namespace.find_volume(ref.volume.path, 0).id, ref.sn


def _describe(term: LeaderTerm, snapshot: SnapshotRecord, layers: dict[int, int] | None = None) -> pb.Snapshot:
    """Return the message for a snapshot.

    `layers` has the bytes of the volume's layers, by the snapshot number at their birth. With it, `written_after` is
    the data written between this snapshot and the next one.
    """
    tables = term.context.tables
    entry = tables.entries[snapshot.volume]
    following = min((sn for sn in tables.snapshots.get(entry.id, ()) if sn > snapshot.sn), default=math.inf)
    return pb.Snapshot(
        volume_id=entry.id,
        sn=snapshot.sn,
        name=snapshot.name,
        volume_path=entry.original_path or tables.path(entry),
        pool=entry.pool,
        size=snapshot.size,
        created_ms=snapshot.created_ms,
        group=snapshot.group,
        flushed=snapshot.flushed,
        labels=snapshot.labels,
        hidden=snapshot.hidden,
        predates_rescue=snapshot.sn < entry.rescued_sn,
        predates_acceptance=snapshot.sn < entry.accepted_sn,
        rescued_epoch=entry.rescued_epoch,
        dependants=[tables.path(each) for each in tables.dependants_of(snapshot)],
        volume_deleted=entry.parent == TRASH_ID,
        owner=entry.owner,
        encrypted=entry.data_key is not None,
        properties=entry.properties.to_parameters(),
        written_after=sum(size for birth, size in (layers or {}).items() if snapshot.sn < birth <= following),
    )


async def _volume_reply(term: LeaderTerm, entry: EntryRecord, context: Context[Any, Any]) -> mds_pb2.VolumeReply:
    await record_facts(term, [entry.id], context)
    return mds_pb2.VolumeReply(volume=convert.volume(term, entry))


def _decode_replication(message: mds_pb2.Holder) -> ReplicationHolder | None:
    """Return the replication that a request names as the volume's holder, or None if it names no holder.

    A volume at a standby site is attached to its replication as if that were a node, which makes it the *holder* and
    keeps others from changing the volume. It names itself to take snapshots or roll back. No other holder may do so.
    """
    holder = holder_messages.decode(message)
    if holder is None or isinstance(holder, ReplicationHolder):
        return holder
    raise InvalidArgument(
        f"the request names {describe_holder(holder)} as the holder, but only a replication can be named",
        todo="Leave the holder out, unless the volume is a standby copy",
    )


class SnapshotsService(Service, rpc.SnapshotsServicer):
    """Implements the `Snapshots` service of snapshots.proto, which manages the snapshots and clones of volumes."""

    async def Create(self, request: pb.CreateRequest, context: Context[Any, Any]) -> pb.SnapshotList:
        term = await self._term_for_client(context)
        created = await term.run(
            term.snapshots.create(
                [ref.id or term.namespace.find_volume(ref.path, 0).id for ref in request.volumes],
                request.name,
                group=request.group,
                unique_name=request.unique_name,
                skip_flush=request.skip_flush,
                for_backup=request.for_backup,
                holder=_decode_replication(request.holder),
                labels=dict(request.labels),
                timeout=time_left(context),
            )
        )
        reply = pb.SnapshotList(snapshots=[_describe(term, each) for each in created])
        await record_facts(term, [each.volume for each in created], context)
        return reply

    async def CreateTogether(self, request: pb.CreateTogetherRequest, context: Context[Any, Any]) -> pb.SnapshotList:
        term = await self._term_for_client(context)
        created = await term.run(
            term.snapshots.create_together(
                dict(request.names), dict(request.labels), for_backup=request.for_backup, timeout=time_left(context)
            )
        )
        reply = pb.SnapshotList(snapshots=[_describe(term, each) for each in created])
        await record_facts(term, sorted(request.names), context)
        return reply

    async def CheckReady(self, request: mds_pb2.VolumeRef, context: Context[Any, Any]) -> pb.CheckReadyReply:
        term = await self._term_for_client(context)
        entry = term.namespace.find(request.path, request.id)
        reply = pb.CheckReadyReply(refusal=term.snapshots.find_refusal(entry))
        if version := term.sessions.find_content_version(entry):
            reply.content_version = version.text
            reply.content_age_ms = math.ceil((term.context.clock.monotonic() - version.at) * 1000)
        return reply

    async def Get(self, request: pb.SnapshotRef, context: Context[Any, Any]) -> pb.Snapshot:
        term = await self._term_for_client(context)
        # The snapshot is looked up twice, because it may be deleted during the measurement.
        layers = await term.meter.measure_layers(_find(term, request).volume)
        return _describe(term, _find(term, request), layers)

    async def List(self, request: pb.ListRequest, context: Context[Any, Any]) -> pb.SnapshotList:
        term = await self._confirmed_term(context)
        ref = request.volume
        found = term.snapshots.select(
            sorted(term.namespace.find_with_deleted(ref.path, ref.id)) if ref.path or ref.id else None,
            name=request.name,
            group=request.group,
            include_hidden=request.include_hidden,
        )
        reply = pb.SnapshotList()
        async for batch in batches(found, 100):
            # Other calls run between the batches, and may have deleted a snapshot.
            reply.snapshots.extend(_describe(term, each) for each in batch if term.context.tables.find(each))
        return reply

    async def Delete(self, request: pb.DeleteRequest, context: Context[Any, Any]) -> mds_pb2.Empty:
        term = await self._term_for_client(context)
        found = term.snapshots.select(group=request.group) if request.group else [_find(term, request.snapshot)]
        if not found:
            raise NotFound("no such snapshot group", where=request.group, todo="List the groups: curve snapshot list")
        await term.run(term.snapshots.delete(found, by_replication=request.by_replication))
        return mds_pb2.Empty()

    async def Ungroup(self, request: pb.UngroupRequest, context: Context[Any, Any]) -> mds_pb2.Empty:
        term = await self._term_for_client(context)
        await term.run(term.snapshots.ungroup(_find(term, request.snapshot), request.name, dict(request.labels)))
        return mds_pb2.Empty()

    async def Open(self, request: pb.OpenRequest, context: Context[Any, Any]) -> pb.OpenReply:
        term = await self._term_for_client(context)
        snapshot = _find(term, request.snapshot)
        mds = term.context
        restore_findings.check_nothing_missing(mds.tables, "read the snapshot")
        check_repaired(mds.tables, mds.tables.entries[snapshot.volume])
        segments = mds.tables.segments_at(snapshot.volume, snapshot.sn)
        indices = sorted(index for index in segments if index >= request.offset // SEGMENT_SIZE)
        expires = mds.clock.wall() + mds.config.token_ttl
        return pb.OpenReply(
            snapshot=_describe(term, snapshot),
            # In a token for a snapshot, the epoch field holds the snapshot's number.
            token=mds.signer.sign(snapshot_scope(snapshot.volume), epoch=snapshot.sn, rights="r", expires=expires),
            segments=[
                pb.SnapshotSegment(segment=convert.segment(segments[index]), born=segments[index].born)
                for index in indices[:SEGMENTS_PER_PAGE]
            ],
            next_offset=indices[SEGMENTS_PER_PAGE] * SEGMENT_SIZE if len(indices) > SEGMENTS_PER_PAGE else 0,
            data_key=mds.data_key_of(mds.tables.entries[snapshot.volume]) if request.with_key else b"",
        )

    async def Clone(self, request: pb.CloneRequest, context: Context[Any, Any]) -> mds_pb2.VolumeReply:
        term = await self._term_for_client(context)
        wanted = request.target
        target = CloneTarget(
            path=wanted.path,
            size=wanted.size,
            owner=wanted.owner,
            pool=wanted.pool,
            labels=dict(wanted.labels),
            iops=wanted.throttle.iops,
            bytes_per_second=wanted.throttle.bytes_per_second,
            create_parents=wanted.create_parents,
            encrypted=wanted.encrypted if wanted.HasField("encrypted") else None,
        )
        volume, sn = _source(term, request.source)
        entry = await term.run(term.clones.clone(volume, sn, target, time_left(context)))
        return await _volume_reply(term, entry, context)

    async def Flatten(self, request: mds_pb2.VolumeRef, context: Context[Any, Any]) -> mds_pb2.VolumeReply:
        term = await self._term_for_client(context)
        entry = term.namespace.find_volume(request.path, request.id)
        return await _volume_reply(term, await term.run(term.flattening.start(entry.id)), context)

    async def Rollback(self, request: pb.RollbackRequest, context: Context[Any, Any]) -> mds_pb2.VolumeReply:
        term = await self._term_for_client(context)
        volume, sn = _source(term, request.snapshot)
        holder = _decode_replication(request.holder)
        entry = await term.run(term.rollbacks.rollback(volume, sn, request.request_id, time_left(context), holder))
        return await _volume_reply(term, entry, context)

    async def PollFlushes(self, request: pb.PollFlushesRequest, context: Context[Any, Any]) -> pb.PollFlushesReply:
        timeout = min(time_left(context) / 2, _MAX_POLL_SECONDS)
        found = await self._leadership.term().flushes.poll(request.host, calling_node(), request.seen, timeout)
        return pb.PollFlushesReply(requests=[pb.FlushRequest(id=number, volume_id=found[number]) for number in found])

    async def FinishFlush(self, request: pb.FlushResult, context: Context[Any, Any]) -> mds_pb2.Empty:
        self._leadership.term().flushes.finish(request.id, calling_node(), flushed=request.flushed)
        return mds_pb2.Empty()
