"""The gRPC service for volumes, attachments, sessions and segments. It translates requests to `mds.volumes`.

A volume's *facts* are the copy of its records that some copysets keep, so that they survive a loss of etcd. A change on
which data depends, such as a new size, epoch or writer, is not acknowledged until the facts have it. For other changes
one attempt is made, and a background task catches up if it fails.

A volume is *attached* to a *holder*, which is a node or a component of Curve, and receives a new *epoch* to fence a
previous holder. A client then *opens* it, which starts a *session* and yields a token for the chunkservers. A *shared*
volume is attached to several nodes, and a node *acquires* it to become its only writer. See `volumes.attachment`.

The caller's certificate limits what it may access. A node may use only the volumes that are attached to it, and
`calling_node` returns its name, or "" for any other caller. A server may use only the volumes of object stores.

A `LeaderTerm` has the services of the current leader, and its `run` completes a change even if the caller disconnects.
`_confirmed_term` waits until the metadata is known to be up to date. `_term_for_client` is for clients that already use
a volume: if etcd is empty, it also makes them wait for a restore, instead of telling them that the volume is gone.
"""

from collections.abc import Callable, Coroutine
from contextlib import suppress
from functools import partial
from typing import Any

from curve_storage.errors import InvalidArgument, NotFound
from curve_storage.mds.api import convert
from curve_storage.mds.api.authorization import check_server
from curve_storage.mds.api.base import Context, Service, calling_node, record_facts, time_left
from curve_storage.mds.leader_term import LeaderTerm
from curve_storage.mds.state.records import DELETING, EntryRecord
from curve_storage.mds.volumes.attachment import check_node
from curve_storage.mds.volumes.opening import OpenedVolume
from curve_storage.model import volume_properties
from curve_storage.model.holder import NodeHolder, describe_holder, get_node_name
from curve_storage.proto import mds_pb2 as pb
from curve_storage.proto import mds_pb2_grpc as rpc
from curve_storage.rpc import caller_identity, holder_messages

_MAX_CLIENT_TEXT = 255
"""The length to which a name from a node is truncated, so that a node cannot inflate the facts of its volume."""


def _restrict_server(term: LeaderTerm, path: str, volume: int) -> None:
    """Raise PermissionDenied if a server certificate is used for a volume that is not an object server's.

    A volume that does not exist is not an error here; the handler decides how to treat it.
    """
    if caller_identity.current.get().role is caller_identity.CallerRole.SERVER:
        with suppress(NotFound):
            check_server(term.namespace.find(path, volume))


