"""Keep a new cluster from starting on an earlier cluster's data until the user has chosen to adopt or to erase it.

Before the first daemon is created, a *survey* Job on each node looks at the cluster's disks and at the data directory.
It erases the data of the clusters that `spec.earlierData.erase` names, and reports the rest in its termination message.
A cluster that has or had daemons is never surveyed, so the choice has no effect on it. This module performs no I/O.

To *adopt* an earlier cluster, which `spec.earlierData.adopt` names by its ID, is to continue it with all its volumes
and files. `layout` is the desired placement of the daemons, and `observed.claims` has the PVCs on which daemons keep
their data. A message that holds up the cluster is worded to follow "waiting for".
"""

import json
import re
from collections.abc import Mapping
from dataclasses import replace
from datetime import datetime, timedelta

import msgspec

from curve_kube.objects.meta import Manifest, is_true
from curve_kube.objects.workloads import Job
from curve_operator import names
from curve_operator.components import COMPONENTS, chunkserver, etcd
from curve_operator.controllers.cluster.deletion import disk_job
from curve_operator.disk_setup.main import TERMINATION_LOG
from curve_operator.disk_setup.report import CLUSTER_ID, ETCD_PREFIX, Report
from curve_operator.model.actions import Apply, ConditionUpdate, Delete, Plan
from curve_operator.model.earlier_data import NodeSurvey
from curve_operator.model.observed import ObservedCluster, parse_time, pod_failure
from curve_operator.model.placement import ClusterLayout
from curve_operator.model.settings import ClusterSettings
from curve_storage.untrusted import printable

CONDITION = "EarlierData"
REPEAT_AFTER = timedelta(minutes=1)
"""The age at which a survey that holds up the cluster is repeated, because someone may have repaired its node."""
_DIRECTORY_ROOT = "/disks"
_DATA_ROOT = "/data-dir"

_Place = tuple[str, str]
"""A node and a path on it."""


def read_surveys(settings: ClusterSettings, observed: ObservedCluster) -> dict[str, NodeSurvey] | None:
    """Return the results of the survey Jobs by their names, or None if the cluster is past its survey."""
    if observed.ever_ran:
        return None
    return {job.name: _read_survey(job, observed) for job in _list_jobs(settings, observed)}


def _list_jobs(settings: ClusterSettings, observed: ObservedCluster) -> list[Job]:
    return [job for job in observed.objects.of_kind(Job) if job.name.startswith(f"{settings.name}-survey-")]


def _read_survey(job: Job, observed: ObservedCluster) -> NodeSurvey:
    created = job.metadata.creation_timestamp
    # The pod of a repeated survey's previous Job may still exist.
    pods = [pod for pod in observed.pods_of(job.name) if pod.metadata.creation_timestamp >= created]
    for pod in pods:
        for ended in filter(None, (each.state.terminated for each in pod.status.container_statuses)):
            if ended.exit_code == 0:
                # The time is not taken from the node, whose clock may be wrong.
                return replace(_parse_report(ended.message), as_of=parse_time(created))
    failure = printable(next(filter(None, map(pod_failure, pods)), ""))
    if any(is_true(job.status.conditions, each) for each in ("Complete", "Failed")):
        error = failure or f"the Job {job.name} has ended without a report: see its events"
        return NodeSurvey(error=error, as_of=parse_time(created))
    return NodeSurvey(error=failure)


def _parse_report(message: str) -> NodeSurvey:
    """Parse a termination message, which is only as trustworthy as its node."""
    try:
        report = msgspec.json.decode(message, type=Report)
    except msgspec.MsgspecError, UnicodeError:
        return NodeSurvey(error="the report is missing or malformed")
    if not all(re.fullmatch(CLUSTER_ID, each) for each in (*report.found, *report.erased)):
        return NodeSurvey(error="the report has an invalid cluster ID")
    found = {cluster: [printable(path) for path in paths] for cluster, paths in report.found.items()}
    return NodeSurvey(found, report.erased, printable("; ".join(report.errors)))


