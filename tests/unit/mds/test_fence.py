"""Tests for delivering FENCE to a copyset when individual members fail."""

import msgspec
import pytest

from curve_storage.clock import ManualClock, SystemClock
from curve_storage.errors import (
    Corruption,
    DeadlineExceeded,
    DiskFailed,
    Internal,
    NotLeader,
    PermissionDenied,
    Unauthenticated,
    Unavailable,
)
from curve_storage.mds.copyset_rpc import CopysetCaller, CopysetLocation
from curve_storage.wire.messages import MessageType, group_id

TARGET = CopysetLocation({1: "a:1", 2: "b:1", 3: "c:1"}, 1)


class _Wire:
    def __init__(self, answers: dict[str, Exception | None]) -> None:
        self.answers = answers
        self.asked: list[str] = []

    async def call(self, address: str, type: int, meta: bytes, timeout: float) -> None:
        self.asked.append(address)
        error = self.answers[address]
        if error is not None:
            raise error


@pytest.mark.parametrize(
    "refusal",
    [
        Unauthenticated("the token has expired"),
        PermissionDenied("an old keyring"),
        DiskFailed("input/output error"),
        Corruption("its log has rotted"),
        Internal("checkpoint failed: MemoryError"),
    ],
)
async def test_fence_tries_next_member_after_member_local_error(refusal: Exception) -> None:
    """A clock jump or disk failure on one member must not fail the attachment permanently."""
    wire = _Wire({"a:1": refusal, "b:1": None, "c:1": NotLeader("not here")})
    await CopysetCaller(wire, lambda key: TARGET, SystemClock()).fence(7, 2, [(1, 1)], 5.0)
    assert wire.asked == ["a:1", "b:1"]


@pytest.mark.virtual_time
async def test_fence_timeout_reports_token_rejection() -> None:
    refusal = Unauthenticated("the token has expired")
    wire = _Wire(dict.fromkeys(("a:1", "b:1", "c:1"), refusal))
    with pytest.raises(Unavailable, match="the token has expired"):
        await CopysetCaller(wire, lambda key: TARGET, SystemClock()).fence(7, 2, [(1, 1)], 0.2)


async def test_fence_requests_leader_transfer_when_leader_is_unreachable() -> None:
    """One broken link must not keep a volume from being attached elsewhere."""
    clock = ManualClock()
    told: list[tuple[str, dict[str, object]]] = []

    class Wire:
        async def call(self, address: str, type: int, meta: bytes, timeout: float) -> None:
            if address == "a:1":
                clock.advance(timeout)
                raise DeadlineExceeded("no reply in time")
            if type == MessageType.REACH:
                told.append((address, msgspec.msgpack.decode(meta)))
            elif not told:
                raise NotLeader("another one leads", leader="1")
            elif address == "b:1":
                raise NotLeader("another one leads", leader="3")

    await CopysetCaller(Wire(), lambda key: TARGET, clock).fence(7, 2, [(1, 1)], 8.0)
    word = {"group": group_id(1, 1), "client": "mds", "reached": [2, 3]}
    assert told == [("b:1", word), ("c:1", word)]
    assert clock.monotonic() < 1000 + 5


async def test_past_unreachability_does_not_trigger_leader_transfer() -> None:
    clock = ManualClock()
    asked: list[tuple[str, int]] = []
    away = True

    class Wire:
        async def call(self, address: str, type: int, meta: bytes, timeout: float) -> None:
            asked.append((address, type))
            if address == "a:1" and away:
                raise Unavailable("cannot connect")
            if address != "a:1" and not away:
                raise NotLeader("another one leads", leader="1")

    leader = 1
    caller = CopysetCaller(Wire(), lambda key: CopysetLocation(TARGET.members, leader), clock)
    await caller.fence(7, 2, [(1, 1)], 8.0)
    assert asked == [("a:1", MessageType.FENCE), ("b:1", MessageType.FENCE)]
    asked.clear()
    clock.advance(60)
    # Member 1 is reachable and leads again, but the last report still names member 2 as the leader.
    away = False
    leader = 2
    await caller.fence(8, 2, [(1, 1)], 8.0)
    assert asked == [("b:1", MessageType.FENCE), ("a:1", MessageType.FENCE)]
