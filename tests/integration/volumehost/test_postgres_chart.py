"""Test the chart curve-postgres with real Patroni, PostgreSQL and Kubernetes API, on file-backed volumes."""

import json
import os
import signal
import subprocess
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any
from urllib.request import ProxyHandler, build_opener

import pytest

from curve_storage.units import GiB
from testkit.certificates import Authority
from testkit.databases import postgresql
from tests.integration.volumehost.conftest import Node
from tests.integration.volumehost.polling import wait, wait_for_data
from tests.support.chart_objects import CHARTS
from tests.support.control_plane import ControlPlane, program
from tests.support.local_pods import LocalPod, private_network

pytestmark = [pytest.mark.etcd, pytest.mark.root, pytest.mark.timeout(600), pytest.mark.slow]
INSTALL = ("install", "pg", str(CHARTS / "curve-postgres"), "--set=image.registry=registry.example.com", "--no-hooks")


class Database:
    """The release `pg`, and a client that remembers which of its commits were acknowledged."""

    def __init__(self, plane: ControlPlane, node: Node, directory: Path, stack: ExitStack) -> None:
        self.plane = plane
        self._node = node
        self._directory = directory
        self._stack = stack
        self.pods: list[LocalPod] = []
        self.acknowledged: set[str] = set()

    def helm(self, *arguments: str) -> str:
        """Run Helm and return its error output, or "" on success."""
        command = [program("helm"), f"--kubeconfig={self.plane.kubeconfig}", *arguments]
        done = subprocess.run(command, capture_output=True, text=True, timeout=120)
        return done.stderr if done.returncode else ""

    def install(self, members: int, *options: str, voters: int = 2) -> None:
        assert self.helm(*INSTALL, f"--set=members={members}", *options) == ""
        for number in range(members):
            self.start_with_new_volume(f"pg-{number}")
        wait(lambda: self.query("CREATE TABLE IF NOT EXISTS commits (id text)") is not None, "the table exists")
        if members > 1:
            self.await_standbys(voters)

    def start_with_new_volume(self, name: str) -> LocalPod:
        wait(lambda: self.plane.kubectl("get", "pod", name).returncode == 0, f"{name} exists")
        number = len(self.pods) + 1
        self._node.create(number, GiB)
        self._node.format_and_mount(self._node.attach(number).device, volume := self._directory / f"volume{number}")
        pod = LocalPod(self.plane, name, f"192.0.2.{10 + number}", volume, self._directory / f"pod{number}")
        self.pods.append(pod)
        self._stack.callback(lambda: print(f"--- {name}\n{pod.log()[-6000:]}"))
        self._stack.callback(pod.kill)
        pod.start()
        self._password = pod.secret("pg")["app-password"]
        return pod

    def move_wal_to_new_volume(self, pod: LocalPod) -> int:
        """Move a stopped PostgreSQL server's WAL to a new volume, and return the PID that serves that volume."""
        number = 100
        wal = pod.volume / "postgres/pg_wal"
        mount = pod.volume / "wal"
        self._node.create(number, GiB)
        self._node.format_and_mount(self._node.attach(number).device, mount)
        subprocess.run(["mv", wal, mount], check=True)
        wal.symlink_to("../wal/pg_wal")
        pid = self._node.one(number).pid
        assert pid
        return pid

    def await_standbys(self, voters: int = 2) -> None:
        field = ".metadata.annotations.sync_standby"
        wait(lambda: self._endpoints("pg-sync", field).count("pg-") >= voters, "the standbys vote")

    def primary(self) -> LocalPod | None:
        """Return the pod to which the write Service leads."""
        address = self._endpoints("pg", ".subsets[0].addresses[0].ip")
        return next((pod for pod in self.pods if pod.address == address), None)

    def _endpoints(self, name: str, field: str) -> str:
        return self.plane.kubectl("get", "endpoints", name, f"--output=jsonpath={{{field}}}").stdout

    def query(self, statement: str, pod: LocalPod | None = None, **variables: str) -> set[str] | None:
        """Return the rows, or None after a failure or a timeout."""
        assert any(each.process.poll() is None for each in self.pods), "all members have exited"
        if pod := pod or self.primary():
            command = [postgresql.program("psql"), "-XAtq", "-h", pod.address, "-U", "app", "-c", statement]
            with suppress(subprocess.SubprocessError):
                environment = {"PGPASSWORD": self._password, **variables}
                done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=4, check=True)
                return set(done.stdout.split())
        return None

    def commit(self) -> bool:
        rows = self.query("INSERT INTO commits VALUES (gen_random_uuid()) RETURNING id")
        self.acknowledged |= rows or set()
        return bool(rows)

    def has_all_commits(self, pod: LocalPod | None = None) -> bool:
        return self.acknowledged <= wait(lambda: self.query("SELECT id FROM commits", pod), "the table is readable")

    @contextmanager
    def hung(self, *pods: LocalPod) -> Iterator[None]:
        """Stop the data processes of the pods' volumes, so that all of their I/O waits in the kernel."""
        with ExitStack() as stack:
            for pod in pods:
                pid = self._node.one(self.pods.index(pod) + 1).pid
                assert pid
                os.kill(pid, signal.SIGSTOP)
                stack.callback(os.kill, pid, signal.SIGCONT)
            yield


