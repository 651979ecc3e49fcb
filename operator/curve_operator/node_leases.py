"""Find the kubelets that have stopped renewing their Leases, before Kubernetes marks their nodes as not ready."""

import asyncio
import time
from collections.abc import Iterable
from contextlib import suppress
from datetime import datetime

from msgspec.structs import replace

from curve_kube.client import KubeClient
from curve_kube.objects.core import Lease
from curve_storage.diagnosis.kube import Kubernetes
from curve_storage.errors import CurveError

_NAMESPACE = "kube-node-lease"
_TIMEOUT_SECONDS = 2.0
_DEFAULT_DURATION_SECONDS = 40
_OVERDUE_FRACTION = 0.35
"""A kubelet renews its Lease after a quarter of the Lease's duration, so by default it is overdue after 14 seconds."""


async def with_renewals(kube: KubeClient, records: Kubernetes) -> Kubernetes:
    """Return the records with `renews_lease` set in each node. It is None if the Leases cannot be read."""
    renewing: dict[str, bool] = {}
    # A diagnosis has other signs of a node's failure, so it continues without the Leases.
    with suppress(CurveError, TimeoutError):
        async with asyncio.timeout(_TIMEOUT_SECONDS):
            renewing = judge_leases(await kube.list_all(Lease, _NAMESPACE), time.time())
    return replace(records, nodes=[replace(node, renews_lease=renewing.get(node.name)) for node in records.nodes])


def judge_leases(leases: Iterable[Lease], now: float) -> dict[str, bool]:
    """Return whether each node's kubelet has renewed its Lease in time."""
    renewed = {}
    limits = {}
    for lease in leases:
        with suppress(ValueError):
            renewed[lease.name] = datetime.fromisoformat(lease.spec.renew_time).timestamp()
            limits[lease.name] = _OVERDUE_FRACTION * (lease.spec.lease_duration_seconds or _DEFAULT_DURATION_SECONDS)
    # If no renewal is close to the observer's clock, that clock is wrong, or all kubelets have been cut off together.
    if all(abs(now - renewed[name]) > limit for name, limit in limits.items()):
        now = max(renewed.values(), default=now)
    return {name: now - renewed[name] <= limit for name, limit in limits.items()}
