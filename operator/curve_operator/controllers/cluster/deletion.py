"""Deleting a cluster: what goes in which order, and how its data on the nodes goes when that was confirmed. Pure."""

from __future__ import annotations

from datetime import datetime, timedelta
from typing import Any

from curve_operator import names
from curve_operator.components import ROLES, etcd
from curve_operator.disk_setup.main import ETCD_SERVICE
from curve_operator.etcd import member_list
from curve_operator.model.actions import Apply, ConfirmDeletion, Delete, Disown, Finding, Plan, Scale, SetFinalizers
from curve_operator.model.observed import Observed, component_of, host_path, moment
from curve_operator.model.settings import Settings
from curve_operator.planning import manifests

WIPE_DEADLINE = 300
STORE_PATIENCE = timedelta(minutes=3)
"""A deletion that is confirmed waits so long for stores to be unmounted: without the cluster that would hang."""


def plan_blocked(settings: Settings, found: list[str], plan: Plan) -> None:
    plan.findings.append(
        Finding(
            "DeletionBlocked",
            True,
            "VolumesExist",
            "; ".join(found)
            + ". Delete them first, or lose them: "
            + f"kubectl annotate {settings.kind.lower()} {settings.name} -n {settings.namespace} "
            + f"{names.ANNOTATION_CONFIRM}={settings.name}",
        )
    )
    plan.waiting.insert(0, found[0])


def plan_filesystems(settings: Settings, observed: Observed, now: datetime, plan: Plan) -> bool:
    """File systems that hold nothing go first, while the cluster still serves their stores. True: they are waited for.

    Those that hold something stay when the deletion is confirmed, like every other volume's claim."""
    going = [item for item in observed.filesystems if not item.in_use]
    leaving = [store.volume for store in observed.stores if store.leaving and not store.stranded]
    waited = now - moment(observed.resource["metadata"]["deletionTimestamp"])
    if (going or leaving) and not (settings.confirm_deletion and waited > STORE_PATIENCE):
        for item in going:
            if not item.deleting:
                plan.add(Delete(names.API, names.FILESYSTEM_KIND, item.name, "it is empty, and its cluster is deleted"))
        if going:
            plan.wait(f"file systems to be deleted: {names.some([item.name for item in going])}")
        else:
            plan.wait(f"the driver to delete the stores of file systems: PersistentVolume {names.some(leaving)}")
        return True
    left = [store.volume for store in observed.stores if store.leaving]
    if left:
        text = (
            f"PersistentVolume {names.some(left)} of a file system's store was not removed by its driver: "
            "delete its pod with --force, take the finalizers off the volume, and restart the node that had it mounted"
        )
        plan.findings.append(Finding("DataRemoved", False, "StoreLeft", text))
    return False


def plan_disowning(observed: Observed, plan: Plan) -> None:
    """Objects made when they still belonged to the resource: a deletion in the foreground would take them at once."""
    for (kind, name), item in sorted(observed.objects.items()):
        references = item["metadata"].get("ownerReferences") or ()
        owners = tuple(str(each["uid"]) for each in references if each.get("kind") == names.KIND)
        if owners and kind != "Job":
            plan.add(Disown(item["apiVersion"], kind, name, owners, "only the operator may remove it"))


def plan_teardown(settings: Settings, observed: Observed, plan: Plan) -> None:
    """Without a wipe the objects go, then the finalizer. With one: stop, wipe, then that."""
    if names.FINALIZER not in observed.finalizers:
        return
    if not settings.confirm_deletion:
        plan.add(ConfirmDeletion("nothing depends on the cluster any more"))
        return
    # without StatefulSets the wipe is over: they go after it
    if settings.wipe_data and any(kind == "StatefulSet" for kind, _ in observed.objects):
        for (kind, name), item in sorted(observed.objects.items()):
            if kind == "StatefulSet" and item["spec"].get("replicas") != 0:
                plan.add(Scale(name, 0, "the cluster is deleted"))
        running = running_pods(observed)
        if running:
            plan.wait(f"pods to end: {names.some(running)}")
            return
        for name in observed.claims:
            plan.add(Delete("v1", "PersistentVolumeClaim", name, "data of the cluster, as cleanupConfirm says"))
        waiting = _wipe(settings, observed, plan)
        if observed.claims:
            plan.wait(f"claims of etcd to be deleted: {names.some(observed.claims)}")
            return
        if waiting:
            plan.wait(f"data of the cluster to be removed on {', '.join(waiting)}")
            return
    left = [(kind, name) for kind, name in observed.objects if kind != "Job"]
    for kind, name in sorted(left, key=lambda each: (each[0] != "StatefulSet", *each)):
        plan.add(Delete(observed.objects[kind, name]["apiVersion"], kind, name, "the cluster is deleted"))
    if left:
        plan.wait("its objects to be gone")
        return
    rest = tuple(name for name in observed.finalizers if name != names.FINALIZER)
    plan.add(SetFinalizers(rest, "nothing is left of the cluster"))


