"""Run a coroutine eagerly: start it in the caller's stack, and create a task only if it has to wait.

Most requests to a mounted file system never wait, and creating a task and scheduling it costs more than serving them.
Until it first suspends, an eager coroutine has no task of its own, so it must await `ensure_task` before it uses
anything that depends on the current task, such as `asyncio.timeout`.

Use this module only on the event loop's thread.
"""

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any, Final

DoneCallback = Callable[[bool], None]
"""A callback for the end of a coroutine. Its argument is true if the coroutine was cancelled."""

_callback_stack: Final[list[list[DoneCallback]]] = []
"""The done callbacks of each eager coroutine that is currently running without a task, innermost last."""
_FINISHED: Final = object()
"""A sentinel for a coroutine that has finished. None is unsuitable, because `asyncio.sleep(0)` yields None."""


class _SuspendedCoroutine:
    """Wraps an eager coroutine that has suspended, so that a task can resume it.

    The first `send` hands the task the future that the coroutine is already waiting for. asyncio expects
    `_asyncio_future_blocking` to be set on a future at the moment when it is yielded to a task.

    `awaited` is None if the coroutine only gave up its turn, as in `asyncio.sleep(0)`. It is then resumed at once.
    """

    def __init__(self, work: Coroutine[Any, Any, Any], awaited: Any) -> None:
        self._work = work
        self._awaited = awaited
        if awaited is not None:
            # A task clears the flag when it receives a future. While it is set, no other coroutine can await the
            # future.
            awaited._asyncio_future_blocking = False

    def send(self, value: None) -> Any:
        awaited = self._awaited
        self._awaited = None
        if awaited is None or awaited.done():
            return self._work.send(None)
        awaited._asyncio_future_blocking = True
        return awaited

    def throw(self, error: BaseException) -> Any:
        awaited = self._awaited
        self._awaited = None
        if awaited is not None and awaited.cancel():
            self._awaited = awaited
            # As in a normal task, the cancellation reaches the coroutine through the future that it awaits.
            return self.send(None)
        return self._work.throw(error)

    def close(self) -> None:
        self._work.close()

    def __await__(self) -> Any:
        raise TypeError("a suspended eager coroutine cannot be awaited; await its task instead")


def start(work: Coroutine[Any, Any, None]) -> asyncio.Task[None] | None:
    """Run `work` until it first suspends, and return the task that continues it.

    Return None if it finished without suspending. An exception raised before the first suspension propagates to the
    caller.
    """
    callbacks: list[DoneCallback] = []
    _callback_stack.append(callbacks)
    try:
        # `next` consumes the StopIteration. With `send`, compiled code would build a traceback in order to catch it.
        awaited = next(work.__await__(), _FINISHED)
    except BaseException as error:
        _callback_stack.pop()
        for callback in callbacks:
            callback(isinstance(error, asyncio.CancelledError))
        raise
    _callback_stack.pop()
    if awaited is _FINISHED:
        for callback in callbacks:
            callback(False)
        return None
    suspended: Any = _SuspendedCoroutine(work, awaited)
    task: asyncio.Task[None] = asyncio.get_running_loop().create_task(suspended)
    for callback in callbacks:
        _attach_callback(task, callback)
    return task


async def run_eagerly(work: Coroutine[Any, Any, None]) -> None:
    """Start `work` at once, with a task of its own only if it suspends, and wait for it to end.

    Callbacks that `work` registers with `add_done_callback` run when it ends, and not when the caller does.
    """
    task = start(work)
    if task is not None:
        await task


def add_done_callback(callback: DoneCallback) -> None:
    """Call `callback` when the current coroutine ends, if `start` runs it, or else when the current task ends."""
    if _callback_stack:
        _callback_stack[-1].append(callback)
    else:
        task = asyncio.current_task()
        assert task is not None
        _attach_callback(task, callback)


def _attach_callback(task: asyncio.Task[Any], callback: DoneCallback) -> None:
    task.add_done_callback(lambda ended: callback(ended.cancelled()))


async def ensure_task() -> None:
    """Give a coroutine that `start` is running without an asyncio task a task of its own, by suspending it once."""
    if _callback_stack:
        await asyncio.sleep(0)
