"""Convert Kubernetes objects to the records of a diagnosis, for `kubectl curve` and the dashboard.

Throughout this module, `namespace` is that of the Curve cluster and its CSI drivers.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from datetime import datetime
from typing import Any, NamedTuple

from curve_operator import names
from curve_operator.schedule_coverage import Candidate, assign_schedules
from curve_storage.diagnosis import kube
from curve_storage.diagnosis.samples import Target

Object = Mapping[str, Any]


class Resource(NamedTuple):
    """A kind of object that is listed in all namespaces."""

    api_version: str
    kind: str
    plural: str


_FIELDS = {
    Resource("v1", "PersistentVolumeClaim", "persistentvolumeclaims"): "claims",
    Resource("v1", "PersistentVolume", "persistentvolumes"): "claims",
    Resource("v1", "Pod", "pods"): "pods",
    Resource("v1", "Node", "nodes"): "nodes",
    Resource("v1", "Event", "events"): "events",
    Resource("storage.k8s.io/v1", "StorageClass", "storageclasses"): "classes",
    Resource("storage.k8s.io/v1", "CSIDriver", "csidrivers"): "drivers",
    Resource("storage.k8s.io/v1", "VolumeAttachment", "volumeattachments"): "attachments",
    Resource(names.SNAPSHOT_API, "VolumeSnapshot", "volumesnapshots"): "snapshots",
    Resource(names.SNAPSHOT_API, "VolumeSnapshotClass", "volumesnapshotclasses"): "snapshot_classes",
    Resource(names.API, names.KIND, names.PLURAL): "conditions",
    Resource(names.API, names.FILESYSTEM_KIND, "curvefilesystems"): "conditions",
    Resource(names.API, names.REPLICATION_KIND, "curvereplications"): "conditions",
    Resource(names.API, names.SCHEDULE_KIND, "curvesnapshotschedules"): "schedules",
}
"""The field of `kube.Kubernetes` that is unknown without each resource."""
RESOURCES = tuple(_FIELDS)

APPLICATIONS = (names.APPLICATION, names.STORE_APPLICATION, "curve-csi", "curve-operator")
_UNSCRAPED = ("", "etcd", "controller", "node", "snapshot-controller")
"""The components whose metrics no diagnosis uses."""

# Kubernetes lets a tenant store sizes, times and event texts that are too large to format.
_MAX_BYTES = 2**63 - 1
_MAX_SECONDS = 2**37
_MAX_EVENT_LENGTH = 4096


def convert(objects: Iterable[Object], namespace: str, failures: Mapping[str, str] | None = None) -> kube.Kubernetes:
    """Convert the Kubernetes objects that concern one Curve cluster to the compact records that a diagnosis uses.

    Args:
        objects: The objects of `RESOURCES`, each with its `kind`.
        failures: The reason for each kind that could not be listed.
    """
    failures = failures or {}
    by_kind: dict[str, list[Object]] = defaultdict(list)
    for each in objects:
        by_kind[each["kind"]].append(each)
    classes = [_storage_class(each) for each in by_kind["StorageClass"]]
    claims = _select_claims(by_kind, classes, namespace)
    keys = {(claim.namespace, claim.name) for claim in claims}
    volumes = {claim.persistent_volume for claim in claims}
    unfinished = [each for each in by_kind["Pod"] if _dig(each, "status", "phase") not in ("Succeeded", "Failed")]
    pods = [_pod(each, namespace) for each in unfinished]
    pods = [pod for pod in pods if pod.component or any((pod.namespace, name) in keys for name in pod.claims)]
    snapshot_classes = {each.name: each for each in map(_snapshot_class, by_kind["VolumeSnapshotClass"])}
    snapshots = [_snapshot(each, snapshot_classes) for each in by_kind["VolumeSnapshot"]]
    _add_schedules(claims, by_kind, snapshot_classes)
    own = [each for kind in (names.KIND, names.FILESYSTEM_KIND, names.REPLICATION_KIND) for each in by_kind[kind]]
    own = [each for each in own if each["metadata"]["namespace"] == namespace] + by_kind[names.SCHEDULE_KIND]
    records = kube.Kubernetes(
        claims=claims,
        classes=classes,
        drivers=[
            _driver(each["metadata"]["name"], None if "Pod" in failures else unfinished, namespace)
            for each in by_kind["CSIDriver"]
        ],
        attachments=[
            each for each in map(_attachment, by_kind["VolumeAttachment"]) if each.persistent_volume in volumes
        ],
        pods=pods,
        nodes=[_node(each) for each in by_kind["Node"]],
        conditions=[_condition(owner, each) for owner in own for each in _dig(owner, "status", "conditions") or []],
        snapshots=[each for each in snapshots if (each.namespace, each.claim) in keys],
        snapshot_classes=list(snapshot_classes.values()),
        unknown={field: failures[resource.kind] for resource, field in _FIELDS.items() if resource.kind in failures},
    )
    subjects = list_subjects(records)
    events = sorted(map(_event, filter(_is_in_subjects_namespace, by_kind["Event"])), key=lambda event: event.time)
    records.events = [
        each for each in events if each.namespace == namespace or (each.kind, each.namespace, each.name) in subjects
    ]
    return records


def list_subjects(records: kube.Kubernetes) -> set[tuple[str, str, str]]:
    """Return the kind, namespace and name of the claims, volumes, pods, snapshots and custom resources in `records`."""
    return {
        *(("PersistentVolumeClaim", each.namespace, each.name) for each in records.claims),
        *(("PersistentVolume", "", each.persistent_volume) for each in records.claims),
        *(("Pod", each.namespace, each.name) for each in records.pods),
        *(("VolumeSnapshot", each.namespace, each.name) for each in records.snapshots),
        *((each.kind, each.namespace, each.name) for each in records.conditions),
    }


def find_targets(pods: Iterable[Object], namespace: str) -> list[Target]:
    """Return the metrics addresses of the running storage daemons, volume hosts and operators, named by pod."""
    return [
        Target(
            name=pod["metadata"]["name"],
            component=component,
            node=pod["spec"].get("nodeName", ""),
            address=f"[{ip}]:{port['containerPort']}" if ":" in ip else f"{ip}:{port['containerPort']}",
        )
        for pod in pods
        if (component := component_of(pod, namespace)) not in _UNSCRAPED
        and _dig(pod, "status", "phase") == "Running"
        and (ip := pod["status"].get("podIP"))
        for container in pod["spec"]["containers"]
        for port in container.get("ports") or []
        if port.get("name") == "http"
    ]


def component_of(pod: Object, namespace: str) -> str:
    """Return the part of Curve that a pod runs, or "". Labels outside `namespace` are not trusted."""
    labels = pod["metadata"].get("labels") or {}
    application = labels.get(names.LABEL_NAME, "")
    if pod["metadata"]["namespace"] != namespace or application not in APPLICATIONS:
        return ""
    return str(labels.get(names.LABEL_COMPONENT) or application.removeprefix("curve-"))


def is_ready(item: Object) -> bool:
    """Return whether a pod or node is ready."""
    return any(
        each["type"] == "Ready" and each["status"] == "True" for each in _dig(item, "status", "conditions") or []
    )


def find_problem(pod: Object) -> str:
    """Return why a pod is not scheduled or why one of its containers is waiting, or ""."""
    status = pod.get("status") or {}
    causes = [
        each for each in status.get("conditions") or [] if (each["type"], each["status"]) == ("PodScheduled", "False")
    ]
    for field in ("initContainerStatuses", "containerStatuses"):
        causes += filter(None, (_dig(each, "state", "waiting") for each in status.get(field) or []))
    return ": ".join(filter(None, (causes[0].get("reason"), causes[0].get("message")))) if causes else ""


def claims_of(pod: Object) -> list[str]:
    """Return the names of a pod's claims, including those of its ephemeral volumes."""
    return [
        _dig(each, "persistentVolumeClaim", "claimName") or f"{pod['metadata']['name']}-{each['name']}"
        for each in pod["spec"].get("volumes") or []
        if "persistentVolumeClaim" in each or "ephemeral" in each
    ]


