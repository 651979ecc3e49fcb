"""The gRPC service for file systems. It translates requests into calls to `FilesystemRegistry`.

A *term* is one period of this MDS's leadership. `_confirmed_term` and `_run` wait until the chunkservers have confirmed
that its metadata is not outdated. A file system is *published* to the nodes that may mount it (`record.nodes`), and
`calling_node` is empty if the caller is not a node. The *data key* encrypts a file system's contents. Its *key record*
is that key in wrapped form, of which the file system keeps a copy outside etcd.
"""

from typing import Any, cast

from curve_storage.errors import Corruption, FailedPrecondition, PermissionDenied
from curve_storage.mds.api.base import Context, Service, calling_node
from curve_storage.mds.filesystems.mounts import check_published
from curve_storage.mds.leader_term import LeaderTerm
from curve_storage.mds.state import key_records
from curve_storage.mds.state.records import FilesystemRecord, MountRecord
from curve_storage.mds.view.lost_data import has_lost_data
from curve_storage.mds.view.store_users import find_store_users
from curve_storage.model.lost_ranges import LOST_LABEL
from curve_storage.proto import filesystems_pb2 as pb
from curve_storage.proto import filesystems_pb2_grpc as rpc


def _mounts_to_proto(term: LeaderTerm, mounts: list[MountRecord]) -> list[pb.Mount]:
    return [
        pb.Mount(
            id=each.id,
            node=each.node,
            path=each.path,
            read_only=each.read_only,
            mounted_ms=each.mounted_ms,
            silent_ms=int(1000 * term.node_liveness.mount_silence(each)),
        )
        for each in mounts
    ]


def _describe(term: LeaderTerm, record: FilesystemRecord) -> pb.Filesystem:
    """Return a file system with all its mounts, the nodes that may mount it, and what it may have lost."""
    described = _to_proto(record, _mounts_to_proto(term, term.filesystems.mounts(record.id)), record.nodes)
    tables = term.context.tables
    described.has_lost_data = any(each in tables.lost_copysets for each in record.partitions)
    # What the volume of an object store has lost is reported for every file system that may have objects there. A
    # *rescued* volume has continued from a minority of its replicas, and may have lost writes.
    for volume in (tables.entries[each] for each in tables.store_volumes):
        if tables.has_usable_data(volume) and record.name in find_store_users(tables.filesystems.values(), volume):
            described.rescued_ms = max(described.rescued_ms, volume.rescued_ms)
            described.has_lost_data |= has_lost_data(tables, volume.id)
            described.has_zeroed_store |= bool(volume.labels.get(LOST_LABEL))
    if described.rescued_ms:
        described.ended_mounts.extend(record.ended_mounts)
    return described


def _to_proto(record: FilesystemRecord, mounts: list[pb.Mount], nodes: tuple[str, ...] = ()) -> pb.Filesystem:
    partitions = [
        pb.Partition(number=number, pool_id=pool, copyset_id=copyset)
        for number, (pool, copyset) in enumerate(record.partitions)
    ]
    # The last partitions may be only reserved, and are not used until they have been formatted and activated.
    active = len(partitions) - record.pending_partitions
    return pb.Filesystem(
        id=record.id,
        name=record.name,
        status=cast("pb.FilesystemStatus.ValueType", record.status),
        store=record.store,
        store_table=record.store_table,
        prefix=record.prefix,
        created_ms=record.created_ms,
        history=record.history,
        rescued_ms=record.rescued_ms,
        nodes=nodes,
        encrypted=record.data_key is not None,
        master_key=record.data_key.master if record.data_key else "",
        is_rotating_key=bool(record.data_key and record.data_key.previous),
        partitions=partitions[:active],
        pending_partitions=partitions[active:],
        mounts=mounts,
    )


def build_access(
    term: LeaderTerm, record: FilesystemRecord, mount: MountRecord | None = None, *, with_key: bool = False
) -> pb.Access:
    """Build the reply that gives access to a file system: its description, object store options, token and key."""
    data_key = b""
    key_error = "" if with_key else "the data key of the file system was not requested"
    try:
        # A restore of the metadata recreates the records of mounts without their nodes, and any node can claim one by
        # its ID. Such a mount is `unverified`, and gets the key only if the file system is published to its node.
        if mount is not None and mount.unverified and record.data_key is not None:
            check_published(record, mount.node)
        data_key = term.filesystems.data_key_of(record) if with_key else b""
    # Failing to get the key does not fail the request. A mount that already has the key must still be able to renew its
    # token, and most maintenance does not need the key.
    except (FailedPrecondition, PermissionDenied, Corruption) as error:
        key_error = str(error)
    return pb.Access(
        data_key=data_key,
        key_error=key_error,
        key_record=key_records.encode(record),
        filesystem=_to_proto(record, []),
        store_options=record.store_options,
        added_store_options={
            store: pb.StoreOptions(options=each) for store, each in record.added_store_options.items()
        },
        token=term.filesystems.token(record.id, mount),
        token_ttl_ms=int(term.context.config.token_ttl * 1000),
    )


