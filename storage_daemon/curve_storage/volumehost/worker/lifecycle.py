"""What every data process is, whatever it serves: its stages, its control socket, its command line.

Started by the volume host, in a session of its own. Stages: opening → [standby → on "go":] serving → stopping → end.
A process that takes over a descriptor asks the kernel to repeat what its predecessor left unanswered.
"""

from __future__ import annotations

import argparse
import asyncio
import gc
import json
import os
import select
import signal
import socket
import sys
from abc import ABC, abstractmethod
from collections.abc import Callable
from enum import StrEnum
from pathlib import Path
from typing import Any

import uvloop

from curve_storage import __version__
from curve_storage.clock import SystemClock
from curve_storage.errors import CurveError, FailedPrecondition, Unimplemented
from curve_storage.fuse.handshake import SessionFacts
from curve_storage.fuse.ops import Operations
from curve_storage.fuse.session import DEFAULT_SLABS, Session
from curve_storage.telemetry import logs
from curve_storage.volumehost.ipc.client import encode_error
from curve_storage.volumehost.ipc.server import ControlServer, Reply
from curve_storage.volumehost.supervisor.warm_spare import await_arguments, orphaned
from curve_storage.volumehost.worker.memory_protection import name_process

DRAIN = 1.0  # seconds a predecessor answers what it holds; the rest is repeated to its successor
_CLOSE = 3.0
_RETRY = 0.5
_ORPHAN = 20.0  # seconds that a running host has to find a process of its predecessor
_log = logs.get("serving")


class Stage(StrEnum):
    OPENING = "opening"
    STANDBY = "standby"
    SERVING = "serving"
    STOPPING = "stopping"
    FAILED = "failed"


class Serving(ABC):
    """what: "the volume", for messages; where: its name."""

    def __init__(self, arguments: argparse.Namespace, what: str, where: str) -> None:
        self._arguments = arguments
        self._what = what
        self._where = where
        self._clock = SystemClock()
        self._stage = Stage.OPENING
        self._waiting: str | None = f"opening {what}"
        self._error: CurveError | None = None
        self._session: Session | None = None
        self._facts = SessionFacts.from_dict(json.loads(arguments.facts)) if arguments.facts else None
        self._awaits_go: bool = arguments.standby
        self._ready = asyncio.Event()
        self._finished = asyncio.Event()
        self._control = ControlServer(arguments.control, self._handle)

    @abstractmethod
    async def _open(self) -> None:
        """All that can be done while a predecessor still serves. Raises CurveError."""

    @abstractmethod
    async def _serve(self) -> None:
        """Calls `_serving`, or `_start_session`."""

    @abstractmethod
    async def _close(self) -> None:
        """Raises CurveError, OSError."""

    async def _drained(self) -> None:  # noqa: B027
        """No request is read any more; those that are still in hand are given up after this."""

    async def _stopped(self) -> None:  # noqa: B027
        """No request is answered any more."""

    async def run(self) -> int:
        """The exit status."""
        loop = asyncio.get_running_loop()
        for number in (signal.SIGTERM, signal.SIGINT):
            loop.add_signal_handler(number, lambda: loop.create_task(self._stop()))
        if orphaned() and not _connected(self._arguments.descriptor):
            return 0  # it has nothing to hand on, and the name of its socket may be another's by now
        self._control.start()
        opening = loop.create_task(self._stand_aside() if orphaned() else self._begin())
        await self._finished.wait()
        opening.cancel()
        try:
            async with asyncio.timeout(_CLOSE):
                await self._close()
        except (CurveError, TimeoutError, OSError) as error:
            _log.warning(f"{self._what} was not closed in order", reason=repr(error))
        self._control.stop()
        return 1 if self._stage is Stage.FAILED else 0

    async def _stand_aside(self) -> None:
        """The next host may have looked before the socket was there, and started another process. If it has not, it
        may need the descriptor."""
        _log.warning("the host has ended before this process could be found; it serves nothing")
        self._stage = Stage.STANDBY
        left, host = _ORPHAN, self._arguments.control.parents[2] / "host.sock"  # see `state` for the folders
        while left > 0 and _connected(self._arguments.descriptor):
            await asyncio.sleep(_RETRY)
            left = left - _RETRY if _listens(host) else _ORPHAN
        self._finished.set()

    async def _begin(self) -> None:
        try:
            await self._open()
            self._waiting = None
            gc.collect()
            gc.freeze()
            if self._arguments.standby:
                self._stage = Stage.STANDBY
                self._ready.set()
            else:
                await self._serve()
        except CurveError as error:
            self._fail(error)
        except Exception as error:  # a defect must not leave the host waiting
            _log.exception(f"cannot open {self._what}")
            self._fail(FailedPrecondition(f"cannot open {self._what}: {error!r}", where=self._where))

    async def _wait_after(self, error: CurveError) -> None:
        """Before the next attempt to open it. Raises the error where there is to be none: a successor never gives
        up."""
        if not error.retryable and not self._arguments.takeover:
            raise error
        if self._waiting != str(error):
            _log.warning(f"{self._what} cannot be opened yet", reason=str(error))
        self._waiting = str(error)
        await asyncio.sleep(_RETRY)

    def _start_session(self, ops: Operations, on_end: Callable[[], None], slabs: int = DEFAULT_SLABS) -> Session:
        self._session = session = Session(
            self._arguments.descriptor, ops, clock=self._clock, facts=self._facts, on_facts=self._negotiated,
            on_end=on_end, slabs=slabs,
        )  # fmt: skip
        session.start(takeover=self._arguments.takeover)
        if self._facts is not None:
            self._negotiated(self._facts)
        return session

    def _negotiated(self, facts: SessionFacts) -> None:
        self._facts = facts
        self._serving()

    def _serving(self) -> None:
        self._stage = Stage.SERVING
        self._ready.set()
        _log.info("serving", path=self._where, takeover=self._arguments.takeover)

    def _fail(self, error: CurveError) -> None:
        _log.error(f"{self._what} cannot be served", reason=str(error))
        self._error = error
        self._stage = Stage.FAILED
        self._ready.set()
        asyncio.get_running_loop().call_later(10.0, self._finished.set)  # time for the host to ask why

    def _give_way(self) -> None:
        """Ends without failing a request: a successor gets them again."""
        if self._session is not None:
            self._session.stop_reading()
            self._session.withhold_errors = True
        self._finished.set()

    async def _stop(self) -> int:
        """Hand over: the number of requests left for the successor."""
        if self._stage is Stage.STOPPING:
            return 0
        self._stage = Stage.STOPPING
        left = 0
        if self._session is not None:
            self._session.stop_reading()
            left = await self._session.drain(DRAIN)
            await self._drained()
            self._session.abandon()
        await self._stopped()
        asyncio.get_running_loop().call_soon(self._finished.set)
        return left

    async def _handle(self, message: dict[str, Any]) -> Reply:
        operation, session = message.get("op"), self._session
        if operation == "ping":
            return self._report(), []
        if operation == "wait_ready":
            await self._ready.wait()
            if self._error is not None:
                asyncio.get_running_loop().call_later(0.2, self._finished.set)
                raise self._error
            return self._report(), []
        if operation in ("prepare", "resume"):
            if session is None:
                return {"withheld": 0}, []
            if operation == "prepare":
                session.withhold_errors = True
            elif session.withheld:
                self._give_way()  # only a successor gets those requests again
            elif not self._finished.is_set() and self._stage is not Stage.STOPPING:
                session.withhold_errors = False
            return {"withheld": session.withheld}, []
        if operation == "stop":
            return {"left": await self._stop()}, []
        if operation == "go":
            if self._stage is not Stage.STANDBY:
                raise FailedPrecondition(f"this process is {self._stage}, not on standby")
            if self._finished.is_set():
                raise FailedPrecondition("this process is ending")
            self._stage, self._awaits_go = Stage.OPENING, False
            try:
                await self._serve()
            except Exception:
                self._finished.set()  # its predecessor has stopped, and only who has ended is replaced
                raise
            return self._report(), []
        if operation == "descriptor" and self._arguments.descriptor >= 0:
            return {}, [self._arguments.descriptor]
        raise Unimplemented(f"no operation {operation!r} here")

    def _report(self) -> dict[str, Any]:
        return {
            "pid": os.getpid(),
            "version": __version__,
            # A new host goes on with the newest that is opening, and would never tell this one to go.
            "stage": Stage.STANDBY if self._awaits_go and self._stage is Stage.OPENING else self._stage,
            "prepared": self._session is not None and self._session.withhold_errors,
            "stalled": self._waiting,
            "error": encode_error(self._error) if self._error is not None else None,
            "facts": self._facts.as_dict() if self._facts is not None else None,
            **load_of(self._session),
        }


