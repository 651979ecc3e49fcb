"""Plan the deletion of a cluster: the order of the teardown, and wiping the nodes if `cleanupConfirm` is set.

These functions are called in turn, over several reconciles, while a finalizer keeps the resource. `plan_blocked`
applies as long as volumes or file systems hold data. `plan_filesystems` then deletes the empty file systems, and
`plan_teardown` everything else. A deletion is *confirmed* by an annotation or by `cleanupConfirm`, and nothing blocks
it after that.
"""

from collections.abc import Mapping
from datetime import datetime, timedelta
from typing import Any

from curve_kube.objects.custom import CurveFilesystem
from curve_kube.objects.meta import Manifest, find_condition, is_true
from curve_kube.objects.storage import PersistentVolumeClaim
from curve_kube.objects.workloads import Job, StatefulSet
from curve_operator import names
from curve_operator.components import COMPONENTS, etcd
from curve_operator.disk_setup.main import ETCD_SERVICE
from curve_operator.etcd import member_list
from curve_operator.model.actions import (
    Apply,
    ConditionUpdate,
    ConfirmDeletion,
    Delete,
    Plan,
    Scale,
    SetFinalizers,
)
from curve_operator.model.observed import ObservedCluster, component_of, host_path, parse_time
from curve_operator.model.settings import ClusterSettings
from curve_operator.planning import manifests
from curve_storage.untrusted import shell_word

WIPE_DEADLINE_SECONDS = 300
"""The deadline of a wipe Job, in seconds."""
FILESYSTEM_DELETION_TIMEOUT = timedelta(minutes=3)
"""How long a forced cluster deletion waits for its empty file systems to be deleted."""


def plan_blocked(settings: ClusterSettings, found: list[str], plan: Plan) -> None:
    """Set the DeletionBlocked condition, with the obstacles in `found` and the command that forces the deletion."""
    plan.conditions.append(
        ConditionUpdate(
            "DeletionBlocked",
            True,
            "VolumesExist",
            "; ".join(found)
            + ". Delete them first, or force the deletion and lose their data: "
            + f"kubectl annotate curvecluster {shell_word(settings.name)} -n {shell_word(settings.namespace)} "
            + f"{names.ANNOTATION_CONFIRM}={settings.name}",
        )
    )
    plan.waiting.insert(0, found[0])


def plan_filesystems(settings: ClusterSettings, observed: ObservedCluster, now: datetime, plan: Plan) -> bool:
    """Plan the deletion of a cluster's empty file systems, while the cluster can still serve their object stores.

    File systems that hold data are kept even if the deletion is confirmed, like the PVCs of other volumes.

    Returns:
        True if the teardown must wait for file systems.
    """
    empty_filesystems = [item for item in observed.filesystems if not item.in_use]
    waited = now - parse_time(observed.resource.metadata.deletion_timestamp)
    if not empty_filesystems or (settings.confirm_deletion and waited > FILESYSTEM_DELETION_TIMEOUT):
        return False
    for item in empty_filesystems:
        if not item.deleting:
            reason = "the file system is empty and its cluster is being deleted"
            plan.add(Delete(CurveFilesystem, item.name, reason))
    plan.wait_for(f"file systems to be deleted: {names.abbreviate([item.name for item in empty_filesystems])}")
    return True


