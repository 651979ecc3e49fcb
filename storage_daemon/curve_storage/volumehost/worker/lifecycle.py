"""The life cycle that all data processes share, and how they execute the volume host's control requests.

The volume host starts each data process in its own session (setsid(2)), so that it outlives the host. The process
passes through the stages opening, serving and stopping. During a live upgrade it waits in the stage standby after
opening, until the host sends `Go`.
SIGINT stops it at once. SIGTERM comes when the node shuts down, and stops it once it is unused or stalled.

A process that takes over a FUSE descriptor (`--takeover`) asks the kernel to resend the requests that its predecessor
left unanswered. Before Linux 6.9 the kernel cannot do that, so the predecessor saves them (`TakeoverFiles`). A process
is an *orphan* if the volume host that started it has exited before it began to serve.

A request must not fail merely because its process is being replaced. The new process of an upgrade may fence the old
one by opening the volume, so the host first sends `Prepare` to the old one. From then on, that process *withholds*
errors: it leaves failed requests unanswered, and its successor runs them again. `Resume` undoes that if the upgrade is
cancelled.

A process ends in one of these ways, all of which set `_finished`:

- `_stop` follows `Stop` or a signal, and gives the requests in flight a moment to complete.
- `_exit_for_successor` does not wait for them. It is for a process that is fenced, or has withheld a reply.
- `_fail` follows an error during the start, and waits until the host has fetched that error.
- The kernel ends the FUSE connection, or an orphan stops waiting.
"""

import argparse
import asyncio
import errno
import gc
import os
import select
import signal
import socket
from abc import ABC, abstractmethod
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Protocol, assert_never

import msgspec

from curve_storage import __version__
from curve_storage.aio.repeat import loop_reports
from curve_storage.clock import SystemClock
from curve_storage.errors import CurveError, FailedPrecondition
from curve_storage.fuse.handshake import SessionParameters
from curve_storage.fuse.ops import Operations
from curve_storage.fuse.session import FuseSession
from curve_storage.fuse.statistics import SessionStatistics
from curve_storage.fuse.summary import SessionSummary
from curve_storage.system import allocator
from curve_storage.system.collector_pauses import limit_pauses
from curve_storage.telemetry import logs
from curve_storage.volumehost.ipc import messages
from curve_storage.volumehost.ipc.error_details import ErrorDetails
from curve_storage.volumehost.ipc.messages import (
    Acquire,
    Done,
    GetDescriptor,
    Go,
    Operation,
    Ping,
    Prepare,
    Report,
    Resize,
    Resume,
    Stop,
    WaitReady,
    WithheldReply,
    WorkerStage,
)
from curve_storage.volumehost.ipc.server import ControlServer, Reply
from curve_storage.volumehost.supervisor.warm_spare import is_orphaned
from curve_storage.volumehost.worker import shutdown
from curve_storage.volumehost.worker.takeover_files import TakeoverFiles

if TYPE_CHECKING:
    from curve_storage.fs.client.cipher import FileCipher

# Seconds that a stopping process gets to complete its requests. The successor receives the rest again.
DRAIN_TIMEOUT = 1.0
_CLOSE_TIMEOUT = 3.0
"""Timeout in seconds for closing the volume or file system."""
_RETRY_INTERVAL = 0.5
_SLOW_REQUEST_SECONDS = 1.0
"""The age at which a request counts as stalled during a shutdown."""
# Seconds that an orphaned process waits to be found while a new volume host is running.
_ORPHAN_TIMEOUT = 20.0
_log = logs.get("worker")