def _select_claims(
    by_kind: Mapping[str, list[Object]], classes: Sequence[kube.StorageClass], namespace: str
) -> list[kube.Claim]:
    """Return the claims of this cluster's drivers, and the unbound ones whose class or Curve driver is missing."""
    own = {name for pod in by_kind["Pod"] if component_of(pod, namespace) for name in _drivers_of(pod)}
    served = {name for pod in by_kind["Pod"] for name in _drivers_of(pod)}
    provisioners = {each.name: each.provisioner for each in classes}
    volumes = {each["metadata"]["name"]: each for each in by_kind["PersistentVolume"]}
    claims = []
    for item in by_kind["PersistentVolumeClaim"]:
        volume = named = volumes.get(item["spec"].get("volumeName"))
        # Anyone can name a volume in a claim. Only the volume's own reference proves that it belongs to the claim.
        if _dig(volume, "spec", "claimRef", "uid") != item["metadata"].get("uid"):
            volume = None
        claim = _claim(item, volume)
        claim.migrating = claim.phase != "Pending" and not volume and _is_migrating(item, named, namespace)
        driver = claim.driver if volume else provisioners.get(claim.storage_class)
        if driver is None or driver in own or ("curve" in driver and driver not in served):
            claims.append(claim)
    return claims


def _is_migrating(claim: Object, volume: Object | None, namespace: str) -> bool:
    """Return whether a claim's volume is the source of a migration, or the claim is a temporary one of a migration."""
    if claim["metadata"]["namespace"] == namespace and _dig(claim, "metadata", "labels", names.MIGRATION_KEY):
        return True
    return bool(_dig(volume, "metadata", "annotations", names.MIGRATION_KEY))


