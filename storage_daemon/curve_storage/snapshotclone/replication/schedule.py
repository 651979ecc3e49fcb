"""Decide when a site takes its next recovery point, and when it next reads the other site's state.

The other site is the *peer*. Each site publishes a `State`, with its role and interval, in the backup target. S3 bills
for requests, so a site polls often only while it expects an answer.
"""

import math
from collections.abc import Callable

from curve_storage.snapshotclone.replication import offers
from curve_storage.snapshotclone.replication.format import State
from curve_storage.snapshotclone.replication.site import Site

STANDBY_POLL_SECONDS = 3.0
"""How often a standby reads the peer's state. This adds to the age of each point."""
_PRIMARY_POLL_SECONDS = 15.0
_IDLE_POLL_SECONDS = 30.0
"""The longest pause after a primary has confirmed its last point, instead of taking a new one."""
_EAGER_POLL_SECONDS = 1.0
_EAGER_SECONDS = 30.0
"""For this long after an action, a site that expects an answer polls every `_EAGER_POLL_SECONDS`."""


class PointSchedule:
    """Times the points so that each reaches the standby when the previous one is one interval old.

    For example, with an interval of 60 s and a last delivery of 10 s, a point is taken 50 s after the previous one.
    """

    def __init__(self, monotonic: Callable[[], float]) -> None:
        self._monotonic = monotonic
        self._taken_at = -math.inf
        self._age_seconds = 0.0
        self._delivery_seconds = 0.0

    def seconds_until_due(self, interval_seconds: float) -> float:
        head_start = min(self._delivery_seconds, interval_seconds / 2)
        since_taken = self._monotonic() - self._taken_at
        return interval_seconds - head_start - since_taken - self._age_seconds

    def note_taken(self, began: float, age_seconds: float = 0.0) -> None:
        """Record a point, or a confirmation that was already `age_seconds` old when it was made."""
        self._taken_at = began
        self._age_seconds = age_seconds

    def note_delivered(self) -> None:
        self._delivery_seconds = self._monotonic() - self._taken_at

    def make_due(self) -> None:
        self._taken_at = -math.inf


def choose_poll_pause(
    site: Site, peer: State | None, *, since_action: float, since_confirmed: float, until_due: float
) -> float:
    """Return the seconds until the next poll.

    Args:
        site: What this site knows about itself.
        peer: The other site's state.
        since_action: The seconds since this site's last action.
        since_confirmed: The seconds since it has read a new confirmation, or the acknowledgement of one.
        until_due: The seconds until its next point.
    """
    own = site.state
    is_changing_role = own.role != site.desired_role
    # An outgoing offer is a point that this site has uploaded, and the peer has yet to acknowledge.
    expects_answer = (
        is_changing_role or not peer or offers.find_outgoing(own, peer) or own.confirmation != peer.confirmation
    )
    if expects_answer and since_action < _EAGER_SECONDS:
        return _EAGER_POLL_SECONDS
    is_idle = own.confirmation is not None and not expects_answer
    if own.role == "standby" or is_changing_role:
        half_interval = (peer or own).interval_seconds / 2
        # After a confirmation, the primary has nothing to say for about half an interval.
        quiet = min(_IDLE_POLL_SECONDS, half_interval) - since_confirmed if is_idle else 0.0
        # Otherwise poll at least twice for each point that the peer sends.
        return max(quiet, min(STANDBY_POLL_SECONDS, half_interval))
    # A point that is overdue could not be taken in this round, so there is no moment to wake up for.
    longest = _IDLE_POLL_SECONDS if is_idle else _PRIMARY_POLL_SECONDS
    return min(longest, until_due if until_due > 0 else own.interval_seconds)
