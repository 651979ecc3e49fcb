"""Export a live file system's metadata as a point-in-time `CURVEFS` dump, and import a dump as a new file system.

A dump has the keys and values of the metaservers, but not the objects with the contents of files. The partitions are
exported one after another, beginning with partition 0, so each is consistent in itself, but later ones are newer.
Partition 0 has the list of snapshots and the *referrals*, the entries of the root directory that lead to quota
directories in other partitions. Both can lack what was created during the dump, so an import adds the missing referrals
(`import_partitions`) and removes the unlisted snapshots (`abandon_unlisted_snapshots`).

Files refer to their objects through *slices*, the records of written ranges. Each slice has the ID of its object store.

A *pair* is a key with its value. `partition_ino` is any inode number in a partition, and routes a request to it.

An import loads the dump into a temporary database and checks it before it creates anything. It then copies the objects
into the new file system's only store, and finally sends the metadata.
"""

from __future__ import annotations

import errno
import os
import secrets
import tempfile
from collections.abc import AsyncIterator, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from itertools import chain
from pathlib import Path
from typing import Final

import msgspec

from curve_storage.aio.tasks import gather_or_cancel
from curve_storage.client.cluster import Cluster
from curve_storage.errors import (
    AlreadyExists,
    Corruption,
    FailedPrecondition,
    InvalidArgument,
    NewerVersion,
    NoSpace,
    NotFound,
    Unavailable,
)
from curve_storage.fs.admin import lifecycle, quotas, referrals, stores
from curve_storage.fs.client.meta.client import RemoteMetadataClient
from curve_storage.fs.metadata import consistency, dump_import, keys, traversal
from curve_storage.fs.metadata.ops import snapshot_catalog
from curve_storage.fs.metadata.partition import Partition
from curve_storage.fs.metaserver.kv_store import KvStore, shared_cache
from curve_storage.fs.metaserver.state_machine import FORMAT
from curve_storage.fs.protocol import dump_format
from curve_storage.fs.protocol.model import INO_BITS, ROOT_INO
from curve_storage.fs.protocol.requests.base import encode
from curve_storage.fs.protocol.requests.partitions import ExportPage, ImportPage
from curve_storage.fs.protocol.requests.quotas import DeleteQuotaDirectory, GetUsage
from curve_storage.fs.protocol.requests.space import HoldGarbage
from curve_storage.fs.protocol.snapshots import Snapshot
from curve_storage.fs.protocol.store_table import StoreEntry, StorePhase, StoreTable
from curve_storage.objectstore.api import MARKER_NAME, ObjectStore
from curve_storage.proto import filesystems_pb2 as pb
from curve_storage.system import headroom
from curve_storage.system.atomic_file import fsync_directory
from curve_storage.units import KiB, MiB
from curve_storage.untrusted import shell_word

_PAGE_BYTES: Final = 256 * KiB
"""The approximate size in bytes of one page of an import."""
_MAX_STORE_ID: Final = 10_000
"""A dump with a higher store ID counts as corrupt, because the store table needs an entry for each ID."""
_MAX_CONCURRENT_COPIES: Final = 8
"""The number of objects that an import copies concurrently."""


async def export_pages(metadata: RemoteMetadataClient, filesystem: int) -> AsyncIterator[list[dump_format.Pair]]:
    """Yield pages of a file system's keys and values in sorted order, as the metaservers store them.

    Raises Unavailable if the metaserver loses its point-in-time view of the data meanwhile, or another CurveError.
    """
    for partition_ino in metadata.partition_inos:
        # This query raises an error if the partition does not exist, whereas an export would just be empty.
        await metadata.query(partition_ino, GetUsage())
        prefix = keys.prefix(filesystem, partition_ino >> INO_BITS)
        # The first request with this new ID creates the point-in-time view from which all pages are read.
        view = secrets.randbits(63)
        after = b""
        while True:
            reply = await metadata.query(partition_ino, ExportPage(view, after), expected=(errno.ESTALE, errno.EBUSY))
            if not reply.pairs:
                break
            yield [(prefix + key, value) for key, value in reply.pairs]
            after, _ = reply.pairs[-1]
        if reply.errno:
            why = (
                "too many exports are running"
                if reply.errno == errno.EBUSY
                else "the metaserver leader changed, or the export timed out"
            )
            raise Unavailable(f"failed to export the file system's metadata: {why}", todo="Retry the command")
        # Close the view.
        await metadata.query(partition_ino, ExportPage(view, None))


