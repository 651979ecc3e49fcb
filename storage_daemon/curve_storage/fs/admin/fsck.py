"""Check a file system, even while it is in use. This implements `curve fs fsck`.

1. The metadata is exported into a temporary database, and the names of all objects in the stores are added to it.
2. The metadata is checked for consistency.
3. Each slice *claims* its objects. One that was not listed with the right size is read to find out what is wrong.
4. The objects that no slice has claimed are counted as *unnamed*.

The check changes nothing. If the metadata or the object store is unavailable, it fails with that error instead of
reporting data as missing. Each store has a *marker* object that names its file system, so a wrong store is recognized.

A *slice* is the record of one written range of a file, and names the objects with its data, which are numbered as
*blocks*. It has a *sequence number* (`seq`) within its file, or 0 if only snapshots still keep it. A *partition* is the
part of the metadata that one copyset holds, and its number is in the high bits of an inode number (`ino >> INO_BITS`).
A *quota directory* is a directory directly below the root that has its own quota. If it is not in partition 0, which
has the root, its entry in the root is a *referral*. A *drain* moves all objects of one store to another.
"""

import asyncio
import errno
import os
import secrets
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from typing import Final

from curve_storage.aio.tasks import gather_or_cancel
from curve_storage.client.cluster import Cluster
from curve_storage.errors import Corruption, NotFound, Unavailable
from curve_storage.fs.admin import dump, eviction, quotas, referrals
from curve_storage.fs.admin.lifecycle import admin_access, has_objects_without_marker
from curve_storage.fs.client.meta.client import RemoteMetadataClient
from curve_storage.fs.client.stores import StoreSet
from curve_storage.fs.metadata import consistency, keys, traversal
from curve_storage.fs.metadata.ops import other_partitions, sharing
from curve_storage.fs.metadata.partition import Partition
from curve_storage.fs.metaserver.kv_store import KvStore
from curve_storage.fs.protocol.checksums import encode_checksums
from curve_storage.fs.protocol.model import CHUNK_SIZE, INO_BITS, OBJECT_SIZE, PIECE_SIZE, ROOT_INO, Slice
from curve_storage.fs.protocol.requests.partitions import ExportPage
from curve_storage.fs.protocol.requests.slices import GetSlices
from curve_storage.fs.protocol.requests.snapshots import ReadView
from curve_storage.fs.protocol.requests.stores import GetStores
from curve_storage.objectstore.api import MARKER_NAME, RELEASED_SUFFIX, ObjectStore, list_pages
from curve_storage.proto import filesystems_pb2 as pb
from curve_storage.untrusted import shell_word

MAX_FINDINGS: Final = 1000
_MAX_CONCURRENT_READS: Final = 8
MISSING: Final = "is missing"
"""The result of `FilesystemCheck.diagnose` for an object that does not exist."""
_LISTED_PREFIX: Final = bytes(8) + b"object/"
"""The key prefix, in the temporary database, of listed objects that no slice has referred to yet.

The keys of a partition begin with its file system's ID, which is never 0, so the zeros keep the two kinds apart.
"""
_VISITED_PREFIX: Final = bytes(8) + b"visited/"
"""The key prefix of the shared slices that have been checked."""


@dataclass(frozen=True)
class Finding:
    """One problem that the check has found. `path` is empty if the inode is not reachable from the root."""

    ino: int
    path: str
    what: str


@dataclass
class FsckReport:
    """The result of a check.

    Attributes:
        unnamed: The number of objects that no slice refers to. They are harmless: they are being written, or were when
            their process died.
        problems: The total number of problems.
        findings: The first MAX_FINDINGS problems.
    """

    files: int = 0
    objects: int = 0
    unnamed: int = 0
    unnamed_bytes: int = 0
    problems: int = 0
    findings: list[Finding] = field(default_factory=list)


