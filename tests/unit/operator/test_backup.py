"""Tests for `spec.etcd.backup`: the backup and restore CronJobs and their reporting in the status."""

from __future__ import annotations

from datetime import datetime
from types import SimpleNamespace
from typing import Any

import pytest

from curve_operator.clients.mds import fetch_mds_view
from curve_operator.controllers.cluster import backup, metrics
from curve_storage.cli.backup_store import backup_name, newest_of
from curve_storage.errors import InvalidArgument, NotFound
from curve_storage.proto import mds_pb2
from curve_storage.telemetry.metrics import registry

NOON, ONE, TWO = (f"2026-01-01T{hour}:00:00Z" for hour in (12, 13, 14))


@pytest.fixture
def backed(world: Any) -> Any:
    world.resource["spec"].setdefault("etcd", {})["backup"] = {"volumeClaim": "safe"}
    world.settle()
    world.step()
    return world


def ended(world: Any, name: str, how: str, at: str, owner: str = "demo-backup") -> None:
    world.objects["Job", name] = {
        "kind": "Job",
        "metadata": {"name": name, "creationTimestamp": at, "ownerReferences": [{"kind": "CronJob", "name": owner}]},
        "status": {"conditions": [{"type": how, "status": "True", "lastTransitionTime": at, "message": "too often"}]},
    }


def said(world: Any) -> tuple[str, str, str]:
    world.step()
    status = world.status()
    return status.health, next(c.status for c in status.conditions if c.type == "BackedUp"), status.last_backup


def test_backup_status_reflects_most_recent_job(backed: Any) -> None:
    assert said(backed) == ("Healthy", "Unknown", "")
    job = backed.objects["CronJob", "demo-backup"]
    assert not job["spec"]["suspend"] and backed.objects["CronJob", "demo-restore"]["spec"]["suspend"]
    job["status"] = {"lastSuccessfulTime": NOON}
    ended(backed, "restore", "Failed", ONE, "demo-restore")
    assert said(backed) == ("Healthy", "True", NOON)
    ended(backed, "one", "Failed", ONE)
    assert said(backed) == ("Degraded", "False", NOON) and "too often" in backed.status().message
    ended(backed, "two", "Complete", TWO)
    assert said(backed)[:2] == ("Healthy", "True")


def test_backup_job_stuck_on_lost_node_does_not_block_later_backups(backed: Any) -> None:
    """Kubernetes never finishes such a Job. Replacing it would hide the result of a slow or failing backup."""
    assert backed.objects["CronJob", "demo-backup"]["spec"]["concurrencyPolicy"] == "Allow"


@pytest.mark.parametrize(
    ("handle", "words"), [(None, "does not exist"), ("{}/7", "in the cluster that it backs up"), ("nfs", "")]
)
async def test_unusable_backup_pvc_is_reported(backed: Any, handle: str | None, words: str) -> None:
    observed = backed.observed()

    async def get(api: str, kind: str, name: str, namespace: str = "") -> Any:
        spec = {"volumeName": "pv", "csi": {"volumeHandle": (handle or "").format(observed.cluster_id)}}
        return handle and {"spec": spec}

    why = (await backup.check_backup_claim(SimpleNamespace(get=get), backed.settings, observed)).backup_claim_error
    assert words in why and bool(why) == bool(words)


@pytest.mark.parametrize("code", ["metadata_restoring", "metadata_outdated"])
async def test_chunkserver_list_from_restored_backup_is_not_trusted(code: str) -> None:
    async def servers(*_: Any, **__: Any) -> Any:
        return mds_pb2.ListChunkServersReply(chunkservers=[mds_pb2.ChunkServer(id=3, address="10.0.0.1:8200")])

    async def status(*_: Any, **__: Any) -> Any:
        return mds_pb2.StatusReply(cluster_id="c", reasons=[mds_pb2.Reason(code=code, message="of a backup")])

    mds = SimpleNamespace(topology=SimpleNamespace(ListChunkServers=servers), admin=SimpleNamespace(GetStatus=status))
    view = await fetch_mds_view(mds, want_names=False)
    assert not view.known and view.error == "of a backup"


def test_restore_job_selects_only_backups_of_its_own_cluster(backed: Any) -> None:
    backed.step()
    (container,) = backed.objects["CronJob", "demo-restore"]["spec"]["jobTemplate"]["spec"]["template"]["spec"][
        "containers"
    ]
    assert "--cluster=c-1" in container["command"]
    old, mine, other = (backup_name(cluster, wall) for wall, cluster in enumerate(("c-1", "c-1", "c-2")))
    assert newest_of([other, mine, old], "c-1", "here") == newest_of([mine, old, "notes"], "", "here") == mine
    with pytest.raises(InvalidArgument, match="c-1, c-2"):
        newest_of([mine, other], "", "here")
    with pytest.raises(NotFound):
        newest_of([other], "c-1", "here")


def test_backup_metric_counts_from_configuration_until_first_success(backed: Any) -> None:
    settings, job = backed.settings, backed.objects["CronJob", "demo-backup"]
    job["metadata"]["creationTimestamp"] = NOON
    labels = {"curve_cluster": f"{settings.namespace}/demo"}
    for status, expected in (({}, NOON), ({"lastSuccessfulTime": ONE}, ONE)):
        job["status"] = status
        metrics.record(settings, backed.observed(), "Ready")
        value = registry().get_sample_value("curve_metadata_backup_last_success_timestamp_seconds", labels)
        assert value == datetime.fromisoformat(expected).timestamp()
