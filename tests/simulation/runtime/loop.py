"""Run real coroutines in virtual time, with one scheduler and one event loop per process incarnation.

A process runs a few ready callbacks at a time, in order, so that processes interleave. It can be paused, or killed
between any two callbacks or file operations. A killed process runs no more code, not even `finally` blocks. Work
submitted to threads runs later on the same loop.
"""

import asyncio
import heapq
import random
from collections import deque
from collections.abc import Callable, Coroutine
from contextlib import suppress
from contextvars import Context, copy_context
from typing import Any, Final

from tests.simulation.runtime.task import SimTask

STEPS_PER_TURN: Final = 8
WALL: Final = 1_700_000_000.0
_NEVER: Final = float("inf")
_push: Final[Any] = heapq.heappush
_pop: Final[Any] = heapq.heappop
_set_running_loop: Final[Any] = asyncio._set_running_loop


class Killed(BaseException):
    """Unwinds the stack of a process that was killed during a callback. Nothing it does afterwards has any effect."""


class Scheduler:
    """Runs events in order of virtual time in seconds, and of creation if times are equal."""

    def __init__(self) -> None:
        self.time = 0.0
        self._queue: list[tuple[float, int, Callable[[], object]]] = []
        self._order = 0

    def at(self, when: float, action: Callable[[], object]) -> None:
        self._order += 1
        _push(self._queue, (when if when > self.time else self.time, self._order, action))

    def later(self, delay: float, action: Callable[[], object]) -> None:
        self.at(self.time + delay, action)

    def step(self) -> None:
        self.time, _, action = _pop(self._queue)
        action()

    def run(self, seconds: float) -> None:
        """Run the next event and all events within `seconds` after it."""
        self.step()
        end = self.time + seconds
        while self._queue and self._queue[0][0] <= end:
            self.step()


class Call:
    """A lightweight replacement for asyncio.Handle and TimerHandle."""

    __slots__ = ("args", "callback", "context", "gone", "moment")

    def __init__(self, callback: Any, args: tuple[Any, ...], context: Context | None, moment: float = 0.0) -> None:
        self.callback = callback
        self.args: Any = args
        self.context = context if context is not None else copy_context()
        self.gone = False
        self.moment = moment

    def cancel(self) -> None:
        self.gone = True
        # Release the callback and its arguments immediately, as asyncio does.
        self.callback = self.args = None

    def cancelled(self) -> bool:
        return self.gone

    def when(self) -> float:
        return self.moment


class SimExecutor:
    """A placeholder for ThreadPoolExecutor. `ProcessLoop.run_in_executor` runs the submitted work itself."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        pass

    def shutdown(self, *args: Any, **kwargs: Any) -> None:
        pass


class OneThread(SimExecutor):
    """An executor that runs its work in submission order."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        self._queue: deque[Callable[[], None]] = deque()

    def enqueue(self, work: Callable[[], None]) -> Callable[[], None]:
        """Queue the work, and return a function that runs the oldest queued work."""
        self._queue.append(work)
        return lambda: self._queue.popleft()() if self._queue else None

    def shutdown(self, *args: Any, **kwargs: Any) -> None:
        self._queue.clear()


