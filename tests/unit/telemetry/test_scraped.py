"""Test the rendering of collectors with many series."""

import asyncio
from collections.abc import Iterator

from prometheus_client import generate_latest

from curve_storage.telemetry import scraped


async def test_rendering_in_slices_gives_the_usual_text_and_lets_other_tasks_run() -> None:
    size = scraped.gauge("curve_size", "Size", ("id",))
    reads = scraped.counter("curve_reads", "Reads\nso far", ("id",))

    class Volumes(scraped.ScrapeCollector):
        def samples(self) -> Iterator[scraped.Sample]:
            for number in range(450):
                yield size.sample(number, number)
                yield reads.sample(number, number)

    rendering = asyncio.ensure_future(Volumes().render())
    turns = 0
    while not rendering.done():
        turns += 1
        await asyncio.sleep(0)
    assert rendering.result() == generate_latest(Volumes())
    assert turns > 10
