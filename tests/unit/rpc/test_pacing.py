"""Test that a long computation in steps does not starve gRPC calls, such as the renewals of an etcd lease."""

import asyncio
import itertools
import time
from typing import Any

import pytest

from curve_storage.aio.pacing import batches
from curve_storage.proto import mds_pb2, mds_pb2_grpc
from curve_storage.rpc.mds_client import MdsClient
from curve_storage.rpc.server import create_server, listen


class Mds(mds_pb2_grpc.NamespaceServicer):
    async def RefreshSession(self, request: Any, context: Any) -> Any:
        return mds_pb2.RefreshSessionReply()


@pytest.mark.medium
async def test_calls_are_served_faster_than_one_event_for_each_step() -> None:
    server = create_server()
    mds_pb2_grpc.add_NamespaceServicer_to_server(Mds(), server)
    client = MdsClient([f"127.0.0.1:{listen(server, '127.0.0.1:0')}"])
    await server.start()
    request = mds_pb2.RefreshSessionRequest()
    calls = 300
    steps = 0
    await client.namespace.RefreshSession(request)
    replies = asyncio.gather(*(client.namespace.RefreshSession(request) for _ in range(calls)))
    async for _ in batches(itertools.count(), 1):
        if replies.done():
            break
        steps += 1
        # The sleep stands for the work of a step, and gives gRPC's threads time even on a busy machine.
        time.sleep(0.005)  # noqa: ASYNC251
    await replies
    await client.close()
    await server.stop(None)
    assert steps < 2 * calls
