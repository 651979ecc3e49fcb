"""Use the dashboard in a real Chromium, against a playground under load."""

import asyncio
import json
import os
import re
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from urllib.parse import urlencode

import pytest
from aiohttp.test_utils import TestServer
from axe_playwright_python.async_playwright import Axe
from playwright.async_api import Page, expect

from curve_storage.dashboard.server import create_app
from curve_storage.diagnosis.bundle import read_bundle
from curve_storage.units import BLOCK_SIZE, GiB, MiB
from testkit.browser import page_addresses, signed_in
from testkit.docs.documents import ROOT, blocks
from tests.integration.fs.cluster import until
from tests.integration.observability.browser import each_theme, running_dashboard
from tests.integration.observability.site import Site, block_load, file_load
from tests.support.dashboard import HOSTILE, Environment
from tests.support.protection import NOW, troubled_cluster

pytestmark = [
    pytest.mark.etcd,
    pytest.mark.root,
    pytest.mark.timeout(600),
    pytest.mark.slow,
]

VOLUME = f"/{HOSTILE}"


@pytest.fixture(scope="module")
def link(site: Site) -> Iterator[str]:
    with site.attached(VOLUME) as device, block_load(device), running_dashboard(site) as link:
        yield link


@pytest.fixture
def files_and_snapshot(site: Site, link: str) -> Iterator[None]:
    with site.made("browsed") as mounted, file_load(mounted.one, mounted.other):
        site.curve("snapshot", "create", f"{VOLUME}@{HOSTILE}")
        yield
        site.curve("snapshot", "delete", f"{VOLUME}@{HOSTILE}")


def write_synced(path: Path, data: bytes) -> None:
    with open(path, "wb", 0) as file:
        file.write(data)
        os.fsync(file.fileno())


async def check_accessibility(page: Page, **options: object) -> None:
    # Preloading would fetch the style sheets again, which only experimental rules need.
    results = await Axe().run(page, options={"resultTypes": ["violations"], "preload": False, **options})
    serious = [each for each in results.response["violations"] if each["impact"] in ("serious", "critical")]
    assert not serious, f"{page.url}: {results.generate_report()}"


async def check_page(page: Page) -> None:
    assert await page.locator("main img, main b").count() == 0, "a name was interpreted as HTML"
    async for theme in each_theme(page):
        await check_accessibility(page, **({"runOnly": ["color-contrast"]} if theme == "dark" else {}))
    print(f"checked {page.url}", flush=True)


@pytest.mark.usefixtures("files_and_snapshot")
async def test_every_page_shows_the_playground_and_is_accessible(link: str) -> None:
    texts = {"nodes": "IOPS", "impact": "Disk 1", "filesystems": "browsed", "databases": "No databases yet"}
    texts |= {"activity": "Recent changes", "restore": "cannot restore deleted PVCs"}
    async with signed_in(link) as page:
        for name, address in page_addresses(VOLUME).items():
            await page.goto(address)
            await expect(page.locator("main")).to_contain_text(texts.get(name, HOSTILE))
            if name in ("overview", "claim"):
                await expect(page.locator("#chart-count .u-value").last).to_have_text(re.compile("[1-9]"))
            if name == "filesystems":
                await expect(page.locator(".stats").filter(has_not_text="–").first).to_be_visible()
            await check_page(page)

        await page.goto("/claims")
        await page.get_by_label("Search PVCs").fill("no such PVC")
        await expect(page.get_by_text("No PVC matches")).to_be_visible()
        await expect(page.get_by_label("Search PVCs")).to_be_focused()
        await page.get_by_label("Search PVCs").fill("onerror")
        await page.get_by_role("link", name=VOLUME).click()
        await expect(page.locator("h1")).to_have_text(VOLUME)

        await page.goto("/")
        async with page.expect_download() as download:
            await page.get_by_role("link", name="Support bundle").click()
        assert VOLUME in [volume.path for volume in read_bundle(await (await download.value).path())[-1].volumes]

        # This page has no stream, which could report the end of the session as a console error.
        await page.goto("/actions/cancel-drain?target=1")
        await page.get_by_role("button", name="Sign out").click()
        await page.wait_for_url("/login")
        await page.goto("/claims")
        await expect(page.locator("h1")).to_have_text("Sign in to Curve")
        await check_accessibility(page)


