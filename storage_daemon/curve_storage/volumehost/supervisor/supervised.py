"""Supervise the data process of a volume or mount: monitor it, replace it, adopt it after a restart, upgrade it.

A data process answers the kernel's requests on a FUSE connection. The keeper holds a copy of the connection's
descriptor, so that another process can continue it. There are three entry points, each with its own section below:

- `_adopt` finds the processes that an earlier volume host has started, and keeps at most one of them.
- `_supervise` pings the process. When it dies, a new one continues its connection, which is a *takeover*.
- `upgrade` replaces a healthy process. The new one opens the volume and waits on *standby* while the old one still
  serves. The old one then gets `Stop`, and the new one `Go`.

The *warm spare* is a process that has already imported its code, which makes a takeover fast. Every later process
needs the parameters that FUSE negotiated with the first one, which messages carry in the field `facts`. A volume that
is served over NBD has no descriptor, and skips every step that involves the keeper.

Two rules explain most of the order of the steps. The kernel aborts a connection when the last copy of its
descriptor is closed, so the keeper must have a copy before a process that may hold the last one is killed. And a
request must not fail merely because its process is being replaced. Before an upgrade, the old process is therefore
*prepared*: it *withholds* the reply to any request that fails, and the next process runs that request again.

A `Report` is a data process's status. Its `stage` (`WorkerStage`) says whether it is still opening its volume or file
system, on standby, serving or stopping. `oldest` is the age of its oldest request in progress.
"""

import asyncio
import os
from abc import ABC, abstractmethod
from contextlib import suppress
from dataclasses import dataclass
from enum import Enum
from functools import partial
from pathlib import Path
from typing import Any

import msgspec

from curve_storage.aio.repeat import LoopReport, idle, relay_reports, repeat
from curve_storage.clock import Clock
from curve_storage.errors import CurveError, DeadlineExceeded, FailedPrecondition, NotFound
from curve_storage.fuse.handshake import SessionParameters
from curve_storage.telemetry import logs
from curve_storage.volumehost.config import VolumeHostConfig
from curve_storage.volumehost.ipc.client import KeeperClient
from curve_storage.volumehost.ipc.messages import (
    Go,
    KeeperEntry,
    Prepare,
    Report,
    Resume,
    Stop,
    WorkerStage,
)
from curve_storage.volumehost.probe import probe
from curve_storage.volumehost.state import list_control_sockets
from curve_storage.volumehost.supervisor.process_handle import DataProcess, has_running_process
from curve_storage.volumehost.supervisor.restart_delay import RestartDelay
from curve_storage.volumehost.supervisor.warm_spare import WarmSpare

_PING_INTERVAL = 1.0
# Timeout in seconds for a file system call on a mount.
PROBE_TIMEOUT = 15.0
# Seconds that a data process may take to close its volume or file system after the unmount.
CLOSE_TIMEOUT = 8.0
STOP_TIMEOUT = 5.0
"""Timeout in seconds for a control request, and for a killed process to exit."""
# Seconds that a data process gets to stop if the kernel cannot resend, because killing it would fail its requests.
_STOP_TIMEOUT_WITHOUT_RESEND = 30.0
# Seconds to wait for a restarting keeper while adopting data processes.
_KEEPER_TIMEOUT = 60.0
# A volume counts as stalled when its oldest request is older than this many seconds.
_STALL_AFTER = 15.0


class Health(Enum):
    """The health of an attached volume or a mount."""

    HEALTHY = "healthy"
    STALLED = "stalled"
    FENCED = "fenced"
    FAILED = "failed"
    # The device works, but the file system on it has become read-only or has shut down. Only for block volumes.
    BROKEN = "broken"


@dataclass(frozen=True, slots=True)
class UpgradeResult:
    """The result of a live upgrade. `stall` is the time in seconds during which no process read requests."""

    old_pid: int
    new_pid: int
    stall: float


def _adoption_rank(process: DataProcess) -> int:
    """Return a number that is lowest for the process that a new volume host should keep."""
    preferred = [WorkerStage.SERVING, WorkerStage.OPENING, WorkerStage.STANDBY]
    stage = process.report.stage
    return preferred.index(stage) if stage in preferred else len(preferred)


async def _kill_and_wait(process: DataProcess) -> None:
    process.kill()
    await process.wait_or_kill(STOP_TIMEOUT)


