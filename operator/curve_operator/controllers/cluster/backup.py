"""Plan scheduled metadata backups and report their result.

One CronJob runs `curve metadata backup`. A second CronJob is always suspended. It is the template for a Job that
restores from the same location.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from curve_operator import names
from curve_operator.api.backup import Backup
from curve_operator.controllers.cluster.dependents import of_cluster
from curve_operator.kube.client import Kube
from curve_operator.model.actions import Delete, Finding, Plan
from curve_operator.model.observed import Manifest, Observed, trouble
from curve_operator.model.settings import Settings
from curve_operator.planning import manifests
from curve_operator.planning.rollout import keep

COMPONENT = "backup"
CONDITION = "BackedUp"
FOLDER = "/backups"
_CREDENTIALS = ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY")


def _name(settings: Settings, verb: str) -> str:
    return f"{settings.name}-{verb}"


async def with_claim(kube: Kube, settings: Settings, observed: Observed) -> Observed:
    """Return `observed` with `backup_claim_error` set if the backup PVC is missing or stored in this cluster."""
    name = settings.backup.volume_claim if settings.backup is not None else None
    if not name:
        return observed
    claim = await kube.get("v1", "PersistentVolumeClaim", name, settings.namespace)
    bound = claim["spec"].get("volumeName") if claim is not None else ""
    volume = await kube.get("v1", "PersistentVolume", bound) if bound else None
    why = ""
    if claim is None:
        why = f"PersistentVolumeClaim {name} does not exist: create it, or correct etcd.backup.volumeClaim"
    elif volume is not None and of_cluster(volume, observed.cluster_id):
        why = (
            f"PersistentVolumeClaim {name} is stored in the cluster that it backs up, so the backups would be "
            "unreadable after a failure. Use other storage for etcd.backup"
        )
    return replace(observed, backup_claim=why)


def plan_backups(settings: Settings, observed: Observed, plan: Plan) -> None:
    """Plan the backup and restore CronJobs, or their deletion, and set the BackedUp condition."""
    backup = settings.backup
    if backup is None:
        for name in (_name(settings, "backup"), _name(settings, "restore")):
            if observed.get("CronJob", name) is not None:
                plan.add(Delete("batch/v1", "CronJob", name, "etcd.backup was removed; existing backups are kept"))
        return
    # There is nothing to back up until the pool exists.
    waits = not observed.status.get("poolCreated")
    whose = [f"--cluster={observed.cluster_id}"] if observed.cluster_id and not waits else []
    jobs = [
        _cron_job(settings, backup, "backup", "--keep", str(backup.keep), suspend=waits),
        _cron_job(settings, backup, "restore", *whose, suspend=True),
    ]
    keep(plan, jobs, observed.get)
    plan.findings.append(_finding(settings, observed))


def last_success(settings: Settings, observed: Observed) -> str:
    """Return the time of the last successful backup, or "" if there is none."""
    status = (observed.get("CronJob", _name(settings, "backup")) or {}).get("status") or {}
    return str(status.get("lastSuccessfulTime") or "")


def _finding(settings: Settings, observed: Observed) -> Finding:
    """Return the BackedUp condition, based on the backup PVC and the most recent finished Job."""
    name, last = _name(settings, "backup"), last_success(settings, observed)
    if observed.backup_claim:
        return Finding(CONDITION, False, "BadClaim", observed.backup_claim)
    mine = [job for (kind, _), job in observed.objects.items() if kind == "Job" and _owned(job, name)]
    for job in sorted(mine, key=lambda job: str(job["metadata"].get("creationTimestamp")), reverse=True):
        ends = {c["type"]: c for c in (job.get("status") or {}).get("conditions") or () if c["status"] == "True"}
        if "Complete" in ends:
            break
        if "Failed" in ends and str(ends["Failed"].get("lastTransitionTime") or "") >= last:
            said = (trouble(pod) for pod in observed.pods if _owned(pod, job["metadata"]["name"]))
            why = next(filter(None, said), "") or ends["Failed"].get("message") or "no reason was reported"
            since = f"the last successful backup was at {last}" if last else "there is no earlier backup"
            text = f"the metadata backup failed; {since}. Job {job['metadata']['name']}: {why}"
            return Finding(CONDITION, False, "JobFailed", text)
    if not last:
        return Finding(CONDITION, None, "NoBackupYet", "the first backup has not run yet")
    return Finding(CONDITION, True, "Succeeded", f"the last successful backup was at {last}")


def _owned(item: Manifest, owner: str) -> bool:
    return any(each.get("name") == owner for each in item["metadata"].get("ownerReferences") or ())


def _cron_job(settings: Settings, backup: Backup, verb: str, *more: str, suspend: bool) -> dict[str, Any]:
    place, env = [f"{FOLDER}/"], []
    if (s3 := backup.s3) is not None:
        place = ["/".join(filter(None, (f"s3://{s3.bucket}", (s3.path or "").strip("/")))) + "/"]
        place += [f"--{key}={value}" for key, value in (("endpoint", s3.endpoint), ("region", s3.region)) if value]
        place += [f"--s3-option={key}={value}" for key, value in s3.connection_options().items()]
        if s3.secret_ref is not None:
            secret = s3.secret_ref.name
            env = [{"name": key, "valueFrom": {"secretKeyRef": {"name": secret, "key": key}}} for key in _CREDENTIALS]
    sources: list[dict[str, Any]] = [{"configMap": {"name": settings.client_config}}]
    if settings.tls:
        items = [{"key": key, "path": f"tls/{key}"} for key in ("ca.crt", "tls.crt", "tls.key")]
        sources.append({"secret": {"name": settings.client_secret, "items": items}})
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
        command=["curve", "metadata", verb, *place, *more],
        env=env,
        claim="" if s3 is not None else backup.volume_claim,
        folder=FOLDER,
        sources=sources,
    )
