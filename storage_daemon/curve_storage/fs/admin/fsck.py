"""Check a file system, even while it is in use: a point-in-time view of its metadata, and its objects.

The check changes nothing. If the metadata or the object store is unavailable, it fails with that error instead of
reporting data as missing.

It exports the metadata into a temporary database, and adds the names of all objects that the stores list. Each slice
then *claims* its objects. An object that is not listed with the right size is read to find out what is wrong, and those
that no slice claims are counted as unnamed.

A *slice* is a written range of a file, whose data is in objects. Each store also has a *marker* object that names its
file system. `repair_marker`, which recreates a missing one, is the only function here that writes to a store.

A slice has a *sequence number* (`seq`) within its file, or 0 if only snapshots still keep it. It records the store to
which it was written, and the store table *resolves* that ID to the one that has the objects now, after any drains. A
*referral* is an entry of the root directory, in partition 0, that leads to a quota directory in another partition.
A slice is *shared* if snapshots or clones refer to its objects too. A record then counts those references.
"""

from __future__ import annotations

import asyncio
import errno
import os
import secrets
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field
from typing import Final

from curve_storage.aio.tasks import gather_or_cancel
from curve_storage.client.cluster import Cluster
from curve_storage.errors import Corruption, FailedPrecondition, NotFound, Unavailable
from curve_storage.fs.admin import dump, quotas, referrals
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
from curve_storage.objectstore.api import MARKER_NAME, RELEASED_SUFFIX, list_pages
from curve_storage.untrusted import shell_word

MAX_FINDINGS: Final = 1000
_MAX_CONCURRENT_READS: Final = 8
MAX_REPAIR_SAMPLES: Final = 16
"""The number of mismatching objects after which `repair_marker` concludes that it has the wrong store."""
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


async def repair_marker(cluster: Cluster, name: str) -> bool:
    """Recreate missing marker objects, which show to which file system an object store prefix belongs.

    It first verifies that the store has this file system's data. Returns False if all markers are intact. Raises
    FailedPrecondition if the store is a different one, or CurveError.
    """
    async with admin_access(cluster, name, with_key=True) as (grant, metadata):
        stores = grant.stores(cluster)
        repaired = False
        for store_id in stores.table.active:
            store = stores.client(store_id)
            # A marker that exists is verified and never overwritten. Only a missing one is repaired below.
            with suppress(NotFound):
                await store.get(MARKER_NAME, 0, 1)
                await stores.check(store_id)
                continue
            async with open_check(metadata, stores) as check:
                if not await check.has_matching_data(store_id):
                    raise FailedPrecondition(
                        f"cannot repair the marker of {name}: the store has no object that matches its checksums",
                        where=store.where,
                        todo="Check that this machine sees the right store",
                    )
            await store.put(MARKER_NAME, stores.marker(store_id))
            repaired = True
    return repaired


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


