"""Tests for leader routing of requests to services other than chunkservers."""

import asyncio
from collections.abc import AsyncIterator
from types import SimpleNamespace

import pytest

from curve_storage.client.cluster import Cluster
from curve_storage.client.config import ClientConfig
from curve_storage.client.copyset_client import ANY_LENGTH, CopysetClient
from curve_storage.client.stall_monitor import StallMonitor
from curve_storage.clock import SystemClock
from curve_storage.errors import Cancelled, InvalidArgument, NotLeader, Overloaded
from curve_storage.wire.frame import declare
from curve_storage.wire.messages import OTHER_SERVICES, group_id
from curve_storage.wire.server import Request, Server

KIND = OTHER_SERVICES + 60
GROUP = group_id(3, 1)


class Grant:
    token = b"token"
    generation = 1
    where = "file system 5"

    async def renew_or_reopen(self, generation: int) -> None:
        raise AssertionError("nothing was refused")


@pytest.fixture
async def parts() -> AsyncIterator[SimpleNamespace]:
    """Start two members. The second is the leader and rejects its first request as overloaded."""
    declare(KIND)
    found = SimpleNamespace(heard=[], grant=Grant())

    def first(request: Request) -> None:
        found.heard.append((1, bytes(request.meta)))
        request.fail(NotLeader("not the leader", leader="2"))

    def second(request: Request) -> None:
        found.heard.append((2, bytes(request.meta)))
        if len(found.heard) == 2:
            found.grant.generation += 1
            request.fail(Overloaded("busy"))
        else:
            request.reply(b"answer")

    servers = [Server(verifier=None), Server(verifier=None)]
    for server, handler in zip(servers, (first, second), strict=True):
        server.handle(KIND, handler, scope="any")
    addresses = [f"127.0.0.1:{await server.start('127.0.0.1', 0)}" for server in servers]
    cluster = Cluster(ClientConfig(mds=["127.0.0.1:1"]))
    found.stall = stall = StallMonitor(SystemClock(), Grant.where)
    found.calls = CopysetClient(
        cluster, found.grant, stall, timeout=None, operation_names={KIND: "lookup"}, server_kind="metaserver"
    )
    route = found.calls.route(GROUP)
    route.members = dict(enumerate(addresses, 1))
    route.leader = 1
    found.calls.start()
    yield found
    await found.calls.close(Cancelled("closed"))
    await cluster.close()
    for server in servers:
        await server.stop()


def test_chunkserver_message_types_cannot_be_redeclared() -> None:
    with pytest.raises(InvalidArgument, match="reserved for built-in types"):
        declare(OTHER_SERVICES - 1)


async def test_request_is_reencoded_for_each_retry(parts: SimpleNamespace) -> None:
    pack = lambda generation, _failed: b"lookup in %d" % generation  # noqa: E731
    reply = await asyncio.wait_for(parts.calls.call(KIND, GROUP, pack, b"", length=ANY_LENGTH), 30)
    assert bytes(reply.meta) == b"answer"
    assert parts.heard == [(1, b"lookup in 1"), (2, b"lookup in 1"), (2, b"lookup in 2")]
    assert parts.calls.retries == 2 and parts.calls.inflight == 0
    parts.calls.fail_all(Cancelled("unmounted"))
    with pytest.raises(Cancelled, match="unmounted"):
        await parts.calls.call(KIND, GROUP, pack, b"", length=ANY_LENGTH)


@pytest.mark.virtual_time
async def test_stall_reason_names_the_service_type(parts: SimpleNamespace) -> None:
    silent = Server(verifier=None)
    silent.handle(KIND, lambda _request: None, scope="any")
    parts.calls.route(GROUP).members = {1: f"127.0.0.1:{await silent.start('127.0.0.1', 0)}"}
    call = asyncio.create_task(parts.calls.call(KIND, GROUP, lambda *_: b"", b"", length=ANY_LENGTH))
    async with asyncio.timeout(30):
        while not (reason := parts.stall.reason()):
            await asyncio.sleep(0.05)
    call.cancel()
    await silent.stop()
    assert "metaserver 1" in reason and "chunkserver" not in reason
