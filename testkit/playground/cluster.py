"""Start a playground cluster for a benchmark, and clean up after benchmarks that were killed.

Each run keeps its files in a `curve-bench-*` directory and holds a lock on it. An unlocked directory therefore belongs
to a killed run. The next benchmark stops that run's playgrounds and marked processes before it starts.
"""

import asyncio
import fcntl
import os
import shutil
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path

from curve_storage.consensus.config import LogConfig
from curve_storage.playground import Playground, PlaygroundOptions
from curve_storage.playground.layout import kind_of
from curve_storage.playground.processes import ProcessIdentity, command_line, find_marked, terminate
from curve_storage.playground.state import Place
from curve_storage.startup.tls_mode import TlsMode
from testkit.playground import proc_stats

PREFIX = "curve-bench-"
_LOCK = "owner"
UP_TIMEOUT = 180.0
LOG_SIZE = LogConfig().max_size
"""The size of a WAL in production, which is larger than the playground's default."""
_starting = threading.Lock()
"""Lets one cluster start at a time. Otherwise two could choose the same port before either listens on it."""

LogFunction = Callable[[str], None]


def progress(prefix: str = "") -> LogFunction:
    """Return a function that prints messages to stderr with the seconds elapsed since this call."""
    started = time.monotonic()

    def report(text: str) -> None:
        print(f"{time.monotonic() - started:6.1f} s  {prefix}{text}", file=sys.stderr, flush=True)

    return report


def require(*programs: str) -> None:
    """Exit with an error unless this process is root and all `programs` are installed."""
    missing = [] if os.geteuid() == 0 else ["root"]
    missing += [program for program in programs if shutil.which(program) is None]
    if missing:
        sys.exit(f"bench: needs {' and '.join(missing)}; `make tools` installs what Debian packages have")


@contextmanager
def workspace(parent: Path | None, report: LogFunction) -> Iterator[Path]:
    """Yield a locked directory for one run below `parent` (default: the temporary directory), then delete it."""
    root = parent if parent is not None else Path(tempfile.gettempdir())
    remove_stale_runs(root, report)
    directory = Path(tempfile.mkdtemp(prefix=PREFIX, dir=root))
    with (directory / _LOCK).open("w") as owner:
        fcntl.flock(owner, fcntl.LOCK_EX)
        try:
            yield directory
        finally:
            shutil.rmtree(directory, ignore_errors=True)


def mark_of(directory: Path) -> str:
    """Return the environment marker that identifies the helper processes of the run in `directory`."""
    return directory.name


