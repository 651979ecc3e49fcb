"""Tests for the reporting of `spec.backup` in the status."""

from dataclasses import replace
from types import SimpleNamespace
from typing import Any

import pytest

from curve_operator.clients import backups
from curve_operator.clients.mds import fetch_mds_view
from curve_operator.controllers.cluster.plan import make_plan
from curve_operator.controllers.cluster.status import build_status
from curve_operator.model.observed import NO_BACKUP_VIEW, BackupView
from curve_storage.errors import Unavailable
from curve_storage.proto import backups_pb2, mds_pb2

NOON = "2026-01-01T12:00:00Z"


def report(world: Any, view: BackupView) -> tuple[tuple[str, str, str], str]:
    """Return the health, the status of BackedUp and the time of the last backup, and that condition's message."""
    observed = replace(world.observed(), backups=view)
    status = build_status(world.settings, observed, *make_plan(world.settings, observed, world.now), world.now)
    world.resource["status"] = status.model_dump(mode="json", by_alias=True)
    condition = next(each for each in status.conditions if each.type == "BackedUp")
    return (status.health, condition.status, status.last_backup), condition.message


def test_healthy_cluster_without_a_target_says_so(world: Any) -> None:
    world.settle()
    state, message = report(world, NO_BACKUP_VIEW)
    assert state == ("Healthy", "False", "") and "spec.backup" in message


def test_status_follows_the_service_and_remembers_the_last_backup(world: Any) -> None:
    world.resource["spec"] |= {"backup": {"s3": {"bucket": "b"}}, "encryption": {"secretName": "keys"}}
    world.settle()
    assert report(world, BackupView())[0] == ("Healthy", "Unknown", "")
    assert report(world, BackupView(last=NOON))[0] == ("Healthy", "True", NOON)
    state, message = report(world, BackupView(last=NOON, error="the quota is exceeded"))
    assert state == ("Degraded", "False", NOON) and "the quota is exceeded" in message
    assert report(world, NO_BACKUP_VIEW)[0] == ("Healthy", "Unknown", NOON)


def test_backup_in_the_previous_bucket_does_not_make_the_condition_true(world: Any) -> None:
    world.resource["spec"] |= {"backup": {"s3": {"bucket": "old"}}, "encryption": {"secretName": "keys"}}
    world.settle()
    world.resource["spec"]["backup"] = {"s3": {"bucket": "new"}}
    for _ in range(2):
        assert report(world, BackupView(last=NOON))[0][1] == "Unknown"
        world.step()
    world.settle()
    assert report(world, BackupView(last=NOON))[0][1] == "True"


async def test_reply_of_the_service_becomes_the_view(monkeypatch: pytest.MonkeyPatch) -> None:
    failure = backups_pb2.Error(code="unavailable", what="full")
    replies = [backups_pb2.BackupStatus(metadata_ms=1767268800500, metadata_error=failure), backups_pb2.BackupStatus()]

    async def get_status(_: Any) -> Any:
        if not replies:
            raise Unavailable("down")
        return replies.pop(0)

    monkeypatch.setattr(
        backups, "BackupClient", lambda *_, **__: SimpleNamespace(rpc=SimpleNamespace(GetStatus=get_status))
    )
    cluster = SimpleNamespace(mds=None, config=SimpleNamespace(tls=None))
    views = [await backups.fetch_backup_view(cluster) for _ in range(3)]
    assert views == [BackupView(last=NOON, error="full"), BackupView(), BackupView(unknown="down")]


@pytest.mark.parametrize("code", ["metadata_restoring", "metadata_outdated"])
async def test_chunkserver_list_from_restored_backup_is_not_trusted(code: str) -> None:
    async def servers(*_: Any, **__: Any) -> Any:
        return mds_pb2.ListChunkServersReply(chunkservers=[mds_pb2.ChunkServer(id=3, address="10.0.0.1:8200")])

    async def status(*_: Any, **__: Any) -> Any:
        return mds_pb2.StatusReply(cluster_id="c", reasons=[mds_pb2.Reason(code=code, message="of a backup")])

    mds = SimpleNamespace(topology=SimpleNamespace(ListChunkServers=servers), admin=SimpleNamespace(GetStatus=status))
    view = await fetch_mds_view(mds)
    assert not view.known and view.error == "of a backup"