def _drivers_of(pod: Object) -> list[str]:
    arguments = (each for container in pod["spec"]["containers"] for each in container.get("args") or [])
    return [each.partition("=")[2] for each in arguments if each.startswith(("--driver-name=", "--fs-driver-name="))]


def _driver(name: str, pods: Sequence[Object] | None, namespace: str) -> kube.Driver:
    if pods is None:
        return kube.Driver(name=name)
    ready = [pod for pod in pods if component_of(pod, namespace) and is_ready(pod) and name in _drivers_of(pod)]
    return kube.Driver(
        name=name,
        ready_controllers=sum(component_of(pod, namespace) == "controller" for pod in ready),
        nodes=[pod["spec"]["nodeName"] for pod in ready if component_of(pod, namespace) == "node"],
    )


def _claim(item: Object, volume: Object | None) -> kube.Claim:
    metadata = item["metadata"]
    spec = item["spec"]
    csi = _dig(volume, "spec", "csi") or {}
    # The handle of a shared volume is [CLUSTER]/FILESYSTEM[/DIRECTORY], and that of a block volume has no slash.
    filesystem, _, directory = csi.get("volumeHandle", "").partition("/")[2].partition("/")
    return kube.Claim(
        namespace=metadata["namespace"],
        name=metadata["name"],
        phase=_dig(item, "status", "phase") or "Pending",
        storage_class=spec.get("storageClassName") or "",
        size=parse_bytes(_dig(item, "status", "capacity", "storage") or _dig(spec, "resources", "requests", "storage")),
        access_modes=spec.get("accessModes") or [],
        persistent_volume=volume["metadata"]["name"] if volume else "",
        driver=csi.get("driver", ""),
        path=f"{filesystem}/{directory}" if filesystem else _dig(csi, "volumeAttributes", "path") or "",
        selected_node=_dig(metadata, "annotations", "volume.kubernetes.io/selected-node") or "",
        created=_seconds(metadata.get("creationTimestamp")),
        deleting="deletionTimestamp" in metadata,
        volume_mode=spec.get("volumeMode") or "Filesystem",
        attributes_class=spec.get("volumeAttributesClassName") or "",
    )


def _storage_class(item: Object) -> kube.StorageClass:
    return kube.StorageClass(
        name=item["metadata"]["name"],
        provisioner=item["provisioner"],
        waits_for_consumer=item.get("volumeBindingMode") == "WaitForFirstConsumer",
        # A diagnosis needs no other parameters, and those of other drivers may contain passwords.
        parameters={
            key: value for key, value in (item.get("parameters") or {}).items() if key in ("filesystem", "pool")
        },
    )


def _attachment(item: Object) -> kube.Attachment:
    return kube.Attachment(
        persistent_volume=item["spec"]["source"].get("persistentVolumeName", ""),
        node=item["spec"]["nodeName"],
        attached=bool(_dig(item, "status", "attached")),
        error=_dig(item, "status", "attachError", "message") or _dig(item, "status", "detachError", "message") or "",
    )


def _pod(item: Object, namespace: str) -> kube.Pod:
    return kube.Pod(
        namespace=item["metadata"]["namespace"],
        name=item["metadata"]["name"],
        node=item["spec"].get("nodeName", ""),
        phase=_dig(item, "status", "phase") or "Pending",
        ready=is_ready(item),
        claims=claims_of(item),
        component=component_of(item, namespace),
        problem=find_problem(item),
        restarts=sum(each["restartCount"] for each in _dig(item, "status", "containerStatuses") or []),
        created=_seconds(item["metadata"].get("creationTimestamp")),
    )


def _node(item: Object) -> kube.Node:
    return kube.Node(
        name=item["metadata"]["name"],
        ready=is_ready(item),
        unschedulable=bool(_dig(item, "spec", "unschedulable")),
        kernel=_dig(item, "status", "nodeInfo", "kernelVersion") or "",
    )


def _is_in_subjects_namespace(event: Object) -> bool:
    """Return False for an event that a tenant may have forged about an object in another namespace."""
    return event["involvedObject"].get("namespace", "") in ("", event["metadata"].get("namespace"))


def _event(item: Object) -> kube.Event:
    subject = item["involvedObject"]
    latest = _dig(item, "series", "lastObservedTime") or item.get("lastTimestamp") or item.get("eventTime")
    return kube.Event(
        kind=subject.get("kind", ""),
        namespace=subject.get("namespace", ""),
        name=subject.get("name", ""),
        reason=item.get("reason", "")[:_MAX_EVENT_LENGTH],
        message=item.get("message", "")[:_MAX_EVENT_LENGTH],
        warning=item.get("type") == "Warning",
        time=_seconds(latest or item["metadata"].get("creationTimestamp")),
    )