class NamespaceService(Service, rpc.NamespaceServicer):
    """Implements the `Namespace` service of mds.proto, which creates, lists, attaches and deletes volumes."""

    async def _entry(
        self,
        context: Context[Any, Any],
        work: Callable[[LeaderTerm], Coroutine[Any, Any, EntryRecord]],
        *,
        must_record: bool = False,
    ) -> pb.VolumeReply:
        """Change an entry and record its facts. `must_record` is for changes whose loss could cost data."""
        term = await self._confirmed_term(context)
        entry = await term.run(work(term))
        await (record_facts(term, [entry.id], context) if must_record else term.run(term.facts.try_to_record(entry.id)))
        return pb.VolumeReply(volume=convert.volume(term, entry))

    async def CreateVolume(self, request: pb.CreateVolumeRequest, context: Context[Any, Any]) -> pb.VolumeReply:
        return await self._entry(
            context,
            lambda term: term.namespace.create_volume(
                request.path,
                request.size,
                owner=request.owner,
                pool=request.pool,
                labels=dict(request.labels),
                iops=request.throttle.iops,
                bytes_per_second=request.throttle.bytes_per_second,
                create_parents=request.create_parents,
                encrypted=request.encrypted,
                properties=volume_properties.parse(request.properties),
            ),
        )

    async def CreateDirectory(self, request: pb.CreateDirectoryRequest, context: Context[Any, Any]) -> pb.VolumeReply:
        return await self._entry(
            context,
            lambda term: term.namespace.create_directory(
                request.path, owner=request.owner, create_parents=request.create_parents
            ),
        )

    async def GetVolume(self, request: pb.GetVolumeRequest, context: Context[Any, Any]) -> pb.VolumeReply:
        term = await (self._term_for_client(context) if request.in_use else self._confirmed_term(context))
        entry = term.namespace.find(request.volume.path, request.volume.id)
        check_node(entry, calling_node())
        check_server(entry)
        # The reply has the cluster time, or 0 until a new leader has compared its clock with those of the chunkservers.
        now_ms = term.context.now_ms() if term.context.is_time_trusted() else 0
        return pb.VolumeReply(volume=convert.volume(term, entry), now_ms=now_ms)

    async def ListDirectory(
        self, request: pb.ListDirectoryRequest, context: Context[Any, Any]
    ) -> pb.ListDirectoryReply:
        term = await self._confirmed_term(context)
        entries, more = term.namespace.list_directory(
            request.path or "/", recursive=request.recursive, limit=request.limit, start_after=request.start_after
        )
        reply = await convert.listing(term, entries)
        reply.more = more
        return reply

    async def DeleteVolume(self, request: pb.DeleteVolumeRequest, context: Context[Any, Any]) -> pb.Empty:
        async def delete(term: LeaderTerm) -> None:
            path = request.volume.path
            volume = request.volume.id
            await term.namespace.delete(path, volume, force=request.force, keep_snapshots=request.keep_snapshots)
            with suppress(NotFound):
                # The volume is in the trash now, unless it was a directory or has been removed already.
                if not volume:
                    # The request has only the path. Of the volumes that were deleted from it, the latest comes first.
                    volume = term.namespace.find_with_deleted(path, entry_id=0)[0]
                await term.facts.try_to_record(volume)
                # Until it is measured, all its segments count against the pool as if they were full.
                await term.meter.measure(volume)

        await self._run(context, delete)
        return pb.Empty()

    async def RecoverVolume(self, request: pb.RecoverVolumeRequest, context: Context[Any, Any]) -> pb.VolumeReply:
        return await self._entry(
            context,
            lambda term: term.namespace.recover(
                request.volume.path, request.volume.id, target_path=request.target_path
            ),
            must_record=True,
        )

    async def RenameVolume(self, request: pb.RenameVolumeRequest, context: Context[Any, Any]) -> pb.VolumeReply:
        return await self._entry(
            context, lambda term: term.namespace.rename(request.volume.path, request.volume.id, request.target_path)
        )

    async def ExtendVolume(self, request: pb.ExtendVolumeRequest, context: Context[Any, Any]) -> pb.VolumeReply:
        _restrict_server(await self._confirmed_term(context), request.volume.path, request.volume.id)
        return await self._entry(
            context,
            lambda term: term.namespace.extend(request.volume.path, request.volume.id, request.size),
            must_record=True,
        )

    async def UpdateVolume(self, request: pb.UpdateVolumeRequest, context: Context[Any, Any]) -> pb.VolumeReply:
        throttle = None
        if request.HasField("throttle"):
            throttle = (request.throttle.iops, request.throttle.bytes_per_second)
        return await self._entry(
            context,
            lambda term: term.namespace.update(
                request.volume.path,
                request.volume.id,
                throttle=throttle,
                labels=dict(request.labels),
                properties=request.properties,
            ),
        )

    async def ListTrash(self, request: pb.ListTrashRequest, context: Context[Any, Any]) -> pb.ListDirectoryReply:
        term = await self._confirmed_term(context)
        tables = term.context.tables
        # A purged volume that remains only for its snapshots or clones is shown by `Snapshots.List` instead.
        shown = (entry for entry in tables.trashed() if entry.status != DELETING or tables.is_removable(entry))
        entries = sorted(shown, key=lambda entry: (entry.deleted_ms, entry.id))
        return await convert.listing(term, entries)

    async def PurgeTrash(self, request: pb.PurgeTrashRequest, context: Context[Any, Any]) -> pb.PurgeTrashReply:
        return pb.PurgeTrashReply(
            purged=await self._run(context, lambda term: term.namespace.purge(request.older_than_ms))
        )

    async def AttachVolume(self, request: pb.AttachVolumeRequest, context: Context[Any, Any]) -> pb.AttachVolumeReply:
        term = await self._confirmed_term(context)
        _restrict_server(term, request.volume.path, request.volume.id)
        holder = holder_messages.decode(request.holder)
        if holder is None:
            raise InvalidArgument(
                "cannot attach the volume: the request names no node or other holder",
                where=request.volume.path,
                todo="Specify the node name",
            )
        if request.sharing == pb.SHARING_NONE:
            from_holder = holder_messages.decode(request.from_holder)
            attach = partial(term.attachments.attach, holder=holder, force=request.force, from_holder=from_holder)
        elif not isinstance(holder, NodeHolder):
            raise InvalidArgument(
                f"cannot share the volume with {describe_holder(holder)}: only nodes can share a volume",
                where=request.volume.path,
                todo="Attach it without sharing",
            )
        elif request.force:
            raise InvalidArgument(
                "cannot attach a shared volume by force",
                todo="Release it from the failed node: curve volume release PATH --node NODE",
            )
        else:
            # With automatic sharing, a node acquires the volume by writing to it. Otherwise it must ask first.
            explicit = request.sharing != pb.SHARING_AUTOMATIC
            attach = partial(term.attachments.attach_shared, node=holder.name, explicit=explicit)
        entry: EntryRecord = await term.run(
            attach(
                request.volume.path,
                request.volume.id,
                read_only=request.read_only,
                timeout=time_left(context),
                by=request.by,
            )
        )
        await record_facts(term, [entry.id], context)
        volume = convert.volume(term, entry)
        return pb.AttachVolumeReply(volume=volume, epoch=entry.epoch_of(get_node_name(holder)))

    async def AcquireVolume(self, request: pb.AcquireVolumeRequest, context: Context[Any, Any]) -> pb.VolumeReply:
        # This is called only for its wait and its checks. `_entry` gets the term again.
        await self._term_for_client(context)
        # A node's certificate overrides the name in the request, which only an administrator can choose.
        node = calling_node() or request.node
        host = request.host[:_MAX_CLIENT_TEXT]
        return await self._entry(
            context,
            lambda term: term.attachments.acquire(
                request.volume_id, epoch=request.epoch, node=node, host=host, timeout=time_left(context)
            ),
            must_record=True,
        )

    async def ReleaseVolume(self, request: pb.ReleaseVolumeRequest, context: Context[Any, Any]) -> pb.VolumeReply:
        _restrict_server(await self._confirmed_term(context), request.volume.path, request.volume.id)
        holder = holder_messages.decode(request.holder)
        return await self._entry(
            context, lambda term: term.attachments.release(request.volume.path, request.volume.id, holder=holder)
        )

    async def OpenVolume(self, request: pb.OpenVolumeRequest, context: Context[Any, Any]) -> pb.OpenVolumeReply:
        term = await self._term_for_client(context)
        _restrict_server(term, request.volume.path, request.volume.id)
        shared_node = calling_node() or request.shared_node
        opened: OpenedVolume = await term.run(
            term.opener.open(
                request.volume.path,
                request.volume.id,
                epoch=request.epoch,
                write=request.rights == pb.RIGHTS_READ_WRITE,
                client=request.client[:_MAX_CLIENT_TEXT],
                timeout=time_left(context),
                opener=request.opener,
                attempt=request.attempt,
                host=request.host[:_MAX_CLIENT_TEXT],
                node=calling_node(),
                shared_node=shared_node,
                with_key=request.with_key,
            )
        )
        # Opening shows that the volume's node is alive. If this session serves as that node's heartbeat, the
        # result tells the client how often to refresh it.
        heartbeat_ms = term.node_liveness.record_session_contact(opened.entry, opened.session, shared_node)
        if opened.session.write:
            await record_facts(term, [opened.entry.id], context)
        return pb.OpenVolumeReply(
            volume=convert.volume(term, opened.entry),
            session=opened.session.id,
            session_ttl_ms=int(term.context.config.session_ttl * 1000),
            epoch=opened.session.epoch,
            generation=opened.session.generation,
            token=opened.token,
            data_key=opened.data_key,
            heartbeat_ms=heartbeat_ms,
        )

    async def RefreshSession(
        self, request: pb.RefreshSessionRequest, context: Context[Any, Any]
    ) -> pb.RefreshSessionReply:
        term = await self._term_for_client(context)
        _restrict_server(term, "", request.volume_id)
        arrived = term.context.clock.monotonic()
        opened = await term.run(term.opener.refresh(request.volume_id, request.session, calling_node()))
        # The client raises this counter with every write or discard, so it shows whether the content has changed.
        term.sessions.record_mutations(opened.session, request.mutation_counter, arrived)
        shared_node = calling_node() or request.shared_node
        heartbeat_ms = term.node_liveness.record_session_contact(opened.entry, opened.session, shared_node)
        return pb.RefreshSessionReply(
            volume=convert.volume(term, opened.entry), token=opened.token, heartbeat_ms=heartbeat_ms
        )

    async def CloseVolume(self, request: pb.CloseVolumeRequest, context: Context[Any, Any]) -> pb.Empty:
        _restrict_server(await self._confirmed_term(context), "", request.volume_id)
        await self._run(context, lambda term: term.opener.close(request.volume_id, request.session))
        # The ID of a session that can write begins with "w.".
        if request.session.startswith("w."):
            await self._run(context, lambda term: term.facts.try_to_record(request.volume_id))
        return pb.Empty()

    async def GetSegment(self, request: pb.GetSegmentRequest, context: Context[Any, Any]) -> pb.GetSegmentReply:
        term = await self._term_for_client(context)
        _restrict_server(term, "", request.volume_id)
        found = term.segments.get(request.volume_id, request.offset, calling_node())
        # In an *instant restore*, a volume is in use while it is filled from a backup. A segment that has data in the
        # backup is then allocated even for a reader, which would otherwise take it for zeros.
        if found is None and term.instant_restores.covers(request.volume_id, request.offset):
            found = await term.run(term.instant_restores.segment(request.volume_id, request.offset, time_left(context)))
        elif found is None and request.allocate:
            found = await term.run(
                term.segments.allocate(
                    request.volume_id,
                    request.offset,
                    session=request.session,
                    epoch=request.epoch,
                    timeout=time_left(context),
                    node=calling_node(),
                )
            )
        if found is None:
            return pb.GetSegmentReply(allocated=False)
        return pb.GetSegmentReply(allocated=True, segment=convert.segment(found))
