"""Split long computations into steps, between which the event loop serves other work.

Use `cooperatively` in a loop or comprehension over single items, and `batches` to choose the size of a step or to
handle its items together. Steps are counted in items and not in time, so that simulations stay deterministic. Aim for a
few milliseconds.
"""

import asyncio
from collections.abc import AsyncIterator, Iterable, Iterator, Mapping
from itertools import islice

ITEMS_PER_STEP = 500
_ITERATIONS_PER_PAUSE = 16


async def pause() -> None:
    """Let the event loop run several iterations of other work between two steps of a long computation.

    One iteration is not enough. Under load, gRPC delivers only one event per iteration, and each call has several. The
    events of all calls share one queue, so the renewal of an etcd lease would wait for hundreds of steps.
    """
    for _ in range(_ITERATIONS_PER_PAUSE):
        await asyncio.sleep(0)


async def cooperatively[T](items: Iterable[T], per_step: int = 0) -> AsyncIterator[T]:
    """Yield the items, and let other tasks run after every `per_step` of them, or by default ITEMS_PER_STEP."""
    for count, item in enumerate(items, 1):
        yield item
        if not count % (per_step or ITEMS_PER_STEP):
            await pause()


async def batches[T](items: Iterable[T], size: int = 200) -> AsyncIterator[list[T]]:
    """Yield the items in lists of up to `size`, and let other tasks run after each full list.

    Pass a copy of a collection that other tasks may change.
    """
    remaining = iter(items)
    while batch := list(islice(remaining, size)):
        yield batch
        if len(batch) == size:
            await pause()


def split_pairs(pairs: Mapping[str, bytes], max_bytes: int, max_pairs: int | None = None) -> Iterator[dict[str, bytes]]:
    """Split a mapping into dictionaries of at most `max_bytes` and `max_pairs`. A larger pair gets one of its own."""
    part: dict[str, bytes] = {}
    size = 0
    for key, value in pairs.items():
        if part and (len(part) == max_pairs or size + len(key) + len(value) > max_bytes):
            yield part
            part = {}
            size = 0
        part[key] = value
        size += len(key) + len(value)
    if part:
        yield part


class Turnstile:
    """Lets waiting tasks continue one at a time, so that many that become ready together do not stall the loop."""

    def __init__(self) -> None:
        self._lock = asyncio.Lock()

    async def wait(self) -> None:
        """Wait until all earlier callers have continued and the event loop has served other work since."""
        async with self._lock:
            await pause()
