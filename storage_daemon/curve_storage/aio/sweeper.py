"""Remove the outdated entries of a table periodically, without waking the process while the table is empty."""

import asyncio
from collections.abc import Awaitable, Callable, Sized

from curve_storage.aio.repeat import Logger, repeat


class Sweeper:
    """A background loop that calls `sweep` every `interval` seconds, from `start` until `table` is empty.

    `name` and `log` are those of `repeat`.
    """

    def __init__(
        self, name: str, table: Sized, sweep: Callable[[], Awaitable[object]], *, interval: float, log: Logger
    ) -> None:
        self._name = name
        self._table = table
        self._sweep = sweep
        self._interval = interval
        self._log = log
        self._task: asyncio.Task[None] | None = None

    def start(self) -> None:
        """Start the loop, unless it is running. Call this after adding an entry to the table."""
        if self._task is None or self._task.done():
            loop = repeat(
                self._name, self._sweep, interval=self._interval, pause_first=True, until=self._is_empty, log=self._log
            )
            self._task = asyncio.get_running_loop().create_task(loop)

    async def stop(self) -> None:
        if self._task is not None:
            self._task.cancel()
            await asyncio.wait([self._task])

    def _is_empty(self) -> bool:
        return not len(self._table)
