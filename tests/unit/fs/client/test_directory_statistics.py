"""Tests for the statistics that a mount keeps for each quota directory."""

import json
from typing import Any

import msgspec

from curve_storage.fs.mount.directory_statistics import IDLE_SECONDS, LABEL_TTL
from curve_storage.fs.protocol.model import ROOT_INO
from curve_storage.fs.protocol.requests.base import RequestHeader
from curve_storage.fs.protocol.requests.quotas import CreateQuotaDirectory, GetQuotaDirectory, SetQuota
from curve_storage.fuse.request import Request
from curve_storage.telemetry import claims
from curve_storage.volumehost.ipc.messages import (
    Report,
)
from curve_storage.volumehost.ipc.packet import MAX_PACKET

ADMIN = RequestHeader(1, 1, 0)


async def write_to_claim(world: Any, mount: Any, directory: bytes, claim: str) -> None:
    world.apply(ADMIN, CreateQuotaDirectory(directory, 0o777, 1, 0, 0))
    world.apply(ADMIN, SetQuota(None, None, directory, claims.labels_for("shop", claim, "pv")))
    await mount.requests._lookup(Request(0, False, 0, 0, 0), ROOT_INO, memoryview(directory))
    ino = world.query(ADMIN, GetQuotaDirectory(directory)).quota_dir.ino
    mount.requests.statistics_for(ino).writes.record(0.001, 10)


async def test_directory_follows_its_claim_and_is_forgotten_when_idle(world: Any) -> None:
    mount = world.mount(1)
    directories = mount.requests.directories
    assert mount.requests.statistics_for(world.node) is None
    for now, claim, size in ((0, "old", 10), (LABEL_TTL + 1, "new", 20)):
        await write_to_claim(world, mount, b"data", claim)
        await directories.refresh(mount.files.metadata, now)
        report = directories.report()["data"]
        assert (report.claim, report.writes.bytes) == (("shop", claim, "pv"), size)
    await directories.refresh(mount.files.metadata, 2 * IDLE_SECONDS)
    assert not directories.report()


async def test_report_fits_in_a_control_message_and_prefers_recent_directories(world: Any) -> None:
    mount = world.mount(1)
    for number in range(250):
        await write_to_claim(world, mount, b"%d" % number, "x" * 253)
        if number >= 248:
            await mount.requests.directories.refresh(mount.files.metadata, number)
    report = mount.requests.directories.report()
    assert "249" in report and len(report) > 110
    assert len(json.dumps(msgspec.to_builtins(Report(directories=report)))) < MAX_PACKET


async def test_changing_a_quota_keeps_the_labels(world: Any) -> None:
    await write_to_claim(world, world.mount(1), b"data", "db")
    world.apply(ADMIN, SetQuota(100, None, b"data"))
    assert claims.claim_of(world.query(ADMIN, GetQuotaDirectory(b"data")).quota_dir.labels) == ("shop", "db", "pv")
