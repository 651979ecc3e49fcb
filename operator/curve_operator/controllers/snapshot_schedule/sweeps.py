"""Periodically expire the snapshots that a schedule has created but none manages any more.

A snapshot consists of a VolumeSnapshot in a tenant's namespace, and a cluster-wide VolumeSnapshotContent (a *content*),
which stands for the data. With the policy Retain, a content outlives its VolumeSnapshot. A *sweep* is one pass over all
contents. `abandoned` decides which to annotate and which to delete, and this module reads and writes.

Depending on its class, that data is a snapshot in the cluster or a *backup* in the backup target. Deleting a content
with the policy Delete deletes the data too.

A snapshot is *abandoned* if its PVC is gone and no schedule manages it, or if its VolumeSnapshot was deleted and has
left the content. While a class has a *hold*, none of its ready snapshots expires, because they may be the last copy of
writes that a rescue of the cluster has lost. `is_stale` tells whether a cluster's status may be too old to show a
rescue, which causes a hold too.

A schedule's `keepDeletedDays` says how long its abandoned snapshots are kept. The schedule and the sweep both copy it
into an annotation of each content, so that it still applies after the schedule has been deleted.
"""

import asyncio
import random
import sys
from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime
from functools import partial

from curve_kube.client import KubeClient
from curve_kube.objects.custom import CurveCluster
from curve_kube.objects.snapshots import VolumeSnapshot, VolumeSnapshotClass, VolumeSnapshotContent
from curve_operator.api.snapshot_schedule import ScheduleSpec
from curve_operator.controllers.snapshot_schedule import abandoned, contents
from curve_operator.controllers.snapshot_schedule.holds import Holds, IsStale, find_holds
from curve_operator.controllers.snapshot_schedule.kube_objects import (
    attempt_all,
    get_classes,
    list_bound_volumes,
    list_schedules,
    parse_class,
    patch_content,
)
from curve_operator.controllers.snapshot_schedule.observed import LABEL_SCHEDULE, SnapshotClass
from curve_operator.metrics import EXPIRED_SNAPSHOTS
from curve_storage.aio.repeat import repeat
from curve_storage.clock import Clock
from curve_storage.errors import InvalidArgument, NotFound
from curve_storage.telemetry import logs

SWEEP_SECONDS = 300.0
_BEING_DELETED = "snapshot.storage.kubernetes.io/volumesnapshot-being-deleted"
"""The sidecar deletes a content only if it has this annotation, which is missing if finalizers were removed by hand."""

log = logs.get("curve_operator.snapshot_schedule")

Specs = Mapping[tuple[str, str], ScheduleSpec]
"""The spec of each schedule, by namespace and name."""


async def keep_sweeping(kube: KubeClient, clock: Clock, is_stale: IsStale) -> None:
    """Periodically expire the snapshots that a schedule has created but none manages any more, until cancelled."""
    await repeat(
        "abandoned snapshots",
        lambda: sweep(kube, datetime.fromtimestamp(clock.wall(), UTC), is_stale),
        interval=SWEEP_SECONDS,
        restart_helps=True,
        log=log,
        failure="failed to expire abandoned snapshots; retrying",
    )


async def sweep(kube: KubeClient, now: datetime, is_stale: IsStale | None = None) -> None:
    """Find the snapshots that no schedule manages any more, count their age, and delete those that have expired.

    This also deletes the data of backups whose VolumeSnapshot a schedule has deleted. Raises the first error.
    """
    try:
        # The name of the schedule, or "", by the UID of each existing VolumeSnapshot.
        schedule_names = {
            item.uid: sys.intern(item.metadata.labels.get(LABEL_SCHEDULE, ""))
            async for item in kube.list(VolumeSnapshot)
        }
    # The VolumeSnapshot CRDs are not installed.
    except NotFound:
        return
    keep_days = _get_keep_days(await _list_specs(kube))
    # The CSI IDs of the PersistentVolumes that still have a PVC.
    bound = {each.handle for each in (await list_bound_volumes(kube)).values()}
    observed = abandoned.Observed(schedule_names=schedule_names, keep_days=keep_days, bound=bound)
    selection = await _select_contents(kube, observed)
    # Listing the contents can take long. If keepDeletedDays was raised meanwhile, the old value would overwrite the new
    # one in the annotations, so read the specs again.
    specs = await _list_specs(kube)
    selection.observed = replace(observed, keep_days=_get_keep_days(specs))
    classes = await _read_classes(kube, selection.class_names, await _read_holds(kube, is_stale))
    planned = await asyncio.to_thread(abandoned.plan_sweep, selection, classes.rules, classes.find_managed(specs), now)
    changes = [partial(patch_content, kube, name, annotations=each) for name, each in planned.annotate.items()]
    # `each.uid` is the UID of the content's VolumeSnapshot, so the test tells whether that still exists.
    changes += [partial(_expire_abandoned, kube, each, each.uid in schedule_names) for each in planned.expired]
    if failure := await attempt_all(changes):
        raise failure


