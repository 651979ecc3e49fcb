"""Perform the `transfers` that the active instance hands to this one.

One instance of the snapshotclone service is *active*, and runs the backups and restores. A backup divides its data into
*pieces* of 256 KiB, and stores them in large objects, the *packs*, in the backup target (the `repository`). There are
two kinds of *transfer*:

- An `Upload` reads pieces from a snapshot of a volume or a file system, and stores them in new packs. It skips those
  whose content is among the `known` pieces. `attempt` identifies one run of the backup.
- A `Fill` downloads pieces of a backup, and writes them to the blocks of a volume that are not restored yet.

Nothing is retried or recorded here. After any error, the active instance performs the transfer itself, and only then
decides what the error means for its task.
"""

import asyncio
from collections.abc import AsyncIterator, Callable, Hashable
from contextlib import AbstractAsyncContextManager, AsyncExitStack, aclosing, asynccontextmanager
from dataclasses import dataclass, field
from functools import partial
from typing import Any

import msgspec

from curve_storage.aio.tasks import TaskSet, ignore_exception
from curve_storage.block.client.restore_writer import RestoreWriter
from curve_storage.block.client.snapshot_reader import SnapshotReader
from curve_storage.client.cluster import Cluster
from curve_storage.crypto.encryption import Cipher
from curve_storage.errors import Corruption, DeadlineExceeded, FailedPrecondition, NotFound
from curve_storage.fs.maintenance.session import open_session
from curve_storage.fs.protocol.snapshots import TreeSlice
from curve_storage.proto import backups_pb2 as pb
from curve_storage.proto import mds_pb2, snapshots_pb2
from curve_storage.snapshotclone.config import SnapshotCloneConfig
from curve_storage.snapshotclone.steps import piece_restorer, transfers, volume_pages
from curve_storage.snapshotclone.steps.context import IO_TIMEOUT_SECONDS, no_store_error
from curve_storage.snapshotclone.steps.directory_steps import FileReader
from curve_storage.snapshotclone.steps.earlier_pages import KnownPieces
from curve_storage.snapshotclone.steps.new_pieces import NewPieces, Read
from curve_storage.snapshotclone.steps.packs import PackWriter
from curve_storage.snapshotclone.steps.transfers import FilePieces, Fill, Upload, Uploaded, VolumePieces
from curve_storage.snapshotclone.store.format import Content, Index
from curve_storage.snapshotclone.store.repository import Repository

IDLE_SECONDS = 10.0
"""How long a snapshot or volume stays open for further transfers."""


@dataclass
class _Handle:
    """An open snapshot or volume. `value` is None until it has been opened, and `stack` closes it."""

    value: Any = None
    stack: AsyncExitStack = field(default_factory=AsyncExitStack)
    opening: asyncio.Lock = field(default_factory=asyncio.Lock)
    users: int = 0
    expiry: asyncio.TimerHandle | None = None


class _Handles:
    """Keeps snapshots and volumes open between transfers, because opening one takes requests to the MDS."""

    def __init__(self) -> None:
        self._by_key: dict[Hashable, _Handle] = {}
        self._closing = TaskSet(ignore_exception)

    @asynccontextmanager
    async def use[T](self, key: Hashable, open_new: Callable[[], AbstractAsyncContextManager[T]]) -> AsyncIterator[T]:
        handle = self._by_key.setdefault(key, _Handle())
        handle.users += 1
        if handle.expiry is not None:
            handle.expiry.cancel()
        try:
            async with handle.opening:
                if handle.value is None:
                    handle.value = await handle.stack.enter_async_context(open_new())
            yield handle.value
        except BaseException:
            # A client may have failed permanently, so the next transfer gets a new one.
            self._forget(key, handle)
            raise
        finally:
            handle.users -= 1
            if not handle.users:
                handle.expiry = asyncio.get_running_loop().call_later(IDLE_SECONDS, self._expire, key, handle)

    def _forget(self, key: Hashable, handle: _Handle) -> None:
        if self._by_key.get(key) is handle:
            del self._by_key[key]

    def _expire(self, key: Hashable, handle: _Handle) -> None:
        self._forget(key, handle)
        self._closing.spawn(handle.stack.aclose())

    async def close(self) -> None:
        for key, handle in list(self._by_key.items()):
            self._expire(key, handle)
        await asyncio.gather(*self._closing, return_exceptions=True)


