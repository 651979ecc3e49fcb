"""Plan the move of a cluster's Secrets to new names, which precedes the creation of new keys after a leak.

A change of `spec.credentials` requests new keys, and their replacement goes through several *phases*, of which this
move is one (see `model.replacement`). The move is needed because an intruder may still have a Kubernetes watch on the
old names, and would receive the new keys (see `model.secret_names`). It has three steps:

1. The Secrets are copied, with the old keys, to names with a new suffix. The originals are then *superseded*.
2. The new names change the pod templates, so the usual rollouts restart the daemons.
3. When the rollouts have ended, or at the phase's deadline, the move is completed without them: all remaining pod
   templates get the new names, and the superseded Secrets and the pods that mount them are deleted.

A pod with the old names would never receive the new keys, and would trust the stolen ones for as long as it runs.
"""

import copy

from curve_kube.objects.core import Secret
from curve_kube.objects.meta import Manifest
from curve_kube.objects.pods import Pod, PodSpec
from curve_kube.objects.workloads import Deployment, StatefulSet
from curve_operator import names
from curve_operator.model.actions import Action, CopySecrets, Delete, RenameSecrets, SetVolumes
from curve_operator.model.observed import ObservedCluster, data_node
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
    # A Secret may have several superseded versions. `serial_of` sorts them oldest first, so the newest one is copied.
    newest_sources = {
        with_suffix(name, settings.secret_suffix): name
        for name in sorted(settings.superseded_secrets(secrets), key=serial_of)
    }
    uncopied = [source for target, source in newest_sources.items() if observed.get(Secret, target) is None]
    return CopySecrets(tuple(uncopied), "the Secrets are moving to new names") if uncopied else None


def find_unfinished_restarts(settings: ClusterSettings, observed: ObservedCluster) -> str:
    """Return which daemons the usual rollouts have yet to restart with the new names, as words for a message, or ""."""
    users = _find_users(settings, observed, set(settings.superseded_secrets(observed.objects.of_kind(Secret))))
    if not users:
        return ""
    what = f"{names.abbreviate(users)} to restart with the new names of the Secrets"
    # The rollouts pass over cordoned nodes, but the phase cannot end without them.
    nodes = {data_node(observed.get(StatefulSet, name)) for name in users}
    cordoned = sorted(node.name for node in observed.nodes if node.unschedulable and node.name in nodes)
    return f"{what}: uncordon {names.abbreviate(cordoned)}" if cordoned else what


def plan_completion(settings: ClusterSettings, observed: ObservedCluster) -> list[Action]:
    """Return the actions that remove every use of the Secrets' old names, however many daemons restart at once.

    The daemons of a failed node are included, so that they do not go on with the old keys when it returns.
    """
    superseded = settings.superseded_secrets(observed.objects.of_kind(Secret))
    actions: list[Action] = [*_plan_templates(settings, observed)]
    # The Secrets are deleted before the pods, because a Deployment may create more pods from its previous template.
    actions += [Delete(Secret, name, "the Secret has moved to a new name") for name in superseded]
    for pod in observed.credentials.pods:
        mounted = [name for volume in pod.spec.volumes for name in volume.secret_names]
        has_old_name = any(_current_name(settings, observed, name) != name for name in mounted)
        # Pods that a Deployment creates after the Secrets are gone cannot start. Deleting them too would never end.
        can_run = bool(superseded) or pod.status.phase == "Running"
        if _is_operated(pod) and has_old_name and can_run and not pod.is_deleting:
            actions.append(Delete(Pod, pod.name, f"{pod.name} mounts a Secret that has moved to a new name"))
    return actions


def _plan_templates(settings: ClusterSettings, observed: ObservedCluster) -> list[SetVolumes]:
    """Return the actions that put the new names into pod templates.

    They change the live objects, because there are no desired ones for a CurveFilesystem that is paused or rejected.
    """
    compromised = observed.compromised_nodes(settings.credentials)
    actions = []
    for objects in (observed.objects, observed.credentials.object_servers):
        workloads: list[StatefulSet | Deployment] = [*objects.of_kind(StatefulSet), *objects.of_kind(Deployment)]
        for workload in workloads:
            # A daemon on a compromised node never runs again, and must not lead that node to the new names.
            if workload.metadata.annotations.get(names.ANNOTATION_NODE) in compromised:
                continue
            volumes = objects.manifest_of(workload)["spec"]["template"]["spec"].get("volumes", [])
            renamed = [_with_current_names(settings, observed, volume) for volume in volumes]
            if renamed != volumes:
                actions.append(SetVolumes(type(workload), workload.name, renamed, "its Secrets have new names"))
    return actions


def _with_current_names(settings: ClusterSettings, observed: ObservedCluster, volume: Manifest) -> Manifest:
    volume = copy.deepcopy(volume)
    if secret := volume.get("secret"):
        secret["secretName"] = _current_name(settings, observed, secret["secretName"])
    for source in volume.get("projected", {}).get("sources", []):
        if secret := source.get("secret"):
            secret["name"] = _current_name(settings, observed, secret["name"])
    return volume


def _current_name(settings: ClusterSettings, observed: ObservedCluster, secret: str) -> str:
    """Return the name to which one of the cluster's Secrets has moved. Any other name is returned unchanged."""
    renamed = with_suffix(secret, settings.secret_suffix)
    return renamed if observed.get(Secret, renamed) is not None else secret


def _is_operated(pod: Pod) -> bool:
    return pod.metadata.labels.get(names.LABEL_NAME) in (names.APPLICATION, names.STORE_APPLICATION)


def _find_users(settings: ClusterSettings, observed: ObservedCluster, secrets: set[str]) -> list[str]:
    """Return the operator's workloads and pods that mount one of these Secrets.

    Those on failed or compromised nodes cannot restart, and are left out.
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
        can_run = not pod.has_ended and pod.spec.node_name in usable_nodes
        # The name of a StatefulSet's pod is that of the StatefulSet with an ordinal.
        is_workload_listed = pod.name.rpartition("-")[0] in users
        if _is_operated(pod) and can_run and mounts_one(pod.spec) and not is_workload_listed:
            users.add(pod.name)
    return sorted(users)
