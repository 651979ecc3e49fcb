"""Run background loops so that they survive exceptions and so that a hang is noticed.

Every background loop of every daemon is a call of `repeat`. A loop alternates between a round of work and a pause. A
round that makes no progress for too long counts as hung, and `telemetry.loops` reports it on /healthz and /metrics. It
is not cancelled, because a disk operation cannot be interrupted, and a second round must not run beside it.

Time comes from the running event loop, and loops are listed by event loop. Simulated daemons that share a process
therefore have their own clocks and see only their own loops.
"""

import asyncio
import math
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Any, Protocol

from curve_storage.aio.backoff import Backoff
from curve_storage.clock import seconds_to_next_tick
from curve_storage.errors import CurveError

HANG_AFTER_SECONDS = 600.0
"""The default limit for a round without progress. It is far above the timeout of any single request."""
UNEXPECTED_FAILURE = "a background loop failed unexpectedly; it will be retried"
"""The log event for an exception that indicates a bug."""
EVERY_ERROR = (Exception, asyncio.CancelledError)
"""The `fatal` errors of a loop that must not survive any, such as the renewal of a leader's lease."""
_EXPECTED_ERRORS = (CurveError, OSError)
"""The errors that an outage causes. OSError includes TimeoutError."""
_LOG_REPEAT_SECONDS = 60.0


class Logger(Protocol):
    """The part of a structured logger that `repeat` uses."""

    def warning(self, event: str, **fields: Any) -> Any: ...

    def exception(self, event: str, **fields: Any) -> Any: ...


class StopRepeating(Exception):
    """Raised by a round to end its loop normally."""


@dataclass(frozen=True)
class LoopReport:
    """The state of a running loop.

    Attributes:
        stalled_seconds: How long the current round has made no progress. It is 0 while the loop pauses or is idle.
    """

    name: str
    subject: str
    stalled_seconds: float
    is_hung: bool
    restart_helps: bool


@dataclass
class FailureCounts:
    """How many rounds have failed in this process, in all loops of one name."""

    expected: int = 0
    unexpected: int = 0


@dataclass
class _Round:
    """A round in progress."""

    now: Callable[[], float]
    progressed_at: float
    idle_blocks: int = 0
    relayed: Sequence[LoopReport] = ()

    def stalled_seconds(self) -> float:
        return 0.0 if self.idle_blocks else self.now() - self.progressed_at


@dataclass(eq=False)
class _Loop:
    """A running loop, as `loop_reports` sees it."""

    name: str
    subject: str
    hang_after: float
    restart_helps: bool
    round: _Round | None = None

    async def run_round(self, step: Callable[[], Awaitable[object]]) -> None:
        now = asyncio.get_running_loop().time
        self.round = _Round(now, progressed_at=now())
        token = _current_round.set(self.round)
        try:
            await step()
        finally:
            self.round = None
            # The reset fails if an abandoned coroutine is closed from another context, where it does not matter.
            with suppress(ValueError):
                _current_round.reset(token)

    def reports(self) -> Iterator[LoopReport]:
        """Yield the state of this loop, and what its round has relayed."""
        stalled = self.round.stalled_seconds() if self.round is not None else 0.0
        yield LoopReport(self.name, self.subject, stalled, stalled > self.hang_after, self.restart_helps)
        if self.round is not None:
            yield from self.round.relayed


class _FailureLog:
    """Counts and logs the exceptions of one loop."""

    def __init__(self, loop: _Loop, log: Logger, event: str) -> None:
        self._log = log
        self._event = event
        self._fields = {"loop": loop.name, "subject": loop.subject} if loop.subject else {"loop": loop.name}
        self._counts = _failure_counts.setdefault(loop.name, FailureCounts())
        self._last_error = ""
        self._logged_at = -math.inf

    def record(self, error: BaseException) -> None:
        """Record the exception that is being handled. An outage that lasts is logged only once a minute."""
        if not isinstance(error, _EXPECTED_ERRORS):
            self._counts.unexpected += 1
            self._log.exception(UNEXPECTED_FAILURE, **self._fields)
            return
        self._counts.expected += 1
        text = str(error) or type(error).__name__
        now = asyncio.get_running_loop().time()
        if text != self._last_error or now - self._logged_at >= _LOG_REPEAT_SECONDS:
            self._last_error = text
            self._logged_at = now
            self._log.warning(self._event, **self._fields, error=text)


_current_round: ContextVar[_Round | None] = ContextVar("current_round", default=None)
_running: dict[asyncio.AbstractEventLoop, list[_Loop]] = {}
_failure_counts: dict[str, FailureCounts] = {}