class Worker(ABC):
    """The base class of data processes.

    Args:
        arguments: The parsed command line.
        what: The kind of object that is served, for messages, such as "the volume".
        where: The name of that object.
    """

    def __init__(self, arguments: argparse.Namespace, what: str, where: str) -> None:
        self._arguments = arguments
        self._what = what
        self._where = where
        self._clock = SystemClock()
        self._stage = WorkerStage.OPENING
        self._stall_reason: str | None = f"opening {what}"
        self._error: CurveError | None = None
        self._session: FuseSession | None = None
        # What the kernel negotiated for the FUSE connection. Messages and the command line call it `facts`.
        self._fuse_parameters = (
            msgspec.json.decode(arguments.facts, type=SessionParameters) if arguments.facts else None
        )
        self._takeover_files = TakeoverFiles(arguments.control.parent)
        self._cipher: FileCipher | None = None
        """Encrypts the requests that are saved for the next process."""
        # Whether the process was started for an upgrade, and has not received `Go` yet.
        self._awaits_go: bool = arguments.standby
        self._termination: asyncio.Task[None] | None = None
        self._ready = asyncio.Event()
        self._finished = asyncio.Event()
        self._control = ControlServer(arguments.control, self._handle)

    @abstractmethod
    async def _open(self) -> None:
        """Connect to the cluster and open the volume or file system, without serving I/O yet. Raises CurveError.

        The previous data process may still be serving.
        """

    @abstractmethod
    async def _serve(self) -> None:
        """Start serving I/O. The implementation must call `_mark_serving` or `_start_session`."""

    @abstractmethod
    async def _close(self) -> None:
        """Close the volume or file system before the process exits. Raises CurveError or OSError."""

    async def _on_drained(self) -> None:  # noqa: B027
        """Hook for subclasses, called during a stop after the requests in flight have had their time to complete.

        Those that are still unfinished are cancelled afterwards.
        """

    async def _on_stopped(self) -> None:  # noqa: B027
        """Hook for subclasses, called during a stop once the process no longer replies to FUSE requests."""

    @abstractmethod
    def _is_mounted(self) -> bool:
        """Return whether a file system depends on this process, in any mount namespace. It must not block."""

    def _end_connection(self) -> None:  # noqa: B027
        """Hook for subclasses, called after a stop by SIGTERM if no other process keeps the FUSE connection open."""

    async def run(self) -> int:
        """Run the process until it is stopped, and return its exit status."""
        loop = asyncio.get_running_loop()
        loop.add_signal_handler(signal.SIGINT, lambda: loop.create_task(self._stop()))
        loop.add_signal_handler(signal.SIGTERM, self._on_sigterm)
        if is_orphaned() and not _is_connection_alive(self._arguments.descriptor):
            # There is no connection to hand over, and another process may be using the socket's name by now.
            return 0
        self._control.start()
        opening = loop.create_task(self._wait_as_orphan() if is_orphaned() else self._open_and_serve())
        await self._finished.wait()
        opening.cancel()
        try:
            async with asyncio.timeout(_CLOSE_TIMEOUT):
                await self._close()
        except (CurveError, TimeoutError, OSError) as error:
            _log.warning(f"failed to close {self._what} cleanly", reason=repr(error))
        self._control.stop()
        if self._termination is not None:
            return 128 + signal.SIGTERM
        return 1 if self._stage is WorkerStage.FAILED else 0

    @property
    def _root(self) -> Path:
        """The volume host's root directory. The control socket is in `volumes/<id>` or `mounts/<id>` below it."""
        control: Path = self._arguments.control
        return control.parents[2]

    def _on_sigterm(self) -> None:
        if self._termination is None:
            self._termination = asyncio.get_running_loop().create_task(self._terminate())

    async def _terminate(self) -> None:
        """Keep serving while applications finish their writes and file systems are unmounted, and then stop."""
        _log.info(f"received SIGTERM; serving {self._what} until it is unused or stalled")
        try:
            await self._serve_until_unneeded()
        finally:
            # The volume host may have stopped this process for a successor meanwhile, or the connection may have ended.
            if not self._is_exiting:
                was_serving = self._stage is WorkerStage.SERVING
                await self._stop()
                if was_serving and self._is_last_holder():
                    # No successor can get the descriptor, so the remaining requests must fail instead of hanging.
                    self._end_connection()

    async def _serve_until_unneeded(self) -> None:
        timer = shutdown.ShutdownTimer(self._clock.monotonic())
        statistics = None
        while self._stage is WorkerStage.SERVING:
            report = self._report()
            # Changed statistics show that requests have completed since the last iteration.
            is_active = report.inflight > 0 or report.statistics != statistics
            statistics = report.statistics
            if reason := timer.reason_to_stop(
                self._clock.monotonic(),
                is_needed=is_active or self._is_mounted(),
                is_stalled=bool(report.stalled) or report.oldest >= _SLOW_REQUEST_SECONDS,
            ):
                _log.info(f"stopped serving {self._what} after SIGTERM", reason=reason)
                return
            await asyncio.sleep(_RETRY_INTERVAL)

    def _is_last_holder(self) -> bool:
        """Return whether the FUSE connection is alive, and the keeper is certainly not running."""
        return _is_connection_alive(self._arguments.descriptor) and _is_refused(self._root / "keeper.sock")

    @property
    def _is_exiting(self) -> bool:
        return self._stage is WorkerStage.STOPPING or self._finished.is_set()

    async def _wait_as_orphan(self) -> None:
        """Hold the FUSE descriptor open without serving, because the volume host that started this process has exited.

        This process must not serve: the next volume host may have searched before it had a control socket, and started
        another one. It must not exit either, because it may hold the last copy of the descriptor. A volume host that
        finds it takes the descriptor if necessary, and then kills it, as it does with every process on standby.
        """
        _log.warning(
            "volume host exited while this data process was starting; keeping the FUSE connection open but idle"
        )
        self._stage = WorkerStage.STANDBY
        # The time runs only while a volume host is listening, because no other can ask for the descriptor.
        left = _ORPHAN_TIMEOUT
        host = self._root / "host.sock"
        while left > 0 and _is_connection_alive(self._arguments.descriptor):
            await asyncio.sleep(_RETRY_INTERVAL)
            left = left - _RETRY_INTERVAL if _is_listening(host) else _ORPHAN_TIMEOUT
        self._finished.set()

    async def _open_and_serve(self) -> None:
        try:
            await self._open()
            self._stall_reason = None
            # Keep the pauses of Python's garbage collector short, by excluding long-lived objects from it.
            limit_pauses()
            # Successful requests create hardly any reference cycles, but each collection visits the cached metadata.
            gc.set_threshold(20_000)
            allocator.release_free_memory_regularly()
            if self._arguments.standby:
                self._stage = WorkerStage.STANDBY
                self._ready.set()
            else:
                await self._serve()
        except CurveError as error:
            self._fail(error)
        # Even a bug must be reported, or the volume host would wait until its timeout.
        except Exception as error:
            _log.exception(f"cannot open {self._what}")
            self._fail(FailedPrecondition(f"cannot open {self._what}: {error!r}", where=self._where))

    async def _pause_or_raise(self, error: CurveError) -> None:
        """Sleep before the next attempt to open the volume or file system, or raise `error` if it is permanent.

        A process that takes over an existing FUSE connection never gives up, because applications are using that mount.
        """
        if not error.retryable and not self._arguments.takeover:
            raise error
        if self._stall_reason != str(error):
            _log.warning(f"failed to open {self._what}; retrying", reason=str(error))
        self._stall_reason = str(error)
        await asyncio.sleep(_RETRY_INTERVAL)

    def _start_session(self, ops: Operations, on_end: Callable[[], None]) -> FuseSession:
        self._session = session = FuseSession(
            self._arguments.descriptor, ops, clock=self._clock, parameters=self._fuse_parameters,
            on_negotiated=self._on_negotiated,
            on_end=on_end, on_long_running=self._takeover_files.save_long_running,
        )  # fmt: skip
        # The saved requests are removed from the disk even without a takeover. They then belong to an earlier
        # connection, and the session ignores them.
        session.start(
            takeover=self._arguments.takeover,
            inherited=self._takeover_files.take_requests(self._cipher),
            long_running=self._takeover_files.load_long_running(),
        )
        # The kernel sends INIT only once for each connection, so a successor uses the parameters of its command line.
        if self._fuse_parameters is not None:
            self._on_negotiated(self._fuse_parameters)
        return session

    def _save_requests(self, session: FuseSession) -> None:
        """Save the unanswered requests for the successor, if the kernel cannot resend them."""
        if self._fuse_parameters is None or self._fuse_parameters.supports_resend:
            return
        if requests := session.give_up_unanswered():
            self._takeover_files.save_requests(requests, self._cipher)

    def _on_negotiated(self, parameters: SessionParameters) -> None:
        self._fuse_parameters = parameters
        self._mark_serving()

    def _mark_serving(self) -> None:
        self._stage = WorkerStage.SERVING
        self._ready.set()
        _log.info("the data process started serving I/O requests", path=self._where, takeover=self._arguments.takeover)

    def _fail(self, error: CurveError) -> None:
        _log.error(f"failed to start serving {self._what}; the data process exits", reason=str(error))
        self._error = error
        self._stage = WorkerStage.FAILED
        self._ready.set()
        # Stay alive long enough for the volume host to fetch the error.
        asyncio.get_running_loop().call_later(10.0, self._finished.set)

    def _exit_for_successor(self) -> None:
        """Exit without failing any request, so that a successor receives the unanswered ones again."""
        if self._session is not None:
            self._session.stop_reading()
            self._session.withhold_errors = True
            self._save_requests(self._session)
        self._finished.set()

    async def _stop(self) -> None:
        """Stop serving, and leave the unfinished requests to the successor."""
        if self._stage is WorkerStage.STOPPING:
            # The caller may start a successor next, which must find the saved requests.
            await self._finished.wait()
            return
        self._stage = WorkerStage.STOPPING
        if self._session is not None:
            self._session.stop_reading()
            await self._session.drain(DRAIN_TIMEOUT)
            await self._on_drained()
            # On an old kernel, saving also stops all replies, so that no request is both answered here and run again by
            # the successor. `abandon` then cancels the unfinished ones without answering them.
            self._save_requests(self._session)
            self._session.abandon()
        await self._on_stopped()
        asyncio.get_running_loop().call_soon(self._finished.set)

    async def _handle(self, operation: Operation) -> Reply:
        """Execute a control request from the volume host. Subclasses add the operations that only they have."""
        match operation:
            case Ping():
                return Reply(self._report())
            case WaitReady():
                await self._wait_ready()
                return Reply(self._report())
            case Prepare():
                self._prepare()
                return Reply(self._count_withheld())
            case Resume():
                self._resume()
                return Reply(self._count_withheld())
            case Stop():
                await self._stop()
                return Reply(Done())
            case Go():
                await self._leave_standby()
                return Reply(self._report())
            case GetDescriptor() if self._arguments.descriptor >= 0:
                return Reply(Done(), (self._arguments.descriptor,))
            case GetDescriptor() | Resize() | Acquire():
                raise messages.unsupported(messages.name_of(operation))
            case _:
                assert_never(operation)

    async def _wait_ready(self) -> None:
        await self._ready.wait()
        if self._error is not None:
            # The volume host now learns the error, so the process may exit once the reply has been sent.
            asyncio.get_running_loop().call_later(0.2, self._finished.set)
            raise self._error

    def _prepare(self) -> None:
        if self._session is not None:
            self._session.withhold_errors = True

    def _resume(self) -> None:
        if self._session is None:
            return
        # The upgrade is cancelled, but a request has failed meanwhile and was left unanswered. Only a successor
        # receives it again, so this process exits after all, and the volume host replaces it.
        if self._session.withheld:
            self._exit_for_successor()
        # A process that is exiting must go on withholding, because the requests that it cancels belong to its
        # successor.
        elif not self._is_exiting:
            self._session.withhold_errors = False

    def _count_withheld(self) -> WithheldReply:
        return WithheldReply(self._session.withheld if self._session is not None else 0)

    async def _leave_standby(self) -> None:
        if self._stage is not WorkerStage.STANDBY:
            raise FailedPrecondition(f"cannot start serving: the data process is {self._stage}, not on standby")
        if self._finished.is_set():
            raise FailedPrecondition("cannot start serving: the data process is exiting")
        self._stage = WorkerStage.OPENING
        self._awaits_go = False
        try:
            await self._serve()
        except Exception:
            # The predecessor has already stopped, and the volume host replaces this process only if it exits.
            self._finished.set()
            raise

    def _request_source(self) -> RequestSource | None:
        """Return what receives the I/O requests of this process, once it is serving."""
        return self._session

    def _report(self) -> Report:
        """Return the status report. Subclasses add the fields for their kind of process."""
        # Report standby early. A new volume host would adopt a process that is opening, and never send it `Go`.
        is_bound_for_standby = self._awaits_go and self._stage is WorkerStage.OPENING
        report = Report(
            pid=os.getpid(),
            version=__version__,
            stage=WorkerStage.STANDBY if is_bound_for_standby else self._stage,
            prepared=self._session is not None and self._session.withhold_errors,
            stalled=self._stall_reason,
            error=ErrorDetails.of(self._error) if self._error is not None else None,
            facts=self._fuse_parameters,
            hung_loops={loop.name: loop.stalled_seconds for loop in loop_reports() if loop.is_hung},
        )
        if (source := self._request_source()) is not None:
            report.inflight = source.inflight
            report.oldest = source.oldest_request_age()
            report.statistics = SessionSummary.of(source.statistics)
        return report


def _is_connection_alive(descriptor: int) -> bool:
    """Return whether the descriptor belongs to a FUSE connection that is still alive."""
    if descriptor < 0:
        return False
    # The kernel reports POLLERR on /dev/fuse once the connection has been unmounted or aborted.
    poll = select.poll()
    poll.register(descriptor, select.POLLERR)
    return not poll.poll(0)


def _is_listening(path: Path) -> bool:
    """Return whether a process accepts connections on a gRPC socket, which unlike a control socket is a stream."""
    with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM | socket.SOCK_NONBLOCK) as connection:
        return connection.connect_ex(str(path)) == 0


def _is_refused(path: Path) -> bool:
    """Return whether it is certain that no process listens on a control socket."""
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET | socket.SOCK_NONBLOCK) as connection:
        return connection.connect_ex(str(path)) == errno.ECONNREFUSED


class RequestSource(Protocol):
    """The request statistics that a FUSE session or an NBD server provides for a data process's status report."""

    @property
    def inflight(self) -> int: ...

    @property
    def statistics(self) -> SessionStatistics: ...

    def oldest_request_age(self) -> float: ...
