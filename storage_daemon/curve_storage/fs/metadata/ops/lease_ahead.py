"""Add the neighbors of an inode to a write lease, because its holder expects to change them soon.

A *write lease* gives one mount, its *holder*, exclusive access to some inodes of one quota directory. The holder
records its changes in a local *journal*, and sends them later. `leases.acquire_lease` calls this module.

The holder runs a program that walks a tree, such as `rm -r` or `chown -R`, and names the entry that the program has
reached. The neighbors are the entries on both sides of it in the listing of its directory, because the direction of the
walk is not known. An entry's *position* is its place in that listing.

For example, in a recursive walk that has reached `a/m/f`, these are leased in order until the limit is reached:

1. The entries of `a/m` after `f`, and then those before it. Each subdirectory is followed by its own entries.
2. `a/m` itself, and in the same way the entries of `a` on both sides of it.

The holder only guesses, so an inode that anybody else is using is skipped instead of causing a conflict.
"""

from typing import Final

from curve_storage.fs.metadata import keys, sessions
from curve_storage.fs.metadata.ops import attributes, directories, read_leases
from curve_storage.fs.metadata.partition import Partition
from curve_storage.fs.protocol.dump_format import Pair
from curve_storage.fs.protocol.model import Inode
from curve_storage.fs.protocol.requests.leases import EntryName, LeaseAhead, LeasedEntry
from curve_storage.fs.protocol.requests.read_leases import read_range_of

_VISITS_PER_INODE: Final = 4
"""How many entries are examined at most, for each inode that may be leased."""
_BYTES_PER_INODE: Final = 256
"""This many bytes of link target and extended attributes count as another inode, which bounds the reply's size."""
_MAX_DISTANCE: Final = 4096
"""The largest difference between the positions of neighbors.

The database keeps a marker for each removed entry for a while. Without this limit, each command of a large deletion
would scan all of those that lie behind it.
"""


def lease_neighbors(partition: Partition, leased: Inode, request: LeaseAhead) -> list[LeasedEntry]:
    """Add the requested entries to the lease of the inode `leased`, and return those that were available."""
    search = _NeighborSearch(partition, leased, request)
    for level, entry in enumerate(request.path):
        # The path leads upwards: `f` in `a/m`, then `m` in `a`. Above the first level, the entry is therefore the
        # directory whose contents have just been searched.
        search.lease_around(entry, with_contents=level == 0)
    return search.added


def find_leases_in_use(partition: Partition) -> set[int]:
    """Return the IDs of the write leases whose inodes must not be leased in advance.

    These are the live leases, including the caller's own, and the expired ones that their mounts have not released.
    Such a mount may still send the lease's journal, which would be lost if its inodes were taken.
    `acquire_lease` does take such an inode from another mount, but only the one that the caller needs now.
    """
    in_use = set(partition.state.leases)
    for session_id in sessions.list_open(partition):
        in_use.update(sessions.load(partition, session_id).journals)
    return in_use


class _NeighborSearch:
    """The state of one call of `lease_neighbors`. `added` has the entries that have been leased so far."""

    def __init__(self, partition: Partition, leased: Inode, request: LeaseAhead) -> None:
        self.added: list[LeasedEntry] = []
        self._partition = partition
        self._lease = leased.lease
        self._quota_dir = leased.quota_dir
        self._is_recursive = request.recursive
        self._remaining_inodes = request.limit
        self._remaining_visits = _VISITS_PER_INODE * request.limit
        self._leases_in_use = find_leases_in_use(partition)
        self._read_ranges = read_leases.leased_ranges(partition, leased.quota_dir)

    @property
    def _is_finished(self) -> bool:
        return self._remaining_inodes <= 0 or self._remaining_visits <= 0

    def lease_around(self, entry: EntryName, *, with_contents: bool) -> None:
        """Lease an entry and those on both sides of it. `with_contents` includes its own entries, if it has any."""
        directory = self._peek(entry.directory)
        if self._is_finished or directory is None or directory.quota_dir != self._quota_dir:
            return
        if directory.lease != self._lease and directory.lease in self._leases_in_use:
            return
        found = self._partition.get(keys.key(keys.ENTRY, directory.ino) + entry.name)
        # The name may exist only in the mount's unsent journal.
        if found is None:
            return
        stored = directories.decode_entry(found)
        position = stored.position
        if (inode := self._peek(stored.ino)) is not None:
            self._try_lease(directory.ino, entry.name, position, inode)
            if with_contents and inode.lease == self._lease:
                self._lease_contents(inode)
        first = keys.key(keys.POSITION, directory.ino, max(0, position - _MAX_DISTANCE))
        middle = keys.key(keys.POSITION, directory.ino, position)
        following = keys.key(keys.POSITION, directory.ino, position + 1)
        last = keys.key(keys.POSITION, directory.ino, position + _MAX_DISTANCE)
        self._lease_entries(self._scan(following, last, backwards=False))
        self._lease_entries(self._scan(first, middle, backwards=True))

    def _lease_contents(self, inode: Inode) -> None:
        if self._is_recursive and inode.entries:
            start = keys.key(keys.POSITION, inode.ino)
            self._lease_entries(self._scan(start, keys.key(keys.POSITION, inode.ino + 1), backwards=False))

    def _lease_entries(self, entries: list[Pair]) -> None:
        """Lease the inodes of some POSITION keys in order, each followed by its contents."""
        for key, value in entries:
            if self._is_finished:
                return
            self._remaining_visits -= 1
            ino, name = keys.listed_entry(value)
            inode = self._peek(ino)
            if inode is None or (inode.is_directory and not self._is_recursive):
                continue
            # A directory that the lease already has shows that the walk has come from this side. The entries beyond it
            # are probably finished.
            if inode.is_directory and inode.lease == self._lease:
                return
            parent, position = keys.unpack(key, 2)
            if self._try_lease(parent, name, position, inode):
                self._lease_contents(inode)

    def _try_lease(self, parent: int, name: bytes, position: int, inode: Inode) -> bool:
        """Lease the inode of an entry if it is available, and return whether it was."""
        if not self._is_available(inode) or (xattrs := attributes.read_small_xattrs(self._partition, inode)) is None:
            return False
        inode.lease = self._lease
        self._partition.mark_changed(inode)
        self.added.append(LeasedEntry(parent, name, position, inode, xattrs))
        self._remaining_inodes -= 1 + (len(inode.target) + inode.xattr_bytes) // _BYTES_PER_INODE
        return True

    def _is_available(self, inode: Inode) -> bool:
        """Return whether an inode is in the lease's quota directory, and no mount is using it.

        A mount uses it if it has a write lease on it, may have unsent writes to it (`delegated_to`), has a read lease
        on the range of inode numbers that contains it, or holds a file lock on it.
        """
        return (
            inode.quota_dir == self._quota_dir
            and inode.lease not in self._leases_in_use
            and not inode.delegated_to
            and read_range_of(inode.ino) not in self._read_ranges
            and not self._partition.get(keys.key(keys.LOCKS, inode.ino))
        )

    def _peek(self, ino: int) -> Inode | None:
        """Return an inode with the changes of this request, regardless of any lease on it."""
        return self._partition.inodes.get(ino) or self._partition.peek(ino)

    def _scan(self, start: bytes, end: bytes, *, backwards: bool) -> list[Pair]:
        if self._is_finished:
            return []
        return self._partition.scan(start, end, self._remaining_inodes, backwards=backwards)
