"""Recognize programs that change one file after another, such as `rm -r` and `chown -R`, to lease their files together.

A mount can change a file without waiting for the metaserver only if it holds a lease, an exclusive right, on the file.
Leasing each file separately would take as many commands as changing it. Such a program *walks* a tree: it finishes one
directory before it begins the next. The order within a directory varies. For example, GNU `rm` follows the listing, but
sorts a large directory by inode number, which is usually the reverse. The mount therefore only tells the metaserver
where the program is, and gets the entries on both sides (see `fs.metadata.ops.lease_ahead`).

All times are monotonic seconds.
"""

from collections import OrderedDict
from collections.abc import Callable
from typing import Final

from curve_storage.fs.protocol.requests.leases import MAX_LEASE_AHEAD, MAX_LEASE_AHEAD_LEVELS, EntryName, LeaseAhead

MAX_PAUSE_SECONDS: Final = 2.0
"""The longest time between two changes of one walk."""
MIN_CHANGED_INODES: Final = 4
"""The number of acquired inodes that must have been changed before any are leased in advance."""
AHEAD_PER_CHANGED_INODE: Final = 16
"""From then on, each changed inode allows this many unchanged ones to be leased. This bounds the cost of wrong guesses.

For example, with 5 changed inodes, the fourth and the fifth allow 16 each. If 10 leased inodes are still unchanged,
32 - 10 = 22 more may be leased.
"""
_MAX_TRACKED_DIRECTORIES: Final = 1024


class _LastChange:
    """The entry of a directory that was changed last, when that began, and whether it was part of a walk."""

    def __init__(self, name: bytes, time: float, is_walk: bool) -> None:
        self.name = name
        self.time = time
        self.is_walk = is_walk


class WalkDetector:
    """Finds out from a mount's removals and changes of attributes which directories a program is walking.

    A change of /a/b/f is part of a walk in two cases:

    - Another entry of /a/b has just been changed. Only entries of /a/b are then leased, and not its subdirectories.
    - A subdirectory of /a/b or of a directory above it, such as /a/c, has just been changed. The walk is then
      recursive, and extends up to the highest such directory, here /a.

    Removing one tree therefore leases no neighboring tree, and removing only files leases no directory.

    Attributes:
        find_name: Returns the directory and the name by which applications have just reached an inode, if known.
    """

    def __init__(self) -> None:
        self.find_name: Callable[[int], EntryName | None] = _no_name
        self._last_changes: OrderedDict[int, _LastChange] = OrderedDict()
        self._subdirectory_changed_at: OrderedDict[int, float] = OrderedDict()

    def on_change(self, entry: EntryName, now: float) -> bool:
        """Record that an entry is about to be removed or get new attributes. Return whether that is part of a walk."""
        last = self._last_changes.get(entry.directory)
        if last is not None and now - last.time > MAX_PAUSE_SECONDS:
            last = None
        # Further changes of one file, such as a chmod after a chown, say nothing new.
        if last is not None and last.name == entry.name:
            return last.is_walk
        is_walk = last is not None or bool(self._find_walked_path(entry, now))
        self._last_changes[entry.directory] = _LastChange(entry.name, now, is_walk)
        self._last_changes.move_to_end(entry.directory)
        if len(self._last_changes) > _MAX_TRACKED_DIRECTORIES:
            self._last_changes.popitem(last=False)
        return is_walk

    def on_subdirectory_changed(self, parent: int, now: float) -> None:
        """Record that a subdirectory of `parent` has been removed or has got new attributes."""
        self._subdirectory_changed_at[parent] = now
        self._subdirectory_changed_at.move_to_end(parent)
        if len(self._subdirectory_changed_at) > _MAX_TRACKED_DIRECTORIES:
            self._subdirectory_changed_at.popitem(last=False)

    def predict(self, entry: EntryName, now: float, *, changed: int, unchanged: int) -> LeaseAhead | None:
        """Return the entries to lease along with one that a walk has reached, or None if there is no reason to.

        Args:
            changed: How many of the inodes that the mount's current leases have acquired it has changed since.
            unchanged: How many of them it has not.
        """
        limit = min(MAX_LEASE_AHEAD, AHEAD_PER_CHANGED_INODE * (changed - MIN_CHANGED_INODES + 1) - unchanged)
        if limit <= 0:
            return None
        path = self._find_walked_path(entry, now)
        return LeaseAhead(path or [entry], limit, recursive=bool(path))

    def _find_walked_path(self, entry: EntryName, now: float) -> list[EntryName]:
        """Return an entry and its ancestors, up to the highest directory in which a subdirectory was just changed.

        The list is empty if there is no such directory.
        """
        path: list[EntryName] = []
        walked_levels = 0
        current: EntryName | None = entry
        while current is not None and len(path) < MAX_LEASE_AHEAD_LEVELS:
            path.append(current)
            changed_at = self._subdirectory_changed_at.get(current.directory)
            if changed_at is not None and now - changed_at <= MAX_PAUSE_SECONDS:
                walked_levels = len(path)
            current = self.find_name(current.directory)
        return path[:walked_levels]


def _no_name(ino: int) -> EntryName | None:
    return None