def _reunite_slices(source: FilePieces) -> None:
    """Make the decoded parts of one slice refer to the same object again, so that they are read together.

    A *slice* is one written range of a file, and a piece's `origin` lists the parts of slices that it consists of.
    Decoding the request has given each part its own copy of its slice (`item`).
    """
    slices: dict[bytes, TreeSlice] = {}
    for piece in source.pieces:
        piece.origin[:] = [
            part._replace(item=slices.setdefault(msgspec.msgpack.encode(part.item), part.item)) for part in piece.origin
        ]


class TransferWorker:
    """Performs transfers for the active instance, which also limits their number and rate."""

    def __init__(self, config: SnapshotCloneConfig, cluster: Cluster, repository: Repository | None) -> None:
        self._setup = transfers.describe_setup(config)
        self._cluster = cluster
        self._repository = repository
        self._handles = _Handles()

    async def close(self) -> None:
        await self._handles.close()

    async def perform(self, request: pb.TransferRequest) -> pb.TransferReply:
        """Perform a transfer completely, or raise CurveError."""
        if request.setup != self._setup:
            raise FailedPrecondition(
                f"cannot share the work: this instance has {self._setup}, but the active one has {request.setup}",
                todo="Wait until all instances have been updated",
            )
        if (repository := self._repository) is None:
            raise no_store_error()
        transfer = msgspec.msgpack.decode(request.transfer, type=transfers.Transfer)
        work = self._upload(repository, transfer) if isinstance(transfer, Upload) else self._fill(repository, transfer)
        try:
            # This handler is not cancelled when its caller gives up, so it needs a timeout of its own.
            async with asyncio.timeout(transfers.TIMEOUT_SECONDS):
                return pb.TransferReply(result=msgspec.msgpack.encode(await work))
        except TimeoutError:
            raise DeadlineExceeded(f"the transfer took more than {transfers.TIMEOUT_SECONDS:g} s") from None

    async def _upload(self, repository: Repository, upload: Upload) -> Uploaded:
        sizes: dict[bytes, int] = {}
        packs = PackWriter(repository, upload.series, upload.attempt, Cipher(upload.key), sizes, upload.first_pack)
        known = KnownPieces(unusable=set())
        known.add(upload.known)
        source = upload.source
        if isinstance(source, VolumePieces):
            content = Content.VOLUME
            open_source = partial(self._open_snapshot, source)
        else:
            content = Content.FILE_DATA
            open_source = partial(self._open_filesystem, source)
            _reunite_slices(source)
        # The attempt can be the key of the open snapshot, because all its requests read the same one.
        async with self._handles.use(upload.attempt, open_source) as read:
            pieces = await NewPieces(packs).read_and_store(content, source.pieces, read, known)
        if any(piece.lost for piece in pieces):
            raise Corruption("the snapshot has bad blocks, whose loss only the active instance may accept")
        await packs.send_all()
        return Uploaded(pieces, sizes)

    @asynccontextmanager
    async def _open_snapshot(self, source: VolumePieces) -> AsyncIterator[Read]:
        reference = snapshots_pb2.SnapshotRef(volume=mds_pb2.VolumeRef(id=source.volume_id), sn=source.sn)
        async with aclosing(await SnapshotReader.open(self._cluster, reference, IO_TIMEOUT_SECONDS)) as reader:
            yield partial(volume_pages.read_pieces, reader)

    @asynccontextmanager
    async def _open_filesystem(self, source: FilePieces) -> AsyncIterator[Read]:
        async with open_session(self._cluster, source.filesystem) as session:
            if session.filesystem.id != source.filesystem_id:
                raise NotFound("the file system was replaced during the backup", where=source.filesystem)
            yield FileReader(session).read

    async def _fill(self, repository: Repository, fill: Fill) -> None:
        contents: dict[int, bytes] = {}
        results = await repository.read_pieces(Index(fill.backup, fill.keys), fill.pieces)
        for piece, result in zip(fill.pieces, results, strict=True):
            # The active instance looks for other copies of a damaged piece, and records its loss.
            if isinstance(result, Corruption):
                raise result
            contents[piece.number] = result
        async with self._handles.use((fill.volume_id, fill.backup.id), partial(self._open_volume, fill)) as writer:
            await piece_restorer.fill_pieces(writer, fill.numbers, contents)

    @asynccontextmanager
    async def _open_volume(self, fill: Fill) -> AsyncIterator[RestoreWriter]:
        writer = RestoreWriter(self._cluster, fill.volume_id, IO_TIMEOUT_SECONDS)
        try:
            yield writer
        finally:
            await writer.close()
