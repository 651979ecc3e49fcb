"""Tests for a request for write ownership that is waiting for an unreachable MDS."""

import asyncio
import os
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from types import SimpleNamespace

import pytest

from curve_storage.block.client.shared_volume import SharedVolume
from curve_storage.client.cluster import Cluster
from curve_storage.client.config import ClientConfig
from curve_storage.errors import Unavailable
from curve_storage.proto import mds_pb2, volumehost_pb2, volumehost_pb2_grpc
from curve_storage.rpc.server import create_server, listen
from curve_storage.rpc.volumehost_client import volume_host_stub
from curve_storage.volumehost.block import ownership
from curve_storage.volumehost.ipc.messages import (
    Ping,
)
from curve_storage.volumehost.service import VolumeHostService
from curve_storage.volumehost.supervisor.process_handle import DataProcess
from curve_storage.volumehost.volume_process import VolumeProcess, parse_arguments

Pending = tuple[VolumeProcess, asyncio.Task[None]]


@pytest.fixture
async def pending(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Pending]:
    """Provide a data process, and the gRPC call to the volume host that it is working on."""
    control = tmp_path_factory.mktemp("acquire") / "control"
    worker = VolumeProcess(parse_arguments(["--volume-id=1", "--descriptor=0", f"--control={control}"]))
    cluster = Cluster(ClientConfig(mds=["127.0.0.1:1"]))
    worker._shared = SharedVolume(cluster, mds_pb2.Volume(id=1), mds_pb2.SharedAttachment(sharing="SHARING_EXPLICIT"))
    async with AsyncExitStack() as cleanup:
        cleanup.push_async_callback(cluster.close)
        cleanup.push_async_callback(worker._shared.close)
        worker._control.start()
        cleanup.callback(worker._control.stop)
        process = DataProcess(os.getpid(), control, cluster.clock)
        cleanup.callback(process._on_exit)
        host = SimpleNamespace(acquire=lambda _volume: ownership.acquire(process, None))
        server = create_server()
        socket = control.with_name("host")
        volumehost_pb2_grpc.add_VolumeHostServicer_to_server(VolumeHostService(host), server)
        listen(server, f"unix:{socket}")
        await server.start()
        cleanup.push_async_callback(server.stop, None)
        client = volume_host_stub(socket)
        request = asyncio.create_task(client.Acquire(volumehost_pb2.AcquireRequest(volume_id=1), timeout=20))
        while not (worker._shared._acquiring.locked() or request.done()):
            await process.call(Ping(), timeout=10)
        yield worker, request


async def test_data_process_stops_asking_when_its_caller_gives_up(pending: Pending) -> None:
    worker, request = pending
    assert request.cancel()
    async with asyncio.timeout(5), worker._shared._acquiring:
        pass


async def test_request_can_be_retried_when_the_data_process_is_replaced(pending: Pending) -> None:
    worker, request = pending
    await worker._stop()
    with pytest.raises(Unavailable):
        await request
