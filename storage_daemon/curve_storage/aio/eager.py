"""An errand is a coroutine that begins at once, in its caller's turn, and gets a task only when it has to wait.

Most requests of a mount wait for nothing, and a task with its turn of the event loop costs more than they do. Until its
first wait an errand has no task of its own: before anything that needs one, such as `asyncio.timeout`, comes
`in_a_task`. Only for the thread of the event loop.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any, Final, TypeVar

T = TypeVar("T")
Over = Callable[[bool], None]
"""Given whether it was cancelled."""

_begun: Final[list[list[Over]]] = []
"""Of those that run without a task just now, the innermost last: whom each has to tell of its end."""


class _Rest:
    """What a task needs of a coroutine, for one that has come to its first wait without it. `_asyncio_future_blocking`
    is how a future that is awaited tells its task so."""

    def __init__(self, work: Coroutine[Any, Any, Any], awaited: Any) -> None:
        self._work = work
        self._awaited = awaited
        if awaited is not None:
            awaited._asyncio_future_blocking = False

    def send(self, value: None) -> Any:
        awaited, self._awaited = self._awaited, None
        if awaited is None or awaited.done():
            return self._work.send(None)
        awaited._asyncio_future_blocking = True
        return awaited

    def throw(self, error: BaseException) -> Any:
        awaited, self._awaited = self._awaited, None
        if awaited is not None and awaited.cancel():
            self._awaited = awaited
            return self.send(None)  # it hears of it from there, as in any task
        return self._work.throw(error)

    def close(self) -> None:
        self._work.close()

    def __await__(self) -> Any:
        raise TypeError("only its task goes on with an errand")


def begin(work: Coroutine[Any, Any, None]) -> asyncio.Task[None] | None:
    """None: it is over. Raises what it raises before its first wait."""
    told: list[Over] = []
    _begun.append(told)
    try:
        awaited = work.send(None)
    except BaseException as end:
        _begun.pop()
        for over in told:
            over(isinstance(end, asyncio.CancelledError))
        if isinstance(end, StopIteration):
            return None
        raise
    _begun.pop()
    rest: Any = _Rest(work, awaited)
    task: asyncio.Task[None] = asyncio.get_running_loop().create_task(rest)
    for over in told:
        _tell(task, over)
    return task


async def apart(work: Coroutine[Any, Any, None]) -> None:
    """As an errand of its own, which is over before the caller's."""
    task = begin(work)
    if task is not None:
        await task


def when_over(over: Over) -> None:
    """Calls this at the end of the errand that runs; outside of one, at that of the task."""
    if _begun:
        _begun[-1].append(over)
    else:
        task = asyncio.current_task()
        assert task is not None
        _tell(task, over)


def _tell(task: asyncio.Task[Any], over: Over) -> None:
    task.add_done_callback(lambda ended: over(ended.cancelled()))


async def in_a_task() -> None:
    if _begun:
        await asyncio.sleep(0)
