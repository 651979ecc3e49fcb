"""Measure the transactions per second of PostgreSQL and MariaDB in a directory. Both sync every commit."""

import re
import shutil
import tempfile
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from functools import partial
from pathlib import Path

from bench.harness.steps import Step, Transactions
from testkit.databases.mariadb import MariaDb
from testkit.databases.postgresql import AS_POSTGRES, postgres_server, program
from testkit.sandbox import command

CLIENTS = (1, 8)
_TIMEOUT = 300.0
# As in the chart curve-mariadb, a commit syncs the binary log as well as the redo log.
_MARIADB = ("--log-bin=binlog", "--binlog-format=ROW", "--sync-binlog=1")
_MARIADB_SIZES = ("--innodb-log-file-size=96M", "--innodb-buffer-pool-size=128M")
_COMMIT_LOOP = """
SET @start = sysdate(6), @commits = 0;
DELIMITER //
WHILE sysdate(6) < @start + INTERVAL {seconds} SECOND DO
    START TRANSACTION;
    INSERT INTO item (payload) VALUES (repeat('x', 100));
    COMMIT;
    SET @commits = @commits + 1;
END WHILE //
SELECT @commits * 1e6 / timestampdiff(MICROSECOND, @start, sysdate(6)) //
"""

Job = Callable[[int, int], float]
"""Runs a number of clients for a number of seconds, and returns the transactions per second."""


def create_templates(templates: Path) -> None:
    """Create both databases in a new directory, so that every system starts with a copy of the same files."""
    # With fewer branches than clients, the clients would mostly wait for each other's locks.
    create_pgbench_database(templates / "pgbench", scale=max(CLIENTS))
    MariaDb(templates / "scratch", *_MARIADB, *_MARIADB_SIZES).create(templates / "MariaDB")


def create_pgbench_database(data: Path, *, scale: int) -> None:
    """Create a PostgreSQL data directory with the tables of pgbench."""
    data.mkdir(parents=True)
    shutil.chown(data, "postgres")
    initdb = [str(program("initdb")), "--no-sync", "--data-checksums", "--auth=trust", "--no-locale", str(data)]
    command([*AS_POSTGRES, *initdb], timeout=_TIMEOUT)
    with postgres_server(data) as client:
        client("pgbench", "--initialize", f"--scale={scale}", "--quiet")
        client("psql", "--command=CREATE EXTENSION pg_prewarm")


def steps(templates: Path, place: Path, *, seconds: int, rounds: int) -> Iterator[Step]:
    """Copy the databases to `place`, and yield the steps of all rounds, for one database after the other."""

    def run(job: Job, clients: int) -> Transactions:
        return Transactions(rate=job(clients, seconds), seconds=seconds)

    for name, start in (("pgbench", pgbench), ("MariaDB", _mariadb_commits)):
        # Holes in a log would make each commit allocate space.
        command(["cp", "-rp", "--sparse=never", "--reflink=never", str(templates / name), str(place)], timeout=_TIMEOUT)
        # This also writes back what GlusterFS has left in the host's page cache.
        command(["sync", "--file-system", str(place), str(templates)], timeout=_TIMEOUT)
        with start(place / name) as job:
            job(max(CLIENTS), 1)
            for clients in CLIENTS * rounds:
                who = "1 client" if clients == 1 else f"{clients} clients"
                yield Step(f"{name}, {who} (transactions/s)", 0, partial(run, job, clients))


@contextmanager
def pgbench(data: Path) -> Iterator[Job]:
    """Run a server with a warm cache, and yield the job that runs pgbench against it."""

    def run(clients: int, seconds: int) -> float:
        printed = client("pgbench", "--no-vacuum", "--protocol=prepared", f"--client={clients}", f"--time={seconds}")
        return float(re.findall(r"^tps = ([\d.]+)", printed, re.M)[0])

    with postgres_server(data) as client:
        client("psql", "--command=SELECT pg_prewarm(oid) FROM pg_class WHERE relname LIKE 'pgbench%'")
        yield run


@contextmanager
def _mariadb_commits(data: Path) -> Iterator[Job]:
    def run(clients: int, seconds: int) -> float:
        with ThreadPoolExecutor(clients) as pool:
            results = pool.map(database.query, [_COMMIT_LOOP.format(seconds=seconds)] * clients)
            return sum(float(rows[0][0]) for rows in results)

    with tempfile.TemporaryDirectory() as scratch:
        database = MariaDb(Path(scratch, "mariadb"), *_MARIADB, *_MARIADB_SIZES)
        with database.running(data):
            database.query("CREATE TABLE item (id BIGINT AUTO_INCREMENT PRIMARY KEY, payload TEXT)")
            yield run
