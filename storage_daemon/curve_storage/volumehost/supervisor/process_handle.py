"""The volume host's handle for one data process: start or rediscover it, send requests, monitor it and stop it.

A data process runs in its own session, so it outlives the volume host unless their container ends too. It is identified
by its control socket. Its exit is detected through a pidfd, which works even if it is not a child of this process.

A process *hangs* if it does not answer on its control socket. `HangTimer` leaves out the time that it has waited for a
CPU, because the replacement of a starved process would be starved too. A request can therefore time out several times
before the process counts as hung and is killed.
"""

import asyncio
import os
import shutil
import signal
import socket
import subprocess
import sys
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path

import msgspec

from curve_storage.aio.repeat import note_progress
from curve_storage.clock import Clock, seconds_to_next_tick
from curve_storage.errors import CurveError, DeadlineExceeded, NewerVersion, Unavailable
from curve_storage.system import syscalls
from curve_storage.telemetry import logs
from curve_storage.volumehost.ipc import messages, packet
from curve_storage.volumehost.ipc.client import request
from curve_storage.volumehost.ipc.messages import (
    BaseOperation,
    GetDescriptor,
    Ping,
    Report,
    Stop,
    WaitReady,
)
from curve_storage.volumehost.supervisor.hang_timer import HangTimer
from curve_storage.volumehost.supervisor.warm_spare import WarmSpare, child_environment

_log = logs.get("data_process")
# Seconds that a new process may take to answer its first ping, even on a heavily loaded machine.
_STARTUP_TIMEOUT = 60.0
_POLL_INTERVAL = 0.02
# Seconds to wait for the remaining threads of a process that is exiting.
_EXIT_GRACE_SECONDS = 1.0
# Seconds to wait for an NBD client that is just closing its connection.
_DISCONNECT_GRACE_SECONDS = 1.0
_LOG_LIMIT = 4 << 20
"""Size in bytes above which the log file is rotated."""
_LOG_TAIL = 2048
"""Bytes of the log file that are quoted when a process exits during startup."""


# Positions among the fields of /proc/PID/stat that follow the name.
_STAT_PARENT = 1
_STAT_FLAGS = 6
_PF_EXITING = 4


