"""PostgreSQL keeps exactly its committed transactions after crashes, a full claim and a full store."""

import os
import shutil
import signal
import subprocess
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

from testkit.databases.postgresql import AS_POSTGRES, program
from tests.integration.fs.cluster import FsPlayground, until
from tests.integration.fs.space import Claim, claim

pytestmark = [pytest.mark.etcd, pytest.mark.root, pytest.mark.timeout(900)]

ROWS = 400
"""Rows that each transaction inserts."""
SETTINGS = """
listen_addresses = ''
shared_buffers = 256kB              # Backends must write pages themselves, which the checkpointer syncs later.
dynamic_shared_memory_type = sysv   # The IPC namespace then removes what a killed server leaves behind.
bgwriter_lru_maxpages = 0           # No other process keeps the files open when a backend exits.
restart_after_crash = off
autovacuum = off
"""
SCHEMA = """
create extension amcheck;
create table item (batch int, number int, payload text, primary key (batch, number));
create table total (batches int);
insert into total values (0);
"""


def insert(batch: int) -> str:
    payload = f"repeat(md5('{batch}/' || n), 5)"
    return f"insert into item select {batch}, n, {payload} from generate_series(1, {ROWS}) n;"


class Database:
    """A database cluster in a claim, and the record of which transactions it has acknowledged."""

    def __init__(self, space: Claim, local: Path) -> None:
        self._space = space
        self._local = local
        self._server: subprocess.Popen[bytes] | None = None
        self._psql = [program("psql"), "-XAtq", "-v", "ON_ERROR_STOP=1", "-h", local, "-U", "postgres"]
        self._batches = 0
        self._acknowledged: set[int] = set()
        self._in_doubt: set[int] = set()
        self.log = local / "server.log"

    def create(self, local_wal: bool) -> None:
        # Running initdb on the local disk and copying the result is several times faster.
        data = self._local / "data"
        options = ["--no-sync", "--data-checksums", "--auth=trust", "--no-locale", "--wal-segsize=4"]
        if local_wal:
            options.append(f"--waldir={self._local / 'wal'}")
        subprocess.run([*AS_POSTGRES, program("initdb"), *options, data], check=True, cwd="/")
        with (data / "postgresql.conf").open("a") as file:
            file.write(SETTINGS)
        single_user = [*AS_POSTGRES, program("postgres"), "--single", "-F", "-D", data, "postgres"]
        templates = "update pg_database set datistemplate = false\ndrop database template0\ndrop database template1\n"
        subprocess.run(single_user, input=templates, text=True, check=True, cwd="/")
        subprocess.run(["cp", "-a", data, self._space.paths[0]], check=True)
        self.start(0)
        self.query(SCHEMA + "select pg_switch_wal(); checkpoint;")

    def start(self, side: int) -> None:
        data = self._space.paths[side] / "data"
        command = ["unshare", "--ipc", *AS_POSTGRES, program("postgres"), "-D", data, "-k", self._local]
        with self.log.open("ab") as log:
            server = self._server = subprocess.Popen(command, stdout=log, stderr=log, cwd="/")

        def ready() -> bool:
            assert server.poll() is None, "PostgreSQL could not recover; its data may be corrupt"
            return self.attempt("select 1")

        until(ready, 300)

    def kill(self) -> None:
        """Sends SIGKILL to all processes of the server, and waits until they have exited."""
        if self._server is not None and self._server.poll() is None:
            pid = self._server.pid
            os.kill(pid, signal.SIGSTOP)  # It must not start another child after the list has been read.
            os.waitid(os.P_PID, pid, os.WSTOPPED | os.WEXITED | os.WNOWAIT)
            children = subprocess.run(["pgrep", "-P", str(pid)], capture_output=True, text=True).stdout.split()
            self._space.files.kill(*map(int, children), pid)
            self._server.wait()

    def wait_for_backends_to_exit(self) -> None:
        assert self._server is not None
        command = ["pgrep", "-P", str(self._server.pid), "-f", r"\[local\]"]
        until(lambda: not subprocess.run(command, capture_output=True).stdout)
        time.sleep(0.5)  # The kernel releases their files asynchronously. A shorter wait only makes the test weaker.

    def stop(self) -> None:
        assert self._server is not None
        self._server.send_signal(signal.SIGINT)
        assert self._server.wait(300) == 0

    def _run(self, sql: str) -> subprocess.CompletedProcess[str]:
        return subprocess.run(self._psql, input=sql, capture_output=True, text=True, timeout=300)

    def attempt(self, sql: str) -> bool:
        return self._run(sql).returncode == 0

    def query(self, sql: str) -> list[str]:
        done = self._run(sql)
        assert done.returncode == 0, done.stderr
        return done.stdout.split()

    def _transactions(self, batches: range) -> str:
        """Returns a psql script that prints the number of each batch after its commit."""
        update = "update total set batches = batches + 1;"
        return "".join(f"begin; {insert(batch)} {update} commit;\n\\echo {batch}\n" for batch in batches)

    def commit(self, count: int = 1) -> bool:
        """Runs transactions in one backend, which exits afterwards. Returns whether all were acknowledged."""
        batches = range(self._batches + 1, self._batches + 1 + count)
        self._batches = batches[-1]
        acknowledged = [int(line) for line in self._run(self._transactions(batches)).stdout.split()]
        self._acknowledged.update(acknowledged)
        self._in_doubt.update(batches[len(acknowledged) :][:1])
        return len(acknowledged) == count

    def crash_under_load(self, side: int, data_process: bool) -> None:
        """Kills the server while one session commits and another has uncommitted rows in the table's file."""
        batches = range(self._batches + 1, self._batches + 1000)
        self._batches = batches[-1]
        script = self._local / "load.sql"
        output = self._local / "load.out"
        script.write_text(self._transactions(batches))

        def wait_for_commits(count: int) -> None:
            goal = len(output.read_text().split()) + count
            until(lambda: len(output.read_text().split()) >= goal or load.poll() is not None)
            assert load.poll() is None, "a transaction failed before the server was killed"

        with subprocess.Popen(self._psql, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as uncommitted:
            assert uncommitted.stdin is not None and uncommitted.stdout is not None
            print(f"begin; {insert(-batches[0])} checkpoint;\n\\echo written", file=uncommitted.stdin, flush=True)
            assert uncommitted.stdout.readline() == "written\n"
            with output.open("w") as out, subprocess.Popen([*self._psql, "-f", script], stdout=out) as load:
                try:
                    wait_for_commits(5)
                    if data_process:
                        self._space.kill_data_process(side)
                        wait_for_commits(3)
                        self._space.kill_data_process(side)
                finally:
                    self.kill()
        acknowledged = [int(line) for line in output.read_text().split()]
        self._acknowledged.update(acknowledged)
        self._in_doubt.add(acknowledged[-1] + 1)

    def verify(self) -> None:
        """Checks the rows against the acknowledged transactions, and the tables and the index with amcheck."""
        intact = "count(*) filter (where payload = repeat(md5(batch || '/' || number), 5))"
        rows = [line.split("|") for line in self.query(f"select batch, count(*), {intact} from item group by 1")]
        present = {int(batch) for batch, _, _ in rows}
        assert not self._acknowledged - present, "acknowledged transactions are missing"
        assert not present - self._acknowledged - self._in_doubt, "corrupt: uncommitted rows are visible"
        assert all(counts == [str(ROWS)] * 2 for _, *counts in rows), f"corrupt: incomplete transactions in {rows}"
        assert self.query("select batches from total") == [str(len(present))], "the two tables differ"
        self._acknowledged = present
        self._in_doubt = set()
        checks = "select * from verify_heapam('item'); select * from verify_heapam('total');"
        assert not self.query(checks + "select bt_index_parent_check('item_pkey', true)"), "amcheck found corruption"

    def verify_checksums(self, side: int) -> None:
        command = [program("pg_checksums"), "--check", self._space.paths[side] / "data"]
        done = subprocess.run(command, capture_output=True, text=True)
        assert done.returncode == 0, f"corrupt pages: {done.stdout}{done.stderr}"


@contextmanager
def database(files: FsPlayground, name: str, local_wal: bool = False) -> Iterator[tuple[Claim, Database]]:
    # The user postgres cannot enter pytest's temporary directories.
    with tempfile.TemporaryDirectory() as local, claim(files, name, "48Mi") as space:
        shutil.chown(local, "postgres")
        created = Database(space, Path(local))
        try:
            created.create(local_wal)
            yield space, created
        finally:
            created.kill()
            with suppress(FileNotFoundError):
                print(created.log.read_text()[-6000:])


def test_postgresql_recovers_on_the_other_mount_after_kill_9(files: FsPlayground) -> None:
    with database(files, "postgresql-kill") as (_, server):
        for side, data_process in ((0, True), (1, False)):
            server.crash_under_load(side, data_process)
            server.start(1 - side)
            server.verify()
        server.stop()
        server.verify_checksums(1)


@pytest.mark.slow
@pytest.mark.parametrize("wal", ["shared", "local"])
@pytest.mark.parametrize("what", ["claim", "store"])
def test_postgresql_loses_no_commit_when_space_runs_out(files: FsPlayground, what: str, wal: str) -> None:
    """With the write-ahead log on a local disk, commits continue while writes to the tables fail."""
    with database(files, f"postgresql-{what}-{wal}", local_wal=wal == "local") as (space, server):
        assert server.commit()
        with space.full(what):
            # These rows do not fit, but they are few enough to stay in a mount's write buffer until the backend exits.
            committed = server.commit(5)
            server.wait_for_backends_to_exit()
        # A checkpoint that succeeds discards the log, so it must fail if any write to a table was dropped.
        server.attempt("checkpoint")
        server.kill()
        server.start(1)
        server.verify()
        # A full store is reported by fsync, which a commit calls only for the write-ahead log.
        assert not committed or (what, wal) == ("store", "local"), f"the {what} was never full"
        assert server.commit()
        server.verify()
        server.stop()
        server.verify_checksums(0)
