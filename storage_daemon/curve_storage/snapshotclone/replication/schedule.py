"""Decide when a site takes its next recovery point, and when it next reads the other site's state.

The other site is the *peer*. Each site publishes a `State`, with its role and interval, in the backup target. S3 bills
for requests, so a site polls often only while it expects an answer.
"""

from __future__ import annotations

import math
from collections.abc import Callable

from curve_storage.snapshotclone.replication import offers
from curve_storage.snapshotclone.replication.format import State
from curve_storage.snapshotclone.replication.site import Site

STANDBY_POLL_SECONDS = 3.0
"""How often a standby reads the peer's state. This adds to the age of each point."""
_PRIMARY_POLL_SECONDS = 15.0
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
        self._delivery_seconds = 0.0

    def seconds_until_due(self, interval_seconds: float) -> float:
        head_start = min(self._delivery_seconds, interval_seconds / 2)
        since_taken = self._monotonic() - self._taken_at
        return interval_seconds - head_start - since_taken

    def note_taken(self, began: float) -> None:
        self._taken_at = began

    def note_delivered(self) -> None:
        self._delivery_seconds = self._monotonic() - self._taken_at

    def make_due(self) -> None:
        self._taken_at = -math.inf


def choose_poll_pause(site: Site, peer: State | None, *, since_action: float, until_due: float) -> float:
    """Return the seconds until the next poll, given those since this site's last action and until its next point."""
    own = site.state
    is_changing_role = own.role != site.desired_role
    # An outgoing offer is a point that this site has uploaded, and the peer has yet to acknowledge.
    expects_answer = is_changing_role or not peer or offers.find_outgoing(own, peer)
    if expects_answer and since_action < _EAGER_SECONDS:
        return _EAGER_POLL_SECONDS
    if own.role == "standby" or is_changing_role:
        # Poll at least twice for each point that the peer sends.
        return min(STANDBY_POLL_SECONDS, (peer or own).interval_seconds / 2)
    # A point that is overdue could not be taken in this round, so there is no moment to wake up for.
    return min(_PRIMARY_POLL_SECONDS, until_due if until_due > 0 else own.interval_seconds)
