"""A work queue with one task for each resource, so that reconciles of the same resource never overlap."""

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field

from curve_operator import names
from curve_operator.metrics import CLUSTERS, DURATION, ERRORS, FILESYSTEMS, RECONCILES
from curve_storage.aio.backoff import Backoff
from curve_storage.aio.repeat import StopRepeating, repeat
from curve_storage.aio.tasks import TaskSet
from curve_storage.clock import Clock
from curve_storage.telemetry import logs

log = logs.get("curve_operator.kube.work_queue")

DEBOUNCE_SECONDS = 0.2
"""Seconds to wait after an event, so that a burst of events causes only one reconcile."""
MAX_BACKOFF = 60.0
"""The longest delay after a failed reconcile, in seconds, before jitter."""
STUCK_AFTER_SECONDS = 300.0
"""Seconds after which a reconcile that makes no progress fails the liveness probe."""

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


@dataclass
class _Worker:
    """The state of the loop that reconciles one resource.

    Attributes:
        has_events: Whether the resource has changed since its last reconcile began.
        pause: Seconds until the next reconcile, unless `wake` is set before.
    """

    namespace: str
    name: str
    wake: asyncio.Event = field(default_factory=asyncio.Event)
    has_events: bool = False
    pause: float = 0.0
    backoff: Backoff = field(default_factory=lambda: Backoff(2.0, MAX_BACKOFF))

    def discard_events(self) -> None:
        self.has_events = False
        self.wake.clear()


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
        self._workers: dict[tuple[str, str], _Worker] = {}
        self._tasks = TaskSet()
        self._closed = False

    def wake(self, namespace: str, name: str) -> None:
        """Request a reconcile of the resource, starting its worker if necessary."""
        if self._closed:
            return
        worker = self._workers.get((namespace, name))
        if worker is None:
            worker = self._workers[namespace, name] = _Worker(namespace, name)
            self._tasks.spawn(self._work(worker), name=f"{self._kind} {namespace}/{name}")
            self._counted.inc()
        worker.has_events = True
        worker.wake.set()

    def wake_if_known(self, namespace: str, name: str) -> None:
        """Request a reconcile of the resource if it has a worker."""
        if (namespace, name) in self._workers:
            self.wake(namespace, name)

    async def close(self) -> None:
        self._closed = True
        await self._tasks.cancel_and_wait()

    async def _work(self, worker: _Worker) -> None:
        await repeat(
            f"{self._kind} reconcile",
            lambda: self._reconcile(worker),
            subject=f"{worker.namespace}/{worker.name}",
            interval=lambda: worker.pause,
            wake=worker.wake,
            hang_after=STUCK_AFTER_SECONDS,
            restart_helps=True,
            log=log,
            failure="reconcile failed; retrying with backoff",
        )
        del self._workers[worker.namespace, worker.name]
        self._counted.dec()

    async def _reconcile(self, worker: _Worker) -> None:
        """Reconcile the worker's resource once, and choose the pause. Raises StopRepeating if the resource is gone."""
        if worker.has_events:
            await asyncio.sleep(self._debounce)
            worker.discard_events()
        try:
            outcome = await self._run_measured(worker)
        except Exception:
            ERRORS.inc()
            worker.pause = worker.backoff.next()
            # The API server may be overloaded. Earlier events must not shorten the backoff, and later ones must not
            # shorten it to less than a second.
            worker.discard_events()
            await asyncio.sleep(min(worker.pause, 1.0))
            raise
        worker.backoff.reset()
        worker.pause = outcome.requeue_after
        # An event means that the resource may have been recreated during the reconcile.
        if outcome.gone and not worker.has_events:
            raise StopRepeating

    async def _run_measured(self, worker: _Worker) -> ReconcileResult:
        started = self._clock.monotonic()
        try:
            return await self._run(worker.namespace, worker.name)
        finally:
            RECONCILES.inc()
            DURATION.observe(self._clock.monotonic() - started)
