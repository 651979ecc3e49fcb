"""Tests for transferring leadership when clients cannot reach a copyset's leader."""

import itertools
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest

from curve_storage.clock import ManualClock
from curve_storage.consensus.api import Membership
from curve_storage.replica_server.leader_handover import REPORT_TTL_SECONDS, LeaderHandover, ReachabilityReports

VOTERS = (1, 2, 3)


def said(**clients: tuple[int, ...]) -> ReachabilityReports:
    reached = ReachabilityReports()
    for client, members in clients.items():
        reached.record(client, members, 0.0)
    return reached


def test_leadership_goes_to_a_member_that_the_client_reaches_and_that_lags_least() -> None:
    assert said(a=(2, 3)).choose_successor(1, VOTERS, {2: 10, 3: 11}) == 3
    assert said(a=(2,)).choose_successor(1, VOTERS, {2: 10, 3: 11}) == 2


def test_leadership_stays_when_no_member_is_more_reachable() -> None:
    assert said(a=(1, 2), b=(1, 2, 3)).choose_successor(1, VOTERS, {}) == 0
    assert said(a=(), b=()).choose_successor(1, VOTERS, {}) == 0


def test_two_clients_that_reach_different_members_get_one_that_both_reach() -> None:
    assert said(a=(1, 3), b=(2, 3)).choose_successor(1, VOTERS, {2: 99, 3: 5}) == 3


@pytest.mark.parametrize("count", [2, 3])
def test_leadership_transfers_never_oscillate(count: int) -> None:
    """For any reachability and initial leader, there are fewer transfers than members."""
    subsets = [s for size in range(4) for s in itertools.combinations(VOTERS, size)]
    for reached in itertools.product(subsets, repeat=count):
        words = said(**{f"client{n}": members for n, members in enumerate(reached)})
        for start in VOTERS:
            leader = start
            moves = 0
            while successor := words.choose_successor(leader, VOTERS, {}):
                leader = successor
                moves = moves + 1
                assert moves < len(VOTERS), (reached, start)


def test_reachability_report_expires_and_is_replaced_by_newer_one() -> None:
    words = said(a=(2, 3))
    assert words.unreached(VOTERS) == {1}
    words.record("a", VOTERS, 1.0)
    assert not words.unreached(VOTERS) and not words.choose_successor(1, VOTERS, {})
    assert words.expire(REPORT_TTL_SECONDS) and not words.expire(REPORT_TTL_SECONDS + 2)


class _Request:
    def __init__(self, meta: bytes) -> None:
        self.meta = meta
        self.replied = False

    def reply(self) -> None:
        self.replied = True


class _Elsewhere:
    """The channel to the other members."""

    def __init__(self) -> None:
        self.sent: list[tuple[str, dict[str, Any]]] = []

    def channel(self, address: str) -> Any:
        async def call(_kind: int, meta: bytes, timeout: float) -> None:
            self.sent.append((address, msgspec.msgpack.decode(meta)))

        return SimpleNamespace(call=call)


async def test_follower_relays_report_and_leader_transfers_leadership(parts: SimpleNamespace) -> None:
    host = parts.FakeHost(1)
    others = _Elsewhere()
    clock = ManualClock()
    host.machines[parts.GROUP], host.memberships[parts.GROUP] = None, Membership(VOTERS)
    host.logs[parts.GROUP] = []
    book = SimpleNamespace(address=lambda node: f"cs{node}:8200")
    handover = LeaderHandover(host, others, book, clock)  # type: ignore[arg-type]
    meta = {"group": parts.GROUP, "client": "node-7:1", "reached": [2, 3]}

    host.leading = False
    host.leader_elsewhere = 2
    request = _Request(msgspec.msgpack.encode(meta))
    handover.reach(request)  # type: ignore[arg-type]
    await next(iter(handover._tasks))
    assert request.replied and others.sent == [("cs2:8200", {**meta, "relayed": True})] and not host.transfers

    host.leading = True
    handover.reach(_Request(msgspec.msgpack.encode(meta)))  # type: ignore[arg-type]
    handover.reach(_Request(msgspec.msgpack.encode({**meta, "relayed": True})))  # type: ignore[arg-type]
    assert [group for group, _ in host.transfers] == [parts.GROUP], "one attempt at a time"
    assert handover.unreached(host.status(parts.GROUP)) == {1}, "for the MDS: not to lead"
    clock.advance(REPORT_TTL_SECONDS + 1)
    assert not handover.unreached(host.status(parts.GROUP))
    await handover.stop()