def plan_teardown(settings: ClusterSettings, observed: ObservedCluster, plan: Plan) -> None:
    """Delete the cluster's objects and then remove the finalizer.

    If the data is to be wiped, first stop the daemons and run the wipe Jobs.
    """
    if names.FINALIZER not in observed.finalizers:
        return
    # Nothing blocks the deletion now. Record that first, because the teardown stops the MDS, and an unreachable MDS
    # would block it again.
    if not settings.confirm_deletion:
        plan.add(ConfirmDeletion("nothing depends on the cluster any more"))
        return
    # The StatefulSets record where the data is, so they are only scaled to 0 now, and deleted after the wipe. The wipe
    # is therefore complete if none is left.
    workloads = observed.objects.of_kind(StatefulSet)
    if settings.wipe_data and workloads:
        for workload in workloads:
            if workload.spec.replicas != 0:
                plan.add(Scale(workload.name, 0, "the cluster is being deleted"))
        running = running_pods(observed)
        if running:
            plan.wait_for(f"pods to terminate: {names.abbreviate(running)}")
            return
        # These are the PVCs on which the daemons store their data, not those of applications.
        for name in observed.claims:
            plan.add(Delete(PersistentVolumeClaim, name, "cleanupConfirm requests that the cluster's data be deleted"))
        waiting = _plan_wipe(settings, observed, plan)
        if observed.claims:
            plan.wait_for(f"the cluster's PersistentVolumeClaims to be deleted: {names.abbreviate(observed.claims)}")
            return
        if waiting:
            plan.wait_for(f"the cluster's data to be wiped on {', '.join(waiting)}")
            return
    # The daemons go before their Secrets and ConfigMaps. Jobs are left to the garbage collector.
    remaining = [*workloads, *(item for item in observed.objects if not isinstance(item, (StatefulSet, Job)))]
    for item in remaining:
        plan.add(Delete(type(item), item.name, "the cluster is being deleted"))
    if remaining:
        plan.wait_for("the cluster's Kubernetes objects to be deleted")
        return
    rest = tuple(name for name in observed.finalizers if name != names.FINALIZER)
    plan.add(SetFinalizers(rest, "all objects of the cluster have been deleted"))


def running_pods(observed: ObservedCluster) -> tuple[str, ...]:
    """Return the names of the pods that may still write to the data that is to be wiped.

    The maintenance worker and the dashboard store nothing on the nodes, and are not stopped for the wipe. A pod on an
    unreachable node may never terminate, and that node is not wiped anyway. A pod without a node counts, because it
    may still start.
    """
    ready = _ready_nodes(observed)
    return tuple(
        pod.name
        for pod in observed.pods
        if not pod.has_ended
        and component_of(pod) not in ("wipe", names.FS_WORKER, names.DASHBOARD)
        and pod.spec.node_name in {"", *ready}
    )


def _plan_wipe(settings: ClusterSettings, observed: ObservedCluster, plan: Plan) -> list[str]:
    """Plan the wipe Jobs and return the nodes whose Job has not finished.

    Data that could not be wiped does not block the deletion. It is reported once all Jobs have finished.
    """
    waiting = []
    remains = []
    for manifest in wipe_jobs(settings, observed):
        name = manifest["metadata"]["name"]
        node = manifest["metadata"]["annotations"][names.ANNOTATION_NODE]
        job = observed.get(Job, name)
        if job is None:
            plan.add(Apply(manifest, f"cleanupConfirm requests that the cluster's data on {node} be wiped"))
            waiting.append(node)
            continue
        failure = find_condition(job.status.conditions, "Failed")
        if failure is not None and failure.status == "True":
            remains.append(f"data remains on {node}: {failure.message or 'the Job failed'}")
        elif not is_true(job.status.conditions, "Complete"):
            waiting.append(node)
    reason = "JobFailed" if remains else "NodeNotReady"
    paths_by_node = _data_paths(settings, observed)
    for node in sorted(paths_by_node.keys() - _ready_nodes(observed)):
        paths = ", ".join(path for _, path in paths_by_node[node])
        remains.append(f"data remains on {node}, which is not ready: erase {paths} on that node manually")
    if remains and not waiting:
        plan.conditions.append(ConditionUpdate("DataRemoved", False, reason, "; ".join(remains)))
    return waiting


def _ready_nodes(observed: ObservedCluster) -> set[str]:
    return {node.name for node in observed.nodes if node.ready}


def _data_paths(settings: ClusterSettings, observed: ObservedCluster) -> dict[str, list[tuple[str, str]]]:
    """Return, for each node, the (`disk wipe` option, path) pairs of the cluster's data on it."""
    found: dict[str, list[tuple[str, str]]] = {}
    # Each component is one kind of daemon. Their order only determines how the paths are listed.
    for role in reversed(COMPONENTS):
        for item in observed.workloads(role.NAME):
            place = host_path(item)
            if place is not None:
                node, path = place
                found.setdefault(node, []).append(("--device" if path.startswith("/dev/") else role.WIPE_OPTION, path))
    # A former etcd member may have left its directory behind, without a StatefulSet that records it.
    for each in member_list.load_or_rebuild(settings, observed).former:
        if each.node and observed.get(StatefulSet, each.name) is None:
            found.setdefault(each.node, []).append((etcd.WIPE_OPTION, member_list.directory(settings, each.name)))
    return found


