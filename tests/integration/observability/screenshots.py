"""Save every page of a loaded playground's dashboard in both themes, and a guide's picture: `make screenshots`."""

import asyncio
import math
import mmap
import os
import shutil
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from aiohttp.test_utils import TestServer
from playwright.async_api import Page

from curve_storage.dashboard.server import create_app
from curve_storage.playground import Playground, PlaygroundOptions
from curve_storage.units import CHUNK_SIZE, GiB, KiB
from testkit.browser import page_addresses, signed_in
from testkit.docs.documents import ROOT
from tests.integration.fs.cluster import FsPlayground
from tests.integration.observability.browser import each_theme, running_dashboard
from tests.integration.observability.site import file_load, repeated
from tests.support.dashboard import Environment
from tests.support.protection import NOW, protected_cluster, troubled_cluster

OUTPUT = ROOT / "build" / "screenshots"
VOLUMES = {"/shop/orders-db": 3, "/shop/search-index": 2, "/analytics/events": 4}
"""The size of each volume, in GiB."""
CHART_SECONDS = 120


@contextmanager
def varying_load(device: str, period: float) -> Iterator[None]:
    """Read and write at a rate that rises and falls every `period` seconds."""
    with open(os.open(device, os.O_RDWR | os.O_DIRECT), "r+b", 0) as file, mmap.mmap(-1, 32 * KiB) as block:
        block.write(os.urandom(len(block)))

        def step(number: int) -> None:
            offset = number % 16 * CHUNK_SIZE
            os.pwritev(file.fileno(), [block], offset)
            for _ in range(round(4 + 3 * math.sin(math.tau * time.monotonic() / period))):
                os.preadv(file.fileno(), [block], offset)

        with repeated(step, 0.2):
            yield


@contextmanager
def loaded_playground() -> Iterator[FsPlayground]:
    with ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        site = FsPlayground(Playground(directory / "pg"), directory)
        stack.callback(lambda: asyncio.run(site.playground.down(delete=True)))
        options = PlaygroundOptions(disk_size=12 * GiB, sparse=True, files=True, backup_store=f"{directory}/backups")
        asyncio.run(site.playground.up(options, timeout=300))
        mounted = stack.enter_context(site.made("shared"))
        stack.enter_context(file_load(mounted.one, mounted.other))
        for path, size in VOLUMES.items():
            site.curve("volume", "create", path, "--parents", "--size", f"{size}Gi")
            stack.enter_context(varying_load(site.curve("volume", "attach", path).stdout.strip(), 12 * size))
        site.curve("snapshot", "create", "/shop/orders-db@nightly")
        site.curve("backup", "create", "/shop/orders-db@nightly")
        yield site


async def save_pages(site: FsPlayground, link: str) -> None:
    charts_filled = time.monotonic() + CHART_SECONDS
    async with signed_in(link) as page:
        await asyncio.sleep(charts_filled - time.monotonic())
        for name, address in page_addresses("/shop/orders-db").items():
            await page.goto(address)
            async for theme in each_theme(page):
                await page.screenshot(path=OUTPUT / f"{name}-{theme}.png", full_page=True)
        await save_incident(site, page)


async def save_incident(site: FsPlayground, page: Page) -> None:
    """Save the pages that an administrator opens when one node is down, and the overview when two are."""
    site.kill("chunkserver2", "metaserver2")
    await page.goto("/")
    await page.get_by_role("heading", name="Node server2 is down").wait_for()
    await page.screenshot(path=OUTPUT / "overview-degraded.png", full_page=True)
    await page.get_by_role("link", name="Open the runbook").first.click()
    await page.screenshot(path=OUTPUT / "runbook.png")
    await page.goto("/nodes")
    await page.screenshot(path=OUTPUT / "nodes-degraded.png", full_page=True)
    site.kill("chunkserver3", "metaserver3")
    await page.goto("/")
    await page.locator(".lead.critical", has_text="are down").locator("summary").click()
    await page.screenshot(path=OUTPUT / "overview-unavailable.png", full_page=True)
    await asyncio.to_thread(site.heal)


async def save_protection() -> None:
    """Save the protection of claims, which a playground does not have, from prepared states."""
    unreachable = protected_cluster()
    unreachable.backups = []
    unreachable.unknown = {"backups": "the bucket does not answer within 20 s"}
    for name, state in {"healthy": protected_cluster(), "troubled": troubled_cluster(), "unknown": unreachable}.items():
        environment = Environment()
        environment.state = state
        environment.clock.advance(NOW - environment.clock.wall())
        async with (
            TestServer(create_app(environment.backend, environment.clock)) as server,
            signed_in(str(server.make_url("/login#token=admin"))) as page,
        ):
            for address in ("protection", "claim?name=shop/orders-db-0", "actions/restore?target=shop/orders-db-0"):
                await page.goto(f"/{address}")
                file = f"{address.partition('?')[0].rpartition('/')[2]}-{name}.png"
                await page.screenshot(path=OUTPUT / file, full_page=True)
    shutil.copy(OUTPUT / "protection-troubled.png", ROOT / "docs" / "images" / "protection.png")


def main() -> None:
    asyncio.run(save_protection())
    with loaded_playground() as site, running_dashboard(site) as link:
        asyncio.run(save_pages(site, link))


if __name__ == "__main__":
    main()
