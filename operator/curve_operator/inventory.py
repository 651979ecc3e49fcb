"""Convert Kubernetes objects to the records of a diagnosis, for `kubectl curve` and the dashboard.

Throughout this module, `namespace` is that of the Curve cluster and its CSI drivers.

A diagnosis is what `curve doctor` and the dashboard derive their findings from. A *claim* is a PVC. The objects come
from all namespaces, so tenants control many of them, and their values are checked or limited before use.

A *migration* is a run of `kubectl curve migrate`, which replaces the PersistentVolume of a claim. A VolumeSnapshotClass
belongs to one driver, and may name a *companion* class that schedules use for the claims of another driver.
"""

from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from datetime import datetime
from decimal import Decimal

import msgspec

from curve_kube.objects.core import Event, LimitRange, Namespace, Node
from curve_kube.objects.custom import (
    CurveCluster,
    CurveFilesystem,
    CurveReplication,
    CurveSnapshotSchedule,
    CustomResource,
)
from curve_kube.objects.meta import SELECTED_NODE, KubeObject, LabelSelector, Record, find_condition
from curve_kube.objects.pods import Pod
from curve_kube.objects.scheduling import CORDON, find_untolerated, format_taint
from curve_kube.objects.snapshots import VolumeSnapshot, VolumeSnapshotClass
from curve_kube.objects.storage import (
    CSIDriver,
    CsiSource,
    PersistentVolume,
    PersistentVolumeClaim,
    StorageClass,
    VolumeAttachment,
)
from curve_kube.quantities import parse_quantity
from curve_operator import names, own_pods
from curve_operator.schedule_coverage import Candidate, OptOuts, assign_schedules, is_default_schedule
from curve_storage.diagnosis import kube
from curve_storage.diagnosis.samples import Target
from curve_storage.system.network import join_address

_FIELDS: dict[type[KubeObject], str] = {
    PersistentVolumeClaim: "claims",
    PersistentVolume: "claims",
    Pod: "pods",
    Node: "nodes",
    Namespace: "namespaces",
    Event: "events",
    LimitRange: "limit_ranges",
    StorageClass: "classes",
    CSIDriver: "drivers",
    VolumeAttachment: "attachments",
    VolumeSnapshot: "snapshots",
    VolumeSnapshotClass: "snapshot_classes",
    CurveCluster: "conditions",
    CurveFilesystem: "conditions",
    CurveReplication: "conditions",
    CurveSnapshotSchedule: "schedules",
}
"""The field of `kube.Kubernetes` that is unknown without each kind."""
KINDS = tuple(_FIELDS)
"""The kinds that a diagnosis needs."""

APPLICATIONS = (names.APPLICATION, names.STORE_APPLICATION, "curve-csi", "curve-operator")
_UNSCRAPED = ("", "etcd", "controller", "node", "snapshot-controller")
"""The components whose metrics no diagnosis uses."""

# Kubernetes lets a tenant store sizes, times and event texts that are too large to format.
_MAX_BYTES = 2**63 - 1
_MAX_SECONDS = 2**37
_MAX_EVENT_LENGTH = 4096


class _ScheduleSpec(Record, frozen=True):
    """The fields of a schedule's spec that a diagnosis shows. Unlike the operator's model, this rejects no value."""

    schedule: str = ""
    time_zone: str = "UTC"
    selector: LabelSelector | None = None
    volume_snapshot_class_name: str = ""
    suspend: bool = False


class _ScheduleStatus(Record, frozen=True):
    """The same for a schedule's status."""

    phase: str = ""
    message: str = ""
    last_schedule_time: str | None = None
    next_schedule_time: str | None = None


class _DiskStatus(Record, frozen=True):
    """The name of a disk in a cluster's status. `id` is 0 until its daemon has registered."""

    id: int = 0
    path: str = ""


class _ClusterStatus(Record, frozen=True):
    """The disks in a cluster's status."""

    disks: tuple[_DiskStatus, ...] = ()
    metaservers: tuple[_DiskStatus, ...] = ()


