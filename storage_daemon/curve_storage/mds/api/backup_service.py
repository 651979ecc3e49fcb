"""The gRPC service for backing up and restoring the metadata. It buffers the transfers that are in progress.

Both directions take several calls, which the client links with an ID of its choice. `Backup` downloads an etcd snapshot
piece by piece. `Stage` uploads key-value pairs, and `Restore` then replaces the metadata with them.

A *term* is the period in which this MDS leads. A *confirmed* term is one whose metadata the chunkservers have confirmed
to be up to date. `Stage`, `Restore` and `GetState` do not wait for that, because they exist to repair metadata that is
not.

`Restore` only loads the records, stores a `RestoreRecord` and ends the term. The next leader sees that record and runs
the *restore procedure* (see `mds.restore`), which adds what the chunkservers know of the changes since the backup. It
leaves *findings* for an administrator to review, such as a file system that the backup lacks.
"""

import asyncio
from collections.abc import AsyncGenerator, Callable, Mapping
from dataclasses import dataclass, field
from typing import Any

from curve_storage.aio.sharded_dict import ShardedDict
from curve_storage.aio.tasks import TaskSet
from curve_storage.errors import Aborted, FailedPrecondition, InvalidArgument
from curve_storage.mds.api.base import Context, Leadership, Service
from curve_storage.mds.api.filesystem_service import build_access
from curve_storage.mds.leader_term import LeaderTerm
from curve_storage.mds.restore import load_backup
from curve_storage.mds.state import restore_findings
from curve_storage.mds.state.records import PREFIX, RestoreRecord
from curve_storage.mds.state.store import MAX_CHANGES
from curve_storage.proto import filesystems_pb2
from curve_storage.proto import metadata_pb2 as pb
from curve_storage.proto import metadata_pb2_grpc as rpc
from curve_storage.units import MiB

_PIECE_BYTES = MiB
_TRANSFER_TTL = 600.0
"""Seconds after its last request at which a transfer is discarded, because its client may have disappeared."""


@dataclass(slots=True)
class _Backup:
    """A backup that is being downloaded. `offset` and `piece` hold the last piece sent, in case of a retry."""

    source: AsyncGenerator[bytes]
    offset: int = 0
    piece: bytes = b""
    lock: asyncio.Lock = field(default_factory=asyncio.Lock)


