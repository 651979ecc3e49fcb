"""Delay the replies to a volume's writes while a group snapshot is being taken.

A *cut* is the Raft command with which a copyset takes a volume's snapshot, and a *hold* is the delay that follows it.

No write that follows one volume's cut may be acknowledged before all volumes of the group are cut. Otherwise a write
that depends on it could enter another volume's snapshot. Refusals are delayed too, because they reveal the new snapshot
number, which every write carries, and with which the writer would get past the copysets that have not been cut yet.

Every replica times a hold from when it applies or loads the cut, so a new leader continues it.
"""

import asyncio
from collections.abc import Callable
from dataclasses import dataclass

from curve_storage.errors import CurveError


class WriteHolds:
    """Delays a copyset's replies to the writes of volumes while a snapshot of a group of volumes is being taken.

    `active` has the timer and the waiting replies of each such volume.
    """

    def __init__(self) -> None:
        self.active: dict[int, tuple[asyncio.TimerHandle, list[Callable[[], None]]]] = {}

    def set(self, volume: int, milliseconds: int) -> None:
        """Delay the replies to the volume's writes for `milliseconds` from now. If that is 0, send the waiting ones."""
        waiting: list[Callable[[], None]] = []
        if volume in self.active:
            timer, waiting = self.active.pop(volume)
            timer.cancel()
        if milliseconds:
            timer = asyncio.get_running_loop().call_later(milliseconds / 1000, self.set, volume, 0)
            self.active[volume] = timer, waiting
        else:
            for reply in waiting:
                reply()

    def wrap(self, volume: int, refusal: CurveError | None) -> HeldResult | CurveError | None:
        """Return the result of a write or discard, as a `HeldResult` if a group snapshot delays its reply."""
        return HeldResult(self, volume, refusal) if volume in self.active else refusal


@dataclass(frozen=True, slots=True)
class HeldResult:
    """The result of a write or discard whose reply must wait while a snapshot of a group of volumes is being taken."""

    holds: WriteHolds
    volume: int
    refusal: CurveError | None

    def after_hold(self, reply: Callable[[], None]) -> None:
        """Call `reply` as soon as no group snapshot delays the replies to the volume's writes."""
        if self.volume in self.holds.active:
            _timer, waiting = self.holds.active[self.volume]
            waiting.append(reply)
        else:
            reply()
