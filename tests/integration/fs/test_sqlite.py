"""SQLite keeps exactly its committed transactions, whichever mount recovers. WAL mode is limited to one mount."""

import errno
import fcntl
import itertools
import os
import random
import signal
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

import pytest

from curve_storage.fs.protocol.requests.invalidations import HOLD_SECONDS
from curve_storage.proto import filesystems_pb2 as pb
from tests.integration.fs import sqlite_writer
from tests.integration.fs.cluster import FsPlayground, until
from tests.integration.fs.space import Claim, claim
from tests.integration.fs.sqlite_writer import ROWS, connect, payload

pytestmark = [pytest.mark.etcd, pytest.mark.root, pytest.mark.timeout(600)]

SCHEMA = """
begin;
create table item (batch, number, payload, primary key (batch, number));
create table account (id integer primary key, batches, padding);
insert into account values (1, 0, zeroblob(3000)), (2, 0, zeroblob(3000)), (3, 0, zeroblob(3000));
commit;
"""
INTERRUPTED_WRITER = """
import os, signal, sqlite3, sys
connection = sqlite3.connect(sys.argv[1], isolation_level=None, timeout=90)
connection.execute("pragma cache_size = 1")
connection.execute("begin immediate")
connection.execute("update account set batches = 7 where id = 1")
print(flush=True)
input()
connection.execute("update account set batches = 7")
os.kill(os.getpid(), signal.SIGKILL)
"""
WAL_POD = """
import sqlite3, sys
connection = sqlite3.connect(sys.argv[1], timeout=1, isolation_level=None)
for line in sys.stdin:
    try:
        connection.execute(f"pragma locking_mode = {sys.argv[2]}")
        connection.execute("pragma journal_mode = wal")
        # Without syncs, the commits stay on the node until something else sends them.
        connection.execute("pragma synchronous = off")
        connection.execute("create table if not exists events (name primary key)")
        connection.execute("insert into events values (?)", [line.strip()])
        print("committed", flush=True)
    except sqlite3.Error as error:
        print(error, flush=True)
connection.close()
"""
_numbers = itertools.count(1)


class Database:
    """A database in a claim, and the record of which transactions it has acknowledged."""

    def __init__(self, space: Claim, local: Path) -> None:
        name = f"{next(_numbers)}.db"
        self.paths = [path / name for path in space.paths]
        self._output = local / f"{name}.out"
        self._acknowledged: set[int] = set()
        self._in_doubt: set[int] = set()
        with closing(connect(self.paths[0])) as connection:
            connection.executescript(SCHEMA)

    def _results(self) -> list[list[str]]:
        return [line.split() for line in self._output.read_text().split("\n")[:-1]]

    @contextmanager
    def writer(self, side: int) -> Iterator[None]:
        """Runs a writer during the block, and kills it with SIGKILL at the end."""
        first = next(_numbers) * 1_000_000
        command = [sys.executable, "-m", sqlite_writer.__name__, self.paths[side], str(first)]
        with self._output.open("w") as out, subprocess.Popen(command, stdout=out) as self._process:
            try:
                yield
            finally:
                self._process.kill()
        results = self._results()
        for result, batch in results:
            (self._acknowledged if result == "committed" else self._in_doubt).add(int(batch))
        self._in_doubt.add(first + len(results))

    def wait_for(self, result: str, count: int) -> None:
        """Waits until `count` more transactions have "committed" or "failed"."""

        def seen() -> int:
            assert self._process.poll() is None, "the writer has exited; the database may be corrupt"
            return sum(line[0] == result for line in self._results())

        goal = seen() + count
        until(lambda: seen() >= goal)

    def clear_write_errors(self, side: int) -> None:
        """Takes the ENOSPC for a killed writer's dropped writes, which the next fsync on any mount reports once."""
        for path in self.paths[side].parent.glob(f"{self.paths[side].name}*"):
            with path.open("rb") as file:
                try:
                    os.fsync(file.fileno())
                except OSError as error:
                    assert error.errno == errno.ENOSPC

    def verify(self, side: int) -> None:
        with closing(connect(self.paths[side])) as connection:
            assert connection.execute("pragma integrity_check").fetchall() == [("ok",)], "the database is corrupt"
            rows = connection.execute("select * from item").fetchall()
            accounts = connection.execute("select batches from account").fetchall()
        present = Counter(batch for batch, _, _ in rows)
        assert not self._acknowledged - set(present), "acknowledged transactions are missing"
        assert not set(present) - self._acknowledged - self._in_doubt, "corrupt: uncommitted rows are visible"
        assert all(count == ROWS for count in present.values()), f"corrupt: incomplete transactions in {present}"
        assert all(data == payload(batch, number) for batch, number, data in rows), "the content of a row differs"
        assert accounts == [(len(present),)] * 3, "the two tables differ"
        self._acknowledged = set(present)
        self._in_doubt = set()


