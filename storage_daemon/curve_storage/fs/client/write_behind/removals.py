"""Predict which entries a program such as `rm -r` will remove next, so that one command can lease all of them.

A mount can remove a file without waiting for the metaserver only if it holds a lease, an exclusive right, on the file.
Leasing each file separately would take as many commands as removing it. An entry's *position* is its place in the
listing of its directory, which is the order in which such programs proceed.
"""

from __future__ import annotations

from collections import OrderedDict
from typing import Final

from curve_storage.fs.protocol.requests.leases import MAX_LEASE_AHEAD, EntryRange, LeaseAhead

MAX_PAUSE_SECONDS: Final = 1.0
"""The longest time between two removals of one series, and between a listing and the start of a series."""
_MAX_TRACKED_LISTINGS: Final = 4096


class RemovalPredictor:
    """Predicts which entries a series of removals, such as `rm -r`, will remove next, to lease them in advance.

    A series is expected to go on for as many entries as it has removed so far, in the order of listings. Subdirectories
    are included only if it has removed a directory and has listed their parent. `rm -r` does not list the directory
    above the tree that it removes, so neighboring trees are leased only if another program, such as a shell that
    expands a wildcard, has just listed them. All times are monotonic seconds.
    """

    def __init__(self) -> None:
        self._series_length = 0
        self._started_at = self._continued_at = float("-inf")
        self._was_recalled = False
        self._after_last_rmdir: EntryRange | None = None
        """The entries that follow the last removed subdirectory in its parent, where `rm -r` will continue."""
        self._listed_at: OrderedDict[int, float] = OrderedDict()

    def on_listing(self, directory: int, now: float) -> None:
        """Record that this mount lists a directory."""
        self._listed_at[directory] = now
        self._listed_at.move_to_end(directory)
        if len(self._listed_at) > _MAX_TRACKED_LISTINGS:
            self._listed_at.popitem(last=False)

    def on_change(self, now: float, *, is_removal: bool) -> None:
        """Record that this mount creates, removes or renames something. A pause or any other change ends the series."""
        if is_removal and now - self._continued_at <= MAX_PAUSE_SECONDS:
            self._series_length += 1
        else:
            self._series_length = 0
            self._started_at = now
            self._was_recalled = False
            self._after_last_rmdir = None
        self._continued_at = now

    def on_rmdir(self, parent: int, position: int) -> None:
        """Record an attempt to remove the subdirectory at a listing position of `parent`."""
        if self._was_listed(parent):
            self._listed_at.move_to_end(parent)
            self._after_last_rmdir = EntryRange(parent, position, recursive=True)

    def on_recalled(self) -> None:
        """Stop leasing subdirectories in advance for this series of removals, because another mount may use one."""
        self._was_recalled = True

    def predict(self, directory: int, position: int) -> LeaseAhead | None:
        """Return the directory entries that will probably be removed after this one, to be leased along with it.

        Returns None if too few entries have been removed so far for a prediction.
        """
        # The change that starts a series is not counted, so the third one in a row is the first with a prediction.
        if self._series_length < 2:
            return None
        # Expect the rest of this directory. If the series is removing a tree, also expect the subdirectories, and then
        # what follows the last removed directory in its parent.
        ranges = [EntryRange(directory, position)]
        if self._after_last_rmdir is not None and not self._was_recalled and self._was_listed(directory):
            ranges[0].recursive = True
            if self._after_last_rmdir.directory != directory:
                ranges.append(self._after_last_rmdir)
        return LeaseAhead(ranges, min(self._series_length, MAX_LEASE_AHEAD))

    def _was_listed(self, directory: int) -> bool:
        return directory in self._listed_at and self._listed_at[directory] >= self._started_at - MAX_PAUSE_SECONDS
