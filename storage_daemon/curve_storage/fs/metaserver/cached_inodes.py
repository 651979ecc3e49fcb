"""Track which inodes the kernel of one mount may have cached, to tell whether a change makes that cache stale.

The kernel caches an inode's *attributes* and the *names* that lead to it separately. Every change invalidates the
attributes, but only some, such as a rename or a change of the owner, invalidate the names.

A mount *holds* an inode while its kernel may have it cached. The record may contain too much, which only costs a
needless invalidation, but never too little. Times are monotonic.

The partition's leader keeps a `CachedInodes` for each mount (see `cache_holders`). After each command, it builds a
`Change`, and sends an invalidation to each other mount that `is_affected`.

A *quota directory* is a directory tree with its own quota, such as that of a PVC. A *lease* lets a mount use inodes in
one of them for a while without asking the leader.
"""

from collections.abc import Collection
from functools import cached_property
from typing import Final

from curve_storage.fs.metadata import keys
from curve_storage.fs.metadata.commands import CommandOutcome
from curve_storage.fs.metadata.partition import decode_inode
from curve_storage.fs.protocol.model import MAX_INT64
from curve_storage.fs.protocol.requests.attributes import SetAttributes
from curve_storage.fs.protocol.requests.codec import Command
from curve_storage.fs.protocol.requests.invalidations import ChangedRange
from curve_storage.fs.protocol.requests.slices import Allocate, Append, Write

MAX_HELD_INODES: Final = 32768
"""A mount that receives more inodes than this between two calls of `CachedInodes.age` counts as holding all inodes."""


class Change:
    """What one command has changed.

    Attributes:
        inos: The changed inodes, whose cached attributes are stale.
        names: The inodes whose cached names are stale.
    """

    def __init__(self, command: Command, outcome: CommandOutcome) -> None:
        self._command = command
        # The new record of each changed inode, or None if it was deleted. A key has 8 bytes of partition prefix and
        # the letter for its kind, followed here by the inode number.
        self._encoded = {
            int.from_bytes(key[9:]): value for key, value in outcome.changes.items() if key[8:9] == keys.INODE
        }
        self.inos = self._encoded.keys()
        self.names = outcome.stale_names

    @cached_property
    def ranges(self) -> list[ChangedRange]:
        """The range of a file's content that has changed, if there is one."""
        match self._command:
            case Write(ino=ino, slices=slices) if slices:
                return [ChangedRange(ino, min(each.offset for each in slices), max(each.end for each in slices))]
            case Append(ino=ino, slices=slices) if (encoded := self._encoded.get(ino)) is not None:
                size = decode_inode(encoded).size
                return [ChangedRange(ino, size - sum(each.length for each in slices), size)]
            case Allocate(ino=ino, offset=offset, length=length):
                return [ChangedRange(ino, offset, min(offset + length, MAX_INT64))]
            # The last byte is included, because a mount needs its page in order to raise the size in the kernel.
            case SetAttributes(ino=ino, size=int(size)):
                return [ChangedRange(ino, max(0, size - 1), MAX_INT64)]
            case _:
                return []

    @cached_property
    def quota_dirs(self) -> dict[int, int]:
        """Map each changed inode to its quota directory, except those that the command has created or deleted."""
        inodes = [decode_inode(value) for value in self._encoded.values() if value is not None]
        # `change` counts the commands that have changed an inode, including the one that created it. An inode that
        # this command has created is left out, because no other mount can have cached it under an earlier lease.
        return {inode.ino: inode.quota_dir for inode in inodes if inode.change > 1}


class _RecentInodes:
    """A set of inodes that forgets each member at the second call of `age` after it was added.

    Two generations are cheaper than a time for each inode.
    """

    def __init__(self) -> None:
        self.newer: set[int] = set()
        self._older: set[int] = set()

    def age(self) -> None:
        self._older = self.newer
        self.newer = set()

    def has_any(self, inos: Collection[int]) -> bool:
        return not (self.newer.isdisjoint(inos) and self._older.isdisjoint(inos))

    def discard(self, inos: Collection[int]) -> None:
        self.newer.difference_update(inos)
        self._older.difference_update(inos)


class _EndedLeases:
    """The inodes that a mount holds because of leases that have just ended.

    Under a lease, a mount answers its kernel without asking the leader, which therefore does not know what the kernel
    has cached. When the lease ends, the mount holds its whole quota directory, except for the attributes that are
    invalidated afterwards.
    """

    def __init__(self) -> None:
        self._held_until: dict[int, float] = {}
        """For each quota directory, the time until which it is held."""
        self._invalidated_attributes: set[int] = set()

    def add(self, quota_dir: int, until: float) -> None:
        self._held_until[quota_dir] = until
        # Under this lease, the kernel may have cached the inodes again that were invalidated earlier.
        self._invalidated_attributes.clear()

    def on_invalidated(self, change: Change) -> None:
        if self._held_until:
            self._invalidated_attributes.update(change.inos)

    def expire(self, now: float) -> None:
        self._held_until = {quota_dir: until for quota_dir, until in self._held_until.items() if now < until}
        if not self._held_until:
            self._invalidated_attributes.clear()

    def is_affected(self, change: Change, now: float) -> bool:
        # This also avoids decoding the changed inodes in the usual case.
        if not self._held_until:
            return False
        # An invalidation of an inode's attributes leaves its names cached, so a change of the names always counts.
        in_held_dirs = (ino for ino, dir_ino in change.quota_dirs.items() if now < self._held_until.get(dir_ino, 0.0))
        return any(ino in change.names or ino not in self._invalidated_attributes for ino in in_held_dirs)


class CachedInodes:
    """The inodes that one mount holds. Call `age` regularly, at the interval for which an inode must be held."""

    def __init__(self) -> None:
        self._attributes = _RecentInodes()
        self._names = _RecentInodes()
        self._ended_leases = _EndedLeases()
        self._holds_everything_until = 0.0

    def add(self, inos: Collection[int], until: float) -> None:
        """Record that the mount holds these inodes until at least `until`, which is one interval of `age` from now.

        The sets need no time, because they keep an inode for one to two intervals. If they are full, the mount instead
        counts as holding every inode until then.
        """
        if max(len(self._attributes.newer), len(self._names.newer)) < MAX_HELD_INODES:
            self._attributes.newer.update(inos)
            self._names.newer.update(inos)
        else:
            self._holds_everything_until = until

    def add_quota_dir(self, quota_dir: int, until: float) -> None:
        """Record that the mount holds a whole quota directory until this time, because its lease there has ended."""
        self._ended_leases.add(quota_dir, until)

    def remove(self, change: Change) -> None:
        """Forget what a change has made stale, because the mount is being told to invalidate it."""
        self._ended_leases.on_invalidated(change)
        self._attributes.discard(change.inos)
        self._names.discard(change.names)

    def age(self, now: float) -> None:
        """Forget the inodes that were added before the previous call, and start a new generation."""
        self._attributes.age()
        self._names.age()
        self._ended_leases.expire(now)

    def is_affected(self, change: Change, now: float) -> bool:
        """Return whether the mount holds anything that a change has made stale."""
        return (
            now < self._holds_everything_until
            or self._attributes.has_any(change.inos)
            or self._names.has_any(change.names)
            or self._ended_leases.is_affected(change, now)
        )
