"""Plan scheduled metadata backups and report their result.

One CronJob runs `curve metadata backup`. A second CronJob is always suspended. It is the template for a Job that
restores from the same location.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from curve_operator import names
from curve_operator.api.backup import Backup
from curve_operator.controllers.cluster.dependents import is_in_cluster
from curve_operator.kube.client import KubeClient
from curve_operator.model.actions import Apply, ConditionUpdate, Delete, Plan
from curve_operator.model.observed import Manifest, ObservedCluster, pod_failure
from curve_operator.model.settings import ClusterSettings
from curve_operator.planning import manifests
from curve_operator.planning.rollout import plan_objects

COMPONENT = "backup"
CONDITION = "BackedUp"
MOUNT_PATH = "/backups"
_CREDENTIALS = ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY")


def _name(settings: ClusterSettings, verb: str) -> str:
    return f"{settings.name}-{verb}"


async def check_backup_claim(kube: KubeClient, settings: ClusterSettings, observed: ObservedCluster) -> ObservedCluster:
    """Return `observed` with `backup_claim_error` set if the backup PVC is missing or stored in this cluster."""
    name = settings.backup.volume_claim if settings.backup is not None else None
    if not name:
        return observed
    claim = await kube.get("v1", "PersistentVolumeClaim", name, settings.namespace)
    bound = claim["spec"].get("volumeName") if claim is not None else ""
    volume = await kube.get("v1", "PersistentVolume", bound) if bound else None
    cause = ""
    if claim is None:
        cause = f"PersistentVolumeClaim {name} does not exist: create it, or correct etcd.backup.volumeClaim"
    elif volume is not None and is_in_cluster(volume, observed.cluster_id):
        cause = (
            f"PersistentVolumeClaim {name} is stored in the cluster that it backs up, so the backups would be "
            "unreadable after a failure. Use other storage for etcd.backup"
        )
    return replace(observed, backup_claim_error=cause)


def plan_backups(settings: ClusterSettings, observed: ObservedCluster, plan: Plan) -> None:
    """Plan the backup and restore CronJobs, or their deletion, and set the BackedUp condition."""
    backup = settings.backup
    if backup is None:
        for name in (_name(settings, "backup"), _name(settings, "restore")):
            if observed.get("CronJob", name) is not None:
                plan.add(Delete("batch/v1", "CronJob", name, "etcd.backup was removed; existing backups are kept"))
        return
    # There is nothing to back up until the pool exists.
    suspended = not observed.status.get("poolCreated")
    cluster_option = [f"--cluster={observed.cluster_id}"] if observed.cluster_id and not suspended else []
    jobs = [
        _cron_job(settings, backup, "backup", "--keep", str(backup.keep), suspend=suspended),
        _cron_job(settings, backup, "restore", *cluster_option, suspend=True),
    ]
    plan_objects(plan, jobs, observed.get)
    _plan_requested_backup(settings, observed, jobs[0], plan)
    plan.conditions.append(_backup_condition(settings, observed))


def _plan_requested_backup(
    settings: ClusterSettings, observed: ObservedCluster, cron_job: Manifest, plan: Plan
) -> None:
    """Start one Job for the dashboard's request. The right to create Jobs would let the dashboard run any pod."""
    request = observed.get("ConfigMap", names.backup_request(settings.name))
    live = observed.get("CronJob", cron_job["metadata"]["name"])
    if request is None or live is None:
        return
    name = f"{live['metadata']['name']}-{names.short_hash(request['metadata']['uid'])}"
    if observed.get("Job", name) is not None:
        plan.add(Delete("v1", "ConfigMap", request["metadata"]["name"], "the requested backup has started"))
        return
    # As the Job's controller, the CronJob records its success and eventually deletes it.
    owner = {"apiVersion": "batch/v1", "kind": "CronJob", "controller": True}
    metadata = {
        "name": name,
        "namespace": settings.namespace,
        "labels": names.labels(settings.name, COMPONENT),
        "ownerReferences": [{**owner, "name": live["metadata"]["name"], "uid": live["metadata"]["uid"]}],
    }
    job = {**cron_job["spec"]["jobTemplate"], "apiVersion": "batch/v1", "kind": "Job", "metadata": metadata}
    plan.add(Apply(job, "a backup was requested in the dashboard"))


