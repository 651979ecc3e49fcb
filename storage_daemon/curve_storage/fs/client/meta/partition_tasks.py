"""Run background work separately for each partition, so that an unavailable partition delays no other."""

import asyncio
from collections.abc import Callable, Coroutine, Iterable
from typing import Any, Final

from curve_storage.aio.repeat import EVERY_ERROR, repeat
from curve_storage.aio.tasks import TaskSet
from curve_storage.telemetry import logs

_POLL_SECONDS: Final = 1.0

_log = logs.get("files")


async def run_for_each_partition(
    list_partitions: Callable[[], Iterable[int]], work: Callable[[int], Coroutine[Any, Any, None]]
) -> None:
    """Run `work` in one task for each partition, including partitions that appear later, until cancelled.

    If one of the tasks fails, the others are cancelled and its exception is raised.
    """
    tasks = TaskSet()
    started: dict[int, asyncio.Task[None]] = {}

    async def start_missing() -> None:
        for task in started.values():
            if task.done():
                task.result()
        for partition in list_partitions():
            if partition not in started:
                started[partition] = tasks.spawn(work(partition))

    try:
        # The tasks survive errors themselves. One that fails anyway has lost its session, which the caller must learn.
        await repeat("partition tasks", start_missing, interval=_POLL_SECONDS, fatal=EVERY_ERROR, log=_log)
    finally:
        await tasks.cancel_and_wait()