def running_pods(observed: Observed) -> tuple[str, ...]:
    """The daemons' pods that may still write; a pod on an unreachable node is not waited for."""
    ready = _ready(observed)
    return tuple(
        pod["metadata"]["name"]
        for pod in observed.pods
        if (pod.get("status") or {}).get("phase") not in ("Succeeded", "Failed")
        and component_of(pod) not in ("wipe", "backup")
        and (pod.get("spec") or {}).get("nodeName", "") in {"", *ready}
    )


def _wipe(settings: Settings, observed: Observed, plan: Plan) -> list[str]:
    """Nodes whose Job has not ended. What stays on the others is told when none is left: a deletion ends without it."""
    waiting = []
    remains = []
    for wanted in wipe_jobs(settings, observed):
        name, node = wanted["metadata"]["name"], wanted["metadata"]["annotations"][names.ANNOTATION_NODE]
        job = observed.get("Job", name)
        if job is None:
            plan.add(Apply(wanted, f"data of the cluster on {node} is removed, as cleanupConfirm says"))
            waiting.append(node)
            continue
        ended = {
            item["type"]: item
            for item in (job.get("status") or {}).get("conditions") or []
            if item.get("status") == "True" and item.get("type") in ("Complete", "Failed")
        }
        if "Failed" in ended:
            remains.append(f"data remains on {node}: {ended['Failed'].get('message', 'the Job failed')}")
        elif "Complete" not in ended:
            waiting.append(node)
    reason = "JobFailed" if remains else "NodeNotReady"
    found = _places(settings, observed)
    for node in sorted(found.keys() - _ready(observed)):
        paths = ", ".join(path for _, path in found[node])
        remains.append(f"data remains on {node}, which is not ready: empty {paths} there")
    if remains and not waiting:
        plan.findings.append(Finding("DataRemoved", False, reason, "; ".join(remains)))
    return waiting


def _ready(observed: Observed) -> set[str]:
    return {node.name for node in observed.nodes if node.ready}


def _places(settings: Settings, observed: Observed) -> dict[str, list[tuple[str, str]]]:
    """node → (option of `disk wipe`, path) of what the daemons have there."""
    found: dict[str, list[tuple[str, str]]] = {}
    for role in reversed(ROLES):
        for item in observed.workloads(role.NAME):
            place = host_path(item)
            if place is not None:
                node, path = place
                found.setdefault(node, []).append(("--device" if path.startswith("/dev/") else role.WIPE, path))
    for each in member_list.recalled(settings, observed).former:
        if each.node and observed.get("StatefulSet", each.name) is None:
            found.setdefault(each.node, []).append((etcd.WIPE, member_list.directory(settings, each.name)))
    return found


def wipe_jobs(settings: Settings, observed: Observed) -> list[dict[str, Any]]:
    """One per reachable node, for what this cluster's own daemons had there: a path that was only asked for may be
    another's. It removes only what carries this cluster's marker and id."""
    found = _places(settings, observed)
    return [
        wipe_job(settings, observed, node, found[node], f"{settings.name}-wipe-{names.short_hash(settings.uid + node)}")
        for node in sorted(found.keys() & _ready(observed))
    ]


def wipe_job(
    settings: Settings, observed: Observed, node: str, places: list[tuple[str, str]], name: str
) -> dict[str, Any]:
    """places: (option of `disk wipe`, path)."""
    mounts: list[dict[str, Any]] = []
    volumes: list[dict[str, Any]] = []
    command = ["curve-operator", "disk", "wipe", "--cluster", settings.uid, "--cluster-id", observed.cluster_id]
    disks = False
    for index, (option, path) in enumerate(places):
        if option == "--device":
            disks = True
            command += [option, path]
            continue
        command += [option, f"/wipe{path}"]  # messages then name the path of the node
        mounts.append({"name": f"d{index}", "mountPath": f"/wipe{path}"})
        volumes.append({"name": f"d{index}", "hostPath": {"path": path}})
    if disks:
        mounts.append({"name": "dev", "mountPath": "/dev"})
        volumes.append({"name": "dev", "hostPath": {"path": "/dev"}})
    return _job(settings, name, node, command, mounts, volumes, privileged=disks)


def _job(
    settings: Settings,
    name: str,
    node: str,
    command: list[str],
    mounts: list[dict[str, Any]],
    volumes: list[dict[str, Any]],
    *,
    privileged: bool,
) -> dict[str, Any]:
    container = {
        "name": "wipe",
        "image": settings.image,
        "imagePullPolicy": settings.pull_policy,
        "command": command,
        "env": [
            {"name": "NODE_NAME", "value": node},
            {"name": ETCD_SERVICE, "value": f"{settings.etcd_service}.{settings.namespace}.svc"},
        ],
        "volumeMounts": mounts,
        "securityContext": {"privileged": True} if privileged else manifests.OWNER_OF_FILES,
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
            "activeDeadlineSeconds": WIPE_DEADLINE,
            "template": {
                "metadata": {"labels": names.labels(settings.name, "wipe")},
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