class DataProcess:
    """A handle for a running data process.

    Attributes:
        control: The path of its control socket.
        report: Its most recent status report, which is empty until it has answered.
        exited: A future that completes when the process has exited.
    """

    def __init__(self, pid: int, control: Path, clock: Clock, child: subprocess.Popen[bytes] | None = None) -> None:
        """Open a pidfd for the process. Raises ProcessLookupError if the process does not exist."""
        self.pid = pid
        self.control = control
        self.report = Report()
        self._clock = clock
        self._child = child
        self._loop = asyncio.get_running_loop()
        self._pidfd = syscalls.pidfd_open(pid)
        self.exited: asyncio.Future[None] = self._loop.create_future()
        self._loop.add_reader(self._pidfd, self._on_exit)

    @classmethod
    def spawn(
        cls,
        program: str,
        arguments: Sequence[str],
        control: Path,
        descriptor: int | None,
        log_file: Path,
        clock: Clock,
        spare: WarmSpare | None,
    ) -> DataProcess:
        """Start a data process that runs the Python module `program` and inherits a copy of the FUSE descriptor.

        If `spare` has a process that was started in advance, that one is used.
        """
        log = _open_log(log_file)
        command = ["--control", str(control), *arguments]
        try:
            child = spare.take(command, log, descriptor) if spare is not None else None
            if child is None:
                if descriptor is not None:
                    command += ["--descriptor", str(descriptor)]
                child = subprocess.Popen(
                    [sys.executable, "-m", program, *command],
                    stdin=subprocess.DEVNULL,
                    stdout=log,
                    stderr=log,
                    pass_fds=() if descriptor is None else (descriptor,),
                    start_new_session=True,
                    cwd="/",
                    env=child_environment(),
                )
        finally:
            os.close(log)
        return cls(child.pid, control, clock, child)

    @classmethod
    async def find(cls, control: Path, clock: Clock, timeout: float) -> DataProcess | None:
        """Return the process that answers on a control socket, or None if there is none.

        A process that listens but hangs for `timeout` seconds is killed, and None is returned.

        Raises:
            NewerVersion: The process replies, but this version cannot read the reply. It is left alone.
        """
        if (pid := find_listener_pid(control)) is None:
            control.unlink(missing_ok=True)
            return None
        hang_timer = HangTimer(pid, clock)
        while True:
            try:
                report = await _call(control, Ping(), timeout)
                break
            except Unavailable:
                control.unlink(missing_ok=True)
                return None
            except DeadlineExceeded:
                if hang_timer.seconds() >= timeout:
                    await _kill_unresponsive(control, clock)
                    return None
        try:
            # Prefer the PID that the process reports, because that of the listener is 0 if it could not be determined.
            process = cls(report.pid or pid, control, clock)
        except ProcessLookupError:
            return None
        process.report = report
        return process

    def _on_exit(self) -> None:
        self._loop.remove_reader(self._pidfd)
        os.close(self._pidfd)
        self._pidfd = -1
        if self._child is not None:
            # Reap the child, so that it does not remain a zombie.
            self._child.poll()
        if not self.exited.done():
            self.exited.set_result(None)

    @property
    def alive(self) -> bool:
        return not self.exited.done()

    @property
    def _is_exiting(self) -> bool:
        try:
            return is_exiting(Path(f"/proc/{self.pid}/stat").read_text())
        except OSError:
            return False

    @property
    def is_child(self) -> bool:
        """Whether this volume host started the process, which means that they share a container."""
        if self._child is not None:
            return True
        try:
            return _stat_field(Path(f"/proc/{self.pid}/stat").read_text(), _STAT_PARENT) == os.getpid()
        except OSError:
            return False

    @property
    def was_terminated(self) -> bool:
        """Whether the process is a child of this one, and has exited because of SIGTERM."""
        # The first status means that the signal killed it, and the second that it handled the signal and then exited.
        return self._child is not None and self._child.returncode in (-signal.SIGTERM, 128 + signal.SIGTERM)

    @property
    def status(self) -> str:
        """A description of how the process exited. The exit status is known only for a child process."""
        code = self._child.returncode if self._child is not None else None
        if code is None:
            return "ended"
        return f"killed by {signal.Signals(-code).name}" if code < 0 else f"exit status {code}"

    async def call[ReplyT: msgspec.Struct](self, operation: BaseOperation[ReplyT], *, timeout: float) -> ReplyT:
        """Send a control request and return the reply.

        Raises:
            Unavailable: The process is not listening.
            DeadlineExceeded: The process did not reply in time.
            NewerVersion: This version cannot read the reply.
            CurveError: The process refused the request.
        """
        return await _call(self.control, operation, timeout)

    async def request_stop(self, *, timeout: float) -> None:
        """Ask the process to complete its pending requests, close its volume and exit. Errors are ignored."""
        try:
            await self.call(Stop(), timeout=timeout)
        except CurveError:
            # The process is already exiting or hangs. The caller kills it if necessary.
            pass

    async def fetch_descriptor(self, *, timeout: float) -> int:
        """Return a copy of the FUSE descriptor that the process serves. The caller must close it."""
        _, descriptors = await request(self.control, msgspec.to_builtins(GetDescriptor()), timeout=timeout)
        return descriptors[0]

    async def has_nbd_clients(self, *, timeout: float) -> bool:
        """Return whether clients use the volume as a network block device (NBD), allowing a moment to disconnect.

        Raises:
            DeadlineExceeded: The process did not reply, so it may have clients.
        """
        until = self._clock.monotonic() + _DISCONNECT_GRACE_SECONDS
        while self.alive:
            try:
                self.report = await self.call(Ping(), timeout=timeout)
            except Unavailable:
                # The process is alive but cannot be asked, so rely on its last report.
                return self.report.connections > 0
            if not self.report.connections:
                break
            if self._clock.monotonic() > until:
                return True
            await asyncio.sleep(_POLL_INTERVAL)
        return False

    async def wait_ready(self, timeout: float) -> Report:
        """Wait until the process is serving or on standby, and return its status report.

        During an upgrade, the new process is on *standby*: it has opened the volume, but the old one still serves.

        Raises:
            DeadlineExceeded: The process did not become ready in time.
            Unavailable: The process exited without giving a reason.
            CurveError: The error with which the process failed to start.
        """
        deadline = self._clock.monotonic() + timeout
        reported: Unavailable | None = None
        while True:
            left = deadline - self._clock.monotonic()
            if left <= 0:
                raise DeadlineExceeded(
                    f"the data process did not open the volume or file system within {timeout:g} s",
                    where=str(self.control),
                )
            if not self.alive:
                log = self.control.parent / "process.log"
                _log.error("a data process exited during startup", pid=self.pid, last_lines=_last_lines(log))
                raise reported or Unavailable(f"the data process exited during startup ({self.status})", where=str(log))
            try:
                self.report = await self.call(WaitReady(), timeout=left)
                return self.report
            except Unavailable as error:
                # An error about the control socket means that the process is not listening yet, or has exited.
                # Any other error is the reason that the process itself gives, shortly before it exits.
                if error.where != str(self.control):
                    reported = error
                await asyncio.wait([self.exited], timeout=_POLL_INTERVAL)

    async def watch(self, interval: float, hang_timeout: float, observe: Callable[[Report], None]) -> None:
        """Ping the process until it exits, and pass each report to `observe`.

        The process is killed if it hangs for `hang_timeout` seconds, as measured by `HangTimer`. This also returns if
        the process is stuck in the kernel while exiting. It is then still `alive`, but will never run again.
        """
        hang_timer = HangTimer(self.pid, self._clock)
        # A process gets more time for its first answer, because it may still be loading its code.
        allowed = max(_STARTUP_TIMEOUT, hang_timeout)
        while self.alive:
            if self._is_exiting:
                # The exit may not finish by itself. A thread that invalidates the kernel's page cache can be blocked on
                # a FUSE request that only the next data process will answer. So wait briefly, and then return.
                self.kill()
                await asyncio.wait([self.exited], timeout=_EXIT_GRACE_SECONDS)
                return
            try:
                self.report = await self.call(Ping(), timeout=hang_timeout)
                hang_timer = HangTimer(self.pid, self._clock)
                allowed = hang_timeout
                observe(self.report)
                await _rotate_log(self.control.parent / "process.log")
            except NewerVersion as error:
                # It does answer, and its replacement would run the same newer code.
                _log.error("cannot read the status of a data process; leaving it running", reason=str(error))
                hang_timer = HangTimer(self.pid, self._clock)
                interval_now = hang_timeout
            except CurveError as error:
                if hang_timer.seconds() >= allowed and self.alive:
                    _log.error(
                        "data process does not answer pings; killing and replacing it", pid=self.pid, reason=str(error)
                    )
                    self.kill()
                    await asyncio.wait([self.exited], timeout=hang_timeout)
                    return
                # Retry soon, because the process may just not be listening yet.
                interval_now = _POLL_INTERVAL * 5
            else:
                interval_now = seconds_to_next_tick(interval, self._clock.monotonic())
            note_progress()
            await asyncio.wait([self.exited], timeout=interval_now)

    def signal(self, number: signal.Signals) -> None:
        if self._pidfd >= 0:
            try:
                syscalls.pidfd_send_signal(self._pidfd, number)
            except ProcessLookupError:
                pass

    def kill(self) -> None:
        self.signal(signal.SIGKILL)

    async def wait_or_kill(self, timeout: float) -> None:
        """Wait for the process to exit, and kill it after `timeout` seconds."""
        await asyncio.wait([self.exited], timeout=timeout)
        if self.alive:
            self.kill()
            await asyncio.wait([self.exited], timeout=10.0)


