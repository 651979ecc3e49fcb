"""Recompute a partition's space usage and the reference counts of its shared slices, as a part of `consistency`.

A slice's data is in objects, or *inline* in the slice itself. If a snapshot or a clone refers to the data too, the
slice is *shared*: a further record counts the files that have it, and the references of snapshots, called *holds*.
One quota directory owns the data, and the clones in others *borrow* it.

A snapshot stores its inodes and slices in *pages*. A slice that changes while the snapshot is being taken is *captured*
under a key of its own. *Garbage* is a removed slice whose objects have yet to be deleted.

The methods decode keys of these forms, without the letter that gives each key's kind:

    Slice       inode, chunk, sequence number
    Shared      inode, followed by numbers that identify the slice's data
    Garbage     time, inode, two numbers that make the key unique, quota directory
"""

from collections import Counter, defaultdict
from collections.abc import Iterator

from curve_storage.fs.metadata import keys
from curve_storage.fs.metadata.ops import (
    captured_slices,
    sharing,
    slices,
    snapshot_pages,
)
from curve_storage.fs.metadata.partition import Partition, decode_space
from curve_storage.fs.metadata.traversal import Problem, read_inode
from curve_storage.fs.protocol.model import (
    ROOT_INO,
    Inode,
    Slice,
    SpaceUsage,
)


class SpaceCheck:
    """Adds up the space that keys take, and compares the sums with the stored counters.

    Each public method takes one key with its value. Pass all keys of one kind before the next, in the order of the
    methods, so that everything is counted before it is compared.

    Attributes:
        usage: The recomputed usage of each quota directory. The caller adds that of inodes and names.
    """

    def __init__(self, partition: Partition) -> None:
        self.usage: defaultdict[int, SpaceUsage] = defaultdict(SpaceUsage)
        self._partition = partition
        self._file_references: Counter[bytes] = Counter()
        """For the key of each shared record, how many files have the slice."""
        self._snapshot_references: Counter[bytes] = Counter()
        """For the key of each shared record, how many holds it has."""

    def count_slice(self, key: bytes, value: bytes) -> None:
        """Add a file's slice to the totals of inline and shared data."""
        ino, _, seq = keys.unpack(key, 3)
        file_slice = slices.decode_slice(value)
        may_be_shared = self._partition.state.has_shared and not file_slice.is_hole
        if not (file_slice.data or may_be_shared) or (inode := read_inode(self._partition, ino)) is None:
            return
        usage = self.usage[inode.quota_dir]
        # Inline data counts as `inline` if compaction will move it to the object store, and as `small` if it stays.
        if file_slice.is_temporarily_inline:
            usage.inline += file_slice.length
        elif file_slice.data:
            usage.small += file_slice.length
        if may_be_shared:
            self._count_file_reference(inode, seq, file_slice)

    def _count_file_reference(self, inode: Inode, seq: int, file_slice: Slice) -> None:
        """Count a file's slice as a reference to its shared record, if it has one."""
        shared_key = sharing.key_of_slice(inode.ino, seq, file_slice)
        if (record := sharing.find(self._partition, shared_key)) is None:
            return
        # A record gets the data of an inline slice only when the file removes that slice. If the file has a slice with
        # this key nevertheless, a compaction has written the same data again and reused the sequence number. That new
        # slice is no reference to the record.
        if record.file_slice.data:
            return
        self._file_references[shared_key] += 1
        if record.quota_dir != inode.quota_dir:
            self.usage[inode.quota_dir].borrowed += file_slice.length

    def count_page(self, _: bytes, value: bytes) -> Iterator[Problem]:
        """Count the size and the holds of a snapshot's page."""
        page = snapshot_pages.decode(value)
        self.usage[page.quota_dir].snapshot_metadata += len(value)
        yield from self._count_holds([shared_key for shared_key, _ in snapshot_pages.references(page.items)])

    def count_captured(self, key: bytes, value: bytes) -> Iterator[Problem]:
        """Count the hold on a captured slice. NOT_HELD marks a slice that is newer than the snapshot, and has none."""
        if value != captured_slices.NOT_HELD:
            # The key has its letter and the snapshot's ID of 8 bytes, followed by the key of the shared record.
            yield from self._count_holds([key[9:]])

    def _count_holds(self, shared_keys: list[bytes]) -> Iterator[Problem]:
        for shared_key in shared_keys:
            self._snapshot_references[shared_key] += 1
            if self._partition.get(shared_key) is None:
                yield keys.first_number(shared_key), "a snapshot refers to a slice that is not recorded as shared"

    def check_shared(self, key: bytes, value: bytes) -> Iterator[Problem]:
        """Add a shared record to the usage of its owner, and compare its counts with the references found."""
        record = sharing.decode(value)
        record.count(self.usage[record.quota_dir])
        recorded = (record.files, record.holds)
        found = (self._file_references[key], self._snapshot_references[key])
        if recorded != found:
            yield keys.first_number(key), f"a shared slice records {recorded} files and snapshots, but has {found}"

    def check_garbage(self, key: bytes, value: bytes) -> Iterator[Problem]:
        _, ino, _, _, quota_dir = keys.unpack(key, 5)
        file_slice = slices.decode_slice(value)
        self.usage[quota_dir].garbage += file_slice.length
        if file_slice.objects is None:
            yield ino, "a slice that awaits the deletion of its objects has none"

    def check_space(self, key: bytes, value: bytes) -> Iterator[Problem]:
        """Compare a stored usage with the recomputed one."""
        # The key without a number has the sum for the whole partition.
        if key == keys.SPACE:
            ino = ROOT_INO
            found = SpaceUsage()
            for each in self.usage.values():
                found.add(each)
        else:
            (ino,) = keys.unpack(key, 1)
            found = self.usage[ino]
        if (recorded := decode_space(value)) != found:
            # The number 0 stands for the files outside all quota directories, which are reported at the root.
            yield ino or ROOT_INO, f"the space usage is recorded as {recorded}, but is {found}"
