"""A replica that cannot take more for a moment: its log goes on, and what is committed waits to be applied."""

from __future__ import annotations

from curve_storage.consensus.host.context import HostParts


def pause(host: HostParts, group: int, paused: bool) -> None:
    """Whoever pauses a group ends it soon: its log cannot be released meanwhile, and the clients of a leader wait. A
    group that is not here any more is fine."""
    found = host.engine.groups.get(group)
    if found is not None and found.raft is not None:
        found.raft.output.paused = paused
        host.engine.mark(found)
        host.schedule()
