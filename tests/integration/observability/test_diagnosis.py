"""`explain` names each injected fault as the first cause, and finds none in a healthy cluster."""

import asyncio
import json
import os
import tarfile
import time
from collections import deque
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from pathlib import Path

import pytest

from curve_storage.cli.commands.diagnose import open_collector
from curve_storage.diagnosis.explain import explain
from curve_storage.diagnosis.findings import derive_findings
from curve_storage.diagnosis.impact import assess_impact
from curve_storage.diagnosis.model import ClusterState
from curve_storage.diagnosis.report import Explanation
from curve_storage.errors import NotFound
from curve_storage.units import KiB
from testkit.docs import documents
from tests.integration.fs.cluster import KEYS, until
from tests.integration.observability import faults, network_faults
from tests.integration.observability.site import LOADED_CHUNKS, Site, block_load, file_load, writing

pytestmark = [pytest.mark.root, pytest.mark.etcd, pytest.mark.timeout(400)]
VOLUME = "/demo"


def collect(site: Site) -> ClusterState:
    async def once() -> ClusterState:
        async with open_collector(site.playground.layout().client_file) as read:
            return await read()

    return asyncio.run(once())


def wait_for_cause(site: Site, code: str, verdict: str | None, name: str = VOLUME) -> Explanation:
    """Sample until the first cause is `code` twice in a row. An empty code waits for I/O without any cause."""
    states = deque([collect(site)], maxlen=8)
    deadline = time.monotonic() + 90
    matches = 0
    found = None
    while matches < 2:
        assert time.monotonic() < deadline, found
        # The volume host refreshes its metrics once a second.
        time.sleep(1)
        states.append(collect(site))
        with suppress(NotFound):
            found = explain(states[-1], name, states[0])
            codes = [cause.code for cause in found.causes]
            print(found.verdict, codes, {layer: round(seconds, 4) for layer, seconds in found.layers.items()})
            is_first = codes[:1] == [code] if code else bool(found.layers) and not codes
            matches = matches + 1 if is_first and verdict in (None, found.verdict) else 0
    assert found is not None
    return found


@pytest.fixture(scope="module")
def idle_device(site: Site) -> Iterator[Path]:
    with site.attached(VOLUME) as path:
        yield path


@pytest.fixture
def device(site: Site, idle_device: Path) -> Iterator[Path]:
    """Put a light load on the volume, and check that `explain` finds no cause before the fault is injected."""
    with block_load(idle_device):
        wait_for_cause(site, "", "healthy")
        yield idle_device


@pytest.mark.slow
def test_throttle(site: Site, device: Path) -> None:
    site.curve("volume", "throttle", VOLUME, "--iops", 2)
    try:
        found = wait_for_cause(site, "throttled", "slow")
    finally:
        site.curve("volume", "throttle", VOLUME, "--iops", 0)
    assert "2 IOPS" in found.causes[0].evidence


@pytest.mark.slow
def test_slow_disk(site: Site, device: Path) -> None:
    with faults.slow_disk(site, "chunkserver2", 400):
        found = wait_for_cause(site, "disk_slow", None)
    assert found.causes[0].subject == f"disk/{site.disk_id('chunkserver2')}"


@pytest.mark.slow
def test_noisy_neighbor(site: Site, device: Path) -> None:
    with site.attached("/neighbor") as other, ExitStack() as writers:
        for chunk in range(24):
            writers.enter_context(writing(other, chunk, 512 * KiB))
        found = wait_for_cause(site, "noisy_neighbor", "slow")
    assert found.causes[0].evidence.startswith("/neighbor runs")


@pytest.mark.slow
def test_partition_between_node_and_chunkservers(site: Site, device: Path) -> None:
    with network_faults.node_partitioned(site):
        assert wait_for_cause(site, "network_partition", "stuck").causes[0].subject == "node/playground"


@pytest.mark.slow
def test_partition_between_chunkservers(site: Site, device: Path) -> None:
    with network_faults.chunkservers_partitioned(site):
        wait_for_cause(site, "network_partition", "stuck")


@pytest.mark.slow
def test_full_pool(site: Site, device: Path) -> None:
    with ExitStack() as writers, faults.full_pool(site):
        for chunk in range(LOADED_CHUNKS, LOADED_CHUNKS + 8):
            writers.enter_context(writing(device, chunk, 4 * KiB))
        wait_for_cause(site, "disk_full", "stuck")


