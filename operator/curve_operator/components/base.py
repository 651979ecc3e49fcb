"""The interface that every component implements, and helpers that the implementations share.

A component is one kind of daemon. Each reconcile calls `advance` on the components in a fixed order: etcd, the MDS,
chunkservers, metaservers and the snapshotclone service. That only adds actions to a plan, and performs no I/O.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime
from functools import cached_property
from typing import NamedTuple, Protocol

from curve_kube.objects.meta import Manifest
from curve_kube.objects.workloads import StatefulSet
from curve_operator.api.cluster_status import DaemonCount
from curve_operator.etcd.changes import NextChange
from curve_operator.etcd.context import EtcdContext
from curve_operator.etcd.member_list import MemberList
from curve_operator.etcd.member_sync import sync_members
from curve_operator.etcd.next_change import next_change
from curve_operator.model.actions import ConditionUpdate, Plan
from curve_operator.model.observed import (
    ObservedCluster,
    component_of,
    containers_ready,
    pod_failure,
    ready_replicas,
    ready_since,
)
from curve_operator.model.placement import ClusterLayout
from curve_operator.model.settings import ClusterSettings
from curve_operator.planning.scheduling import Scheduler
from curve_storage.wire.tls import SERVER_NAME

CLUSTER_DOMAIN = "cluster.local"
MAX_REASONS_SHOWN = 3
"""The maximum number of failing pods that a condition's message lists."""
SOME_MISSING = "SomeMissing"
"""The condition reason of a component that serves with fewer daemons than desired, which degrades the cluster."""


@dataclass(frozen=True)
class PlanContext:
    """The inputs of planning one reconcile, with derived etcd state that is computed once."""

    settings: ClusterSettings
    observed: ObservedCluster
    layout: ClusterLayout
    now: datetime

    @cached_property
    def etcd(self) -> EtcdContext:
        return EtcdContext(self.settings, self.observed, self.layout, self.now)

    @cached_property
    def scheduler(self) -> Scheduler:
        observed = self.observed
        compromised = observed.compromised_nodes(self.settings.credentials)
        return Scheduler(observed.nodes, observed.pods, observed.volume_affinities, observed.refusals, compromised)

    @cached_property
    def membership(self) -> MemberList:
        """The operator's list of etcd members, brought up to date with what etcd and the pods report."""
        return sync_members(self.etcd)

    @cached_property
    def etcd_next(self) -> NextChange:
        """The one change to make to etcd in this reconcile, or what it must wait for."""
        return next_change(self.etcd, self.membership) if self.membership.members else NextChange()

    @property
    def etcd_voters_after_change(self) -> int:
        """The number of voters that etcd has once the next change, if any, is made."""
        change = self.etcd_next.change
        voters = [each.name for each in self.membership.voters]
        if change is not None and change.step == "promote":
            return len(voters) + 1
        if change is not None and change.step == "remove" and change.member in voters:
            return len(voters) - 1
        return len(voters)

    @property
    def etcd_has_two_voters(self) -> bool:
        """Whether etcd has two voters now or after the next change, in which case the quorum needs both."""
        return 2 in (len(self.membership.voters), self.etcd_voters_after_change)

    @property
    def etcd_endpoints(self) -> list[str]:
        """The client URLs of etcd. Learners are excluded because they reject almost all requests."""
        return self.settings.etcd_endpoints(each.name for each in self.membership.voters)

    def workload(self, name: str) -> StatefulSet | None:
        return self.observed.get(StatefulSet, name)

    def count_ready(self, workloads: Sequence[str]) -> int:
        """Return the total number of ready pods in these StatefulSets."""
        return sum(ready_replicas(self.workload(name)) for name in workloads)


class Progress(NamedTuple):
    """Whether a component (etcd, MDS, chunkservers or metaservers) is working and whether its rollout is finished.

    Attributes:
        serves: Enough daemons are running for the component to work.
        done: All daemons are running with the desired configuration, except where their node prevents a restart.
    """

    serves: bool
    done: bool