@pytest.fixture(scope="module")
def space(files: FsPlayground) -> Iterator[Claim]:
    with claim(files, "sqlite", "32Mi") as created:
        yield created


def test_sqlite_recovers_on_the_other_mount_after_kill_9(space: Claim, tmp_path: Path) -> None:
    database = Database(space, tmp_path)
    for number in range(6):
        side = number % 2
        with database.writer(side):
            database.wait_for("committed", 2)
            if number % 3 == 0:
                space.kill_data_process(side)
                database.wait_for("committed", 2)
            time.sleep(random.uniform(0, 0.05))  # This varies the point in the transaction at which the writer dies.
            if number % 3 == 1:
                space.kill_data_process(side)
        database.verify(1 - side)
    database.verify(1)


def test_sqlite_rolls_back_a_hot_journal_that_the_other_mount_has_seen_empty(space: Claim, tmp_path: Path) -> None:
    for number in range(4):
        side = number % 2
        database = Database(space, tmp_path)
        command = [sys.executable, "-c", INTERRUPTED_WRITER, database.paths[side]]
        with (
            subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as writer,
            closing(connect(database.paths[1 - side])) as reader,
        ):
            assert writer.stdout is not None and writer.stdout.readline()
            # This query makes the reader's mount cache the attributes of the journal.
            assert reader.execute("select sum(batches) from account").fetchall() == [(0,)]
            writer.communicate(b"\n")
            assert writer.returncode == -9
            reader.execute("update account set padding = 'changed' where id = 3")
        database.verify(side)
        database.verify(1 - side)


@pytest.mark.parametrize("what", ["claim", pytest.param("store", marks=pytest.mark.slow)])
def test_sqlite_loses_no_commit_when_space_runs_out(space: Claim, tmp_path: Path, what: str) -> None:
    database = Database(space, tmp_path)
    for side in (0, 1):
        with space.full(what, free=256 * 1024), database.writer(side):
            database.wait_for("failed", 3)
        if what == "store":
            database.clear_write_errors(1 - side)
        database.verify(1 - side)
        with database.writer(side):
            database.wait_for("committed", 2)
        database.verify(1 - side)


class WalPod:
    """A process that keeps a database open in WAL mode, and inserts a row whenever it is asked to."""

    def __init__(self, process: subprocess.Popen[str]) -> None:
        self.process = process

    def begin_insert(self, name: str) -> None:
        print(name, file=self.process.stdin, flush=True)

    def result(self) -> str:
        """Wait for the end of an insert, and return "committed" or the error."""
        assert self.process.stdout is not None
        return self.process.stdout.readline().strip()

    def insert(self, name: str) -> str:
        self.begin_insert(name)
        return self.result()


@contextmanager
def wal_pod(path: Path, locking_mode: str = "normal") -> Iterator[WalPod]:
    command = [sys.executable, "-c", WAL_POD, str(path), locking_mode]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
        try:
            yield WalPod(process)
        finally:
            process.kill()


def reported_paths(space: Claim, *, holder_expired: bool = False) -> list[str]:
    reply = space.files.on_cluster(lambda cluster: cluster.mds.filesystems.ListRefusals(pb.Empty()))
    reports = [each for each in reply.refusals if each.node and each.holder_node]
    return [each.path for each in reports if each.holder_expired == holder_expired]


def test_wal_database_is_refused_to_a_second_mount_and_reported(space: Claim) -> None:
    here, there = (path / "refused.db" for path in space.paths)
    with wal_pod(here) as first, wal_pod(here) as neighbour, wal_pod(there) as second:
        assert first.insert("first") == neighbour.insert("neighbour") == "committed"
        assert second.insert("second") == "locking protocol"
        until(lambda: "/claim/refused.db-shm" in reported_paths(space))
        assert first.insert("again") == "committed"


