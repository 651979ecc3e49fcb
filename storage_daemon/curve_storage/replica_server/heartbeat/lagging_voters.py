"""Detect voters that have stopped storing entries, from the point of view of their leader.

Such a voter may still send heartbeats to the MDS, for example if its disk hangs or its link to the leader is broken.
Without this report its copysets would count as healthy, and another of their members might be restarted.
"""

from collections.abc import Collection
from typing import Final

from curve_storage.consensus.api import GroupStatus

LAG_TIMEOUT_SECONDS: Final = 15.0
"""Seconds without progress after which a voter that lacks committed entries is reported."""


class LaggingVoters:
    """Finds the Raft voters that have stopped storing entries, by timing how long their match index stays the same."""

    def __init__(self) -> None:
        self._since: dict[int, dict[tuple[int, int], float]] = {}
        """For each group, maps (voter, match index) to the time since which the voter has lagged at that index."""

    def update(self, status: GroupStatus, now: float) -> tuple[int, ...]:
        """Return the voters that lack committed entries and have made no progress for `LAG_TIMEOUT_SECONDS`.

        The result is empty unless this member is the leader. `now` is in monotonic seconds.
        """
        before = self._since.pop(status.group, {})
        lacking = {
            (member_id, match): before.get((member_id, match), now)
            for member_id, match in status.match.items()
            if match < status.commit and member_id in status.membership.voters
        }
        if not lacking:
            return ()
        self._since[status.group] = lacking
        return tuple(
            sorted(member_id for (member_id, _), since in lacking.items() if now - since >= LAG_TIMEOUT_SECONDS)
        )

    def remove(self, groups: Collection[int]) -> None:
        for group in groups:
            self._since.pop(group, None)