class MetadataService(Service, rpc.MetadataServicer):
    """Implements the `Metadata` service of metadata.proto.

    `snapshot` streams an etcd snapshot; see `coordination.snapshot.take`.
    """

    def __init__(self, leadership: Leadership, snapshot: Callable[[], AsyncGenerator[bytes]]) -> None:
        super().__init__(leadership)
        self._snapshot = snapshot
        self._backups: dict[int, _Backup] = {}
        self._staged: dict[int, ShardedDict[str, bytes]] = {}
        self._expiries: dict[int, asyncio.TimerHandle] = {}
        self._cleanups = TaskSet()
        self._loading = asyncio.Lock()

    def _keep(self, transfer: int) -> None:
        """Restart the time after which a transfer is discarded."""
        if transfer in self._expiries:
            self._expiries[transfer].cancel()
        self._expiries[transfer] = asyncio.get_running_loop().call_later(_TRANSFER_TTL, self._discard, transfer)

    def _discard(self, transfer: int) -> None:
        if transfer in self._expiries:
            self._expiries.pop(transfer).cancel()
        self._backups.pop(transfer, None)
        if transfer in self._staged:
            self._cleanups.spawn(self._staged.pop(transfer).clear_in_steps())

    async def Backup(self, request: pb.BackupRequest, context: Context[Any, Any]) -> pb.BackupPiece:
        """Return the next piece of a metadata backup, which is an etcd snapshot.

        The request is rejected if the metadata has no pool, or if the chunkservers have not confirmed that it is up to
        date. Such backups would push good ones out of the retention limit.
        """
        if not (await self._confirmed_term(context)).context.tables.pools:
            raise FailedPrecondition("there is no pool, so there is nothing to back up", todo="See `curve status`")
        backup = self._backups.get(request.id)
        if backup is None and not request.offset:
            backup = self._backups[request.id] = _Backup(self._snapshot())
        if backup is None:
            raise Aborted("the backup has expired, or was started on another MDS", todo="Retry the backup")
        self._keep(request.id)
        async with backup.lock:
            # The client asks for the next piece or, after a lost reply, for the last one again.
            if request.offset == backup.offset + len(backup.piece):
                await self._advance(request.id, backup)
            if request.offset != backup.offset or request.id not in self._backups:
                raise Aborted("the backup was interrupted", todo="Retry the backup")
            return pb.BackupPiece(data=backup.piece)

    async def _advance(self, backup_id: int, backup: _Backup) -> None:
        """Read the next piece of the snapshot. It is empty at the end. A failure ends the backup."""
        piece = bytearray()
        try:
            while len(piece) < _PIECE_BYTES and (more := await anext(backup.source, None)) is not None:
                piece += more
        except BaseException:
            self._backups.pop(backup_id, None)
            raise
        backup.offset += len(backup.piece)
        backup.piece = bytes(piece)

    async def Stage(self, request: pb.StageRequest, context: Context[Any, Any]) -> pb.Empty:
        """Buffer part of an uploaded backup in memory, until a `Restore` call writes all of it to etcd."""
        self._leadership.term()
        if any(not pair.key.startswith(PREFIX) for pair in request.pairs):
            raise InvalidArgument(f"cannot restore a key that does not begin with {PREFIX}")
        self._keep(request.id)
        self._staged.setdefault(request.id, load_backup.new_pairs()).update(
            (pair.key, pair.value) for pair in request.pairs
        )
        return pb.Empty()

    async def Restore(self, request: pb.RestoreRequest, context: Context[Any, Any]) -> pb.Empty:
        """Write the backup that `Stage` has buffered to etcd, and start the restore procedure.

        If no backup was uploaded (an in-place restore), the procedure starts from the records that are already in etcd.
        """
        async with self._loading:
            term = self._leadership.term()
            mds_context = term.context
            current_restore = term.context.tables.restore
            if current_restore is not None and current_restore.id == request.id and not current_restore.loading:
                # This is a retry of a request that has succeeded. `loading` would mean that records are still missing.
                return pb.Empty()
            # `request.pairs` is the number of uploaded pairs, and 0 for an in-place restore. Pairs are missing if they
            # went to another MDS. `surrendered` means that an earlier restore has already ended this term.
            pairs = self._staged.get(request.id, load_backup.new_pairs()) if request.pairs else None
            if mds_context.state.surrendered or (pairs is not None and len(pairs) != request.pairs):
                raise Aborted("the MDS leader changed while the backup was being uploaded", todo="Retry the restore")
            if pairs is None and not mds_context.tables.pools:
                raise FailedPrecondition(
                    "cannot restore in place: etcd holds no complete metadata", todo="Specify a backup file"
                )
            # Neither the expiry nor a delayed `Stage` may change the pairs while they are in use.
            self._staged.pop(request.id, None)
            try:
                await self._load(term, pairs, request)
            except BaseException:
                if pairs is not None:
                    # Keep the upload, so that the client can retry without sending it again.
                    self._staged[request.id] = pairs
                    self._keep(request.id)
                raise
            if pairs is not None:
                self._cleanups.spawn(pairs.clear_in_steps())
            return pb.Empty()

    async def _load(self, term: LeaderTerm, pairs: Mapping[str, bytes] | None, request: pb.RestoreRequest) -> None:
        cluster = term.context.tables.cluster if pairs is None else await load_backup.verify_backup_in_steps(pairs)
        assert cluster is not None
        # The running disks tell which cluster they belong to, which reveals a backup of the wrong one.
        load_backup.check_restorable(
            term.context, cluster.cluster_id, await term.version_guard.clusters_of_disks(), force=request.force
        )
        marker = RestoreRecord(id=request.id)
        await term.restore.load(cluster, pairs, marker)

    async def GetState(self, request: pb.Empty, context: Context[Any, Any]) -> pb.State:
        term = self._leadership.term()
        tables = term.context.tables
        return pb.State(
            prefix=term.context.config.etcd.prefix,
            restoring=term.restore.status,
            restored_ms=tables.cluster.restored_ms if tables.cluster is not None else 0,
            findings=[pb.Finding(kind=f.kind, id=f.id, message=f.message) for _, f in sorted(tables.findings.items())],
        )

    async def Accept(self, request: pb.AcceptRequest, context: Context[Any, Any]) -> pb.Empty:
        """Delete the findings (notices that a restore left for the administrator) that have been reviewed.

        The finding about a file system is the only reference to that file system, so it is deleted only if its ID is
        given explicitly.
        """
        term = await self._confirmed_term(context)
        mds_context = term.context
        # `curve rescue --accept` deletes the findings about rescued pools.
        own = (f for f in mds_context.tables.findings.values() if f.kind != restore_findings.POOL_RESCUED)
        of_kind = [f for f in own if request.kind in ("", f.kind)]
        accepted = [
            f for f in of_kind if (f.id in request.ids if request.ids else f.kind != restore_findings.FILESYSTEM)
        ]
        for start in range(0, len(accepted), MAX_CHANGES):
            await mds_context.state.commit(delete=accepted[start : start + MAX_CHANGES])
        return pb.Empty()

    async def AdoptFilesystem(self, request: pb.AdoptRequest, context: Context[Any, Any]) -> filesystems_pb2.Access:
        """Register a file system that a restore has found on the metaservers, but that the backup lacked.

        With `trial`, nothing is stored, and the client uses the result to check that it has named the right store.
        """
        term = await self._confirmed_term(context)
        work = term.filesystems.adopt(
            request.id, request.name, request.store, request.prefix, request.store_options, trial=request.trial
        )
        return build_access(term, await term.run(work))