@contextmanager
def temporary_store() -> Iterator[KvStore]:
    """Provide an empty database in the temporary directory, because the metadata may not fit into memory."""
    with tempfile.TemporaryDirectory(prefix="curvefs-") as directory:
        kv_store = KvStore(Path(directory), shared_cache(64 * MiB), create=True)
        try:
            yield kv_store
        finally:
            kv_store.close()


def check_headroom(kv_store: KvStore) -> None:
    """Raise NoSpace if a temporary database is on a node's boot disk, and would leave too little of it free."""
    if headroom.is_node_disk(kv_store.path) and not headroom.room_for_database(kv_store.path, kv_store.size()):
        raise NoSpace(
            f"failed to copy the file system's metadata: less than {headroom.MIN_FREE:.0%} of the disk would stay free",
            where=str(kv_store.path.parent),
            todo="Free space on this node, or set TMPDIR to a directory on another disk",
        )


async def save(cluster: Cluster, name: str, path: Path, keep_seconds: int = 0) -> int:
    """Write a dump of a file system to `path`, atomically and durably, and return the number of pairs.

    The objects that the dump refers to are kept for `keep_seconds`, unless the store runs short of space. Raises
    CurveError or OSError.
    """
    try:
        return await _save(cluster, name, path, keep_seconds)
    except OSError as error:
        if error.filename is not None and Path(error.filename).resolve().parent == path.parent.resolve():
            # Report the path that the user gave, not that of a temporary file.
            raise OSError(error.errno, error.strerror, str(path)) from error
        raise


async def _save(cluster: Cluster, name: str, path: Path, keep_seconds: int) -> int:
    # The dump's header has the number of pairs, which is known only at the end. So the pairs go to a spool file first.
    with tempfile.TemporaryFile(dir=path.parent) as spool:
        # The first pair records the version of the metadata format.
        count = 1
        spool.write(dump_format.encode([(keys.FORMAT, bytes((FORMAT,)))]))
        async with lifecycle.admin_access(cluster, name) as (grant, metadata):
            # The hold comes first, because files can be deleted, and their objects collected, while the export runs.
            for partition_ino in metadata.partition_inos if keep_seconds else ():
                await metadata.execute(partition_ino, HoldGarbage(keep_seconds))
            async for page in export_pages(metadata, grant.filesystem.id):
                count += len(page)
                spool.write(dump_format.encode(page))
        spool.seek(0)
        writer = dump_format.DumpWriter()
        descriptor, temporary_path = tempfile.mkstemp(dir=path.parent, prefix=".curvefs-")
        try:
            with open(descriptor, "wb") as file:
                file.write(writer.begin(count))
                while data := spool.read(MiB):
                    file.write(writer.encoded(data))
                file.write(writer.end())
                file.flush()
                os.fsync(descriptor)
            os.rename(temporary_path, path)
        except BaseException:
            os.unlink(temporary_path)
            raise
    fsync_directory(path.parent)
    return count


