"""Track which servers respond, so that requests temporarily avoid those that time out or refuse connections.

Two things are tracked for each address. Failed *requests* make a server *avoided*, so that requests go to other members
of its copysets for a while. Failed *probes*, the queries of a leader search, measure how long it has been unreachable,
from which `reachability` decides to ask for another leader. A server that is merely slow still answers probes.
"""

from typing import Final

from curve_storage.clock import Clock

TIMEOUTS_BEFORE_AVOIDING: Final = 3
"""How many timeouts without a reply in between cause a server to be avoided."""
TIMEOUT_SPACING: Final = 0.2
"""Timeouts of requests to one server within this many seconds count as a single timeout."""
AVOID_AFTER_TIMEOUT_SECONDS: Final = 5.0
"""Seconds for which a server is avoided after repeated timeouts."""
AVOID_AFTER_REFUSAL_SECONDS: Final = 1.0
"""Seconds for which a server is avoided after a failed connection."""
MAX_PROBE_GAP_SECONDS: Final = 75.0
"""Failed probes that are less than this many seconds apart count as one continuous outage."""


class PeerHealth:
    """The responsiveness of each server address. All volumes of a process share one instance."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._timeouts: dict[str, int] = {}
        self._last_timeout_at: dict[str, float] = {}
        self._avoid_until: dict[str, float] = {}
        # For each unresponsive address: the times of its first and its latest failed probe.
        self._outages: dict[str, tuple[float, float]] = {}

    def record_probe_reply(self, address: str) -> None:
        """Record that a server replied to a probe, so it is reachable even if it cannot serve requests."""
        if self._outages:
            self._outages.pop(address, None)

    def record_probe_failure(self, address: str) -> None:
        """Record that a server did not reply to a probe, which is a request that costs it almost no work."""
        now = self._clock.monotonic()
        since, last = self._outages.get(address, (now, now))
        self._outages[address] = (since if now - last < MAX_PROBE_GAP_SECONDS else now, now)

    def unreachable_seconds(self, address: str) -> float:
        """Return the seconds for which a server has not replied to probes, or 0 if it replied to the last one."""
        outage = self._outages.get(address)
        if outage is None:
            return 0.0
        since, _last = outage
        return self._clock.monotonic() - since

    def record_success(self, address: str) -> None:
        """Record that a server is serving requests, and clear its failures."""
        # This runs for every request. The tables are usually empty, and testing that is cheaper than a lookup.
        if self._outages:
            self._outages.pop(address, None)
        if self._timeouts:
            self._timeouts.pop(address, None)
        if self._avoid_until:
            self._avoid_until.pop(address, None)

    def record_timeout(self, address: str) -> None:
        """Record a timeout. Concurrent timeouts count once, so the count reflects the time without any reply."""
        now = self._clock.monotonic()
        if now - self._last_timeout_at.get(address, float("-inf")) < TIMEOUT_SPACING:
            return
        self._last_timeout_at[address] = now
        count = self._timeouts.get(address, 0) + 1
        self._timeouts[address] = count
        if count >= TIMEOUTS_BEFORE_AVOIDING:
            self._avoid_until[address] = now + AVOID_AFTER_TIMEOUT_SECONDS

    def record_connection_failure(self, address: str) -> None:
        """Record that a connection could not be established or was lost."""
        self._avoid_until[address] = max(
            self._avoid_until.get(address, 0.0), self._clock.monotonic() + AVOID_AFTER_REFUSAL_SECONDS
        )

    def is_avoided(self, address: str) -> bool:
        """Return whether requests should currently prefer other members to this address."""
        if not self._avoid_until:
            return False
        until = self._avoid_until.get(address)
        if until is None:
            return False
        if until <= self._clock.monotonic():
            del self._avoid_until[address]
            return False
        return True
