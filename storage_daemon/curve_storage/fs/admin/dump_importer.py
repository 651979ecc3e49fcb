"""Create a new file system from a dump, the file with another one's metadata that `dump` has written.

`restore` loads the dump into a temporary database and checks it before it creates anything. It then copies the objects
with the contents of files into the new file system's only store, and finally sends the metadata to the metaservers.

Partition 0 was dumped first, so it can lack what was created in the others while the dump was being written:

- the referrals of new quota directories, which `_add_missing_referrals` adds;
- the entries of new snapshots in its list. `abandon_unlisted_snapshots` has those snapshots removed.
"""

import errno
import os
import secrets
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from itertools import chain
from pathlib import Path
from typing import Final

from curve_storage.aio.tasks import gather_or_cancel
from curve_storage.client.cluster import Cluster
from curve_storage.errors import (
    AlreadyExists,
    Corruption,
    FailedPrecondition,
    InvalidArgument,
    NotFound,
)
from curve_storage.fs.admin import dump, lifecycle, quotas, referrals, stores
from curve_storage.fs.client.meta.client import RemoteMetadataClient
from curve_storage.fs.metadata import consistency, dump_import, keys, traversal
from curve_storage.fs.metadata.ops import snapshot_catalog
from curve_storage.fs.metadata.partition import Partition
from curve_storage.fs.metaserver.kv_store import KvStore
from curve_storage.fs.protocol import dump_format
from curve_storage.fs.protocol.model import INO_BITS, ROOT_INO
from curve_storage.fs.protocol.requests.base import encode
from curve_storage.fs.protocol.requests.partitions import ImportPage
from curve_storage.fs.protocol.requests.quotas import DeleteQuotaDirectory
from curve_storage.fs.protocol.snapshots import Snapshot
from curve_storage.fs.protocol.store_table import StoreEntry, StorePhase, StoreTable
from curve_storage.objectstore.api import MARKER_NAME, ObjectStore
from curve_storage.proto import filesystems_pb2 as pb
from curve_storage.units import KiB
from curve_storage.untrusted import shell_word

_PAGE_BYTES: Final = 256 * KiB
"""The approximate size in bytes of one page of an import."""
_MAX_STORE_ID: Final = 10_000
"""A dump with a higher store ID counts as corrupt, because the store table needs an entry for each ID."""
_MAX_CONCURRENT_COPIES: Final = 8
"""The number of objects that an import copies concurrently."""


async def restore(
    cluster: Cluster,
    name: str,
    path: Path,
    *,
    sources: Sequence[ObjectStore],
    store: str,
    options: Mapping[str, str],
    pool: str = "",
) -> list[str]:
    """Create a file system from a dump, and copy its objects from `sources` into a single store.

    Raises AlreadyExists, Corruption, another CurveError or OSError. A partly imported file system cannot be mounted and
    has to be deleted. If the dumped one was encrypted, the new one has the same data key, and needs its master key.

    Returns:
        The paths of files whose objects have been deleted since the dump. Reading those ranges fails with EIO.
    """
    if name in [each.name for each in (await cluster.mds.filesystems.List(pb.ListRequest())).filesystems]:
        raise AlreadyExists(
            "cannot import the dump: a file system with this name already exists",
            where=name,
            todo="Choose another name. If an earlier import failed, delete it first: curve fs delete "
            f"{shell_word(name)}",
        )
    with dump.temporary_store() as kv_store:
        partitions = dump.read(path, kv_store)
        _check_consistency(partitions, path)
        abandon_unlisted_snapshots(kv_store, partitions)
        has_objects = any(next(_iter_objects(each), None) for each in partitions)
        if has_objects:
            await _check_sources(sources)
        table = merged_store_table(partitions)
        encrypted = partitions[0].state.encrypted
        key_record = partitions[0].get(keys.KEY_RECORD) or b""
        if encrypted and not key_record:
            raise Corruption("the dump is encrypted, but has no data key", where=str(path), todo="Use another dump")
        incomplete = set[int]()

        async def fill(target: ObjectStore, metadata: RemoteMetadataClient) -> None:
            """Fill the new file system. `lifecycle.create` calls this before it lets anything mount it."""
            incomplete.update(await copy_objects(partitions, sources, target))
            await import_partitions(metadata, name, partitions)
            # The slices keep their store IDs, so a dump that used several stores needs a table that redirects them.
            if table.version:
                async with stores.administer(cluster, name) as admin:
                    await admin.commit(table)

        await lifecycle.create(
            cluster, name, store=store, options=options, pool=pool, partitions=len(partitions),
            encrypted=encrypted, key_record=key_record, fill=fill,
        )  # fmt: skip
        paths = (found for each in partitions for found in traversal.find_paths(each, incomplete).values())
        return sorted(map(os.fsdecode, paths))


def _check_consistency(partitions: list[Partition], path: Path) -> None:
    for partition in partitions:
        for ino, what in consistency.find_problems(partition):
            raise Corruption(f"the dump is inconsistent at inode {ino}: {what}", where=str(path))


async def import_partitions(metadata: RemoteMetadataClient, name: str, partitions: list[Partition]) -> None:
    """Fill the new, empty partitions of the file system `name`. Raises AlreadyExists or another CurveError."""
    # A partition accepts the pages of only one attempt, so two concurrent imports cannot mix their data.
    attempt = secrets.randbits(63)
    now = int(metadata.clock.wall() * 1e9)
    for partition in partitions:
        partition_ino = partition.number << INO_BITS | ROOT_INO
        for page in _iter_pages(partition):
            if (await metadata.execute(partition_ino, ImportPage(attempt, page), expected=(errno.EEXIST,))).errno:
                raise AlreadyExists(
                    "another client is creating a file system with this name", where=name, todo="Choose another name"
                )
    await _add_missing_referrals(metadata, now)