def last_success(settings: ClusterSettings, observed: ObservedCluster) -> str:
    """Return the time of the last successful backup, or "" if there is none."""
    status = (observed.get("CronJob", _name(settings, "backup")) or {}).get("status") or {}
    return str(status.get("lastSuccessfulTime") or "")


def configured_at(settings: ClusterSettings, observed: ObservedCluster) -> str:
    """Return the time at which the backup CronJob was created, or "" if there is none."""
    metadata = (observed.get("CronJob", _name(settings, "backup")) or {}).get("metadata") or {}
    return str(metadata.get("creationTimestamp") or "")


def _backup_condition(settings: ClusterSettings, observed: ObservedCluster) -> ConditionUpdate:
    """Return the BackedUp condition, based on the backup PVC and the most recent finished Job."""
    name, last = _name(settings, "backup"), last_success(settings, observed)
    if observed.backup_claim_error:
        return ConditionUpdate(CONDITION, False, "BadClaim", observed.backup_claim_error)
    jobs_of_cron_job = [job for (kind, _), job in observed.objects.items() if kind == "Job" and _is_owned_by(job, name)]
    for job in sorted(jobs_of_cron_job, key=lambda job: str(job["metadata"].get("creationTimestamp")), reverse=True):
        ends = {c["type"]: c for c in (job.get("status") or {}).get("conditions") or () if c["status"] == "True"}
        if "Complete" in ends:
            break
        if "Failed" in ends and str(ends["Failed"].get("lastTransitionTime") or "") >= last:
            errors = (pod_failure(pod) for pod in observed.pods if _is_owned_by(pod, job["metadata"]["name"]))
            cause = next(filter(None, errors), "") or ends["Failed"].get("message") or "no reason was reported"
            since = f"the last successful backup was at {last}" if last else "there is no earlier backup"
            text = f"the metadata backup failed; {since}. Job {job['metadata']['name']}: {cause}"
            return ConditionUpdate(CONDITION, False, "JobFailed", text)
    if not last:
        return ConditionUpdate(CONDITION, None, "NoBackupYet", "the first backup has not run yet")
    return ConditionUpdate(CONDITION, True, "Succeeded", f"the last successful backup was at {last}")


def _is_owned_by(item: Manifest, owner: str) -> bool:
    return any(each.get("name") == owner for each in item["metadata"].get("ownerReferences") or ())


def _cron_job(settings: ClusterSettings, backup: Backup, verb: str, *more: str, suspend: bool) -> dict[str, Any]:
    location, env = [f"{MOUNT_PATH}/"], []
    if (s3 := backup.s3) is not None:
        location = ["/".join(filter(None, (f"s3://{s3.bucket}", (s3.path or "").strip("/")))) + "/"]
        location += [f"--{key}={value}" for key, value in (("endpoint", s3.endpoint), ("region", s3.region)) if value]
        location += [f"--s3-option={key}={value}" for key, value in s3.connection_options().items()]
        if s3.secret_ref is not None:
            secret = s3.secret_ref.name
            env = [{"name": key, "valueFrom": {"secretKeyRef": {"name": secret, "key": key}}} for key in _CREDENTIALS]
    return manifests.render(
        settings,
        "backup.yaml.j2",
        name=_name(settings, verb),
        labels=names.labels(settings.name, COMPONENT),
        schedule=backup.schedule,
        suspend=suspend,
        retries=2 if verb == "backup" else 0,
        pods=settings.mds.pods,
        image=settings.image,
        command=["curve", "metadata", verb, *location, *more],
        env=env,
        claim="" if s3 is not None else backup.volume_claim,
        folder=MOUNT_PATH,
        sources=manifests.administrator_sources(settings, settings.client_config),
    )
