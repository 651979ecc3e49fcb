"""Track which servers respond, so that requests temporarily avoid those that time out or refuse connections."""

from __future__ import annotations

from typing import Final

from curve_storage.clock import Clock

TIMEOUTS_TO_SHUN: Final = 3
"""How many timeouts without a reply in between cause a server to be avoided."""
TIMEOUT_SPACING: Final = 0.2
"""Timeouts that occur within this many seconds count as one."""
SHUN_SECONDS: Final = 5.0
"""Seconds for which a server is avoided after repeated timeouts."""
REFUSED_SECONDS: Final = 1.0
"""Seconds for which a server is avoided after a failed connection."""
SILENCE_COUNTS: Final = 75.0
"""Failed probes that are less than this many seconds apart count as one continuous outage."""


class PeerHealth:
    """The responsiveness of each server address. All volumes of a process share one instance."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._timeouts: dict[str, int] = {}
        self._counted: dict[str, float] = {}
        self._until: dict[str, float] = {}
        # For each unresponsive address: the times of its first and its latest failed probe.
        self._silent: dict[str, tuple[float, float]] = {}

    def heard(self, address: str) -> None:
        """Record that a server replied to a probe, so it is reachable even if it cannot serve requests."""
        if self._silent:
            self._silent.pop(address, None)

    def unheard(self, address: str) -> None:
        """Record that a server did not reply to a probe, which is a request that costs it almost no work."""
        now = self._clock.monotonic()
        since, last = self._silent.get(address, (now, now))
        self._silent[address] = (since if now - last < SILENCE_COUNTS else now, now)

    def silent_for(self, address: str) -> float:
        """Return the seconds for which a server has not replied to probes, or 0 if it replied to the last one."""
        found = self._silent.get(address)
        return self._clock.monotonic() - found[0] if found is not None else 0.0

    def answered(self, address: str) -> None:
        """Record that a server is serving requests, and clear its failures."""
        if self._silent:
            self._silent.pop(address, None)
        if self._timeouts:
            self._timeouts.pop(address, None)
        if self._until:
            self._until.pop(address, None)

    def timed_out(self, address: str) -> None:
        """Record a timeout. Concurrent timeouts count once, so the count reflects the time without any reply."""
        now = self._clock.monotonic()
        if now - self._counted.get(address, float("-inf")) < TIMEOUT_SPACING:
            return
        self._counted[address] = now
        count = self._timeouts.get(address, 0) + 1
        self._timeouts[address] = count
        if count >= TIMEOUTS_TO_SHUN:
            self._until[address] = now + SHUN_SECONDS

    def refused(self, address: str) -> None:
        """Record that a connection could not be established or was lost."""
        self._until[address] = max(self._until.get(address, 0.0), self._clock.monotonic() + REFUSED_SECONDS)

    def shunned(self, address: str) -> bool:
        """Return whether requests should currently prefer other members to this address."""
        if not self._until:
            return False
        until = self._until.get(address)
        if until is None:
            return False
        if until <= self._clock.monotonic():
            del self._until[address]
            return False
        return True
