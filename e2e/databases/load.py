"""Run `writer` against a database, and check that the servers have every commit that it saw acknowledged."""

import itertools
import os
import subprocess
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import NamedTuple

from curve_storage.errors import DeadlineExceeded
from e2e.databases import writer
from e2e.databases.servers import Database

SERVICE_TIMEOUT = 300.0


class Commit(NamedTuple):
    """An acknowledged transaction. The times are Unix times; all nodes share this machine's clock."""

    number: int
    started: float
    ended: float


class Load:
    """Transactions of `rows` rows, which each connection starts at most every `interval` seconds."""

    def __init__(self, database: Database, rows: int = 2, interval: float = 0.2) -> None:
        self._database = database
        self._rows = rows
        self._interval = interval
        self._first = time.time_ns() // 1000
        self._output: Path | None = None
        self._commits: list[Commit] = []

    @contextmanager
    def running(self, node: str = "", *, until_deleted: bool = False) -> Iterator[Load]:
        """Commit through the write Service from a pod on `node`, from before the block until after it.

        With `until_deleted`, the block deletes the database, so no commit is expected afterwards.
        """
        database = self._database
        box = self._database.box
        program = ["python3", "-c", Path(writer.__file__).read_text(), str(self._first), str(self._interval)]
        program += [database.insert(self._rows), *database.client_command(database.write_service)]
        command = box.command("kubectl", "exec", "--stdin", database.client_pod(node), "--", *program)
        with tempfile.NamedTemporaryFile() as output:
            self._output = Path(output.name)
            environment = os.environ | box.environment()
            with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=output, env=environment) as process:
                try:
                    self.await_service(time.time())
                    yield self
                    if not until_deleted:
                        self.await_service(time.time())
                        process.communicate(timeout=60)
                finally:
                    process.kill()
            self._commits = self.commits()
            self._output = None

    def commits(self) -> list[Commit]:
        if self._output is None:
            return self._commits
        complete_lines = self._output.read_text().split("\n")[:-1]
        return [Commit(int(number), float(start), float(end)) for number, start, end in map(str.split, complete_lines)]

    def await_service(self, since: float, count: int = 20) -> float:
        """Wait for `count` commits that started after the Unix time `since`, and return when the first one ended."""

        def ends() -> list[float]:
            return [commit.ended for commit in self.commits() if commit.started > since]

        self._database.box.wait(f"{self._database.title} commits", lambda: len(ends()) >= count, SERVICE_TIMEOUT)
        return min(ends())

    def longest_pause(self) -> float:
        """Return the longest time in seconds without a commit."""
        return max(b - a for a, b in itertools.pairwise(sorted(commit.ended for commit in self.commits())))

    def verify(self, *servers: str, before: float = float("inf")) -> int:
        """Assert that the servers get every commit and no partial transaction, and return the number of commits.

        Only commits that were acknowledged before the Unix time `before` count. The default is to check all servers.
        """
        expected = {commit.number for commit in self.commits() if commit.ended < before}
        assert expected
        for server in servers or self._database.servers():
            self._verify_server(server, expected)
        return len(expected)

    def _verify_server(self, server: str, expected: set[int]) -> None:
        def missing() -> set[int]:
            query = f"SELECT number, count(*) FROM ledger WHERE number >= {self._first} GROUP BY number"
            found = [line.split() for line in self._database.sql(server, query).splitlines()]
            assert all(int(rows) == self._rows for _, rows in found), f"{server} has a partial transaction"
            return expected - {int(number) for number, _ in found}

        # Missing data must fail as an assertion, because the suite retries tests that time out.
        with suppress(DeadlineExceeded):
            self._database.box.wait(f"{server} has every commit", lambda: not missing(), 180, every=1)
            return
        assert not missing(), f"{server} lacks acknowledged commits"