async def _call[ReplyT: msgspec.Struct](control: Path, operation: BaseOperation[ReplyT], timeout: float) -> ReplyT:
    message, descriptors = await request(control, msgspec.to_builtins(operation), timeout=timeout)
    for descriptor in descriptors:
        os.close(descriptor)
    return messages.decode_reply(operation, message, where=str(control))


def find_listener_pid(control: Path) -> int | None:
    """Return the PID of the process that listens on a control socket, whether or not it replies.

    Returns:
        0 if the PID cannot be determined. None if no process listens, or if the listener is stuck in the kernel
        while exiting: such a process still has the socket but will never run again.
    """
    connection = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET | socket.SOCK_CLOEXEC | socket.SOCK_NONBLOCK)
    try:
        connection.connect(str(control))
        pid = packet.peer_pid(connection)
        return None if pid and is_exiting(Path(f"/proc/{pid}/stat").read_text()) else pid
    except BlockingIOError:
        # The listen backlog is full, so a process exists but its PID is unknown.
        return 0
    except OSError:
        return None
    finally:
        connection.close()


def has_running_process(directory: Path) -> bool:
    """Return whether a data process of the volume or mount in `directory` runs, even if it has no control socket.

    Such a process writes to the log file in that directory, which may have been rotated or deleted since.
    """
    for process in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):
            stdout = Path(os.readlink(process / "fd" / "1"))
            if stdout.parent == directory.resolve() and not is_exiting((process / "stat").read_text()):
                return True
    return False


