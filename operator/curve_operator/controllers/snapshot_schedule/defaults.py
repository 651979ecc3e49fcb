"""Give a default schedule to each namespace with PVCs that nothing else backs up.

A *default schedule* is a CurveSnapshotSchedule that the operator creates for a cluster with a backup target. Its spec
comes from the cluster's `spec.backup.defaultSchedule`. It has no selector, because each round works out which PVCs it
covers: those that have not opted out, and that no other schedule backs up.

An annotation of a VolumeSnapshotClass names the cluster whose default schedules use that class. Another annotation
names its *companion*, the class for Curve's other CSI driver. The drivers of the two classes tell which PVCs belong to
the cluster.

The result depends only on objects that every installation of the operator can read, so several of them agree.
"""

import hashlib
from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import datetime, timedelta

import msgspec

from curve_kube import selectors
from curve_kube.client import KubeClient
from curve_kube.objects.core import Namespace
from curve_kube.objects.custom import CurveCluster, CurveReplication, CurveSnapshotSchedule
from curve_kube.objects.decoding import from_manifest
from curve_kube.objects.meta import LabelSelector
from curve_kube.objects.snapshots import VolumeSnapshot, VolumeSnapshotClass
from curve_kube.objects.storage import PersistentVolumeClaim
from curve_operator import names
from curve_operator.api.backup import DefaultSchedule
from curve_operator.api.snapshot_schedule import ScheduleSpec
from curve_operator.controllers.snapshot_schedule.holds import NONE, Holds, IsStale, find_holds
from curve_operator.controllers.snapshot_schedule.kube_objects import (
    BoundVolume,
    ListedSchedule,
    summarize_schedule,
)
from curve_operator.controllers.snapshot_schedule.observed import LABEL_SCHEDULE
from curve_operator.controllers.snapshot_schedule.retention import timestamp
from curve_operator.metrics import CLAIMS_NEEDING_BACKUP, OPTED_OUT_CLAIMS
from curve_operator.schedule_coverage import Candidate, OptOuts, assign_schedules
from curve_storage.diagnosis.kube import BACKUP, Claim, Schedule

_MAX_NAME_LENGTH = 63
_MAX_TIME_WITHOUT_SUCCESS = timedelta(days=2)
"""How long a tenant's schedule may fail, or wait for its first run, before the default one backs up its PVCs."""


@dataclass(frozen=True)
class Cluster:
    """A Curve cluster and its default schedules.

    Attributes:
        name: The NAMESPACE/NAME of the CurveCluster.
        schedule_name: The name that its default schedule has in each namespace.
        spec: The spec of those schedules, or None if it has no backup target or has disabled them.
    """

    name: str
    schedule_name: str
    spec: ScheduleSpec | None


@dataclass(frozen=True)
class Clusters:
    """The cluster of each CSI driver, and the drivers that a schedule covers with each backup class.

    A *backup class* is a VolumeSnapshotClass with `type: backup`. `holds` is not used in this module. It says for each
    driver why its scheduled snapshots must not expire now, for example because a rescue has not been accepted yet.
    """

    by_driver: dict[str, Cluster] = field(default_factory=dict)
    backup_drivers: dict[str, list[str]] = field(default_factory=dict)
    holds: Holds = NONE


@dataclass(frozen=True)
class Defaults:
    """The default schedules that should exist.

    Attributes:
        specs: The spec for each name of a default schedule.
        volumes: The PersistentVolumes that each must back up, by its namespace and name.
    """

    specs: dict[str, ScheduleSpec] = field(default_factory=dict)
    volumes: dict[tuple[str, str], set[str]] = field(default_factory=dict)