class FilesystemsService(Service, rpc.FilesystemsServicer):
    """Implements the `Filesystems` service of filesystems.proto, which manages file systems and their mounts."""

    async def Create(self, request: pb.CreateRequest, context: Context[Any, Any]) -> pb.Access:
        term = await self._confirmed_term(context)
        work = term.filesystems.create(
            request.name, request.store, request.store_options, request.pool, request.partitions or 1,
            encrypted=request.encrypted, key_record=request.key_record,
        )  # fmt: skip
        return build_access(term, await term.run(work))

    async def FinishCreation(self, request: pb.IdRequest, context: Context[Any, Any]) -> pb.Filesystem:
        return _to_proto(await self._run(context, lambda term: term.filesystems.finish_creation(request.id)), [])

    async def CancelCreation(self, request: pb.IdRequest, context: Context[Any, Any]) -> pb.Empty:
        await self._run(context, lambda term: term.filesystems.cancel_creation(request.id))
        return pb.Empty()

    async def ReservePartitions(self, request: pb.PartitionsRequest, context: Context[Any, Any]) -> pb.Filesystem:
        record = await self._run(context, lambda term: term.filesystems.reserve_partitions(request.id, request.count))
        return _to_proto(record, [])

    async def ActivatePartitions(self, request: pb.PartitionsRequest, context: Context[Any, Any]) -> pb.Empty:
        await self._run(context, lambda term: term.filesystems.activate_partitions(request.id, request.count))
        return pb.Empty()

    async def Delete(self, request: pb.NameRequest, context: Context[Any, Any]) -> pb.Access:
        term = await self._confirmed_term(context)
        return build_access(term, await term.run(term.filesystems.delete(request.name)))

    async def FinishDeletion(self, request: pb.IdRequest, context: Context[Any, Any]) -> pb.Empty:
        await self._run(context, lambda term: term.filesystems.finish_deletion(request.id))
        return pb.Empty()

    async def SetStoreOptions(self, request: pb.StoreOptionsRequest, context: Context[Any, Any]) -> pb.Empty:
        await self._run(
            context,
            lambda term: term.filesystems.set_store_options(request.id, request.store_options, request.location),
        )
        return pb.Empty()

    async def SetStoreTable(self, request: pb.StoreTableRequest, context: Context[Any, Any]) -> pb.Empty:
        await self._run(context, lambda term: term.filesystems.set_store_table(request.id, request.store_table))
        return pb.Empty()

    async def ConfirmKeyRecord(self, request: pb.KeyRecordRequest, context: Context[Any, Any]) -> pb.Empty:
        await self._run(context, lambda term: term.filesystems.confirm_key_record(request.id, request.key_record))
        return pb.Empty()

    async def Get(self, request: pb.NameRequest, context: Context[Any, Any]) -> pb.Filesystem:
        term = await self._confirmed_term(context)
        record = term.filesystems.find(request.name)
        # A node sees only its own mounts. Without any, it must be one that may mount the file system.
        if node := calling_node():
            own = [each for each in term.filesystems.mounts(record.id) if each.node == node]
            if not own:
                check_published(record, node)
            return _to_proto(record, _mounts_to_proto(term, own))
        return _describe(term, record)

    async def Publish(self, request: pb.PublishRequest, context: Context[Any, Any]) -> pb.Filesystem:
        term = await self._confirmed_term(context)
        record = await term.run(term.filesystems.publish(request.name, request.add, request.remove))
        return _describe(term, record)

    async def List(self, request: pb.ListRequest, context: Context[Any, Any]) -> pb.ListReply:
        term = await self._confirmed_term(context)
        records = sorted(term.context.tables.filesystems.values(), key=lambda record: record.name)
        return pb.ListReply(filesystems=[_describe(term, each) for each in records])

    async def Administer(self, request: pb.NameRequest, context: Context[Any, Any]) -> pb.Access:
        """Give access to a file system without a mount, for administration and maintenance."""
        term = await self._confirmed_term(context)
        return build_access(term, term.filesystems.find(request.name), with_key=request.with_key)

    async def OpenMount(self, request: pb.MountRequest, context: Context[Any, Any]) -> pb.Access:
        # `again` marks a mount that already exists. If etcd has lost its data, `_term_for_client` raises a retryable
        # error, so that the mount waits for a restore instead of concluding that its file system is gone.
        if request.again:
            term = await self._term_for_client(context)
        else:
            term = await self._confirmed_term(context)
        work = term.mounts.open(request.name, request.mount, again=request.again, node=calling_node())
        record, mount = await term.run(work)
        heartbeat_ms = term.node_liveness.record_mount_contact(mount)
        access = build_access(term, record, mount, with_key=True)
        access.heartbeat_ms = heartbeat_ms
        return access

    async def ListNodeMounts(self, request: pb.NodeRequest, context: Context[Any, Any]) -> pb.MountList:
        term = await self._term_for_client(context)
        return pb.MountList(mounts=_mounts_to_proto(term, term.mounts.list_on_node(request.node, calling_node())))

    async def ReleaseMount(self, request: pb.ReleaseRequest, context: Context[Any, Any]) -> pb.Empty:
        term = await self._confirmed_term(context)
        await term.run(term.mounts.release(request.mount_id, calling_node()))
        term.node_liveness.forget_mount(request.mount_id)
        return pb.Empty()

    async def ReportRefusal(self, request: pb.Refusal, context: Context[Any, Any]) -> pb.Empty:
        (await self._term_for_client(context)).refusals.report(request, caller=calling_node())
        return pb.Empty()

    async def ListRefusals(self, request: pb.Empty, context: Context[Any, Any]) -> pb.Refusals:
        term = await self._term_for_client(context)
        cluster = term.context.tables.cluster
        cluster_id = cluster.cluster_id if cluster else ""
        return pb.Refusals(refusals=term.refusals.current(), cluster_id=cluster_id)
