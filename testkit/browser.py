"""Open a dashboard in Debian's Chromium."""

import shutil
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from urllib.parse import urlencode

from playwright.async_api import ConsoleMessage, Dialog, Page, Request, async_playwright, expect

from curve_storage.dashboard.pages import PAGES

TIMEOUT_MILLISECONDS = 60_000


@asynccontextmanager
async def signed_in(link: str) -> AsyncIterator[Page]:
    """Yield the overview. Fail afterwards if there was a console error, a dialog or a request to another origin."""
    origin = link.partition("login")[0]
    chromium = shutil.which("chromium")
    assert chromium, "Chromium is not installed. Run `make packages`"
    problems: list[object] = []

    def check_message(message: ConsoleMessage) -> None:
        if message.type == "error":
            problems.append(message)

    def check_request(request: Request) -> None:
        if not request.url.startswith(origin):
            problems.append(request)

    async def dismiss(dialog: Dialog) -> None:
        problems.append(dialog)
        await dialog.dismiss()

    expect.set_options(timeout=TIMEOUT_MILLISECONDS)
    async with (
        async_playwright() as playwright,
        await playwright.chromium.launch(executable_path=chromium, args=["--disable-gpu"]) as browser,
    ):
        page = await browser.new_page(base_url=origin, viewport={"width": 1440, "height": 1000}, locale="en-GB")
        page.set_default_timeout(TIMEOUT_MILLISECONDS)
        page.on("console", check_message)
        page.on("pageerror", lambda error: problems.append(error))
        page.on("dialog", dismiss)
        page.on("request", check_request)
        await page.goto(link, wait_until="commit")
        await page.wait_for_url(origin)
        yield page
        assert not problems, problems


def page_addresses(claim: str) -> dict[str, str]:
    """Return the address of every page, by name."""
    queries = {"claim": f"?{urlencode({'name': claim})}", "impact": "?target=disk/1"}
    return {page.name: page.path + queries.get(page.name, "") for page in PAGES}