def wipe_jobs(settings: ClusterSettings, observed: ObservedCluster) -> list[Manifest]:
    """Return one wipe Job for each ready node on which the cluster's daemons stored data.

    Paths that the spec requested but no daemon used are excluded, because they may belong to another cluster. The Job
    removes only data whose ownership file and cluster ID are this cluster's.
    """
    found = _data_paths(settings, observed)
    return [
        wipe_job(settings, observed, node, found[node], f"{settings.name}-wipe-{names.short_hash(settings.uid + node)}")
        for node in sorted(found.keys() & _ready_nodes(observed))
    ]


def wipe_job(
    settings: ClusterSettings, observed: ObservedCluster, node: str, targets: list[tuple[str, str]], name: str
) -> Manifest:
    """Return a Job that wipes the given (`disk wipe` option, path) pairs on one node."""
    command = ["curve-operator", "disk", "wipe", "--cluster", settings.uid, "--cluster-id", observed.cluster_id]
    directories = {}
    for option, path in targets:
        if option == "--device":
            command += [option, path]
            continue
        # Keep the host path in the mount path, so that the Job's messages show it.
        command += [option, f"/wipe{path}"]
        directories[f"/wipe{path}"] = path
    has_devices = any(option == "--device" for option, _ in targets)
    return disk_job(settings, node, name, command, directories, has_devices=has_devices)


def disk_job(
    settings: ClusterSettings,
    node: str,
    name: str,
    command: list[str],
    directories: Mapping[str, str],
    *,
    has_devices: bool,
) -> Manifest:
    """Return a Job that may erase data on one node. `directories` has the host path for each mount path."""
    mounts: list[dict[str, Any]] = []
    volumes: list[dict[str, Any]] = []
    for index, (mount_path, path) in enumerate(directories.items()):
        mounts.append({"name": f"d{index}", "mountPath": mount_path})
        volumes.append({"name": f"d{index}", "hostPath": {"path": path, "type": "DirectoryOrCreate"}})
    if has_devices:
        mounts.append({"name": "dev", "mountPath": "/dev"})
        volumes.append({"name": "dev", "hostPath": {"path": "/dev"}})
    container = {
        "name": "wipe",
        "image": settings.image,
        "imagePullPolicy": settings.pull_policy,
        "command": command,
        "env": [
            {"name": "NODE_NAME", "value": node},
            {"name": ETCD_SERVICE, "value": f"{settings.etcd_service}.{settings.namespace}.svc"},
        ],
        # A namespace with a ResourceQuota for requests refuses pods that have none.
        "resources": {"requests": {"cpu": "10m", "memory": "32Mi"}},
        "terminationMessagePolicy": "FallbackToLogsOnError",
        "volumeMounts": mounts,
        "securityContext": manifests.DEVICE_SECURITY_CONTEXT if has_devices else manifests.HOST_PATH_SECURITY_CONTEXT,
    }
    manifest = {
        "apiVersion": "batch/v1",
        "kind": "Job",
        "metadata": {
            "name": name,
            "labels": names.labels(settings.name, "wipe"),
            "annotations": {names.ANNOTATION_NODE: node},
        },
        "spec": {
            "backoffLimit": 2,
            "activeDeadlineSeconds": WIPE_DEADLINE_SECONDS,
            "template": {
                "metadata": {"labels": {**names.labels(settings.name, "wipe"), names.LABEL_DAEMON: name}},
                "spec": {
                    "nodeName": node,
                    "restartPolicy": "Never",
                    "automountServiceAccountToken": False,
                    "enableServiceLinks": False,
                    "tolerations": [{"operator": "Exists"}],
                    "imagePullSecrets": [{"name": each} for each in settings.pull_secrets],
                    "containers": [container],
                    "volumes": volumes,
                },
            },
        },
    }
    return manifests.complete(settings, manifest)
