"""Run `curve dashboard` for a playground, and switch its theme."""

import subprocess
import sys
from collections.abc import AsyncIterator, Iterator
from contextlib import contextmanager

from playwright.async_api import Page, expect

from tests.integration.fs.cluster import FsPlayground


@contextmanager
def running_dashboard(site: FsPlayground) -> Iterator[str]:
    """Yield the sign-in link of a dashboard with actions."""
    config = site.playground.layout().client_file
    command = [sys.executable, "-m", "curve_storage.cli.main", "dashboard", "--actions", "--config", config]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        try:
            yield process.stdout.readline().split()[-1]
        finally:
            process.kill()


async def each_theme(page: Page) -> AsyncIterator[str]:
    """Show the current page in both themes, and yield their names."""
    for theme in ("light", "dark"):
        await expect(page.locator("html")).to_have_attribute("data-theme", theme)
        yield theme
        await page.locator("#theme").dispatch_event("click")