async def _add_missing_referrals(metadata: RemoteMetadataClient, now: int) -> None:
    """Give every quota directory its name in the root directory, or move it to the trash if that name is taken.

    A dump can have two with the same name: one was deleted after its partition had been dumped, and a new one was then
    created in a later partition. The older keeps the name, and the newer can be restored from the trash.
    """
    for each in await quotas.list_directories(metadata):
        if not await referrals.assign_name(metadata, each.name, each.ino):
            await metadata.execute(each.ino, DeleteQuotaDirectory(each.ino, now, to_trash=True, restores=each.restores))


def abandon_unlisted_snapshots(kv_store: KvStore, partitions: list[Partition]) -> None:
    """Mark the snapshots that partition 0 does not list for removal, so that they keep no objects.

    Each is added to that list as an *unnamed* snapshot without sessions. The maintenance worker removes those.
    """
    first = partitions[0]
    numbers = [each.number for each in partitions]
    listed = {snapshot_catalog.decode(value).id for _, value in traversal.iter_pairs(first, keys.SNAPSHOT)}
    for partition in partitions[1:]:
        # Both kinds of keys hold a partition's part of a snapshot, and begin with the snapshot's ID.
        for kind in (keys.SNAPSHOT_PAGE, keys.CAPTURED):
            present = {keys.first_number(key) for key, _ in traversal.iter_pairs(partition, kind)}
            for snapshot_id in present - listed:
                record = encode(Snapshot(snapshot_id, name="", source=b"", time=0, partitions=numbers))
                kv_store.write({first.prefix + keys.key(keys.UNNAMED_SNAPSHOT, snapshot_id): record})


def merged_store_table(partitions: list[Partition]) -> StoreTable:
    """Return the list of object stores for an import, in which every store ID of the dump leads to store 0.

    Raises Corruption if the dump has an implausibly high store ID.
    """
    slices = chain.from_iterable(map(traversal.iter_needed_slices, partitions))
    highest = max((each.objects.store for _, _, each in slices if each.objects), default=0)
    if highest > _MAX_STORE_ID:
        raise Corruption(f"cannot import the dump: it has the implausible store ID {highest}", todo="Use another dump")
    # A removed store redirects its ID to its target, which is store 0 by default.
    removed = [StoreEntry(phase=StorePhase.REMOVED)] * highest
    # Version 0 stands for a file system that has only ever had one store.
    return StoreTable(1 if removed else 0, (StoreEntry(), *removed))


async def _check_sources(sources: Sequence[ObjectStore]) -> None:
    """Raise an error unless there are sources, and each has the marker object that identifies a file system's store.

    With a wrong location, the import would otherwise succeed and merely report every file as incomplete.
    """
    if not sources:
        raise InvalidArgument(
            "cannot import the dump: its files have data in objects, but no source for them was given",
            todo="Specify the source with --objects-of or --objects",
        )
    try:
        for source in sources:
            await source.get(MARKER_NAME, 0, 1)
    except NotFound:
        raise FailedPrecondition(
            "the source location does not contain the objects of a Curve file system",
            where=source.where,
            todo="Use the location that `curve fs show` prints as `objects`",
        ) from None


def _iter_objects(partition: Partition) -> Iterator[tuple[int, str, int]]:
    """Yield the inode number, the name and the size of every object that the dumped files refer to."""
    for ino, _, record in traversal.iter_needed_slices(partition):
        assert record.objects is not None
        for block, name in enumerate(record.objects.names(ino, record.length)):
            yield ino, name, record.object_size(block)


async def copy_objects(partitions: list[Partition], sources: Sequence[ObjectStore], target: ObjectStore) -> set[int]:
    """Copy each object of a dump from whichever source has it, and return the inodes whose objects are incomplete.

    Names are unique across the stores of a file system, and a drain may have moved an object since the dump.
    """
    objects = chain.from_iterable(map(_iter_objects, partitions))
    incomplete = set[int]()

    async def copy() -> None:
        for ino, name, size in objects:
            data = await _read_best_copy(sources, name, size)
            if len(data) != size:
                incomplete.add(ino)
            if data:
                await target.put(name, data)

    # The concurrent calls share one iterator, so each object is copied once.
    await gather_or_cancel(copy() for _ in range(_MAX_CONCURRENT_COPIES))
    if incomplete:
        # A source may have been drained and removed during the copy. The objects then exist in another store, so fail
        # instead of reporting them as deleted.
        await _check_sources(sources)
    return incomplete


async def _read_best_copy(sources: Sequence[ObjectStore], name: str, size: int) -> bytes | memoryview:
    """Return the first complete copy of an object, or else the longest, which is empty if no source has one."""
    best: bytes | memoryview = b""
    for source in sources:
        with suppress(NotFound):
            best = max(best, await source.get(name, 0, size), key=len)
        if len(best) == size:
            break
    return best


def _iter_pages(partition: Partition) -> Iterator[list[dump_format.Pair]]:
    """Yield the dump's keys and values in pages for `ImportPage` commands.

    The partition's state comes last, because it completes the import.
    """
    page: list[dump_format.Pair] = []
    size = 0
    for kind in sorted(dump_import.IMPORTED_KINDS, key=lambda kind: kind == keys.STATE):
        for key, value in traversal.iter_pairs(partition, kind):
            if size >= _PAGE_BYTES:
                yield page
                page = []
                size = 0
            page.append((key, value))
            size += len(key) + len(value)
    yield page
