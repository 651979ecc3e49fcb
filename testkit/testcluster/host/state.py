"""Persist the state that teardown needs, and serialize operations on the test cluster.

The state file is updated as startup proceeds, so that a later command can clean up after a crash at any point.
"""

import fcntl
import json
import os
import socket
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path
from typing import Any

from curve_storage.errors import DeadlineExceeded
from testkit.testcluster.paths import NAME, ClusterPaths

BOOT_ID = Path("/proc/sys/kernel/random/boot_id")


def start_time(pid: int) -> int | None:
    """Return the start time of a process in clock ticks since boot, or None if it does not exist."""
    try:
        text = Path(f"/proc/{pid}/stat").read_text()
    except OSError:
        return None
    return int(text.rpartition(")")[2].split()[19])


@dataclass(frozen=True)
class State:
    """The persisted state of the test cluster.

    Attributes:
        cache: The cache directory that the cluster was started with.
        boot: The host's boot ID.
        phase: "starting", "up" or "stopping".
        supervisor: The supervisor's PID and start time.
        sysctls: The previous and the new value of each changed sysctl.
        api_port: The loopback port of the API server.
    """

    cache: str
    boot: str
    phase: str = "starting"
    nodes: int = 3
    supervisor: tuple[int, int] | None = None
    sysctls: dict[str, list[str]] = field(default_factory=dict)
    api_port: int = 0

    @property
    def places(self) -> ClusterPaths:
        return ClusterPaths(Path(self.cache))

    def supervisor_pid(self) -> int | None:
        """Return the supervisor's PID, or None if it has exited, even if the PID has since been reused."""
        if self.supervisor is None or self.boot != boot_id():
            return None
        pid, started = self.supervisor
        return pid if start_time(pid) == started else None


def boot_id() -> str:
    return BOOT_ID.read_text().strip()


class StateFile:
    """Reads and atomically writes the cluster's state as JSON."""

    def __init__(self, path: Path) -> None:
        self._path = path

    def load(self) -> State | None:
        """Return the saved state, or None if there is no test cluster."""
        try:
            content: dict[str, Any] = json.loads(self._path.read_text())
        except FileNotFoundError:
            return None
        if content.get("supervisor"):
            content["supervisor"] = tuple(content["supervisor"])
        return State(**content)

    def save(self, state: State) -> State:
        """Replace the state file atomically."""
        self._path.parent.mkdir(mode=0o700, exist_ok=True)
        temporary = self._path.with_suffix(".new")
        with temporary.open("w") as file:
            json.dump(asdict(state), file, indent=1)
            file.flush()
            os.fsync(file.fileno())
        os.replace(temporary, self._path)
        return state

    def update(self, **changes: Any) -> State:
        present = self.load()
        assert present is not None, "there is a state file from the first step on"
        return self.save(replace(present, **changes))

    def remove(self) -> None:
        self._path.unlink(missing_ok=True)


@contextmanager
def cluster_lock(timeout: float = 600.0) -> Iterator[None]:
    """Hold the lock that lets only one command at a time modify the test cluster.

    The lock is an abstract Unix socket, so it leaves no file and is released when its owner exits.
    """
    end = time.monotonic() + timeout
    with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as lock:
        while True:
            try:
                lock.bind(f"\0{NAME}")
                break
            except OSError as error:
                if time.monotonic() > end:
                    raise DeadlineExceeded(
                        "another command is modifying the test cluster",
                        where=NAME,
                        todo="Wait for it to finish or stop it, then retry.",
                    ) from error
                time.sleep(0.1)
        yield


@contextmanager
def image_cache_lock(places: ClusterPaths) -> Iterator[None]:
    """Hold the lock on the image cache, which all test clusters on the host share."""
    places.cache.mkdir(parents=True, exist_ok=True)
    with (places.cache / ".images-lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        yield
