"""Adopt the etcd data of a deleted cluster when its resource is recreated.

Each member keeps its data in a directory or PVC that is named after it. A new resource starts members with the initial
names, which normally find the earlier data. But a member that was replaced or moved got a new name, which only the
deleted cluster knew. The initial members then find no data and bootstrap an empty etcd. That does no harm, because the
MDS does not register existing disks in an empty etcd.

`adoption_advice` then asks the administrator to list the earlier members in the `etcd-members` annotation.
`plan_stop_for_adoption` stops the empty members, after which `member_sync` starts those from the annotation.
"""

from curve_kube.objects.workloads import StatefulSet
from curve_operator import names
from curve_operator.etcd import member_list
from curve_operator.model.actions import Delete, Plan
from curve_operator.model.observed import ObservedCluster, component_of
from curve_operator.model.settings import ClusterSettings
from curve_storage.untrusted import shell_word


def _has_pool(observed: ObservedCluster) -> bool:
    """Return whether the cluster has a pool. Its etcd then holds real metadata, and must not be exchanged."""
    return bool(observed.status.pool_created or observed.mds.pools)


def plan_stop_for_adoption(settings: ClusterSettings, observed: ObservedCluster, plan: Plan) -> bool:
    """Stop the current etcd members if the `etcd-members` annotation lists different ones to start from old data.

    Return True until they are gone. Their data is kept. They must stop first, because the operator copies its stored
    member list from any etcd that responds, which would bring the empty members back.
    """
    membership = member_list.load_stored(settings, observed)
    # `told` is the hash of the annotation that the present members came from, so a match means that it is applied.
    if membership is None or _has_pool(observed) or member_list.annotation_hash(settings) in ("", membership.told):
        return False
    workloads = [item.name for item in observed.workloads("etcd")]
    for name in workloads:
        plan.add(Delete(StatefulSet, name, f"annotation {names.ANNOTATION_ETCD_MEMBERS} lists other etcd members"))
    return bool(workloads) or any(component_of(pod) == "etcd" for pod in observed.pods)


def adoption_advice(settings: ClusterSettings, observed: ObservedCluster, *, majority_lost: bool) -> str:
    """Return instructions for the administrator if a recreated cluster's etcd has not found its old data, or ""."""
    # The data has not been found if disks with data try to register in an empty etcd (`lost`), or if the members that
    # the annotation lists do not form a quorum.
    if _has_pool(observed) or not (observed.mds.lost or (majority_lost and settings.etcd.adopted_members)):
        return ""
    if settings.etcd.claim is None:
        members = member_list.directory(settings, settings.etcd_service + "-*")
        find = f"On every node run `TZ=UTC ls -l --full-time {members}/member/member/snap/db`"
        which = f"last written before {observed.created:%Y-%m-%d %H:%M:%S}"
        example = "etcd-a=NODE,etcd-3f09c1=NODE,..."
    else:
        find = f"List the PersistentVolumeClaims {names.data_claim(settings.etcd_service + '-*')}"
        which = f"last created before {observed.created:%Y-%m-%d %H:%M:%S}"
        example = "etcd-a,etcd-3f09c1,..."
    return (
        f"the names of the etcd members of the earlier cluster, because etcd has not found their data. {find}, and "
        f"name the {settings.etcd.count} that were {which} UTC: `kubectl annotate --overwrite "
        f"curvecluster {shell_word(settings.name)} -n {shell_word(settings.namespace)} "
        f"{names.ANNOTATION_ETCD_MEMBERS}={shell_word(example)}`. Leave all disks as they are. Restore a backup only "
        "if that data is gone"
    )
