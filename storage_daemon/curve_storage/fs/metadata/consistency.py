"""Check the consistency of a partition's metadata, for `curve fs fsck` and before an import.

A *partition* is the part of a file system's metadata that one copyset holds, as a sorted key-value store. A key is one
byte for its kind (such as `keys.ENTRY`), then numbers of 8 bytes, and sometimes a name. A *slice* is the record of one
written range of a file. A *quota directory* is a directory directly below the root that has its own quota.
`inode.quota_dir` is the one to which an inode is charged, or 0.

The check is read-only and needs about 20 bytes of memory per inode, and 200 bytes per shared slice.

It recomputes every counter from the keys that it summarizes, and checks each index against what it indexes. This module
covers names, inodes and quotas, and `SpaceCheck` covers the space usage and the data that snapshots share.

- The *listing index* (POSITION keys) has a directory's entries by their position in listings, instead of by name.
- A *referral* is an entry of the root directory whose inode is in another partition. Partition 0 has the root, and
  every other partition has a copy of its inode.
- An inode that has lost its last name is either kept by entries in the trash (`trash_links`), or *unlinked*: it waits
  in a queue for its removal. The quota counts it only while a mount has it open (`open_unlinked`).
- When a quota directory is permanently deleted, its record goes first and its inodes follow gradually, so fewer checks
  apply to them.
- A snapshot's metadata is stored in *pages*. CAPTURED keys mark the slices that changed while it was being taken.
- A *chunk* is a 64 MiB range of a file here, which no slice crosses. A slice's `seq` orders it among those of its file.
"""

import struct
from array import array
from bisect import bisect_left
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator
from typing import NamedTuple

import msgspec

from curve_storage.fs.metadata import keys
from curve_storage.fs.metadata.ops import (
    attributes,
    directories,
    other_partitions,
    slices,
    snapshot_catalog,
    trash_entries,
)
from curve_storage.fs.metadata.partition import Partition, decode_inode, decode_quota_dir
from curve_storage.fs.metadata.space_check import SpaceCheck
from curve_storage.fs.metadata.traversal import Problem, iter_pairs, leading_number, read_inode
from curve_storage.fs.protocol.model import (
    CHUNK_SIZE,
    INO_BITS,
    ROOT_INO,
    Inode,
    QuotaUsage,
    is_valid_preallocation,
    long_name_bytes,
    overlap,
)


class _Tally(NamedTuple):
    """A counter of an inode, and the value that the check has found for it."""

    what: str
    recorded: int
    found: int


def find_problems(partition: Partition) -> Iterator[Problem]:
    """Yield every inconsistency in the partition. Errors of the underlying store are propagated."""
    return _ConsistencyCheck(partition).run()


