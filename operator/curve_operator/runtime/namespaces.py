"""The namespaces that an operator serves: which of them it can reach, and whom it has left behind in others."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from typing import Any

from curve_operator import names
from curve_operator.api import kinds
from curve_operator.kube.client import Kube
from curve_operator.metrics import UNSERVED
from curve_operator.runtime.ownership import REMIND, operator_of
from curve_operator.status.publisher import EventText, Teller
from curve_storage.errors import CurveError, PermissionDenied
from curve_storage.telemetry import logs

log = logs.get("curve_operator.runtime.namespaces")

LOOK_EVERY = 30.0
"""Seconds; less than kopf goes on trying a watch that is refused."""


async def reachable(kube: Kube, namespaces: Sequence[str]) -> tuple[str, ...]:
    """Rights go with a namespace that is deleted, and one watch that is refused would end all others.

    Raises PermissionDenied when none is left: no namespace means all of them."""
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
    """NAMESPACE/NAME of clusters outside `served` that were this operator's, or of one that left no name. Pure."""
    return [
        f"{metadata['namespace']}/{metadata['name']}"
        for item in clusters
        if (metadata := item["metadata"])["namespace"] not in served
        and operator_of(item) in (me, "")
        and names.FINALIZER in (metadata.get("finalizers") or ())
    ]


async def follow(teller: Teller, me: str, namespaces: Sequence[str], served: Sequence[str]) -> None:
    """Warns of clusters that nobody looks after; returns when other ones of `namespaces` than `served` can be reached.

    teller: of Leases; me: NAMESPACE/NAME of this operator's."""
    kube, (namespace, _, name) = teller.kube, me.partition("/")
    for each in sorted(set(namespaces) - set(served)):
        log.warning("namespace is not served: it is gone, or the operator has no rights there", namespace=each)
    told: tuple[list[str], float] = ([], 0.0)
    while True:
        try:
            if await reachable(kube, namespaces) != tuple(served):
                log.info("the namespaces that can be reached have changed: starting anew")
                return
            clusters = [item for each in kinds.CLUSTERS for item in await kube.list_known(each.kind)]
            left = left_behind(clusters, me, served)
            UNSERVED.set(len(left))
            if left and (left != told[0] or abs(teller.wall() - told[1]) > REMIND):
                text = (
                    f"no operator looks after cluster(s) {names.some(left)}: their daemons run on, but certificates "
                    "are not renewed. Add their namespaces to value watchNamespaces of the chart curve-operator"
                )
                log.warning(text)
                if lease := await kube.get("coordination.k8s.io/v1", "Lease", name, namespace):
                    await teller.event(lease, EventText("Warning", "ClustersLeftBehind", text))
                told = (left, teller.wall())
        except CurveError as error:
            log.warning("clusters of other namespaces are not known", error=str(error))
        await asyncio.sleep(LOOK_EVERY)
