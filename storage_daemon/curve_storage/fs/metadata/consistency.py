"""Check the consistency of a partition's metadata, for `curve fs fsck` and before an import.

The check is read-only and needs about 20 bytes of memory per inode, and 200 bytes per shared slice.

It recomputes every counter from the keys that it summarizes, and checks each index against what it indexes. The kinds
of keys are listed in `keys`. These terms are used:

- A *slice* is the record of one written range of a file. Its data is in objects or *inline*, in the record itself.
  Inline data at the start of a file stays there and counts as `small`. Elsewhere it is temporary, until a compaction.
- A *shared* slice has a further record, which counts the files and the snapshots that refer to it. A snapshot's
  reference is a *hold*. One quota directory owns the data, and the clones in others *borrow* it.
- A snapshot stores its inodes and slices in *pages*. A slice that changes while the snapshot is being taken is
  *captured* under a key of its own.
- *Garbage* is a removed slice whose objects have yet to be deleted.
- The *listing index* has a directory's entries by their position in listings, instead of by name.
- A *referral* is an entry of the root directory whose inode is in another partition. Partition 0 has the root, and
  every other partition has a copy of its inode.

An inode that has lost its last name is either kept by entries in the trash (`trash_links`), or *unlinked*: it waits in
a queue for its removal. The quota counts it only while a mount has it open (`open_unlinked`). When a quota directory is
permanently deleted, its record goes first and its inodes follow gradually, so fewer checks apply to them.
"""

from __future__ import annotations

import struct
from array import array
from bisect import bisect_left
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator
from typing import Final, NamedTuple

import msgspec

from curve_storage.fs.metadata import keys
from curve_storage.fs.metadata.ops import (
    attributes,
    directories,
    other_partitions,
    sharing,
    slices,
    snapshot_catalog,
    snapshot_pages,
    trash_entries,
)
from curve_storage.fs.metadata.partition import Partition, decode_inode, decode_quota_dir, decode_space
from curve_storage.fs.protocol.dump_format import Pair
from curve_storage.fs.protocol.model import (
    CHUNK_SIZE,
    INO_BITS,
    ROOT_INO,
    Inode,
    QuotaUsage,
    Slice,
    SpaceUsage,
    is_valid_preallocation,
    long_name_bytes,
    overlap,
)

_SCAN_BATCH_SIZE: Final = 1000
_MAX_PATH_DEPTH: Final = 100

Problem = tuple[int, str]
"""The number of the affected inode, and a description of the inconsistency."""


class _Tally(NamedTuple):
    """A counter of an inode, and the value that the check has found for it."""

    what: str
    recorded: int
    found: int


def iter_pairs(partition: Partition, kind: bytes) -> Iterator[Pair]:
    """Yield all keys that start with `kind`, with their values."""
    start = kind
    while page := partition.scan(start, keys.prefix_end(kind), _SCAN_BATCH_SIZE):
        yield from page
        last_key, _ = page[-1]
        start = last_key + b"\0"


def iter_slices(partition: Partition, kind: bytes = keys.SLICE) -> Iterator[tuple[int, int, Slice]]:
    """Yield the inode number, sequence number and slice for every readable slice that has objects.

    Pass `keys.GARBAGE` as `kind` to get the removed slices instead of the live ones, or `keys.SHARED` to get those that
    only snapshots keep. The latter have the sequence number 0.
    """
    for key, value in iter_pairs(partition, kind):
        try:
            first, second, seq = keys.unpack(key, 3)
            if kind != keys.SHARED:
                file_slice = slices.decode_slice(value)
            # A file still has this slice, so it is found among the SLICE keys.
            elif (record := sharing.decode(value)).files:
                continue
            else:
                file_slice = record.file_slice
        except (struct.error, msgspec.DecodeError):
            continue
        if file_slice.objects is not None:
            # A GARBAGE key starts with a time, and the others with the inode number.
            ino = second if kind == keys.GARBAGE else first
            yield ino, 0 if kind == keys.SHARED else seq, file_slice


