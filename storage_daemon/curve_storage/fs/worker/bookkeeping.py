"""Update a partition's quota totals and the metrics of its quota directories, and correct the referrals to it.

`maintainer` calls each of these periodically. They raise CurveError. A `partition_ino` is an inode number that serves
only to address a partition: its high bits are the partition's number, and ROOT_INO stands for partition 0.

A *quota directory* is a directory in the root with a quota of its own, such as that of a PVC. Partition 0 holds the
root. If a quota directory lives in another partition, its entry in the root is a *referral* to that partition. No
command changes two partitions, so an interruption can leave a referral without its directory. A *rescue* continues a
partition from a minority of its replicas, which may have lost the latest commands.
"""

import os
from typing import Final, NamedTuple

from curve_storage.fs.admin import quotas, referrals
from curve_storage.fs.maintenance.session import RENEW_INTERVAL, MaintenanceSession
from curve_storage.fs.protocol.model import INO_BITS, ROOT_INO, PartitionTotals, QuotaDirectory
from curve_storage.fs.protocol.requests.partitions import DescribePartition
from curve_storage.fs.protocol.requests.space import ReportPartitions, SpaceReply
from curve_storage.fs.worker import metrics
from curve_storage.telemetry import logs
from curve_storage.telemetry.claims import CLAIM_LABEL
from curve_storage.telemetry.scraped import printable

_TOTALS_TTL: Final = 3 * RENEW_INTERVAL
"""Seconds after which the totals of a partition that does not answer are no longer passed on."""

_log = logs.get("fs-worker")


class TotalsReading(NamedTuple):
    """A partition's totals, and the monotonic time at which they were read."""

    totals: PartitionTotals
    read_at: float


class TotalsExchange:
    """Tells a partition the *totals* of the others: how much of the file system's quota and store they use.

    Partitions cannot ask each other. The exchanges of one file system therefore share `readings`, in which each stores
    what it has read from its own partition, by partition number.
    """

    def __init__(self, session: MaintenanceSession, partition_ino: int, readings: dict[int, TotalsReading]) -> None:
        self._session = session
        self._name = session.filesystem.name
        self._partition_ino = partition_ino
        self._number = partition_ino >> INO_BITS
        self._readings = readings
        self._reported: dict[int, PartitionTotals] | None = None

    async def exchange(self) -> None:
        """Read what this partition uses, and tell it what the others use if that has changed."""
        metadata = self._session.metadata
        # The size of the trash is costly to read, and only other partitions need it.
        query = DescribePartition(with_trash=len(metadata.partition_inos) > 1)
        own = (await metadata.query(self._partition_ino, query)).totals
        now = metadata.clock.monotonic()
        self._readings[self._number] = TotalsReading(own, now)
        metrics.record_partition(self._name, self._number, own)
        others = {
            number: reading.totals
            for number, reading in self._readings.items()
            if number != self._number and now - reading.read_at <= _TOTALS_TTL
        }
        # If the full store has just refused the objects of a tenant (usually a namespace), its trash may be purged. A
        # partition remembers such a refusal only briefly, so it is reported again even if nothing has changed.
        has_refusals = any(each.refused_tenants for each in others.values())
        if (others != self._reported or has_refusals) and len(metadata.partition_inos) > 1:
            await metadata.execute(self._partition_ino, ReportPartitions(others))
            self._reported = others


class ReferralRepair:
    """Makes the root directory's referrals to one partition match the quota directories there."""

    def __init__(self, session: MaintenanceSession, partition_ino: int) -> None:
        self._session = session
        self._partition_ino = partition_ino
        self._unused_in_last_round: set[bytes] = set()

    async def repair(self) -> None:
        """Remove the referrals that interrupted creations and deletions have left, and add those that a rescue lost."""
        # Partition 0 holds the root directory itself, so no referral leads to it.
        if self._partition_ino == ROOT_INO:
            return
        metadata = self._session.metadata
        referred = await referrals.list_names(metadata, self._partition_ino)
        existing = {each.name for each in await quotas.list_partition(metadata, self._partition_ino)}
        # A rescue can leave partition 0 further behind than this one, whose newest directories are then unreachable.
        # Adding their referrals is safe even if a directory is just being created or deleted. It is done only once
        # `history` is not 0, which means that disks were lost. Before then, a missing referral shows damage, which fsck
        # must still be able to find.
        if self._session.filesystem.history:
            for name in sorted(existing - referred):
                await referrals.assign_name(metadata, name, self._partition_ino)
        unused = referred - existing
        # A creation adds the referral before the directory, so release a name only if it was unused in the previous
        # round too. Releasing it earlier would be safe, because `release_name` first revokes the name in this
        # partition, which fails if the directory exists by then. But the creation would have to start again.
        for name in sorted(unused & self._unused_in_last_round):
            await referrals.release_name(metadata, name)
        self._unused_in_last_round = unused


class DirectoryMonitor:
    """Reports the usage of the quota directories of one partition."""

    def __init__(self, session: MaintenanceSession, partition_ino: int) -> None:
        self._session = session
        self._name = session.filesystem.name
        self._partition_ino = partition_ino
        self._space = SpaceReply()
        self._directories: list[QuotaDirectory] = []
        # The quota directories whose writes were refused at the last measurement, so that each is logged once.
        self._refused_directories: set[int] = set()

    def update_space(self, space: SpaceReply) -> None:
        """Record the partition's latest space usage."""
        self._space = space

    async def measure(self) -> None:
        """Update the metrics of each quota directory, and warn about those whose writes have begun to be refused."""
        current = await quotas.list_partition(self._session.metadata, self._partition_ino)
        await metrics.record_directories(self._name, self._directories, current, self._space)
        self._directories = current
        refused = {each.quota_dir for each in self._space.directories if each.refused}
        for each in current:
            if each.ino in refused and each.ino not in self._refused_directories:
                _log.warning(
                    "writes to a quota directory fail, because the object store is nearly full and the directory takes "
                    "more than its size together with its snapshots",
                    filesystem=self._name,
                    directory=printable(os.fsdecode(each.name)),
                    claim=each.labels.get(CLAIM_LABEL, ""),
                    hint="Delete some of its snapshots or clones, or enlarge the store",
                )
        self._refused_directories = refused
