"""Delete orphaned objects: those to which no slice refers, such as uploads that were never committed.

The age of an object proves nothing, because a node that was away may still commit its journal. An object is deleted
only if its session can no longer commit it, and a later reading of the metadata shows that no slice refers to it.

A scan needs no disk space, and its memory is limited regardless of the number of files:

1. The slices are read, and the names of their objects go into a Bloom filter.
2. The stores are listed. An object that is not in the filter, and cannot be committed, becomes a candidate. An orphan
   that the filter wrongly contains is left for a later scan, which uses another salt.
3. The slices are read again. A candidate to which none of them refers is an orphan.

Step 3 must follow step 2. A session may commit an object after the first reading and then end, which makes that object
a candidate. No candidate can be committed after step 2, so the second reading sees every reference that it will have.

A *session* is the mount or maintenance process that uploads an object, and then *commits* it by adding a slice. The
object's name has the session's ID and a number. A session reports the lowest number that it may still commit, and
commits nothing once it has ended.

Damaged metadata would make needed objects look like orphans. The scan therefore also looks for signs of damage, called
*problems*, and deletes nothing if it finds any.
"""

import re
import secrets
from contextlib import aclosing, suppress
from dataclasses import dataclass
from typing import Final

from curve_storage.aio.repeat import note_progress
from curve_storage.client.cluster import Cluster
from curve_storage.errors import Corruption, NotFound
from curve_storage.fs.admin import eviction, fsck
from curve_storage.fs.maintenance.bloom_filter import BloomFilter
from curve_storage.fs.maintenance.references import Origin, Reference, open_view, read_references
from curve_storage.fs.maintenance.session import MaintenanceSession
from curve_storage.fs.metadata import keys, sessions
from curve_storage.fs.metadata.sessions import MountSession
from curve_storage.fs.protocol.model import INO_BITS, ROOT_INO
from curve_storage.fs.protocol.requests.base import MAX_PAGE_ITEMS
from curve_storage.fs.protocol.requests.partitions import DescribePartition
from curve_storage.fs.protocol.requests.space import RecordOrphanScan
from curve_storage.fs.protocol.requests.stores import GetStores
from curve_storage.objectstore.api import MARKER_NAME, RELEASED_SUFFIX, list_pages
from curve_storage.units import KiB, MiB
from curve_storage.untrusted import shell_word

_OBJECT_NAME: Final = re.compile(r"(?P<session>[0-9a-f]{16})/(?P<ino>[0-9]+)_(?P<number>[0-9]+)_[0-9]+_[0-9]+")
"""The format of `SliceObjects.name`. Objects with other names are never deleted."""
MAX_LISTED_NAMES: Final = 1000
MAX_CANDIDATES: Final = 200_000
"""The most objects that one scan deletes. The next scan finds the others."""
_MIN_FILTER_BYTES: Final = MiB
_MAX_FILTER_BYTES: Final = 64 * MiB
_DATA_BYTES_PER_FILTER_BYTE: Final = 64 * KiB
_FILTER_BYTES_PER_FILE: Final = 4


@dataclass
class OrphanReport:
    """The objects that no slice refers to.

    Attributes:
        names: The first MAX_LISTED_NAMES orphaned objects.
        objects, bytes: The number and size of all orphaned objects.
        kept_objects, kept_bytes: The same for objects that may still be needed, that Curve did not write, or that
            exceed MAX_CANDIDATES.
    """

    names: list[str]
    objects: int = 0
    bytes: int = 0
    kept_objects: int = 0
    kept_bytes: int = 0


async def end_abandoned_sessions(cluster: Cluster, session: MaintenanceSession, partition_inos: list[int]) -> None:
    """End the sessions that have gone silent and are not mounts at the MDS, such as those of crashed workers.

    Otherwise their uncommitted objects would never become orphans. A silent mount that the MDS knows is left alone,
    because its node may return and commit its journal. Raises CurveError.
    """
    for partition_ino in partition_inos:
        await eviction.evict_abandoned_sessions(cluster, session.filesystem.name, session.metadata, partition_ino)


