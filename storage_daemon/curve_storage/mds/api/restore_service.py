"""The gRPC service for instant restores. It translates requests to `mds.volumes.instant_restores`.

Such a volume is usable while the snapshotclone service copies its data from a backup. That service calls `Begin`
to create the volume, `Open` for the location of a segment and a token to fill it, and `Report` to record its progress
and finally the end of the restore. A client that reads a block which has not arrived yet calls `Fetch`, which the MDS
authorizes and forwards to the service.

This is unrelated to a restore of the metadata. The volume's `pending_restore` names the task that fills it, and has a
bitmap of the segments in which the backup has data.

`term` holds the services of this MDS while it is the leader. The calls about an existing volume get it from
`_term_for_client`, which raises a retryable error if etcd has lost its data. NotFound would make their callers conclude
that the volume was deleted.
"""

from typing import Any

from curve_storage.coordination.election import SNAPSHOTCLONE_ELECTION, read_candidates
from curve_storage.coordination.etcd import EtcdClient
from curve_storage.errors import Corruption, CurveError, OutOfRange
from curve_storage.mds.api import convert
from curve_storage.mds.api.authorization import check_server
from curve_storage.mds.api.base import Context, Leadership, Service, calling_node, record_facts, time_left
from curve_storage.mds.state.records import PendingRestore
from curve_storage.mds.volumes import chunk_ids
from curve_storage.mds.volumes.attachment import check_node
from curve_storage.model import volume_properties
from curve_storage.proto import backups_pb2 as pb
from curve_storage.proto import backups_pb2_grpc, mds_pb2
from curve_storage.rpc.mds_client import MdsClient
from curve_storage.startup.config import TlsFiles
from curve_storage.units import CHUNK_SIZE, CHUNKS_PER_SEGMENT, MiB
from curve_storage.wire.token import RESTORE, scope

_FETCH = "/curve.backups.v1.Backups/Fetch"
_FETCH_TIMEOUT = 5.0
_MAX_FETCH_BYTES = 4 * MiB


class RestoresService(Service, backups_pb2_grpc.RestoresServicer):
    """Implements `Restores` of backups.proto, for volumes that are usable while they are restored from a backup."""

    def __init__(self, leadership: Leadership, etcd: EtcdClient, own_address: str, tls: TlsFiles | None) -> None:
        super().__init__(leadership)
        self._etcd = etcd
        # Only `call_instance` is used, which keeps a connection to any address and follows renewed certificates.
        self._client = MdsClient([own_address], tls=tls)
        self._active = ""
        """The address of the active snapshotclone instance, or "" if it must be looked up."""

    async def close(self) -> None:
        await self._client.close()

    async def Begin(self, request: pb.BeginRestoreRequest, context: Context[Any, Any]) -> mds_pb2.VolumeReply:
        term = await self._confirmed_term(context)
        volume = request.volume
        # The volume of a repeated request may have been renamed, expanded or deleted since.
        if (earlier := term.instant_restores.find_by_task(request.task)) is not None:
            entry = earlier
        else:
            creation = term.namespace.create_volume(
                volume.path,
                volume.size,
                owner=volume.owner,
                pool=volume.pool,
                labels=dict(volume.labels),
                iops=volume.throttle.iops,
                bytes_per_second=volume.throttle.bytes_per_second,
                create_parents=True,
                restore=PendingRestore(request.task, request.backup, request.segments),
                encrypted=volume.encrypted,
                properties=volume_properties.parse(volume.properties),
            )
            entry = await term.run(creation)
        # Copy the volume's records to the chunkservers before replying, so that it survives a loss of etcd. A repeated
        # request does this too, because the first one may have failed here.
        await record_facts(term, [entry.id], context)
        return mds_pb2.VolumeReply(volume=convert.volume(term, entry))

    async def List(self, request: mds_pb2.Empty, context: Context[Any, Any]) -> mds_pb2.ListDirectoryReply:
        term = await self._confirmed_term(context)
        return await convert.listing(term, term.instant_restores.select())

    async def Open(self, request: pb.OpenRestoreRequest, context: Context[Any, Any]) -> pb.OpenRestoreReply:
        term = await self._term_for_client(context)
        segment = await term.run(
            term.instant_restores.segment_to_fill(request.volume_id, request.offset, time_left(context))
        )
        expires = term.context.clock.wall() + term.context.config.token_ttl
        # This token permits only filling the blocks that are not restored yet. It needs no attachment, and so no epoch.
        token = term.context.signer.sign(scope(RESTORE, request.volume_id), epoch=0, rights="rw", expires=expires)
        key = term.context.data_key_of(term.instant_restores.find(request.volume_id)) if request.with_key else b""
        return pb.OpenRestoreReply(segment=convert.segment(segment), token=token, data_key=key)

    async def Report(self, request: pb.RestoreReport, context: Context[Any, Any]) -> pb.RestoreReportReply:
        term = await self._term_for_client(context)
        # `rescued_epoch` changes when a copyset of the volume continues from a minority of its replicas, which can lose
        # restored blocks. `report` ignores `finished` if the value has changed since the service began to copy.
        entry = await term.run(
            term.instant_restores.report(
                request.volume_id,
                request.percent,
                request.problem,
                finished=request.finished,
                rescued_epoch=request.rescued_epoch,
            )
        )
        restore = entry.pending_restore
        return pb.RestoreReportReply(
            finished=restore is None, segments=restore.segments if restore else b"", rescued_epoch=entry.rescued_epoch
        )

    async def Fetch(self, request: pb.FetchRequest, context: Context[Any, Any]) -> pb.FetchReply:
        term = await self._term_for_client(context)
        # The snapshot of a deleted volume can still be read.
        entry = term.instant_restores.find(request.volume_id)
        index = chunk_ids.index_of(request.chunk)
        # A node may fetch only for a volume that is attached to it, and a storage daemon only for an object server's.
        check_node(entry, calling_node())
        check_server(entry)
        # `source` is the volume that is being restored: this one or, for a clone, the one that it reads from.
        # There is nothing to fetch if the restore has finished, or if the backup has no data in this segment.
        restore = source.pending_restore if (source := term.instant_restores.find_source(entry)) else None
        if restore is None or not restore.covers(index):
            return pb.FetchReply()
        if not 0 < request.length <= min(_MAX_FETCH_BYTES, CHUNK_SIZE - request.offset):
            raise OutOfRange(
                f"cannot fetch {request.length} bytes at offset {request.offset} of a chunk from the backup: "
                "the range is empty, too long or extends beyond the chunk"
            )
        # The service needs the chunk's position in the volume instead of its ID. The ID encodes both the `index` of the
        # chunk's segment and, in its lowest digits, the position within that segment.
        request.chunk = index * CHUNKS_PER_SEGMENT + request.chunk % CHUNKS_PER_SEGMENT
        request.task = restore.task
        try:
            return await self._forward(request, min(_FETCH_TIMEOUT, time_left(context)))
        except Corruption:
            raise
        # Passed on as an error, NotLeader or Unavailable would make the client look for another MDS.
        except CurveError as error:
            self._active = ""
            return pb.FetchReply(waiting_for=f"the snapshotclone service does not answer: {error.what}")

    async def _forward(self, request: pb.FetchRequest, timeout: float) -> pb.FetchReply:
        if not self._active:
            if not (candidates := await read_candidates(self._etcd, SNAPSHOTCLONE_ELECTION)):
                return pb.FetchReply(waiting_for="the snapshotclone service is not running")
            self._active = candidates[0].value
        reply = await self._client.call_instance(self._active, _FETCH, request.SerializeToString(), timeout)
        return pb.FetchReply.FromString(reply)
