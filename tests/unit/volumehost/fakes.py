"""Stand-ins for the processes with which a volume host talks."""

import asyncio
import os
import signal
import subprocess
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from curve_storage.errors import CurveError, NotFound, Unavailable, Unimplemented
from curve_storage.volumehost.ipc.client import KeeperClient
from curve_storage.volumehost.ipc.messages import (
    Done,
    GetDescriptor,
    Operation,
    Ping,
    Prepare,
    Report,
    Resume,
    WithheldReply,
)
from curve_storage.volumehost.ipc.server import ControlServer, Reply
from curve_storage.volumehost.supervisor.warm_spare import WarmSpare


def start_idle_process() -> subprocess.Popen[bytes]:
    """Start a process that does nothing, so that the volume host has something to watch and to kill."""
    return subprocess.Popen(["sleep", "600"])


class FakeDataProcess:
    """Answers on a real control socket in the name of an idle process, until that process ends.

    Attributes:
        report: Its reply to `Ping`.
        withheld: The number of requests that it claims to have left unanswered.
        errors: The error with which it fails each of these kinds of operation.
        received: The operations that the volume host has requested.
    """

    def __init__(self, control: Path, report: Report) -> None:
        self._process = start_idle_process()
        self._descriptor = os.open(os.devnull, os.O_RDONLY)
        self._server = ControlServer(control, self._handle)
        self._server.start()
        self.control = control
        self.pid = self._process.pid
        self.report = report
        self.report.pid = self.pid
        self.withheld = 0
        self.errors: dict[type[Operation], CurveError] = {}
        self.received: list[Operation] = []

    @property
    def is_running(self) -> bool:
        return self._process.poll() is None

    async def was_killed(self) -> bool:
        """Wait until the process has ended, and return whether the volume host has killed it."""
        return await asyncio.to_thread(self._process.wait, 30) == -signal.SIGKILL

    def exit(self) -> None:
        """End the process as if it had finished by itself."""
        self._process.terminate()
        self._process.wait()

    def close(self) -> None:
        self.exit()
        self._server.stop()
        os.close(self._descriptor)

    async def _handle(self, operation: Operation) -> Reply:
        if not self.is_running:
            raise Unavailable("the process has ended")
        self.received.append(operation)
        if type(operation) in self.errors:
            raise self.errors[type(operation)]
        match operation:
            case Ping():
                return Reply(self.report)
            case GetDescriptor():
                return Reply(Done(), (self._descriptor,))
            case Prepare() | Resume():
                return Reply(WithheldReply(self.withheld))
            case _:
                raise Unimplemented(f"the fake does not support {operation}")


class FakeKeeper(KeeperClient):
    """A keeper that has just started, and so holds no descriptor.

    Attributes:
        blobs: The JSON value of each descriptor that it holds, by name.
        restarts_after_get: Whether it forgets everything after the next `get`, and misses the request after that.
    """

    def __init__(self, path: Path) -> None:
        super().__init__(path)
        self.blobs: dict[str, Any] = {}
        self.restarts_after_get = False
        self._is_starting = False

    async def store(self, name: str, blob: Any, descriptor: int | None = None) -> None:
        if descriptor is not None:
            # This fails if the caller has already closed the descriptor.
            os.fstat(descriptor)
        elif name not in self.blobs:
            raise NotFound("the keeper holds no such descriptor")
        self.blobs[name] = blob

    async def names(self) -> dict[str, Any]:
        if self._is_starting:
            self._is_starting = False
            raise Unavailable("the keeper is not running", where=str(self.path))
        return dict(self.blobs)

    async def get(self, name: str) -> tuple[int, Any]:
        if name not in self.blobs:
            raise NotFound("the keeper holds no such descriptor")
        blob = self.blobs[name]
        if self.restarts_after_get:
            self.restarts_after_get = False
            self.blobs.clear()
            self._is_starting = True
        return os.open(os.devnull, os.O_RDONLY), blob


class FakeSpare(WarmSpare):
    """Provides an idle process for each takeover. An upgrade uses no spare, and its new process fails to start."""

    def __init__(self, root: Path) -> None:
        super().__init__(root, "a_program_that_does_not_exist")
        self._taken: list[subprocess.Popen[bytes]] = []

    def take(self, arguments: Sequence[str], log: int, descriptor: int | None) -> subprocess.Popen[bytes]:
        self._taken.append(start_idle_process())
        return self._taken[-1]

    def close(self) -> None:
        for process in self._taken:
            process.kill()
            process.wait()