def _condition(owner: Object, condition: Object) -> kube.Condition:
    fields = {key: condition.get(key, "") for key in ("type", "status", "reason", "message")}
    return kube.Condition(
        kind=owner["kind"],
        namespace=owner["metadata"]["namespace"],
        name=owner["metadata"]["name"],
        since=_seconds(condition.get("lastTransitionTime")),
        **fields,
    )


def _snapshot_class(item: Object) -> kube.SnapshotClass:
    return kube.SnapshotClass(
        name=item["metadata"]["name"],
        driver=item["driver"],
        kind=kube.BACKUP if _dig(item, "parameters", "type") == "backup" else kube.SNAPSHOT,
        companion=_dig(item, "metadata", "annotations", names.ANNOTATION_COMPANION) or "",
        is_retained=item.get("deletionPolicy") == "Retain",
    )


def _add_schedules(
    claims: Sequence[kube.Claim], by_kind: Mapping[str, list[Object]], classes: Mapping[str, kube.SnapshotClass]
) -> None:
    labels = {
        (each["metadata"]["namespace"], each["metadata"]["name"]): each["metadata"].get("labels") or {}
        for each in by_kind["PersistentVolumeClaim"]
    }
    labeled: dict[str, list[tuple[kube.Claim, Mapping[str, str]]]] = defaultdict(list)
    for claim in claims:
        labeled[claim.namespace].append((claim, labels[claim.namespace, claim.name]))
    candidates: dict[str, list[Candidate]] = defaultdict(list)
    for each in by_kind[names.SCHEDULE_KIND]:
        candidates[each["metadata"]["namespace"]].append(_schedule(each, classes))
    for namespace, found in candidates.items():
        assign_schedules(labeled[namespace], found)


def _schedule(item: Object, classes: Mapping[str, kube.SnapshotClass]) -> Candidate:
    spec = item.get("spec") or {}
    status = item.get("status") or {}
    own = classes.get(spec.get("volumeSnapshotClassName", ""))
    schedule = kube.Schedule(
        name=item["metadata"]["name"],
        kind=own.kind if own else "",
        cron=spec.get("schedule", ""),
        time_zone=spec.get("timeZone", "UTC"),
        suspended=bool(spec.get("suspend")),
        last_run=_seconds(status.get("lastScheduleTime")),
        next_run=_seconds(status.get("nextScheduleTime")),
        error=status.get("message", "")[:_MAX_EVENT_LENGTH] if status.get("phase") == "Failing" else "",
    )
    drivers = [own.driver, classes.get(own.companion, own).driver] if own else None
    return Candidate(schedule, spec.get("selector") or {}, drivers)


def _snapshot(item: Object, classes: Mapping[str, kube.SnapshotClass]) -> kube.VolumeSnapshot:
    # The members of a group snapshot have no class, and neither has a snapshot that waits for the default one.
    class_name = _dig(item, "spec", "volumeSnapshotClassName")
    return kube.VolumeSnapshot(
        namespace=item["metadata"]["namespace"],
        name=item["metadata"]["name"],
        claim=_dig(item, "spec", "source", "persistentVolumeClaimName") or "",
        ready=bool(_dig(item, "status", "readyToUse")),
        kind=classes[class_name].kind if class_name in classes else "" if class_name else kube.SNAPSHOT,
        taken=_seconds(_dig(item, "status", "creationTime")),
        size=parse_bytes(_dig(item, "status", "restoreSize")),
        created=_seconds(item["metadata"].get("creationTimestamp")),
        error=_dig(item, "status", "error", "message") or "",
        uid=item["metadata"].get("uid", ""),
    )


def _dig(value: Any, *keys: str) -> Any:
    """Return a nested field, or None if it is absent."""
    for key in keys:
        value = (value or {}).get(key)
    return value


def _seconds(timestamp: str | None) -> float:
    """Return a Unix time, or 0 if the timestamp is absent or out of range."""
    try:
        seconds = datetime.fromisoformat(timestamp or "").timestamp()
    except ValueError:
        return 0.0
    return seconds if 0 <= seconds <= _MAX_SECONDS else 0.0


def parse_bytes(quantity: str | None) -> int:
    """Convert a quantity in a Kubernetes object to a number. A missing one is 0."""
    # The library is slow to import, and most commands of the plugin do not need it.
    from kubernetes.utils.quantity import parse_quantity

    return int(min(parse_quantity(quantity or 0), _MAX_BYTES))  # type: ignore[no-untyped-call]