def iter_needed_slices(partition: Partition) -> Iterator[tuple[int, int, Slice]]:
    """Yield the inode number, sequence number and slice for each slice whose objects a file or snapshot needs.

    A slice that a clone shares with its source is yielded for both.
    """
    yield from iter_slices(partition)
    yield from iter_slices(partition, keys.SHARED)


def find_paths(partition: Partition, inos: set[int]) -> dict[int, bytes]:
    """Return one path for each of these inodes that is reachable from the root. Scans all entries twice."""
    # Only directories record their parent, and no inode records its name.
    places = _find_entries(partition, inos)
    ancestors: set[int] = set()
    for ino, _ in places.values():
        while ino not in ancestors and (inode := _read_inode(partition, ino)) is not None:
            ancestors.add(ino)
            ino = inode.parent
    places |= _find_entries(partition, ancestors)
    found = {}
    for ino in inos:
        current = ino
        parts = list[bytes]()
        while current != ROOT_INO and current in places and len(parts) < _MAX_PATH_DEPTH:
            current, name = places[current]
            parts.append(name)
        if current == ROOT_INO:
            found[ino] = b"/" + b"/".join(reversed(parts))
    return found


def _find_entries(partition: Partition, inos: set[int]) -> dict[int, tuple[int, bytes]]:
    """Return the parent and the name of one directory entry for each of these inodes that has any."""
    if not inos:
        return {}
    found = {}
    for key, value in iter_pairs(partition, keys.POSITION):
        ino = int.from_bytes(value[:8])
        if ino in inos:
            found[ino] = _leading_number(key), value[8:]
    return found


def _leading_number(key: bytes) -> int:
    """Return the first number of a key. Unlike `keys.first_number`, this accepts a key that is too short."""
    return int.from_bytes(key[1:9])


def find_problems(partition: Partition) -> Iterator[Problem]:
    """Yield every inconsistency in the partition. Errors of the underlying store are propagated."""
    return _ConsistencyCheck(partition).run()


def _read_inode(partition: Partition, ino: int) -> Inode | None:
    """Return an inode, or None if it is missing or corrupt. Unlike `Partition.find`, this does not cache it."""
    try:
        return decode_inode(partition.get(keys.key(keys.INODE, ino)) or b"")
    except (struct.error, msgspec.DecodeError):
        return None


