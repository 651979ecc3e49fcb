"""List and restore the recoverable PVCs by running `kubectl curve restore`, which makes all decisions.

The command runs as a process in the dashboard's pod. It can be repeated after an interruption, so nothing is stored
here: after a restart of the pod, a PVC that is not restored yet is simply restored again.
"""

import asyncio
import os
import shlex
import sys
import time
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from datetime import datetime

import msgspec

from curve_storage.aio.tasks import TaskSet
from curve_storage.dashboard.backend import Action, RestoreRun, RestoreSource, SourceListing, User
from curve_storage.errors import CurveError, FailedPrecondition, Unavailable
from curve_storage.telemetry import logs

MAX_RUNNING = 4
"""The maximum number of concurrent restores. Each is a process that lasts until its PVC is bound."""
MIN_PAUSE_SECONDS = 30.0
PAUSE_FACTOR = 10
"""Between two listings, the cluster is left alone for this many times as long as the first one took."""
_KEPT_RUNS = 20
_KEPT_MESSAGES = 20
_log = logs.get("curve_operator.dashboard")


@dataclass(frozen=True)
class Output:
    """What the command has printed: its table as JSON, and its warnings, progress and error as lines."""

    has_failed: bool
    table: bytes
    messages: Sequence[str]


Command = Callable[[str, Sequence[str], str], Awaitable[Output]]
"""Runs `kubectl curve restore`, given the namespace of the PVCs, the other arguments and the name of the user."""


class _Row(msgspec.Struct, frozen=True):
    namespace: str
    name: str
    source: str
    taken: datetime
    size: int
    replaced: bool
    defect: str = ""
    result: str = ""


async def run_command(curve_namespace: str, namespace: str, arguments: Sequence[str], user: str) -> Output:
    """Run the restore command with the pod's credentials. Raises Unavailable if it cannot be started."""
    command = ["-m", "curve_kubectl.in_cluster", curve_namespace, namespace, "--output=json", *arguments]
    try:
        process = await asyncio.create_subprocess_exec(
            sys.executable,
            *command,
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.PIPE,
            env={**os.environ, logs.CLAIMED_USER_VARIABLE: user},
        )
    except OSError as error:
        raise Unavailable(f"cannot start the restore command: {error}", todo="Check the dashboard's pod") from error
    try:
        table, messages = await process.communicate()
    finally:
        with suppress(ProcessLookupError):
            process.kill()
    lines = messages.decode(errors="replace").splitlines()
    return Output(process.returncode != 0, table, [line.strip().removeprefix("warning: ") for line in lines])


def format_command(action: Action) -> str:
    """Return the command that restores the PVC of an action."""
    namespace, _, name = action.target.partition("/")
    return shlex.join(["kubectl", "curve", "restore", "-n", namespace, name, "--from", action.source])


def _read_rows(output: Output) -> list[_Row]:
    """Return the command's table. Raises FailedPrecondition with its messages if it has failed."""
    if not output.has_failed:
        with suppress(msgspec.MsgspecError):
            return msgspec.json.decode(output.table, type=list[_Row])
    raise FailedPrecondition(_summarize(output))


def _summarize(output: Output) -> str:
    return " ".join(output.messages[-_KEPT_MESSAGES:]).removeprefix("error: ") or "the restore command has failed"


class CommandRecovery:
    """Searches for sources while somebody looks at them, and runs the restores in the background."""

    def __init__(self, command: Command) -> None:
        self._command = command
        self._tasks = TaskSet()
        self._listing = SourceListing()
        self._next_listing = 0.0
        self._is_searching = False
        self._checking = asyncio.Lock()
        self.runs: list[RestoreRun] = []

    async def close(self) -> None:
        await self._tasks.cancel_and_wait()

    def get_listing(self) -> SourceListing:
        if not self._is_searching and time.monotonic() >= self._next_listing:
            self._is_searching = True
            self._tasks.spawn(self._search())
        return self._listing

    async def _search(self) -> None:
        started = time.monotonic()
        try:
            output = await self._command("", ["--all-namespaces", "--list"], "")
            sources = [
                RestoreSource(
                    f"{row.namespace}/{row.name}", row.source, row.taken.timestamp(), row.size, row.replaced, row.defect
                )
                for row in _read_rows(output)
            ]
            self._listing = SourceListing(time.time(), sources, output.messages)
        # The earlier list is dropped, because it may lack the newest source of a PVC.
        except CurveError as error:
            self._listing = SourceListing(error=str(error))
        finally:
            self._is_searching = False
            now = time.monotonic()
            self._next_listing = now + max(PAUSE_FACTOR * (now - started), MIN_PAUSE_SECONDS)

    async def check(self, user: User, action: Action) -> Sequence[str]:
        """Return the warnings of a dry run. Raises FailedPrecondition unless the PVC would be restored."""
        async with self._checking:
            output = await self._restore(user, action, "--dry-run")
        if any(row.result == "exists" for row in _read_rows(output)):
            raise FailedPrecondition(
                f"cannot restore {action.target}: a PVC of this name exists",
                todo=f"To replace it and keep its volume, run `{format_command(action)} --replace`",
            )
        return output.messages

    def start(self, user: User, action: Action) -> None:
        """Begin to restore a PVC. Raises FailedPrecondition if too many restores, or one of that PVC, are running."""
        running = [each for each in self.runs if not each.result]
        if any(each.claim == action.target for each in running):
            raise FailedPrecondition(f"{action.target} is already being restored", todo="Wait for that restore to end")
        if len(running) >= MAX_RUNNING:
            raise FailedPrecondition(
                f"cannot restore {action.target}: {MAX_RUNNING} restores are running",
                todo="Wait for one of them, or use `kubectl curve restore`",
            )
        run = RestoreRun(action.target, action.source, time.time())
        self.runs = [run, *running, *[each for each in self.runs if each.result][:_KEPT_RUNS]]
        self._tasks.spawn(self._follow(user, action, run))

    async def _follow(self, user: User, action: Action, run: RestoreRun) -> None:
        try:
            output = await self._restore(user, action)
            (row,) = _read_rows(output)
            ended = replace(run, result=row.result, detail="" if row.result == "restored" else _summarize(output))
        except CurveError as error:
            ended = replace(run, result="failed", detail=str(error))
        _log.info("a user's restore has ended", claim=run.claim, result=ended.result, detail=ended.detail)
        self.runs[self.runs.index(run)] = ended
        self._next_listing = 0.0

    async def _restore(self, user: User, action: Action, *options: str) -> Output:
        namespace, _, name = action.target.partition("/")
        return await self._command(namespace, [f"--from={action.source}", *options, "--", name], user.name)
