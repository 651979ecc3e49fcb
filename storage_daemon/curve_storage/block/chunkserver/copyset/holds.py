"""Delay the replies to a volume's writes while a group snapshot is being taken.

No write that follows one volume's cut may be acknowledged before all volumes of the group are cut. Otherwise a write
that depends on it could enter another volume's snapshot. Refusals are delayed too, because they reveal the new sequence
number, with which the writer would get past the copysets that have not been cut yet.

Every replica times a hold from when it applies or loads the cut, so a new leader continues it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import dataclass

from curve_storage.errors import CurveError


class WriteHolds:
    """The volumes that are on hold in one copyset. `active` has the timer and the waiting replies of each."""

    def __init__(self) -> None:
        self.active: dict[int, tuple[asyncio.TimerHandle, list[Callable[[], None]]]] = {}

    def set(self, volume: int, milliseconds: int) -> None:
        """Hold the volume's replies for this long from now. If the duration is 0, send them."""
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
        """Return the result of a mutation, as a `HeldResult` if its volume is on hold."""
        return HeldResult(self, volume, refusal) if volume in self.active else refusal


@dataclass(frozen=True, slots=True)
class HeldResult:
    """The result of a mutation, which the writer must not learn before the hold ends."""

    holds: WriteHolds
    volume: int
    refusal: CurveError | None

    def after_hold(self, reply: Callable[[], None]) -> None:
        """Call `reply` as soon as the volume is not on hold."""
        if self.volume in self.holds.active:
            self.holds.active[self.volume][1].append(reply)
        else:
            reply()
