"""The inputs of every decision about etcd members, and the tests of a member's health.

`observed.etcd.statuses` has every member whose process responds to the operator, even without a quorum.
"""

from dataclasses import dataclass
from datetime import datetime
from functools import cached_property

from curve_kube.objects.workloads import StatefulSet
from curve_operator.etcd.member_list import Member
from curve_operator.etcd.placement import MemberPlacement, member_placement
from curve_operator.model.observed import ObservedCluster, ready_replicas
from curve_operator.model.placement import ClusterLayout, Node
from curve_operator.model.settings import ClusterSettings

DATA_LOST_MESSAGE = "cannot fetch cluster info from peer urls"
"""Part of the termination message of a member that has no data and is not allowed to join."""


@dataclass(frozen=True)
class EtcdContext:
    """The inputs of every decision about etcd members."""

    settings: ClusterSettings
    observed: ObservedCluster
    layout: ClusterLayout
    now: datetime

    @cached_property
    def placement(self) -> MemberPlacement:
        return member_placement(self.settings.etcd, self.observed.nodes, self.layout.etcd_candidates)

    @property
    def uses_host_paths(self) -> bool:
        """Whether the members store their data in host directories rather than on PVCs."""
        return self.settings.etcd.claim is None

    def node_of(self, member: Member) -> Node | None:
        placed = (pod.spec.node_name for pod in self.observed.pods_of(member.name))
        return self.placement.nodes.get(member.node or next(placed, ""))

    def is_ready(self, member: Member) -> bool:
        return ready_replicas(self.observed.get(StatefulSet, member.name)) > 0

    def is_alive(self, member: Member) -> bool:
        """Return whether the member's pod is ready, or the member responds and its node is ready."""
        node = self.node_of(member)
        return self.is_ready(member) or (member.name in self.observed.etcd.statuses and node is not None and node.ready)

    def has_lost_data(self, member: Member) -> bool:
        """Return whether the member has run before and cannot restart because its data is gone."""
        # `start` is set while a member is still allowed to start without data.
        if member.start or member.name in self.observed.etcd.statuses:
            return False
        pods = self.observed.pods_of(member.name)
        for container in (one for pod in pods for one in pod.status.container_statuses):
            ended = container.state.terminated or container.last_state.terminated
            if container.state.running is None and ended is not None and DATA_LOST_MESSAGE in ended.message:
                return True
        return False
