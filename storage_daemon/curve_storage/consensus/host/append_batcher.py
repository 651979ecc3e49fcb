"""Send small writes that arrive one at a time to one follower at once, and to the other in batches.

A write to three replicas needs only the leader's disk and one follower's. If writes arrive one at a time, most of their
cost is in waking each process and syncing its log. The second follower saves that work by storing many writes together.

This applies only to a *lone write*: a small append for both followers of a group with three voters, while no other such
write is in flight. Concurrent writes form batches by themselves. `follower_choice` picks the *preferred* follower,
which gets a lone write at once. The other follower's message is *held* until the first of these events:

- The oldest held message is MAX_DELAY_SECONDS old, or MAX_HELD_BYTES have accumulated.
- The preferred follower has not acknowledged a write within ACK_WAIT_SECONDS.
- Any other message is sent to that follower, such as a heartbeat, a large write, or the commit index that it needs in
  order to serve a read. The held messages go first, so that the order is kept.

At times no follower is preferred. A lone write is then a *race*: it goes to both followers at once, and
`follower_choice` learns which of them acknowledges it first.

To Raft, this is only a delay in the network. It does not change what counts as committed.
"""

import asyncio
from collections.abc import Callable
from typing import Final

from curve_storage.consensus.host.follower_choice import ACK_WAIT_SECONDS, FollowerChoice
from curve_storage.consensus.host.metrics import HostMetrics
from curve_storage.consensus.multiraft.engine import MultiRaftEngine
from curve_storage.consensus.raft.messages import APPEND, APPEND_REPLY, Message
from curve_storage.units import KiB

MAX_DELAY_SECONDS: Final = 0.02
MAX_HELD_BYTES: Final = 128 * KiB
"""The total size at which a follower's held entries are sent. It keeps the sync of a batch short."""
MAX_LONE_WRITE_BYTES: Final = 48 * KiB


class _LoneWrite:
    """A lone write that no follower has acknowledged yet.

    Attributes:
        preferred: The only follower that it has been sent to, or 0 if both got it in a race (see `follower_choice`).
        timer: Ends the wait for the preferred follower. A race has none.
    """

    __slots__ = ("choice", "group", "last_index", "preferred", "sent_at", "size", "term", "timer")

    def __init__(self, append: Message, size: int, choice: FollowerChoice, now: float) -> None:
        self.group = append.group
        self.term = append.term
        self.last_index = append.index + len(append.entries or [])
        self.size = size
        self.choice = choice
        self.preferred = choice.preferred(now)
        self.sent_at = now
        self.timer: asyncio.TimerHandle | None = None

    def is_acknowledged_by(self, message: Message) -> bool:
        return (
            message.kind == APPEND_REPLY
            and not message.reject
            and message.group == self.group
            and message.term == self.term
            and message.index >= self.last_index
        )


class _HeldAppends:
    """The messages that are held for one follower, the size of their entries, and the timer that sends them."""

    __slots__ = ("messages", "size", "timer")

    def __init__(self, timer: asyncio.TimerHandle) -> None:
        self.messages: list[Message] = []
        self.size = 0
        self.timer = timer


