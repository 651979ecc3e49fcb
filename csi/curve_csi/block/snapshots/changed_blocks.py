"""The CSI snapshot metadata service, which tells backup programs which ranges of a snapshot they need to read.

A *local* snapshot is one that is stored with its volume, as opposed to a backup. `sn` is a snapshot's sequence number,
which increases with each snapshot of the volume.
"""

from collections.abc import AsyncIterator
from contextlib import aclosing
from typing import Any

from curve_csi.block.backend import BlockBackend
from curve_csi.block.snapshots.local import LocalSnapshots, reference_to
from curve_csi.proto import csi_pb2 as csi
from curve_csi.proto import csi_pb2_grpc
from curve_csi.snapshots import handles
from curve_storage.block.client.snapshot_reader import SnapshotReader
from curve_storage.client.cluster import Cluster
from curve_storage.errors import InvalidArgument, OutOfRange
from curve_storage.proto import snapshots_pb2 as pb

MAX_RANGES_PER_MESSAGE = 4096


class SnapshotMetadataService(csi_pb2_grpc.SnapshotMetadataServicer):
    """Streams the allocated or changed ranges of local snapshots. It may report too much, but never too little."""

    def __init__(self, backend: BlockBackend, cluster: Cluster) -> None:
        self._local = LocalSnapshots(backend)
        self._cluster = cluster

    async def GetMetadataAllocated(
        self, request: csi.GetMetadataAllocatedRequest, context: Any
    ) -> AsyncIterator[csi.GetMetadataAllocatedResponse]:
        snapshot = await self._get(request.snapshot_id)
        async for ranges in self._batches(snapshot, 0, request.starting_offset, request.max_results):
            yield csi.GetMetadataAllocatedResponse(
                block_metadata_type=csi.VARIABLE_LENGTH, volume_capacity_bytes=snapshot.size, block_metadata=ranges
            )

    async def GetMetadataDelta(
        self, request: csi.GetMetadataDeltaRequest, context: Any
    ) -> AsyncIterator[csi.GetMetadataDeltaResponse]:
        base = await self._get(request.base_snapshot_id)
        target = await self._get(request.target_snapshot_id)
        if base.volume_id != target.volume_id or base.sn >= target.sn:
            raise InvalidArgument(
                f"cannot compare {target.volume_path}@{target.name} with {base.volume_path}@{base.name}",
                where="base_snapshot_id",
                todo="Pass an earlier snapshot of the same volume as the base",
            )
        async for ranges in self._batches(target, base.sn, request.starting_offset, request.max_results):
            yield csi.GetMetadataDeltaResponse(
                block_metadata_type=csi.VARIABLE_LENGTH, volume_capacity_bytes=target.size, block_metadata=ranges
            )

    async def _get(self, csi_id: str) -> pb.Snapshot:
        if handles.is_backup(csi_id):
            raise InvalidArgument(
                "changed blocks are not tracked for backups", where=csi_id, todo="Use a snapshot of the type local"
            )
        return await self._local.get(csi_id)

    async def _batches(
        self, snapshot: pb.Snapshot, base_sn: int, offset: int, max_results: int
    ) -> AsyncIterator[list[csi.BlockMetadata]]:
        """Yield the ranges from `offset` on that changed after the snapshot `base_sn`, or all allocated ones for 0.

        There is always one batch, so that the caller learns the volume's size.
        """
        if max_results < 0:
            raise InvalidArgument("max_results is negative", where="max_results", todo="Pass 0 or more")
        if not 0 <= offset <= snapshot.size:
            raise OutOfRange(
                f"the offset {offset} is outside the volume", where="starting_offset", todo=f"Pass 0 to {snapshot.size}"
            )
        limit = min(max_results or MAX_RANGES_PER_MESSAGE, MAX_RANGES_PER_MESSAGE)
        batch: list[csi.BlockMetadata] = []
        async with aclosing(await SnapshotReader.open(self._cluster, reference_to(snapshot))) as reader:
            async for start, length in reader.extents(base_sn=base_sn, offset=offset):
                if len(batch) == limit:
                    yield batch
                    batch = []
                batch.append(csi.BlockMetadata(byte_offset=start, size_bytes=length))
        yield batch