async def test_killed_chunkserver_appears_within_ten_seconds_without_a_reload(site: Site, link: str) -> None:
    async with signed_in(link) as page:
        finding = page.locator("[data-code=metrics_unreachable]").filter(has_text="chunkserver2").first
        await expect(page.locator(".chart canvas")).to_have_count(3)
        await expect(finding).to_be_hidden()
        await page.evaluate("window.firstChart = document.querySelector('canvas')")
        try:
            await asyncio.to_thread(site.kill, "chunkserver2")
            killed = time.monotonic()
            await finding.wait_for(state="attached", timeout=10_000)
            print(f"the finding appeared after {time.monotonic() - killed:.1f} s")
            cause = page.locator(".lead[data-code=chunkserver_unstable]")
            await cause.wait_for()
            print(f"the MDS's finding appeared after {time.monotonic() - killed:.1f} s")
            await cause.locator("summary").click()
            # An update of the page must not close the list of effects.
            text = await cause.locator("p").first.inner_text()
            await expect(cause.locator("p").first).not_to_have_text(text)
            await expect(finding).to_be_visible()
            await check_page(page)
        finally:
            await asyncio.to_thread(site.heal)
        await expect(finding).to_be_hidden()
        assert await page.evaluate("window.firstChart.isConnected")
        await page.get_by_role("link", name="Activity").click()
        await expect(page.locator("main")).to_contain_text("No longer reported")
        await page.goto("/docs/troubleshooting/runbooks.md")
        await check_page(page)


async def test_confirmed_actions_change_the_cluster(site: Site, link: str) -> None:
    path = f"/edited $(false) {HOSTILE}"
    await asyncio.to_thread(site.curve, "volume", "create", path, "--size", "1Gi")
    await asyncio.to_thread(site.curve, "volume", "delete", path)

    async def confirm(command: str) -> None:
        await expect(page.locator("pre")).to_contain_text(command)
        await page.get_by_role("button", name="Confirm").click()
        await expect(page.locator(".list")).to_contain_text(f"Requested by administrator: {command}")

    async with signed_in(link) as page:
        await page.goto("/protection")
        await page.get_by_role("row", name=path).get_by_role("link", name="Recover").click()
        await confirm("curve volume recover")
        for button, fields, command in (
            ("Expand", {"New size": "3Gi"}, "curve volume extend"),
            ("Set limits", {"Operations": "500", "Bytes": "10Mi"}, "curve volume throttle"),
            ("Take a snapshot", {"Name": "first"}, "curve snapshot create"),
        ):
            await page.goto(f"/claims?{urlencode({'q': 'edited'})}")
            await page.get_by_role("link", name=path).click()
            await page.get_by_role("link", name=button).click()
            for label, value in fields.items():
                await page.get_by_label(label).fill(value)
            await page.get_by_role("button", name="Review").click()
            await confirm(command)
        await page.goto("/actions/cancel-drain?target=1")
        await check_page(page)
        await confirm("curve chunkserver activate 1")

    volume = await asyncio.to_thread(site.data, "volume", "throttle", path)
    assert (volume["size"], volume["throttle"]) == (3 * GiB, {"iops": 500, "bytes_per_second": 10 * MiB})
    assert [each["name"] for each in await asyncio.to_thread(site.data, "snapshot", "list", path)] == ["first"]
    await asyncio.to_thread(site.curve, "snapshot", "delete", f"{path}@first")
    await asyncio.to_thread(site.delete_volume, path)


@pytest.fixture
def content(site: Site) -> Iterator[bytes]:
    """Provide the first block of the volume /guarded."""
    with site.attached("/guarded") as device:
        write_synced(device, data := os.urandom(BLOCK_SIZE))
        yield data