def convert(
    objects: Iterable[KubeObject], namespace: str, failures: Mapping[str, str] | None = None
) -> kube.Kubernetes:
    """Convert the Kubernetes objects that concern one Curve cluster to the compact records that a diagnosis uses.

    Args:
        objects: The objects of `KINDS`.
        failures: The reason for each kind that could not be listed, by the name of the kind.
    """
    failures = failures or {}
    objects = list(objects)
    classes = [_storage_class(each) for each in _of_kind(objects, StorageClass)]
    claims = _select_claims(objects, classes, namespace)
    claim_keys = {(claim.namespace, claim.name) for claim in claims}
    volume_names = {claim.persistent_volume for claim in claims}

    unfinished = [pod for pod in _of_kind(objects, Pod) if not pod.has_ended]
    nodes = {each.name: each for each in _of_kind(objects, Node)}
    pods = [_with_required_node(_pod(each, namespace), each, nodes) for each in unfinished]
    driver_pods = None if "Pod" in failures else unfinished
    attachments = [_attachment(each) for each in _of_kind(objects, VolumeAttachment)]

    snapshot_classes = {each.name: _snapshot_class(each) for each in _of_kind(objects, VolumeSnapshotClass)}
    snapshots = [_snapshot(each, snapshot_classes) for each in _of_kind(objects, VolumeSnapshot)]
    _add_schedules(claims, objects, snapshot_classes)

    records = kube.Kubernetes(
        claims=claims,
        classes=classes,
        drivers=[_driver(each.name, driver_pods, namespace) for each in _of_kind(objects, CSIDriver)],
        attachments=[each for each in attachments if each.persistent_volume in volume_names],
        pods=[pod for pod in pods if pod.component or any((pod.namespace, name) in claim_keys for name in pod.claims)],
        nodes=[_node(each) for each in _of_kind(objects, Node)],
        conditions=_conditions(objects, namespace),
        snapshots=[each for each in snapshots if (each.namespace, each.claim) in claim_keys],
        snapshot_classes=list(snapshot_classes.values()),
        devices=_devices(objects, namespace),
        limit_ranges=find_limit_ranges(_of_kind(objects, LimitRange), namespace),
        unknown={
            field: failures[kind.resource.kind] for kind, field in _FIELDS.items() if kind.resource.kind in failures
        },
    )
    subjects = list_subjects(records)
    events = [_event(each) for each in _of_kind(objects, Event) if _is_in_subjects_namespace(each)]
    events.sort(key=lambda event: event.time)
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


def find_targets(pods: Iterable[Pod], namespace: str) -> list[Target]:
    """Return the metrics addresses of the running storage daemons, volume hosts and operators, named by pod."""
    targets = []
    for pod in pods:
        component = component_of(pod, namespace)
        if component in _UNSCRAPED or pod.status.phase != "Running" or not pod.status.pod_ip:
            continue
        for container in pod.spec.containers:
            for port in container.ports:
                if port.name == "http":
                    address = join_address(pod.status.pod_ip, port.container_port)
                    targets.append(Target(name=pod.name, component=component, node=pod.spec.node_name, address=address))
    return targets


def component_of(pod: Pod, namespace: str) -> str:
    """Return the part of Curve that a pod runs, or "" if it is not one of Curve's pods in `namespace`."""
    labels = pod.metadata.labels
    application = labels.get(names.LABEL_NAME, "")
    if not own_pods.is_own(pod, namespace) or application not in APPLICATIONS:
        return ""
    return labels.get(names.LABEL_COMPONENT) or application.removeprefix("curve-")


def find_limit_ranges(items: Iterable[LimitRange], namespace: str) -> list[kube.LimitRange]:
    """Return the LimitRanges that limit the CPU or the memory of the pods in `namespace`."""
    found = []
    for item in items:
        # A container without a limit gets the default, or else the maximum. A maximum for pods rejects it instead.
        limits = {
            f"{resource} {quantity}"
            for each in item.spec.limits or ()
            for resource, quantity in (each.max | each.default).items()
            if resource in ("cpu", "memory")
        }
        if limits and item.namespace == namespace:
            found.append(kube.LimitRange(name=item.name, limits=sorted(limits)))
    return found


def find_problem(pod: Pod) -> str:
    """Return why a pod is not scheduled or why one of its containers is waiting, or ""."""
    scheduled = find_condition(pod.status.conditions, "PodScheduled")
    containers = (*pod.status.init_container_statuses, *pod.status.container_statuses)
    waiting = next((each.state.waiting for each in containers if each.state.waiting), None)
    cause = scheduled if scheduled is not None and scheduled.status == "False" else waiting
    return ": ".join(filter(None, (cause.reason, cause.message))) if cause else ""


