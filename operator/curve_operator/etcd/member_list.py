"""What is remembered of etcd's members, in a ConfigMap: where their data are, and how each may start. Pure.

Who is a member is etcd's to say. No name is given twice, so that a new member never meets the directory, the claim or
the pod of an earlier one.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from datetime import datetime
from typing import Literal

from pydantic import TypeAdapter, ValidationError

from curve_operator import names
from curve_operator.model.observed import Observed
from curve_operator.model.settings import Settings

KEY = "members.json"


@dataclass(frozen=True)
class Member:
    """node: that has its directory; "" with claims, or when it is not known.

    start: how it may start without data: it founds the cluster ("new"), joins it ("existing"), or not at all: one that
    has run would come back without what it has promised.
    voting_since: None for a founder. down_since: since when it is away while a majority lives; counted anew when its
    node is `cordoned`, or no longer is.
    seen: etcd has said that it has run. Till then its directory may have the last copy of another etcd's data."""

    name: str
    node: str = ""
    start: Literal["new", "existing", ""] = ""
    votes: bool = True
    voting_since: datetime | None = None
    down_since: datetime | None = None
    cordoned: bool = False
    seen: bool = False


@dataclass(frozen=True)
class Former:
    """No member any more, and its data are still there. kept: they stay until the cluster is wiped."""

    name: str
    node: str
    since: datetime
    kept: bool = False


@dataclass(frozen=True)
class Roster:
    """shunned: node → when a new member failed to join there. lost_since: since when there is no majority.
    origin: the confirmation by which etcd was last started anew. defragmented: when the last member was.
    inherited: from an operator that knows only the first members, and that may still come back.
    told: stands for the annotation by which the first members were named."""

    members: tuple[Member, ...] = ()
    former: tuple[Former, ...] = ()
    shunned: dict[str, datetime] = field(default_factory=dict)
    lost_since: datetime | None = None
    origin: str = ""
    defragmented: datetime | None = None
    inherited: bool = False
    told: str = ""

    @property
    def voters(self) -> list[Member]:
        return [each for each in self.members if each.votes]

    @property
    def names(self) -> list[str]:
        return [each.name for each in self.members]

    def text(self) -> str:
        return _ROSTER.dump_json(self, exclude_defaults=True).decode()


_ROSTER = TypeAdapter(Roster)


def stored(settings: Settings, observed: Observed) -> Roster | None:
    """None: the ConfigMap is gone, or not readable."""
    text = ((observed.get("ConfigMap", settings.etcd_service) or {}).get("data") or {}).get(KEY, "")
    try:
        return _ROSTER.validate_json(text)
    except ValidationError:
        return None


def recalled(settings: Settings, observed: Observed) -> Roster:
    """As it is stored; else as status and StatefulSets have it, which is all that an older release wrote down."""
    if found := stored(settings, observed):
        return found
    status = observed.status
    former = tuple(
        Former(each["name"], each["node"], observed.created, each.get("state") == "Kept")
        for each in status.get("etcdFormerMembers") or ()
    )
    told = {each["name"]: each for each in status.get("etcdMembers") or ()}
    nodes = {name: each["node"] for name, each in told.items()}
    for item in observed.workloads("etcd"):
        if item["spec"].get("replicas") != 0:
            nodes[item["metadata"]["name"]] = (item["metadata"].get("annotations") or {}).get(names.ANNOTATION_NODE, "")
    members = (
        Member(name, node, votes=told.get(name, {}).get("state") != "Learner")
        for name, node in sorted(nodes.items())
        if name not in {each.name for each in former}
    )
    return Roster(tuple(members), former)


def new_name(settings: Settings, seed: str) -> str:
    return f"{settings.etcd_service}-{names.short_hash(settings.uid + seed)}"


def confirmation(settings: Settings, roster: Roster) -> str:
    """What confirms this one loss of the majority and no later one; "" while there is none."""
    return names.short_hash(f"{settings.uid}{roster.lost_since.timestamp()}", 8) if roster.lost_since else ""


def told(settings: Settings) -> str:
    return names.short_hash(str(sorted(settings.etcd.earlier)), 8) if settings.etcd.earlier else ""


def directory(settings: Settings, member: str) -> str:
    return f"{settings.data_dir}/{settings.namespace}-{settings.name}/{member.removeprefix(settings.name + '-')}"


def claim(member: str) -> str:
    return f"data-{member}-0"


def wipe_job(member: str) -> str:
    return f"{member}-wipe"
