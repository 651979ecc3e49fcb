"""Voters that store nothing any more, as their leaders see it. Their heartbeats may go on: the disk hangs, or the link
to the leader is broken. Without this word their copysets would count as healthy, and another member be restarted."""

from __future__ import annotations

from collections.abc import Collection
from typing import Final

from curve_storage.consensus.api import GroupStatus

BEHIND_AFTER: Final = 15.0
"""Seconds."""


class Stragglers:
    def __init__(self) -> None:
        self._since: dict[int, dict[tuple[int, int], float]] = {}
        """Group → (voter, the index that it has) → since when that is too little."""

    def look(self, status: GroupStatus, now: float) -> tuple[int, ...]:
        """The voters that lack committed entries and have got none for `BEHIND_AFTER`; only a leader knows any. now:
        monotonic seconds."""
        before = self._since.pop(status.group, {})
        lacking = {
            (node, match): before.get((node, match), now)
            for node, match in status.match.items()
            if match < status.commit and node in status.membership.voters
        }
        if not lacking:
            return ()
        self._since[status.group] = lacking
        return tuple(sorted(node for (node, _), since in lacking.items() if now - since >= BEHIND_AFTER))

    def forget(self, groups: Collection[int]) -> None:
        for group in groups:
            self._since.pop(group, None)