def _select_claims(
    objects: Sequence[KubeObject], classes: Sequence[kube.StorageClass], namespace: str
) -> list[kube.Claim]:
    """Return the claims of this cluster's drivers, and the unbound ones whose class or Curve driver is missing."""
    pods = _of_kind(objects, Pod)
    own_drivers = _drivers_served_from(pods, {namespace})
    # Only administrators can create a CurveCluster, so the pods in its namespace are not a tenant's forgery.
    cluster_namespaces = {namespace, *(each.namespace for each in _of_kind(objects, CurveCluster))}
    drivers_of_any_cluster = _drivers_served_from(pods, cluster_namespaces)
    provisioners = {each.name: each.provisioner for each in classes}
    volumes = {each.name: each for each in _of_kind(objects, PersistentVolume)}
    opt_outs = _find_opt_outs(objects)
    claims = []
    for item in _of_kind(objects, PersistentVolumeClaim):
        named = volumes.get(item.spec.volume_name)
        # Anyone can name a volume in a claim. Only the volume's own reference proves that it belongs to the claim.
        reference = named.spec.claim_ref if named else None
        volume = named if reference is not None and reference.uid == item.uid else None
        claim = _claim(item, volume)
        claim.opt_out = opt_outs.explain(item)
        # A migration takes the volume away from its claim on purpose, which must not be reported as a loss.
        claim.migrating = claim.phase != "Pending" and not volume and _is_migrating(item, named, namespace)
        # None means that the claim is unbound and its StorageClass does not exist.
        driver = claim.driver if volume else provisioners.get(claim.storage_class)
        # A Curve driver that no pod serves is included, because its absence is what a diagnosis must report.
        if driver is None or driver in own_drivers or ("curve" in driver and driver not in drivers_of_any_cluster):
            claims.append(claim)
    return claims


def _find_opt_outs(objects: Sequence[KubeObject]) -> OptOuts:
    opt_outs = OptOuts()
    for namespace in _of_kind(objects, Namespace):
        opt_outs.add_namespace(namespace)
    for replication in _of_kind(objects, CurveReplication):
        opt_outs.add_replication(replication)
    return opt_outs


def _drivers_served_from(pods: Sequence[Pod], namespaces: Iterable[str]) -> set[str]:
    """Return the names of the CSI drivers that Curve's pods in these namespaces serve."""
    curve_pods = (pod for namespace in namespaces for pod in pods if component_of(pod, namespace))
    return {name for pod in curve_pods for name in _drivers_of(pod)}


def _is_migrating(claim: PersistentVolumeClaim, volume: PersistentVolume | None, namespace: str) -> bool:
    """Return whether a claim's volume is the source of a migration, or the claim is a temporary one of a migration."""
    if claim.namespace == namespace and claim.metadata.labels.get(names.MIGRATION_KEY):
        return True
    return volume is not None and bool(volume.metadata.annotations.get(names.MIGRATION_KEY))


def _drivers_of(pod: Pod) -> list[str]:
    arguments = (each for container in pod.spec.containers for each in container.args)
    return [each.partition("=")[2] for each in arguments if each.startswith(("--driver-name=", "--fs-driver-name="))]


def _driver(name: str, pods: Sequence[Pod] | None, namespace: str) -> kube.Driver:
    """Describe a CSI driver. `pods` is None if they could not be listed."""
    if pods is None:
        return kube.Driver(name=name)
    ready = [pod for pod in pods if component_of(pod, namespace) and pod.is_ready and name in _drivers_of(pod)]
    return kube.Driver(
        name=name,
        ready_controllers=sum(component_of(pod, namespace) == "controller" for pod in ready),
        nodes=[pod.spec.node_name for pod in ready if component_of(pod, namespace) == "node"],
    )


def _claim(item: PersistentVolumeClaim, volume: PersistentVolume | None) -> kube.Claim:
    csi = volume.spec.csi if volume and volume.spec.csi else CsiSource()
    # The handle of a shared volume is [CLUSTER]/FILESYSTEM[/DIRECTORY], and that of a block volume has no slash.
    filesystem, _, directory = csi.volume_handle.partition("/")[2].partition("/")
    return kube.Claim(
        namespace=item.namespace,
        name=item.name,
        phase=item.status.phase or "Pending",
        storage_class=item.spec.storage_class_name or "",
        size=parse_bytes(item.status.capacity.storage or item.spec.resources.requests.storage),
        access_modes=list(item.spec.access_modes),
        persistent_volume=volume.name if volume else "",
        driver=csi.driver,
        path=f"{filesystem}/{directory}" if filesystem else csi.volume_attributes.get("path", ""),
        selected_node=item.metadata.annotations.get(SELECTED_NODE, ""),
        created=_seconds(item.metadata.creation_timestamp),
        deleting=item.is_deleting,
        volume_mode=item.spec.volume_mode,
        attributes_class=item.spec.volume_attributes_class_name,
    )


