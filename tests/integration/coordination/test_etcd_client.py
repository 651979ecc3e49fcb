"""Test EtcdClient, Election and GuardedStore against a real single-member etcd."""

import asyncio
import uuid
from collections.abc import AsyncIterator
from contextlib import aclosing
from pathlib import Path

import pytest

from curve_storage.clock import SystemClock
from curve_storage.coordination import candidates
from curve_storage.coordination.election import EtcdElection
from curve_storage.coordination.etcd import EtcdClient
from curve_storage.coordination.fenced_store import MAX_COMMIT_OPERATIONS, FencedStore
from curve_storage.coordination.model import Compare
from curve_storage.coordination.watch import replay
from curve_storage.errors import InvalidArgument, NotFound, NotLeader, Unavailable
from curve_storage.mds.state.etcd_store import EtcdStore
from curve_storage.startup.config import EtcdConfig
from tests.support.etcd_cluster import EtcdCluster
from tests.support.ports import free_ports

pytestmark = pytest.mark.etcd


@pytest.fixture
async def client(etcd: EtcdCluster) -> AsyncIterator[EtcdClient]:
    made = EtcdClient(etcd.config(f"/{uuid.uuid4().hex}/"), deadline=20, attempt=10)
    yield made
    await made.close()


async def test_put_get_delete_and_paged_prefix_read(client: EtcdClient) -> None:
    assert await client.get(b"a") is None
    revision = await client.put(b"a", b"1")
    kv = await client.get(b"a")
    assert kv is not None
    assert (kv.key, kv.value, kv.create_revision, kv.mod_revision, kv.version) == (b"a", b"1", revision, revision, 1)
    for number in range(25):
        await client.put(b"p/%02d" % number, b"%d" % number)
    await client.put(b"q", b"")
    kvs, at = await client.get_prefix(b"p/", page=7)
    assert [kv.key for kv in kvs] == [b"p/%02d" % number for number in range(25)]
    assert at > revision
    await client.delete(b"a")
    assert await client.get(b"a") is None


async def test_transactions_apply_only_if_comparisons_hold(client: EtcdClient) -> None:
    first = await client.txn([Compare.absent(b"k")], {b"k": b"1"}, otherwise_get=[b"k"])
    assert first.succeeded and first.found == []
    second = await client.txn([Compare.absent(b"k")], {b"k": b"2"}, otherwise_get=[b"k", b"none"])
    assert not second.succeeded
    assert second.found[0] is not None and second.found[0].value == b"1" and second.found[1] is None
    assert (await client.txn([Compare.created(b"k", first.revision)], {b"k": b"3", b"l": b"4"})).succeeded
    assert (await client.txn([Compare.equals(b"k", b"3")], deletes=[b"k", b"l"])).succeeded
    assert (await client.get_prefix(b""))[0] == []
    with pytest.raises(InvalidArgument, match="129 operations"):
        await client.txn(puts={b"%d" % number: b"" for number in range(129)})


async def test_revoking_lease_deletes_its_keys(client: EtcdClient) -> None:
    lease = await client.grant(3)
    assert lease.ttl >= 3
    await client.put(b"leased", b"x", lease=lease.id)
    assert 0 < await client.renew(lease.id) <= lease.ttl
    await client.revoke(lease.id)
    assert await client.get(b"leased") is None
    assert await client.renew(lease.id) == 0
    with pytest.raises(NotFound):
        await client.revoke(lease.id)
    with pytest.raises(NotFound):
        await client.put(b"leased", b"x", lease=lease.id)


async def test_watch_replays_events_from_start_revision(client: EtcdClient) -> None:
    revision = await client.put(b"w/1", b"a")
    await client.put(b"w/2", b"b")
    await client.delete(b"w/1")
    async with aclosing(replay(client, b"w/", revision, timeout=30)) as changes:
        seen = [await anext(changes) for _ in range(3)]
    assert [(each.key, each.value, each.deleted) for each in seen] == [
        (b"w/1", b"a", False),
        (b"w/2", b"b", False),
        (b"w/1", b"", True),
    ]


async def test_lease_renewal_succeeds_after_etcd_restart(tmp_path: Path) -> None:
    with EtcdCluster(tmp_path) as etcd:
        client = EtcdClient(etcd.config(), deadline=20)
        lease = await client.grant(60)
        await client.renew(lease.id)
        etcd.kill(0)
        # Give gRPC time to notice that the stream has closed.
        await asyncio.sleep(0.3)
        etcd.start(0)
        assert await client.renew(lease.id) > 0
        await client.close()


