"""Something that a data process must always serve: a volume, or a mount of a file system.

This is what the two share: the process is watched, replaced when it ends, found again by the next host, and upgraded;
the descriptor of its FUSE connection is with the keeper.
"""

from __future__ import annotations

import asyncio
import json
import os
from abc import ABC, abstractmethod
from contextlib import suppress
from dataclasses import dataclass
from enum import Enum
from pathlib import Path
from typing import Any

from curve_storage.clock import Clock
from curve_storage.errors import CurveError, DeadlineExceeded, FailedPrecondition, NotFound
from curve_storage.fuse.handshake import SessionFacts
from curve_storage.telemetry import logs
from curve_storage.volumehost.config import VolumeHostConfig
from curve_storage.volumehost.ipc.client import KeeperClient
from curve_storage.volumehost.probe import probe
from curve_storage.volumehost.state import controls_in
from curve_storage.volumehost.supervisor.process_handle import DataProcess
from curve_storage.volumehost.supervisor.warm_spare import Spare

_PING_EVERY = 1.0
PROBE = 15.0  # seconds for a call on a mount
CLOSE = 8.0  # seconds a data process may take to close what it serves after the unmount
STOP = 5.0
_KEEPER = 60.0  # seconds that a keeper which has answered once is waited for
_SHORT_LIFE = 1.0  # a process that lived less than this many seconds is replaced with a growing delay
_STALL_AFTER = 15.0  # age in seconds of the oldest request


class Condition(Enum):
    HEALTHY = "healthy"
    STALLED = "stalled"
    FENCED = "fenced"
    FAILED = "failed"


@dataclass(frozen=True, slots=True)
class Upgraded:
    """stall: seconds during which no process read requests."""

    old_pid: int
    new_pid: int
    stall: float


async def _go_on(process: DataProcess) -> None:
    """No successor comes after all: it answers with errors again, or is replaced."""
    with suppress(CurveError):
        if not (await process.ask("resume", timeout=STOP)).get("withheld"):
            return
    process.kill()  # what it has withheld is repeated to the process that takes over


