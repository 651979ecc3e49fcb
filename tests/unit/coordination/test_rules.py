"""Test the etcd client's helpers, and the timing of leader election against a fake etcd."""

import asyncio
from types import SimpleNamespace
from typing import Any, cast

import pytest

from curve_storage.clock import ManualClock
from curve_storage.coordination.election import MAX_DOUBT_TTLS, EtcdElection
from curve_storage.coordination.etcd import EtcdClient, _parse_endpoint, prefix_end
from curve_storage.coordination.model import EtcdLease, KeyValue, TxnResult
from curve_storage.errors import Corruption, InvalidArgument, NotLeader, Unavailable
from curve_storage.startup.config import EtcdConfig, TlsFiles

pytestmark = pytest.mark.virtual_time


@pytest.mark.parametrize(
    ("prefix", "end"), [(b"a", b"b"), (b"a/", b"a0"), (b"a\xff", b"b"), (b"\xff\xff", b"\0"), (b"", b"\0")]
)
def test_prefix_end_returns_the_end_of_the_key_range(prefix: bytes, end: bytes) -> None:
    assert prefix_end(prefix) == end


def test_etcd_endpoints_are_parsed() -> None:
    plain = EtcdConfig(endpoints=["a:1"])
    secure = EtcdConfig(endpoints=["a:1"], tls=TlsFiles(ca="c", cert="c", key="k"))  # type: ignore[arg-type]
    assert _parse_endpoint("a:1", plain) == ("a:1", False)
    assert _parse_endpoint("http://a:1/", plain) == ("a:1", False)
    assert _parse_endpoint("https://a:1", plain) == ("a:1", True)
    assert _parse_endpoint("a:1", secure) == ("a:1", True)
    for bad in ("a", "ftp://a:1", "a:", ":1", "http://a"):
        with pytest.raises(InvalidArgument):
            _parse_endpoint(bad, plain)


async def test_corrupt_key_at_a_page_boundary_does_not_cause_endless_pagination() -> None:
    client = EtcdClient(EtcdConfig(endpoints=["a:1", "b:1"], prefix="p/"))
    asked: list[bytes] = []

    async def call(method: object, request: Any, **_more: Any) -> Any:
        asked.append(request.key)
        assert len(asked) < 3
        kvs = [SimpleNamespace(key=b"p/x/1"), SimpleNamespace(key=b"p-x/2")]
        return SimpleNamespace(header=SimpleNamespace(revision=5), kvs=kvs, more=True)

    client.call = call  # type: ignore[method-assign]
    client.key_value = lambda kv: kv  # type: ignore[method-assign]
    member = client.current
    with pytest.raises(Corruption, match="p-x/2"):
        await client.get_prefix(b"x/")
    assert client.current != member


async def test_key_count_does_not_wait_for_an_unresponsive_member_when_a_majority_agrees() -> None:
    client = EtcdClient(EtcdConfig(endpoints=["a:1", "b:1", "c:1"]))
    counts = [7, None, 7]

    async def ask(position: int, request: Any) -> tuple[str, Any]:
        count = counts[position]
        if count is None:
            await asyncio.Event().wait()
        return "abc"[position], SimpleNamespace(count=count)

    client._read_from_member = ask  # type: ignore[method-assign]
    async with asyncio.timeout(20):
        assert await client.count_on_each(b"x/", 5, 7) == {"a": 7, "c": 7}
    counts[1] = 8
    assert await client.count_on_each(b"x/", 5, 8) == {"a": 7, "b": 8, "c": 7}


class FakeEtcdClient:
    """A fake EtcdClient for Election, with one key and a switch that makes it unreachable."""

    def __init__(self, clock: ManualClock) -> None:
        self.clock = clock
        self.reachable = True
        # The number of seconds by which each request advances the clock.
        self.slow = 0.0
        self.kv: KeyValue | None = None
        self.renewals = 0
        self.ttl = 3.0

    def _answer(self) -> None:
        self.clock.advance(self.slow)
        if not self.reachable:
            raise Unavailable("unplugged")

    async def grant(self, ttl: float) -> EtcdLease:
        self._answer()
        return EtcdLease(77, ttl)

    async def txn(self, compares: Any, puts: dict[bytes, bytes], **_more: Any) -> TxnResult:
        self._answer()
        key, value = next(iter(puts.items()))
        self.kv = KeyValue(key, value, 5, 5, 1)
        return TxnResult(True, 5, [])

    current = 0

    def full_key(self, key: bytes) -> bytes:
        return key

    def member(self, position: int) -> Any:
        raise Unavailable("no watch here")

    async def get_prefix(self, prefix: bytes, *, deadline: float | None = None) -> tuple[list[KeyValue], int]:
        self._answer()
        return ([self.kv] if self.kv else [], 5)

    async def get(self, key: bytes, *, deadline: float | None = None) -> KeyValue | None:
        self._answer()
        return self.kv

    async def renew(self, lease: int, *, deadline: float, attempt: float) -> float:
        self._answer()
        self.renewals += 1
        return self.ttl

    async def revoke(self, lease: int, *, deadline: float) -> None:
        self.kv = None


def elect(clock: ManualClock, etcd: FakeEtcdClient) -> EtcdElection:
    return EtcdElection(cast(EtcdClient, etcd), b"leader", "a", "a:1", 3.0, clock, margin=0.5)


