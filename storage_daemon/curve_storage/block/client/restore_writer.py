"""Copy a backup's data into a volume that may already be in use (see `wire.restores`).

Each block starts as *unrestored*, until an application writes or discards it or a *fill* supplies the backup's data.
The chunkservers apply a fill only to unrestored blocks, so it never overwrites newer data.

A volume consists of *segments*, each of which consists of *chunks*. To *open* a segment is to ask the MDS which copyset
(Raft *group*) stores each of its chunks. The MDS allocates the segment if necessary, and returns an access token.
"""

from collections import OrderedDict
from functools import partial

import msgspec

from curve_storage.aio.tasks import gather_or_cancel
from curve_storage.block.client import segment_map
from curve_storage.block.client.cipher import VolumeCipher
from curve_storage.block.client.split import split_range
from curve_storage.client.cluster import Cluster
from curve_storage.client.copyset_client import ANY_LENGTH, Buffer, CopysetClient
from curve_storage.client.stall_monitor import StallMonitor
from curve_storage.errors import Cancelled, PermissionDenied
from curve_storage.proto import backups_pb2
from curve_storage.units import CHUNK_SIZE, SEGMENT_SIZE
from curve_storage.wire.messages import MessageType
from curve_storage.wire.restores import FillRequest, UnrestoredRequest

_CACHED_SEGMENTS = 64
_OPERATION_NAMES: dict[int, str] = {MessageType.CHUNK_FILL: "restore", MessageType.UNRESTORED: "query"}


class RestoreWriter:
    """Writes a backup's data to the chunkservers while the volume being restored may already be in use.

    Offsets are those in the volume. Methods raise DeadlineExceeded if the cluster is unavailable for `timeout` seconds.

    It also serves as the `AccessSession` of its `CopysetClient`, which uses `where`, `token`, `generation` and
    `renew_or_reopen`. The generation counts the reopenings of a session. A restore never reopens, so it stays 0.
    """

    def __init__(self, cluster: Cluster, volume_id: int, timeout: float) -> None:
        self.where = f"volume {volume_id}"
        self.token = b""
        self.generation = 0
        self._mds = cluster.mds
        self._volume_id = volume_id
        self._cipher: VolumeCipher | None = None
        # The chunks of recently opened segments, each as a pair of its Raft group and its ID.
        self._segments: OrderedDict[int, segment_map.Chunks] = OrderedDict()
        stall = StallMonitor(cluster.clock, self.where)
        self._calls = CopysetClient(
            cluster, self, stall, timeout=timeout, operation_names=_OPERATION_NAMES, server_kind="chunkserver"
        )
        self._calls.start()

    async def close(self) -> None:
        await self._calls.close(Cancelled("the restore has stopped", where=self.where))

    async def renew_or_reopen(self, generation: int) -> None:
        """Replace a token that the chunkservers no longer accept."""
        # Opening any segment returns a new token. One is cached, because every request opens its segment first.
        await self._open(next(iter(self._segments)))

    async def list_unrestored(self, segment: int) -> list[int]:
        """Return, for each chunk of a segment, the mask of the blocks that have not been copied from the backup yet."""
        chunks = await self._open(segment)
        masks = dict[int, int]()
        for group in sorted({group for group, _ in chunks}):
            ids = [chunk for owner, chunk in chunks if owner == group]
            reply = await self._call(MessageType.UNRESTORED, UnrestoredRequest(group, self._volume_id, ids), b"")
            for chunk, bitmap in zip(ids, msgspec.msgpack.decode(reply, type=list[bytes]), strict=True):
                masks[chunk] = int.from_bytes(bitmap, "little")
        return [masks[chunk] for _, chunk in chunks]

    async def fill(self, offset: int, data: memoryview) -> None:
        """Write backup data to a block-aligned range, skipping the blocks that are already restored or overwritten."""
        await gather_or_cancel(
            self._fill(start, length, data[start - offset : start - offset + length])
            for start, length in split_range(offset, len(data))
        )

    async def fill_zeros(self, offset: int, length: int) -> None:
        """Restore a block-aligned range of one chunk as zeros, skipping blocks already restored or overwritten.

        This takes no space.
        """
        await self._fill(offset, length, b"")

    async def _fill(self, offset: int, length: int, data: Buffer) -> None:
        segment = offset // SEGMENT_SIZE
        chunks = self._segments.get(segment) or await self._open(segment)
        group, chunk = chunks[offset % SEGMENT_SIZE // CHUNK_SIZE]
        if data and self._cipher is not None:
            data = self._cipher.encrypt(offset, data)
        request = FillRequest(group, self._volume_id, chunk, offset % CHUNK_SIZE, length)
        await self._call(MessageType.CHUNK_FILL, request, data)

    async def _open(self, segment: int) -> segment_map.Chunks:
        """Ask the MDS for a segment's chunks and cache them. The reply also has a token, and the key if needed."""
        request = backups_pb2.OpenRestoreRequest(
            volume_id=self._volume_id, offset=segment * SEGMENT_SIZE, with_key=self._cipher is None
        )
        reply = await self._mds.restores.Open(request)
        if reply.data_key:
            self._cipher = VolumeCipher(reply.data_key)
        self.token = reply.token
        chunks = self._segments[segment] = segment_map.chunks_of(reply.segment)
        if len(self._segments) > _CACHED_SEGMENTS:
            self._segments.popitem(last=False)
        return chunks

    async def _call(self, kind: int, request: FillRequest | UnrestoredRequest, data: Buffer) -> memoryview:
        meta = msgspec.msgpack.encode(request)
        # The client asks for the header before each attempt. That of a restore is the same every time.
        send = partial(self._calls.call, kind, request.group, lambda _generation, _error: meta, data, length=ANY_LENGTH)
        try:
            reply = await send()
        except PermissionDenied:
            # After a rescue, the copyset continues from one replica, which may have missed that the chunk was allocated
            # to this volume. The MDS sends the allocation again, and opens no segment of the volume before that. So
            # once a segment has been opened, the request can be repeated.
            await self.renew_or_reopen(self.generation)
            reply = await send()
        return reply.payload
