"""Keep the log entries that follow a Raft snapshot, so that its receiver can catch up without another snapshot.

Such entries are *pinned*: the write-ahead log (WAL) keeps a group's entries after the index `GroupLog.pinned`, even if
a checkpoint covers them. A pin lasts for the transfer and up to a minute longer.
"""

from collections.abc import Container
from typing import NamedTuple

from curve_storage.consensus.host.context import RaftHostContext
from curve_storage.consensus.multiraft.group import Group

_PIN_SECONDS = 60.0


class _Pin(NamedTuple):
    """Keeps a group's entries after the index `after` for one member, at most until the monotonic time `until`."""

    after: int
    until: float


class SnapshotPins:
    """The pins of all groups, by (group, member)."""

    def __init__(self, host: RaftHostContext) -> None:
        self._host = host
        self._pins: dict[tuple[int, int], _Pin] = {}

    def pin(self, group: Group, member_id: int, index: int) -> None:
        """Keep the entries after `index` for a member, replacing its earlier pin."""
        self._pins[group.id, member_id] = _Pin(index, self._host.clock.monotonic() + _PIN_SECONDS)
        self._update_wal(group.id)

    def expire(self, now: float, *, in_transfer: Container[tuple[int, int]]) -> list[tuple[int, int]]:
        """Remove the pins that are no longer needed or have lasted too long, and return their (group, member)."""
        removed = []
        for key, pin in list(self._pins.items()):
            group_id, member_id = key
            if key in in_transfer:
                # The time limit counts from the end of the transfer, so keep extending it until then.
                self._pins[key] = _Pin(pin.after, now + _PIN_SECONDS)
            elif now > pin.until or not self._is_catching_up(group_id, member_id):
                del self._pins[key]
                self._update_wal(group_id)
                removed.append(key)
        return removed

    def _is_catching_up(self, group_id: int, member_id: int) -> bool:
        """Return whether this replica leads the group, and the member belongs to it and lacks more than one entry."""
        group = self._host.engine.groups.get(group_id)
        if group is None or group.raft is None:
            return False
        # Only a leader has progress records. `match` is the last index that the member has stored.
        progress = group.raft.progress.get(member_id)
        return progress is not None and progress.match + 1 < group.raft.log.last

    def _update_wal(self, group_id: int) -> None:
        """Make the WAL keep the group's entries after its oldest pin.

        The WAL discards pinned entries if it runs short of space, which moves `base_index`, the last discarded entry,
        past the pin. Such a pin is ignored from then on: its first entries are gone, so the rest is useless.
        """
        group = self._host.engine.groups.get(group_id)
        if group is not None:
            base = group.log.base_index
            pins = [pin.after for (owner, _), pin in self._pins.items() if owner == group_id and pin.after >= base]
            group.log.pinned = min(pins) if pins else None
