"""The interface with which a state machine keeps disk reads out of `apply`, which runs on the event loop."""

from collections.abc import Coroutine, Sequence
from typing import Any, Protocol

from curve_storage.consensus.entry import LogEntry


class Prefetcher(Protocol):
    """Loads what applying entries would otherwise read from the disk, so that the event loop does not wait for it.

    A state machine that supports this has such an object in its attribute `prefetcher`. It only saves time: `apply`
    must work without it. The entries that it gets are the next ones to apply, and may be of any kind.
    """

    def count_ready(self, entries: Sequence[LogEntry]) -> int:
        """Return how many of the first entries can be applied without waiting for the disk."""
        ...

    def prefetch(self, entries: Sequence[LogEntry]) -> tuple[int, Coroutine[Any, Any, None]]:
        """Return a number of the first entries, at least 1, and the work that loads what they need.

        The work may raise DiskFailed.
        """
        ...