async def read_clusters(kube: KubeClient, is_stale: IsStale | None) -> Clusters:
    """Return the clusters that a backup class names in its annotation.

    `is_stale` tells whether a cluster's status may be too old to show a rescue. It affects only `Clusters.holds`.
    """
    # The lists are strict, because the default schedules of a cluster that is missing from the result are deleted.
    listed = [each async for each in kube.list(CurveCluster, strict=True, missing_ok=True)]
    targets = {f"{each.namespace}/{each.name}": each.spec.get("backup") for each in listed}
    classes = {each.name: each async for each in kube.list(VolumeSnapshotClass, strict=True, missing_ok=True)}
    result = Clusters(holds=find_holds(listed, classes, is_stale))
    for name, item in sorted(classes.items()):
        if item.parameters.get("type") != "backup":
            continue
        companion = classes.get(item.metadata.annotations.get(names.ANNOTATION_COMPANION, ""), item)
        result.backup_drivers[name] = [item.driver, companion.driver]
        cluster = item.metadata.annotations.get(names.ANNOTATION_DEFAULT_FOR, "")
        if cluster in targets:
            found = Cluster(cluster, _name_schedule(name), _build_spec(targets[cluster], name))
            for driver in result.backup_drivers[name]:
                result.by_driver.setdefault(driver, found)
    return result


def _name_schedule(class_name: str) -> str:
    name = f"{class_name}-default"
    return name if len(name) <= _MAX_NAME_LENGTH else f"{hashlib.sha256(name.encode()).hexdigest()[:10]}-default"


def _build_spec(backup: Mapping[str, object] | None, class_name: str) -> ScheduleSpec | None:
    """Return the spec of the default schedules for a cluster's `spec.backup`, or None if it has none."""
    if not backup:
        return None
    settings = DefaultSchedule.model_validate(backup.get("defaultSchedule") or {})
    if not settings.enabled:
        return None
    return ScheduleSpec(volume_snapshot_class_name=class_name, **settings.model_dump(exclude={"enabled"}))


async def find_defaults(
    kube: KubeClient,
    clusters: Clusters,
    schedules: Sequence[ListedSchedule],
    volumes: Mapping[str, BoundVolume],
    now: datetime,
) -> Defaults:
    """Find the PVCs that the default schedules must back up, and publish in metrics which PVCs need backups."""
    own = _find_own_schedules(clusters, (each for each in schedules if not _has_stalled(each.resource, now)))
    claims = await _list_claims(kube, clusters, volumes, own) if clusters.by_driver else {}
    result = Defaults({each.schedule_name: each.spec for each in clusters.by_driver.values() if each.spec})
    CLAIMS_NEEDING_BACKUP.clear()
    OPTED_OUT_CLAIMS.clear()
    for namespace, labeled in claims.items():
        # This fills `claim.schedules` with a tenant's schedule that selects the PVC, if there is one.
        assign_schedules(labeled, own.get(namespace, ()))
        for claim, _ in labeled:
            cluster = clusters.by_driver[claim.driver]
            labels = (cluster.name, namespace, claim.name, claim.persistent_volume)
            if claim.opt_out and not claim.schedules:
                OPTED_OUT_CLAIMS.labels(*labels).set(1)
                continue
            CLAIMS_NEEDING_BACKUP.labels(*labels).set(claim.created)
            if cluster.spec and not claim.schedules:
                result.volumes.setdefault((namespace, cluster.schedule_name), set()).add(claim.persistent_volume)
    return result


def _has_stalled(schedule: CurveSnapshotSchedule, now: datetime) -> bool:
    """Return whether a schedule has long been failing or waiting for its first run.

    If it counted as backing up its PVCs, their default backups would expire and leave them without any.
    """
    status = schedule.status
    is_waiting = status.get("phase") == "Active" and not status.get("lastScheduleTime")
    since: str = status.get("lastSuccessfulTime") or schedule.metadata.creation_timestamp
    return (is_waiting or status.get("phase") == "Failing") and since < timestamp(now - _MAX_TIME_WITHOUT_SUCCESS)


def _find_own_schedules(clusters: Clusters, schedules: Iterable[ListedSchedule]) -> dict[str, list[Candidate]]:
    """Return the tenants' schedules that make backups, by namespace."""
    found: dict[str, list[Candidate]] = defaultdict(list)
    for each in schedules:
        resource = each.resource
        drivers = clusters.backup_drivers.get(resource.spec.get("volumeSnapshotClassName", ""))
        # An oversized schedule was listed without its selector, so the PVCs that it selects are unknown.
        if drivers and not (each.is_default or each.is_oversized or resource.spec.get("suspend")):
            selector = msgspec.convert(resource.spec.get("selector") or {}, LabelSelector)
            found[resource.namespace].append(Candidate(Schedule(name=resource.name, kind=BACKUP), selector, drivers))
    return found