async def collect(session: MaintenanceSession, *, dry_run: bool = False) -> OrphanReport:
    """Find the orphaned objects of a file system, and delete them unless `dry_run` is set.

    Deletion begins only after all slices have been read and all stores have been listed.

    Raises:
        Corruption: Slices or objects are missing. An unreferenced object may then be the only copy of a file's data.
        CurveError: The metaservers or one of the object stores are unavailable.
    """
    partition_inos = list(session.metadata.partition_inos)
    # Size the Bloom filters from the number of files and the amount of data, which together estimate the number of
    # objects. A filter that is too small only lets more orphans survive, or more missing objects go unnoticed.
    size = 0
    for partition_ino in partition_inos:
        totals = (await session.metadata.query(partition_ino, DescribePartition())).totals
        size += totals.files * _FILTER_BYTES_PER_FILE + totals.stored // _DATA_BYTES_PER_FILTER_BYTE
    scan = _Scan(session, partition_inos, min(max(size, _MIN_FILTER_BYTES), _MAX_FILTER_BYTES))
    report = await scan.run()
    for store_id, orphans in scan.candidates.items():
        names = list(orphans)
        if not dry_run:
            for first in range(0, len(names), MAX_PAGE_ITEMS):
                # This raises if objects must not be deleted now, as after a rescue that has not been accepted yet.
                await session.stores.before_deletion()
                await session.stores.client(store_id).delete(names[first : first + MAX_PAGE_ITEMS])
        report.names = [*report.names, *names][:MAX_LISTED_NAMES]
        report.objects += len(names)
        report.bytes += sum(orphans.values())
    if not dry_run:
        for partition_ino in partition_inos:
            # This stores the time of the scan, so that the schedule survives a restart of the worker.
            await session.metadata.execute(partition_ino, RecordOrphanScan())
    return report


