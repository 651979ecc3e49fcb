"""Which kubelets have stopped, and whether they are too many to believe it. Pure.

A kubelet renews its Lease four times within the Lease's duration. Only changes that were seen from here count, by this
process's monotonic clock: no time of day is compared, and a time in which the API server did not answer is no silence.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

from curve_csi.kube.client import Manifest

LONGEST_GAP = 10.0
"""Seconds between two looks after which all begins anew."""
_USUAL_DURATION = 40


@dataclass(frozen=True)
class _Seen:
    """since: when this version was first seen. renewed: it has replaced another. patience: seconds."""

    version: str
    since: float
    renewed: bool
    patience: float


def ready(node: Manifest | None) -> bool:
    conditions = (node or {}).get("status", {}).get("conditions") or []
    return any(each["type"] == "Ready" and each["status"] == "True" for each in conditions)


class Kubelets:
    """calm: seconds to wait after too many were away, for they do not all come back at once."""

    def __init__(self, calm: float) -> None:
        self._calm = calm
        self._seen: dict[str, _Seen] = {}
        self._now = self._crowded = float("-inf")

    def see(self, leases: Iterable[Manifest], now: float) -> None:
        """leases: all of kube-node-lease."""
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
        seen = self._seen.get(node)
        return seen is not None and self._now - seen.since >= seen.patience

    def version(self, node: str) -> str:
        """Of its Lease, '' without one."""
        return self._seen[node].version if node in self._seen else ""

    @property
    def crowded(self) -> bool:
        """Half of them or more have stopped, now or a short time ago: it may be the control plane that is cut off."""
        return self._now - self._crowded < self._calm

    @property
    def trusted(self) -> bool:
        """Most of them are known to run."""
        running = sum(seen.renewed and not self.stopped(name) for name, seen in self._seen.items())
        return not self.crowded and not self._too_many(len(self._seen) - running)
