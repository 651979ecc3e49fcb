"""Keep track of background tasks, and run several coroutines concurrently."""

import asyncio
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Iterator, Sequence
from contextlib import suppress
from typing import Any


class TaskSet:
    """The background tasks of one component. A task leaves the set when it ends.

    The event loop keeps only weak references to tasks, so a task that nobody awaits must be referenced from somewhere
    else. Unlike in `asyncio.TaskGroup`, the failure of one task does not cancel the others.

    Args:
        on_done: Called with each task after it has left the set, for example to log its exception.
    """

    def __init__(self, on_done: Callable[[asyncio.Task[Any]], None] | None = None) -> None:
        self._tasks: set[asyncio.Task[Any]] = set()
        self._on_done = on_done

    def __len__(self) -> int:
        return len(self._tasks)

    def __iter__(self) -> Iterator[asyncio.Task[Any]]:
        return iter(self._tasks)

    def spawn[T](self, work: Coroutine[Any, Any, T], *, name: str | None = None) -> asyncio.Task[T]:
        """Run `work` in a new task of the running event loop, and add that task to the set."""
        return self.add(asyncio.get_running_loop().create_task(work, name=name))

    def add[T](self, task: asyncio.Task[T]) -> asyncio.Task[T]:
        """Add an existing task to the set, and return it."""
        self._tasks.add(task)
        task.add_done_callback(self._remove)
        return task

    def cancel(self) -> None:
        """Request the cancellation of all tasks, without waiting for them to end."""
        for task in self._tasks:
            task.cancel()

    async def cancel_and_wait(self) -> None:
        """Cancel all tasks and wait for them to end, ignoring their exceptions."""
        self.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    async def join(self) -> None:
        """Wait for the tasks that are in the set now. The first exception is raised as soon as it occurs."""
        await asyncio.gather(*self._tasks)

    def _remove(self, task: asyncio.Task[Any]) -> None:
        self._tasks.discard(task)
        if self._on_done is not None:
            self._on_done(task)


def ignore_exception(task: asyncio.Task[Any]) -> None:
    """Mark a finished task's exception as retrieved, so that asyncio does not log it.

    Use this for shielded tasks, whose caller receives the exception unless it has been cancelled in the meantime.
    """
    if not task.cancelled():
        task.exception()


async def finish_despite_cancellation(work: Coroutine[Any, Any, None]) -> None:
    """Run `work` to its end. If the caller is cancelled meanwhile, raise CancelledError only then.

    Use this for work in a thread, which cannot be cancelled, if the caller holds a lock for it. After a cancellation,
    an exception of `work` is dropped.
    """
    task = asyncio.ensure_future(work)
    task.add_done_callback(ignore_exception)
    try:
        await asyncio.shield(task)
    except asyncio.CancelledError:
        while not task.done():
            with suppress(asyncio.CancelledError):
                await asyncio.wait([task])
        raise


async def gather_all[T](works: Sequence[Awaitable[T]]) -> list[T]:
    """Run `works` concurrently, let all of them finish, and return their results in order.

    If any fail, the exception of the first one in `works` is raised. No work is still running at that point, so the
    caller may reuse the buffers that it passed to them.
    """
    if len(works) == 1:
        return [await works[0]]
    results: list[T] = []
    for result in await asyncio.gather(*works, return_exceptions=True):
        if isinstance(result, BaseException):
            raise result
        results.append(result)
    return results


async def gather_or_cancel[T](works: Iterable[Coroutine[Any, Any, T]]) -> list[T]:
    """Run `works` concurrently and return their results in order.

    As soon as one fails, the others are cancelled. Its exception is raised after they have ended.
    """
    tasks = [asyncio.ensure_future(work) for work in works]
    try:
        return await asyncio.gather(*tasks)
    except BaseException:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        raise
