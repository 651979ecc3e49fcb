"""Measure how soon PostgreSQL answers on a volume that is being restored from a slow bucket. Requires root.

The database has incompressible rows and is backed up while it runs, so it starts with crash recovery. The time includes
the restore command, attaching, mounting and the first query. The exit status is 1 if the goal is missed, or if the
database differs from its source after the restore has finished.
"""

import argparse
import json
import os
import re
import shutil
import signal
import socket
import sys
import threading
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from pathlib import Path
from urllib.request import urlopen

from curve_storage.units import GiB, KiB, MiB
from testkit.databases.postgresql import AS_POSTGRES, postgres_server, program
from testkit.databases.xfs import mount_xfs
from testkit.playground.cluster import BenchmarkCluster, LogFunction, benchmark_cluster, progress, require, workspace
from testkit.playground.fs_cluster import is_listening
from testkit.sandbox import Daemons, command
from testkit.testcluster.paths import ClusterPaths

GOAL_SECONDS = 30.0
_KEY = "benchmark"
_REQUEST = re.compile(rb"(GET|HEAD|PUT|POST|DELETE) /")
_ROWS_PER_STATEMENT = 100_000
_ROWS_PER_GIB = 700_000
"""Eight rows fit into a page, so these fill two thirds of the volume."""
_ROWS_PER_CHANGE = 2800
"""Recovery must replay the update of one row in this many, which makes 1,000 scattered pages for 4 GiB."""
_INSERT = """INSERT INTO item SELECT n, 0, (SELECT string_agg(sha512(int8send(n * 16::bigint + i)), '')
FROM generate_series(1, 14) i) FROM generate_series({}, {}) n"""
_FIRST_QUERY = "SELECT changes, md5(payload) FROM item WHERE id = {}"
_CHECKSUM = "SELECT count(*), sum(changes), sum(hashtext(md5(payload))::bigint) FROM item"


class SlowLink:
    """A TCP proxy whose connections share one limit on the bytes per second from the server. 0 means no limit.

    Attributes:
        latency: The seconds by which each reply is delayed.
        requests: The number of HTTP requests, by method.
    """

    def __init__(self, server_port: int) -> None:
        self.bytes_per_second = 0
        self.received_bytes = 0
        self.latency = 0.0
        self.requests = Counter[str]()
        self._server_port = server_port
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.port = self._listener.getsockname()[1]
        self._lock = threading.Lock()
        self._free_at = 0.0
        threading.Thread(target=self._accept, daemon=True).start()

    def _accept(self) -> None:
        while True:
            client = self._listener.accept()[0]
            server = socket.create_connection(("127.0.0.1", self._server_port))
            for each in (client, server):
                each.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            for ends in ((client, server, False), (server, client, True)):
                threading.Thread(target=self._forward, args=ends, daemon=True).start()

    def _forward(self, source: socket.socket, target: socket.socket, is_limited: bool) -> None:
        with suppress(OSError):
            while data := source.recv(64 * KiB):
                if is_limited and data.startswith(b"HTTP/1.1 "):
                    time.sleep(self.latency)
                elif not is_limited and (request := _REQUEST.match(data)):
                    with self._lock:
                        self.requests[request[1].decode()] += 1
                if is_limited and self.bytes_per_second:
                    with self._lock:
                        self.received_bytes += len(data)
                        self._free_at = due = max(self._free_at, time.monotonic()) + len(data) / self.bytes_per_second
                    time.sleep(max(0.0, due - time.monotonic()))
                target.sendall(data)
        with suppress(OSError):
            target.shutdown(socket.SHUT_RDWR)


@contextmanager
def slow_bucket(directory: Path) -> Iterator[SlowLink]:
    """Run an S3 server behind a `SlowLink`, and set the environment so that new processes use it."""
    (directory / "buckets" / "bucket").mkdir(parents=True)
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    daemons = Daemons(directory / "s3.log")
    address = f"127.0.0.1:{port}"
    server = [str(ClusterPaths.default().bin / "versitygw"), "--port", address, "--quiet"]
    daemons.start("s3", [*server, "--access", _KEY, "--secret", _KEY, "posix", str(directory / "buckets")])
    try:
        daemons.until("the S3 server", partial(is_listening, address), 60)
        link = SlowLink(port)
        os.environ.update(AWS_ACCESS_KEY_ID=_KEY, AWS_SECRET_ACCESS_KEY=_KEY)
        os.environ["AWS_ENDPOINT_URL"] = f"http://127.0.0.1:{link.port}"
        yield link
    finally:
        daemons.stop(10)


def wait_for_tasks(cluster: BenchmarkCluster) -> None:
    while True:
        states = {each["state"] for each in json.loads(cluster.curve("backup", "tasks", "--output", "json"))}
        if "failed" in states:
            raise RuntimeError(cluster.curve("backup", "tasks"))
        if "running" not in states:
            return
        time.sleep(3)


