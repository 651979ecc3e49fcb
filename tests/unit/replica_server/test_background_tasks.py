"""Test the lifetime of a replica server's background tasks."""

import asyncio
import gc
import weakref
from pathlib import Path

from curve_storage.proto import mds_pb2
from curve_storage.replica_server.config import DaemonConfig
from curve_storage.replica_server.daemon import ReplicaDaemon


async def test_finished_task_is_released_and_running_task_is_cancelled_at_stop(tmp_path: Path) -> None:
    """A server starts a task for each INVENTORY request and each new registration, for as long as it runs."""
    config = DaemonConfig(
        name="cs", data=tmp_path / "data", listen="127.0.0.1:0", http="127.0.0.1:0", mds=["127.0.0.1:1"], zone="z"
    )
    daemon = ReplicaDaemon(config, "chunkserver", mds_pb2.POOL_KIND_BLOCK, missing=lambda: None)
    await daemon.open()
    tasks: weakref.WeakSet[asyncio.Task[None]] = weakref.WeakSet()

    async def work(seconds: float) -> None:
        task = asyncio.current_task()
        assert task is not None
        tasks.add(task)
        await asyncio.sleep(seconds)

    try:
        daemon.start(work(0))
        daemon.start(work(3600))
        # A task needs one iteration of the event loop to start, one to finish and one for its callbacks.
        for _ in range(5):
            await asyncio.sleep(0)
        gc.collect()
        (running,) = tasks
        assert not running.done()
    finally:
        await daemon.stop()
    assert running.cancelled()
