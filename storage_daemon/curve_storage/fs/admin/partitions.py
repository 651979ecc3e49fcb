"""Add metadata partitions to a file system, and find out what they contain.

An inode number has its partition's number above the low INO_BITS bits. A request goes to the partition of the inode
number that it is sent with: ROOT_INO for partition 0, and a `partition_ino` for any partition.

The root directory is in partition 0. Its entry for a quota directory in another partition is a *referral*. In a
*rescue*, an administrator declares disks lost, which loses any partition that had all its replicas on them.
"""

import asyncio
from contextlib import suppress
from typing import Final

from curve_storage.aio.tasks import gather_or_cancel
from curve_storage.client.cluster import Cluster
from curve_storage.errors import CurveError, FailedPrecondition
from curve_storage.fs.admin.lifecycle import admin_access
from curve_storage.fs.client.meta.client import MetadataClient
from curve_storage.fs.protocol.model import INO_BITS, ROOT_INO, PartitionTotals
from curve_storage.fs.protocol.requests.partitions import DescribePartition, FormatPartition
from curve_storage.fs.protocol.requests.quotas import SetQuota
from curve_storage.fs.protocol.requests.referrals import ChoosePartition, ListReferrals
from curve_storage.fs.protocol.requests.space import ReportPartitions
from curve_storage.fs.protocol.requests.trash import SetTrashRetention
from curve_storage.proto import filesystems_pb2 as pb
from curve_storage.proto import mds_pb2
from curve_storage.untrusted import shell_word

PROBE_TIMEOUT: Final = 2.0
"""Seconds after which a partition that has not answered is left out of a decision."""
_MIN_SKIPPED_INOS: Final = 1 << 32
_SKIPPED_INOS_RANGE: Final = 1 << (INO_BITS - 1)


async def grow(cluster: Cluster, name: str, count: int, *, recreate: bool = False) -> None:
    """Add partitions until a file system has `count` of them. An interrupted call continues when it is repeated.

    With `recreate`, the partitions that are missing after a rescue are replaced with empty ones.

    Raises NotFound, InvalidArgument if `count` is out of range, or another CurveError.
    """
    service = cluster.mds.filesystems
    async with admin_access(cluster, name) as (grant, metadata):
        reserved = await service.ReservePartitions(pb.PartitionsRequest(id=grant.filesystem.id, count=count))
        # Formatting recreates the active partitions that were lost, and leaves the others unchanged.
        for active in range(1, len(reserved.partitions)) if recreate else ():
            await _format(metadata, reserved, active << INO_BITS | ROOT_INO)
        for pending in reserved.pending_partitions:
            partition_ino = pending.number << INO_BITS | ROOT_INO
            # If the root already refers to directories in this partition, it existed before and the MDS has lost it.
            if not recreate and (await metadata.query(ROOT_INO, ListReferrals(pending.number))).referrals:
                raise FailedPrecondition(
                    f"cannot add partition {pending.number}: a partition with this number already has directories",
                    where=name,
                    todo="Recover it: curve metadata restore --in-place --force. If its disks are lost, give up its "
                    f"files: curve fs partitions {shell_word(name)} --add 1 --recreate",
                )
            # The MDS has only reserved the partition. It becomes active after it has been formatted.
            await _format(metadata, reserved, partition_ino)
            # All partitions share the quota and the store, so tell the new one how much the others use.
            others = await read_totals(metadata, excluded_ino=partition_ino)
            await metadata.execute(partition_ino, ReportPartitions(others))
            await service.ActivatePartitions(pb.PartitionsRequest(id=reserved.id, count=pending.number + 1))
            # Copy the settings again, because a concurrent change of them skips a partition that is not active yet.
            root = await metadata.query(ROOT_INO, DescribePartition())
            await metadata.execute(partition_ino, SetQuota(root.max_bytes, root.max_files))
            await metadata.execute(partition_ino, SetTrashRetention(root.trash_retention_seconds))


async def _format(metadata: MetadataClient, filesystem: pb.Filesystem, partition_ino: int) -> None:
    """Create a partition with the settings of partition 0. One that exists is not changed."""
    root = await metadata.query(ROOT_INO, DescribePartition())
    now = int(metadata.clock.wall() * 1e9)
    settings = root.retention_seconds, root.trash_retention_seconds, root.max_bytes, root.max_files
    # After a rescue, a lost partition may have had this number, and the new one must not reuse its inode numbers. It
    # therefore skips many. The lost partition may itself have skipped some, so the amount must differ each time. It is
    # derived from `history`, which is 0 until the first rescue, and gets a new random value with each one.
    skipped = _MIN_SKIPPED_INOS + filesystem.history % _SKIPPED_INOS_RANGE if filesystem.history else 0
    await metadata.execute(partition_ino, FormatPartition(now, *settings, filesystem.encrypted, skipped))


async def locate(cluster: Cluster, filesystem: pb.Filesystem) -> list[mds_pb2.Copyset]:
    """Return the copyset of each partition, with its members and its leader. Raises CurveError."""
    copysets: dict[tuple[int, int], mds_pb2.Copyset] = {}
    for pool in sorted({each.pool_id for each in filesystem.partitions}):
        listed = await cluster.mds.topology.ListCopysets(mds_pb2.ListCopysetsRequest(pool_id=pool))
        copysets |= {(pool, each.copyset_id): each for each in listed.copysets}
    return [copysets[each.pool_id, each.copyset_id] for each in filesystem.partitions]


async def read_totals(metadata: MetadataClient, excluded_ino: int = 0) -> dict[int, PartitionTotals]:
    """Return how much of the quota and the object store each partition uses, by partition number.

    Partitions that do not answer within PROBE_TIMEOUT are left out. With `excluded_ino`, the result is meant to be
    reported to that inode's partition, so it omits that partition and includes the trash of the others.
    """
    found: dict[int, PartitionTotals] = {}
    query = DescribePartition(with_trash=bool(excluded_ino))

    async def read(partition_ino: int) -> None:
        with suppress(CurveError, TimeoutError):
            async with asyncio.timeout(PROBE_TIMEOUT):
                found[partition_ino >> INO_BITS] = (await metadata.query(partition_ino, query)).totals

    await gather_or_cancel(read(each) for each in metadata.partition_inos if each != excluded_ino)
    return dict(sorted(found.items()))


async def rank_available(metadata: MetadataClient) -> list[int]:
    """Return the numbers of the available partitions, those with the fewest files first, or [0] if there is none."""
    totals = await read_totals(metadata) if len(metadata.partition_inos) > 1 else {}
    return sorted(totals, key=lambda number: totals[number].files) or [0]


async def choose(metadata: MetadataClient) -> int:
    """Return an inode number of the partition in which `quotas.create` would put a new quota directory."""
    reply = await metadata.query(ROOT_INO, ChoosePartition(await rank_available(metadata)))
    return reply.partition << INO_BITS | ROOT_INO