class AppendBatcher:
    """Passes the engine's messages on to `send`, and holds some of them back. Create it on the running event loop.

    Args:
        send: Sends messages to a member. Its last argument is the current time.
        monotonic: Returns the current time.
    """

    def __init__(
        self,
        engine: MultiRaftEngine,
        send: Callable[[int, list[Message], float], None],
        metrics: HostMetrics,
        monotonic: Callable[[], float],
    ) -> None:
        self._metrics = metrics
        self._engine = engine
        self._send = send
        self._monotonic = monotonic
        self._call_later = asyncio.get_running_loop().call_later
        self._choices: dict[tuple[int, int], FollowerChoice] = {}
        self._held: dict[int, _HeldAppends] = {}
        self._in_flight: _LoneWrite | None = None
        self._last_write_at = float("-inf")

    def send(self, outgoing: dict[int, list[Message]], now: float) -> None:
        """Send or hold the messages of one flush of the engine, which are given by destination."""
        write = self._begin_lone_write(outgoing, now)
        if write is None or not write.preferred:
            for member_id, messages in outgoing.items():
                self._send_in_order(member_id, messages, now)
            return
        self._send_in_order(write.preferred, outgoing[write.preferred], now)
        write.timer = self._call_later(ACK_WAIT_SECONDS, self.stop_waiting)
        other = write.choice.other_than(write.preferred)
        self._hold(other, outgoing[other][0], write.size, now)

    def observe(self, message: Message, now: float) -> None:
        """Check whether a received message acknowledges the lone write that is in flight."""
        write = self._in_flight
        if write is None or not write.is_acknowledged_by(message):
            return
        self._in_flight = None
        if write.timer is not None:
            write.timer.cancel()
            write.choice.record_write(now - write.sent_at)
        else:
            write.choice.record_race(message.src, now - write.sent_at, now)

    def stop_waiting(self) -> None:
        """Send the lone write to the other follower too, because the preferred one is late."""
        write = self._in_flight
        if write is not None:
            self._in_flight = None
            write.choice.record_failure()
            self.release(write.choice.other_than(write.preferred))

    def release(self, member_id: int) -> None:
        """Send the messages that are held for a member, if any."""
        if member_id in self._held:
            self._send(member_id, self._take_held(member_id), self._monotonic())

    def forget_choices(self) -> None:
        """Forget all pairs of followers, because the members of a group have changed and some may be gone."""
        self._choices.clear()

    def close(self) -> None:
        """Send all held messages and cancel the timers."""
        write = self._in_flight
        self._in_flight = None
        if write is not None and write.timer is not None:
            write.timer.cancel()
        for member_id in list(self._held):
            self.release(member_id)

    # --- recognizing lone writes -------------------------------------------------------------------------------------

    def _begin_lone_write(self, outgoing: dict[int, list[Message]], now: float) -> _LoneWrite | None:
        """If the messages are those of a lone write, record that it is in flight and return it."""
        if len(outgoing) != 2 or self._is_write_in_flight(now):
            return None
        first, second = sorted(outgoing)
        if len(outgoing[first]) != 1 or len(outgoing[second]) != 1:
            return None
        append = outgoing[first][0]
        if not _is_same_append(append, outgoing[second][0]) or not self._needs_only_one_follower(append):
            return None
        size = sum(entry.size for entry in append.entries or [])
        # Writes that are further apart than the longest delay would each form a batch of their own.
        is_frequent = now - self._last_write_at < MAX_DELAY_SECONDS
        self._last_write_at = now
        if not is_frequent or not 0 < size <= MAX_LONE_WRITE_BYTES:
            return None
        self._in_flight = _LoneWrite(append, size, self._choice_between(first, second), now)
        return self._in_flight

    def _is_write_in_flight(self, now: float) -> bool:
        write = self._in_flight
        # A race has no timer, and may never be answered. It is ignored once it is too slow to count.
        return write is not None and (write.timer is not None or now - write.sent_at <= ACK_WAIT_SECONDS)

    def _needs_only_one_follower(self, append: Message) -> bool:
        """Return whether the group waits for nothing but this append, and either follower can commit it."""
        group = self._engine.groups.get(append.group)
        if group is None or group.raft is None:
            return False
        log = group.raft.log
        membership = log.membership
        # `outgoing` has the old voters during a membership change.
        has_three_voters = len(membership.voters) == 3 and not membership.outgoing and not membership.learners
        # `append.index` is the index before the new entries, so all earlier entries must be committed. Nothing is held
        # during a leadership transfer, because its target must have the whole log.
        return has_three_voters and log.commit == append.index and not group.raft.leadership.transfer.to

    def _choice_between(self, first: int, second: int) -> FollowerChoice:
        choice = self._choices.get((first, second))
        if choice is None:
            choice = self._choices[first, second] = FollowerChoice(first, second)
        return choice

    # --- holding messages --------------------------------------------------------------------------------------------

    def _hold(self, member_id: int, append: Message, size: int, now: float) -> None:
        held = self._held.get(member_id)
        if held is None:
            held = self._held[member_id] = _HeldAppends(self._call_later(MAX_DELAY_SECONDS, self.release, member_id))
        held.messages.append(append)
        held.size += size
        self._metrics.counted_batched += 1
        if held.size >= MAX_HELD_BYTES:
            self._send(member_id, self._take_held(member_id), now)

    def _send_in_order(self, member_id: int, messages: list[Message], now: float) -> None:
        # Acknowledgements may overtake the held messages, because they are for groups that the other member leads.
        # That member is waiting for them, and should not be given a batch to sync just then.
        if member_id in self._held and not all(message.kind == APPEND_REPLY for message in messages):
            messages = self._take_held(member_id) + messages
        self._send(member_id, messages, now)

    def _take_held(self, member_id: int) -> list[Message]:
        held = self._held.pop(member_id)
        held.timer.cancel()
        return held.messages


def _is_same_append(one: Message, other: Message) -> bool:
    return (
        one.kind == APPEND
        and other.kind == APPEND
        and one.group == other.group
        and one.index == other.index
        and len(one.entries or []) == len(other.entries or [])
    )
