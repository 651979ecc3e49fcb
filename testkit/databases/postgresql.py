"""Find the programs of the host's PostgreSQL, and run a server."""

import shutil
import tempfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

from testkit.sandbox import Daemons, command, succeeds

AS_POSTGRES = ["setpriv", "--reuid=postgres", "--regid=postgres", "--clear-groups", "--pdeathsig=KILL"]
_TIMEOUT_SECONDS = 300.0


def program(name: str) -> Path:
    """Return the path of a program of the newest installed PostgreSQL version, or raise RuntimeError."""
    found = list(Path("/usr/lib/postgresql").glob("*/bin/initdb"))
    if not found:
        raise RuntimeError("PostgreSQL is not installed. Run `make packages`.")
    return max(found, key=lambda path: float(path.parts[-3])).with_name(name)


@contextmanager
def postgres_server(data: Path) -> Iterator[Callable[..., str]]:
    """Run a server, and yield a function that runs a client program against it."""

    def run_client(name: str, *arguments: str) -> str:
        return command([str(program(name)), *connection, *arguments, "postgres"], timeout=_TIMEOUT_SECONDS)

    with tempfile.TemporaryDirectory() as scratch:
        shutil.chown(scratch, "postgres")
        daemons = Daemons(Path(scratch, "log"))
        connection = (f"--host={scratch}", "--username=postgres")
        options = ["-D", str(data), "-k", scratch, "--listen_addresses=", "--shared_buffers=256MB", "--autovacuum=off"]
        daemons.start("postgres", [*AS_POSTGRES, str(program("postgres")), *options])
        try:
            daemons.until(
                "PostgreSQL to start", lambda: succeeds([str(program("pg_isready")), *connection]), _TIMEOUT_SECONDS
            )
            yield run_client
        finally:
            daemons.stop(_TIMEOUT_SECONDS)
