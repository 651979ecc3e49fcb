"""What all tasks share: connections, task records, and the limits on memory and bandwidth.

A *task* is a backup, restore or copy that runs as a sequence of steps. One instance of the service is *active*, and
runs all tasks, but hands transfers of data to its *peers*, the other instances. A `TermContext` lasts for one such
period of leadership.

A backup stores its data in objects called *packs*, and lists it in *pages*. An *instant restore* makes its volume
usable first, and copies the data afterwards. A read of data that it has not copied yet waits for a *fetch*.

A task may have a *temporary* snapshot, which it deletes afterwards. To back up several volumes as of one instant, the
CSI driver takes their temporary snapshots together, before the tasks exist. Such a snapshot is *reserved*.
"""

import asyncio
from collections.abc import Mapping
from contextlib import suppress
from functools import cached_property
from weakref import WeakValueDictionary

from curve_storage.client.cluster import Cluster
from curve_storage.client.token_bucket import TokenBucket
from curve_storage.crypto.encryption import Sealer
from curve_storage.crypto.keyring import Keyring
from curve_storage.errors import NoBackupStore, NotFound, Unavailable
from curve_storage.model.snapshot_space import RESERVED_LABEL, TASK_LABEL
from curve_storage.proto import mds_pb2, snapshots_pb2
from curve_storage.snapshotclone.config import SnapshotCloneConfig
from curve_storage.snapshotclone.state.backup_records import BackupRecords
from curve_storage.snapshotclone.state.restore_holds import Restore, RestoreHolds
from curve_storage.snapshotclone.state.site_keys import SiteKeys
from curve_storage.snapshotclone.state.tasks import TaskTable
from curve_storage.snapshotclone.state.verifications import Verifications
from curve_storage.snapshotclone.steps.peers import Peers
from curve_storage.snapshotclone.steps.slots import Slots, TransferSlots
from curve_storage.snapshotclone.store.backup_reader import PageCache
from curve_storage.snapshotclone.store.format import Index
from curve_storage.snapshotclone.store.repository import Repository

RESERVATION_SECONDS = 3600.0
"""How long a snapshot that the CSI driver has taken in advance for a backup is kept if that backup never starts."""
IO_TIMEOUT_SECONDS = 60.0
MAX_UPLOADS = 4
"""The number of backups that may buffer packs in memory at a time."""
MAX_FETCHES = 16
"""The number of concurrent downloads for reads that wait for an instant restore. They ignore the rate limit."""
SHARED_PAGES = 128
"""The number of pages that all instant restores together keep in memory."""


def no_store_error() -> NoBackupStore:
    return NoBackupStore(
        "no store is configured for backups",
        todo="Set spec.backup of the CurveCluster, or `store` in the snapshotclone configuration",
    )