class Served(ABC):
    """spare: of the program that serves it. folder: for sockets and the log. where: its name for people. kept: its name
    at the keeper, empty without a FUSE connection."""

    def __init__(
        self, config: VolumeHostConfig, keeper: KeeperClient, clock: Clock, spare: Spare,
        *, folder: Path, mount_point: Path, where: str, kept: str,
    ) -> None:  # fmt: skip
        self.lock = asyncio.Lock()  # held by whoever changes it
        self.process: DataProcess | None = None
        self._config = config
        self._keeper = keeper
        self._clock = clock
        self._spare = spare
        self._folder = folder
        self._mount_point = mount_point
        self.where = where
        self._kept = kept
        self._facts: dict[str, Any] | None = None
        self._failure: str | None = None
        self._supervision: asyncio.Task[None] | None = None
        self._log = logs.get("served").bind(path=where)

    @abstractmethod
    def _next_process(self, *, after_death: bool) -> tuple[int, list[str]]:
        """Its generation, which is on the disk now, and the arguments that say what it serves."""

    @abstractmethod
    def _blob(self) -> dict[str, Any]:
        """What the keeper holds beside the descriptor."""

    @abstractmethod
    async def _connection_lost(self) -> None:
        """Data process and keeper have ended together. Sets `_failure`."""

    def _wanted(self) -> bool:
        """Whether a process that has ended needs a successor."""
        return self._failure is None

    @property
    def report(self) -> dict[str, Any]:
        """The last answer of the present data process."""
        return self.process.report if self.process is not None else {}

    @property
    def loading(self) -> bool:
        """A data process is wanted, and none serves yet."""
        return self.report.get("stage", "opening") == "opening" and self._wanted()

    def condition(self) -> tuple[Condition, str]:
        """With a sentence for people, empty when healthy."""
        report, process = self.report, self.process
        if self._failure is not None:
            return Condition.FAILED, self._failure
        if process is None or not process.alive or not report:
            return Condition.STALLED, "the data process is being replaced"
        if report.get("error"):
            return Condition.FAILED, str(report["error"].get("what"))
        if report.get("stalled"):
            return Condition.STALLED, str(report["stalled"])
        if report.get("oldest", 0.0) > _STALL_AFTER:
            return Condition.STALLED, f"a request has been waiting for {report['oldest']:.0f} s"
        return Condition.HEALTHY, ""

    def _observe(self, report: dict[str, Any]) -> None:
        if (facts := report.get("facts")) is not None:
            self._facts = facts

    def _spawn(self, descriptor: int | None, *, takeover: bool, standby: bool = False) -> DataProcess:
        generation, arguments = self._next_process(after_death=takeover and not standby)
        arguments += ["--node", self._config.node, "--log-level", self._config.log_level]
        if self._config.client is not None:
            arguments += ["--config", str(self._config.client)]
        if takeover:
            arguments.append("--takeover")
        if standby:
            arguments.append("--standby")
        if self._facts is not None:
            arguments += ["--facts", json.dumps(self._facts)]
        return DataProcess.spawn(
            self._spare.program,
            arguments,
            self._folder / f"control.{generation}",
            descriptor,
            self._folder / "process.log",
            self._clock,
            None if standby else self._spare,  # an upgrade wants the program of now
        )

    # -- staying served

    async def _find_processes(self) -> list[DataProcess]:
        return [
            process
            for control in controls_in(self._folder)
            if (process := await DataProcess.find(control, self._clock, self._config.watchdog)) is not None
        ]

    async def _adopt(self) -> None:
        """Goes on with the process that a host before this one has left, if there is one."""
        found = await self._find_processes()
        ranks: dict[Any, int] = {"serving": 0, "opening": 1, "standby": 2}
        best = min(found, key=lambda each: ranks.get(each.report.get("stage"), 3), default=None)
        if best is not None:
            self._observe(best.report)
        await self._collect(sorted(found, key=lambda each: each is not best))
        self.process = best if best is not None and best.report.get("stage") in ("serving", "opening") else None
        for process in found:
            if process is not self.process:
                process.kill()
                await process.end(STOP)
        if self.process is not None:  # that host may have been upgrading it
            if self.report.get("prepared"):
                await _go_on(self.process)
            elif "prepared" not in self.report and len(found) > 1:
                self.process.kill()  # of the first release: it would answer errors even after it has given way
        self._supervise()

    async def _collect(self, found: list[DataProcess]) -> None:
        """Before any of them is killed: it may be the last with the descriptor. The first that answers gives it."""
        until = self._clock.monotonic() + _KEEPER
        for process in found:
            self.process = process
            while True:
                try:
                    await self.ensure_kept(await self._keeper.names())
                except (CurveError, OSError) as error:
                    if getattr(error, "where", "") == str(self._keeper.path) and self._clock.monotonic() < until:
                        await asyncio.sleep(0.2)
                        continue
                break
        self.process = None

    async def _rescued(self) -> bool:
        """The keeper has no descriptor. While the connection lives, a process that is still starting may have it."""
        until = self._clock.monotonic() + PROBE
        while self._clock.monotonic() < until:
            if found := await self._find_processes():
                self._observe(found[0].report)
                await self._collect(found)
                if self._kept in await self._keeper.names():
                    for process in found:
                        process.kill()
                        await process.end(STOP)
                    return True
            try:
                await probe("statfs", self._mount_point, deadline=3.0)
            except DeadlineExceeded:
                continue
            except CurveError:
                pass
            break  # the connection has ended, or nothing is mounted there
        return False

    def _watched(self, report: dict[str, Any]) -> None:
        self._observe(report)
        if report.get("stage") == "standby" and self.process is not None:
            self.process.kill()  # no upgrade is under way, so nobody will tell it to go

    def _supervise(self) -> None:
        self._supervision = asyncio.get_running_loop().create_task(self._keep_served())

    async def release(self) -> None:
        """Stop watching; the data process goes on."""
        if self._supervision is not None:
            self._supervision.cancel()
            await asyncio.wait([self._supervision])
            self._supervision = None

    async def _keep_served(self) -> None:
        """Watch the data process and replace it for as long as one is wanted."""
        clock = self._clock
        delay, born = 0.0, clock.monotonic()
        while self._wanted():
            process = self.process
            if process is not None and process.alive:
                await process.watch(_PING_EVERY, self._config.watchdog, self._watched)
                if not self._wanted():
                    return
                if process.alive:
                    self._log.error("a data process cannot be killed; another one takes over", pid=process.pid)
                served = process.report.get("stage") == "serving" and clock.monotonic() - born > _SHORT_LIFE
                delay = 0.0 if served else min(5.0, delay * 2 or 0.1)
                self._log.warning("a data process ended and is replaced", pid=process.pid, status=process.status)
                self.process = None
                if delay > 0.1:
                    await asyncio.sleep(delay)
            try:
                born = clock.monotonic()
                await self._take_over()
            except (CurveError, OSError) as error:
                self._log.error("no data process can be started", reason=str(error))
                delay = min(5.0, delay * 2 or 0.1)
                await asyncio.sleep(delay)

    async def _take_over(self) -> None:
        descriptor = None
        if self._kept:
            try:
                descriptor, blob = await self._keeper.get(self._kept)
            except NotFound:
                if await self._rescued():
                    return  # the next round starts a process
                await self._connection_lost()
                self._log.error(str(self._failure))
                return
            self._facts = blob.get("facts") if isinstance(blob, dict) else None
        try:
            self.process = self._spawn(descriptor, takeover=True)
        finally:
            if descriptor is not None:
                os.close(descriptor)
        if self._facts is not None and not SessionFacts.from_dict(self._facts).resend:
            # Before Linux 6.9: a new request tells the new process which numbers are lost.
            try:
                await probe("statfs", self._mount_point, deadline=PROBE)
            except CurveError as error:
                self._log.warning("the mount does not answer after a takeover", reason=str(error))

    async def ensure_kept(self, names: dict[str, Any]) -> None:
        """After a restart of the keeper: give it the descriptor again, from the process that has it."""
        process = self.process
        if not self._kept or process is None or not process.alive or process.report.get("facts") is None:
            return
        if self._kept not in names:
            descriptor = await process.descriptor(timeout=STOP)
            try:
                await self._keeper.store(self._kept, self._blob(), descriptor)
            finally:
                os.close(descriptor)
            self._log.warning("the keeper was restarted and has the descriptor again")
        elif names[self._kept] != self._blob():
            await self._keeper.store(self._kept, self._blob())

    # -- upgrading

    async def upgrade(self) -> Upgraded:
        """Replace the data process by one of the program installed now, without an error or a lost request."""
        old = self._living()
        await self.release()
        descriptor = None
        try:
            if self._kept:
                descriptor, _ = await self._keeper.get(self._kept)
            return await self._hand_over(old, descriptor)
        finally:
            try:
                if descriptor is not None:
                    await self._let_go(descriptor)
            finally:
                self._supervise()

    async def _let_go(self, descriptor: int) -> None:
        """Closes it when the keeper has it: that may have been restarted, and both data processes may have ended."""
        until = self._clock.monotonic() + PROBE
        try:
            while self._clock.monotonic() < until:
                with suppress(CurveError, OSError):
                    if self._kept not in await self._keeper.names():
                        await self._keeper.store(self._kept, self._blob(), descriptor)
                    return
                await asyncio.sleep(0.2)
            self._log.warning("the keeper has not confirmed that it holds the descriptor")
        finally:
            os.close(descriptor)

    async def _hand_over(self, old: DataProcess, descriptor: int | None) -> Upgraded:
        new = None
        try:
            await old.ask("prepare", timeout=STOP)
            new = self._spawn(descriptor, takeover=True, standby=True)
            await new.wait_ready(self._config.open_timeout)
        except BaseException:
            if new is not None:
                new.kill()
                await new.end(STOP)
            await _go_on(old)
            raise
        stopped = self._clock.monotonic()
        try:
            await old.ask("stop", timeout=STOP)
        except CurveError as error:
            self._log.warning("the old data process did not stop in order", pid=old.pid, reason=str(error))
            old.kill()
            await old.end(STOP)
        self.process = new
        new.report = await new.ask("go", timeout=STOP)
        stall = self._clock.monotonic() - stopped
        await old.end(CLOSE)
        self._log.info("upgraded", old_pid=old.pid, new_pid=new.pid, stall_ms=round(stall * 1e3, 1))
        return Upgraded(old.pid, new.pid, stall)

    def _living(self) -> DataProcess:
        if self.process is None or not self.process.alive:
            condition, message = self.condition()
            raise FailedPrecondition(f"{condition.value}: {message}", where=self.where, todo="Try again")
        return self.process