class _ConsistencyCheck:
    """One pass over a partition that recomputes all counters and compares them with the stored ones."""

    def __init__(self, partition: Partition) -> None:
        self._partition = partition
        self._inos = array("Q", (leading_number(key) for key, _ in iter_pairs(partition, keys.INODE)))
        # These have one counter for each inode, at its index in `_inos`. Arrays need far less memory than dictionaries.
        self._name_counts = array("I", [0]) * len(self._inos)
        self._entry_counts = array("I", [0]) * len(self._inos)
        self._subdirectory_counts = array("I", [0]) * len(self._inos)
        self._unlinked: set[int] = set()
        self._rooted = {ROOT_INO}
        """The directories whose chain of parents is known to lead to the root."""
        self._trash_links: Counter[int] = Counter()
        self._trashed_quota_dirs: set[int] = set()
        self._quota_usage: defaultdict[int, QuotaUsage] = defaultdict(QuotaUsage)
        """The recomputed quota usage of each quota directory."""
        self._space = SpaceCheck(partition)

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
            (keys.SNAPSHOT_PAGE, self._space.count_page),
            (keys.CAPTURED, self._space.count_captured),
            (keys.SHARED, self._space.check_shared),
            (keys.GARBAGE, self._space.check_garbage),
            (keys.SPACE, self._space.check_space),
        )
        if self._index_of(ROOT_INO) is None and not self._partition.number:
            yield ROOT_INO, "the root directory is missing"
        for kind, step in steps:
            for key, value in iter_pairs(self._partition, kind):
                try:
                    yield from step(key, value)
                except (struct.error, msgspec.DecodeError) as error:
                    yield (
                        leading_number(key),
                        f"the key {key.hex()}, or a key that it refers to, is unreadable: {error}",
                    )
        # A quota directory in the trash does not count towards the quota of the file system.
        counted = [used for ino, used in self._quota_usage.items() if ino not in self._trashed_quota_dirs]
        found = QuotaUsage(sum(one.bytes for one in counted), sum(one.files for one in counted))
        yield from _check_usage(ROOT_INO, "the file system", other_partitions.own_usage(self._partition), found)

    def _index_of(self, ino: int) -> int | None:
        """Return the position of an inode in `_inos` and in the arrays of counters, or None if it does not exist."""
        index = bisect_left(self._inos, ino)
        return index if index < len(self._inos) and self._inos[index] == ino else None

    def _check_entry(self, key: bytes, value: bytes) -> Iterator[Problem]:
        """Check a directory entry, and count it for its parent directory and for the inode that it names."""
        (ino,) = keys.unpack(key, 1)
        # The name follows the kind and the directory's inode number.
        name = key[9:]
        entry = directories.decode_entry(value)
        if self._partition.get(keys.key(keys.POSITION, ino, entry.position)) != entry.ino.to_bytes(8) + name:
            yield ino, f"the directory entry {name!r} is missing from the listing index"
        parent = read_inode(self._partition, ino)
        child = read_inode(self._partition, entry.ino)
        is_referral = ino == ROOT_INO and self._partition.is_referral(entry.ino)
        if parent is not None and parent.quota_dir:
            self._space.usage[parent.quota_dir].metadata += long_name_bytes(name)
        if (parent_index := self._index_of(ino)) is not None:
            self._entry_counts[parent_index] += 1
            self._subdirectory_counts[parent_index] += is_referral or (child is not None and child.is_directory)
        if (child_index := self._index_of(entry.ino)) is not None:
            self._name_counts[child_index] += 1
        if parent is None or not parent.is_directory or not parent.links:
            yield ino, f"the inode has the entry {name!r} but is not an existing directory"
        elif is_referral:
            if self._partition.get(keys.key(keys.REFERRAL, entry.ino >> INO_BITS, entry.position)) != name:
                yield ino, f"the entry {name!r} refers to another partition, but is missing from the index of referrals"
        elif child is None:
            yield ino, f"the directory entry {name!r} refers to inode {entry.ino}, which is missing"
        else:
            yield from self._check_child(ino, parent, child, name, entry.position)

    def _check_child(self, ino: int, parent: Inode, child: Inode, name: bytes, position: int) -> Iterator[Problem]:
        """Check that an inode fits the directory `parent`, with the number `ino`, in which it has an entry."""
        # Only a quota directory itself is charged differently from its parent.
        is_quota_dir = ino == ROOT_INO and child.quota_dir == child.ino
        if child.is_directory and child.parent != ino:
            yield (
                child.ino,
                f"the directory is an entry of inode {ino}, but records inode {child.parent} as its parent",
            )
        elif child.quota_dir != parent.quota_dir and not is_quota_dir:
            yield (
                child.ino,
                f"the inode is charged to quota directory {child.quota_dir} but is located in {parent.quota_dir}",
            )
        elif self._partition.is_in_deleted_quota_dir(child) and ino == ROOT_INO:
            yield child.ino, "the record of the quota directory is missing"
        # Positions are assigned in descending order.
        elif position <= parent.next_position:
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
        if (inode := read_inode(self._partition, ino)) is None or inode.links:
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
            self._space.usage[entry.quota_dir].trash_entries += 1
            self._space.usage[entry.quota_dir].metadata += long_name_bytes(entry.name) if entry.quota_dir else 0
        # The inodes of a deleted quota directory may be removed before their trash entries are.
        being_removed = entry.quota_dir and self._partition.get_quota_dir(entry.quota_dir) is None
        if self._index_of(entry.ino) is None and not being_removed:
            yield entry.ino, f"the inode of trash entry {entry.id} is missing"

    def _check_inode_exists(self, key: bytes, _: bytes) -> Iterator[Problem]:
        if self._index_of(ino := keys.first_number(key)) is None:
            yield ino, f"the inode is missing, but its key {key.hex()} still exists"

    def _check_slice(self, key: bytes, value: bytes) -> Iterator[Problem]:
        """Check that a slice's file exists, and count the slice's space. `_check_slices_of` checks the slice itself."""
        yield from self._check_inode_exists(key, value)
        self._space.count_slice(key, value)

    def _check_snapshot(self, _: bytes, value: bytes) -> Iterator[Problem]:
        snapshot = snapshot_catalog.decode(value)
        # Other partitions are exported at other times, when the snapshot may have been deleted.
        for tree in (each for each in snapshot.trees if each.partition == self._partition.number):
            for page in range(tree.first_page, tree.first_page + tree.pages):
                if self._partition.get(keys.key(keys.SNAPSHOT_PAGE, snapshot.id, page)) is None:
                    yield ROOT_INO, f"page {page} of the snapshot {snapshot.name!r} is missing"

    def _check_inode(self, key: bytes, value: bytes) -> Iterator[Problem]:
        """Check an inode against the keys that refer to it, and add it to the usage of its quota directory."""
        inode = decode_inode(value)
        partition = self._partition
        ino = inode.ino
        index = self._index_of(inode.ino)
        # The high bits of an inode number are its partition. The low INO_BITS come from the partition's counter.
        is_allocated = ino % (1 << INO_BITS) <= partition.state.ino_counter
        if index is None or key != keys.key(keys.INODE, ino) or not is_allocated:
            yield keys.first_number(key), f"the inode number {ino} belongs to another inode or will be assigned again"
            return
        self._space.usage[inode.quota_dir].add(inode.space)
        if not (inode.links or inode.trash_links) and ino not in self._unlinked:
            yield ino, "the inode has no links but is not queued for removal"
        if partition.is_in_deleted_quota_dir(inode):
            yield from self._check_inode_being_removed(inode, index)
            return
        # Only partition 0 is charged for the root directory.
        is_copy_of_root = ino == ROOT_INO and partition.number != 0
        if (inode.links or inode.open_unlinked) and not is_copy_of_root:
            self._quota_usage[inode.quota_dir].bytes += inode.charged_bytes
            self._quota_usage[inode.quota_dir].files += inode.charged_files
        links = self._count_links(inode, index)
        if inode.is_directory and links and not self._is_rooted(inode):
            yield ino, "the directory's chain of parents does not lead to the root"
        tallies = [
            _Tally("links", inode.links, links),
            _Tally("entries", inode.entries, self._entry_counts[index]),
            _Tally("trash entries", inode.trash_links, self._trash_links[ino]),
            *self._tally_xattrs(inode),
        ]
        yield from self._check_slices_of(inode, tallies)
        for tally in tallies:
            if tally.recorded != tally.found:
                yield ino, f"the inode records {tally.recorded} {tally.what}, but has {tally.found}"

    def _check_inode_being_removed(self, inode: Inode, index: int) -> Iterator[Problem]:
        """Check that the removal of a deleted quota directory will reach an inode. Its counters are not maintained."""
        for _, encoded in iter_pairs(self._partition, keys.key(keys.SLICE, inode.ino)):
            self._space.usage[inode.quota_dir].slice_records += slices.decode_slice(encoded).record_bytes
        # The removal finds an inode by its name, or by the DELETED_DIR key of a directory that is being emptied.
        is_being_emptied = self._partition.get(keys.key(keys.DELETED_DIR, inode.ino)) is not None
        if inode.links and not self._name_counts[index] and not is_being_emptied:
            yield inode.ino, "the inode's quota directory was deleted, but the inode is not queued for removal"

    def _count_links(self, inode: Inode, index: int) -> int:
        """Return the link count that an inode should have. `index` is its position in `_inos`."""
        ino = inode.ino
        links = self._name_counts[index]
        is_being_restored = ino == inode.quota_dir and self._partition.get(keys.key(keys.RESTORE, ino)) is not None
        if ino == ROOT_INO or is_being_restored or ino in self._trashed_quota_dirs:
            # These directories have a link although no entry refers to them.
            links += 1
        if inode.is_directory and links:
            # Add its own "." and the ".." of each subdirectory.
            links += 1 + self._subdirectory_counts[index]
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
            self._space.usage[inode.quota_dir].slice_records += file_slice.record_bytes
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
            current = read_inode(self._partition, current.parent)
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
        yield from _check_usage(quota_dir.ino, "the quota directory", quota_dir.usage, self._quota_usage[quota_dir.ino])


def _check_usage(ino: int, whose: str, recorded: QuotaUsage, found: QuotaUsage) -> Iterator[Problem]:
    if (recorded.bytes, recorded.files) != (found.bytes, found.files):
        yield (
            ino,
            (
                f"{whose} records {recorded.bytes} bytes in {recorded.files} files, but has {found.bytes} bytes in "
                f"{found.files} files"
            ),
        )