@pytest.mark.slow
def test_dead_disk(site: Site, device: Path) -> None:
    with faults.dead_disk(site, "chunkserver1"):
        found = wait_for_cause(site, "disk_error", "degraded")
    assert found.causes[0].subject == f"disk/{site.disk_id('chunkserver1')}"


@pytest.mark.slow
def test_killed_chunkserver_and_then_the_lost_quorum_that_impact_predicted(site: Site, device: Path) -> None:
    assert assess_impact(collect(site), "node/server2").stopped == []
    with faults.killed(site, "chunkserver1"):
        assert any("chunkserver1" in finding.summary for finding in derive_findings(collect(site)))
        wait_for_cause(site, "chunkserver_unstable", "degraded")
        assert VOLUME in assess_impact(collect(site), "node/server2").stopped
        site.kill("chunkserver2")
        found = wait_for_cause(site, "chunkserver_unstable", "stuck")
        assert "copyset_unavailable" in [each.code for each in found.causes[0].effects]


@pytest.mark.slow
def test_lost_etcd(site: Site, device: Path) -> None:
    with faults.killed(site, "etcd"):
        wait_for_cause(site, "etcd_unavailable", None)
        findings = json.loads(site.curve("doctor", "--seconds", 1, "-o", "json", status=8).stdout)
    assert findings[0]["code"] == "etcd_unavailable" and VOLUME in findings[0]["claims"]


@pytest.mark.slow
def test_unreachable_object_store(site: Site, tmp_path: Path) -> None:
    with site.made_on_s3("remote") as made, file_load(made.one, made.other):
        wait_for_cause(site, "", "healthy", "remote/")
        with faults.unreachable_object_store(site):
            wait_for_cause(site, "object_store_unavailable", "stuck", "remote/")
        site.curve("support-bundle", tmp_path / "bundle", "--seconds", 1)
    with tarfile.open(tmp_path / "bundle") as archive:
        contents = b"".join(archive.extractfile(member).read() for member in archive)
    assert b"s3://bucket/remote" in contents and KEYS["AWS_SECRET_ACCESS_KEY"].encode() not in contents


@pytest.mark.slow
def test_used_up_quota(site: Site) -> None:
    with site.made("limited") as made:
        site.curve("fs", "quota", "limited", "--directory", "data", "--size", "1Mi")
        until((made.one / "data").exists)
        with suppress(OSError), (made.one / "data" / "file").open("wb", 0) as file:
            for _ in range(300):
                file.write(b"x" * 4 * KiB)
                os.fsync(file.fileno())
        wait_for_cause(site, "quota_exceeded", "stuck", "limited/data")
        site.curve("fs", "quota", "limited", "--directory", "data", "--size", "0")


@pytest.mark.slow
def test_lost_metadata_quorum_affects_only_file_systems(site: Site, device: Path) -> None:
    with site.made("leaderless"), faults.killed(site, "metaserver1", "metaserver2"):
        found = wait_for_cause(site, "chunkserver_unstable", "stuck", "leaderless/")
        assert "copyset_unavailable" in [each.code for each in found.causes[0].effects]
        wait_for_cause(site, "", "healthy")


@pytest.mark.slow
def test_commands_of_the_guide(site: Site, device: Path, tmp_path: Path) -> None:
    until(lambda: all(finding.severity == "info" for finding in derive_findings(collect(site))))
    printed = {}
    names = {"pvc/data": "/demo", "default/data": "/demo", "node/worker-1": "node/server1"}
    for arguments in documents.curve_arguments("diagnose", "Diagnose a problem"):
        words = [names.get(word, word) for word in arguments]
        done = site.curve(*(tmp_path / word if word.endswith(".gz") else word for word in words))
        printed[" ".join(words)] = done.stdout
    print(*printed.values(), sep="\n")
    assert "disk sync" in printed["explain /demo"]
    assert "3 of 3 are healthy" in printed["explain /demo --from curve-support.tar.gz"]
    assert VOLUME in printed["top pvcs"] and "no other disk" in printed["impact node/server1"]
    assert site.data("top", "--seconds", 5)[VOLUME]["write_iops"] > 0