@pytest.mark.parametrize("end", ["exit", "kill", "kill after a restart of the data process"])
def test_rolling_update_of_a_wal_database_loses_no_commit(space: Claim, end: str) -> None:
    name = f"{next(_numbers)}.db"
    with wal_pod(space.paths[0] / name) as old, wal_pod(space.paths[1] / name) as new:
        assert old.insert("old 0") == "committed"
        # The new pod retries its lock for ten seconds, and so gets in at the first possible moment.
        new.begin_insert("new 0")
        for number in range(1, 20):
            assert old.insert(f"old {number}") == "committed"
        if "restart" in end:
            space.kill_data_process(0)
        if end == "exit":
            old.process.communicate()
        else:
            old.process.kill()
        assert new.result() == "committed" or new.insert("new 0") == "committed"
        assert new.insert("new 1") == "committed"
        new.process.communicate()
    for path in space.paths:
        with closing(connect(path / name)) as connection:
            assert connection.execute("pragma integrity_check").fetchall() == [("ok",)]
            assert connection.execute("select count(*) from events").fetchall() == [(22,)]


def read_events(path: Path) -> set[str]:
    with closing(connect(path)) as connection:
        assert connection.execute("pragma integrity_check").fetchall() == [("ok",)]
        return {name for (name,) in connection.execute("select name from events")}


@pytest.mark.parametrize("end", ["exit", "kill"])
def test_rolling_update_with_exclusive_locking_mode_loses_no_commit(space: Claim, end: str) -> None:
    """This mode has no `-shm` file. The lock on the database itself keeps the second pod out."""
    here, there = (path / f"exclusive-{end}.db" for path in space.paths)
    with wal_pod(here, "exclusive") as old, wal_pod(there, "exclusive") as new:
        assert old.insert("first") == "committed"
        assert not Path(f"{there}-shm").exists()
        assert new.insert("refused") == "database is locked"
        assert old.insert("last") == "committed"
        if end == "exit":
            old.process.communicate()
        else:
            old.process.kill()
        until(lambda: new.insert("new") == "committed")
        new.process.communicate()
    assert read_events(here) == {"first", "last", "new"}


@pytest.mark.slow
@pytest.mark.parametrize("old_mode", ["exclusive", "normal"])
def test_frozen_mount_keeps_a_database_from_a_pod_with_exclusive_locking_mode(space: Claim, old_mode: str) -> None:
    """If its lock expired, both pods would write to the `-wal` file, each at the position that it remembers."""
    here, there = (path / f"frozen-{old_mode}.db" for path in space.paths)
    with wal_pod(here, old_mode) as old, wal_pod(there, "exclusive") as new:
        assert old.insert("before") == "committed"
        assert new.insert("refused") == "database is locked"
        # The volume host would replace a data process that does not respond.
        frozen = [space.files.playground.identity("volumehost").pid, space.files.data_process(space.mounts[0])]
        for pid in frozen:
            os.kill(pid, signal.SIGSTOP)
        try:
            path = f"/claim/{here.name}"
            # The report must name the file although the mount no longer tracks the kernel's lookup of it.
            time.sleep(HOLD_SECONDS)
            os.stat(f"{there}-wal")
            until(lambda: new.insert("new") == "committed" or path in reported_paths(space, holder_expired=True))
        finally:
            for pid in frozen:
                os.kill(pid, signal.SIGCONT)
        assert old.insert("after") == "committed"
        assert new.insert("refused") == "database is locked"
        old.process.kill()
        until(lambda: new.insert("last") == "committed")
        new.process.communicate()
    assert read_events(here) == {"before", "after", "last"}


def test_blocking_request_for_the_lock_of_lmdb_fails_on_a_second_mount(space: Claim) -> None:
    """These are the calls with which LMDB opens a database."""
    with (space.paths[0] / "lock.mdb").open("w+b") as first, (space.paths[1] / "lock.mdb").open("r+b") as second:
        fcntl.lockf(first, fcntl.LOCK_EX | fcntl.LOCK_NB, 1)
        first.truncate(8192)
        fcntl.lockf(first, fcntl.LOCK_SH | fcntl.LOCK_NB, 1)
        for request in (fcntl.LOCK_EX | fcntl.LOCK_NB, fcntl.LOCK_SH):
            with pytest.raises(BlockingIOError):
                fcntl.lockf(second, request, 1)