async def _list_claims(
    kube: KubeClient, clusters: Clusters, volumes: Mapping[str, BoundVolume], own: Mapping[str, Sequence[Candidate]]
) -> dict[str, list[tuple[Claim, Mapping[str, str]]]]:
    """Return the clusters' bound PVCs by namespace, each with the labels that the schedules in `own` look at."""
    opt_outs = OptOuts()
    terminating = set()
    async for namespace in kube.list(Namespace, only_metadata=True):
        opt_outs.add_namespace(namespace)
        if namespace.is_deleting:
            terminating.add(namespace.name)
    async for replication in kube.list(CurveReplication, missing_ok=True):
        opt_outs.add_replication(replication)
    label_keys = {name: _list_label_keys(candidates) for name, candidates in own.items()}
    found: dict[str, list[tuple[Claim, Mapping[str, str]]]] = defaultdict(list)
    # This list is not strict, or one tenant's PVC could stop the backups of all.
    async for item in kube.list(PersistentVolumeClaim):
        volume = volumes.get(item.spec.volume_name)
        is_in_use = item.status.phase == "Bound" and not item.is_deleting and item.namespace not in terminating
        if item.decode_error or not (is_in_use and volume and volume.driver in clusters.by_driver):
            continue
        claim = Claim(
            namespace=item.namespace,
            name=item.name,
            persistent_volume=volume.name,
            driver=volume.driver,
            created=datetime.fromisoformat(item.metadata.creation_timestamp).timestamp(),
            opt_out=opt_outs.explain(item),
        )
        # A tenant can make the labels large, so only those that matter are kept.
        keys = label_keys.get(item.namespace, ())
        found[item.namespace].append((claim, {key: text for key, text in item.metadata.labels.items() if key in keys}))
    return found


def _list_label_keys(candidates: Iterable[Candidate]) -> Collection[str]:
    keys: set[str] = set()
    for each in candidates:
        keys.update(each.selector.match_labels, (expression.key for expression in each.selector.match_expressions))
    return keys


async def create_schedule(kube: KubeClient, namespace: str, name: str, spec: ScheduleSpec) -> ListedSchedule:
    """Create a default schedule. It has none of the labels and annotations by which GitOps tools claim an object."""
    labels = {names.LABEL_DEFAULT_SCHEDULE: name, names.LABEL_MANAGED_BY: names.FIELD_MANAGER}
    manifest = {
        "apiVersion": names.API,
        "kind": names.SCHEDULE_KIND,
        "metadata": {"name": name, "namespace": namespace, "labels": labels},
        "spec": spec.model_dump(by_alias=True, exclude_none=True),
    }
    return summarize_schedule(from_manifest(CurveSnapshotSchedule, await kube.create(CurveSnapshotSchedule, manifest)))


async def delete_unfinished_backups(kube: KubeClient, namespace: str, name: str) -> None:
    """Delete the VolumeSnapshots of a default schedule that are not ready, which keep their PVCs from being deleted."""
    selector = selectors.match_labels({LABEL_SCHEDULE: name})
    listed = kube.list(VolumeSnapshot, namespace, labels=selector)
    for unfinished in [each.name async for each in listed if not (each.decode_error or each.status.ready_to_use)]:
        await kube.delete(VolumeSnapshot, unfinished, namespace)


async def enforce_spec(kube: KubeClient, schedule: ListedSchedule, spec: ScheduleSpec) -> ListedSchedule:
    """Return a default schedule with this spec, which replaces an older one or a tenant's changes."""
    resource = schedule.resource
    if not schedule.is_oversized and ScheduleSpec.model_validate(resource.spec) == spec:
        return schedule
    change = {"spec": spec.model_dump(by_alias=True)}
    patched = await kube.patch(CurveSnapshotSchedule, resource.name, resource.namespace, change)
    return summarize_schedule(from_manifest(CurveSnapshotSchedule, patched))
