"""Start daemons that outlive the `curve` command, and identify them again later.

A process belongs to the playground if both its PID and its start time match the recorded ones, since PIDs are reused.
It also belongs to it if its environment contains the playground's mark, a random ID in $CURVE_PLAYGROUND_ID. The mark
finds processes that were started just before a crash, and the data processes that the volume host starts.
"""

import os
import signal
import subprocess
import time
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path

from curve_storage.errors import Unavailable

MARK = "CURVE_PLAYGROUND_ID"
_TICKS = os.sysconf("SC_CLK_TCK")


@dataclass(frozen=True)
class ProcessIdentity:
    """A PID and its start time (clock ticks since boot, field 22 of /proc/PID/stat), unique until the next reboot."""

    pid: int
    started: int


@dataclass(frozen=True)
class ProcessUsage:
    """The state and resource usage of a process."""

    # The state letter in /proc/PID/stat, such as R, S, D, T or Z.
    state: str
    cpu_seconds: float
    # The resident set size in bytes.
    memory: int


# Positions among the fields that `_stat` returns; see proc_pid_stat(5).
_STATE = 0
_USER_TICKS = 11
_SYSTEM_TICKS = 12
_THREADS = 17
_START_TIME = 19
_RESIDENT_PAGES = 21


def _stat(pid: int) -> list[str] | None:
    try:
        text = Path(f"/proc/{pid}/stat").read_text()
    except OSError:
        return None
    # The command name in parentheses may contain any character, so split after its closing parenthesis.
    return text[text.rindex(")") + 2 :].split()


def identity(pid: int) -> ProcessIdentity | None:
    """Return the identity of a process, or None if it has exited.

    A zombie counts as exited only once its other threads are gone, because until then it holds its ports and locks.
    """
    fields = _stat(pid)
    if fields is None or (fields[_STATE] in ("Z", "X") and int(fields[_THREADS]) <= 1):
        return None
    return ProcessIdentity(pid, int(fields[_START_TIME]))


def is_alive(known: ProcessIdentity | None) -> bool:
    return known is not None and identity(known.pid) == known


def usage(pid: int) -> ProcessUsage | None:
    fields = _stat(pid)
    if fields is None:
        return None
    page = os.sysconf("SC_PAGE_SIZE")
    return ProcessUsage(
        fields[_STATE],
        (int(fields[_USER_TICKS]) + int(fields[_SYSTEM_TICKS])) / _TICKS,
        int(fields[_RESIDENT_PAGES]) * page,
    )


def command_line(pid: int) -> list[str]:
    """Return the arguments of a process, or an empty list if they cannot be read."""
    try:
        data = Path(f"/proc/{pid}/cmdline").read_bytes()
    except OSError:
        return []
    return os.fsdecode(data).removesuffix("\0").split("\0")


def holds_open(pid: int, path: str) -> bool:
    """Return whether the process has `path` open. Return False if its descriptors cannot be inspected."""
    try:
        descriptors = os.listdir(f"/proc/{pid}/fd")
    except OSError:
        return False
    for descriptor in descriptors:
        try:
            if os.readlink(f"/proc/{pid}/fd/{descriptor}") == path:
                return True
        # The descriptor was closed in the meantime.
        except OSError:
            continue
    return False


def spawn(argv: list[str], log: Path, environment: dict[str, str], namespace: str = "") -> ProcessIdentity:
    """Start a process in a new session, appending its output to `log`, or raise Unavailable.

    `namespace` is the path of a network namespace in which to start it.
    """
    # nsenter calls exec, so the PID, the start time and the command line are those of the program itself.
    enter = ["nsenter", f"--net={namespace}", "--"] if namespace else []
    with log.open("ab") as output:
        try:
            child = subprocess.Popen(
                [*enter, *argv],
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=subprocess.STDOUT,
                start_new_session=True,
                env=environment,
                cwd="/",
            )
        except OSError as error:
            raise Unavailable(
                f"cannot start the program: {error.strerror}",
                where=(enter or argv)[0],
                todo="Check that the program is installed",
            ) from error
    started = identity(child.pid)
    # The process is meant to outlive this one and is monitored through /proc. This stops Popen from tracking it.
    child.returncode = 0
    # If the process has exited already, no process matches this start time, so it counts as dead.
    return started or ProcessIdentity(child.pid, -1)


def find_marked(mark: str, *, variable: str = MARK) -> list[ProcessIdentity]:
    """Return all other running processes whose environment `variable` is `mark`, the random ID of one playground."""
    wanted = f"{variable}={mark}".encode()
    found: list[ProcessIdentity] = []
    for entry in os.listdir("/proc"):
        if not entry.isdigit() or int(entry) == os.getpid():
            continue
        try:
            environment = Path(f"/proc/{entry}/environ").read_bytes()
        except OSError:
            continue
        if wanted in environment.split(b"\0"):
            known = identity(int(entry))
            if known is not None:
                found.append(known)
    return found


def terminate(processes: Iterable[ProcessIdentity], *, timeout: float = 5.0) -> list[ProcessIdentity]:
    """Send SIGTERM, and SIGKILL after `timeout` seconds. Return the processes that have still not exited."""
    remaining = [known for known in processes if is_alive(known)]
    for known in remaining:
        send(known, signal.SIGTERM)
        # A stopped process would not handle SIGTERM.
        send(known, signal.SIGCONT)
    deadline = time.monotonic() + timeout
    return kill(_wait(remaining, deadline))


def kill(processes: list[ProcessIdentity]) -> list[ProcessIdentity]:
    """Send SIGKILL to all processes, and return those that do not exit because of uninterruptible sleep."""
    for known in processes:
        send(known, signal.SIGKILL)
    return _wait(processes, time.monotonic() + 5.0)


def send(known: ProcessIdentity, signum: int) -> bool:
    """Send a signal, or return False if the process has exited.

    The check and the signal are not atomic, but a PID is not reused that quickly.
    """
    if not is_alive(known):
        return False
    try:
        os.kill(known.pid, signum)
    except ProcessLookupError:
        return False
    return True


def _wait(processes: list[ProcessIdentity], deadline: float) -> list[ProcessIdentity]:
    while True:
        processes = [known for known in processes if is_alive(known)]
        if not processes or time.monotonic() >= deadline:
            return processes
        time.sleep(0.02)
