"""Keep a new MDS leader from serving volumes until enough chunkservers have confirmed that its metadata is current.

Every chunkserver stores the newest version of the metadata that it has seen. It becomes a *witness* when it reports a
version that etcd has too. The longer the leader has waited, the fewer witnesses it needs. This trades certainty for
availability. With 10 chunkservers:

    Time since the election                   Witnesses needed
    less than FULL_CONFIRMATION_TIMEOUT       10
    less than `heartbeat.grace`               5
    less than `heartbeat.offline_after`       1
    longer                                    0, so that new disks can join

Versions are still checked afterwards, so a chunkserver that reports late can stop the MDS. A *restore* of the metadata
from a backup postpones the confirmation until it has finished.
"""

import asyncio
import math
from collections.abc import Callable
from contextlib import suppress

from curve_storage.mds.context import MdsContext
from curve_storage.mds.view.builder import RETIRED

MAX_WITNESSES = 32
"""The most chunkservers that a new MDS leader waits for to confirm that its metadata is up to date.

A sample suffices, because every online chunkserver knows the newest metadata version.
"""
FULL_CONFIRMATION_TIMEOUT = 1.0
"""Seconds for which a new MDS leader insists that all chunkservers (up to `MAX_WITNESSES`) confirm its metadata."""
_POLL_INTERVAL = 0.1


class Confirmation:
    """Counts the witnesses of one leadership term. `on_confirmed` is called once, when there are enough."""

    def __init__(self, context: MdsContext, on_confirmed: Callable[[], None]) -> None:
        self._context = context
        self._on_confirmed = on_confirmed
        self._witnesses: set[int] = set()
        # The chunkservers that first registered in this term, and so cannot have seen newer metadata.
        self._new: set[int] = set()
        self._checked_at = float("-inf")
        self._confirmation = asyncio.Event()
        self._waiting = asyncio.Lock()

    @property
    def is_confirmed(self) -> bool:
        return self._confirmation.is_set()

    @property
    def has_witness(self) -> bool:
        return bool(self._witnesses)

    def add_witness(self, chunkserver: int) -> None:
        if chunkserver not in self._witnesses:
            self._witnesses.add(chunkserver)
            self._check_confirmation()

    def exclude(self, chunkserver: int) -> None:
        """Leave a new disk out of all counts."""
        self._new.add(chunkserver)

    def count(self) -> tuple[int, int]:
        """Return the number of witnesses, and the number of chunkservers that could be witnesses."""
        known = self._known()
        return len(self._witnesses & known), len(known)

    async def wait(self, timeout: float) -> None:
        """Wait until the metadata is confirmed or found to be outdated, or until `timeout` seconds have passed."""
        if timeout == 0:
            self._check_confirmation()
        elif not self.is_confirmed:
            # Thousands of calls may wait here. Only the first in the queue polls, and they leave it one at a time, so
            # that they do not stall the event loop.
            with suppress(TimeoutError):
                async with asyncio.timeout(None if math.isinf(timeout) else timeout), self._waiting:
                    await self._poll_confirmation()

    async def _poll_confirmation(self) -> None:
        while not self._confirmation.is_set() and self._context.state.refusal is None:
            if self._context.clock.monotonic() - self._checked_at >= _POLL_INTERVAL:
                self._check_confirmation()
            with suppress(TimeoutError):
                async with asyncio.timeout(_POLL_INTERVAL):
                    await self._confirmation.wait()

    def _check_confirmation(self) -> None:
        if self._confirmation.is_set() or self._context.tables.restore is not None:
            return
        self._checked_at = self._context.clock.monotonic()
        known = self._known()
        if len(self._witnesses & known) >= self._needed(len(known), self._checked_at - self._context.monitor.started):
            self._confirmation.set()
            self._on_confirmed()

    def _needed(self, known: int, waited: float) -> int:
        """Return how many `known` chunkservers must confirm the metadata, `waited` seconds after the election."""
        all_of_them = min(known, MAX_WITNESSES)
        beat = self._context.config.heartbeat
        if waited < FULL_CONFIRMATION_TIMEOUT:
            return all_of_them
        if waited < beat.grace:
            return (all_of_them + 1) // 2
        return min(known, 1) if waited < beat.offline_after else 0

    def _known(self) -> set[int]:
        """Return the chunkservers that could have seen newer metadata: all but the retired and the new ones.

        A disk with several processes counts once.
        """
        servers = self._context.tables.chunkservers.values()
        return {record.id for record in servers if record.admin != RETIRED and record.is_first_process} - self._new
