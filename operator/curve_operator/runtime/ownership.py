"""Which of several operators looks after a resource: the first that has written its name on it.

A Lease decides only among the replicas of one release. The name stays when its operator is away: another one would
restart every daemon with its own image, and the first would do so again on its return.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

from curve_operator import names
from curve_operator.controllers.cluster.reconcile import cluster_named
from curve_operator.kube.work_queue import ACTED, SETTLED, WAITING, Outcome, Round
from curve_operator.status.publisher import EventText, Teller
from curve_storage.errors import Aborted, NotFound

REMIND = 1800.0
"""Seconds between two events on the same matter; Kubernetes keeps one for an hour."""


def operator_of(resource: Mapping[str, Any]) -> str:
    """NAMESPACE/NAME of its operator's Lease; empty: nobody has taken it, or one of 0.1.0."""
    return str((resource["metadata"].get("annotations") or {}).get(names.ANNOTATION_OPERATOR, ""))


@dataclass
class Ownership:
    """Runs rounds of one kind for the resources that are this operator's. me: NAMESPACE/NAME of its Lease."""

    teller: Teller
    me: str
    run: Round
    _told: dict[tuple[str, str], float] = field(default_factory=dict)

    async def round(self, namespace: str, name: str) -> Outcome:
        kube = self.teller.kube
        resource = await kube.get(names.API, self.teller.kind, name, namespace)
        if resource is None:
            self._told.pop((namespace, name), None)
            return await self.run(namespace, name)
        deciding = resource
        if self.teller.kind == names.FILESYSTEM_KIND:  # its store runs the image of its cluster
            deciding = await cluster_named(kube, namespace, resource["spec"].get("clusterName", "")) or resource
        owner = operator_of(deciding)
        if owner == self.me:
            return await self.run(namespace, name)
        if not self.teller.leading():
            return Outcome(WAITING)
        if owner:
            if deciding is resource:
                await self._remind(resource, owner)
            return Outcome(SETTLED)
        metadata = deciding["metadata"]
        mark = {"annotations": {names.ANNOTATION_OPERATOR: self.me}, "resourceVersion": metadata["resourceVersion"]}
        try:
            await kube.patch(names.API, deciding["kind"], metadata["name"], namespace, {"metadata": mark})
        except (Aborted, NotFound):  # perhaps the other one was faster
            return Outcome(ACTED)
        return await self.run(namespace, name)

    async def _remind(self, resource: dict[str, Any], owner: str) -> None:
        """By an event: the status is the other one's to write."""
        namespace, name = key = resource["metadata"]["namespace"], resource["metadata"]["name"]
        now = self.teller.wall()
        if key in self._told and abs(now - self._told[key]) < REMIND:
            return
        self._told[key] = now
        text = (
            f"operator {self.me} leaves it to operator {owner}. If that one is gone or shall let go: kubectl annotate "
            f"{self.teller.kind.lower()} {name} -n {namespace} --overwrite {names.ANNOTATION_OPERATOR}={self.me}"
        )
        await self.teller.event(resource, EventText("Warning", "OfAnotherOperator", text))
