"""Detect stopped kubelets from their Leases, and whether so many have stopped that the evidence is suspect.

A kubelet renews its Lease four times per Lease duration. Only changes that this process has observed count, timed by
its own monotonic clock. No wall-clock times are compared, and an outage of the API server does not count against a
kubelet. This module performs no I/O.
"""

from collections.abc import Iterable
from dataclasses import dataclass

from curve_kube.objects.core import Lease

MAX_OBSERVATION_GAP = 10.0
"""The maximum seconds between two readings of the kubelets' Leases.

After a longer gap, for example an outage of the API server, all earlier readings are discarded.
"""
_DEFAULT_LEASE_SECONDS = 40
_OVERDUE_FRACTION = 0.75
"""The fraction of a kubelet's timeout after which it has clearly missed a renewal, which is due after half."""


@dataclass(frozen=True)
class _LeaseObservation:
    """The last observed version of a kubelet's Lease.

    Attributes:
        since: When this version was first observed.
        renewed: Whether this version replaced one that was observed earlier.
        timeout: Seconds without a renewal after which the kubelet counts as stopped.
    """

    version: str
    since: float
    renewed: bool
    timeout: float


class KubeletMonitor:
    """Tracks the Lease renewals of all kubelets.

    After a mass outage, it waits `cooldown` seconds before it trusts the Leases again, because kubelets do not all
    return at the same time.
    """

    def __init__(self, cooldown: float) -> None:
        self._cooldown = cooldown
        self._seen: dict[str, _LeaseObservation] = {}
        self._now = float("-inf")
        """The time of the latest reading. All questions are answered as of that time."""
        self._last_mass_outage = float("-inf")

    def observe(self, leases: Iterable[Lease], now: float) -> None:
        """Record the current state of all Leases in the namespace kube-node-lease."""
        before = self._seen if now - self._now <= MAX_OBSERVATION_GAP else {}
        self._seen = {}
        self._now = now
        for lease in leases:
            version = lease.metadata.resource_version
            known = before.get(lease.name)
            if known is None or known.version != version:
                duration = lease.spec.lease_duration_seconds or _DEFAULT_LEASE_SECONDS
                known = _LeaseObservation(version, since=now, renewed=known is not None, timeout=duration / 2)
            self._seen[lease.name] = known
        if self._too_many(sum(map(self.has_stopped, self._seen))):
            self._last_mass_outage = now

    def _too_many(self, stopped_count: int) -> bool:
        """Return whether this many stopped kubelets are a mass outage: several, and at least half of all."""
        return stopped_count > 1 and 2 * stopped_count >= len(self._seen)

    def has_stopped(self, node: str) -> bool:
        """Return whether a node's kubelet has not renewed its Lease for half of the Lease duration."""
        seen = self._seen.get(node)
        return seen is not None and self._now - seen.since >= seen.timeout

    def seconds_until_stopped(self, node: str) -> float:
        """Return how much longer a kubelet must be silent to count as stopped, or 0 if it does or is unknown."""
        seen = self._seen.get(node)
        return max(0.0, seen.since + seen.timeout - self._now) if seen else 0.0

    @property
    def count(self) -> int:
        """The number of kubelets."""
        return len(self._seen)

    def version(self, node: str) -> str:
        """Return the resource version of a node's Lease, or '' if it has none."""
        return self._seen[node].version if node in self._seen else ""

    @property
    def is_mass_outage(self) -> bool:
        """Whether at least half of the kubelets stopped recently, so that the control plane itself may be cut off."""
        return self._now - self._last_mass_outage < self._cooldown

    @property
    def is_trustworthy(self) -> bool:
        """Whether most kubelets are known to be running, so that a stopped one indicates a real node failure."""
        # A kubelet counts as running only once a renewal has been seen. Just after the readings have begun, none has
        # had the time to count as stopped, so the absence of a mass outage proves nothing yet.
        # An overdue one does not count either. Kubelets that are cut off together time out one after another.
        running = sum(
            seen.renewed and self._now - seen.since < _OVERDUE_FRACTION * seen.timeout for seen in self._seen.values()
        )
        return not self.is_mass_outage and not self._too_many(len(self._seen) - running)