class CertificateRequest(NamedTuple):
    """A certificate that a component needs.

    Attributes:
        sans: Every name under which peers reach the server, and the fixed name that Curve clients verify. Empty for a
            client certificate.
    """

    component: str
    sans: list[str]


class Component(Protocol):
    """The interface that the module of each kind of daemon (etcd, MDS, chunkserver, metaserver) implements.

    Attributes:
        NAME: The value of its component label.
        WIPE_OPTION: The option of `curve-operator disk wipe` for its directories.
    """

    NAME: str
    WIPE_OPTION: str

    def certificates(self, settings: ClusterSettings) -> list[CertificateRequest]:
        """Return the certificates that the cluster CA must issue for the component."""

    def objects(self, context: PlanContext) -> list[Manifest]:
        """Return the objects that can be updated at any time: Services, ConfigMaps and PodDisruptionBudgets."""

    def advance(self, context: PlanContext, plan: Plan, earlier: Mapping[str, Progress]) -> Progress:
        """Add the next steps for the component's StatefulSets, and its status conditions, to the plan.

        `earlier` has the progress of the components that are started and upgraded before this one.
        """

    def count(self, context: PlanContext) -> DaemonCount:
        """Return the number of ready and desired daemons."""

    def host_paths(self, settings: ClusterSettings, layout: ClusterLayout) -> list[tuple[str, str]]:
        """Return the (node, directory or device) pairs that the component requests."""


def server_sans(hosts: Sequence[str], *, ours: bool = True) -> list[str]:
    """Return a server's subject alternative names. `ours` adds the fixed name that Curve clients verify."""
    both = [name for host in hosts for name in (host, f"{host}.{CLUSTER_DOMAIN}")]
    return [*([SERVER_NAME] if ours else []), *both, "localhost", "127.0.0.1"]


def report_readiness(
    plan: Plan,
    observed: ObservedCluster,
    type_: str,
    component: str,
    what: str,
    ready: int,
    desired: int,
    good: bool,
    hint: str = "",
) -> None:
    """Set a component's readiness condition, listing the failing pods, and wait for those that are not ready.

    Args:
        what: The plural noun for the daemons in the message.
        good: Whether enough daemons are ready for the component to work.
        hint: Advice to append to the message.
        type_: The type of the condition.
    """
    if ready >= desired and good:
        plan.conditions.append(ConditionUpdate(type_, True, "AllReady", f"{ready}/{desired} {what} ready"))
        return
    reasons = []
    for pod in observed.pods:
        if component_of(pod) == component:
            why = pod_failure(pod) or observed.readiness_errors.get(pod.name, "")
            node = observed.nodes_by_name.get(pod.spec.node_name)
            if not why and node is not None and not node.ready and not ready_since(pod):
                why = f"node {node.name} is not ready"
            if why:
                reasons.append(f"{pod.name}: {why}")
    text = f"{ready}/{desired} {what} ready" + (f" ({'; '.join(reasons[:MAX_REASONS_SHOWN])})" if reasons else "")
    text += f": {hint}" if hint else ""
    plan.wait_for(text)
    # SOME_MISSING degrades the cluster's health, so it is not used for pods that only appear to be unready.
    reason = SOME_MISSING if ready + _count_wrongly_unready(observed, component) < desired else "SomeReady"
    plan.conditions.append(ConditionUpdate(type_, good, reason if good else "NotReady", text))


def _count_wrongly_unready(observed: ObservedCluster, component: str) -> int:
    """Count the running pods that Kubernetes has wrongly left unready after their node recovered.

    This is kubernetes/kubernetes#120256; see `NODE_RECOVERY_GRACE`.
    """
    ready_nodes = {node.name for node in observed.nodes if node.ready}
    return sum(
        containers_ready(pod) and not ready_since(pod) and pod.spec.node_name in ready_nodes
        for pod in observed.pods
        if component_of(pod) == component
    )
