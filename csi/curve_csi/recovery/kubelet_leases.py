"""Detect stopped kubelets from their Leases, and whether so many have stopped that the evidence is suspect.

A kubelet renews its Lease four times per Lease duration. Only changes that this process has observed count, timed by
its own monotonic clock. No wall-clock times are compared, and an outage of the API server does not count against a
kubelet. This module performs no I/O.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

from curve_csi.kube.client import Manifest

LONGEST_GAP = 10.0
"""The maximum seconds between two observations. After a longer gap, all earlier observations are discarded."""
_USUAL_DURATION = 40


@dataclass(frozen=True)
class _Seen:
    """The last observed version of a kubelet's Lease.

    Attributes:
        since: When this version was first observed.
        renewed: Whether this version replaced one that was observed earlier.
        timeout: Seconds without a renewal after which the kubelet counts as stopped.
    """

    version: str
    since: float
    renewed: bool
    patience: float


def ready(node: Manifest | None) -> bool:
    """Return whether the Node exists and has the condition Ready."""
    conditions = (node or {}).get("status", {}).get("conditions") or []
    return any(each["type"] == "Ready" and each["status"] == "True" for each in conditions)


class Kubelets:
    """Tracks the Lease renewals of all kubelets.

    After a mass outage, it waits `cooldown` seconds before it trusts the Leases again, because kubelets do not all
    return at the same time.
    """

    def __init__(self, calm: float) -> None:
        self._calm = calm
        self._seen: dict[str, _Seen] = {}
        self._now = self._crowded = float("-inf")

    def see(self, leases: Iterable[Manifest], now: float) -> None:
        """Record the current state of all Leases in the namespace kube-node-lease."""
        before = self._seen if now - self._now <= LONGEST_GAP else {}
        self._seen, self._now = {}, now
        for lease in leases:
            name, version = lease["metadata"]["name"], lease["metadata"]["resourceVersion"]
            known = before.get(name)
            if known is None or known.version != version:
                duration = lease.get("spec", {}).get("leaseDurationSeconds") or _USUAL_DURATION
                known = _Seen(version, now, known is not None, duration / 2)
            self._seen[name] = known
        if self._too_many(sum(map(self.stopped, self._seen))):
            self._crowded = now

    def _too_many(self, away: int) -> bool:
        return away > 1 and 2 * away >= len(self._seen)

    def stopped(self, node: str) -> bool:
        """Return whether a node's kubelet has not renewed its Lease for half of the Lease duration."""
        seen = self._seen.get(node)
        return seen is not None and self._now - seen.since >= seen.patience

    def version(self, node: str) -> str:
        """Return the resource version of a node's Lease, or '' if it has none."""
        return self._seen[node].version if node in self._seen else ""

    @property
    def crowded(self) -> bool:
        """Whether at least half of the kubelets stopped recently, so that the control plane itself may be cut off."""
        return self._now - self._crowded < self._calm

    @property
    def trusted(self) -> bool:
        """Whether most kubelets are known to be running, so that a stopped one indicates a real node failure."""
        running = sum(seen.renewed and not self.stopped(name) for name, seen in self._seen.items())
        return not self.crowded and not self._too_many(len(self._seen) - running)
