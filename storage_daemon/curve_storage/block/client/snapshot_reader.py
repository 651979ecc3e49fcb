"""Read a snapshot of a volume, and list the blocks that it contains or that changed since an older snapshot.

A snapshot is identified by its volume and its *snapshot number* (`sn`), which rises with each snapshot of the volume.
The older snapshot of a comparison is the *base*. The MDS says which chunks make up each segment of a snapshot, and
issues the access token. The data and the bitmaps of changed blocks come from the leaders of the chunks' copysets.

A volume is allocated in *segments* of 1 GiB, which consist of *chunks* of 16 MiB with *blocks* of 4 KiB. A chunk is
addressed as (group, chunk ID), where `group` is the Raft group of its copyset.

A rollback replaces a segment's chunks with clones of those in a snapshot. A chunkserver compares snapshots across a
rollback by following each clone to its source. *Flattening* copies the shared data into the clone and ends that link.
The result then includes blocks that have not changed, but it never omits one that has.

A *rescue* lets a copyset continue from a minority of its replicas, which may lack acknowledged writes. It can therefore
change the contents of an existing snapshot, and gives the volume a new `rescued_epoch`.
"""

import re
from collections.abc import AsyncGenerator, Sequence
from contextlib import aclosing, suppress
from dataclasses import dataclass, replace
from itertools import chain
from typing import NamedTuple

import msgspec

from curve_storage.aio.tasks import gather_or_cancel
from curve_storage.block.client import segment_map
from curve_storage.block.client.cipher import VolumeCipher
from curve_storage.block.client.corruption import locate_corruption
from curve_storage.block.client.restore_waiter import RestoreWaiter
from curve_storage.client.cluster import Cluster
from curve_storage.client.copyset_client import ANY_LENGTH, Buffer, CopysetClient
from curve_storage.client.stall_monitor import StallMonitor
from curve_storage.errors import (
    Aborted,
    Cancelled,
    ChunkNotExist,
    Corruption,
    InvalidArgument,
    NotFound,
    NotRestored,
    OutOfRange,
    SnapshotGone,
)
from curve_storage.proto import mds_pb2
from curve_storage.proto import snapshots_pb2 as pb
from curve_storage.units import BLOCK_SIZE, CHUNK_SIZE, CHUNKS_PER_SEGMENT, SEGMENT_SIZE, MiB
from curve_storage.wire.messages import ChunkMeta, MessageType
from curve_storage.wire.snapshots import ChangedBlocksRequest, ChunkChanges

CONCURRENT_SEGMENTS = 16
"""The number of segments whose blocks are listed at once. Each takes a round trip, even if nothing has changed."""
_READ_SIZE = MiB
_CONCURRENT_READS = 4
_OPERATION_NAMES: dict[int, str] = {MessageType.CHUNK_READ: "read", MessageType.CHANGED_BLOCKS: "comparison"}


@dataclass(frozen=True, slots=True)
class ChunkChange:
    """Some blocks of one chunk of a snapshot.

    Attributes:
        index: The chunk's position in the volume.
        version: If two snapshots of a volume have the same version at an index, they have the same data there.
        bitmap: Bit n is set if block n of the chunk is included.
        chunk_id: The ID of the chunk, or 0 if the snapshot has none at this index.
        stamp: Random bytes that distinguish equal versions from before and after the cluster's disks were reverted to
            an earlier state. It is empty if it is unknown.
        discarded: Those of the included blocks that have no data, and are included because the base has some.
        tags: One tag for each 256 KiB piece of the chunk, concatenated. A piece has the same contents in all snapshots
            in which it has the same tag. Only `describe_chunks` sets this.
    """

    index: int
    version: int
    bitmap: int
    chunk_id: int
    stamp: bytes = b""
    discarded: int = 0
    tags: bytes = b""

    def extents(self) -> list[tuple[int, int]]:
        """Return the (offset in the volume, length) of each run of blocks, in bytes."""
        # In the reversed binary digits, the position of each 1 is a block number.
        runs = re.finditer("1+", f"{self.bitmap:b}"[::-1])
        return [(self.index * CHUNK_SIZE + run.start() * BLOCK_SIZE, len(run[0]) * BLOCK_SIZE) for run in runs]


