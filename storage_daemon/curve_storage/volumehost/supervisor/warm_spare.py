"""Keep a data process started in advance, because importing its code is the slowest step of a takeover.

The warm spare has imported everything, and waits on a socket for its arguments and descriptors. It exits with its
volume host.

A *takeover* is the start of a new data process in place of one that has died. The I/O of applications waits meanwhile.
"""

import asyncio
import os
import socket
import subprocess
import sys
from collections.abc import Callable, Sequence
from pathlib import Path

import msgspec

from curve_storage.telemetry import logs
from curve_storage.volumehost.ipc import packet
from curve_storage.volumehost.ipc.messages import (
    SpareArguments,
)

_log = logs.get("spare")
# Seconds before a used spare is replaced, so that the process that is taking over gets the CPU first.
_REFILL_DELAY = 2.0
# Seconds by which the start of a spare is postponed at a time, while another data process is starting.
_POSTPONE_INTERVAL = 0.5
_UNUSED_SECONDS = 60.0
"""Seconds for which a spare is kept while the node has no data process of its kind, in case a pod is restarting."""
_MAX_POSTPONEMENTS = 120
_HOST_PID_VARIABLE = "CURVE_HOST_PID"
"""The environment variable that holds the PID of the volume host."""


def child_environment() -> dict[str, str]:
    """Return the environment for a data process, which includes the PID of this volume host."""
    return {**os.environ, _HOST_PID_VARIABLE: str(os.getpid())}


def is_orphaned() -> bool:
    """Return whether the volume host that started the current data process has exited."""
    # The kernel gives a process another parent when its own exits.
    return os.environ.get(_HOST_PID_VARIABLE, str(os.getppid())) != str(os.getppid())


class WarmSpare:
    """Keeps one idle data process started in advance (the spare), so that a crashed one is replaced quickly.

    The `root` argument appears on the spare's command line only to distinguish volume hosts in a process list.

    Attributes:
        is_other_process_starting: Returns whether a data process is still starting. I/O waits for that process, and
            on a busy node it competes with the spare for the container's CPU share. The start of a spare is
            therefore postponed, for one minute at most.
    """

    def __init__(self, root: Path, program: str) -> None:
        self.program = program
        self.is_other_process_starting: Callable[[], bool] = lambda: False
        self._root = root
        self._child: subprocess.Popen[bytes] | None = None
        self._socket: socket.socket | None = None
        self._refill: asyncio.TimerHandle | None = None
        self._closed = False
        self._unused_since: float | None = None

    @property
    def pid(self) -> int | None:
        """The PID of the idle spare process, if there is one."""
        return self._child.pid if self._child is not None else None

    def note_demand(self, is_needed: bool, now: float) -> None:
        """Record whether the idle spare process is needed, and end it if it has been unneeded for some time.

        It is needed while there is a data process that it could replace. `now` is the monotonic time. The next call of
        `take` schedules a new spare.
        """
        if is_needed or self._child is None:
            self._unused_since = None
        elif self._unused_since is None:
            self._unused_since = now
        elif now - self._unused_since >= _UNUSED_SECONDS:
            self._discard()

    def _discard(self) -> None:
        if self._child is not None and self._socket is not None:
            self._socket.close()
            self._child.kill()
            self._child.wait()
            self._child = self._socket = None

    def start(self, postponements_left: int = _MAX_POSTPONEMENTS) -> None:
        """Start the idle spare process unless it exists, postponing that while other data processes are starting."""
        if self._refill is not None:
            self._refill.cancel()
        self._refill = None
        if self._closed or self._child is not None:
            return
        if postponements_left and self.is_other_process_starting():
            self._refill = asyncio.get_running_loop().call_later(_POSTPONE_INTERVAL, self.start, postponements_left - 1)
            return
        ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        try:
            self._child = subprocess.Popen(
                [sys.executable, "-m", self.program, "--spare", str(theirs.fileno()), "--root", str(self._root)],
                stdin=subprocess.DEVNULL, pass_fds=(theirs.fileno(),), start_new_session=True, cwd="/",
                env=child_environment(),
            )  # fmt: skip
        except OSError as error:
            _log.warning(
                "failed to start a spare data process; replacing a crashed one will be slower", reason=str(error)
            )
            ours.close()
            return
        finally:
            theirs.close()
        ours.setblocking(False)
        self._socket = ours

    def take(self, arguments: Sequence[str], log: int, descriptor: int | None) -> subprocess.Popen[bytes] | None:
        """Make the idle spare process run as a data process with these arguments, and return it.

        It receives the log file and the FUSE descriptor. Returns None if no spare is available.
        """
        child = self._child
        connection = self._socket
        self._child = self._socket = None
        if self._refill is None and not self._closed:
            self._refill = asyncio.get_running_loop().call_later(_REFILL_DELAY, self.start)
        if child is None or connection is None:
            return None
        descriptors = [log] if descriptor is None else [log, descriptor]
        try:
            packet.send(connection, msgspec.to_builtins(SpareArguments(list(arguments))), descriptors)
        except OSError as error:
            _log.warning("failed to activate the spare data process; starting a new process instead", reason=str(error))
            child.kill()
            child.wait()
            return None
        finally:
            connection.close()
        return child

    def renew(self) -> None:
        """Kill the idle spare process and schedule a new one, which will run the currently installed code."""
        self._discard()
        if self._refill is None and not self._closed:
            self._refill = asyncio.get_running_loop().call_later(_REFILL_DELAY, self.start)

    def close(self) -> None:
        """Kill the idle spare process and start no more. Running data processes are not affected."""
        self._closed = True
        if self._refill is not None:
            self._refill.cancel()
        self._discard()


def await_arguments(descriptor: int) -> list[str] | None:
    """Block a data process that was started in advance until the volume host sends it its command-line arguments.

    Its output is then redirected to the log file that comes with them. Returns the arguments, or None if the volume
    host has exited.
    """
    connection = socket.socket(fileno=descriptor)
    try:
        received = packet.receive(connection)
    except OSError, ValueError:
        return None
    finally:
        connection.close()
    if received is None:
        return None
    message, descriptors = received
    log, *rest = descriptors
    for stream in (1, 2):
        os.dup2(log, stream)
    os.close(log)
    arguments = msgspec.convert(message, SpareArguments).arguments
    return arguments + (["--descriptor", str(rest[0])] if rest else [])
