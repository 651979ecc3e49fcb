"""A replica that cannot take more for a moment: its log goes on, and what is committed waits to be applied."""

from __future__ import annotations

from curve_storage.consensus.host.context import HostParts


def pause(host: HostParts, group: int, paused: bool) -> None:
    """Pause or resume applying a group's committed entries, while its log keeps being replicated.

    Keep a pause short: the group's write-ahead log segments cannot be reclaimed, and a leader's clients wait. A group
    that has been removed is ignored.
    """
    found = host.engine.groups.get(group)
    if found is not None and found.raft is not None:
        found.raft.output.paused = paused
        host.engine.mark(found)
        host.schedule()