async def test_volume_is_backed_up_verified_and_restored_and_unknown_without_the_service(
    site: Site, link: str, content: bytes
) -> None:
    path = "/guarded"

    async def act(button: str, name: str, source: str = "") -> None:
        await row.get_by_role("link", name=button).click()
        if source:
            await page.get_by_label("Snapshot or backup").select_option(index=["backup", "snapshot"].index(source))
        await page.get_by_label("Name of").fill(name)
        await page.get_by_role("button", name="Review").click()
        await check_page(page)
        await page.get_by_role("button", name="Confirm").click()
        await page.wait_for_url("/activity")
        await page.goto("/protection")

    def read_and_delete(volume: str) -> bytes:
        until(lambda: volume in [each["path"] for each in site.data("volume", "list")])
        with open(site.curve("volume", "attach", volume).stdout.strip(), "rb") as file:
            data = file.read(BLOCK_SIZE)
        site.curve("volume", "detach", volume)
        site.delete_volume(volume)
        return data

    async with signed_in(link) as page:
        await page.goto("/protection")
        row = page.get_by_role("row").filter(has=page.get_by_role("link", name=path, exact=True))
        await expect(row.locator(".badge")).to_have_text("Unprotected")
        await act("Snapshot", "first")
        await act("Back up", "second")
        await expect(row.locator(".badge")).to_have_text("Protected")
        await asyncio.to_thread(site.curve, "backup", "verify", f"{path}@second")
        await expect(row.locator("time")).to_have_count(3)
        (listed,) = await asyncio.to_thread(site.data, "protection", path)
        assert (listed["verdict"], listed["verification"]["state"]) == ("protected", "ok")
        for source in ("backup", "snapshot"):
            await act("Restore", f"from-{source}", source)
            assert await asyncio.to_thread(read_and_delete, f"/from-{source}") == content
        try:
            await asyncio.to_thread(site.kill, "snapshotclone")
            await expect(row.locator(".badge")).to_have_text("Unknown")
            await check_page(page)
        finally:
            await asyncio.to_thread(site.heal)
        await expect(row.locator(".badge")).to_have_text("Protected")
        await expect(row.locator("time")).to_have_count(3)
    site.curve("snapshot", "delete", f"{path}@first")
    site.curve("backup", "delete", f"{path}@second")


def test_backups_of_a_directory_are_found_and_damage_is_reported(site: Site) -> None:
    def assess(status: int) -> dict[str, Any]:
        (row,) = json.loads(site.curve("protection", "guarded/data", "-o", "json", status=status).stdout)
        return row

    with site.made("guarded") as mounted:
        site.curve("fs", "quota", "guarded", "--directory", "data", "--size", "1Gi")
        write_synced(mounted.one / "data/file", os.urandom(MiB))
        until(lambda: "guarded/data" in site.curve("state").stdout)
        assert assess(8)["verdict"] == "unprotected"
        earlier = set((site.folder / "backups").rglob("*"))
        site.curve("backup", "create", "guarded/data", "--name", "first")
        assert assess(0)["snapshot"]["state"] == "unknown"
        max(set((site.folder / "backups").rglob("*")) - earlier, key=lambda each: each.stat().st_size).unlink()
        site.curve("backup", "verify", "guarded/data@first", status=8)
        assert assess(8)["verification"]["note"] == "found damage"
        site.curve("backup", "delete", "guarded/data@first")


async def test_protection_is_filtered_by_verdict_and_name_and_fits_the_window() -> None:
    environment = Environment()
    environment.state = troubled_cluster()
    environment.clock.advance(NOW - environment.clock.wall())
    async with (
        TestServer(create_app(environment.backend, environment.clock)) as server,
        signed_in(str(server.make_url("/login#token=admin"))) as page,
    ):
        await page.get_by_role("link", name="Protection").click()
        await expect(page.locator("tbody .badge").first).to_have_text("Unprotected")
        await check_page(page)
        assert await page.locator(".scroll").evaluate("table => table.scrollWidth <= table.clientWidth")
        await page.get_by_role("link", name="At risk").click()
        await expect(page.locator("tbody .badge")).to_have_text(["At risk"] * 4)
        await page.get_by_label("Search PVCs").fill("shop/")
        await expect(page.locator("tbody .badge")).to_have_text(["At risk"] * 2)
        await page.get_by_role("link", name="shop/orders-db-0").click()
        await page.get_by_role("link", name="Restore").click()
        await expect(page.get_by_label("Snapshot or backup")).to_contain_text("29 h ago: backup orders-db-0")


def test_api_example_of_the_guide_lists_the_pvcs(link: str) -> None:
    (example,) = [each.text for each in blocks(ROOT / "docs/how-to/dashboard.md") if "curl" in each.text]
    address, _, token = link.partition("/login#token=")
    script = example.replace("http://127.0.0.1:8080", address).replace("TOKEN", token)
    assert VOLUME in subprocess.check_output(["sh", "-ec", script], text=True, timeout=60).splitlines()


async def test_tenant_pages_with_kubernetes_objects_are_accessible_and_fit_a_phone() -> None:
    environment = Environment(HOSTILE)
    async with (
        TestServer(create_app(environment.backend, environment.clock)) as server,
        signed_in(str(server.make_url("/login#token=tenant"))) as page,
    ):
        await page.set_viewport_size({"width": 390, "height": 800})
        for name in ("overview", "claim", "protection", "databases"):
            await page.goto(page_addresses(f"shop/data{HOSTILE}")[name])
            await check_page(page)
            assert await page.evaluate("document.documentElement.scrollWidth") <= 390, name
        await expect(page.get_by_role("row", name="Replica")).to_contain_text("2.5 s")
