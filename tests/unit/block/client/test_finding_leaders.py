"""Tests for leader discovery and failover in `BlockVolume`."""

import asyncio
import contextlib
import time

import pytest

from curve_storage import errors
from curve_storage.client import copyset_client, routing
from curve_storage.units import SEGMENT_SIZE
from curve_storage.wire.channel import _CONNECT_TIMEOUT
from curve_storage.wire.token import Keyring, TokenVerifier
from tests.unit.block.client.fake_cluster import FakeCluster, Fault, fail_first, once_per_seq, opened, until

pytestmark = pytest.mark.virtual_time


async def test_redirects_are_followed(fake: FakeCluster) -> None:
    fake.lead(3)
    volume = await opened(fake)
    await volume.write(0, b"a" * 4096)
    fake.lead(2)
    await volume.write(0, b"b" * 4096)
    assert fake.seen[-1][0] == 2
    before = len(fake.seen)
    await volume.write(0, b"c" * 4096)
    assert len(fake.seen) == before + 1, "the leader is remembered"
    await volume.close()


async def test_an_election_is_waited_out(fake: FakeCluster) -> None:
    volume = await opened(fake)
    fake.script = fail_first(10, Fault.NOT_LEADER)
    await asyncio.wait_for(volume.write(0, b"a" * 4096), 20)
    assert once_per_seq(fake)
    await volume.close()


async def test_client_switches_from_unresponsive_leader_to_new_leader(fake: FakeCluster) -> None:
    volume = await opened(fake)
    await volume.write(0, b"a" * 4096)
    fake.mute.add(1)
    started = time.monotonic()
    jobs = [asyncio.ensure_future(volume.write(n * 4096, b"b" * 4096)) for n in range(8)]
    await asyncio.sleep(0.3)
    fake.lead(2)
    await asyncio.wait_for(asyncio.gather(*jobs), 20)
    print(f"moved after {time.monotonic() - started:.2f} s")
    assert once_per_seq(fake)
    # What the stopped process does later changes nothing.
    fake.mute.clear()
    fake.lead(1)
    for request in fake.held:
        with contextlib.suppress(errors.CurveError):
            fake._serve(1, request)
    await volume.write(0, b"c" * 4096)
    assert once_per_seq(fake)
    assert fake.content(0, 8192) == b"c" * 4096 + b"b" * 4096
    await volume.close()


async def test_a_dead_leader_is_replaced(fake: FakeCluster) -> None:
    volume = await opened(fake)
    await volume.write(0, b"a" * 4096)
    await fake.stop_node(1)
    job = asyncio.ensure_future(volume.write(0, b"b" * 4096))
    await asyncio.sleep(0.2)
    assert not job.done()
    fake.lead(3)
    await asyncio.wait_for(job, 20)
    assert fake.content(0, 4096) == b"b" * 4096
    await volume.close()


async def test_a_moved_copyset_is_found_through_the_mds(fake: FakeCluster) -> None:
    volume = await opened(fake)
    await volume.write(0, b"a" * 4096)
    fake.members = (2, 3, 4)
    fake.lead(4)
    await asyncio.wait_for(volume.write(0, b"b" * 4096), 20)
    assert fake.seen[-1][0] == 4
    await volume.close()


async def test_chunkserver_restarted_at_new_address_is_found(fake: FakeCluster) -> None:
    volume = await opened(fake)
    await volume.write(0, b"a" * 4096)
    await fake.stop_node(1)
    await fake.start_node(1)  # another port
    await asyncio.wait_for(volume.write(0, b"b" * 4096), 20)
    assert fake.seen[-1][0] == 1
    await volume.close()


