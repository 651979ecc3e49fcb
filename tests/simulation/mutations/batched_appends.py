"""Mutations of the rules by which a leader sends writes to its slower follower in batches."""

import pytest

from curve_storage.consensus.host import append_batcher, follower_choice
from curve_storage.consensus.host.append_batcher import AppendBatcher
from curve_storage.consensus.host.follower_choice import FollowerChoice
from curve_storage.consensus.raft.messages import Message
from tests.simulation.mutations.registry import BATCHED_APPENDS, mutation


@mutation("A leader relies on the follower that has lost the races", BATCHED_APPENDS, "batches")
def slower_followers_are_preferred(patch: pytest.MonkeyPatch) -> None:
    record = FollowerChoice.record_race
    patch.setattr(
        FollowerChoice, "record_race", lambda self, winner, *times: record(self, self.other_than(winner), *times)
    )


@mutation("Writes that were held for a batch wait for the next heartbeat", BATCHED_APPENDS, "last writes")
def batches_have_no_deadline(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(append_batcher, "MAX_DELAY_SECONDS", 60.0)


@mutation("A write waits for the preferred follower however slow it is", BATCHED_APPENDS, "slow disk")
def leaders_wait_for_the_preferred_follower(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(append_batcher, "ACK_WAIT_SECONDS", 60.0)


@mutation("A follower stays preferred after it was late", BATCHED_APPENDS, "slow disk")
def late_followers_stay_preferred(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(FollowerChoice, "record_failure", lambda _: None)


@mutation("A leader never compares its followers again", BATCHED_APPENDS, "compared again")
def preferences_never_expire(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(follower_choice, "PREFERENCE_SECONDS", 3600.0)


@mutation("A follower that was late is soon relied on again", BATCHED_APPENDS, "erratic")
def failures_are_forgotten_quickly(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(follower_choice, "RACES", 1)
    patch.setattr(follower_choice, "TOLERATED_SLOWDOWN", 10.0)


@mutation("A slow follower stays preferred as long as it is never late", BATCHED_APPENDS, "never late")
def only_late_writes_count(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(FollowerChoice, "record_write", lambda *_: None)


@mutation("A leader relies on one follower although both have slow disks", BATCHED_APPENDS, "slow disks")
def slow_races_count(patch: pytest.MonkeyPatch) -> None:
    record = FollowerChoice.record_race

    def record_as_fast(self: FollowerChoice, winner: int, seconds: float, now: float) -> None:
        record(self, winner, min(seconds, follower_choice.ACK_WAIT_SECONDS), now)

    patch.setattr(FollowerChoice, "record_race", record_as_fast)


@mutation("The commit index for a read waits for the follower's next batch", BATCHED_APPENDS, "read after write")
def reads_wait_for_the_next_batch(patch: pytest.MonkeyPatch) -> None:
    send = AppendBatcher._send_in_order

    def hold_too(self: AppendBatcher, member_id: int, messages: list[Message], now: float) -> None:
        if member_id in self._held:
            self._held[member_id].messages += messages
        else:
            send(self, member_id, messages, now)

    patch.setattr(AppendBatcher, "_send_in_order", hold_too)


@mutation("A batch for the slower follower has no size limit", BATCHED_APPENDS, "large batches")
def batches_have_no_size_limit(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(append_batcher, "MAX_HELD_BYTES", 1 << 40)