async def run(cluster: Cluster, name: str, *, read_data: bool = False) -> FsckReport:
    """Check a file system. With `read_data`, also read every object and verify its checksums. Raises CurveError."""
    await eviction.evict_ended_mounts(cluster, await cluster.mds.filesystems.Get(pb.NameRequest(name=name)))
    async with admin_access(cluster, name, with_key=True) as (grant, metadata):
        return await check_filesystem(metadata, grant.stores(cluster), read_data=read_data)


async def check_filesystem(metadata: RemoteMetadataClient, stores: StoreSet, *, read_data: bool = False) -> FsckReport:
    """Check a file system's metadata, objects and store markers, using clients that are already connected.

    With `read_data`, also read every object and verify its checksums.
    """
    name = stores.filesystem.name
    unmarked = []
    async with open_check(metadata, stores, read_data=read_data) as check:
        for store_id in stores.table.active:
            # A lost marker is reported as a finding. An empty store, or one with another marker, is the wrong store,
            # and fails the check instead of making every object seem to be missing.
            if await has_objects_without_marker(stores.client(store_id)):
                unmarked.append(store_id)
            else:
                await stores.check(store_id)
        report = await check.run()
    for store_id in unmarked:
        report.problems += 1
        # The version is 0 if the file system has only ever had one store.
        where = f" from store {store_id}" if stores.table.version else ""
        what = f"the marker object `{MARKER_NAME}` is missing{where}; run `curve fs repair-marker {shell_word(name)}`"
        report.findings.insert(0, Finding(ROOT_INO, "/", what))
    return report


@asynccontextmanager
async def open_check(
    metadata: RemoteMetadataClient, stores: StoreSet, *, read_data: bool = False
) -> AsyncIterator[FilesystemCheck]:
    """Export the metadata into a temporary database, and provide a check of it. Raises CurveError."""
    with dump.temporary_store() as kv_store:
        async for page in dump.export_pages(metadata, metadata.filesystem_id):
            kv_store.write(dict(page))
            dump.check_headroom(kv_store)
        # Read the store table after the export, so that it has every store that an exported slice names.
        stores.update((await metadata.query(ROOT_INO, GetStores())).stores)
        yield FilesystemCheck(kv_store, metadata, stores, read_data)


class _UnclaimedObjects:
    """The listed objects that no slice has claimed yet. They are kept in a database, because they may be many."""

    def __init__(self, kv_store: KvStore, store_ids: list[int]) -> None:
        self.count = 0
        self.total_bytes = 0
        self._kv_store = kv_store
        self._store_ids = store_ids

    async def add_all(self, store_id: int, store: ObjectStore) -> None:
        async for page in list_pages(store):
            # Neither the marker nor the objects that mark mounts as released belong to a slice.
            sizes = {name: size for name, size in page if name != MARKER_NAME and not name.endswith(RELEASED_SUFFIX)}
            self._kv_store.write({_key(store_id, name): size.to_bytes(8) for name, size in sizes.items()})
            self.count += len(sizes)
            self.total_bytes += sum(sizes.values())

    def claim(self, name: str) -> dict[int, int]:
        """Remove an object that a slice refers to, and return its size in each store that has listed it, by store ID.

        The name is claimed in all stores, because a drain may have started to copy it since the table was read.
        """
        sizes = {}
        for store_id in self._store_ids:
            if (found := self._kv_store.get(_key(store_id, name))) is not None:
                self._kv_store.write({_key(store_id, name): None})
                sizes[store_id] = int.from_bytes(found)
        self.count -= len(sizes)
        self.total_bytes -= sum(sizes.values())
        return sizes


