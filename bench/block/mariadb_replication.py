"""Measure the rate and the lag of MariaDB's replication between two volumes. Requires root.

The source and the replica run on this machine, each on its own volume, with the chart's settings for durability and
replication. One client commits transactions of 1,000 rows: first as fast as it can, and then at the rate of the goal,
at which the lag is measured. The exit status is 1 if a goal is missed or the replica's table differs.
"""

import argparse
import signal
import socket
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from statistics import median
from time import monotonic

from bench.block.snapshots import Figure, print_figures
from curve_storage.units import GiB, parse_size
from testkit.databases import mariadb
from testkit.databases.mariadb import MariaDb
from testkit.databases.xfs import mount_xfs
from testkit.playground.cluster import LOG_SIZE, BenchmarkCluster, benchmark_cluster, progress, require, workspace

GOAL_ROWS_PER_SECOND = 15_000
GOAL_LAG_SECONDS = 1.0
_ROWS = 1000
_SETTINGS = (
    "--log-bin=binlog", "--binlog-format=ROW", "--sync-binlog=1", "--gtid-strict-mode", "--log-slave-updates",
    "--relay-log=relay", "--slave-parallel-threads=4", "--innodb-log-file-size=96M", "--innodb-buffer-pool-size=128M",
    "--skip-name-resolve",
)  # fmt: skip
# Each row has the time at which its transaction was due, so a source that falls behind also counts as lag.
_WRITE = """
SET @start = sysdate(6), @commits = 0;
DELIMITER //
WHILE sysdate(6) < @start + INTERVAL {seconds} SECOND DO
    SET @due = @start + INTERVAL @commits * {interval} SECOND, @commits = @commits + 1;
    DO sleep(greatest(0, timestampdiff(MICROSECOND, sysdate(6), @due) / 1e6));
    INSERT INTO ledger (due, payload) SELECT @due, md5(seq) FROM seq_1_to_{rows};
END WHILE //
SELECT @commits //
"""
_SAMPLES_PER_SECOND = 4
_READ_LAG = f"""
DO sleep(1 / {_SAMPLES_PER_SECOND});
SELECT timestampdiff(MICROSECOND, due, sysdate(6)) / 1e6 FROM ledger ORDER BY id DESC LIMIT 1;
"""


def start_server(cluster: BenchmarkCluster, directory: Path, cleanup: ExitStack, *options: str) -> MariaDb:
    """Start a server on a new volume."""
    directory.mkdir()
    data = mount_xfs(cluster.attach("fuse", 4, f"/{directory.name}"), directory, cleanup) / "data"
    server = MariaDb(directory / "scratch", *_SETTINGS, *options)
    server.create(data)
    cleanup.enter_context(server.running(data))
    return server


def start_pair(cluster: BenchmarkCluster, directory: Path, cleanup: ExitStack) -> tuple[MariaDb, MariaDb]:
    """Start a source with an empty table, and its replica."""
    with socket.create_server(("127.0.0.1", 0)) as probe:
        port = probe.getsockname()[1]
    listening = ("--skip-networking=0", "--bind-address=127.0.0.1", f"--port={port}")
    source = start_server(cluster, directory / "source", cleanup, "--server-id=1", *listening)
    replica = start_server(cluster, directory / "replica", cleanup, "--server-id=2")
    source.query("CREATE USER replica@'127.0.0.1'; GRANT REPLICATION SLAVE ON *.* TO replica@'127.0.0.1'; RESET MASTER")
    source.query("CREATE TABLE ledger (id BIGINT AUTO_INCREMENT PRIMARY KEY, due DATETIME(6), payload CHAR(32))")
    replica.query(
        f"RESET MASTER; CHANGE MASTER TO master_host='127.0.0.1', master_port={port}, master_user='replica', "
        "master_use_gtid=slave_pos, master_ssl=0; START SLAVE"
    )
    catch_up(source, replica)
    return source, replica


def catch_up(source: MariaDb, replica: MariaDb) -> None:
    ((position,),) = source.query("SELECT @@gtid_binlog_pos")
    if replica.query(f"SELECT master_gtid_wait('{position}', 240)") != [["0"]]:
        sys.exit(f"bench: the replica did not catch up:\n{replica.log.read_text()[-3000:]}")


def measure_rate(source: MariaDb, replica: MariaDb, seconds: int) -> Figure:
    started = monotonic()
    ((commits,),) = source.query(_WRITE.format(seconds=seconds, interval=0, rows=_ROWS))
    catch_up(source, replica)
    rate = int(commits) * _ROWS / (monotonic() - started)
    return Figure("Replicated rows per second", rate, at_least=GOAL_ROWS_PER_SECOND)


def measure_lag(source: MariaDb, replica: MariaDb, seconds: int) -> Figure:
    write = _WRITE.format(seconds=seconds, interval=_ROWS / GOAL_ROWS_PER_SECOND, rows=_ROWS)
    source.query("INSERT INTO ledger (due) VALUES (sysdate(6))")
    catch_up(source, replica)
    with ThreadPoolExecutor(1) as pool:
        writing = pool.submit(source.query, write)
        lags = [float(lag) for (lag,) in replica.query(_READ_LAG * seconds * _SAMPLES_PER_SECOND)]
        writing.result()
    title = f"Median lag in seconds at {GOAL_ROWS_PER_SECOND:,} rows per second"
    return Figure(title, median(lags), at_most=GOAL_LAG_SECONDS, detail=f"at most {max(lags):.2f} s")


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.block.mariadb_replication", description=__doc__)
    parser.add_argument("--runtime", type=int, default=15, help="seconds for each of the two phases")
    parser.add_argument("--log-size", type=parse_size, default=LOG_SIZE, help="size of each chunkserver's WAL")
    parser.add_argument("--dir", type=Path, help="directory on the disk to measure")
    options = parser.parse_args()
    say = progress()
    if not 1 <= options.runtime <= 60:
        parser.error("--runtime must be from 1 to 60")
    require("mkfs.xfs", *mariadb.PROGRAMS)
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with (
        workspace(options.dir, say) as directory,
        benchmark_cluster(directory, say, disk_size=12 * GiB, sparse=True, log_size=options.log_size) as cluster,
        ExitStack() as cleanup,
    ):
        source, replica = start_pair(cluster, directory, cleanup)
        say("measuring")
        figures = [measure(source, replica, options.runtime) for measure in (measure_rate, measure_lag)]
        catch_up(source, replica)
        if source.query("CHECKSUM TABLE ledger") != replica.query("CHECKSUM TABLE ledger"):
            sys.exit("bench: the replica's table differs from the source's")
    print_figures(figures)
    sys.exit(any("missed" in figure.row() for figure in figures))


if __name__ == "__main__":
    main()
