"""The volume host exports the reports of data processes as metrics, whichever parts of them are present."""

import os
from pathlib import Path

from prometheus_client import CollectorRegistry

from curve_storage.clock import SystemClock
from curve_storage.fs.mount.summary import (
    DirectorySummary,
    DirectReadSummary,
    DirectWriteSummary,
    DiskCacheSummary,
    UnsentSummary,
)
from curve_storage.fuse.statistics import SessionStatistics
from curve_storage.fuse.summary import SessionSummary
from curve_storage.volumehost.config import VolumeHostConfig
from curve_storage.volumehost.fs.mount import FileMount
from curve_storage.volumehost.fs.mount_state import MountState
from curve_storage.volumehost.host import VolumeHost
from curve_storage.volumehost.ipc.client import KeeperClient
from curve_storage.volumehost.ipc.messages import Report
from curve_storage.volumehost.metrics import VolumeCollector
from curve_storage.volumehost.supervisor.process_handle import DataProcess


def scrape_mount(root: Path, report: Report) -> dict[str, float]:
    """Return the sum of each metric's series, on a node with one mount whose data process has sent `report`."""
    config = VolumeHostConfig(root=root, node="node")
    host = VolumeHost(config, SystemClock())
    state = MountState(1, "shared", "/mnt")
    mount = FileMount(config, KeeperClient(config.keeper), SystemClock(), host.mounts.spare, state, lambda _: None)
    mount.process = DataProcess(os.getpid(), root / "control", SystemClock())
    mount.process.report = report
    host.mounts.by_id[state.id] = mount
    registry = CollectorRegistry()
    registry.register(VolumeCollector(host))
    sums: dict[str, float] = {}
    for family in registry.collect():
        for sample in family.samples:
            sums[sample.name] = sums.get(sample.name, 0) + sample.value
    return sums


async def test_report_of_a_mount_becomes_metrics(tmp_path: Path) -> None:
    statistics = SessionStatistics()
    statistics.writes.record(seconds=0.001, size=10)
    report = Report(
        statistics=SessionSummary.of(statistics),
        directories={"data": DirectorySummary.of(statistics)},
        stores={"0": SessionSummary.of(statistics)},
        direct={"0": DirectReadSummary(bytes=20)},
        direct_writes={"0": DirectWriteSummary(bytes=25)},
        cache=DiskCacheSummary(used=30),
        unsent=UnsentSummary(bytes=40),
    )

    metrics = scrape_mount(tmp_path, report)

    assert metrics["curve_fs_request_seconds_count"] == 1
    assert metrics["curve_fs_bytes_total"] == 10
    assert metrics["curve_fs_claim_bytes_total"] == 10
    assert metrics["curve_fs_store_bytes_total"] == 10
    assert metrics["curve_fs_direct_read_bytes_total"] == 20
    assert metrics["curve_fs_direct_write_bytes_total"] == 25
    assert metrics["curve_fs_cache_bytes"] == 30
    assert metrics["curve_fs_unsent_bytes"] == 40


async def test_missing_parts_of_a_report_have_no_series(tmp_path: Path) -> None:
    metrics = scrape_mount(tmp_path, Report())

    assert metrics["curve_fs_inflight_requests"] == 0
    assert not {"curve_fs_request_seconds_count", "curve_fs_cache_bytes", "curve_fs_unsent_bytes"} & metrics.keys()