def _storage_class(item: StorageClass) -> kube.StorageClass:
    return kube.StorageClass(
        name=item.name,
        provisioner=item.provisioner,
        waits_for_consumer=item.waits_for_consumer,
        # A diagnosis needs no other parameters, and those of other drivers may contain passwords.
        parameters={key: value for key, value in item.parameters.items() if key in ("filesystem", "pool")},
    )


def _attachment(item: VolumeAttachment) -> kube.Attachment:
    return kube.Attachment(
        persistent_volume=item.spec.source.persistent_volume_name,
        node=item.spec.node_name,
        attached=item.status.attached,
        error=item.status.attach_error.message or item.status.detach_error.message,
    )


def _pod(item: Pod, namespace: str) -> kube.Pod:
    return kube.Pod(
        namespace=item.namespace,
        name=item.name,
        node=item.spec.node_name,
        phase=item.status.phase or "Pending",
        ready=item.is_ready,
        claims=item.claim_names,
        component=component_of(item, namespace),
        problem=find_problem(item),
        restarts=sum(each.restart_count for each in item.status.container_statuses),
        created=_seconds(item.metadata.creation_timestamp),
    )


def _with_required_node(record: kube.Pod, item: Pod, nodes: Mapping[str, Node]) -> kube.Pod:
    """Add the node for which one of Curve's pods is waiting, and the taint or cordon that keeps it away."""
    affinity = item.spec.affinity.node_affinity.required
    if record.component and not record.node and affinity and (node := nodes.get(affinity.only_node)):
        record.required_node = node.name
        taints = [CORDON, *node.spec.taints] if node.spec.unschedulable else node.spec.taints
        # Kubernetes taints every node that is not ready, which is then the cause.
        if node.is_ready and (taint := find_untolerated(taints, item.spec.tolerations)):
            record.taint = format_taint(taint)
    return record


def _node(item: Node) -> kube.Node:
    return kube.Node(
        name=item.name,
        ready=item.is_ready,
        unschedulable=item.spec.unschedulable,
        kernel=item.status.node_info.kernel_version,
    )


def _is_in_subjects_namespace(event: Event) -> bool:
    """Return False for an event that a tenant may have forged about an object in another namespace."""
    return event.involved_object.namespace in ("", event.namespace)


def _event(item: Event) -> kube.Event:
    subject = item.involved_object
    latest = item.series.last_observed_time or item.last_timestamp or item.event_time
    return kube.Event(
        kind=subject.kind,
        namespace=subject.namespace,
        name=subject.name,
        reason=item.reason[:_MAX_EVENT_LENGTH],
        message=item.message[:_MAX_EVENT_LENGTH],
        warning=item.type == "Warning",
        time=_seconds(latest or item.metadata.creation_timestamp),
    )


def _conditions(objects: Sequence[KubeObject], namespace: str) -> list[kube.Condition]:
    """Return the conditions of Curve's resources in the cluster's namespace, and those of all schedules."""
    owners: list[CustomResource] = []
    for kind in (CurveCluster, CurveFilesystem, CurveReplication):
        owners += [each for each in _of_kind(objects, kind) if each.namespace == namespace]
    unattended = [found for owner in owners if (found := _find_unattended(owner))]
    owners += _of_kind(objects, CurveSnapshotSchedule)
    return unattended + [
        kube.Condition(
            kind=owner.resource.kind,
            namespace=owner.namespace,
            name=owner.name,
            type=condition.type,
            status=condition.status,
            reason=condition.reason,
            message=condition.message,
            since=_seconds(condition.last_transition_time),
        )
        for owner in owners
        for condition in owner.conditions
    ]


def _devices(objects: Sequence[KubeObject], namespace: str) -> dict[int, str]:
    """Return the device, directory or PVC of each disk by its ID."""
    clusters = [each for each in _of_kind(objects, CurveCluster) if each.namespace == namespace]
    # The disks of several clusters would have the same IDs.
    if len(clusters) != 1:
        return {}
    status = msgspec.convert(clusters[0].status, _ClusterStatus)
    return {disk.id: disk.path for disk in (*status.disks, *status.metaservers) if disk.id}