async def repeat(
    name: str,
    step: Callable[[], Awaitable[object]],
    *,
    interval: float | Callable[[], float],
    log: Logger,
    failure: str = "a background loop failed; it will be retried",
    subject: str = "",
    aligned: bool = False,
    pause_first: bool = False,
    wake: asyncio.Event | None = None,
    may_wake: Callable[[], bool] | None = None,
    until: Callable[[], bool] | None = None,
    retry: Backoff | None = None,
    fatal: tuple[type[BaseException], ...] = (),
    hang_after: float = HANG_AFTER_SECONDS,
    restart_helps: bool = False,
) -> None:
    """Run `step` again and again, until the task is cancelled, `until` is true or `step` raises StopRepeating.

    The loop survives exceptions. After a CurveError or an OSError it logs a warning and pauses as usual. Any other
    exception indicates a bug, so it logs the traceback and backs off for up to 30 seconds.

    Args:
        name: What the loop does. It is a metric label, so it must be a constant.
        step: One round of work. A round that may take long calls `note_progress`, and waits inside `idle`.
        interval: The seconds to pause after a round, or a function that returns them. `math.inf` waits for `wake`.
        log: The logger of the calling module.
        failure: The log event for a CurveError or an OSError.
        subject: What this instance of the loop works on, such as a volume.
        aligned: Pause until the next multiple of the interval, so that loops share a wake-up of the process.
        pause_first: Pause before the first round too.
        wake: An event that ends the pause early. It is cleared before each round, so no request is lost.
        may_wake: Whether `wake` may end the pause that is about to begin. By default it may.
        until: A condition that ends the loop. It is checked before and after each pause.
        retry: The pauses after exceptions of any kind, instead of the above. `wake` does not shorten them.
        fatal: The exceptions that must not be survived. They propagate to the caller.
        hang_after: The seconds without progress after which a round counts as hung.
        restart_helps: Whether a hang fails the liveness probe. Set it only if a restart is harmless, and if the round
            has timeouts for everything outside the process, so that an outage makes it fail instead of hang.
    """
    loop = _Loop(name, subject, hang_after, restart_helps)
    failures = _FailureLog(loop, log, failure)
    backoff = retry or Backoff(1.0, 30.0)

    def has_ended() -> bool:
        return until is not None and until()

    def usual_pause() -> float:
        seconds = interval() if callable(interval) else interval
        if aligned and 0 < seconds < math.inf:
            return seconds_to_next_tick(seconds, asyncio.get_running_loop().time())
        return seconds

    async def pause_after(error: BaseException | None) -> None:
        early_end = wake if may_wake is None or may_wake() else None
        if error is None:
            backoff.reset()
            await _pause(usual_pause(), early_end)
        elif retry is not None:
            await asyncio.sleep(retry.next())
        elif not 0 < (seconds := usual_pause()) < math.inf:
            # The usual pause would make the loop spin, or leave the failed work undone until the next `wake`.
            await asyncio.sleep(backoff.next())
        elif isinstance(error, _EXPECTED_ERRORS):
            await _pause(seconds, early_end)
        else:
            await asyncio.sleep(max(seconds, backoff.next()))

    with _registered(loop):
        if pause_first and not has_ended():
            await pause_after(None)
        while not has_ended():
            if wake is not None:
                wake.clear()
            error: BaseException | None = None
            try:
                await loop.run_round(step)
            except StopRepeating:
                return
            except fatal:
                raise
            except (Exception, asyncio.CancelledError) as raised:
                _raise_if_cancelled(raised)
                failures.record(raised)
                # The traceback would keep everything that the round used in memory during the pause.
                error = raised.with_traceback(None)
            if not has_ended():
                await pause_after(error)


def note_progress() -> None:
    """Tell the enclosing loop that its round is advancing, which restarts the time until it counts as hung.

    This also works in the tasks that the round has started. Outside a loop it does nothing.
    """
    if (current := _current_round.get()) is not None:
        current.progressed_at = current.now()


@contextmanager
def idle() -> Iterator[None]:
    """Mark a wait that may rightly last for ever, such as for an election. The enclosing round does not hang in it."""
    current = _current_round.get()
    if current is None:
        yield
        return
    current.idle_blocks += 1
    try:
        yield
    finally:
        current.idle_blocks -= 1
        current.progressed_at = current.now()


def relay_reports(reports: Sequence[LoopReport]) -> None:
    """Report the loops of a process that the enclosing round supervises, until the next call or the round's end."""
    if (current := _current_round.get()) is not None:
        current.relayed = reports


def loop_reports(event_loop: asyncio.AbstractEventLoop | None = None) -> list[LoopReport]:
    """Return the state of each loop that runs on `event_loop`, by default on the running one."""
    try:
        event_loop = event_loop or asyncio.get_running_loop()
    except RuntimeError:
        return []
    return [report for loop in _running.get(event_loop, ()) for report in loop.reports()]


def failure_counts() -> dict[str, FailureCounts]:
    """Return the failures of every loop that has run in this process, by its name."""
    return dict(_failure_counts)


@contextmanager
def _registered(loop: _Loop) -> Iterator[None]:
    event_loop = asyncio.get_running_loop()
    loops = _running.setdefault(event_loop, [])
    loops.append(loop)
    try:
        yield
    finally:
        loops.remove(loop)
        if not loops:
            del _running[event_loop]


async def _pause(seconds: float, wake: asyncio.Event | None) -> None:
    """Wait for `seconds` or until `wake` is set. Other tasks always get to run."""
    if wake is None:
        await asyncio.sleep(seconds)
    elif wake.is_set():
        await asyncio.sleep(0)
    else:
        with suppress(TimeoutError):
            async with asyncio.timeout(None if math.isinf(seconds) else seconds):
                await wake.wait()


def _raise_if_cancelled(error: BaseException) -> None:
    """Raise CancelledError if the current task was asked to stop, whichever exception its round ended with.

    The type of the exception does not tell. Cleanup that fails replaces a CancelledError, and a round that awaits a
    cancelled future or a closed gRPC channel gets one although nobody has cancelled the loop.
    """
    task = asyncio.current_task()
    if task is not None and not task.cancelling():
        return
    if isinstance(error, asyncio.CancelledError):
        raise error
    if task is not None:
        raise asyncio.CancelledError from error