class Process:
    """A program on its own machine. The object persists across crashes and restarts.

    `boot` creates the main coroutine at each start. `rate` and `offset` relate its monotonic clock to virtual time.
    Uncaught errors are reported to `world`.
    """

    def __init__(self, world: Any, name: str, boot: Callable[[Process], Coroutine[Any, Any, None]]) -> None:
        self.world = world
        self.scheduler: Scheduler = world.scheduler
        self.name = name
        self.boot = boot
        self.rng: random.Random = world.rng
        self.offset = self.rng.uniform(100, 100_000)
        self.rate = 1 + self.rng.uniform(-0.03, 0.03)
        self.wall_offset = self.rng.uniform(-2, 2)
        self.paused_until = 0.0
        self.loop: ProcessLoop | None = None
        self.lives = 0
        self.told = 0
        """The last incarnation whose death was propagated to its peers and its disk."""
        self.crash_after = 0
        """The number of steps (callbacks and file operations) until the process is killed, or 0 if no crash is planned.
        """
        self.consensus: dict[str, Any] = {}
        """Additional arguments for the product's ConsensusConfig."""
        self.slow = 1.0
        """The factor by which the disk's latency is multiplied."""
        self.hangs = False
        """Whether disk operations never complete."""
        self.threaded = False
        """Whether the current code simulates a worker thread."""
        self.thread_waits: list[Callable[[Callable[[], None]], None]] = []
        """The blocking calls that the current worker thread has made. Each calls its argument when it has returned."""
        self._stuck: list[Callable[[], object]] = []
        self.on_kill: list[Callable[[], object]] = []
        self._buried: list[ProcessLoop] = []

    # --- clocks ----------------------------------------------------------------------------------------------------

    def monotonic(self) -> float:
        return self.offset + self.scheduler.time * self.rate

    def wall(self) -> float:
        return WALL + self.scheduler.time + self.wall_offset

    # --- start and kill --------------------------------------------------------------------------------------------

    @property
    def alive(self) -> bool:
        return self.loop is not None

    def start(self) -> None:
        assert self.loop is None
        self.lives += 1
        self.crash_after = 0
        self.paused_until = 0.0
        loop = self.loop = ProcessLoop(self)

        def begin() -> None:
            loop.create_task(self.boot(self)).add_done_callback(ended)

        def ended(main: asyncio.Task[None]) -> None:
            if not main.cancelled() and (error := main.exception()) is not None:
                self.world.ended(self, error)

        loop.call_soon(begin)

    def kill(self) -> None:
        loop = self.loop
        self.loop = None
        if loop is None:
            return
        self.crash_after = 0
        self._buried.append(loop)
        for action in self.on_kill:
            action()

    def step(self) -> None:
        """Count one step of this process, and raise Killed if a planned crash is due."""
        if self.crash_after:
            self.crash_after -= 1
            if not self.crash_after:
                self.world.note(self.name, "dies in the middle of its work")
                self.kill()
                raise Killed

    def hang(self, hangs: bool) -> None:
        """Start or end a hang of the disk."""
        self.hangs = hangs
        if not hangs:
            stuck = self._stuck
            self._stuck = []
            for ask in stuck:
                ask()
            if self.paused_until == _NEVER:
                self.resume()

    def resume(self) -> None:
        self.paused_until = 0.0
        if self.loop is not None:
            self.loop._wake(self.scheduler.time)

    def on_disk(self, action: Callable[[], Any], delay: float | None = None) -> None:
        """Run a thread's disk work after `delay` seconds or a random latency, or after the disk stops hanging."""
        loop = self.loop
        assert loop is not None
        if self.hangs:
            self._stuck.append(lambda: loop.later(self.disk_delay(), action))
        else:
            loop.later(self.disk_delay() if delay is None else delay, action)

    def disk_delay(self) -> float:
        rng = self.rng
        delay = rng.uniform(0.0001, 0.003) if rng.random() < 0.95 else rng.uniform(0.01, 0.1)
        return delay * self.slow

    def dispose(self) -> None:
        """Close the coroutines of all incarnations, so that none resumes on a real event loop."""
        self.kill()
        for loop in self._buried:
            loop.dispose()
        self._buried.clear()


class Running:
    """Holds the process whose code is running. A class attribute would be slower, as each change invalidates caches."""

    def __init__(self) -> None:
        self.process: Process | None = None


RUNNING: Final = Running()


