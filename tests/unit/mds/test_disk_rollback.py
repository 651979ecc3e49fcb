"""Tests that a disk that was rolled back, for example to a VM snapshot, cannot rejoin the cluster."""

from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from curve_storage.errors import FailedPrecondition
from curve_storage.mds.view.builder import READWRITE
from curve_storage.proto import mds_pb2
from curve_storage.replica_server.disk.metadata_version import MetadataVersionFile

Cluster = Any
HOUR = 3_600_000
DAY = 24 * HOUR


async def at(cluster: Cluster, now_ms: int, kept_ms: int) -> None:
    """Set the cluster time to `now_ms` and the first disk's persisted timestamp to `kept_ms`."""
    cluster.clock.ahead += now_ms / 1000 - cluster.clock.wall()
    disk = cluster.disks[0]
    disk.state = replace(disk.state, kept_ms=kept_ms)


async def test_rolled_back_disk_is_rejected(pooled: Cluster) -> None:
    disk = pooled.disks[0]
    await at(pooled, 10 * DAY, 10 * DAY)
    await disk.beat()
    # The disk's timestamp is persisted, so a new MDS leader detects the rollback too.
    await pooled.lead()
    await at(pooled, 10 * DAY, 9 * DAY)
    with pytest.raises(FailedPrecondition, match=r"rolled back by 24\.0 hours"):
        await disk.register()
    # A heartbeat must not clear the rejection.
    await disk.beat()
    with pytest.raises(FailedPrecondition, match="lost acknowledged writes"):
        await disk.register()
    # An administrator can accept the disk as a last resort.
    await pooled.term.admin_states.set_state(disk.id, READWRITE)
    await disk.register()


async def test_intact_disk_can_rejoin_after_any_downtime(pooled: Cluster) -> None:
    disk = pooled.disks[0]
    for now, kept in ((DAY, DAY), (DAY + HOUR, DAY + HOUR), (90 * DAY, DAY + HOUR), (91 * DAY, 0)):
        await at(pooled, now, kept)
        await disk.register()
        await disk.beat()


@pytest.mark.parametrize("days", [(3, 1, 4), (3, 1, 3), (3, 900, 4), (3, 900, 4, 0, 5)])
async def test_clock_errors_neither_trigger_nor_hide_rollback_detection(
    days: tuple[int, ...], pooled: Cluster, tmp_path: Path
) -> None:
    """`days` is the cluster time at each chunkserver start. 0 means that the timestamp file is corrupt."""
    disk = pooled.disks[0]
    file = tmp_path / "metadata.json"
    with ThreadPoolExecutor(1) as io:
        for day in days:
            if not day:
                file.write_bytes(b"rotten")
                continue
            mark = MetadataVersionFile(file, io)
            await at(pooled, day * DAY, mark.kept_ms)
            await disk.register()
            await mark.store(mds_pb2.MetadataMark(term=1), day * DAY)
            await at(pooled, day * DAY, mark.kept_ms)
            await disk.beat()
    await disk.register()
    await at(pooled, days[-1] * DAY, mark.kept_ms - 2 * HOUR)
    with pytest.raises(FailedPrecondition, match="was rolled back by"):
        await disk.register()