async def test_candidates_are_followed_after_the_channel_is_closed(
    client: EtcdClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The client closes old channels a few seconds after the endpoints or certificates change."""
    monkeypatch.setattr(candidates, "POLL_SECONDS", 1000.0)
    reader = candidates.CandidateReader(client, b"w/")
    following = asyncio.create_task(reader.follow())

    async def add_and_await(count: int) -> None:
        writing = asyncio.create_task(client.put(b"w/%d" % count, b"a"))
        while len((await reader.next()).keys) < count:
            pass
        await writing

    try:
        async with asyncio.timeout(20):
            await reader.next()
            # The first listing is over and nothing polls, so only an open watch can report this key.
            await add_and_await(1)
            old = client.member(0)
            client.set_endpoints([client.endpoints[0].replace("127.0.0.1", "localhost")])
            await old.channel.close()
            # The listing before the new watch can find the second key, but only that watch can report the third.
            await add_and_await(2)
            await add_and_await(3)
    finally:
        following.cancel()


async def test_unreachable_etcd_raises_unavailable() -> None:
    client = EtcdClient(EtcdConfig(endpoints=[f"127.0.0.1:{free_ports(1)[0]}"]), deadline=0.5)
    with pytest.raises(Unavailable, match="etcd did not answer within") as caught:
        await client.get(b"a")
    assert "majority" in caught.value.todo
    await client.close()


async def test_invalid_endpoint_is_rejected() -> None:
    with pytest.raises(InvalidArgument, match="not an etcd endpoint"):
        EtcdClient(EtcdConfig(endpoints=["ftp://x:1"]))


def candidate(client: EtcdClient, name: str, ttl: float = 20) -> EtcdElection:
    return EtcdElection(client, b"leader", name, f"{name}:6700", ttl, SystemClock())


async def test_candidates_become_leader_in_campaign_order(client: EtcdClient) -> None:
    one = candidate(client, "one")
    two = candidate(client, "two")
    await one.campaign()
    assert one.is_leader() and one.term > 0
    waiting = asyncio.create_task(two.campaign())
    async with asyncio.timeout(30):
        while len(await two.candidates()) < 2:
            await asyncio.sleep(0.05)
    assert [found.name for found in await one.candidates()] == ["one", "two"]
    leader = (await two.candidates())[0]
    assert (leader.value, leader.term) == ("one:6700", one.term)
    assert not two.is_leader() and not waiting.done()
    with pytest.raises(NotLeader):
        _ = two.guard
    term = one.term
    await one.resign()
    assert not one.is_leader()
    async with asyncio.timeout(30):
        await waiting
    assert two.is_leader() and two.term > term
    await two.resign()
    assert await two.candidates() == []


async def test_non_candidate_observes_candidates_joining_and_leaving(client: EtcdClient) -> None:
    one = candidate(client, "one")
    onlooker = candidate(client, "onlooker")

    async def until(names: list[str]) -> None:
        async with asyncio.timeout(30):
            while [found.name for found in await onlooker.next_candidates()] != names:
                pass

    await until([])
    await one.campaign()
    await until(["one"])
    await one.resign()
    await until([])


async def test_a_follower_leads_as_soon_as_the_leader_resigns(
    client: EtcdClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    # Renewals read only every 100 seconds here, so with this timeout only the watch can wake the follower.
    monkeypatch.setattr(candidates, "POLL_SECONDS", 1000.0)
    one = candidate(client, "one", ttl=300)
    two = candidate(client, "two", ttl=300)
    await one.campaign()
    waiting = asyncio.create_task(two.campaign())
    async with asyncio.timeout(30):
        while len(await one.candidates()) < 2:
            await asyncio.sleep(0.05)
        await one.resign()
        await waiting
    await two.resign()


async def test_deleted_key_ends_leadership(client: EtcdClient) -> None:
    one = candidate(client, "one", ttl=3)
    await one.campaign()
    await client.delete(one.key)
    async with asyncio.timeout(30):
        assert await one.wait_lost() == "the leader key was deleted"
    assert not one.is_leader()
    async with asyncio.timeout(30):
        await one.campaign()
    assert one.is_leader()
    await one.resign()


async def test_winner_whose_lease_is_gone_campaigns_again(client: EtcdClient) -> None:
    one = candidate(client, "one")
    two = candidate(client, "two")
    await one.campaign()
    waiting = asyncio.create_task(two.campaign())
    async with asyncio.timeout(30):
        while len(await two.candidates()) < 2:
            await asyncio.sleep(0.05)
    stale = two.key
    # Revoke both leases, so that the watch fires although the second candidate has not won.
    for lease in (two.lease_id, one.lease_id):
        await client.revoke(lease)
    async with asyncio.timeout(60):
        await waiting
    assert two.is_leader() and two.key != stale
    found = await client.get(two.key)
    assert found is not None and found.create_revision == two.term
    for election in (one, two):
        await election.resign()


async def test_guarded_commits_succeed_only_while_leader(client: EtcdClient) -> None:
    one = candidate(client, "one")
    store = FencedStore(client, one)
    with pytest.raises(NotLeader):
        await store.commit({b"x": b"1"})
    await one.campaign()
    revisions = await asyncio.gather(*[store.commit({b"n/%d" % number: b"v"}) for number in range(200)])
    assert len(set(revisions)) == 200
    assert len((await client.get_prefix(b"n/"))[0]) == 200
    await store.commit({b"x": b"1"}, [b"n/1"])
    assert len((await client.get_prefix(b"n/"))[0]) == 200 - 1
    await store.commit({b"%d" % number: b"" for number in range(MAX_COMMIT_OPERATIONS)})
    with pytest.raises(InvalidArgument):
        await store.commit({b"%d" % number: b"" for number in range(MAX_COMMIT_OPERATIONS + 1)})
    assert [found.name for found in await one.candidates()] == ["one"]
    await client.delete(one.key)
    with pytest.raises(NotLeader):
        await store.commit({b"x": b"3"})
    assert not one.is_leader()
    kept = await client.get(b"x")
    assert kept is not None and kept.value == b"1"
    await one.resign()
    assert (await client.get_prefix(b"leader"))[0] == [], "commit marks vanish with the lease"


async def test_commit_sent_twice_takes_effect_once(client: EtcdClient, monkeypatch: pytest.MonkeyPatch) -> None:
    one = candidate(client, "one")
    store = FencedStore(client, one)
    await one.campaign()
    await store.commit({b"k": b"0"})
    genuine = EtcdClient.submit
    delayed = []

    async def answer_lost(self: EtcdClient, *args: object, **kwargs: object) -> object:
        delayed.append((args, kwargs))
        await genuine(self, *args, **kwargs)  # type: ignore[arg-type]
        return await genuine(self, *args, **kwargs)  # type: ignore[arg-type]

    monkeypatch.setattr(EtcdClient, "submit", answer_lost)
    revision = await store.commit({b"k": b"1"})
    monkeypatch.undo()
    kept = await client.get(b"k")
    assert kept is not None and kept.value == b"1" and kept.mod_revision == revision
    # Commit often enough to reuse every deduplication slot.
    for _ in range(70):
        await store.commit({b"k": b"2"})
    args, kwargs = delayed[0]
    assert not (await client.submit(*args, **kwargs)).succeeded  # type: ignore[arg-type]
    kept = await client.get(b"k")
    assert kept is not None and kept.value == b"2", "a late duplicate must not undo later commits"
    await one.resign()


async def test_concurrent_commits_are_all_rejected_after_etcd_is_rolled_back(client: EtcdClient) -> None:
    one = candidate(client, "one")
    store = FencedStore(client, one)
    await one.campaign()
    backup = {pair.key for pair in (await client.get_prefix(b""))[0]}
    await store.commit({b"lost": b""})
    for pair in (await client.get_prefix(b""))[0]:
        if pair.key not in backup:
            await client.delete(pair.key)
    ends = await asyncio.gather(*[store.commit({b"n/%d" % n: b""}) for n in range(5)], return_exceptions=True)
    assert (await client.get_prefix(b"n/"))[0] == []
    assert all(isinstance(end, NotLeader) for end in ends) and not one.is_leader()
    await one.resign()


async def test_first_commit_is_rejected_if_etcd_data_was_replaced_after_load(client: EtcdClient) -> None:
    one = candidate(client, "one")
    store = EtcdStore(client, FencedStore(client, one))
    await one.campaign()
    other_data = {pair.key for pair in (await client.get_prefix(b""))[0]}
    assert [record async for record in store.load("n/")] == []
    for pair in (await client.get_prefix(b""))[0]:
        if pair.key not in other_data:
            await client.delete(pair.key)
    with pytest.raises(NotLeader):
        await store.commit({"n/1": b""}, ())
    await one.resign()