class _Scan:
    """One search for the orphans of a file system.

    Attributes:
        candidates: For each store ID, the sizes of the objects by name. After `run`, all of them are orphans.
    """

    def __init__(self, session: MaintenanceSession, partition_inos: list[int], filter_bytes: int) -> None:
        self.candidates: dict[int, dict[str, int]] = {}
        self._metadata = session.metadata
        self._stores = session.stores
        self._name = session.filesystem.name
        self._partitions = [ino >> INO_BITS for ino in partition_inos]
        self._referenced = BloomFilter(filter_bytes, secrets.randbits(63))
        """The names of the objects that slices referred to in the first reading."""
        self._listed = BloomFilter(filter_bytes, secrets.randbits(63))
        """The store ID, size and name of each listed object, from which step 3 notices missing objects."""
        self._sessions: dict[tuple[int, int], MountSession] = {}
        """The sessions that have been looked up, by (partition number, session ID)."""
        self._report = OrphanReport([])
        self._problems = 0
        self._first_problem = ""

    async def run(self) -> OrphanReport:
        """Fill `candidates`, and return a report of the objects that are kept. Raises as `collect`."""
        for partition in self._partitions:
            await self._check_referrals(partition)
            await self._remember_references(partition)
        self._raise_for_problems()
        # Fetch the current list of stores, and check by their markers that they belong to this file system. In a wrong
        # store, the objects of another file system could be taken for orphans.
        self._stores.update((await self._metadata.query(ROOT_INO, GetStores())).stores)
        await self._stores.check_all()
        for store_id in self._stores.table.active:
            await self._find_candidates(store_id)
        for partition in self._partitions:
            await self._confirm_candidates(partition)
        self._raise_for_problems()
        return self._report

    async def _check_referrals(self, partition: int) -> None:
        """Report each quota directory of a partition to which no entry of the root directory leads."""
        # A partition is addressed by an inode number, whose high bits are the partition's number.
        for _, what in await fsck.find_missing_referrals(self._metadata, partition << INO_BITS | ROOT_INO):
            self._add_problem(what)

    async def _remember_references(self, partition: int) -> None:
        """Step 1: add the objects that a partition refers to to the filter."""
        async with aclosing(read_references(self._metadata, partition, self._add_problem)) as references:
            async for reference in references:
                for name in reference.object_names():
                    self._referenced.add(name)

    def _add_problem(self, what: str) -> None:
        self._first_problem = self._first_problem or what
        self._problems += 1

    def _raise_for_problems(self) -> None:
        if self._problems:
            raise Corruption(
                f"orphaned objects were not deleted, because the scan found {self._problems} problems, such as: "
                f"{self._first_problem}",
                where=self._name,
                todo=f"Run `curve fs fsck {shell_word(self._name)}`, restore or delete the files that it lists, then "
                "retry",
            )

    async def _find_candidates(self, store_id: int) -> None:
        """Step 2: list a store, and collect the objects that are not in the filter and cannot be committed."""
        max_candidates = MAX_CANDIDATES - sum(map(len, self.candidates.values()))
        candidates = self.candidates[store_id] = {}
        async for page in list_pages(self._stores.client(store_id)):
            note_progress()
            for name, size in page:
                self._listed.add(_listing_entry(store_id, size, name))
                # The marker identifies the store's file system. An object with the suffix records that a mount was
                # ended from outside, as when its node is lost. Neither is file data.
                if name in self._referenced or name == MARKER_NAME or name.endswith(RELEASED_SUFFIX):
                    continue
                if len(candidates) < max_candidates and await self._is_abandoned(name):
                    candidates[name] = size
                else:
                    self._report.kept_objects += 1
                    self._report.kept_bytes += size

    async def _is_abandoned(self, name: str) -> bool:
        """Return whether Curve wrote this object, and its session can no longer commit it."""
        parts = _OBJECT_NAME.fullmatch(name)
        if parts is None or (partition := int(parts["ino"]) >> INO_BITS) not in self._partitions:
            return False
        session = await self._load_session(partition, int(parts["session"], 16))
        return not session.may_commit(int(parts["number"]))

    async def _load_session(self, partition: int, session_id: int) -> MountSession:
        """Return a session's record, from the cache if possible.

        An old record errs only towards keeping objects, because what a session may commit only shrinks.
        """
        if (partition, session_id) not in self._sessions:
            key = keys.key(keys.SESSION, session_id)
            async with open_view(self._metadata, partition) as view:
                await view.open()
                found = [value async for pairs in view.read([(key, key + b"\0")]) for _, value in pairs]
            # An ended session keeps its record. One without a record may have just started, and may commit anything.
            self._sessions[partition, session_id] = sessions.decode(found[0]) if found else MountSession()
        return self._sessions[partition, session_id]

    async def _confirm_candidates(self, partition: int) -> None:
        """Step 3: remove the objects that a partition refers to from the candidates, and check that they exist."""
        async with aclosing(read_references(self._metadata, partition, self._add_problem)) as references:
            async for reference in references:
                for block, name in enumerate(reference.object_names()):
                    # Spare the name in every store, because the object may be on its way from one store to another.
                    for candidates in self.candidates.values():
                        candidates.pop(name, None)
                    # Garbage may have been deleted already, and an object that step 1 did not see may be newer than
                    # the listing.
                    if reference.origin is not Origin.GARBAGE and name in self._referenced:
                        await self._check_exists(reference, block, name)

    async def _check_exists(self, reference: Reference, block: int, name: str) -> None:
        """Report a problem if an object of a slice is missing or too short. `block` is its position in the slice."""
        file_slice = reference.file_slice
        assert file_slice.objects is not None
        store_id = file_slice.objects.store
        size = file_slice.object_size(block)
        if _listing_entry(self._stores.table.resolve(store_id), size, name) in self._listed:
            return
        # The listing lacks the object or has another size. Read its last byte to be sure.
        with suppress(NotFound):
            if await self._stores.get(store_id, name, size - 1, 1):
                return
        # The object is rightly gone if its slice has been removed since it was read.
        if await fsck.slice_exists(self._metadata, reference.ino, reference.seq, file_slice):
            self._add_problem(f"the object {name} is missing or too short")


def _listing_entry(store_id: int, size: int, name: str) -> str:
    return f"{store_id} {size} {name}"