def is_exiting(stat: str) -> bool:
    """Return whether the content of /proc/PID/stat shows a process that is exiting (PF_EXITING)."""
    return bool(_stat_field(stat, _STAT_FLAGS) & _PF_EXITING)


def _stat_field(stat: str, position: int) -> int:
    """Return a number from the content of /proc/PID/stat, counting from the field after the process's name."""
    # The name is in parentheses, and can contain any character.
    _, _, after_name = stat.rpartition(")")
    return int(after_name.split()[position])


async def _kill_unresponsive(control: Path, clock: Clock) -> None:
    """Kill the process that listens on a control socket but does not reply."""
    pid = find_listener_pid(control)
    # The PID is 0 if it is unknown, and 1 is the init process, which must never be killed.
    if pid is None or pid <= 1:
        return
    try:
        process = DataProcess(pid, control, clock)
    except ProcessLookupError, OSError:
        return
    _log.error("killing a data process that does not answer on its control socket", pid=pid)
    await process.wait_or_kill(0.0)


def _last_lines(log: Path) -> str:
    """Return the end of a process's log, which is removed together with a mount or attachment that failed."""
    try:
        with log.open("rb") as file:
            file.seek(max(0, log.stat().st_size - _LOG_TAIL))
            return file.read(_LOG_TAIL).decode(errors="replace")
    except OSError:
        return ""


async def _rotate_log(path: Path) -> None:
    """Move the content of a long log to another file. The running process keeps appending to `path`."""
    with suppress(OSError):
        if path.stat().st_size > _LOG_LIMIT:
            with suppress(OSError):
                await asyncio.to_thread(shutil.copy, path, path.with_suffix(".log.old"))
            os.truncate(path, 0)


def _open_log(path: Path) -> int:
    try:
        if path.stat().st_size > _LOG_LIMIT:
            path.replace(path.with_suffix(".log.old"))
    except FileNotFoundError:
        pass
    return os.open(path, os.O_WRONLY | os.O_CREAT | os.O_APPEND | os.O_CLOEXEC, 0o600)