def plan_survey(
    settings: ClusterSettings, observed: ObservedCluster, layout: ClusterLayout, now: datetime, plan: Plan
) -> bool:
    """Plan the survey Jobs and the condition EarlierData, and return whether the cluster's daemons may be created."""
    jobs = {} if observed.surveys is None else survey_jobs(settings, layout)
    job_names = {node: str(job["metadata"]["name"]) for node, job in jobs.items()}
    for job in _list_jobs(settings, observed):
        if job.name not in job_names.values():
            plan.add(Delete(Job, job.name, "its search for the data of earlier clusters is no longer needed"))
    if observed.surveys is None:
        return True
    # Without Jobs, the cluster stores nothing on its nodes, and it adopts an earlier one by finding that one's PVCs.
    # It may start unless it is to adopt and there are none, which `_decide` reports.
    if not jobs and (observed.claims or not settings.earlier_data.adopt):
        return True

    surveys: dict[str, NodeSurvey] = {}
    for node, name in job_names.items():
        if node in observed.compromised_nodes(settings.credentials):
            surveys[node] = NodeSurvey(error="the node is compromised")
            continue
        if name not in observed.surveys:
            plan.add(Apply(jobs[node], f"{node} may hold the data of an earlier cluster"))
        surveys[node] = observed.surveys.get(name, NodeSurvey())
        if surveys[node].is_pending and not _is_ready(observed, node):
            surveys[node] = NodeSurvey(error="the node is not ready")

    condition: ConditionUpdate | None
    if pending := [node for node, survey in surveys.items() if survey.is_pending]:
        condition = _describe_progress(settings, observed, pending)
    else:
        condition = _decide(settings, observed, layout, surveys)
    if condition is not None:
        plan.conditions.append(condition)
    # The condition names a problem, so False lets the daemons start. True and Unknown hold them back.
    if condition is None or condition.ok is False:
        return True
    # The cluster is held up. Delete the old Jobs whose result may change, so that a later reconcile repeats them.
    plan.wait_for(condition.message)
    for node, survey in surveys.items():
        # The disk with the data to adopt may be mounted later, on any node.
        may_change = survey.found or survey.error or settings.earlier_data.adopt
        if not pending and may_change and survey.as_of and now - survey.as_of > REPEAT_AFTER:
            plan.add(Delete(Job, job_names[node], f"the data on {node} is to be examined again"))
    return False


def _is_ready(observed: ObservedCluster, node: str) -> bool:
    return node in observed.nodes_by_name and observed.nodes_by_name[node].ready


def _describe_progress(settings: ClusterSettings, observed: ObservedCluster, pending: list[str]) -> ConditionUpdate:
    """Return the condition for the time in which Jobs are running. A repeated survey keeps the previous one."""
    for each in observed.status.conditions:
        is_current = each.type == CONDITION and each.observed_generation == settings.generation
        if is_current and each.status != "False" and each.reason != "Checking":
            return ConditionUpdate(CONDITION, True if each.status == "True" else None, each.reason, each.message)
    task = "look for and erase" if settings.earlier_data.erase else "look for"
    message = f"the Jobs {settings.name}-survey-* to {task} the data of earlier clusters on {names.abbreviate(pending)}"
    return ConditionUpdate(CONDITION, None, "Checking", message)


def _decide(
    settings: ClusterSettings, observed: ObservedCluster, layout: ClusterLayout, surveys: Mapping[str, NodeSurvey]
) -> ConditionUpdate | None:
    """Return the condition that follows from the surveys. The daemons may start if it is False, or if there is none."""
    choice = settings.earlier_data
    found: dict[str, list[_Place]] = {}
    for node, survey in surveys.items():
        for cluster, paths in survey.found.items():
            found.setdefault(cluster, []).extend((node, path) for path in paths)
    used = {place for component in COMPONENTS for place in component.host_paths(settings, layout)}

    if choice.adopt in found:
        # Errors do not matter here. A cluster survives the loss of a node or disk, and rejects those of other clusters.
        return _decide_adoption(settings, layout, found, used)
    # Data that is to be erased needs no choice. It is still found only if erasing has failed, which is reported below.
    if undecided := {cluster: places for cluster, places in found.items() if cluster not in choice.erase}:
        options = [f"to `erase: [{', '.join(sorted({*found, *choice.erase}))}]`, which destroys that data"]
        # Data whose cluster ID cannot be read has a substitute ID, `unknown-HASH`. It is not offered for adoption.
        if identified := [each for each in sorted(undecided) if not each.startswith("unknown-")]:
            options.insert(0, f"to `adopt: {' or '.join(identified)}`, which needs the same disks in spec")
        message = (
            f"a choice about an earlier cluster's data. Set spec.earlierData (cluster.spec.earlierData in the Helm "
            f"values) {', or '.join(options)}. {_describe_data(undecided, used)}"
        )
        return ConditionUpdate(CONDITION, True, "Found", message)
    if errors := [f"{node}: {survey.error}" for node, survey in surveys.items() if survey.error]:
        message = (
            f"the check for the data of earlier clusters to succeed ({names.abbreviate(errors, 3)}). "
            "Repair that node or disk, or remove it from spec"
        )
        return ConditionUpdate(CONDITION, None, "CheckFailed", message)
    if choice.adopt:
        searched = f"on {names.abbreviate(list(surveys))}" if surveys else "on any node or PersistentVolumeClaim"
        message = (
            f"the data of cluster {choice.adopt}, which spec.earlierData.adopt names. None was found {searched}. "
            "Mount its disks, or correct the nodes and paths in spec. To start without that data, remove "
            "spec.earlierData.adopt (cluster.spec.earlierData.adopt in the Helm values)"
        )
        return ConditionUpdate(CONDITION, True, "NothingToAdopt", message)
    # The metadata on an etcd member's PVC would revive the cluster whose disks have just been erased.
    if choice.erase and observed.claims:
        message = (
            f"the PersistentVolumeClaims of an earlier cluster to be deleted, because spec.earlierData.erase applies "
            f"only to the nodes: {names.abbreviate(observed.claims)}. To keep them instead, remove that field"
        )
        return ConditionUpdate(CONDITION, True, "ClaimsRemain", message)
    if erased := sorted({cluster for survey in surveys.values() for cluster in survey.erased}):
        return ConditionUpdate(CONDITION, False, "Erased", f"the data of cluster {', '.join(erased)} has been erased")
    return None


