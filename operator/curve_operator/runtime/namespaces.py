"""Track which of the configured namespaces are accessible, and warn about clusters in unwatched namespaces."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from typing import Any

from curve_operator import names
from curve_operator.api import kinds
from curve_operator.kube.client import Kube
from curve_operator.metrics import UNSERVED
from curve_operator.runtime.ownership import REMIND, operator_of
from curve_operator.status.events import EventText
from curve_operator.status.publisher import Teller
from curve_storage.errors import CurveError, PermissionDenied
from curve_storage.telemetry import logs

log = logs.get("curve_operator.runtime.namespaces")

LOOK_EVERY = 30.0
"""Seconds between checks. It must be shorter than the time for which kopf retries a forbidden watch."""


async def reachable(kube: Kube, namespaces: Sequence[str]) -> tuple[str, ...]:
    """Return the namespaces in which the operator may list clusters.

    Deleting a namespace deletes its RoleBinding, and one forbidden watch would stop all the others.

    Raises:
        PermissionDenied: None is accessible. An empty result would mean all namespaces.
    """
    found, refusal = [], None
    for namespace in namespaces:
        try:
            await kube.list_known(names.KIND, namespace)
            found.append(namespace)
        except PermissionDenied as error:
            refusal = error
    if refusal and not found:
        raise refusal
    return tuple(found)


def left_behind(clusters: Sequence[Mapping[str, Any]], me: str, served: Sequence[str]) -> list[str]:
    """Return the namespace/name of each cluster outside `watched` that this operator, or an unnamed one, managed."""
    return [
        f"{metadata['namespace']}/{metadata['name']}"
        for item in clusters
        if (metadata := item["metadata"])["namespace"] not in served
        and operator_of(item) in (me, "")
        and names.FINALIZER in (metadata.get("finalizers") or ())
    ]


async def follow(teller: Teller, me: str, namespaces: Sequence[str], served: Sequence[str]) -> None:
    """Warn periodically about unmanaged clusters, and return when the set of accessible namespaces changes.

    Args:
        publisher: Writes events on Leases.
        operator_id: The namespace/name of this operator's Lease.
        namespaces: The configured namespaces.
        watched: Those that were accessible at startup.
    """
    kube, (namespace, _, name) = teller.kube, me.partition("/")
    for each in sorted(set(namespaces) - set(served)):
        log.warning(
            "not watching a namespace because it does not exist or the operator has no permissions in it",
            namespace=each,
        )
    told: tuple[list[str], float] = ([], 0.0)
    while True:
        try:
            if await reachable(kube, namespaces) != tuple(served):
                log.info("the set of accessible namespaces has changed; restarting")
                return
            clusters = [item for each in kinds.CLUSTERS for item in await kube.list_known(each.kind)]
            left = left_behind(clusters, me, served)
            UNSERVED.set(len(left))
            if left and (left != told[0] or abs(teller.wall() - told[1]) > REMIND):
                text = (
                    f"no operator manages cluster(s) {names.some(left)}: their daemons keep running, but "
                    "certificates are not renewed. Add their namespaces to value watchNamespaces of the chart "
                    "curve-operator"
                )
                log.warning(text)
                if lease := await kube.get("coordination.k8s.io/v1", "Lease", name, namespace):
                    await teller.event(lease, EventText("Warning", "UnmanagedClusters", text))
                told = (left, teller.wall())
        except CurveError as error:
            log.warning("failed to check for clusters in unwatched namespaces", error=str(error))
        await asyncio.sleep(LOOK_EVERY)