class _Segment(NamedTuple):
    """A segment of a snapshot.

    `born` is the volume's snapshot number when it was allocated, cloned or rolled back. `packed` is its list of chunks,
    as `segment_map.pack` encodes it.
    """

    born: int
    packed: bytes


def _ref(volume: int, sn: int) -> pb.SnapshotRef:
    return pb.SnapshotRef(volume=mds_pb2.VolumeRef(id=volume), sn=sn)


class SnapshotReader:
    """An open snapshot. Create one with `open`.

    It also serves as the `AccessSession` of its `CopysetClient`, which sends `token` with each request and calls
    `renew_or_reopen` for a new one.

    Methods raise SnapshotGone if the snapshot is deleted, and DeadlineExceeded if the cluster stays unavailable.

    Attributes:
        size: The size of the snapshot in bytes.
    """

    def __init__(self, cluster: Cluster, opened: pb.OpenReply, timeout: float | None) -> None:
        self.snapshot = opened.snapshot
        self.volume_id = opened.snapshot.volume_id
        self.size = opened.snapshot.size
        self.where = f"{self.snapshot.volume_path}@{self.snapshot.name}"
        self.token = opened.token
        # `AccessSession` requires this attribute. Only a writer's generation ever changes.
        self.generation = 0
        self._cluster = cluster
        self._timeout = timeout
        self._cipher: VolumeCipher | None = None
        # The allocated segments, by their position in the volume.
        self._segments: dict[int, _Segment] = {}
        stall = StallMonitor(cluster.clock, self.where)
        self._calls = CopysetClient(
            cluster, self, stall, timeout=timeout, operation_names=_OPERATION_NAMES, server_kind="chunkserver"
        )
        self._restore = RestoreWaiter(cluster.mds, self, self._calls, stall)
        self._calls.start()

    @classmethod
    async def open(cls, cluster: Cluster, ref: pb.SnapshotRef, timeout: float | None = 60.0) -> SnapshotReader:
        """Open a snapshot, or raise NotFound. Each request is retried for `timeout` seconds."""
        reply = await cluster.mds.snapshots.Open(pb.OpenRequest(snapshot=ref), timeout=timeout)
        ref = _ref(reply.snapshot.volume_id, reply.snapshot.sn)
        segments = {}
        while True:
            for each in reply.segments:
                packed = segment_map.pack(segment_map.chunks_of(each.segment))
                segments[each.segment.offset // SEGMENT_SIZE] = _Segment(each.born, packed)
            if not reply.next_offset:
                break
            request = pb.OpenRequest(snapshot=ref, offset=reply.next_offset)
            reply = await cluster.mds.snapshots.Open(request, timeout=timeout)
        reader = cls(cluster, reply, timeout)
        reader._segments = segments
        return reader

    async def close(self) -> None:
        await self._calls.close(Cancelled("the snapshot is closed", where=self.where, todo="Open it again"))

    aclose = close

    async def renew_or_reopen(self, generation: int) -> None:
        """Replace a token that the chunkservers no longer accept."""
        try:
            self.token = (await self._reopen(with_key=False)).token
        except NotFound:
            self._calls.fail_all(self._gone())
            raise

    async def describe_again(self) -> pb.Snapshot:
        """Return the snapshot as the MDS describes it now, or raise SnapshotGone."""
        try:
            return (await self._reopen(with_key=False, timeout=self._timeout)).snapshot
        except NotFound as error:
            raise self._gone() from error

    async def _reopen(self, *, with_key: bool, timeout: float | None = None) -> pb.OpenReply:
        ref = _ref(self.snapshot.volume_id, self.snapshot.sn)
        # With an offset at the end, the reply lists no segments.
        request = pb.OpenRequest(snapshot=ref, offset=self.size, with_key=with_key)
        reply: pb.OpenReply = await self._cluster.mds.snapshots.Open(request, timeout=timeout)
        return reply

    def _gone(self) -> SnapshotGone:
        return SnapshotGone("the snapshot was deleted while it was being read", where=self.where)

    async def read(self, offset: int, length: int) -> bytes:
        """Read a range that is aligned to 4 KiB. Blocks that were never written read as zeros."""
        end = offset + length
        if not 0 <= offset <= end <= self.size or offset % BLOCK_SIZE or length % BLOCK_SIZE:
            raise OutOfRange(
                f"cannot read {length} bytes at offset {offset} of a snapshot of {self.size} bytes",
                where=self.where,
                todo=f"Read a range inside the snapshot that is aligned to {BLOCK_SIZE} bytes",
            )
        # The key is fetched only now, so that a program that merely lists changed blocks never has it.
        if self.snapshot.encrypted and self._cipher is None:
            try:
                self._cipher = VolumeCipher((await self._reopen(with_key=True, timeout=self._timeout)).data_key)
            except NotFound as error:
                raise self._gone() from error
        # Split the range at multiples of `_READ_SIZE`, so that no piece crosses the end of a chunk.
        starts = range(offset - offset % _READ_SIZE, end, _READ_SIZE) if length else range(0)
        pieces: list[Buffer] = []
        for at in range(0, len(starts), _CONCURRENT_READS):
            pieces += await gather_or_cancel(
                self._read_piece(max(start, offset), min(start + _READ_SIZE, end))
                for start in starts[at : at + _CONCURRENT_READS]
            )
        return b"".join(pieces)

    async def _read_piece(self, start: int, end: int) -> Buffer:
        chunks = self._chunks_of(start // SEGMENT_SIZE)
        length = end - start
        if not chunks:
            return bytes(length)
        group, chunk = chunks[start % SEGMENT_SIZE // CHUNK_SIZE]
        # `sn` is the snapshot's number plus 1, because 0 asks for the current contents.
        meta = ChunkMeta(
            group, chunk, self.snapshot.volume_id, epoch=0, generation=0, offset=start % CHUNK_SIZE, length=length,
            sn=self.snapshot.sn + 1, seq=0, low=0,
        )  # fmt: skip
        try:
            data = await self._read_restored(meta)
        except ChunkNotExist:
            return bytes(length)
        except Corruption as error:
            raise locate_corruption(error, self.where, chunk, meta.offset, length) from error
        return data if self._cipher is None else self._cipher.decrypt(start, data)

    async def _read_restored(self, meta: ChunkMeta) -> bytes:
        """Read a range of a chunk.

        A volume can be used while it is being filled from a backup. If the range has not arrived yet, wait for it.
        """
        with suppress(NotRestored):
            return await self._call(MessageType.CHUNK_READ, meta.group, meta.pack(), meta.length)
        error_if_still_missing = await self._restore.wait(meta.chunk, meta.offset, meta.length)
        with suppress(NotRestored):
            return await self._call(MessageType.CHUNK_READ, meta.group, meta.pack(), meta.length)
        raise error_if_still_missing

    async def _call(self, kind: int, group: int, meta: bytes, length: int) -> bytes:
        reply = await self._calls.call(kind, group, lambda _generation, _error: meta, b"", length=length)
        return bytes(reply.payload)

    def _chunks_of(self, segment: int) -> segment_map.Chunks:
        return segment_map.unpack(self._segments[segment].packed) if segment in self._segments else []

    async def chunks(self, base_sn: int = 0, offset: int = 0) -> AsyncGenerator[ChunkChange]:
        """Yield the blocks that have data, in ascending order, starting with the chunk that contains `offset`.

        With `base_sn`, yield the blocks that may differ from that older snapshot instead.

        Raises:
            SnapshotGone: The older snapshot does not exist.
        """
        async with aclosing(self._windows(base_sn, offset)) as windows:
            async for changes in windows:
                for change in changes:
                    yield change

    async def _windows(self, base_sn: int, offset: int) -> AsyncGenerator[list[ChunkChange]]:
        """Yield the results of `chunks` in one list for every CONCURRENT_SEGMENTS segments."""
        base = await self._open_base(base_sn) if base_sn else None
        try:
            allocated = {*self._segments, *(base._segments if base else ())}
            segments = sorted(each for each in allocated if each >= offset // SEGMENT_SIZE)
            for first in range(0, len(segments), CONCURRENT_SEGMENTS):
                window = segments[first : first + CONCURRENT_SEGMENTS]
                compared = await gather_or_cancel(self._compare(each, base) for each in window)
                yield [each for each in chain(*compared) if each.bitmap and each.index >= offset // CHUNK_SIZE]
        finally:
            if base is not None:
                await base.close()

    async def estimate_chunks(self) -> AsyncGenerator[ChunkChange]:
        """Yield the chunks that may have data in ascending order, with bitmaps that may include unwritten blocks.

        Unlike `chunks`, this makes the chunkservers open no files.
        """
        segments = sorted(self._segments)
        for first in range(0, len(segments), CONCURRENT_SEGMENTS):
            window = segments[first : first + CONCURRENT_SEGMENTS]
            replies = await gather_or_cancel(self._request_reports(each, None, estimate=True) for each in window)
            for segment, found in zip(window, replies, strict=True):
                for change in self._convert_reports(segment, found):
                    if change.bitmap:
                        yield change

    async def describe_chunks(self, indexes: Sequence[int]) -> list[ChunkChange]:
        """Return the written blocks and the tags of these chunks, which must lie in one allocated segment."""
        segment = indexes[0] // CHUNKS_PER_SEGMENT
        chunks = self._chunks_of(segment)
        selected = [chunks[index - segment * CHUNKS_PER_SEGMENT] for index in indexes]
        return self._convert_reports(segment, await self._request_reports(segment, None, with_tags_of=selected))

    async def extents(self, base_sn: int = 0, offset: int = 0) -> AsyncGenerator[tuple[int, int]]:
        """Yield the (offset, length) byte ranges of the snapshot that have data, none of which starts before `offset`.

        With `base_sn`, yield the ranges that may differ from that older snapshot instead.

        Raises:
            Aborted: The volume was rescued since the snapshot was opened. No range before the last one was omitted.
        """
        # Adjacent ranges are joined in [start, end), which is yielded when a gap follows.
        start = end = offset
        async with aclosing(self._windows(base_sn, offset)) as windows:
            async for changes in windows:
                # A caller may resume after the last range that it has received, so one check at the end is too late.
                await self._check_not_rescued()
                for position, length in chain.from_iterable(each.extents() for each in changes):
                    if position > end:
                        if end > start:
                            yield start, end - start
                        start = position
                    end = max(end, position + length)
        if end > start:
            yield start, end - start

    async def _check_not_rescued(self) -> None:
        if (await self.describe_again()).rescued_epoch != self.snapshot.rescued_epoch:
            raise Aborted(
                "cannot finish the list of blocks: a rescue may have lost changes since it began",
                where=self.where,
                todo="Retry",
            )

    async def written_blocks(self, segment: int) -> dict[int, int]:
        """Return the bitmap of the blocks that have data for each chunk of one segment, by the chunk's position."""
        return {each.index: each.bitmap for each in await self._list_written(segment)}

    async def _open_base(self, sn: int) -> SnapshotReader:
        if sn > self.snapshot.sn:
            raise InvalidArgument(
                "cannot list the changes since a newer snapshot", where=self.where, todo="Name the older snapshot first"
            )
        try:
            return await SnapshotReader.open(self._cluster, _ref(self.snapshot.volume_id, sn), self._timeout)
        except NotFound as error:
            raise SnapshotGone(
                f"cannot list the changes since snapshot {sn}: it does not exist",
                where=self.where,
                todo="Compare with another snapshot, or read the whole snapshot",
            ) from error

    async def _compare(self, segment: int, base: SnapshotReader | None) -> list[ChunkChange]:
        """Return the blocks of a segment's chunks that may differ from `base`, or all with data without one."""
        if base is None:
            return await self._list_written(segment)
        if base.snapshot.predates_rescue:
            # A rescue may have lost writes after the caller copied the base. The copysets cannot tell which blocks
            # those were, so every block counts as changed.
            present = [(each, self._blocks_in_volume(each.index)) for each in await self._list_written(segment)]
            return [replace(each, bitmap=blocks, discarded=blocks & ~each.bitmap) for each, blocks in present]
        chunks = self._chunks_of(segment)
        earlier = base._chunks_of(segment)
        # A chunkserver can compare two chunks only if they are in the same copyset.
        if [group for group, _ in chunks] == [group for group, _ in earlier]:
            found = await self._request_reports(segment, base)
            # The chunks differ after a rollback. An older chunkserver ignores that, and leaves `base_chunk` at 0.
            if chunks == earlier or all(each.base_chunk for each in found.values()):
                return self._convert_reports(segment, found)
        # The segment is new, or an older chunkserver cannot follow its rollback. Every block with data may differ.
        pairs = zip(await self._list_written(segment), await base._list_written(segment), strict=True)
        return [replace(new, bitmap=new.bitmap | old.bitmap, discarded=old.bitmap & ~new.bitmap) for new, old in pairs]

    async def _list_written(self, segment: int) -> list[ChunkChange]:
        """Return the blocks with data of each chunk of a segment."""
        if segment in self._segments:
            return self._convert_reports(segment, await self._request_reports(segment, None))
        first = segment * CHUNKS_PER_SEGMENT
        return [ChunkChange(first + number, 0, 0, 0) for number in range(CHUNKS_PER_SEGMENT)]

    async def _request_reports(
        self,
        segment: int,
        base: SnapshotReader | None,
        *,
        estimate: bool = False,
        with_tags_of: Sequence[tuple[int, int]] = (),
    ) -> dict[int, ChunkChanges]:
        """Return what the copysets report of a segment, by chunk ID. Chunks that equal `base` may be missing.

        `with_tags_of` limits the result to these (group, chunk) pairs, and adds their tags.
        """
        chunks = with_tags_of or self._chunks_of(segment)
        found: dict[int, ChunkChanges] = {}
        for group in sorted({group for group, _ in chunks}):
            ids = [chunk for owner, chunk in chunks if owner == group]
            request = ChangedBlocksRequest(
                group, self.snapshot.volume_id, self.snapshot.sn, ids, estimate=estimate, with_tags=bool(with_tags_of)
            )
            if base is not None:
                request.base = base.snapshot.sn
                request.base_chunks = [chunk for owner, chunk in base._chunks_of(segment) if owner == group]
            reply = await self._call(MessageType.CHANGED_BLOCKS, group, msgspec.msgpack.encode(request), ANY_LENGTH)
            found |= {each.chunk: each for each in msgspec.msgpack.decode(reply, type=list[ChunkChanges])}
        return found

    def _blocks_in_volume(self, index: int) -> int:
        """Return the bitmap of the blocks of the chunk at `index` that lie before the end of the snapshot."""
        count = min(max(0, self.size - index * CHUNK_SIZE), CHUNK_SIZE) // BLOCK_SIZE
        return (1 << count) - 1

    def _convert_reports(self, segment: int, found: dict[int, ChunkChanges]) -> list[ChunkChange]:
        """Convert the reports about a segment's chunks, in the order of their positions."""
        changes = []
        for index, (_, chunk) in enumerate(self._chunks_of(segment), segment * CHUNKS_PER_SEGMENT):
            if each := found.get(chunk):
                # A chunk's version is the snapshot number at its last change, and can be 0. Use at least `born`, so
                # that the version differs from the one at this index before the segment was allocated or replaced.
                version = max(self._segments[segment].born, each.version)
                # A chunkserver does not know where the volume ends, and may report the whole chunk as changed.
                changed = int.from_bytes(each.changed, "little") & self._blocks_in_volume(index)
                discarded = changed & ~int.from_bytes(each.allocated, "little")
                changes.append(ChunkChange(index, version, changed, chunk, each.stamp, discarded, each.tags))
        return changes
