"""Decide which of several operator installations manages a resource: the first to annotate it with its name.

A Lease elects a leader only among the replicas of one installation. The annotation remains while that operator is down.
Otherwise another operator would restart every daemon with its own image, and the first would do so again when it
returned.
"""

from dataclasses import dataclass, field

from curve_kube.objects.custom import CurveCluster, CurveFilesystem, CustomResource
from curve_operator import names
from curve_operator.kube.work_queue import (
    REQUEUE_CHANGED,
    REQUEUE_IDLE,
    REQUEUE_WAITING,
    ReconcileFunction,
    ReconcileResult,
)
from curve_operator.status.events import EventText
from curve_operator.status.publisher import StatusPublisher
from curve_storage.errors import Aborted, NotFound
from curve_storage.untrusted import shell_word

EVENT_REPEAT_SECONDS = 1800.0
"""Seconds between repetitions of the same warning event. Kubernetes keeps an event for one hour."""


def operator_of(resource: CustomResource) -> str:
    """Return the operator installation that manages a resource, as the namespace/name of that operator's Lease.

    Return "" if the resource has no such annotation, because no operator has reconciled it yet.
    """
    return resource.metadata.annotations.get(names.ANNOTATION_OPERATOR, "")


@dataclass
class Ownership:
    """A wrapper around a reconciler that skips the resources that another operator manages.

    Attributes:
        operator_id: The namespace/name of this operator's Lease.
        run: The wrapped reconciler.
    """

    publisher: StatusPublisher
    kind: type[CustomResource]
    operator_id: str
    run: ReconcileFunction
    _last_warned: dict[tuple[str, str], float] = field(default_factory=dict)

    async def reconcile(self, namespace: str, name: str) -> ReconcileResult:
        """Reconcile a resource unless another operator installation manages it.

        A resource without an operator is first annotated with this operator's name.
        """
        kube = self.publisher.kube
        resource = await kube.get(self.kind, name, namespace)
        if resource is None:
            self._last_warned.pop((namespace, name), None)
            # The reconciler must learn of the deletion, to release what it keeps in memory for the resource.
            return await self.run(namespace, name)
        deciding = resource
        # A file system follows its cluster, because its object servers run the cluster's image.
        if isinstance(resource, CurveFilesystem):
            deciding = await kube.get(CurveCluster, resource.cluster_name, namespace) or resource
        owner = operator_of(deciding)
        if owner == self.operator_id:
            return await self.run(namespace, name)
        # Both remaining cases write to Kubernetes, which a process that has lost its Lease must not do.
        if not self.publisher.is_leader():
            return ReconcileResult(REQUEUE_WAITING)
        if owner:
            # A file system that follows its cluster gets no warning, because the cluster is what must be transferred.
            if deciding is resource:
                await self._warn_other_owner(resource, owner)
            return ReconcileResult(REQUEUE_IDLE)
        mark = {"metadata": {"annotations": {names.ANNOTATION_OPERATOR: self.operator_id}}}
        try:
            await kube.patch(type(deciding), deciding.name, namespace, mark, version=deciding.metadata.resource_version)
        # Another operator may have annotated the resource first.
        except Aborted, NotFound:
            return ReconcileResult(REQUEUE_CHANGED)
        return await self.run(namespace, name)

    async def _warn_other_owner(self, resource: CustomResource, owner: str) -> None:
        """Report the conflict with an event, because only the managing operator may write the status."""
        key = (resource.namespace, resource.name)
        now = self.publisher.wall()
        if key in self._last_warned and abs(now - self._last_warned[key]) < EVENT_REPEAT_SECONDS:
            return
        self._last_warned[key] = now
        text = (
            f"operator {self.operator_id} is ignoring this resource because operator {owner} manages it. "
            "To transfer it, run this command, and then upgrade the cluster's Helm release so that its network "
            "policies admit this operator: "
            f"kubectl annotate {shell_word(self.kind.resource.kind.lower())} {shell_word(resource.name)} -n "
            f"{shell_word(resource.namespace)} --overwrite {names.ANNOTATION_OPERATOR}={shell_word(self.operator_id)}"
        )
        await self.publisher.emit_event(resource, EventText("Warning", "ManagedByAnotherOperator", text))
