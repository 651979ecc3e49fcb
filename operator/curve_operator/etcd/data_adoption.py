"""A resource that is made again over the data of an earlier one, whose members of etcd had moved. Pure.

Its first members find no data and found an empty etcd. The MDS takes no disk into that, so nothing is harmed."""

from __future__ import annotations

from curve_operator import names
from curve_operator.etcd import member_list as rosters
from curve_operator.model.actions import Delete, Plan
from curve_operator.model.observed import Observed, component_of
from curve_operator.model.settings import Settings


def _has_pool(observed: Observed) -> bool:
    return bool(observed.status.get("poolCreated") or observed.mds.pools)


def plan_make_way(settings: Settings, observed: Observed, plan: Plan) -> bool:
    """Stops all members when the annotation names others; True until they are gone. Their data stay.

    While one of them answers, the roster would follow what it says."""
    roster = rosters.stored(settings, observed)
    if roster is None or _has_pool(observed) or rosters.told(settings) in ("", roster.told):
        return False
    workloads = [item["metadata"]["name"] for item in observed.workloads("etcd")]
    for name in workloads:
        plan.add(Delete("apps/v1", "StatefulSet", name, f"{names.ANNOTATION_ETCD_MEMBERS} names etcd's members"))
    return bool(workloads) or any(component_of(pod) == "etcd" for pod in observed.pods)


def advice(settings: Settings, observed: Observed, *, majority_lost: bool) -> str:
    """What is waited for when etcd has not found the data of an earlier resource; else empty."""
    if _has_pool(observed) or not (observed.mds.lost or (majority_lost and settings.etcd.earlier)):
        return ""
    if settings.etcd.claim is None:
        members = rosters.directory(settings, settings.etcd_service + "-*")
        find = f"On every node run `TZ=UTC ls -l --full-time {members}/member/member/snap/db`"
        which = f"written last before {observed.created:%Y-%m-%d %H:%M:%S}"
        example = "etcd-a=NODE,etcd-3f09c1=NODE,..."
    else:
        find = f"Look at the claims {rosters.claim(settings.etcd_service + '-*')}"
        which, example = f"made last before {observed.created:%Y-%m-%d %H:%M:%S}", "etcd-a,etcd-3f09c1,..."
    return (
        f"the names of the members that etcd had before this resource was made: it has not found their data. {find}, "
        f"and name the {settings.etcd.count} that were {which} UTC: `kubectl annotate --overwrite "
        f"{settings.kind.lower()} {settings.name} -n {settings.namespace} {names.ANNOTATION_ETCD_MEMBERS}={example}`. "
        "Leave all disks as they are. Restore a backup only if those data are gone"
    )