def _decide_adoption(
    settings: ClusterSettings, layout: ClusterLayout, found: Mapping[str, list[_Place]], used: set[_Place]
) -> ConditionUpdate:
    """Return the condition of a cluster that is to adopt data that has been found. It is True if that cannot work."""
    adopted = settings.earlier_data.adopt
    # `started` has the places on which the new daemons will start. `used` has the directories of the initial etcd
    # members, but those do not start if an annotation names other members to adopt.
    started = {place for place in used if not (settings.etcd.adopted_members and _is_etcd(place))}
    # Data without a readable ID may be the adopted cluster's, which then repairs or rejects it.
    others = {
        cluster: places
        for cluster, places in found.items()
        if cluster != adopted and not cluster.startswith("unknown-") and started.intersection(places)
    }
    if others:
        message = (
            f"a choice about other data that is in the way of cluster {adopted}. Move it away, or destroy it by adding "
            f"{', '.join(sorted(others))} to spec.earlierData.erase. {_describe_data(others, used)}"
        )
        return ConditionUpdate(CONDITION, True, "Found", message)
    disks = set(chunkserver.host_paths(settings, layout))
    if disks and disks.isdisjoint(found[adopted]):
        message = (
            f"the disks of cluster {adopted}, because none in spec.storage has its data. Mount them, or correct the "
            f"paths. If they are lost, replace `adopt` with `erase: [{adopted}]` in spec.earlierData to start an empty "
            f"cluster. {_describe_data({adopted: found[adopted]}, used)}"
        )
        return ConditionUpdate(CONDITION, True, "DisksMissing", message)
    return ConditionUpdate(CONDITION, False, "Adopted", f"the data of cluster {adopted} is being adopted")


def _is_etcd(place: _Place) -> bool:
    return place[1].rpartition("/")[2].startswith(ETCD_PREFIX)


def _describe_data(found: Mapping[str, list[_Place]], used: set[_Place]) -> str:
    """Return a sentence for each cluster, which names its paths and their nodes."""
    sentences = []
    for cluster, places in sorted(found.items()):
        nodes_by_path: dict[str, list[str]] = {}
        for node, path in sorted(places):
            remark = "" if (node, path) in used or _is_etcd((node, path)) else " (not in spec)"
            nodes_by_path.setdefault(path + remark, []).append(node)
        listed = [f"{path} on {names.abbreviate(nodes)}" for path, nodes in sorted(nodes_by_path.items())]
        more = f"; and {len(listed) - 12} more paths" if len(listed) > 12 else ""
        sentences.append(f"Cluster {cluster} has data in {'; '.join(listed[:12])}{more}")
    return ". ".join(sentences)


def survey_jobs(settings: ClusterSettings, layout: ClusterLayout) -> dict[str, Manifest]:
    """Return the survey Job of each node on which the cluster would store data."""
    # The disks of each node. A node that has only an etcd member has none, and its Job searches the data directory.
    paths: dict[str, list[str]] = {}
    if not settings.etcd.external and settings.etcd.claim is None:
        paths = {node: [] for node, _ in etcd.host_paths(settings, layout)}
    paths |= {node: [] for _, node in settings.etcd.adopted_members if node}
    for slot in (*layout.slots, *layout.metaservers):
        if slot.node:
            paths.setdefault(slot.node, []).append(slot.disk.path)
    return {node: _survey_job(settings, node, paths[node]) for node in sorted(paths)}


def _survey_job(settings: ClusterSettings, node: str, paths: list[str]) -> Manifest:
    devices = [path for path in paths if path.startswith("/dev/")]
    directories = [path for path in paths if path not in devices]
    command = [
        "curve-operator",
        "survey",
        f"--name={settings.namespace}/{settings.name}",
        f"--report={TERMINATION_LOG}",
        f"--data-root={_DATA_ROOT}",
        f"--data-dir={settings.data_dir}",
        f"--directory-root={_DIRECTORY_ROOT}",
        *(f"--directory={path}" for path in directories),
        *(f"--device={path}" for path in devices),
        *(f"--erase={cluster}" for cluster in settings.earlier_data.erase),
    ]
    mounts = {_DATA_ROOT + settings.data_dir: settings.data_dir} | {
        _DIRECTORY_ROOT + path: path for path in directories
    }
    # A Job cannot change, so everything that determines it goes into its name.
    content = json.dumps([settings.uid, node, command, settings.image, settings.pull_policy, settings.pull_secrets])
    name = f"{settings.name}-survey-{names.short_hash(content, 10)}"
    return disk_job(settings, node, name, command, mounts, has_devices=bool(devices))