def fetched_bytes(cluster: BenchmarkCluster) -> float:
    with urlopen(f"http://{cluster.playground.layout().address('snapshotclone.http')}/metrics") as page:
        return float(re.findall(r"^curve_snapshotclone_fetched_bytes_total (.+)", page.read().decode(), re.M)[0])


def back_up_database(cluster: BenchmarkCluster, directory: Path, gib: int, rows: int) -> list[str]:
    """Create and back up the volume /db, and return the results of the first query and of the checksum."""
    with ExitStack() as cleanup:
        data = mount_xfs(cluster.attach("fuse", gib, "/db"), directory, cleanup) / "data"
        data.mkdir()
        shutil.chown(data, "postgres")
        initdb = [str(program("initdb")), "--no-sync", "--data-checksums", "--auth=trust", "--no-locale", str(data)]
        command([*AS_POSTGRES, *initdb], timeout=300)
        with (data / "postgresql.conf").open("a") as settings:
            settings.write(f"max_wal_size = {64 * gib}MB\n")
        client = cleanup.enter_context(postgres_server(data))
        statements = ["CREATE TABLE item (id int PRIMARY KEY, changes int, payload bytea)"]
        for first in range(0, rows, _ROWS_PER_STATEMENT):
            statements.append(_INSERT.format(first, min(rows, first + _ROWS_PER_STATEMENT) - 1))
        # Without the vacuum, the first scan would write the whole table to the log.
        statements += ["VACUUM (FREEZE, ANALYZE) item", "CHECKPOINT"]
        changed = f"ARRAY(SELECT generate_series(0, {rows}, {_ROWS_PER_CHANGE}))"
        statements.append(f"UPDATE item SET changes = 1 WHERE id = ANY({changed})")
        for statement in statements:
            client("psql", "-c", statement)
        expected = [client("psql", "-Atc", each) for each in (_FIRST_QUERY.format(rows // 2), _CHECKSUM)]
        cluster.curve("backup", "create", "/db", "--name", "running", "--no-wait")
    wait_for_tasks(cluster)
    cluster.remove("fuse", "/db")
    return expected


def measure(directory: Path, options: argparse.Namespace, report: LogFunction) -> float:
    """Return the seconds from the restore command until the first answer."""
    rows = options.rows or options.gib * _ROWS_PER_GIB
    place = directory / "restored"
    place.mkdir()
    with ExitStack() as cleanup:
        link = cleanup.enter_context(slow_bucket(directory))
        disk_size = (2 * options.gib + 2) * GiB
        cluster = cleanup.enter_context(
            benchmark_cluster(directory, report, disk_size=disk_size, sparse=True, backup_store="s3://bucket")
        )
        report("creating and backing up the database")
        expected = back_up_database(cluster, directory, options.gib, rows)
        link.bytes_per_second, started = options.mib_per_second * MiB, time.monotonic()
        cluster.curve("backup", "restore", "/db@running", "/restored", "--instant")
        report(f"created after {time.monotonic() - started:.1f} s")
        command(["mount", cluster.curve("volume", "attach", "/restored"), str(place)])
        cleanup.callback(command, ["umount", str(place)], timeout=180)
        report(f"mounted after {time.monotonic() - started:.1f} s")
        (place / "data" / "postmaster.pid").unlink()
        client = cleanup.enter_context(postgres_server(place / "data"))
        found = [client("psql", "-Atc", _FIRST_QUERY.format(rows // 2))]
        seconds = time.monotonic() - started
        early = link.received_bytes
        report(f"first answer after {seconds:.1f} s and {early / MiB:,.0f} MiB")
        report(f"reads have asked for {fetched_bytes(cluster) / MiB:,.0f} MiB of the volume")
        link.bytes_per_second = 0
        wait_for_tasks(cluster)
        report("the rest has been restored without the limit")
        found.append(client("psql", "-Atc", _CHECKSUM))
    if found != expected:
        sys.exit(f"bench: the restored database answers {found} instead of {expected}")
    return seconds


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.block.instant_restore", description=__doc__)
    parser.add_argument("--gib", type=int, default=4, help="the size of the volume; the goal is that for 4 GiB")
    parser.add_argument("--rows", type=int, default=0, help="rows of 1 KiB; by default two thirds of the volume")
    parser.add_argument("--mib-per-second", type=int, default=20, help="the limit on downloads from the bucket")
    parser.add_argument("--dir", type=Path, help="a directory with room for five times the volume")
    options = parser.parse_args()
    report = progress()
    require("mkfs.xfs")
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with workspace(options.dir, report) as directory:
        # PostgreSQL refuses to run as root.
        directory.chmod(0o711)
        seconds = measure(directory, options, report)
    verdict = "met" if seconds <= GOAL_SECONDS else "missed"
    print(f"First query after {seconds:.1f} s (goal: at most {GOAL_SECONDS:g} s, {verdict})")
    sys.exit(seconds > GOAL_SECONDS)


if __name__ == "__main__":
    main()
