"""Structured logging: one JSON object per line on stderr.

The standard keys are `ts`, `level`, `event`, `source`, `component`, `node` and `request_id`. `request_id` comes from a
context variable, so every line logged while a request is handled carries its ID. Repeated events are rate-limited, so
that a fault that affects every request cannot fill the disk.

A line that suggests a remedy has it in the key `hint`.
"""

import logging
import sys
import time
from collections.abc import Callable, Hashable, Iterator
from contextlib import contextmanager
from typing import TextIO

from curve_storage.errors import InvalidArgument
from curve_storage.system.imports import hidden_module

# structlog imports rich for its console output, which Curve does not use. That would cost every process 4 MiB.
with hidden_module("rich"):
    import structlog
    from structlog.contextvars import bind_contextvars, get_contextvars, reset_contextvars
    from structlog.typing import EventDict, FilteringBoundLogger, WrappedLogger

AUDIT_SOURCE = "audit"
"""The source of the audit log, which limits its lines by caller and is exempt from the limit by event."""
CLAIMED_USER_VARIABLE = "CURVE_CLAIMED_USER"
"""The environment variable that names the person for whom a command acts. It is only logged, and never verified."""
_LEVELS = {"debug": logging.DEBUG, "info": logging.INFO, "warning": logging.WARNING, "error": logging.ERROR}
_LIBRARY_LEVELS = {"debug": logging.INFO, "info": logging.WARNING, "warning": logging.WARNING, "error": logging.ERROR}
"""The level for the loggers of libraries, which are more verbose than Curve's own."""
_SECRET_WORDS = ("token", "secret", "password", "passphrase", "private_key", "keyring")


class RateLimiter:
    """A structlog processor that rate-limits lines with the same event and source.

    The first `BURST` lines pass, and then one line every `INTERVAL` seconds. A line that passes reports in `suppressed`
    how many were dropped before it. Debug lines are not limited. `now` returns monotonic seconds.
    """

    BURST = 200
    INTERVAL = 10.0
    _MAX_TRACKED_EVENTS = 1000

    def __init__(
        self, now: Callable[[], float] = time.monotonic, *, burst: int = BURST, interval: float = INTERVAL
    ) -> None:
        self._now = now
        self._burst = burst
        self._interval = interval
        self._seen: dict[Hashable, tuple[float, int]] = {}
        """The rate-limiting state of each kind of log line.

        It consists of the time at which a full burst is allowed again, and the number of lines dropped since the last
        one.
        """

    def __call__(self, _logger: WrappedLogger, method: str, event: EventDict) -> EventDict:
        if method == "debug" or event.get("source") == AUDIT_SOURCE:
            return event
        suppressed = self.admit((event.get("source"), event.get("event")))
        if suppressed is None:
            raise structlog.DropEvent
        if suppressed:
            event["suppressed"] = suppressed
        return event

    def admit(self, kind: Hashable) -> int | None:
        """Count a line of some kind. Return None to drop it, or else how many were dropped since the last one."""
        now = self._now()
        # This is a token bucket that stores only the time at which it is full again. Each line that passes moves that
        # time on by one interval. If that would put it more than a whole burst ahead, the bucket is empty.
        refilled_at, suppressed = self._seen.get(kind, (0.0, 0))
        refilled_at = max(refilled_at, now) + self._interval
        if refilled_at > now + self._burst * self._interval:
            self._seen[kind] = (refilled_at - self._interval, suppressed + 1)
            return None
        if len(self._seen) >= self._MAX_TRACKED_EVENTS:
            self._seen.clear()
        self._seen[kind] = (refilled_at, 0)
        return suppressed


class _Processors:
    """The structlog processors of Curve's loggers: the configured ones, preceded by a step that hides secrets.

    A program that embeds Curve may not call `configure`. By default, structlog then prints the local variables of a
    traceback, which include keys. The program's own loggers are not affected.

    This is an iterable and not a list, so that the configuration is looked up each time that a line is logged.
    """

    def __iter__(self) -> Iterator[structlog.typing.Processor]:
        configured = structlog.get_config()["processors"]
        if _hide_secrets not in configured:
            yield from (_hide_secrets, structlog.processors.format_exc_info)
        yield from configured


def get(name: str) -> FilteringBoundLogger:
    """Return a logger that sets `source` to `name`. It may be created at import time, before `configure` runs."""
    logger: FilteringBoundLogger = structlog.wrap_logger(None, _Processors(), source=name)
    return logger


def configure(level: str = "info", component: str = "", node: str = "", stream: TextIO | None = None) -> None:
    """Set up logging for the process, including libraries that use `logging`. Call this once, before any logging."""
    number = _LEVELS.get(level.lower())
    if number is None:
        raise InvalidArgument(f"{level!r} is not a log level", todo=f"Use one of {', '.join(_LEVELS)}")
    output = stream or sys.stderr

    def identify(_logger: WrappedLogger, _method: str, event: EventDict) -> EventDict:
        if component:
            event.setdefault("component", component)
        if node:
            event.setdefault("node", node)
        return event

    shared: list[structlog.typing.Processor] = [
        structlog.contextvars.merge_contextvars,
        structlog.processors.add_log_level,
        structlog.processors.TimeStamper(fmt="iso", utc=True, key="ts"),
        identify,
        _hide_secrets,
        structlog.processors.format_exc_info,
    ]
    structlog.configure(
        processors=[RateLimiter(), *shared, structlog.processors.JSONRenderer()],
        wrapper_class=structlog.make_filtering_bound_logger(number),
        logger_factory=structlog.WriteLoggerFactory(file=output),
        cache_logger_on_first_use=True,
    )
    handler = logging.StreamHandler(output)
    handler.setFormatter(
        structlog.stdlib.ProcessorFormatter(
            foreign_pre_chain=shared,
            processors=[
                structlog.stdlib.ProcessorFormatter.remove_processors_meta,
                structlog.processors.JSONRenderer(),
            ],
        )
    )
    root = logging.getLogger()
    for old in list(root.handlers):
        root.removeHandler(old)
    root.addHandler(handler)
    root.setLevel(_LIBRARY_LEVELS[level.lower()])


@contextmanager
def request_context(request_id: str) -> Iterator[None]:
    """Add `request_id` to every line that is logged inside the `with` block."""
    tokens = bind_contextvars(request_id=request_id)
    try:
        yield
    finally:
        reset_contextvars(**tokens)


def current_request_id() -> str:
    """Return the ID of the enclosing `request_context`, or "" outside of one."""
    return str(get_contextvars().get("request_id") or "")


def _hide_secrets(_logger: WrappedLogger, _method: str, event: EventDict) -> EventDict:
    """Redact the value of every field whose name suggests a secret."""
    for key in event:
        if any(word in key.lower() for word in _SECRET_WORDS):
            event[key] = "(hidden)"
    return event