def read(path: Path, kv_store: KvStore) -> list[Partition]:
    """Load a dump into an empty database and return its partitions in order.

    Raises Corruption, NewerVersion, InvalidArgument or OSError.
    """
    reader = dump_format.DumpReader(str(path))
    prefixes = set[bytes]()
    where = str(path)
    with open(path, "rb") as file:
        while data := file.read(MiB):
            pairs = reader.feed(data)
            kv_store.write(dict(pairs))
            # A key starts with the file system ID and the partition number, 4 bytes each. Each partition has one state.
            prefixes |= {key[:8] for key, _ in pairs if key[8:] == keys.STATE}
    reader.finish()
    if (format_version := kv_store.get(keys.FORMAT)) and format_version[0] > FORMAT:
        raise NewerVersion(
            f"the dump uses metadata format {format_version[0]}, which this version does not support",
            where=where,
            todo="Run a newer version",
        )
    try:
        found = [Partition(kv_store, int.from_bytes(each[:4]), int.from_bytes(each[4:])) for each in sorted(prefixes)]
    except msgspec.DecodeError as error:
        raise Corruption(f"the state of a partition is unreadable: {error}", where=where) from error
    # A deleted partition leaves its state behind, marked as dropped.
    found = [each for each in found if not each.state.dropped]
    # The partitions must belong to one file system, and be numbered from 0 without gaps.
    if len({each.filesystem for each in found}) != 1 or found[-1].number != len(found) - 1:
        raise InvalidArgument(
            f"cannot import the dump: its {len(found)} partitions are not those of exactly one file system",
            where=where,
            todo="Use a file that `curve fs dump` has written",
        )
    return found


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
    with temporary_store() as kv_store:
        partitions = read(path, kv_store)
        incomplete = set[int]()
        problems = chain.from_iterable(map(consistency.find_problems, partitions))
        if (first_problem := next(problems, None)) is not None:
            ino, what = first_problem
            raise Corruption(f"the dump is inconsistent at inode {ino}: {what}", where=str(path))
        abandon_unlisted_snapshots(kv_store, partitions)
        if any(next(_iter_objects(each), None) for each in partitions):
            await _check_sources(sources)
        table = merged_store_table(partitions)
        encrypted = partitions[0].state.encrypted
        key_record = partitions[0].get(keys.KEY_RECORD) or b""
        if encrypted and not key_record:
            raise Corruption("the dump is encrypted, but has no data key", where=str(path), todo="Use another dump")

        async def fill(target: ObjectStore, metadata: RemoteMetadataClient) -> None:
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
    # Partition 0 was dumped first, so it lacks the referrals of quota directories that were created during the dump.
    # `assign_name` adds them. It fails if a directory was deleted after its partition had been dumped, and a new one in
    # a later partition took its name. The dump then has both. The older keeps the name, and the newer is moved to the
    # trash, from which it can be restored.
    for each in await quotas.list_directories(metadata):
        if not await referrals.assign_name(metadata, each.name, each.ino):
            await metadata.execute(each.ino, DeleteQuotaDirectory(each.ino, now, True, each.restores))


def abandon_unlisted_snapshots(kv_store: KvStore, partitions: list[Partition]) -> None:
    """Mark the snapshots that began after partition 0 had been dumped for removal, so that they keep no objects."""
    first = partitions[0]
    numbers = [each.number for each in partitions]
    named = {snapshot_catalog.decode(value).id for _, value in traversal.iter_pairs(first, keys.SNAPSHOT)}
    for partition in partitions[1:]:
        # Both kinds of keys hold a partition's part of a snapshot, and begin with the snapshot's ID.
        for kind in (keys.SNAPSHOT_PAGE, keys.CAPTURED):
            for snapshot_id in {keys.first_number(key) for key, _ in traversal.iter_pairs(partition, kind)} - named:
                # Partition 0 does not list this snapshot. Record it there as an unnamed one, which is kept only while a
                # maintenance worker takes or reads it. The record lists no worker, so the snapshot will be removed.
                record = encode(Snapshot(snapshot_id, "", b"", 0, numbers))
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
            # Stop at the first complete copy. If there is none, keep the longest.
            data: bytes | memoryview = b""
            for source in sources:
                with suppress(NotFound):
                    data = max(data, await source.get(name, 0, size), key=len)
                if len(data) == size:
                    break
            else:
                incomplete.add(ino)
            if data:
                await target.put(name, data)

    await gather_or_cancel(copy() for _ in range(_MAX_CONCURRENT_COPIES))
    if incomplete:
        # A source may have been drained and removed during the copy. The objects then exist in another store, so fail
        # instead of reporting them as deleted.
        await _check_sources(sources)
    return incomplete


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