async def _select_contents(kube: KubeClient, observed: abandoned.Observed) -> abandoned.Selection:
    """List the contents, and select those that may be abandoned or have outdated annotations."""
    # To bound its memory, the selection keeps a random sample if there are too many. Later sweeps get the others.
    selection = abandoned.Selection(observed, random.Random())
    # A strict list fails on an object that cannot be decoded, instead of skipping it. Two contents can stand for the
    # same backup, as when one was created to restore it. A skipped one might thus need a backup that would be deleted.
    async for content in kube.list(VolumeSnapshotContent, strict=True):
        selection.add(content)
    return selection


@dataclass
class _Classes:
    """The valid VolumeSnapshotClasses of the scheduled snapshots, by name.

    Attributes:
        rules: What each class says about expiry.
        with_companion: The name of each class together with that of its *companion*, which a schedule of this class
            uses for the PVCs of Curve's other CSI driver.
    """

    rules: dict[str, SnapshotClass] = field(default_factory=dict)
    with_companion: dict[str, list[str]] = field(default_factory=dict)

    def find_managed(self, specs: Specs) -> abandoned.Managed:
        """Return the classes whose snapshots each schedule expires itself, so that the sweep must skip them.

        None makes the sweep skip all snapshots of a schedule, because it is suspended or its class is unknown.
        """
        return {
            key: None if spec.suspend else self.with_companion.get(spec.volume_snapshot_class_name)
            for key, spec in specs.items()
        }


async def _read_holds(kube: KubeClient, is_stale: IsStale | None) -> Holds:
    classes = {each.name: each async for each in kube.list(VolumeSnapshotClass, strict=True)}
    clusters = [each async for each in kube.list(CurveCluster, strict=True, missing_ok=True)]
    return find_holds(clusters, classes, is_stale)


async def _read_classes(kube: KubeClient, class_names: Iterable[str], holds: Holds) -> _Classes:
    result = _Classes()
    for name in class_names:
        # A class that is missing or invalid is left out, so its snapshots are kept.
        with suppress(NotFound, InvalidArgument):
            classes = await get_classes(kube, name)
            result.rules[name] = parse_class(classes.found[name], holds)
            result.with_companion[name] = list(classes.found)
            if classes.missing_companion:
                result.with_companion[name].append(classes.missing_companion)
    return result


def _get_keep_days(specs: Specs) -> dict[tuple[str, str], int]:
    return {key: spec.keep_deleted_days for key, spec in specs.items()}


async def _list_specs(kube: KubeClient) -> Specs:
    resources = (each.resource for each in await list_schedules(kube))
    return {(each.namespace, each.name): ScheduleSpec.model_validate(each.spec) for each in resources}


async def _expire_abandoned(kube: KubeClient, content: contents.Content, has_snapshot: bool) -> None:
    """Delete the VolumeSnapshot. If that is gone and has left its content, delete the content and its data."""
    # A long sweep may have listed it many minutes ago. An administrator may have exempted it from expiry since, in
    # which case `parse_content` returns None. Or it has completed, and must no longer be deleted as a failed backup.
    item = await kube.get(VolumeSnapshotContent, content.name)
    if item is None or (current := contents.parse_content(item)) is None or current.ready != content.ready:
        return
    if has_snapshot:
        await kube.delete(VolumeSnapshot, content.snapshot, content.namespace)
        EXPIRED_SNAPSHOTS.inc()
    else:
        change = {"metadata": {"annotations": {_BEING_DELETED: "yes"}}, "spec": {"deletionPolicy": "Delete"}}
        await kube.patch(VolumeSnapshotContent, content.name, "", change, version=item.metadata.resource_version)
        await kube.delete(VolumeSnapshotContent, content.name)
    log.info("deleted an expired snapshot", snapshot=f"{content.namespace}/{content.snapshot}", content=content.name)
