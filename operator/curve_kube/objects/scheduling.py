"""The parts of pods and PersistentVolumes that restrict the nodes on which a pod can run."""

from collections.abc import Iterable, Mapping, Sequence
from typing import Final

from msgspec import field

from curve_kube.objects.core import Taint
from curve_kube.objects.meta import LabelSelector, Record, Requirement

CORDON: Final = Taint(key="node.kubernetes.io/unschedulable", effect="NoSchedule")
"""The taint that a pod must tolerate to be scheduled on a cordoned node."""
_NAME_FIELD: Final = "metadata.name"


class Toleration(Record, frozen=True):
    """A taint that a pod tolerates. An empty `key` or `effect` matches all, and None means no time limit."""

    key: str = ""
    operator: str = ""
    value: str = ""
    effect: str = ""
    toleration_seconds: int | None = None

    def matches(self, taint: Taint) -> bool:
        if self.effect not in ("", taint.effect):
            return False
        if self.operator == "Exists":
            return self.key in ("", taint.key)
        return (self.key, self.value) == (taint.key, taint.value)


def find_untolerated(taints: Iterable[Taint], tolerations: Sequence[Toleration]) -> Taint | None:
    """Return the first taint that keeps a new pod with these tolerations off a node, or None."""
    binding = (taint for taint in taints if taint.effect != "PreferNoSchedule")
    return next((taint for taint in binding if not any(each.matches(taint) for each in tolerations)), None)


def format_taint(taint: Taint) -> str:
    """Return a taint in the notation of `kubectl taint`."""
    return f"{taint.key}={taint.value}:{taint.effect}" if taint.value else f"{taint.key}:{taint.effect}"


class NodeSelectorTerm(Record, frozen=True):
    """Requirements that a node must all meet. An empty term matches no node."""

    match_expressions: tuple[Requirement, ...] = ()
    match_fields: tuple[Requirement, ...] = ()

    def matches(self, name: str, labels: Mapping[str, str]) -> bool:
        return (
            bool(self.match_expressions or self.match_fields)
            and all(_is_met(each, labels) for each in self.match_expressions)
            and all(_is_met(each, {_NAME_FIELD: name}) for each in self.match_fields)
        )


def _is_met(requirement: Requirement, labels: Mapping[str, str]) -> bool:
    if requirement.operator not in ("Gt", "Lt"):
        return LabelSelector(match_expressions=(requirement,)).matches(labels)
    try:
        difference = int(labels[requirement.key]) - int(requirement.values[0])
    except LookupError, ValueError:
        return False
    return difference > 0 if requirement.operator == "Gt" else difference < 0


class NodeSelector(Record, frozen=True):
    """A query for the nodes that match at least one term."""

    node_selector_terms: tuple[NodeSelectorTerm, ...] = ()

    def matches(self, name: str, labels: Mapping[str, str]) -> bool:
        return any(term.matches(name, labels) for term in self.node_selector_terms)

    @property
    def only_node(self) -> str:
        """The name of the one node that all terms require, or "" if there is none."""
        required = [
            {each.values[0] for each in term.match_fields if each.operator == "In" and len(each.values) == 1}
            for term in self.node_selector_terms
        ]
        return min(set.intersection(*required), default="") if required else ""


class NodeAffinity(Record, frozen=True):
    """The nodes that a pod requires. None means any."""

    required: NodeSelector | None = field(default=None, name="requiredDuringSchedulingIgnoredDuringExecution")


class VolumeAffinity(Record, frozen=True):
    """The nodes from which a PersistentVolume can be used. None means any."""

    required: NodeSelector | None = None


class PodAffinityTerm(Record, frozen=True):
    """A set of pods, and the label by which two nodes count as the same place."""

    label_selector: LabelSelector | None = None
    topology_key: str = ""


class PodAntiAffinity(Record, frozen=True):
    """The pods with which a pod must not share a place."""

    required: tuple[PodAffinityTerm, ...] = field(default=(), name="requiredDuringSchedulingIgnoredDuringExecution")


class Affinity(Record, frozen=True):
    """The binding rules of a pod's affinity, without its preferences."""

    node_affinity: NodeAffinity = field(default_factory=NodeAffinity)
    pod_anti_affinity: PodAntiAffinity = field(default_factory=PodAntiAffinity)