@pytest.fixture
def database(make_node: Callable[..., Node], tmp_path: Path) -> Iterator[Database]:
    node = make_node(delay=0, start=False)
    node.config.write_text(json.dumps({**json.loads(node.config.read_text()), "watchdog": 300}))
    node.start_keeper()
    node.start_host()
    controllers = ["persistentvolumeclaim-protection-controller"]
    with (
        private_network(),
        ControlPlane(tmp_path, flags=["--bind-address=0.0.0.0"], controllers=controllers) as plane,
        ExitStack() as stack,
    ):
        yield Database(plane, node, tmp_path, stack)


def fetch(pod: LocalPod, path: str) -> Any:
    with build_opener(ProxyHandler({})).open(f"http://{pod.address}:8009{path}", timeout=30) as reply:
        return json.load(reply)


def test_primary_is_replaced_when_its_volume_hangs_or_is_lost(database: Database, tmp_path: Path) -> None:
    database.plane.apply(Authority().issue_secret(tmp_path / "tls", "tls", ["pg"]))
    database.install(3, "--set=tls.secretName=tls")
    former = database.primary()
    for _ in range(10):
        wait(database.commit, "a commit succeeds")
    with database.hung(former):
        start = time.monotonic()
        wait(database.commit, "writes resume")
        seconds = time.monotonic() - start
        print(f"writes resumed after {seconds:.0f} s")
        assert seconds < 60 and database.primary() is not former and database.has_all_commits()
    assert database.query("INSERT INTO commits VALUES ('late')", former) is None
    former.process.wait(60)
    former.start()
    database.await_standbys()
    wait_for_data(lambda: database.has_all_commits(former), "the former primary has caught up")

    # The empty member has the name of the one that still holds the leader lock.
    lost = database.primary()
    lost.kill()
    empty = database.start_with_new_volume(lost.name)
    wait(database.commit, "writes resume")
    assert database.primary() is not empty and database.has_all_commits()
    wait_for_data(lambda: database.has_all_commits(empty), "the empty member has copied the data")


def test_primary_stays_when_a_failover_would_not_help(database: Database) -> None:
    database.install(3, "--set=failover.writeTimeoutSeconds=16")
    primary = database.primary()
    standby = next(pod for pod in database.pods if pod is not primary)
    with database.hung(primary):
        time.sleep(5)
    with database.hung(standby):
        wait(lambda: database.commit() and "not a primary" in standby.log(), "commits continue without a standby")
    with database.hung(*database.pods):
        assert not database.commit()
        wait(lambda: primary.log().count("too few standbys") > 2, "the primary waits")
    wait(database.commit, "writes resume")
    assert database.primary() is primary and database.has_all_commits()
    assert all(pod.process.poll() is None for pod in database.pods)


