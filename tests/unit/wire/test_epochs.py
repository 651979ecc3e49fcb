"""Tests for the choice of a volume's next epoch."""

from hypothesis import given
from hypothesis import strategies as st

from curve_storage.wire.epochs import next_epoch, next_epoch_after_loss

times = st.integers(1, 3 << 30)
epochs = st.builds(lambda era, lower: era << 32 | lower, st.just(0) | times, times)


@given(epochs, st.lists(times, min_size=1), times)
def test_new_era_exceeds_lost_attachments_whatever_the_clock_says(known: int, attached_at: list[int], now: int) -> None:
    lost = known
    for time in attached_at:
        lost = next_epoch(lost, time)
    assert known < lost < next_epoch_after_loss(known, now) < 1 << 64


def test_new_era_exceeds_a_lost_era_if_the_clock_is_right() -> None:
    lost = next_epoch(next_epoch_after_loss(next_epoch_after_loss(500, now=600), now=600), now=610)
    assert next_epoch_after_loss(500, now=700) > lost


def test_epochs_follow_the_clock_within_a_new_era() -> None:
    known = next_epoch_after_loss(900, now=700)
    assert next_epoch(known, now=720) > next_epoch(next_epoch(known, now=710), now=710)
