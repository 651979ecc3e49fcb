"""Open a dashboard in Debian's Chromium."""

from __future__ import annotations

import shutil
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from urllib.parse import urlencode

from playwright.async_api import Page, async_playwright, expect

from curve_storage.dashboard.pages import PAGES

TIMEOUT_MILLISECONDS = 60_000


@asynccontextmanager
async def signed_in(link: str) -> AsyncIterator[Page]:
    """Yield the overview. Fail afterwards if there was a console error, a dialog or a request to another origin."""
    origin = link.partition("login")[0]
    chromium = shutil.which("chromium")
    assert chromium, "Chromium is not installed. Run `make packages`"
    problems: list[object] = []
    expect.set_options(timeout=TIMEOUT_MILLISECONDS)
    async with (
        async_playwright() as playwright,
        await playwright.chromium.launch(executable_path=chromium, args=["--disable-gpu"]) as browser,
    ):
        page = await browser.new_page(base_url=origin, viewport={"width": 1440, "height": 1000}, locale="en-GB")
        page.set_default_timeout(TIMEOUT_MILLISECONDS)
        page.on("console", lambda message: message.type == "error" and problems.append(message))
        page.on("pageerror", lambda error: problems.append(error))
        page.on("dialog", lambda dialog: problems.append(dialog) or dialog.dismiss())
        page.on("request", lambda request: request.url.startswith(origin) or problems.append(request))
        await page.goto(link, wait_until="commit")
        await page.wait_for_url(origin)
        yield page
        assert not problems, problems


def page_addresses(claim: str) -> dict[str, str]:
    """Return the address of every page, by name."""
    queries = {"claim": f"?{urlencode({'name': claim})}", "impact": "?target=disk/1"}
    return {page.name: page.path + queries.get(page.name, "") for page in PAGES}