class _ConsistencyCheck:
    """One pass over a partition that recomputes all counters and compares them with the stored ones."""

    def __init__(self, partition: Partition) -> None:
        self._partition = partition
        self._inos = array("Q", (_leading_number(key) for key, _ in iter_pairs(partition, keys.INODE)))
        # For each inode, at its index in `_inos`: how many names refer to it, and its entries and subdirectories.
        self._names = array("I", [0]) * len(self._inos)
        self._entries = array("I", [0]) * len(self._inos)
        self._directories = array("I", [0]) * len(self._inos)
        self._unlinked: set[int] = set()
        self._rooted = {ROOT_INO}
        """The directories whose chain of parents is known to lead to the root."""
        self._trash_links: Counter[int] = Counter()
        self._trashed_quota_dirs: set[int] = set()
        self._used: defaultdict[int, QuotaUsage] = defaultdict(QuotaUsage)
        """The recomputed usage of each quota directory."""
        self._space: defaultdict[int, SpaceUsage] = defaultdict(SpaceUsage)
        self._file_references: Counter[bytes] = Counter()
        """For the key of each shared slice, how many files have it. The next counter does the same for snapshots."""
        self._snapshot_references: Counter[bytes] = Counter()

    def run(self) -> Iterator[Problem]:
        # The order matters. Keys that refer to an inode, a quota directory or a shared slice are counted before its own
        # key is compared with those counts.
        steps: tuple[tuple[bytes, Callable[[bytes, bytes], Iterator[Problem]]], ...] = (
            (keys.ENTRY, self._check_entry),
            (keys.POSITION, self._check_position),
            (keys.UNLINKED, self._check_unlinked),
            (keys.UNLINKED_INDEX, self._check_unlinked_index),
            (keys.TRASH, self._check_trash),
            (keys.TRASHED_QUOTA_DIR, self._check_trash),
            (keys.SLICE, self._check_slice),
            (keys.XATTR, self._check_inode_exists),
            (keys.DELETED_DIR, self._check_inode_exists),
            (keys.INODE, self._check_inode),
            (keys.QUOTA_DIR, self._check_quota_dir),
            (keys.SNAPSHOT, self._check_snapshot),
            (keys.SNAPSHOT_PAGE, self._count_holds),
            (keys.CAPTURED, self._count_holds),
            (keys.SHARED, self._check_shared),
            (keys.GARBAGE, self._check_garbage),
            (keys.SPACE, self._check_space),
        )
        if self._index_of(ROOT_INO) is None and not self._partition.number:
            yield ROOT_INO, "the root directory is missing"
        for kind, step in steps:
            for key, value in iter_pairs(self._partition, kind):
                try:
                    yield from step(key, value)
                except (struct.error, msgspec.DecodeError) as error:
                    yield (
                        _leading_number(key),
                        f"the key {key.hex()}, or a key that it refers to, is unreadable: {error}",
                    )
        # A quota directory in the trash does not count towards the quota of the file system.
        counted = [used for ino, used in self._used.items() if ino not in self._trashed_quota_dirs]
        found = QuotaUsage(sum(one.bytes for one in counted), sum(one.files for one in counted))
        yield from _check_usage(ROOT_INO, "the file system", other_partitions.own_usage(self._partition), found)

    def _index_of(self, ino: int) -> int | None:
        """Return the position of an inode in `_inos` and in the arrays of counters, or None if it does not exist."""
        at = bisect_left(self._inos, ino)
        return at if at < len(self._inos) and self._inos[at] == ino else None

    def _check_entry(self, key: bytes, value: bytes) -> Iterator[Problem]:
        """Check a directory entry, and count it for its parent directory and for the inode that it names."""
        (ino,) = keys.unpack(key, 1)
        name = key[9:]
        entry = directories.decode_entry(value)
        if self._partition.get(keys.key(keys.POSITION, ino, entry.position)) != entry.ino.to_bytes(8) + name:
            yield ino, f"the directory entry {name!r} is missing from the listing index"
        parent = _read_inode(self._partition, ino)
        child = _read_inode(self._partition, entry.ino)
        is_referral = ino == ROOT_INO and self._partition.is_referral(entry.ino)
        if parent is not None and parent.quota_dir:
            self._space[parent.quota_dir].metadata += long_name_bytes(name)
        if (parent_index := self._index_of(ino)) is not None:
            self._entries[parent_index] += 1
            self._directories[parent_index] += is_referral or (child is not None and child.is_directory)
        if (child_index := self._index_of(entry.ino)) is not None:
            self._names[child_index] += 1
        if parent is None or not parent.is_directory or not parent.links:
            yield ino, f"the inode has the entry {name!r} but is not an existing directory"
        elif is_referral:
            if self._partition.get(keys.key(keys.REFERRAL, entry.ino >> INO_BITS, entry.position)) != name:
                yield ino, f"the entry {name!r} refers to another partition, but is missing from the index of referrals"
        elif child is None:
            yield ino, f"the directory entry {name!r} refers to inode {entry.ino}, which is missing"
        elif child.is_directory and child.parent != ino:
            yield (
                child.ino,
                f"the directory is an entry of inode {ino}, but records inode {child.parent} as its parent",
            )
        # Only a quota directory itself, in the root directory, is charged differently from its parent.
        elif child.quota_dir != parent.quota_dir and (ino, child.quota_dir) != (ROOT_INO, child.ino):
            yield (
                child.ino,
                f"the inode is charged to quota directory {child.quota_dir} but is located in {parent.quota_dir}",
            )
        elif self._partition.is_in_deleted_quota_dir(child) and ino == ROOT_INO:
            yield child.ino, "the record of the quota directory is missing"
        # Positions are assigned in descending order.
        elif entry.position <= parent.next_position:
            yield ino, f"the listing position of the entry {name!r} will be assigned again"

    def _check_position(self, key: bytes, value: bytes) -> Iterator[Problem]:
        """Check an entry of the listing index, whose value is an inode number of 8 bytes and a name."""
        ino, position = keys.unpack(key, 2)
        found = self._partition.get(keys.key(keys.ENTRY, ino) + value[8:])
        if found is None or directories.decode_entry(found).position != position:
            yield ino, f"the listing index contains {value[8:]!r}, which is not an entry of the directory"

    def _check_unlinked(self, key: bytes, _: bytes) -> Iterator[Problem]:
        ino = keys.queued_ino_of(key)
        self._unlinked.add(ino)
        if (inode := _read_inode(self._partition, ino)) is None or inode.links:
            yield ino, "the inode is queued for removal, but is missing or still has links"

    def _check_unlinked_index(self, key: bytes, _: bytes) -> Iterator[Problem]:
        _quota_dir, time, ino = keys.unpack(key, 3)
        if self._partition.get(keys.key(keys.UNLINKED, time, ino)) != key:
            yield ino, "the inode is in the index of deleted files, but not in their queue"

    def _check_trash(self, _: bytes, value: bytes) -> Iterator[Problem]:
        entry = trash_entries.decode(value)
        if entry.is_quota_dir:
            self._trashed_quota_dirs.add(entry.ino)
        else:
            self._trash_links[entry.ino] += 1
            self._space[entry.quota_dir].trash_entries += 1
            self._space[entry.quota_dir].metadata += long_name_bytes(entry.name) if entry.quota_dir else 0
        # The inodes of a deleted quota directory may be removed before their trash entries are.
        being_removed = entry.quota_dir and self._partition.get_quota_dir(entry.quota_dir) is None
        if self._index_of(entry.ino) is None and not being_removed:
            yield entry.ino, f"the inode of trash entry {entry.id} is missing"

    def _check_inode_exists(self, key: bytes, _: bytes) -> Iterator[Problem]:
        if self._index_of(ino := keys.first_number(key)) is None:
            yield ino, f"the inode is missing, but its key {key.hex()} still exists"

    def _check_slice(self, key: bytes, value: bytes) -> Iterator[Problem]:
        """Add a slice to the totals of inline and shared data. `_check_inode` checks the slice itself."""
        yield from self._check_inode_exists(key, value)
        ino, _, seq = keys.unpack(key, 3)
        file_slice = slices.decode_slice(value)
        # Only inline and shared slices add to these totals. `has_shared` is set by the partition's first snapshot.
        if file_slice.is_hole or not (file_slice.data or self._partition.state.has_shared):
            return
        if (inode := _read_inode(self._partition, ino)) is None:
            return
        usage = self._space[inode.quota_dir]
        if file_slice.is_temporarily_inline:
            usage.inline += file_slice.length
        elif file_slice.data:
            usage.small += file_slice.length
        if not self._partition.state.has_shared:
            return
        record = sharing.find(self._partition, shared_key := sharing.key_of_slice(ino, seq, file_slice))
        # Count the slice as a reference to its shared record, with one exception. When a file removes a shared inline
        # slice, the data moves into the record. A compaction may later store a slice with the same sequence number,
        # offset and data. That slice has the same `shared_key`, but its own copy of the data.
        if record is not None and not record.file_slice.data:
            self._file_references[shared_key] += 1
            if record.quota_dir != inode.quota_dir:
                usage.borrowed += file_slice.length

    def _check_snapshot(self, _: bytes, value: bytes) -> Iterator[Problem]:
        snapshot = snapshot_catalog.decode(value)
        # Other partitions are exported at other times, when the snapshot may have been deleted.
        for tree in (each for each in snapshot.trees if each.partition == self._partition.number):
            for page in range(tree.first_page, tree.first_page + tree.pages):
                if self._partition.get(keys.key(keys.SNAPSHOT_PAGE, snapshot.id, page)) is None:
                    yield ROOT_INO, f"page {page} of the snapshot {snapshot.name!r} is missing"

    def _count_holds(self, key: bytes, value: bytes) -> Iterator[Problem]:
        """Count the references to shared slices in a snapshot's page, or in a slice that a snapshot has captured."""
        if key.startswith(keys.SNAPSHOT_PAGE):
            page = snapshot_pages.decode(value)
            self._space[page.quota_dir].snapshot_metadata += len(value)
            references = [reference for reference, _ in snapshot_pages.references(page.items)]
        else:
            # A CAPTURED key has the snapshot's ID, followed by the key of the shared slice. NOT_HELD marks a slice that
            # is newer than the snapshot, and so is not part of it.
            references = [] if value == sharing.NOT_HELD else [key[9:]]
        for reference in references:
            self._snapshot_references[reference] += 1
            if self._partition.get(reference) is None:
                yield keys.first_number(reference), "a snapshot refers to a slice that is not recorded as shared"

    def _check_shared(self, key: bytes, value: bytes) -> Iterator[Problem]:
        record = sharing.decode(value)
        record.count(self._space[record.quota_dir])
        recorded = (record.files, record.holds)
        found = (self._file_references[key], self._snapshot_references[key])
        if recorded != found:
            yield keys.first_number(key), f"a shared slice records {recorded} files and snapshots, but has {found}"

    def _check_garbage(self, key: bytes, value: bytes) -> Iterator[Problem]:
        _, ino, _, _, quota_dir = keys.unpack(key, 5)
        file_slice = slices.decode_slice(value)
        self._space[quota_dir].garbage += file_slice.length
        if file_slice.objects is None:
            yield ino, "a slice that awaits the deletion of its objects has none"

    def _check_space(self, key: bytes, value: bytes) -> Iterator[Problem]:
        # The key without a number has the sum for the whole partition.
        if key == keys.SPACE:
            ino = ROOT_INO
            found = SpaceUsage()
            for each in self._space.values():
                found.add(each)
        else:
            (ino,) = keys.unpack(key, 1)
            found = self._space[ino]
        if (recorded := decode_space(value)) != found:
            yield ino or ROOT_INO, f"the space usage is recorded as {recorded}, but is {found}"

    def _check_inode(self, key: bytes, value: bytes) -> Iterator[Problem]:
        """Check an inode against the keys that refer to it, and add it to the usage of its quota directory."""
        inode = decode_inode(value)
        partition = self._partition
        ino = inode.ino
        at = self._index_of(inode.ino)
        if at is None or key != keys.key(keys.INODE, ino) or ino % (1 << INO_BITS) > partition.state.ino_counter:
            yield keys.first_number(key), f"the inode number {ino} belongs to another inode or will be assigned again"
            return
        self._space[inode.quota_dir].add(inode.space)
        being_removed = partition.is_in_deleted_quota_dir(inode)
        if not (inode.links or inode.trash_links) and ino not in self._unlinked:
            yield ino, "the inode has no links but is not queued for removal"
        # The counters of an inode are not maintained while its deleted quota directory is being removed.
        if being_removed:
            for _, encoded in iter_pairs(partition, keys.key(keys.SLICE, ino)):
                self._space[inode.quota_dir].slice_records += slices.decode_slice(encoded).record_bytes
            # The removal finds an inode by its name, or by the DELETED_DIR key of a directory that is being emptied.
            if inode.links and not self._names[at] and partition.get(keys.key(keys.DELETED_DIR, ino)) is None:
                yield ino, "the inode's quota directory was deleted, but the inode is not queued for removal"
            return
        # Only partition 0 is charged for the root directory.
        is_copy_of_root = ino == ROOT_INO and partition.number != 0
        if (inode.links or inode.open_unlinked) and not is_copy_of_root:
            self._used[inode.quota_dir].bytes += inode.charged_bytes
            self._used[inode.quota_dir].files += inode.charged_files
        links = self._count_links(inode, at)
        if inode.is_directory and links and not self._is_rooted(inode):
            yield ino, "the directory's chain of parents does not lead to the root"
        tallies = [
            _Tally("links", inode.links, links),
            _Tally("entries", inode.entries, self._entries[at]),
            _Tally("trash entries", inode.trash_links, self._trash_links[ino]),
            *self._tally_xattrs(inode),
        ]
        yield from self._check_slices_of(inode, tallies)
        for tally in tallies:
            if tally.recorded != tally.found:
                yield ino, f"the inode records {tally.recorded} {tally.what}, but has {tally.found}"

    def _count_links(self, inode: Inode, at: int) -> int:
        """Return the link count that an inode should have. `at` is its index in `_inos`."""
        ino = inode.ino
        links = self._names[at]
        is_being_restored = ino == inode.quota_dir and self._partition.get(keys.key(keys.RESTORE, ino)) is not None
        if ino == ROOT_INO or is_being_restored or ino in self._trashed_quota_dirs:
            # These directories have a link although no entry refers to them.
            links += 1
        if inode.is_directory and links:
            # Add its own "." and the ".." of each subdirectory.
            links += 1 + self._directories[at]
        return links

    def _tally_xattrs(self, inode: Inode) -> list[_Tally]:
        prefix = keys.key(keys.XATTR, inode.ino)
        name_bytes = xattr_bytes = 0
        for key, content in iter_pairs(self._partition, prefix):
            name = key.removeprefix(prefix)
            # listxattr(2) ends each name with a zero byte.
            name_bytes += len(name) + 1
            xattr_bytes += attributes.xattr_size(name, content)
        return [
            _Tally("bytes in extended attribute names", inode.xattr_list_size, name_bytes),
            _Tally("bytes in extended attributes", inode.xattr_bytes, xattr_bytes),
        ]

    def _check_slices_of(self, inode: Inode, tallies: list[_Tally]) -> Iterator[Problem]:
        """Check the slices of a file, and add their totals to `tallies`."""
        ino = inode.ino
        if not is_valid_preallocation(inode.preallocated):
            yield ino, "the preallocated ranges overlap, are out of order or are too many"
        stored = in_preallocated = 0
        for key, encoded in iter_pairs(self._partition, keys.key(keys.SLICE, ino)):
            _, chunk, seq = keys.unpack(key, 3)
            file_slice = slices.decode_slice(encoded)
            self._space[inode.quota_dir].slice_records += file_slice.record_bytes
            if not file_slice.is_hole:
                stored += file_slice.length
                in_preallocated += overlap(inode.preallocated, file_slice.offset, file_slice.end)
            if (
                seq > inode.last_slice_seq
                or file_slice.offset // CHUNK_SIZE != chunk
                or not (file_slice.is_hole or slices.is_valid_slice(self._partition, file_slice))
            ):
                yield ino, f"slice {seq} of chunk {chunk} is invalid"
        tallies.append(_Tally("bytes in slices", inode.stored_bytes, stored))
        tallies.append(_Tally("bytes stored in preallocated ranges", inode.stored_in_preallocated, in_preallocated))

    def _is_rooted(self, directory: Inode) -> bool:
        """Return whether a directory's chain of parents leads to the root, without a gap or a cycle."""
        visited: set[int] = set()
        current: Inode | None = directory
        while current is not None and current.ino not in self._rooted and current.ino not in visited:
            visited.add(current.ino)
            current = _read_inode(self._partition, current.parent)
        if current is None or current.ino in visited:
            return False
        self._rooted |= visited
        return True

    def _check_quota_dir(self, key: bytes, value: bytes) -> Iterator[Problem]:
        quota_dir = decode_quota_dir(value)
        entry = self._partition.get(keys.key(keys.ENTRY, ROOT_INO) + quota_dir.name)
        # A quota directory is not attached while it is in the trash or is being restored.
        if quota_dir.is_attached and (entry is None or directories.decode_entry(entry).ino != quota_dir.ino):
            yield quota_dir.ino, f"the quota directory {quota_dir.name!r} has no entry in the root directory"
        yield from _check_usage(quota_dir.ino, "the quota directory", quota_dir.usage, self._used[quota_dir.ino])


def _check_usage(ino: int, whose: str, recorded: QuotaUsage, found: QuotaUsage) -> Iterator[Problem]:
    if (recorded.bytes, recorded.files) != (found.bytes, found.files):
        yield (
            ino,
            (
                f"{whose} records {recorded.bytes} bytes in {recorded.files} files, but has {found.bytes} bytes in "
                f"{found.files} files"
            ),
        )