def remove_stale_runs(root: Path, report: LogFunction) -> list[Path]:
    """Remove the processes and directories that killed benchmarks left in `root`, and return those directories."""
    gone = []
    for directory in sorted(root.glob(f"{PREFIX}*")):
        try:
            owner = (directory / _LOCK).open("r+")
        except OSError:
            # This directory was not created by a benchmark.
            continue
        with owner:
            try:
                fcntl.flock(owner, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                # This benchmark is still running.
                continue
            report(f"removing what a killed benchmark has left in {directory}")
            terminate(find_marked(mark_of(directory)))
            for made in sorted(directory.glob("playground*")):
                for problem in asyncio.run(Playground(made).down(delete=True)):
                    report(f"warning: {problem}")
            shutil.rmtree(directory, ignore_errors=True)
            gone.append(directory)
    return gone


def find_chunkserver(playground: Playground, node: str) -> str:
    """Return the name of the first chunkserver on a node, such as "chunkserver2"."""
    layout = playground.layout()
    return next(name for name in layout.programs() if kind_of(name) == "chunkserver" and layout.node_of(name) == node)


def passes(size: int, log_size: int = LOG_SIZE) -> int:
    """Return how many times `size` bytes must be written until the chunkservers have created all WAL segments.

    Until then the disk writes everything twice. That is a one-time cost, which the jobs should not measure.
    """
    return -(-log_size // size)


class BenchmarkCluster:
    """A running playground cluster, as yielded by `benchmark_cluster`."""

    def __init__(self, playground: Playground) -> None:
        self.playground = playground

    def curve(self, *arguments: str) -> str:
        """Run the `curve` CLI and return its output, or raise RuntimeError with its error message."""
        layout = self.playground.layout()
        environment = {
            **os.environ,
            **self.playground.environment,
            "CURVE_CLIENT_CONFIG": str(layout.client_file),
            "CURVE_VOLUMEHOST": str(layout.host_socket),
        }
        done = subprocess.run(
            [sys.executable, "-m", "curve_storage.cli.main", *arguments],
            env=environment,
            capture_output=True,
            text=True,
            timeout=180,
        )
        if done.returncode:
            raise RuntimeError(f"curve {' '.join(arguments)}: {done.stderr.strip()}")
        return done.stdout.strip()

    def attach(
        self, target: str, gibibytes: int, path: str | None = None, *, encrypted: bool = False, pool: str = ""
    ) -> str:
        """Create and attach a volume, and return its loop device (target "fuse") or NBD socket (target "nbd")."""
        path = path or f"/bench-{target}"
        options = (["--encrypted"] if encrypted else []) + (["--pool", pool] if pool else [])
        self.curve("volume", "create", path, "--size", f"{gibibytes}Gi", *options)
        return self.curve("volume", "attach", path, *(("--nbd",) if target == "nbd" else ()))

    def remove(self, target: str, path: str | None = None) -> None:
        path = path or f"/bench-{target}"
        self.curve("volume", "detach", path)
        self.curve("volume", "delete", path, "--force")

    def processes(self) -> dict[ProcessIdentity, str]:
        """Return the name of each process. Data processes and their warm spares are all named "volume"."""
        state = self.playground.layout().state
        noted = {state.identity(name): name for name in state.processes}
        # The processes that a chunkserver has forked have its command line, and get its name.
        by_command = {tuple(command_line(known.pid)): name for known, name in noted.items() if known}
        return {
            known: noted.get(known) or by_command.get(tuple(command_line(known.pid)), "volume")
            for known in self.playground.processes()
        }

    def cpu_seconds(self) -> float:
        """Return the CPU time that the running processes have used."""
        return sum(usage.cpu for usage in proc_stats.read(self.processes()).values())


@contextmanager
def benchmark_cluster(
    directory: Path,
    report: LogFunction,
    *,
    disk_size: int,
    volumehost: bool = True,
    sparse: bool = False,
    backup_store: str | None = None,
    encryption_keys: Path | None = None,
    metaservers: int = 0,
    local_pools: tuple[str, ...] = (),
    log_size: int = LOG_SIZE,
    tls: TlsMode = TlsMode.ENCRYPT,
    environment: Mapping[str, str] | None = None,
    suffix: str = "",
    places: Mapping[str, Place] | None = None,
    processes_per_disk: int = 1,
) -> Iterator[BenchmarkCluster]:
    """Run a healthy three-chunkserver cluster in `directory`/playground`suffix` for the duration of the block.

    Like a cluster on Kubernetes, it uses tokens and mutual TLS. `environment` has additional variables
    for the daemons and the CLI, such as a PYTHONPATH with the packages of another commit.
    """
    node_sockets = _supports_node_sockets(environment or {})
    playground = Playground(directory / f"playground{suffix}", report, environment, node_sockets=node_sockets)
    options = PlaygroundOptions(
        disk_size=disk_size,
        log_size=log_size,
        tls=tls,
        volumehost=volumehost,
        sparse=sparse,
        backup_store=backup_store,
        encryption_keys=encryption_keys,
        files=metaservers > 0,
        metaservers=metaservers,
        local_pools=local_pools,
        places=places,
        processes_per_disk=processes_per_disk,
    )
    try:
        with _starting:
            asyncio.run(playground.up(options, timeout=UP_TIMEOUT))
        yield BenchmarkCluster(playground)
    finally:
        for problem in asyncio.run(playground.down(delete=True)):
            report(f"warning: {problem}")


def _supports_node_sockets(environment: Mapping[str, str]) -> bool:
    """Return False if PYTHONPATH has a commit that rejects `socket_directory`, as the baseline of the goals does."""
    packages = [Path(each, "curve_storage") for each in environment.get("PYTHONPATH", "").split(os.pathsep) if each]
    return all((each / "wire" / "node_sockets.py").exists() for each in packages if each.is_dir())