async def _cancel_upgrade(process: DataProcess) -> None:
    """Return the old data process to normal operation after a failed upgrade.

    If it has already left failed requests unanswered for its replacement, it is killed instead.
    """
    with suppress(CurveError):
        reply = await process.call(Resume(), timeout=STOP_TIMEOUT)
        if not reply.withheld:
            return
    # The process that takes over receives the requests with withheld replies again.
    process.kill()


class SupervisedProcess(ABC):
    """The base class of attachments and mounts, which keeps one data process running for each.

    Args:
        spare: The warm spare of the program to run.
        directory: The directory for control sockets and the log.
        where: The name of the volume or mount in messages.
        keeper_key: The name of the descriptor at the keeper, or "" for a volume served by NBD instead of FUSE.
    """

    def __init__(
        self, config: VolumeHostConfig, keeper: KeeperClient, clock: Clock, spare: WarmSpare,
        *, directory: Path, mount_point: Path, where: str, keeper_key: str,
    ) -> None:  # fmt: skip
        # Every operation that changes the volume or mount holds this lock.
        self.lock = asyncio.Lock()
        self.process: DataProcess | None = None
        self.is_removing = False
        """Whether the removal of the volume or mount has begun. It cannot be undone, even if a step fails."""
        self.is_host_stopping = False
        self._config = config
        self._keeper = keeper
        self._clock = clock
        self._spare = spare
        self._directory = directory
        self._mount_point = mount_point
        self.where = where
        self._keeper_key = keeper_key
        self._fuse_parameters: SessionParameters | None = None
        # Why the volume or mount has failed permanently, after which no data process is started for it.
        self._failure: str | None = None
        self._supervision: asyncio.Task[None] | None = None
        self._log = logs.get("supervisor").bind(path=where)

    @abstractmethod
    def _next_process(self, *, after_death: bool) -> tuple[int, list[str]]:
        """Increment and save the number (generation) of the next data process, and return it with its arguments.

        `after_death` means that the process replaces one that died, and is not part of an upgrade.
        """

    @abstractmethod
    def _keeper_entry(self) -> KeeperEntry:
        """Return what the keeper process stores with the FUSE descriptor, for later data processes."""

    @abstractmethod
    async def _on_connection_lost(self) -> None:
        """Handle the loss of the FUSE connection after the data process and the keeper both exited.

        The implementation must set `_failure`.
        """

    def _keeper_blob(self) -> Any:
        """Return `_keeper_entry` as the plain JSON value that the keeper process stores."""
        return msgspec.to_builtins(self._keeper_entry())

    def _needs_process(self) -> bool:
        """Return whether a data process that exits must be replaced."""
        return self._failure is None

    @property
    def report(self) -> Report:
        """The most recent status report of the current data process. It is empty if there is none."""
        return self.process.report if self.process is not None else Report()

    @property
    def is_starting(self) -> bool:
        """Whether a data process is needed but has not finished starting."""
        return self.report.stage is WorkerStage.OPENING and self._needs_process()

    def condition(self) -> tuple[Health, str]:
        """Return the health and an explanation for users, which is empty if it is healthy."""
        report = self.report
        process = self.process
        if self._failure is not None:
            return Health.FAILED, self._failure
        # A removal holds the lock for as long as it runs.
        has_removal_failed = self.is_removing and not self.lock.locked()
        if has_removal_failed:
            return Health.FAILED, "it is being removed from this node"
        has_answered = report != Report()
        if process is None or not process.alive or not has_answered:
            return Health.STALLED, "the data process is being replaced"
        if report.error is not None:
            return Health.FAILED, report.error.what
        if report.stalled:
            return Health.STALLED, report.stalled
        if report.oldest > _STALL_AFTER:
            return Health.STALLED, f"a request has been waiting for {report.oldest:.0f} s"
        return Health.HEALTHY, ""

    @property
    def _uses_fuse(self) -> bool:
        return bool(self._keeper_key)

    @property
    def _lacks_resend(self) -> bool:
        """Whether the kernel is known not to resend the requests of a killed data process, as before Linux 6.9."""
        return self._fuse_parameters is not None and not self._fuse_parameters.supports_resend

    @property
    def _graceful_stop_timeout(self) -> float:
        return _STOP_TIMEOUT_WITHOUT_RESEND if self._lacks_resend else STOP_TIMEOUT

    def _require_process(self) -> DataProcess:
        """Return the running data process. Raises FailedPrecondition if there is none."""
        if self.process is None or not self.process.alive:
            condition, message = self.condition()
            raise FailedPrecondition(
                f"no data process is running ({condition.value}): {message}", where=self.where, todo="Try again"
            )
        return self.process

    def _observe(self, report: Report) -> None:
        """Remember what later data processes need from a status report. Subclasses remember more."""
        if report.facts is not None:
            self._fuse_parameters = report.facts

    def _spawn(self, descriptor: int | None, *, takeover: bool, standby: bool = False) -> DataProcess:
        """Start a new data process for this volume or mount.

        With `takeover` it continues an existing connection. With `standby` it waits for the signal to start serving.
        """
        generation, arguments = self._next_process(after_death=takeover and not standby)
        arguments += ["--node", self._config.node, "--log-level", self._config.log_level]
        if self._config.client is not None:
            arguments += ["--config", str(self._config.client)]
        if takeover:
            arguments.append("--takeover")
        if standby:
            arguments.append("--standby")
        if self._fuse_parameters is not None:
            arguments += ["--facts", msgspec.json.encode(self._fuse_parameters).decode()]
        return DataProcess.spawn(
            self._spare.program,
            arguments,
            self._directory / f"control.{generation}",
            descriptor,
            self._directory / "process.log",
            self._clock,
            # An upgrade must run the currently installed code, and the spare may be older.
            None if standby else self._spare,
        )

    # -- Adoption

    async def _find_processes(self) -> list[DataProcess]:
        return [
            process
            for control in list_control_sockets(self._directory)
            if (process := await DataProcess.find(control, self._clock, self._config.watchdog)) is not None
        ]

    async def _adopt(self) -> None:
        """Take over supervision of the data processes that the previous volume host has left.

        The one that is serving, or else one that is still opening, continues to run. All others are ended.
        """
        found = await self._find_processes()
        found.sort(key=_adoption_rank)
        best = found[0] if found else None
        if best is not None:
            self._observe(best.report)
        # This must precede the kills below, because one of these processes may hold the last copy of the descriptor.
        await self._secure_descriptor(found)
        # A process on standby waits for a `Go` that this host never sends. If no process is kept, the supervision loop
        # starts a new one.
        if best is not None and best.report.stage in (WorkerStage.SERVING, WorkerStage.OPENING):
            self.process = best
        for process in found:
            if process is not self.process:
                await self._end_surplus_process(process)
        # The previous volume host may have been interrupted while upgrading this process.
        if self.process is not None and self.report.prepared:
            await _cancel_upgrade(self.process)
        self._supervise()

    async def _end_surplus_process(self, process: DataProcess) -> None:
        if process.report.stage is WorkerStage.STOPPING:
            # It exits by itself, and may still have to save its unanswered requests.
            await process.wait_or_kill(self._graceful_stop_timeout)
        else:
            await _kill_and_wait(process)

    # -- Supervision and takeover

    def _on_report(self, report: Report) -> None:
        """Handle the reply to one of the regular pings."""
        self._observe(report)
        # A data process has no health endpoint of its own.
        relay_reports(
            [
                LoopReport(name, self.where, seconds, is_hung=True, restart_helps=False)
                for name, seconds in report.hung_loops.items()
            ]
        )
        if report.stage is WorkerStage.STANDBY and self.process is not None:
            # Only an upgrade sends `Go`, and none is in progress, because an upgrade suspends these pings. The process
            # would never serve, so kill it and let the supervision loop start another.
            self.process.kill()

    def _supervise(self) -> None:
        self._supervision = asyncio.get_running_loop().create_task(self._supervision_loop())

    async def stop_supervising(self) -> None:
        """Stop monitoring and restarting the data process, which continues to run."""
        if self._supervision is not None:
            self._supervision.cancel()
            await asyncio.wait([self._supervision])
            self._supervision = None

    async def _supervision_loop(self) -> None:
        """Monitor the data process, and replace it whenever it exits while one is still needed."""
        await repeat(
            "data process supervision",
            partial(self._watch_and_replace, RestartDelay(self._clock)),
            subject=self.where,
            interval=0,
            until=lambda: not self._needs_process(),
            log=self._log,
        )

    async def _watch_and_replace(self, restart_delay: RestartDelay) -> None:
        process = self.process
        if process is not None and process.alive:
            # This returns when the process has exited, or has been killed because it stopped answering.
            await process.watch(_PING_INTERVAL, self._config.watchdog, self._on_report)
            if not self._needs_process():
                return
            await self._on_process_exit(process, restart_delay)
        try:
            restart_delay.on_start()
            await self._take_over()
        except (CurveError, OSError) as error:
            self._log.error("failed to start a data process; retrying", reason=str(error))
            await asyncio.sleep(restart_delay.after_failed_start())

    async def _on_process_exit(self, process: DataProcess, restart_delay: RestartDelay) -> None:
        """Forget a process that has exited, and return when its replacement may start."""
        if self.is_host_stopping and process.was_terminated:
            # The node is shutting down. A replacement would miss the signal, and delay that until SIGKILL.
            self._log.info("data process was stopped together with the volume host", pid=process.pid)
            with idle():
                # Wait until this task is cancelled.
                await asyncio.Event().wait()
        if process.alive:
            self._log.error("killed data process has not exited; starting its replacement anyway", pid=process.pid)
        delay = restart_delay.after_exit(was_serving=process.report.stage is WorkerStage.SERVING)
        self._log.warning("data process exited; starting a replacement", pid=process.pid, status=process.status)
        self.process = None
        if delay:
            await asyncio.sleep(delay)

    async def _take_over(self) -> None:
        """Start a replacement data process on the FUSE connection that the keeper process has held open."""
        descriptor = None
        if self._uses_fuse:
            try:
                descriptor, blob = await self._keeper.get(self._keeper_key)
            except NotFound:
                # The keeper has restarted and lost its copy.
                if await self._recover_descriptor():
                    # The next iteration of the supervision loop starts the process.
                    return
                await self._on_connection_lost()
                self._log.error(str(self._failure))
                return
            self._fuse_parameters = msgspec.convert(blob, KeeperEntry).facts if isinstance(blob, dict) else None
        try:
            self.process = self._spawn(descriptor, takeover=True)
        finally:
            if descriptor is not None:
                os.close(descriptor)
        if self._lacks_resend:
            await self._send_first_request()

    async def _send_first_request(self) -> None:
        """Make the kernel send the new data process a request, so that it can fail those that the dead one had read.

        They would otherwise hang. The new process guesses their IDs by counting down from that of its first request.
        """
        try:
            await probe("statfs", self._mount_point, deadline=PROBE_TIMEOUT)
        except CurveError as error:
            self._log.warning("mount does not respond after its data process was replaced", reason=str(error))

    # -- Live upgrade

    async def upgrade(self) -> UpgradeResult:
        """Replace the data process with one that runs the currently installed code, without failing any request."""
        old = self._require_process()
        await self.stop_supervising()
        descriptor = None
        try:
            if self._uses_fuse:
                descriptor, _ = await self._keeper.get(self._keeper_key)
            return await self._hand_over(old, descriptor)
        finally:
            try:
                if descriptor is not None:
                    await self._close_when_kept(descriptor)
            finally:
                self._supervise()

    async def _hand_over(self, old: DataProcess, descriptor: int | None) -> UpgradeResult:
        """Start a new data process on standby, stop the old one, and let the new one serve."""
        new = await self._start_on_standby(old, descriptor)
        # From here on, the old process cannot be resumed. If the new one fails, the supervision loop replaces it.
        stopped = self._clock.monotonic()
        await self._stop_or_kill(old)
        self.process = new
        new.report = await new.call(Go(), timeout=STOP_TIMEOUT)
        stall = self._clock.monotonic() - stopped
        await old.wait_or_kill(CLOSE_TIMEOUT)
        self._log.info(
            "upgraded a data process by handing over to a new one",
            old_pid=old.pid,
            new_pid=new.pid,
            stall_ms=round(stall * 1e3, 1),
        )
        return UpgradeResult(old.pid, new.pid, stall)

    async def _start_on_standby(self, old: DataProcess, descriptor: int | None) -> DataProcess:
        """Return a new data process that is ready to serve. If that fails, cancel the upgrade of `old`.

        Opening the volume may fence the old process, whose requests then fail although it is still serving. It is
        therefore prepared first, so that it withholds those failures and the new process runs the requests again.
        """
        new = None
        try:
            await old.call(Prepare(), timeout=STOP_TIMEOUT)
            new = self._spawn(descriptor, takeover=True, standby=True)
            await new.wait_ready(self._config.open_timeout)
        except BaseException:
            if new is not None:
                await _kill_and_wait(new)
            await _cancel_upgrade(old)
            raise
        return new

    async def _stop_or_kill(self, old: DataProcess) -> None:
        try:
            await old.call(Stop(), timeout=self._graceful_stop_timeout)
        except CurveError as error:
            self._log.warning(
                "old data process did not stop cleanly during an upgrade; killing it", pid=old.pid, reason=str(error)
            )
            await _kill_and_wait(old)

    # -- Keeping a copy of the descriptor at the keeper

    async def sync_keeper(self, names: dict[str, Any]) -> None:
        """Make sure that the keeper process holds this mount's FUSE descriptor and its current parameters.

        If the keeper has restarted, the descriptor is fetched from the data process.

        Args:
            names: The keeper's current entries.
        """
        process = self.process
        if not self._uses_fuse or process is None or not process.alive:
            return
        if process.report.facts is None:
            # The process has not finished negotiating with the kernel yet.
            return
        if self._keeper_key not in names:
            descriptor = await process.fetch_descriptor(timeout=STOP_TIMEOUT)
            try:
                await self._keeper.store(self._keeper_key, self._keeper_blob(), descriptor)
            finally:
                os.close(descriptor)
            self._log.warning("restored a FUSE descriptor to the keeper after the keeper restarted")
        elif names[self._keeper_key] != self._keeper_blob():
            await self._keeper.store(self._keeper_key, self._keeper_blob())

    async def _secure_descriptor(self, found: list[DataProcess]) -> None:
        """Make sure that the keeper process holds the FUSE descriptor, fetching it from a data process if necessary.

        Call this before killing any of the processes in `found`, because one may hold the last copy.

        There must be no current process. `sync_keeper` asks only `self.process`, so each of `found` takes that place in
        turn. It is None again afterwards, and the caller decides which process to keep.
        """
        until = self._clock.monotonic() + _KEEPER_TIMEOUT
        # Try every process, because any of them may be unable to answer. Once one has, the rest change nothing.
        for process in found:
            self.process = process
            await self._try_sync_keeper(until)
        self.process = None

    async def _try_sync_keeper(self, until: float) -> None:
        """Call `sync_keeper`, waiting up to the time `until` for a keeper that is restarting. Ignore other errors."""
        while True:
            try:
                await self.sync_keeper(await self._keeper.names())
                return
            except (CurveError, OSError) as error:
                is_keeper_error = isinstance(error, CurveError) and error.where == str(self._keeper.path)
                if not is_keeper_error or self._clock.monotonic() >= until:
                    return
            await asyncio.sleep(0.2)

    async def _recover_descriptor(self) -> bool:
        """Try to give the keeper process a FUSE descriptor back that it has lost, and return whether that succeeded.

        A data process that is still starting may hold the last copy, but cannot be asked for it until it has a control
        socket. This waits for that socket while calls on the mount hang, which shows that the connection is alive.

        After a success, the processes that were found are killed, so that the caller can start a single new one.
        """
        until = self._clock.monotonic() + PROBE_TIMEOUT
        # Wait without a limit for a process that is running, however slow it is. The limit is for one that is stuck in
        # the kernel while exiting, which holds the descriptor but will never answer.
        while self._clock.monotonic() < until or has_running_process(self._directory):
            if found := await self._find_processes():
                self._observe(found[0].report)
                await self._secure_descriptor(found)
                if self._keeper_key in await self._keeper.names():
                    for process in found:
                        await _kill_and_wait(process)
                    return True
            if not await self._is_mount_hanging():
                # The connection has ended, or nothing is mounted there.
                break
        return False

    async def _is_mount_hanging(self) -> bool:
        try:
            await probe("statfs", self._mount_point, deadline=3.0)
        except CurveError as error:
            return isinstance(error, DeadlineExceeded)
        return False

    async def _close_when_kept(self, descriptor: int) -> None:
        """Close this process's copy of a FUSE descriptor once the keeper process has one, or after a timeout.

        The keeper may have restarted and both data processes may have exited, which would make this the last copy.
        """
        until = self._clock.monotonic() + PROBE_TIMEOUT
        try:
            while self._clock.monotonic() < until:
                with suppress(CurveError, OSError):
                    if self._keeper_key not in await self._keeper.names():
                        await self._keeper.store(self._keeper_key, self._keeper_blob(), descriptor)
                    return
                await asyncio.sleep(0.2)
            self._log.warning("closing a FUSE descriptor although the keeper has not confirmed that it holds a copy")
        finally:
            os.close(descriptor)