class FilesystemCheck:
    """Compares exported metadata with the contents of the object stores.

    Attributes:
        partitions: The exported partitions, by number.
        table: The list of object stores, as it was just after the export. `table.active` has the IDs of those in use.
    """

    def __init__(self, kv_store: KvStore, metadata: RemoteMetadataClient, stores: StoreSet, read_data: bool) -> None:
        numbers = [ino >> INO_BITS for ino in metadata.partition_inos]
        self.partitions = {number: Partition(kv_store, metadata.filesystem_id, number) for number in numbers}
        self._kv_store = kv_store
        self._metadata = metadata
        self._stores = stores
        self.table = stores.table
        self._read_data = read_data
        self._report = FsckReport()
        self._unclaimed = _UnclaimedObjects(kv_store, self.table.active)
        self._found: list[traversal.Problem] = []
        self._view_lock = asyncio.Lock()
        """Serializes `slice_exists`, which may open a point-in-time view. A metaserver allows only a few of those."""

    async def run(self) -> FsckReport:
        """Check the metadata and the objects. Raises CurveError if either cannot be read."""
        # List the objects after exporting the metadata. Objects are uploaded before their slices are committed, so
        # every exported slice's objects are listed.
        for store_id in self.table.active:
            await self._unclaimed.add_all(store_id, self._stores.client(store_id))
        for partition in self.partitions.values():
            await self._check_partition(partition)
            self._report_problems(partition)
        self._report.unnamed = self._unclaimed.count
        self._report.unnamed_bytes = self._unclaimed.total_bytes
        return self._report

    async def _check_partition(self, partition: Partition) -> None:
        self._report.files += other_partitions.own_usage(partition).files
        for problem in await find_missing_referrals(self._metadata, partition.number << INO_BITS | ROOT_INO):
            self._add_problem(problem)
        for problem in consistency.find_problems(partition):
            self._add_problem(problem)
        slices = traversal.iter_needed_slices(partition)
        # The concurrent calls share one iterator, so each slice is checked once.
        await gather_or_cancel(self._check_slices(slices) for _ in range(_MAX_CONCURRENT_READS))
        # The objects of removed slices await deletion. They may be missing, but are not unnamed if they exist.
        for ino, _, file_slice in traversal.iter_slices(partition, keys.GARBAGE):
            if file_slice.objects:
                for name in file_slice.objects.names(ino, file_slice.length):
                    self._unclaimed.claim(name)

    def _report_problems(self, partition: Partition) -> None:
        """Add the paths to the problems that were found in a partition, and move them into the report."""
        paths = traversal.find_paths(partition, {ino for ino, _ in self._found})
        self._report.findings += [Finding(ino, os.fsdecode(paths.get(ino, b"")), what) for ino, what in self._found]
        self._found.clear()

    def _add_problem(self, problem: traversal.Problem) -> None:
        self._report.problems += 1
        if self._report.problems <= MAX_FINDINGS:
            self._found.append(problem)

    async def _check_slices(self, slices: Iterator[tuple[int, int, Slice]]) -> None:
        for ino, seq, file_slice in slices:
            if self._visit(ino, file_slice):
                await self._check_objects(ino, seq, file_slice)

    def _visit(self, ino: int, file_slice: Slice) -> bool:
        """Return whether a slice's objects are still to be checked. Snapshots and clones can share the same ones."""
        assert file_slice.objects is not None
        if not sharing.is_shared(self.partitions[ino >> INO_BITS], ino, file_slice):
            return True
        key = _VISITED_PREFIX + sharing.key_of(ino, file_slice.objects)
        if self._kv_store.get(key) is not None:
            return False
        self._kv_store.write({key: b""})
        return True

    async def _check_objects(self, ino: int, seq: int, file_slice: Slice) -> None:
        assert file_slice.objects is not None
        # The slice names the store to which it was written. A drain may have moved its objects to another since.
        store_id = self.table.resolve(file_slice.objects.store)
        for block, name in enumerate(file_slice.objects.names(ino, file_slice.length)):
            self._report.objects += 1
            listed_size = self._unclaimed.claim(name).get(store_id)
            if listed_size == file_slice.object_size(block) and not self._read_data:
                continue
            fault = await self.diagnose(store_id, name, file_slice, block)
            # The file system is in use, so the slice and its objects may have been deleted since the export.
            if fault and await self._slice_exists(ino, seq, file_slice):
                start = file_slice.offset + block * OBJECT_SIZE
                length = min(OBJECT_SIZE, file_slice.length - block * OBJECT_SIZE)
                owner = "" if seq else " of a snapshot"
                self._add_problem((ino, f"the object {name}{owner} {fault}: {length} bytes at file offset {start}"))

    async def diagnose(self, store_id: int, name: str, file_slice: Slice, block: int) -> str:
        """Read an object and return what is wrong with it, or an empty string if it is intact.

        Raises FailedPrecondition if its master key is missing.
        """
        assert file_slice.objects is not None
        start = block * OBJECT_SIZE
        length = file_slice.object_size(block)
        if store_id not in self.table.active:
            return f"is in the unknown store {store_id}"
        try:
            data = await self._stores.client(store_id).get(name, 0, length)
        except NotFound:
            if store_id not in (await self._metadata.query(ROOT_INO, GetStores())).stores.active:
                raise Unavailable(f"store {store_id} was drained during the check", todo="Repeat the check") from None
            return MISSING
        except Corruption as error:
            return f"is corrupt or unreadable ({error.what})"
        if len(data) != length:
            return "is too short"
        if (cipher := self._stores.cipher_of(file_slice)) is not None:
            is_intact = cipher.decrypt(data, start, min(OBJECT_SIZE, file_slice.length - start)) is not None
        else:
            # The slice has a checksum of 4 bytes for every PIECE_SIZE bytes. Compare those that belong to this object.
            is_intact = file_slice.objects.checksums.startswith(encode_checksums(data), start // PIECE_SIZE * 4)
        return "" if is_intact else "is corrupt"

    async def _slice_exists(self, ino: int, seq: int, file_slice: Slice) -> bool:
        async with self._view_lock:
            return await slice_exists(self._metadata, ino, seq, file_slice)


async def find_missing_referrals(metadata: RemoteMetadataClient, partition_ino: int) -> list[traversal.Problem]:
    """Return a problem for each quota directory of a partition to which the root directory does not lead.

    Views of two partitions are from different instants, so this reads the live ones, and ignores the quota directories
    that come or go meanwhile.
    """
    # Partition 0 has the root itself, so its directories need no referrals.
    if not partition_ino >> INO_BITS:
        return []
    # A directory that exists both before and after the referrals are read must have had a referral throughout, unless
    # it was in the trash in between. Restoring it from there increments `restores`.
    before = {(each.ino, each.restores) for each in await quotas.list_partition(metadata, partition_ino)}
    referred = await referrals.list_names(metadata, partition_ino)
    return [
        (each.ino, "the root directory has no referral to the quota directory")
        for each in await quotas.list_partition(metadata, partition_ino)
        if (each.ino, each.restores) in before and each.name not in referred
    ]


async def slice_exists(metadata: RemoteMetadataClient, ino: int, seq: int, file_slice: Slice) -> bool:
    """Return whether a slice that was read earlier is still part of its file or, if `seq` is 0, of a snapshot.

    If not, its objects may have been deleted legitimately.
    """
    if not seq:
        assert file_slice.objects is not None
        # A record counts the references to a shared slice, and exists while there are any. Read just its key from a
        # new point-in-time view, and then close that view with `ExportPage`.
        key = sharing.key_of(ino, file_slice.objects)
        view = secrets.randbits(63)
        found = await metadata.query(ino, ReadView(view, [(key, key + b"\0")], create=True))
        await metadata.query(ino, ExportPage(view, None))
        return bool(found.pairs)
    # Ask for the slices after `seq - 1`, so that this one comes first. ESTALE means that the file no longer exists.
    query = GetSlices(ino, file_slice.offset // CHUNK_SIZE, max(0, seq - 1))
    return (seq, file_slice) in (await metadata.query(ino, query, expected=(errno.ESTALE,))).slices


def _key(store_id: int, name: str) -> bytes:
    return _LISTED_PREFIX + store_id.to_bytes(4) + os.fsencode(name)