def _find_unattended(owner: CustomResource) -> kube.Condition | None:
    """Return the condition `Reconciling` for a resource that waits for an operator, which would normally set it."""
    if owner.is_deleting and owner.status.get("phase") != "Deleting":
        since = owner.metadata.deletion_timestamp
        message = "no operator has begun to delete it. Install or repair the operator, and uninstall it last"
    elif not owner.conditions:
        since = owner.metadata.creation_timestamp
        message = str(owner.status.get("message", ""))
    else:
        return None
    return kube.Condition(
        kind=owner.resource.kind,
        namespace=owner.namespace,
        name=owner.name,
        type="Reconciling",
        status="True",
        reason="NoOperator",
        message=message,
        since=_seconds(since),
    )


def _snapshot_class(item: VolumeSnapshotClass) -> kube.SnapshotClass:
    return kube.SnapshotClass(
        name=item.name,
        driver=item.driver,
        kind=kube.BACKUP if item.parameters.get("type") == "backup" else kube.SNAPSHOT,
        companion=item.metadata.annotations.get(names.ANNOTATION_COMPANION, ""),
        is_retained=item.deletion_policy == "Retain",
    )


def _add_schedules(
    claims: Sequence[kube.Claim], objects: Sequence[KubeObject], classes: Mapping[str, kube.SnapshotClass]
) -> None:
    """Record in each claim the snapshot schedules that select it."""
    labels = {(each.namespace, each.name): each.metadata.labels for each in _of_kind(objects, PersistentVolumeClaim)}
    labeled: dict[str, list[tuple[kube.Claim, Mapping[str, str]]]] = defaultdict(list)
    for claim in claims:
        labeled[claim.namespace].append((claim, labels[claim.namespace, claim.name]))
    candidates: dict[str, list[Candidate]] = defaultdict(list)
    for each in _of_kind(objects, CurveSnapshotSchedule):
        candidates[each.namespace].append(_schedule(each, classes))
    for namespace, found in candidates.items():
        assign_schedules(labeled[namespace], found)


def _schedule(item: CurveSnapshotSchedule, classes: Mapping[str, kube.SnapshotClass]) -> Candidate:
    spec = msgspec.convert(item.spec, _ScheduleSpec)
    status = msgspec.convert(item.status, _ScheduleStatus)
    own = classes.get(spec.volume_snapshot_class_name)
    schedule = kube.Schedule(
        name=item.name,
        kind=own.kind if own else "",
        cron=spec.schedule,
        time_zone=spec.time_zone,
        suspended=spec.suspend,
        last_run=_seconds(status.last_schedule_time),
        next_run=_seconds(status.next_schedule_time),
        error=status.message[:_MAX_EVENT_LENGTH] if status.phase == "Failing" else "",
    )
    # A schedule covers the driver of its class, and that of the companion class which this one may name.
    drivers = [own.driver, classes.get(own.companion, own).driver] if own else None
    return Candidate(schedule, spec.selector or LabelSelector(), drivers, is_default_schedule(item))


def _snapshot(item: VolumeSnapshot, classes: Mapping[str, kube.SnapshotClass]) -> kube.VolumeSnapshot:
    class_name = item.spec.volume_snapshot_class_name
    if not class_name:
        # The members of a group snapshot have no class, and neither has a snapshot that waits for the default one.
        kind = kube.SNAPSHOT
    elif class_name in classes:
        kind = classes[class_name].kind
    else:
        kind = ""
    return kube.VolumeSnapshot(
        namespace=item.namespace,
        name=item.name,
        claim=item.spec.source.persistent_volume_claim_name,
        ready=item.status.ready_to_use,
        kind=kind,
        taken=_seconds(item.status.creation_time),
        size=parse_bytes(item.status.restore_size),
        created=_seconds(item.metadata.creation_timestamp),
        error=item.status.error.message if item.status.error else "",
        uid=item.uid,
    )


def _of_kind[K: KubeObject](objects: Iterable[KubeObject], kind: type[K]) -> list[K]:
    """Return the objects of one kind."""
    return [each for each in objects if isinstance(each, kind)]


def _seconds(timestamp: str | None) -> float:
    """Return a Unix time, or 0 if the timestamp is absent or out of range."""
    try:
        seconds = datetime.fromisoformat(timestamp or "").timestamp()
    except ValueError:
        return 0.0
    return seconds if 0 <= seconds <= _MAX_SECONDS else 0.0


def parse_bytes(quantity: str | int | None) -> int:
    """Convert a quantity in a Kubernetes object to a number. A missing one is 0."""
    return int(min(parse_quantity(quantity or 0), Decimal(_MAX_BYTES)))