async def test_leadership_lease_is_counted_from_send_time() -> None:
    clock = ManualClock()
    etcd = FakeEtcdClient(clock)
    # The campaign makes four requests: grant, put, list and a final read of its key.
    etcd.slow = 0.2
    election = elect(clock, etcd)
    await election.campaign()
    sent = clock.monotonic() - 4 * 0.2
    assert election.is_leader() and election.term == 5
    assert election.guard.operand == 5
    clock.advance(sent + 2.5 - clock.monotonic() - 0.01)
    assert election.is_leader()
    # Leadership ends one safety margin before the lease does, counted from when the grant was sent.
    clock.advance(0.02)
    assert not election.is_leader()
    with pytest.raises(NotLeader):
        _ = election.guard
    await election.resign()


async def test_no_leader_is_elected_when_replies_take_longer_than_the_lease() -> None:
    clock = ManualClock()
    etcd = FakeEtcdClient(clock)
    etcd.slow = 1.0
    election = elect(clock, etcd)
    campaign = asyncio.create_task(election.campaign())
    for _ in range(50):
        await asyncio.sleep(0)
        assert not election.is_leader()
    campaign.cancel()
    await asyncio.gather(campaign, return_exceptions=True)
    assert etcd.kv is None, "a cancelled campaign must remove its candidate key"


async def test_lost_renewals_end_leadership() -> None:
    clock = ManualClock()
    etcd = FakeEtcdClient(clock)
    election = elect(clock, etcd)
    await election.campaign()
    etcd.reachable = False
    clock.advance(2.6)
    assert not election.is_leader()
    clock.advance(MAX_DOUBT_TTLS * 3.0)
    async with asyncio.timeout(30):
        assert "could not be renewed" in await election.wait_lost()
    await election.resign()


@pytest.mark.parametrize("held", [True, False])
async def test_leader_with_an_unconfirmed_lease_waits_and_resumes_if_it_is_still_valid(held: bool) -> None:
    clock = ManualClock()
    etcd = FakeEtcdClient(clock)
    election = elect(clock, etcd)
    doubts: list[float] = []
    election.on_resumed = doubts.append
    await election.campaign()
    etcd.reachable = False
    clock.advance(4.5)
    waiting = asyncio.create_task(election.wait_while_in_doubt())
    await asyncio.sleep(0.2)
    assert not waiting.done() and not election.is_leader()
    etcd.reachable = True
    etcd.ttl = 3.0 * held
    await asyncio.wait_for(waiting, 30)
    assert (election.is_leader(), election.term, doubts) == (held, 5, [2.0] * held)
    await election.resign()


async def test_late_replies_do_not_extend_the_wait_for_lease_confirmation() -> None:
    """Late renewals keep the lease alive, which would prevent the next candidate from leading."""
    clock = ManualClock()
    etcd = FakeEtcdClient(clock)
    election = elect(clock, etcd)
    await election.campaign()
    etcd.slow = 2.6
    async with asyncio.timeout(30):
        assert "could not be renewed" in await election.wait_lost()
    assert etcd.renewals <= 4
    await election.resign()


async def test_slow_etcd_is_tolerated_and_reads_do_not_delay_lease_renewal() -> None:
    class Slow(FakeEtcdClient):
        reads = True

        async def renew(self, lease: int, *, deadline: float, attempt: float) -> float:
            self.clock.advance(min(0.9, attempt))
            if attempt < 0.9:
                raise Unavailable("no answer yet")
            return await super().renew(lease, deadline=deadline, attempt=attempt)

        async def get_prefix(self, prefix: bytes, *, deadline: float | None = None) -> tuple[list[KeyValue], int]:
            if not self.reads:
                await asyncio.Future()
            return await super().get_prefix(prefix)

    clock = ManualClock()
    etcd = Slow(clock)
    election = elect(clock, etcd)
    await election.campaign()
    etcd.reads = False
    async with asyncio.timeout(30):
        while etcd.renewals < 3:
            assert election.is_leader()
            await asyncio.sleep(0.01)
    await election.resign()


async def test_unexpected_exception_in_lease_renewal_ends_leadership() -> None:
    clock = ManualClock()
    etcd = FakeEtcdClient(clock)
    election = elect(clock, etcd)
    await election.campaign()
    del etcd.ttl
    clock.advance(2.6)
    async with asyncio.timeout(30):
        assert "AttributeError" in await election.wait_lost()
    await election.resign()


async def test_an_expired_lease_ends_leadership() -> None:
    clock = ManualClock()
    etcd = FakeEtcdClient(clock)
    election = elect(clock, etcd)
    await election.campaign()
    etcd.ttl = 0.0
    async with asyncio.timeout(30):
        assert await election.wait_lost() == "the lease has expired"
    assert not election.is_leader()
    await election.resign()


async def test_leadership_can_be_abandoned() -> None:
    clock = ManualClock()
    election = elect(clock, FakeEtcdClient(clock))
    assert await election.wait_lost() == "not elected"
    await election.campaign()
    election.abandon("for a reason")
    assert not election.is_leader() and await election.wait_lost() == "for a reason"
    await election.campaign()
    assert election.is_leader()
    await election.resign()


def test_safety_margin_must_fit_within_the_lease() -> None:
    clock = ManualClock()
    with pytest.raises(InvalidArgument, match="margin"):
        EtcdElection(cast(EtcdClient, FakeEtcdClient(clock)), b"l", "a", "a", 0.3, clock)