class ProcessLoop:
    """The event loop of one process incarnation, with the part of asyncio.AbstractEventLoop that the product uses."""

    def __init__(self, process: Process) -> None:
        self.process = process
        self._scheduler = process.scheduler
        self._ready: deque[Call] = deque()
        self._timers: list[tuple[float, int, Call]] = []
        self._order = 0
        self._woken = _NEVER
        self._turns: set[float] = set()
        """The times at which the scheduler will run this loop."""
        self._tasks: dict[int, asyncio.Task[Any]] = {}

    def next_number(self) -> int:
        self._order += 1
        return self._order

    @property
    def alive(self) -> bool:
        return self.process.loop is self

    # --- loop iterations -------------------------------------------------------------------------------------------

    def _wake(self, when: float) -> None:
        if when < self._woken:
            scheduler = self._scheduler
            self._woken = when = when if when > scheduler.time else scheduler.time
            if when not in self._turns:
                self._turns.add(when)
                scheduler.at(when, self._turn)

    def _turn(self) -> None:
        process = self.process
        now = self._scheduler.time
        self._turns.discard(now)
        if now != self._woken or process.loop is not self:
            # This wake-up was superseded by an earlier one, or the process has died.
            return
        self._woken = _NEVER
        if process.paused_until > now:
            if process.paused_until != _NEVER:
                self._wake(process.paused_until)
            return
        ready = self._ready
        timers = self._timers
        if timers:
            local = process.monotonic() + 1e-9
            while timers and timers[0][0] <= local:
                call = _pop(timers)[2]
                if not call.gone:
                    ready.append(call)
        if ready:
            self.run(STEPS_PER_TURN)
        if not self.alive:
            return
        if ready:
            self._wake(now + 2e-5)
            return
        while timers and timers[0][2].gone:
            _pop(timers)
        if timers:
            self._wake((timers[0][0] - process.offset) / process.rate)

    def run(self, limit: int) -> None:
        process = self.process
        ready = self._ready
        RUNNING.process = process
        _set_running_loop(self)
        try:
            while ready and limit and self.alive:
                call = ready.popleft()
                if call.gone:
                    continue
                limit -= 1
                if process.crash_after:
                    process.step()
                try:
                    call.context.run(call.callback, *call.args)
                except KeyboardInterrupt, SystemExit:
                    raise
                except BaseException as error:
                    self.call_exception_handler({"message": f"in {call.callback!r}", "exception": error})
        except Killed:
            pass
        finally:
            _set_running_loop(None)
            RUNNING.process = None

    def dispose(self) -> None:
        self._ready.clear()
        self._timers.clear()
        for task in list(self._tasks.values()):
            with suppress(BaseException):
                task._log_destroy_pending = False  # type: ignore[attr-defined]
                task.get_coro().close()  # type: ignore[union-attr]
        self._tasks.clear()

    # --- AbstractEventLoop -------------------------------------------------------------------------------------------

    def time(self) -> float:
        return self.process.monotonic()

    def call_soon(self, callback: Any, *args: Any, context: Any = None) -> Any:
        call = Call(callback, args, context)
        process = self.process
        if self.alive:
            self._ready.append(call)
            if RUNNING.process is not process:
                self._wake(self._scheduler.time)
        return call

    def call_soon_threadsafe(self, callback: Any, *args: Any, context: Any = None) -> Any:
        return self.call_soon(callback, *args, context=context)

    def call_later(self, delay: float, callback: Any, *args: Any, context: Any = None) -> Any:
        return self._set_timer(Call(callback, args, context, self.process.monotonic() + delay))

    def call_at(self, when: float, callback: Any, *args: Any, context: Any = None) -> Any:
        return self._set_timer(Call(callback, args, context, when))

    def _set_timer(self, call: Call) -> Call:
        process = self.process
        when = call.moment
        if self.alive:
            _push(self._timers, (when, self.next_number(), call))
            if RUNNING.process is not process:
                self._wake((when - process.offset) / process.rate)
        return call

    def create_future(self) -> asyncio.Future[Any]:
        return asyncio.Future(loop=self)  # type: ignore[arg-type]

    def create_task(self, coro: Any, *, name: str | None = None, context: Any = None) -> asyncio.Task[Any]:
        task: asyncio.Task[Any] = SimTask(coro, loop=self, name=name, context=context)  # type: ignore[arg-type]
        self._tasks[id(task)] = task
        task.add_done_callback(self._task_done)
        return task

    def _task_done(self, task: asyncio.Task[Any]) -> None:
        self._tasks.pop(id(task), None)

    def run_in_executor(self, executor: Any, func: Any, *args: Any) -> Any:
        future = self.create_future()

        def work() -> None:
            failure: Exception | None = None
            result = None
            self.process.threaded = True
            try:
                result = func(*args)
            except Exception as error:
                failure = error
            finally:
                self.process.threaded = False
                waits = self.process.thread_waits
                self.process.thread_waits = []

            def settle() -> None:
                if future.done():
                    return
                if failure is not None:
                    future.set_exception(failure)
                else:
                    future.set_result(result)

            self._after_waits(waits, settle)

        if self.alive:
            self.process.on_disk(executor.enqueue(work) if isinstance(executor, OneThread) else work)
        return future

    def _after_waits(self, waits: list[Callable[[Callable[[], None]], None]], then: Callable[[], None]) -> None:
        if waits and self.alive:
            waits[0](lambda: self._after_waits(waits[1:], then))
        else:
            self.call_soon(then)

    def later(self, delay: float, action: Callable[[], Any]) -> None:
        """Run an action after `delay` seconds of virtual time, regardless of the process's clock rate."""
        if delay <= 0:
            self.call_soon(action)
        else:
            self._scheduler.later(delay, lambda: self.call_soon(action))

    def add_reader(self, fd: int, callback: Any) -> None:
        self.process.world.devices[fd].watch(self, callback)

    def remove_reader(self, fd: int) -> None:
        self.process.world.devices[fd].watch(self, None)

    async def create_server(self, factory: Any, host: Any = None, port: Any = None, **_: Any) -> Any:
        return self.process.world.network.listen(self, factory, host, port)

    async def create_connection(self, factory: Any, host: Any = None, port: Any = None, **_: Any) -> Any:
        return await self.process.world.network.connect(self, factory, f"{host}:{port}")

    def is_running(self) -> bool:
        return True

    def is_closed(self) -> bool:
        return False

    def get_debug(self) -> bool:
        return False

    def call_exception_handler(self, context: dict[str, Any]) -> None:
        error = context.get("exception")
        if isinstance(error, Killed) or not self.alive:
            return
        self.process.world.unforeseen(self.process, context.get("message", ""), error)