class TermContext:
    """The connections, limits and task records that all tasks share while this instance is the active one.

    `term` numbers that period of leadership, and is higher for every later one.
    """

    def __init__(
        self, config: SnapshotCloneConfig, cluster: Cluster, table: TaskTable, repository: Repository | None, term: int
    ) -> None:
        self.config = config
        self.cluster = cluster
        self.mds = cluster.mds
        self.clock = cluster.clock
        self.table = table
        self.term = term
        self.verifications = Verifications(table)
        self.site_keys = SiteKeys(table)
        self.transfers = TransferSlots(config.parallel_chunks)
        self.peers = Peers(config, self.clock)
        # Backups that fail must not keep healthy ones from the MAX_UPLOADS slots. They get three slots of their own:
        # two for those that begin to fail while they upload, and one for those that try again.
        self.uploads = Slots(MAX_UPLOADS, spare=2, retry=1)
        self.rate_limit = TokenBucket(config.bytes_per_second, self.clock.monotonic())
        self.fetches = TransferSlots(MAX_FETCHES)
        self.pages = PageCache(SHARED_PAGES)
        self.waiting_reads = 0
        """The number of reads that are waiting for an instant restore. Background copies slow down for them."""
        self.fetched_at = float("-inf")
        """The monotonic time at which such a read last stopped waiting."""
        self._repository = repository
        self._locks: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()

    @property
    def repository(self) -> Repository:
        if self._repository is None:
            raise no_store_error()
        return self._repository

    @property
    def keyring(self) -> Keyring | None:
        """The keyring as it was last read, or None if there is no backup target."""
        return self._repository.sealer.keyring if self._repository else None

    @cached_property
    def holds(self) -> RestoreHolds:
        async def list_pending() -> list[Restore]:
            volumes = (await self.mds.restores.List(mds_pb2.Empty())).entries
            return [Restore(each.restore.task, each.restore.backup) for each in volumes]

        return RestoreHolds(self.repository, self.table, self.clock, list_pending)

    @cached_property
    def records(self) -> BackupRecords:
        return BackupRecords(self.table, self.repository.where)

    def lock(self, key: str) -> asyncio.Lock:
        """Return the lock with this name. It exists only while somebody uses it."""
        return self._locks.setdefault(key, asyncio.Lock())

    async def get_volume(self, reference: mds_pb2.VolumeRef) -> mds_pb2.Volume:
        reply = await self.mds.namespace.GetVolume(mds_pb2.GetVolumeRequest(volume=reference))
        volume: mds_pb2.Volume = reply.volume
        return volume

    async def get_cluster_id(self) -> str:
        return str((await self.mds.admin.GetStatus(mds_pb2.Empty())).cluster_id)

    async def get_accepted_sealer(self) -> Sealer:
        """Return the `Sealer` that encrypts a new backup, after checking that the MDS accepts its active key.

        The active key is the one that the keyring selects for new data. The MDS has its own copy of the keyring, and
        names the only key that may be used, or has no say if it has no keyring. Use the returned `Sealer` instead of
        the repository's, which may change after the check.

        Raises:
            Unavailable: The MDS has not accepted the active key, which may have leaked or may be discarded.
        """
        sealer = self.repository.sealer
        name = sealer.active_key
        uses = await self.mds.admin.ListKeys(mds_pb2.Empty())
        if uses.HasField("accepted_key") and uses.accepted_key != sealer.keyring.fingerprints[name]:
            raise Unavailable(
                f"cannot encrypt the backup: the MDS does not accept the service's active key {name!r}",
                todo="After a rotation, wait a minute. Otherwise, correct the keyring as `curve status` says, and "
                "give the MDS and the snapshotclone service the same one",
            )
        return sealer

    async def get_shared_sealer(self) -> Sealer:
        """Return the `Sealer` for a backup of data, which a standby site restores. Raises as `get_accepted_sealer`.

        After a rotation, it uses the previous key until the other sites of all replications have the new one.
        """
        sealer = await self.get_accepted_sealer()
        return sealer.with_active_key(await self.site_keys.choose_key(sealer.keyring))

    async def write_checkpoint(self, index: Index) -> None:
        """Record in the backup target what a running backup has uploaded so far, so that a retry can continue.

        The record contains the keys of the backup's data, so this raises Unavailable if the MDS does not accept the
        active encryption key.
        """
        await self.repository.write_checkpoint(index, await self.get_shared_sealer())

    async def is_orphaned(self, labels: Mapping[str, str]) -> bool:
        """Return whether a snapshot with these labels is a temporary one whose task no longer exists.

        Task records are not part of a metadata backup, so a restore can leave such a snapshot without its task.
        """
        if TASK_LABEL not in labels or labels[TASK_LABEL] in self.table.tasks:
            return False
        # An instance that has lost its leadership does not know the tasks of its successor. It raises here.
        await self.table.confirm_leadership()
        return True

    async def is_abandoned(self, snapshot: snapshots_pb2.Snapshot) -> bool:
        """Return whether a snapshot was reserved for a backup that has not started in time, or whose task was lost."""
        # The absolute value also lets a snapshot expire whose time is in the future because of a wrong clock.
        age = abs(self.clock.wall() - snapshot.created_ms / 1000)
        if RESERVED_LABEL not in snapshot.labels or age < RESERVATION_SECONDS:
            return False
        await self.table.confirm_leadership()
        # Only the active instance knows all tasks. A task that adopts a reserved snapshot records its name.
        return not any(task.snapshot == snapshot.name and not task.ended for task in self.table.tasks.values())

    async def delete_snapshot(self, volume_id: int, name: str) -> None:
        reference = snapshots_pb2.SnapshotRef(volume=mds_pb2.VolumeRef(id=volume_id), name=name)
        with suppress(NotFound):
            await self.mds.snapshots.Delete(snapshots_pb2.DeleteRequest(snapshot=reference))