def _connected(descriptor: int) -> bool:
    """Whether this is the descriptor of a FUSE connection that has not ended."""
    if descriptor < 0:
        return False
    poll = select.poll()
    poll.register(descriptor, select.POLLERR)
    return not poll.poll(0)


def _listens(path: Path) -> bool:
    with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM | socket.SOCK_NONBLOCK) as connection:
        return connection.connect_ex(str(path)) == 0


def load_of(source: Any) -> dict[str, Any]:
    """For a report. source: a FUSE session, an NBD server, or None."""
    if source is None:
        return {"inflight": 0, "oldest": 0.0, "statistics": None}
    return {"inflight": source.inflight, "oldest": source.oldest(), "statistics": source.statistics.as_dict()}


def parser(program: str, description: str) -> argparse.ArgumentParser:
    """With the arguments that every data process is given."""
    made = argparse.ArgumentParser(prog=program, description=f"{description} Started by curve-volumehost.")
    made.add_argument("--read-only", action="store_true")
    made.add_argument("--config", type=Path, help="client configuration")
    made.add_argument("--control", type=Path, required=True, help="control socket to listen on")
    made.add_argument("--descriptor", type=int, default=-1, help="inherited descriptor of /dev/fuse, mounted")
    made.add_argument("--takeover", action="store_true", help="another process served the descriptor before")
    made.add_argument("--standby", action="store_true", help="open it, then wait for the order to serve")
    made.add_argument("--facts", default="", help="what INIT negotiated (JSON)")
    made.add_argument("--node", default="")
    made.add_argument("--log-level", default="info")
    return made


def command_line(load: Callable[[], None]) -> list[str]:
    """This program's arguments. A spare loads all that it may need, and then waits for them."""
    if sys.argv[1:2] != ["--spare"]:
        return sys.argv[1:]
    load()
    gc.collect()
    found = await_arguments(int(sys.argv[2]))
    if found is None:
        sys.exit(0)
    return found


def serve(arguments: argparse.Namespace, component: str, name: str, make: Callable[[], Serving]) -> None:
    """Does not return. name: what `ps` shows."""

    async def run() -> int:
        return await make().run()

    name_process(name)
    logs.configure(arguments.log_level, component, arguments.node)
    if arguments.descriptor >= 0:
        os.set_blocking(arguments.descriptor, False)
        os.set_inheritable(arguments.descriptor, False)
    sys.exit(uvloop.run(run()))