async def test_mds_outage_does_not_affect_cached_segments(fake: FakeCluster) -> None:
    fake.session_ttl = 0.3
    volume = await opened(fake)
    await volume.write(0, b"a" * 4096)
    fake.mds_error = errors.Unavailable("no MDS")
    refreshes = fake.mds_calls["RefreshSession"]
    for n in range(50):
        await asyncio.wait_for(volume.write(n * 4096, bytes([n]) * 4096), 5)
        await asyncio.sleep(0.01)
    await until(lambda: fake.mds_calls["RefreshSession"] > refreshes)
    assert volume.stall_reason() is None
    # A new segment needs the MDS: it waits, and says for what.
    job = asyncio.ensure_future(volume.write(SEGMENT_SIZE, b"n" * 4096))
    await until(lambda: volume.stall_reason() is not None)
    assert "allocate a segment" in (volume.stall_reason() or "")
    fake.mds_error = None
    await asyncio.wait_for(job, 20)
    assert volume.stall_reason() is None
    await volume.close()


@pytest.mark.parametrize("trouble", ["keyring", "overloaded", "defect"])
async def test_client_leaves_former_leader_that_rejects_every_request(fake: FakeCluster, trouble: str) -> None:
    """The former leader fails each request immediately, before it can send a leader hint."""
    if trouble == "keyring":
        await fake.stop_node(1)
        fake.verifier = TokenVerifier(Keyring.generate())
        await fake.start_node(1)
    elif trouble == "overloaded":
        fake.nodes[1].max_inflight = 0
    else:
        fake.script = lambda node, _kind, _meta: errors.Internal("a defect") if node == 1 else None
    volume = await opened(fake)
    job = asyncio.ensure_future(volume.write(0, b"a" * 4096))
    await asyncio.sleep(0.2)
    assert not job.done()
    fake.lead(2)
    await asyncio.wait_for(job, 10)
    assert once_per_seq(fake)
    await volume.close()


async def test_client_does_not_wait_at_leaders_old_address(fake: FakeCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    """After a pod is recreated, connections to its old address hang while it is already leader again."""
    volume = await opened(fake)
    for chunk in range(2):
        await volume.write(chunk << 24, b"a" * 4096)
    await fake.stop_node(1)
    callers: list[asyncio.StreamWriter] = []
    port = int(fake.addresses[1].rpartition(":")[2])
    async with await asyncio.start_server(lambda _, writer: callers.append(writer), "127.0.0.1", port):
        await fake.start_node(1)
        await asyncio.sleep(routing.REFRESH_INTERVAL)
        # Disable all attempt timeouts. The connect timeout is patched through `asyncio.timeout`, because compiled code
        # inlines the constant.
        monkeypatch.setattr(copyset_client, "ATTEMPT_TIMEOUT", 3600.0)
        monkeypatch.setattr(copyset_client, "MAX_ATTEMPT_TIMEOUT", 3600.0)
        timeout = asyncio.timeout
        monkeypatch.setattr(asyncio, "timeout", lambda after: timeout(None if after == _CONNECT_TIMEOUT else after))
        await asyncio.wait_for(volume.write(0, b"b" * 4096), 20)
        assert callers
        asked = fake.mds_calls["GetCopysets"]
        await volume.write(1 << 24, b"b" * 4096)
        assert fake.mds_calls["GetCopysets"] == asked, "another copyset has found it out once more"
        for caller in callers:
            caller.close()
    await volume.close()


async def test_stale_address_affects_only_the_copyset_that_received_it(fake: FakeCluster) -> None:
    """A stale address can come from a freshly restored MDS or from a delayed reply."""
    volume = await opened(fake)
    for chunk in range(2):
        await volume.write(chunk << 24, b"a" * 4096)
    router = fake.cluster.router
    told, other = router._routes.values()
    fake.addresses[1], present = "127.0.0.1:1", fake.addresses[1]
    told.refreshed_at = float("-inf")
    await router.search(told, volume._calls._pool)
    await until(lambda: not router._background)
    assert (told.members[1], other.members[1]) == ("127.0.0.1:1", present)
    await asyncio.wait_for(volume.write(1 << 24, b"b" * 4096), 10)
    await volume.close()
