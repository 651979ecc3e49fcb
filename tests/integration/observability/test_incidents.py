"""For each injected incident, the first line of `curve doctor` and of the dashboard names the cause."""

import html
import re
import subprocess
import sys
import urllib.request
from collections.abc import Iterator
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path

import pytest

from curve_storage.units import KiB
from tests.integration.fs.cluster import until
from tests.integration.observability import faults, network_faults
from tests.integration.observability.browser import running_dashboard
from tests.integration.observability.site import LOADED_CHUNKS, Site, block_load, file_load, writing

pytestmark = [pytest.mark.root, pytest.mark.etcd, pytest.mark.slow, pytest.mark.timeout(600)]
WAIT_SECONDS = 120


@dataclass(frozen=True)
class Administrator:
    """Reads the output of `doctor` and the dashboard, to which `link` signs in."""

    site: Site
    link: str

    def fetch(self, path: str) -> str:
        address, _, token = self.link.partition("/login#token=")
        request = urllib.request.Request(address + path, headers={"Authorization": f"Bearer {token}"})
        with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request, timeout=60) as reply:
            return reply.read().decode()

    def run_doctor(self) -> subprocess.CompletedProcess[str]:
        config = self.site.playground.layout().client_file
        command = [sys.executable, "-m", "curve_storage.cli.main", "doctor", "--config", config]
        return subprocess.run(command, capture_output=True, text=True, timeout=150)

    def read_banner(self) -> tuple[str, str]:
        """Return the first heading below the overview's title, and the HTML from there on."""
        rest = self.fetch("/").partition("</h1>")[2].partition("<h2")[2]
        return html.unescape(rest.partition(">")[2].partition("</h2>")[0]), rest

    def expect_health(self) -> None:
        until(lambda: self.read_banner()[0] == "The cluster is healthy", WAIT_SECONDS)

    def expect_cause(self, cause: str, status: int) -> None:
        """Wait until both name the cause first and `doctor` lists no other problem, and open the runbook."""

        def is_named() -> bool:
            doctor, (banner, _) = self.run_doctor(), self.read_banner()
            print(f"dashboard: {banner}\ndoctor exits with {doctor.returncode}:\n{doctor.stdout}{doctor.stderr}")
            problems = re.findall(r"(?m)^(?:critical|warning) ", doctor.stdout)
            is_first = cause in doctor.stdout.partition("\n")[0] and cause in banner
            return is_first and doctor.returncode == status and len(problems) == 1

        until(is_named, WAIT_SECONDS)
        page, anchor = re.findall(r'href="(/docs/[^"#]+)#?([^"]*)"', self.read_banner()[1])[0]
        assert (f'id="{anchor}"' if anchor else "<article") in self.fetch(page)


@pytest.fixture(scope="module")
def link(site: Site) -> Iterator[str]:
    with running_dashboard(site) as link:
        yield link


@pytest.fixture(scope="module")
def device(site: Site) -> Iterator[Path]:
    with site.attached("/watched") as path:
        yield path


@pytest.fixture
def admin(site: Site, link: str, device: Path) -> Iterator[Administrator]:
    """Put a light load on a volume, and wait until nothing is reported."""
    with block_load(device):
        admin = Administrator(site, link)
        admin.expect_health()
        yield admin


def test_dead_node(site: Site, admin: Administrator) -> None:
    with faults.killed(site, "chunkserver2", "metaserver2"):
        admin.expect_cause("Node server2 is down.", 9)
        assert "cannot be rebuilt" in (text := admin.read_banner()[1]) and "rebuilt elsewhere" not in text


def test_two_dead_nodes(site: Site, admin: Administrator) -> None:
    with faults.killed(site, "chunkserver1", "metaserver1", "chunkserver2", "metaserver2"):
        admin.expect_cause("Nodes server1 and server2 are down.", 8)


def test_crashed_chunkserver(site: Site, admin: Administrator) -> None:
    with faults.killed(site, "chunkserver1"):
        admin.expect_cause("on node server1 has stopped sending heartbeats.", 9)


def test_dead_disk(site: Site, admin: Administrator) -> None:
    with faults.dead_disk(site, "chunkserver3"):
        admin.expect_cause(f"Disk {site.disk_id('chunkserver3')} on node playground has failed.", 9)


def test_slow_disk(site: Site, admin: Administrator) -> None:
    with faults.slow_disk(site, "chunkserver2", 400):
        admin.expect_cause(f"Disk {site.disk_id('chunkserver2')} on node server2 is slow.", 9)


def test_network_partition(site: Site, admin: Administrator) -> None:
    with network_faults.chunkservers_partitioned(site):
        admin.expect_cause("cut off by the network", 8)


def test_lost_etcd(site: Site, admin: Administrator) -> None:
    with faults.killed(site, "etcd"):
        admin.expect_cause("etcd does not answer", 8)


def test_full_pool(site: Site, admin: Administrator, device: Path) -> None:
    with ExitStack() as writers, faults.full_pool(site):
        for chunk in range(LOADED_CHUNKS, LOADED_CHUNKS + 8):
            writers.enter_context(writing(device, chunk, 4 * KiB))
        admin.expect_cause("Pool default is full", 8)


def test_full_claim(site: Site, admin: Administrator) -> None:
    with faults.full_claim(site):
        admin.expect_cause("PVC shop/data is full", 10)


def test_failing_bucket_of_a_file_system(site: Site, admin: Administrator) -> None:
    with site.made_on_s3("bucketed") as made, file_load(made.one, made.other), faults.unreachable_object_store(site):
        admin.expect_cause("Requests to the object store of file system bucketed fail.", 8)


def test_failing_backup_store(site: Site, admin: Administrator) -> None:
    with faults.broken_backup_store(site):
        admin.expect_cause("The backup target is failing", 9)