class FilesystemCheck:
    """Compares exported metadata with the contents of the object stores.

    Attributes:
        partitions: The exported partitions, by number.
    """

    def __init__(self, kv_store: KvStore, metadata: RemoteMetadataClient, stores: StoreSet, read_data: bool) -> None:
        numbers = [ino >> INO_BITS for ino in metadata.partition_inos]
        self.partitions = {number: Partition(kv_store, metadata.filesystem_id, number) for number in numbers}
        self._kv_store = kv_store
        self._metadata = metadata
        self._stores = stores
        self._table = stores.table
        self._read_data = read_data
        self._report = FsckReport()
        self._found: list[traversal.Problem] = []
        self._view_lock = asyncio.Lock()
        """Serializes `slice_exists`, which may open a point-in-time view. A metaserver allows only a few of those."""

    async def run(self) -> FsckReport:
        """Check the metadata and the objects. Raises CurveError if either cannot be read."""
        report = self._report
        # List the objects after exporting the metadata. Objects are uploaded before their slices are committed, so
        # every exported slice's objects are listed.
        for store_id in self._table.active:
            await self._list_objects(store_id)
        for partition in self.partitions.values():
            report.files += other_partitions.own_usage(partition).files
            for problem in await find_missing_referrals(self._metadata, partition.number << INO_BITS | ROOT_INO):
                self._add_problem(problem)
            for problem in consistency.find_problems(partition):
                self._add_problem(problem)
            slices = traversal.iter_needed_slices(partition)
            # The concurrent calls share one iterator, so each slice is checked once.
            await gather_or_cancel(self._check_slices(slices) for _ in range(_MAX_CONCURRENT_READS))
            # The objects of removed slices await deletion. They may be missing, but are not unnamed if they exist.
            for ino, _, file_slice in traversal.iter_slices(partition, keys.GARBAGE):
                for name in file_slice.objects.names(ino, file_slice.length) if file_slice.objects else ():
                    self._claim(name)
            paths = traversal.find_paths(partition, {ino for ino, _ in self._found})
            report.findings += [Finding(ino, os.fsdecode(paths.get(ino, b"")), what) for ino, what in self._found]
            self._found.clear()
        return report

    async def _list_objects(self, store_id: int) -> None:
        async for page in list_pages(self._stores.client(store_id)):
            # Neither the marker nor the objects that mark mounts as released belong to a slice.
            sizes = {name: size for name, size in page if name != MARKER_NAME and not name.endswith(RELEASED_SUFFIX)}
            self._kv_store.write({_key(store_id, name): size.to_bytes(8) for name, size in sizes.items()})
            # Every object counts as unnamed until a slice claims it.
            self._report.unnamed += len(sizes)
            self._report.unnamed_bytes += sum(sizes.values())

    async def has_matching_data(self, store_id: int) -> bool:
        """Return whether the object store holds this file system's data, judging by a sample of its objects.

        One object that matches the checksums in the metadata is enough. The result is also True if no file has any
        object in that store.
        """
        slices = 0
        mismatches = 0
        for partition in self.partitions.values():
            for ino, _, file_slice in traversal.iter_needed_slices(partition):
                assert file_slice.objects is not None
                if self._table.resolve(file_slice.objects.store) != store_id:
                    continue
                slices += 1
                fault = await self._diagnose(store_id, file_slice.objects.name(ino, 0), file_slice, 0)
                if not fault:
                    return True
                # A missing object does not count as a mismatch, because it may have been deleted since the export.
                if fault != "is missing":
                    mismatches += 1
                if mismatches >= MAX_REPAIR_SAMPLES:
                    return False
        return not slices

    def _add_problem(self, problem: traversal.Problem) -> None:
        self._report.problems += 1
        if self._report.problems <= MAX_FINDINGS:
            self._found.append(problem)

    def _claim(self, name: str) -> dict[int, int]:
        """Count an object as referenced by a slice, and return its size in each store that has listed it.

        The name is claimed in all stores, because a drain may have started to copy it since the table was read.
        """
        sizes = {}
        for store_id in self._table.active:
            if (found := self._kv_store.get(_key(store_id, name))) is not None:
                self._kv_store.write({_key(store_id, name): None})
                sizes[store_id] = int.from_bytes(found)
        self._report.unnamed -= len(sizes)
        self._report.unnamed_bytes -= sum(sizes.values())
        return sizes

    async def _check_slices(self, slices: Iterator[tuple[int, int, Slice]]) -> None:
        for ino, seq, file_slice in slices:
            assert file_slice.objects is not None
            if sharing.is_shared(self.partitions[ino >> INO_BITS], ino, file_slice):
                # Check the objects of a shared slice only once.
                visited = _VISITED_PREFIX + sharing.key_of(ino, file_slice.objects)
                if self._kv_store.get(visited) is not None:
                    continue
                self._kv_store.write({visited: b""})
            store_id = self._table.resolve(file_slice.objects.store)
            for block, name in enumerate(file_slice.objects.names(ino, file_slice.length)):
                self._report.objects += 1
                length = min(OBJECT_SIZE, file_slice.length - block * OBJECT_SIZE)
                if self._claim(name).get(store_id) == file_slice.object_size(block) and not self._read_data:
                    continue
                fault = await self._diagnose(store_id, name, file_slice, block)
                # The file system is in use, so the slice and its objects may have been deleted since the export.
                if fault and await self._slice_exists(ino, seq, file_slice):
                    start = file_slice.offset + block * OBJECT_SIZE
                    owner = "" if seq else " of a snapshot"
                    self._add_problem((ino, f"the object {name}{owner} {fault}: {length} bytes at file offset {start}"))

    async def _diagnose(self, store_id: int, name: str, file_slice: Slice, block: int) -> str:
        """Read an object and return what is wrong with it, or an empty string if it is intact.

        Raises FailedPrecondition if its master key is missing.
        """
        assert file_slice.objects is not None
        start = block * OBJECT_SIZE
        length = file_slice.object_size(block)
        if store_id not in self._table.active:
            return f"is in the unknown store {store_id}"
        try:
            data = await self._stores.client(store_id).get(name, 0, length)
        except NotFound:
            if store_id not in (await self._metadata.query(ROOT_INO, GetStores())).stores.active:
                raise Unavailable(f"store {store_id} was drained during the check", todo="Repeat the check") from None
            return "is missing"
        except Corruption as error:
            return f"is corrupt or unreadable ({error.what})"
        if len(data) != length:
            return "is too short"
        if (message := self._stores.cipher_of(file_slice)) is not None:
            is_intact = message.decrypt(data, start, min(OBJECT_SIZE, file_slice.length - start)) is not None
        else:
            # The slice has a checksum of 4 bytes for each piece. Compare those that belong to this object.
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
    if not partition_ino >> INO_BITS:
        return []
    # A directory that exists both before and after the referrals are read must have had one all the time, unless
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
        # Read the record of the shared slice from a new point-in-time view, which `ExportPage` then closes.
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