def test_commits_resume_when_the_only_synchronous_standby_hangs(database: Database) -> None:
    database.install(3, "--set=failover.priorities={1,1,0}", voters=1)
    (standby,) = set(database.pods[:2]) - {database.primary()}
    only = {"ANY", "1", f'("{standby.name}")'}
    wait(lambda: database.query("SHOW synchronous_standby_names") == only, "commits wait for one standby")
    wait(database.commit, "a commit succeeds")
    with database.hung(standby):
        start = time.monotonic()
        wait(database.commit, "writes resume", 120)
        print(f"writes resumed after {time.monotonic() - start:.0f} s")


def test_member_requires_tls_renews_its_certificate_and_reports_statements(database: Database, tmp_path: Path) -> None:
    authority = Authority()
    files = tmp_path / "tls"
    database.plane.apply(authority.issue_secret(files, "tls", ["pg"]))
    database.install(1, "--set=tls.secretName=tls")
    (pod,) = database.pods
    assert database.query("SELECT 1", PGSSLMODE="verify-ca", PGSSLROOTCERT=str(files / "ca.crt")) == {"1"}
    assert database.query("SELECT 1", PGSSLMODE="disable") is None

    assert database.query("ALTER ROLE app PASSWORD 'secret'; SELECT /* secret */ pg_sleep(1), 'secret'")
    wait(lambda: "pg_sleep" in str(fetch(pod, "/statements")), "the statement is reported")
    statements = fetch(pod, "/statements")
    assert statements[0]["text"] == "SELECT pg_sleep($1), $2" and "secret" not in str(statements)

    database.plane.apply(authority.issue_secret(files, "tls", ["pg"]))
    pod.update_files()
    wait(lambda: (files / "tls.crt").read_text() in pod.served_certificate("postgres", 5432), "the renewal is loaded")


def test_single_member_waits_for_its_hung_volume_and_a_full_one_does_not_count_as_hung(database: Database) -> None:
    database.install(1, "--set=failover.writeTimeoutSeconds=10")
    (pod,) = database.pods
    with database.hung(pod):
        wait(lambda: "Waiting for the volume" in pod.log(), "the probe has timed out")
    wait(database.commit, "writes resume")

    # Root can also use the reserved blocks, so the probe cannot allocate the one that it loses here.
    space = os.statvfs(pod.volume)
    subprocess.run(
        ["fallocate", f"--length={(space.f_bavail + 100) * space.f_frsize}", pod.volume / "fill"], check=True
    )
    os.truncate(pod.volume / "write-probe", 0)
    wait(lambda: pod.log().count("The write probe failed: [Errno 28]") > 6, "the probe finds no space")
    assert fetch(pod, "/volume") != "hung"


def test_hang_of_only_the_wal_is_detected(database: Database) -> None:
    database.install(1, "--set=failover.writeTimeoutSeconds=10")
    (pod,) = database.pods
    pod.kill()
    data_process = database.move_wal_to_new_volume(pod)
    pod.start()
    wait(lambda: database.commit() and fetch(pod, "/volume") == "steady", "the volume works")
    os.kill(data_process, signal.SIGSTOP)
    try:
        assert not database.commit()
        wait(lambda: fetch(pod, "/volume") == "hung", "the hang is detected")
    finally:
        os.kill(data_process, signal.SIGCONT)
    wait(lambda: database.commit() and fetch(pod, "/volume") == "steady", "the volume works again")


def test_old_state_with_new_volumes_fails_with_a_remedy_that_works(database: Database) -> None:
    remedy = "delete endpoints -n default -l app.kubernetes.io/instance=pg"
    database.install(1)
    database.pods[0].kill()
    assert database.helm("uninstall", "pg") == database.helm(*INSTALL, "--set=members=1") == ""

    # Helm cannot see that an existing PVC is empty.
    empty = database.start_with_new_volume("pg-0")
    assert empty.process.wait(120) == 1 and empty.log().endswith(f"kubectl {remedy}\n")

    assert database.helm("uninstall", "pg") == ""
    assert database.plane.kubectl("delete", "pvc", "--all").returncode == 0
    assert f"kubectl {remedy}" in database.helm(*INSTALL)
    assert database.plane.kubectl(*remedy.split()).returncode == 0
    database.install(1)
