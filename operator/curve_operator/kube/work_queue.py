"""A work queue with one task for each resource, so that reconciles of the same resource never overlap."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass

from curve_operator import names
from curve_operator.metrics import CLUSTERS, DURATION, ERRORS, FILESYSTEMS, RECONCILES
from curve_storage.aio.backoff import Backoff
from curve_storage.clock import Clock
from curve_storage.errors import CurveError
from curve_storage.telemetry import logs

log = logs.get("curve_operator.kube.work_queue")

DEBOUNCE_SECONDS = 0.2
"""Seconds to wait after an event, so that a burst of events causes only one reconcile."""
MAX_BACKOFF = 60.0
"""The longest delay after a failed reconcile, in seconds, before jitter."""
STUCK_AFTER_SECONDS = 300.0
"""Seconds without a finished reconcile after which a worker makes the operator unhealthy."""

REQUEUE_IDLE = 30.0
"""Seconds until the next reconcile if there was nothing to do."""
REQUEUE_WAITING = 5.0
"""Seconds until the next reconcile if the plan is waiting for something or an action failed."""
REQUEUE_CHANGED = 0.5
"""Seconds until the next reconcile if this one changed something."""


@dataclass(frozen=True)
class ReconcileResult:
    """The result of a reconcile.

    Attributes:
        requeue_after: Seconds until the next reconcile.
        gone: Whether the resource no longer exists.
    """

    requeue_after: float
    gone: bool = False


ReconcileFunction = Callable[[str, str], Awaitable[ReconcileResult]]


class WorkQueue:
    """The worker tasks for all resources of one kind. Each reconciles when woken or when its requeue time is due."""

    def __init__(
        self, run: ReconcileFunction, clock: Clock, debounce: float = DEBOUNCE_SECONDS, kind: str = names.KIND
    ) -> None:
        self._kind = kind
        self._counted = FILESYSTEMS if kind == names.FILESYSTEM_KIND else CLUSTERS
        self._run = run
        self._clock = clock
        self._debounce = debounce
        self._wakes: dict[tuple[str, str], asyncio.Event] = {}
        self._tasks: dict[tuple[str, str], asyncio.Task[None]] = {}
        self._finished: dict[tuple[str, str], float] = {}
        self._closed = False

    def wake(self, namespace: str, name: str) -> None:
        """Request a reconcile of the resource, starting its worker if necessary."""
        key = (namespace, name)
        if self._closed:
            return
        event = self._wakes.get(key)
        if event is None:
            event = self._wakes[key] = asyncio.Event()
            self._finished[key] = self._clock.monotonic()
            self._tasks[key] = asyncio.create_task(self._work(key, event), name=f"{self._kind} {namespace}/{name}")
            self._counted.inc()
        event.set()

    def wake_if_known(self, namespace: str, name: str) -> None:
        """Request a reconcile of the resource if it has a worker."""
        if (namespace, name) in self._wakes:
            self.wake(namespace, name)

    def stuck(self) -> str | None:
        """Return a message for the health endpoint if a resource's reconcile is hanging, otherwise None."""
        now = self._clock.monotonic()
        for (namespace, name), at in self._finished.items():
            if now - at > STUCK_AFTER_SECONDS:
                return f"no reconcile of {namespace}/{name} has finished for {now - at:.0f} s"
        return None

    async def close(self) -> None:
        self._closed = True
        tasks = list(self._tasks.values())
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    async def _work(self, key: tuple[str, str], wake: asyncio.Event) -> None:
        namespace, name = key
        wait = 0.0
        backoff = Backoff(2.0, MAX_BACKOFF)
        while True:
            woken = await _wait_for_wake(wait, wake) if wait else True
            if woken:
                await asyncio.sleep(self._debounce)
                wake.clear()
            started = self._clock.monotonic()
            try:
                outcome = await self._run(namespace, name)
            except Exception as error:
                ERRORS.inc()
                wait = backoff.next()
                known = isinstance(error, CurveError)
                log.error(
                    "reconcile failed; retrying with backoff",
                    kind=self._kind,
                    resource=f"{namespace}/{name}",
                    error=str(error),
                    exc_info=not known,
                )
                # Discard the events that arrived so far, so that they do not shorten the backoff. The API server may be
                # overloaded.
                wake.clear()
                await asyncio.sleep(min(wait, 1.0))
                continue
            finally:
                self._finished[key] = self._clock.monotonic()
                RECONCILES.inc()
                DURATION.observe(self._clock.monotonic() - started)
            backoff.reset()
            if outcome.gone:
                if wake.is_set():
                    # The resource may have been recreated during the reconcile.
                    continue
                self._remove_worker(key)
                return
            wait = outcome.requeue_after

    def _remove_worker(self, key: tuple[str, str]) -> None:
        for table in (self._wakes, self._tasks, self._finished):
            table.pop(key, None)
        self._counted.dec()


async def _wait_for_wake(seconds: float, wake: asyncio.Event) -> bool:
    """Wait up to `seconds` for the event `wake`, clear it, and return whether it was set."""
    try:
        await asyncio.wait_for(wake.wait(), seconds)
    except TimeoutError:
        return False
    wake.clear()
    return True
