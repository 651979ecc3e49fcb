"""What every role of daemons answers, and the parts of those answers that are the same for all. Pure."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime
from functools import cached_property
from typing import NamedTuple, Protocol

from curve_operator.api.cluster_status import DaemonCount
from curve_operator.etcd.member_list import Roster
from curve_operator.etcd.member_sync import Scene, current
from curve_operator.etcd.next_change import Next, next_change
from curve_operator.model.actions import Finding, Plan
from curve_operator.model.observed import Observed, component_of, containers_ready, ready_replicas, ready_since, trouble
from curve_operator.model.placement import Layout
from curve_operator.model.settings import Settings
from curve_operator.planning.manifests import Manifest
from curve_storage.wire.tls import SERVER_NAME

CLUSTER_DOMAIN = "cluster.local"
REASONS_SHOWN = 3
MISSING = "SomeMissing"
"""Reason of a role that serves with fewer daemons than it should have: the cluster is degraded."""


@dataclass(frozen=True)
class Situation:
    settings: Settings
    observed: Observed
    where: Layout
    now: datetime

    @cached_property
    def etcd(self) -> Scene:
        return Scene(self.settings, self.observed, self.where, self.now)

    @cached_property
    def roster(self) -> Roster:
        return current(self.etcd)

    @cached_property
    def etcd_next(self) -> Next:
        return next_change(self.etcd, self.roster) if self.roster.members else Next()

    @property
    def etcd_of_two(self) -> bool:
        """It has two voters, or will after the next change: both are the majority."""
        change, voters = self.etcd_next.change, [each.name for each in self.roster.voters]
        after = len(voters)
        if change is not None:
            after += (change.step == "promote") - (change.step == "remove" and change.member in voters)
        return 2 in (len(voters), after)

    @property
    def etcd_endpoints(self) -> list[str]:
        """Without learners: they refuse nearly every request."""
        return self.settings.etcd_endpoints(each.name for each in self.roster.voters)

    def workload(self, name: str) -> Mapping[str, object] | None:
        return self.observed.get("StatefulSet", name)

    def ready(self, workloads: Sequence[str]) -> int:
        """Pods of these."""
        return sum(ready_replicas(self.workload(name)) for name in workloads)


class Progress(NamedTuple):
    """serves: enough of a role's daemons run; done: all run as wanted."""

    serves: bool
    done: bool


class Certificate(NamedTuple):
    """sans: every name a peer may use, and the one our own clients check. A client has none."""

    role: str
    sans: list[str]


class Role(Protocol):
    """NAME: its component label. WIPE: the option of `curve-operator disk wipe` for its directories."""

    NAME: str
    WIPE: str

    def certificates(self, settings: Settings) -> list[Certificate]: ...

    def objects(self, here: Situation) -> list[Manifest]:
        """Services, configuration and disruption budgets: may change at any time."""

    def advance(self, here: Situation, plan: Plan, earlier: Mapping[str, Progress]) -> Progress:
        """Plans its workloads and what follows from them. earlier: of the roles before it, by name."""

    def count(self, here: Situation) -> DaemonCount: ...

    def host_paths(self, settings: Settings, where: Layout) -> list[tuple[str, str]]:
        """(node, directory or device) that it asks for."""


def names_of(hosts: Sequence[str], *, ours: bool = True) -> list[str]:
    """SANs of a server. ours: a daemon of Curve, whose clients all check one name."""
    both = [name for host in hosts for name in (host, f"{host}.{CLUSTER_DOMAIN}")]
    return [*([SERVER_NAME] if ours else []), *both, "localhost", "127.0.0.1"]


def report(
    plan: Plan,
    observed: Observed,
    type_: str,
    component: str,
    what: str,
    ready: int,
    wanted: int,
    good: bool,
    todo: str = "",
) -> None:
    if ready >= wanted and good:
        plan.findings.append(Finding(type_, True, "AllReady", f"{ready}/{wanted} {what} ready"))
        return
    reasons = []
    for pod in observed.pods:
        if component_of(pod) == component:
            why = trouble(pod) or observed.answers.get(pod["metadata"]["name"], "")
            if why:
                reasons.append(f"{pod['metadata']['name']}: {why}")
    text = f"{ready}/{wanted} {what} ready" + (f" ({'; '.join(reasons[:REASONS_SHOWN])})" if reasons else "")
    text += f": {todo}" if todo else ""
    plan.wait(text)
    some = MISSING if ready + _forgotten(observed, component) < wanted else "SomeReady"
    plan.findings.append(Finding(type_, good, some if good else "NotReady", text))


def _forgotten(observed: Observed, component: str) -> int:
    """Pods that run, though Kubernetes calls them not ready since their node was away (see `observed.RETURN`)."""
    answering = {node.name for node in observed.nodes if node.ready}
    return sum(
        containers_ready(pod) and not ready_since(pod) and (pod.get("spec") or {}).get("nodeName") in answering
        for pod in observed.pods
        if component_of(pod) == component
    )
