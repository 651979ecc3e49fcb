"""With a real Prometheus, each injected fault raises its alert, and a rolling upgrade raises none."""

import time
from collections.abc import Iterator
from contextlib import AbstractContextManager
from pathlib import Path

import pytest

from curve_storage.playground.layout import kind_of
from curve_storage.playground.processes import terminate
from tests.integration.observability import faults
from tests.integration.observability.prometheus import SPEED, Prometheus, running_prometheus
from tests.integration.observability.site import CLAIM_OPTIONS, Site, block_load, file_load
from tests.support.alert_rules import RULES, sped_up

pytestmark = [
    pytest.mark.etcd,
    pytest.mark.root,
    pytest.mark.timeout(900),
    pytest.mark.slow,
]
RESTART_SECONDS = 120
"""The time within which a restarted daemon must be healthy in production, so that no alert fires."""


@pytest.fixture(scope="module")
def load(site: Site) -> Iterator[None]:
    with (
        site.attached("/alerts", *CLAIM_OPTIONS) as device,
        site.made_on_s3("alerts") as mounted,
        block_load(device),
        file_load(mounted.one, mounted.other),
    ):
        yield


@pytest.fixture
def prometheus(site: Site, load: None, tmp_path: Path) -> Iterator[Prometheus]:
    with running_prometheus(tmp_path, site.metrics_addresses()) as running:
        yield running


def firing(alert: str, **labels: object) -> str:
    """Return the selector of a firing alert with these labels."""
    wanted = {"alertname": alert, "alertstate": "firing", **labels}
    return "ALERTS{" + ",".join(f'{name}="{value}"' for name, value in wanted.items()) + "}"


def check_alerts(prometheus: Prometheus, fault: AbstractContextManager[None], *alerts: str) -> None:
    """Check that the alerts fire during a fault, and neither before nor after it."""
    prometheus.wait_for(quiet := f"absent({' or '.join(alerts)})")
    with fault:
        for alert in alerts:
            prometheus.wait_for(alert)
        print("firing:", sorted({each["alertname"] for each in prometheus.query('ALERTS{alertstate="firing"}')}))
    prometheus.wait_for(quiet)


def test_rolling_upgrade_raises_no_alert(site: Site, prometheus: Prometheus) -> None:
    """Replace each daemon and data process in turn, and then evaluate the rules on what Prometheus has recorded.

    A busy machine restarts daemons slowly, so no fixed speed of the rules is both strict and reliable. The speed is
    therefore chosen afterwards, such that the slowest restart corresponds to `RESTART_SECONDS`.
    """
    start = time.time()
    slowest = 0.0
    for name in site.metrics_addresses():
        disk = site.disk_id(name) if kind_of(name) == "chunkserver" else None
        began = time.monotonic()
        terminate([site.playground.identity(name)], timeout=30)
        # A pod takes longer to replace than a process, so do not let the restart go unnoticed.
        prometheus.wait_for(f'curve_disk_up{{disk="{disk}"}} == 0' if disk else f'up{{pod="{name}"}} == 0')
        site.heal()
        prometheus.wait_for(f'up{{pod="{name}"}} == 1')
        slowest = max(slowest, time.monotonic() - began)
    for kind in ("volume", "fs"):
        began = time.monotonic()
        site.curve(kind, "upgrade")
        slowest = max(slowest, time.monotonic() - began)
    end = time.time()

    speed = RESTART_SECONDS / slowest
    print(f"the longest restart took {slowest:.1f} s of {end - start:.0f} s; the rules run at {speed:.1f} times")
    rules = {name: sped_up(rule, speed) for name, rule in RULES.items()}
    assert [name for name, rule in rules.items() if prometheus.replay(rule, start, end)] == []
    # Rules that did not wait would have failed this test.
    for name in ("CurveDiskOffline", "CurveMetricsAbsent"):
        assert prometheus.replay({**rules[name], "for": "0s"}, start, end)


def test_dead_disk_raises_its_alerts(site: Site, prometheus: Prometheus) -> None:
    offline = firing("CurveDiskOffline", disk=site.disk_id("chunkserver3"), node="playground")
    check_alerts(prometheus, faults.dead_disk(site, "chunkserver3"), firing("CurveDiskFailing"), offline)


def test_slow_disk_raises_its_alert(site: Site, prometheus: Prometheus) -> None:
    check_alerts(prometheus, faults.slow_disk(site, "chunkserver2", 500), firing("CurveDiskSlow", pod="chunkserver2"))


def test_lost_quorum_raises_its_alerts(site: Site, prometheus: Prometheus) -> None:
    start = time.time()
    stalled = firing("CurveVolumeStalled", namespace="shop", persistentvolumeclaim="data")
    fault = faults.killed(site, "chunkserver1", "chunkserver2")
    check_alerts(prometheus, fault, firing("CurveDataUnavailable"), stalled)
    # The test of upgrades relies on `replay` to find what Prometheus finds.
    assert prometheus.replay(sped_up(RULES["CurveDataUnavailable"], SPEED), start, time.time())


def test_lost_etcd_raises_its_alerts(site: Site, prometheus: Prometheus) -> None:
    check_alerts(prometheus, faults.killed(site, "etcd"), firing("CurveEtcdQuorumLost"), firing("CurveNoMdsLeader"))


def test_unreachable_object_store_raises_its_alert(site: Site, prometheus: Prometheus) -> None:
    alert = firing("CurveObjectStoreUnavailable", filesystem="alerts")
    check_alerts(prometheus, faults.unreachable_object_store(site), alert)


def test_full_pool_raises_its_alert(site: Site, prometheus: Prometheus) -> None:
    check_alerts(prometheus, faults.full_pool(site), firing("CurvePoolFull"))


def test_stale_backup_raises_its_alert_until_the_next_backup(site: Site, tmp_path: Path) -> None:
    stale = firing("CurveBackupStale", path="/stale", persistentvolumeclaim="data")
    site.curve("volume", "create", "/stale", "--size", "1Gi", *CLAIM_OPTIONS)
    try:
        for name in ("monday", "tuesday"):
            site.curve("backup", "create", "/stale", "--name", name)
        # A day passes in 30 seconds.
        with running_prometheus(tmp_path, site.metrics_addresses(), speed=2880) as prometheus:
            prometheus.wait_for(stale)
            site.curve("backup", "create", "/stale", "--name", "friday")
            prometheus.wait_for(f'curve_backups{{path="/stale"}} == 3 unless on () {stale}')
    finally:
        site.delete_volume("/stale")
