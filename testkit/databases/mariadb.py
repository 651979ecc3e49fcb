"""Run a MariaDB server for a benchmark or a test. It listens only on a Unix socket and ignores the host's settings."""

import shutil
import subprocess
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

PROGRAMS = ("mariadbd", "mariadb", "mariadb-install-db")
_TIMEOUT = 300.0
_SETTINGS = (
    "--user=root",
    "--innodb-flush-log-at-trx-commit=1",
    # A small log and a small buffer pool make the server overwrite its log and write pages within seconds.
    "--innodb-log-file-size=8M",
    "--innodb-buffer-pool-size=8M",
)


class MariaDb:
    """A server with the database `test`. Its socket and its log are in the new local directory `scratch`.

    `options` are further options of mariadbd, which override the defaults.
    """

    def __init__(self, scratch: Path, *options: str) -> None:
        if not all(map(shutil.which, PROGRAMS)):
            raise RuntimeError("MariaDB is not installed. Run `make packages`.")
        scratch.mkdir(mode=0o700)
        self._scratch = scratch
        self._settings = (*_SETTINGS, *options)
        self._socket = f"--socket={scratch / 'socket'}"
        self.log = scratch / "server.log"
        self.client = [
            "mariadb",
            "--no-defaults",
            self._socket,
            "--batch",
            "--skip-column-names",
            "--unbuffered",
            "test",
        ]

    def create(self, data: Path) -> None:
        """Create the data directory `data`. Initializing it on the local disk and copying it is much faster."""
        local = self._scratch / "data"
        command = ["mariadb-install-db", "--no-defaults", f"--datadir={local}", "--skip-name-resolve", *self._settings]
        subprocess.run(command, check=True, stdout=subprocess.DEVNULL, timeout=_TIMEOUT)
        # A server that is killed during its first run may not start again, on any file system.
        with self.running(local) as server:
            self.stop(server)
        shutil.rmtree(local / "sys")
        shutil.copytree(local, data)
        subprocess.run(["sync", data, *data.rglob("*")], check=True, timeout=_TIMEOUT)

    @contextmanager
    def running(self, data: Path) -> Iterator[subprocess.Popen[bytes]]:
        """Yield the server's process once it accepts queries, and kill it afterwards."""
        command = ["setpriv", "--pdeathsig=KILL", "mariadbd", "--no-defaults", f"--datadir={data}", self._socket]
        command += ["--skip-networking", f"--pid-file={self._scratch / 'pid'}", *self._settings]
        with self.log.open("ab") as log, subprocess.Popen(command, stdout=log, stderr=log, cwd="/") as server:
            try:
                deadline = time.monotonic() + _TIMEOUT
                while self._run("select 1").returncode:
                    if server.poll() is not None or time.monotonic() > deadline:
                        raise RuntimeError(f"MariaDB did not start in {data}:\n{self.log.read_text()[-3000:]}")
                    time.sleep(0.1)
                yield server
            finally:
                server.kill()

    def stop(self, server: subprocess.Popen[bytes]) -> None:
        """Shut the server down cleanly."""
        server.terminate()
        if server.wait(_TIMEOUT):
            raise RuntimeError(f"MariaDB did not shut down cleanly:\n{self.log.read_text()[-3000:]}")

    def query(self, sql: str) -> list[list[str]]:
        """Run statements in one session, and return the rows of their results. Raises RuntimeError."""
        done = self._run(sql)
        if done.returncode:
            raise RuntimeError(f"a MariaDB query failed: {done.stderr}")
        return [line.split("\t") for line in done.stdout.splitlines()]

    def _run(self, sql: str) -> subprocess.CompletedProcess[str]:
        return subprocess.run(self.client, input=sql, capture_output=True, text=True, timeout=_TIMEOUT)
