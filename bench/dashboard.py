"""Measure the dashboard's response times and peak memory with many attached volumes and a full day of history.

The volumes exist in a real playground. One machine cannot attach them all, so one is attached and written to, and a
proxy repeats its metrics for each of the others. The dashboard runs in its own process and collects as usual.
"""

import argparse
import asyncio
import multiprocessing
import socket
import statistics
import sys
import threading
import time
from collections import defaultdict
from contextlib import closing
from pathlib import Path
from unittest.mock import patch

from aiohttp import ClientSession, web

from curve_storage.block.attach.nbd_client import NbdClient
from curve_storage.cli.commands.diagnose import open_collector
from curve_storage.cli.connect import connect_mds
from curve_storage.dashboard.backend import Backend
from curve_storage.dashboard.local import TokenAccess
from curve_storage.dashboard.monitor import CHARTED
from curve_storage.dashboard.pages import PAGES
from curve_storage.dashboard.server import MONITOR, create_app
from curve_storage.playground.layout import PlaygroundLayout
from curve_storage.proto import mds_pb2
from curve_storage.units import BLOCK_SIZE, GiB, KiB
from testkit.playground.cluster import benchmark_cluster, progress, workspace

GOAL_SECONDS = 1.0
GOAL_MIB = 200
VOLUMES_PER_NODE = 50
DAY_SECONDS = 86400
QUERY = {"name": "/volume0", "target": "disk/1", "range": "24h", "sort": "iops"}


def serve_dashboard(
    listener: socket.socket, access: TokenAccess, config: Path, targets: list[str], paths: list[str]
) -> None:
    async def serve() -> None:
        async with open_collector(config, targets) as collect:
            app = create_app(Backend("bench", collect, access))
            monitor = app[MONITOR]
            now = time.time()
            for history in (monitor.total_history, *(monitor.claim_histories[path] for path in paths)):
                for end in (now - DAY_SECONDS, now):
                    history.add(now - DAY_SECONDS, end, [1234.567] * len(CHARTED))
            runner = web.AppRunner(app)
            await runner.setup()
            await web.SockSite(runner, listener).start()
            await asyncio.Event().wait()

    asyncio.run(serve())


async def create_volumes(layout: PlaygroundLayout, count: int) -> list[mds_pb2.Volume]:
    async with connect_mds(layout.client_file, 60) as mds:
        requests = (mds_pb2.CreateVolumeRequest(path=f"/volume{number}", size=GiB) for number in range(count))
        return [(await mds.namespace.CreateVolume(request)).volume for request in requests]


async def start_proxy(client: ClientSession, source: str, volumes: list[mds_pb2.Volume]) -> web.AppRunner:
    """Serve the metrics of a node on which all `volumes` have the load of the first volume at `source`."""

    async def metrics(_request: web.Request) -> web.Response:
        lines = (await (await client.get(f"http://{source}/metrics")).text()).splitlines(keepends=True)
        original = "".join(line for line in lines if '"/original"' in line)
        number = original.partition(',volume="')[2].partition('"')[0]
        copies = (
            original.replace("/original", v.path).replace(f'volume="{number}"', f'volume="{v.id}"') for v in volumes
        )
        return web.Response(text="".join(copies))

    app = web.Application()
    app.router.add_get("/metrics", metrics)
    runner = web.AppRunner(app)
    await runner.setup()
    await web.TCPSite(runner, "127.0.0.1", 0).start()
    return runner


async def request_pages(
    client: ClientSession, address: str, device: NbdClient, seconds: float
) -> dict[str, list[float]]:
    """Request all pages in turn, also during collections, and return the durations by page."""
    durations = defaultdict(list)
    await (await client.get(address)).read()
    deadline = time.monotonic() + seconds
    while time.monotonic() < deadline:
        await asyncio.to_thread(device.write, 0, bytes(range(256)) * (BLOCK_SIZE // 256))
        for page in PAGES:
            started = time.monotonic()
            await (await client.get(address + page.path, params=QUERY)).read()
            durations[page.name].append(time.monotonic() - started)
            await asyncio.sleep(0.1)
    return durations


async def measure(layout: PlaygroundLayout, device: NbdClient, count: int, seconds: float) -> bool:
    """Print the results, and return whether they meet the goals."""
    volumes = await create_volumes(layout, count)
    access = TokenAccess()
    async with ClientSession(headers={"Authorization": f"Bearer {access.token}"}, raise_for_status=True) as client:
        proxies = [
            await start_proxy(client, layout.address("volumehost.http"), volumes[first : first + VOLUMES_PER_NODE])
            for first in range(0, count, VOLUMES_PER_NODE)
        ]
        targets = [f"node{number}=127.0.0.1:{proxy.addresses[0][1]}" for number, proxy in enumerate(proxies)]
        targets += [f"playground={layout.address(port)}" for port in layout.state.ports if port.endswith(".http")]
        with socket.create_server(("127.0.0.1", 0)) as listener:
            address = f"http://127.0.0.1:{listener.getsockname()[1]}"
            arguments = (listener, access, layout.client_file, targets, [volume.path for volume in volumes])
            process = multiprocessing.get_context("spawn").Process(target=serve_dashboard, args=arguments)
            process.start()
        try:
            durations = await request_pages(client, address, device, seconds)
            peak = int(Path(f"/proc/{process.pid}/status").read_text().partition("VmHWM:")[2].split()[0]) / KiB
            overview = await (await client.get(f"{address}/api/v1/overview", params=QUERY)).json()
        finally:
            process.kill()
            for proxy in proxies:
                await proxy.cleanup()

    iops = overview["load"]["iops"]
    points = len(overview["history"]["times"])
    print(f"{overview['claims']} volumes, {iops:.0f} IOPS, {points} points of history")
    if overview["outage"] or overview["unknown"] or iops < count / 2 * overview["busiest"][0]["load"]["iops"]:
        sys.exit(f"the dashboard did not collect the load of all volumes: {overview['findings']}")
    print(f"{'page':<12} {'median':>9} {'slowest':>9}")
    for name, values in durations.items():
        print(f"{name:<12} {statistics.median(values):7.3f} s {max(values):7.3f} s")
    slowest = max(map(max, durations.values()))
    print(
        f"slowest page: {slowest:.2f} s (goal: {GOAL_SECONDS:g} s); peak memory: {peak:.0f} MiB (goal: {GOAL_MIB} MiB)"
    )
    return slowest <= GOAL_SECONDS and peak <= GOAL_MIB


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--volumes", type=int, default=1000)
    parser.add_argument("--seconds", type=float, default=60, help="how long to request pages")
    options = parser.parse_args()
    report = progress()
    usual = PlaygroundLayout._mds
    with (
        patch.object(PlaygroundLayout, "_mds", lambda layout, n: usual(layout, n) | {"over_provisioning": 10_000}),
        workspace(None, report) as directory,
        benchmark_cluster(directory, report, disk_size=4 * GiB, sparse=True) as cluster,
        closing(NbdClient(Path(cluster.attach("nbd", 1, "/original")), "", threading.Event())) as device,
    ):
        is_met = asyncio.run(measure(cluster.playground.layout(), device, options.volumes, options.seconds))
    sys.exit(0 if is_met else "a goal was missed")


if __name__ == "__main__":
    main()
