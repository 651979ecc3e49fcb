"""Plan the move of a cluster's Secrets to new names, which precedes the creation of new keys after a leak.

An intruder may still be watching the old names (see `model.secret_names`). The move has three steps:

1. The Secrets are copied, with the old keys, to names with a new suffix. The originals are then *superseded*.
2. The new names change the pod templates, so the usual rollouts restart the daemons.
3. When no pod mounts a superseded Secret, they are deleted. Only then may new keys be written.
"""

from __future__ import annotations

from curve_kube.objects.core import Secret
from curve_kube.objects.pods import PodSpec
from curve_kube.objects.workloads import Deployment, StatefulSet
from curve_operator import names
from curve_operator.model.actions import CopySecrets, Delete, Plan, RenameSecrets
from curve_operator.model.observed import ObservedCluster
from curve_operator.model.secret_names import serial_of, with_suffix
from curve_operator.model.settings import ClusterSettings


def find_missing_step(settings: ClusterSettings, observed: ObservedCluster) -> CopySecrets | RenameSecrets | None:
    """Return an action that must be applied before anything else may be planned, or None."""
    secrets = observed.objects.of_kind(Secret)
    # `credentials.request` is the user's request for new keys in `spec.credentials`. A cluster that is created with one
    # may succeed a deleted cluster, whose names are still being watched.
    if not secrets and not settings.secret_suffix and settings.credentials.request:
        return RenameSecrets("the default names of the Secrets may be watched")
    # Complete an interrupted copy. A Secret that is missing would otherwise count as lost, and get new keys.
    newest_sources = {
        with_suffix(name, settings.secret_suffix): name
        for name in sorted(settings.superseded_secrets(secrets), key=serial_of)
    }
    uncopied = [source for target, source in newest_sources.items() if observed.get(Secret, target) is None]
    return CopySecrets(tuple(uncopied), "the Secrets are moving to new names") if uncopied else None


def plan_removal(settings: ClusterSettings, observed: ObservedCluster, plan: Plan) -> str:
    """Plan the deletion of the superseded Secrets once they are unused. Return what to wait for, or ""."""
    superseded = settings.superseded_secrets(observed.objects.of_kind(Secret))
    if not superseded:
        return ""
    if users := _find_users(settings, observed, set(superseded)):
        what = f"{names.abbreviate(users)} to restart with the new names of the Secrets"
        # The rollout of local chunkservers passes over cordoned nodes without a message.
        local_nodes = {each.node for each in observed.existing("chunkserver") if each.is_local and each.name in users}
        cordoned = sorted(node.name for node in observed.nodes if node.unschedulable and node.name in local_nodes)
        return f"{what}: uncordon {names.abbreviate(cordoned)}" if cordoned else what
    for name in superseded:
        plan.add(Delete(Secret, name, "the Secret has moved to a new name"))
    return "the Secrets with the old names to be deleted"


def _find_users(settings: ClusterSettings, observed: ObservedCluster, secrets: set[str]) -> list[str]:
    """Return the operator's workloads and pods that mount one of these Secrets.

    Those on failed or compromised nodes cannot restart, and are left out. They are updated when their node returns.
    """
    usable_nodes = {node.name for node in observed.nodes if node.ready}
    usable_nodes -= observed.compromised_nodes(settings.credentials)

    def mounts_one(spec: PodSpec) -> bool:
        return any(name in secrets for volume in spec.volumes for name in volume.secret_names)

    users = set()
    workloads: list[StatefulSet | Deployment] = [
        *observed.objects.of_kind(StatefulSet),
        *observed.objects.of_kind(Deployment),
    ]
    for workload in workloads:
        pinned_to = workload.metadata.annotations.get(names.ANNOTATION_NODE, "")
        can_run = workload.spec.replicas != 0 and (not pinned_to or pinned_to in usable_nodes)
        if can_run and mounts_one(workload.spec.template.spec):
            users.add(workload.name)
    # A pod outlives the change of its template. The object servers, too, are seen only as pods.
    for pod in observed.credentials.pods:
        is_operated = pod.metadata.labels.get(names.LABEL_NAME) in (names.APPLICATION, names.STORE_APPLICATION)
        can_run = not pod.has_ended and pod.spec.node_name in usable_nodes
        # The name of a StatefulSet's pod is that of the StatefulSet with an ordinal.
        is_workload_listed = pod.name.rpartition("-")[0] in users
        if is_operated and can_run and mounts_one(pod.spec) and not is_workload_listed:
            users.add(pod.name)
    return sorted(users)
