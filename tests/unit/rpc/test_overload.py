"""Test that an overloaded MDS notices it, and that session renewals do not add to its load."""

import asyncio
import gc
import time
from collections.abc import AsyncIterator
from contextlib import suppress
from typing import Any

import pytest
from grpc import aio

from curve_storage.block.client.session import VolumeSession
from curve_storage.errors import CurveError, NotLeader, Unavailable
from curve_storage.proto import mds_pb2, mds_pb2_grpc
from curve_storage.rpc.mds_client import MdsClient
from curve_storage.rpc.overload import MIN_LATE_CALLS, OverloadDetector
from curve_storage.rpc.server import create_server, listen
from tests.support.ports import free_ports


class Mds(mds_pb2_grpc.NamespaceServicer, mds_pb2_grpc.RelayServicer):
    """Counts calls, blocks its event loop for `cost` seconds in each renewal, and then raises `error`, if any."""

    def __init__(self) -> None:
        self.calls = 0
        self.cost = 0.0
        self.error: CurveError | None = None
        self.overloads: list[float] = []
        self.server = create_server(overload=OverloadDetector(time.monotonic, self.overloads.append))
        mds_pb2_grpc.add_NamespaceServicer_to_server(self, self.server)
        mds_pb2_grpc.add_RelayServicer_to_server(self, self.server)
        self.address = f"127.0.0.1:{listen(self.server, '127.0.0.1:0')}"

    async def RefreshSession(self, request: Any, context: Any) -> Any:
        self.calls += 1
        time.sleep(self.cost)  # noqa: ASYNC251
        if self.error is not None:
            raise self.error
        return mds_pb2.RefreshSessionReply()

    async def Call(self, request: Any, context: Any) -> Any:
        self.calls += 1
        raise Unavailable("the leader does not answer", where="MDS leader")


@pytest.fixture
async def two() -> AsyncIterator[list[Mds]]:
    servers = [Mds(), Mds()]
    for each in servers:
        await each.server.start()
    yield servers
    for each in servers:
        await each.server.stop(None)


@pytest.mark.medium
async def test_server_reports_the_time_for_which_calls_queue_up(two: list[Mds]) -> None:
    mds = two[0]
    client = MdsClient([two[0].address])
    request = mds_pb2.RefreshSessionRequest()
    for _ in range(2 * MIN_LATE_CALLS):
        await client.namespace.RefreshSession(request, timeout=60)
    assert not mds.overloads
    mds.cost, began = 0.005, time.monotonic()
    await asyncio.gather(*(client.namespace.RefreshSession(request, timeout=60) for _ in range(3 * MIN_LATE_CALLS)))
    assert 0.5 <= sum(mds.overloads) <= time.monotonic() - began + 0.5
    await client.close()


@pytest.mark.parametrize(("situation", "max_calls"), [("the leader has died", 5), ("the leader refuses", 1)])
async def test_failed_background_renewal_makes_few_calls(two: list[Mds], situation: str, max_calls: int) -> None:
    dead = f"127.0.0.1:{free_ports(1)[0]}"
    for each in two:
        each.error = NotLeader("a standby", leader=dead) if "died" in situation else Unavailable("being restored")
    client = MdsClient([dead, *(each.address for each in two)])
    failed = asyncio.Queue[int]()

    class Session(VolumeSession):
        async def renew(self, timeout: float = 5.0, *, wait_for_ready: bool = True) -> None:
            before = sum(each.calls for each in two)
            try:
                await super().renew(timeout, wait_for_ready=wait_for_ready)
            finally:
                failed.put_nowait(sum(each.calls for each in two) - before)

    session = Session(client, path="/a", volume_id=7, epoch=1, read_only=False)
    session._ttl = 0.1
    session.start_renewal()
    for _ in range(4):
        assert 1 <= await failed.get() <= max_calls
    await session.close()
    await client.close()


async def test_failed_renewals_leave_no_errors_for_the_garbage_collector(two: list[Mds]) -> None:
    def count_errors() -> int:
        return sum(isinstance(each, aio.BaseError) for each in gc.get_objects())

    for each in two:
        each.error = NotLeader("a standby")
    client = MdsClient([each.address for each in two])
    session = VolumeSession(client, path="/a", volume_id=7, epoch=1, read_only=False)
    gc.disable()
    try:
        before = count_errors()
        for _ in range(20):
            with suppress(NotLeader):
                await session.renew_or_reopen(0, wait_for_ready=False)
        assert count_errors() - before <= 4
    finally:
        gc.enable()
    await client.close()
