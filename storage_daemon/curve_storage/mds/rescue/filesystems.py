"""End the mounts of the file systems that have a partition or objects in a copyset that is being rescued.

In a *rescue*, a copyset that has lost its quorum continues from one replica, the *survivor*. That may lack acknowledged
commands, so no mount may continue with its caches, leases and locks. `rescue.procedure` calls these methods:

1. `fence` deletes the MDS's records of the mounts, so that they get no further access token. It also gives the file
   system a new random `history`, which makes the nodes discard their disk caches.
2. `list_partitions` supplies the IDs of those mounts for the order to the survivor. The survivor ends their sessions
   before it serves any request, and skips the inode numbers that it may have lost track of (see `ResumeAfterRescue`).
3. `accept` clears the *mark*, `rescued_ms`, when an administrator has accepted that writes may be lost.

A *restore* replaces the MDS's records with a backup. If the metaservers have a file system that the backup lacks, the
restore stores a `FindingRecord` for it. Such a file system is *unadopted* until it gets a `FilesystemRecord` again.
"""

from collections.abc import Set

from msgspec.structs import replace

from curve_storage.aio.pacing import batches
from curve_storage.mds.context import MdsContext
from curve_storage.mds.filesystems.mounts import MAX_MOUNTS
from curve_storage.mds.filesystems.registry import FilesystemRegistry
from curve_storage.mds.state import restore_findings
from curve_storage.mds.state.records import EntryRecord, FilesystemRecord, FindingRecord
from curve_storage.mds.state.store import MAX_CHANGES
from curve_storage.mds.state.tables import CopysetKey
from curve_storage.mds.topology.orders import RescuedPartition
from curve_storage.mds.view.store_users import find_store_users


class FilesystemRescue:
    """Carries out the parts of a rescue that concern file systems."""

    def __init__(self, context: MdsContext, registry: FilesystemRegistry) -> None:
        self._context = context
        self._registry = registry

    async def fence(self, copysets: Set[CopysetKey]) -> None:
        """Remove the mounts of the file systems in these copysets, and mark the file systems as rescued.

        That includes a file system whose metadata is intact, but whose object store is on a volume that is being
        rescued. Its mounts would otherwise commit files whose objects they uploaded before the rescue lost them.
        """
        pools = {pool for pool, _ in copysets}
        async with self._registry.lock:
            store_users = self._find_users_of_fenced_stores()
            for record in list(self._context.tables.filesystems.values()):
                # After a restore of the metadata, the record may lack a partition in these copysets. The restore
                # therefore marks all file systems of the pool, and those are fenced too.
                is_marked = record.rescued_ms and any(pool in pools for pool, _ in record.partitions)
                if not is_marked and copysets.isdisjoint(record.partitions) and record.name not in store_users:
                    continue
                await self._fence_filesystem(record)
            await self._remove_unadopted_mounts(pools, is_store_fenced=bool(self._list_fenced_stores()))

    async def fence_store_users(self, volume: EntryRecord) -> None:
        """Remove the mounts of the file systems that have objects in a volume, and mark the file systems as rescued.

        Call this before the volume's lost data becomes zeros. A mount would otherwise commit files whose objects it
        uploaded before the loss. This does nothing unless the volume is an object store that is in use.
        """
        tables = self._context.tables
        if volume.id not in tables.store_volumes or volume.is_deleted:
            return
        async with self._registry.lock:
            users = find_store_users(tables.filesystems.values(), volume)
            for record in [each for each in tables.filesystems.values() if each.name in users]:
                await self._fence_filesystem(record)
            await self._remove_unadopted_mounts(frozenset(), is_store_fenced=True)

    async def _fence_filesystem(self, record: FilesystemRecord) -> None:
        context = self._context
        mounts = self._registry.mounts(record.id)
        # The IDs are stored first, because the order to the survivor needs them even after a crash.
        rescued = replace(record, ended_mounts=self._list_mounts(record), rescued_ms=max(1, context.now_ms()))
        await context.state.commit(replace(rescued, history=context.rng.getrandbits(63)))
        async for batch in batches(mounts, MAX_CHANGES):
            await context.state.commit(delete=batch)
        context.on_event("filesystem_fenced", {"filesystem": record.name, "mounts": len(mounts)})

    async def _remove_unadopted_mounts(self, pools: Set[int], *, is_store_fenced: bool) -> None:
        """Remove the mounts of the unadopted file systems that may be affected. Those get the mark when adopted."""
        for finding in self._list_unadopted():
            # The stores of such a file system are unknown, so it may use any of them.
            if is_store_fenced or any(pool in pools for pool, _ in finding.partitions):
                await self._context.state.commit(replace(finding, ended_mounts=self._list_mounts(finding)))
                async for batch in batches(self._registry.mounts(finding.id), MAX_CHANGES):
                    await self._context.state.commit(delete=batch)

    def _list_unadopted(self) -> list[FindingRecord]:
        return [each for each in self._context.tables.findings.values() if each.kind == restore_findings.FILESYSTEM]

    def _list_fenced_stores(self) -> list[EntryRecord]:
        """Return the volumes of the object stores that are in use and await their repair."""
        tables = self._context.tables
        rescued = (tables.entries[each] for each in tables.store_volumes & tables.rescued_volumes)
        return [volume for volume in rescued if volume.needs_repair and not volume.is_deleted]

    def _find_users_of_fenced_stores(self) -> set[str]:
        filesystems = self._context.tables.filesystems.values()
        return {name for volume in self._list_fenced_stores() for name in find_store_users(filesystems, volume)}

    def _list_mounts(self, record: FilesystemRecord | FindingRecord) -> tuple[int, ...]:
        """Return the IDs of the mounts that earlier rescues have ended, followed by those of the present mounts."""
        present = (each.id for each in self._registry.mounts(record.id))
        return tuple(dict.fromkeys((*record.ended_mounts, *present)))[-2 * MAX_MOUNTS :]

    def list_partitions(self, key: CopysetKey, *, is_fenced: bool) -> tuple[RescuedPartition, ...]:
        """Return the partitions in a copyset, with the mounts from before its rescue.

        `is_fenced` says whether `fence` has run. It has not during a restore, when the survivor gets its order first.
        """
        records: list[FilesystemRecord | FindingRecord] = [
            *self._context.tables.filesystems.values(),
            *self._list_unadopted(),
        ]
        return tuple(
            RescuedPartition(record.id, number, record.ended_mounts if is_fenced else self._list_mounts(record))
            for record in records
            for number, copyset in enumerate(record.partitions)
            if copyset == key
        )

    async def accept(self) -> list[str]:
        """Stop reporting the file systems whose rescue has finished, and return their names."""
        tables = self._context.tables
        async with self._registry.lock:
            rescued = (each for each in tables.filesystems.values() if each.rescued_ms)
            finished = [each for each in rescued if tables.rescuing.isdisjoint(each.partitions)]
            await self._context.state.commit_in_batches([replace(each, rescued_ms=0) for each in finished])
        return [each.name for each in finished]
