"""The operator's record of the etcd members, stored as JSON in a ConfigMap.

etcd decides who is a member. This list adds where each member's data is and how the member may start. Names are never
reused, so a new member never finds the directory, PVC or pod of an earlier one.

An administrator can replace all members with one of two annotations on the CurveCluster. After a loss of the quorum,
`recreate-etcd` starts etcd from one surviving member, or empty. `etcd-members` names the members of a deleted cluster,
to start from their data.

The field names of the dataclasses are the stored JSON keys and must not change.
"""

from dataclasses import dataclass, field
from datetime import datetime
from typing import Literal

from pydantic import TypeAdapter, ValidationError

from curve_kube.objects.core import ConfigMap
from curve_operator import names
from curve_operator.model.etcd_status import FORCE_FLAG
from curve_operator.model.observed import ObservedCluster, data_node
from curve_operator.model.settings import ClusterSettings
from curve_storage.untrusted import shell_word

KEY = "members.json"


@dataclass(frozen=True)
class Member:
    """A current etcd member.

    Attributes:
        node: The node that holds its directory. Empty if it uses a PVC or the node is unknown.
        start: How it may start without data: "new" bootstraps the cluster and "existing" joins it. Empty forbids it,
            because a member that has run would return without the votes and entries that it has acknowledged.
        votes: False for a learner.
        voting_since: When it was promoted. None for an initial member.
        down_since: Since when it has been down while etcd had a quorum. Reset whenever `cordoned` changes.
        cordoned: Whether its node is cordoned while it is down.
        seen: Whether etcd has reported it as started. Until then its directory may hold the last copy of another etcd's
            data.
    """

    name: str
    node: str = ""
    start: Literal["new", "existing", ""] = ""
    votes: bool = True
    voting_since: datetime | None = None
    down_since: datetime | None = None
    cordoned: bool = False
    seen: bool = False


@dataclass(frozen=True)
class FormerMember:
    """A removed etcd member whose data still exists.

    If `kept` is set, the data stays until the cluster is wiped, because it may be the last copy of an etcd's contents.
    That is the case, for example, for the members that an annotation has replaced.
    """

    name: str
    node: str
    since: datetime
    kept: bool = False


@dataclass(frozen=True)
class MemberList:
    """The current and former etcd members, and the state of operations that span several reconciles.

    Attributes:
        shunned: For each node on which a new member failed to join, the time of the failure. New members avoid such
            a node for a while.
        lost_since: Since when etcd has had no quorum.
        origin: The confirmation token with which etcd was last recreated.
        defragmented: When a member was last defragmented.
        told: The hash of the `etcd-members` annotation from which the initial members were taken.
        is_forced: Whether the only member is being restarted as a cluster of its own; see `rescue`.
    """

    members: tuple[Member, ...] = ()
    former: tuple[FormerMember, ...] = ()
    shunned: dict[str, datetime] = field(default_factory=dict)
    lost_since: datetime | None = None
    origin: str = ""
    defragmented: datetime | None = None
    told: str = ""
    is_forced: bool = False

    @property
    def voters(self) -> list[Member]:
        return [each for each in self.members if each.votes]

    @property
    def names(self) -> list[str]:
        return [each.name for each in self.members]

    def to_json(self) -> str:
        return _MEMBER_LIST_ADAPTER.dump_json(self, exclude_defaults=True).decode()


_MEMBER_LIST_ADAPTER = TypeAdapter(MemberList)


def load_stored(settings: ClusterSettings, observed: ObservedCluster) -> MemberList | None:
    """Return the member list in the ConfigMap, or None if it is missing or malformed."""
    config_map = observed.get(ConfigMap, settings.etcd_service)
    text = config_map.data.get(KEY, "") if config_map else ""
    try:
        return _MEMBER_LIST_ADAPTER.validate_json(text)
    except ValidationError:
        return None


def load_or_rebuild(settings: ClusterSettings, observed: ObservedCluster) -> MemberList:
    """Return the stored member list, or rebuild it from the status and the StatefulSets if it is lost.

    A rebuilt member may not start without data, because it is unknown whether it has run before.
    """
    if found := load_stored(settings, observed):
        return found
    status = observed.status
    former = tuple(
        FormerMember(each.name, each.node, observed.created, each.state == "Kept")
        for each in status.etcd_former_members
    )
    learners = {each.name for each in status.etcd_members if each.state == "Learner"}
    nodes = {each.name: each.node for each in status.etcd_members}
    # Each member has a StatefulSet of its own name. It adds a member that the status lacks, unless it is stopped.
    for item in observed.workloads("etcd"):
        if item.spec.replicas != 0:
            nodes[item.name] = data_node(item)
    members = tuple(
        Member(name, node, votes=name not in learners)
        for name, node in sorted(nodes.items())
        if name not in {each.name for each in former}
    )
    is_forced = len(members) == 1 and any(
        f"--{FORCE_FLAG}=true" in container.command
        for item in observed.workloads("etcd")
        if item.name == members[0].name
        for container in item.spec.template.spec.containers
    )
    return MemberList(members, former, is_forced=is_forced)


def new_name(settings: ClusterSettings, seed: str) -> str:
    return f"{settings.etcd_service}-{names.short_hash(settings.uid + seed)}"


def confirmation_token(settings: ClusterSettings, membership: MemberList) -> str:
    """Return the value that an administrator must put into the `recreate-etcd` annotation to have etcd recreated.

    It is "" if etcd has not lost its quorum. The value is specific to this loss of quorum, so a leftover annotation
    cannot confirm a later one.
    """
    return names.short_hash(f"{settings.uid}{membership.lost_since.timestamp()}", 8) if membership.lost_since else ""


def recreate_command(settings: ClusterSettings, membership: MemberList) -> str:
    """Return the command with which an administrator restarts etcd empty, or "" if it has not lost its quorum."""
    token = confirmation_token(settings, membership)
    if not token:
        return ""
    return (
        f"kubectl annotate --overwrite curvecluster {shell_word(settings.name)} -n {shell_word(settings.namespace)} "
        f"{names.ANNOTATION_RECREATE_ETCD}={shell_word(token)}"
    )


def annotation_hash(settings: ClusterSettings) -> str:
    """Return the hash of the `etcd-members` annotation, or "" if it is not set."""
    return names.short_hash(str(sorted(settings.etcd.adopted_members)), 8) if settings.etcd.adopted_members else ""


def directory(settings: ClusterSettings, member: str) -> str:
    """Return the host path of a member's data."""
    return f"{settings.data_dir}/{settings.namespace}-{settings.name}/{member.removeprefix(settings.name + '-')}"


def wipe_job_name(member: str) -> str:
    return f"{member}-wipe"
