"""`curve-fs-worker --config FILE`: the entry point of the maintenance worker."""

import asyncio
from contextlib import AsyncExitStack
from pathlib import Path

from curve_storage.client.cluster import Cluster
from curve_storage.client.config import ClientConfig
from curve_storage.fs.worker.config import WorkerConfig
from curve_storage.fs.worker.daemon import Worker
from curve_storage.startup.config import load
from curve_storage.startup.entrypoint import run_daemon
from curve_storage.startup.programs import launcher
from curve_storage.telemetry import logs, metrics
from curve_storage.telemetry.credentials import CredentialFiles
from curve_storage.telemetry.http import HttpEndpoint
from curve_storage.wire.channel import split_address


def main() -> None:
    run_daemon("curve-fs-worker", "Compact Curve file systems and collect their garbage.", _serve)


async def _serve(path: Path, stop: asyncio.Event) -> None:
    config = load(WorkerConfig, path)
    logs.configure(config.log_level, "fs-worker", config.name)
    async with AsyncExitStack() as closing:
        cluster = Cluster(ClientConfig(mds=config.mds, tls=config.tls))
        closing.push_async_callback(cluster.close)
        worker = Worker(cluster, config)
        credentials = CredentialFiles(lambda: [config.tls])
        # The two callbacks are the health probe, which has no check of its own, and the readiness probe.
        http = HttpEndpoint(
            *split_address(config.http),
            metrics.registry(),
            lambda: None,
            worker.readiness_problem,
            credentials=credentials,
        )
        await http.start()
        closing.push_async_callback(http.stop)
        async with asyncio.TaskGroup() as tasks:
            running = tasks.create_task(worker.run())
            await stop.wait()
            running.cancel()


if __name__ == "__main__":
    launcher(__name__)()
