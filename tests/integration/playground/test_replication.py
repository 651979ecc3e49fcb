"""Replicate between two playgrounds with one backup store. CURVE_TEST_ROUNDS sets the number of failovers."""

import asyncio
import os
import random
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from pathlib import Path
from urllib.request import urlopen

import pytest

from curve_storage.playground import Playground, PlaygroundOptions
from curve_storage.playground.processes import kill
from curve_storage.proto import replications_pb2 as pb
from curve_storage.snapshotclone.replication.bucket import PREFIX
from curve_storage.units import GiB
from testkit.databases import replicated_database as database
from testkit.databases.postgresql import postgres_server
from testkit.playground.cluster import UP_TIMEOUT, BenchmarkCluster, workspace
from testkit.sandbox import command
from tests.integration.playground.backup_harness import Site, image
from tests.integration.playground.conftest import log_tails

ROUNDS = int(os.environ.get("CURVE_TEST_ROUNDS", "10"))
pytestmark = [pytest.mark.etcd, pytest.mark.slow, pytest.mark.timeout(600 + 300 * ROUNDS)]
INTERVAL = 5
BALANCES = """SELECT (SELECT sum(abalance) FROM pgbench_accounts), (SELECT sum(bbalance) FROM pgbench_branches),
(SELECT sum(tbalance) FROM pgbench_tellers), (SELECT coalesce(sum(delta), 0) FROM pgbench_history)"""


def start(site: BenchmarkCluster, *, volumehost: bool) -> None:
    store = str(site.playground.directory.with_name("store"))
    options = PlaygroundOptions(
        chunkservers=1, disk_size=6 * GiB, sparse=True, volumehost=volumehost, backup_store=store
    )
    asyncio.run(site.playground.up(options, timeout=UP_TIMEOUT))


@contextmanager
def two_sites(directory: Path, *, volumehost: bool) -> Iterator[list[BenchmarkCluster]]:
    sites = [BenchmarkCluster(Playground(directory / f"playground-{name}")) for name in "ab"]
    try:
        for site in sites:
            start(site, volumehost=volumehost)
        yield sites
    finally:
        print(*(log_tails(site.playground.directory) for site in sites))
        assert [asyncio.run(site.playground.down(delete=True)) for site in sites] == [[], []]


def test_commands_move_a_volume_and_take_it_back_by_force(tmp_path: Path) -> None:
    async def access(site: BenchmarkCluster, method: Callable[..., object], path: str) -> None:
        connection = Site(site.playground, tmp_path / "store")
        await method(connection, path, content)
        await connection.cluster.close()

    content = image(0, 3)
    name = database.NAME
    with two_sites(tmp_path, volumehost=False) as (a, b):
        asyncio.run(access(a, Site.create, "/db"))
        b.curve("replication", "create", name, "--standby")
        a.curve("replication", "create", name, "/db")
        assert "This site is the standby" in a.curve("replication", "demote", name)
        assert "/db is /replication/" in b.curve("replication", "promote", name)
        asyncio.run(access(b, Site.check, database.get_status(b).volumes[0].path))
        assert "The last point was taken at 2" in a.curve("replication", "promote", name, "--force")
        assert "@diverged-" in b.curve("replication", "demote", name, "--force")
        assert b.curve("replication", "list").splitlines()[1].split()[:2] == [name, "standby"]
        with urlopen(f"http://{b.playground.layout().address('snapshotclone.http')}/metrics") as page:
            assert f'curve_replication_diverged_snapshots{{replication="{name}"}} 1.0' in page.read().decode()
        assert list(tmp_path.glob(f"store/{PREFIX}/state-*/*"))
        for site in (a, b):
            site.curve("replication", "delete", name)
        assert not list(tmp_path.glob(f"store/{PREFIX}/*/*"))


def kill_under_load(
    primary: BenchmarkCluster, standby: BenchmarkCluster, client: Callable[..., str]
) -> dict[str, float]:
    """Kill the primary at a random moment, and return the time by which each row of the ledger was committed."""
    committed = dict[str, float]()
    is_killed = threading.Event()

    def insert() -> None:
        while not is_killed.is_set():
            client("psql", "-c", f"INSERT INTO ledger VALUES ({(row := time.time_ns())})")
            committed[str(row)] = time.time()

    def transfer() -> None:
        while not is_killed.is_set():
            client("pgbench", "--no-vacuum", "--client=2", "--time=10")

    def has_replicated_a_row(status: pb.Replication) -> bool:
        assert not [each.exception() for each in load if each.done()]
        return any(at < status.last_point.taken_ms / 1000 for at in [*committed.values()])

    with ThreadPoolExecutor() as pool:
        load = [pool.submit(insert), pool.submit(transfer)]
        try:
            database.wait_for(standby, has_replicated_a_row)
            time.sleep(random.uniform(0, 2 * INTERVAL))
            assert not [each.exception() for each in load if each.done()]
            kill(primary.playground.processes())
        finally:
            is_killed.set()
    return committed


@pytest.mark.root
def test_forced_failover_recovers_every_commit_from_before_the_point() -> None:
    with workspace(None, print) as directory, two_sites(directory, volumehost=True) as (primary, standby):
        # PostgreSQL refuses to run as root.
        directory.chmod(0o711)
        # Stopping a playground unmounts its volumes.
        data = database.create_database(primary, directory, 1, 2, ExitStack())
        expected = set[str]()
        database.replicate(primary, standby, INTERVAL)
        for number in range(ROUNDS + 1):
            with postgres_server(data) as client:
                client("psql", "-c", "CREATE TABLE IF NOT EXISTS ledger (id bigint)")
                assert expected <= set(client("psql", "-Atc", "SELECT id FROM ledger").split())
                assert len(set(client("psql", "-Atc", BALANCES).strip().split("|"))) == 1
                if number == ROUNDS:
                    break
                committed = kill_under_load(primary, standby, client)
                began = time.monotonic()
                standby.curve("replication", "promote", database.NAME, "--force")
                seconds = time.monotonic() - began
                status = database.get_status(standby)
            expected |= {row for row, at in committed.items() if at < status.last_point.taken_ms / 1000}
            print(f"failover {number + 1} took {seconds:.1f} s; {len(expected)} commits must have survived")
            assert expected & committed.keys(), "the promotion has returned to a point from before this round"
            assert seconds <= 30

            primary, standby = standby, primary
            asyncio.run(standby.playground.down())
            for volume in status.volumes:
                device = primary.curve("volume", "attach", volume.path)
                command(["mount", "-o", "nouuid", device, str(database.mount_point(directory, volume.key))])
            (data / "postmaster.pid").unlink(missing_ok=True)
            start(standby, volumehost=True)
            standby.curve("replication", "demote", database.NAME, "--force")
            for each in database.get_status(standby).diverged:
                standby.curve("snapshot", "delete", f"{each.path}@{each.name}")
