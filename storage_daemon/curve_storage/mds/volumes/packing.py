"""Keep a volume in few copysets where more would not give it more chunkservers. This module performs no I/O.

Only writes to the same copyset share a request, a log entry and a reply. Random writes to a volume in 24 copysets
therefore cost about twice as much as in one. That is the price of using more chunkservers, but small pools have many
*twins*: copysets with the same members. With three chunkservers, all copysets are twins.

It makes no difference to any disk which twin gets a segment. So `allocation` chooses a copyset by the room on its
disks, and this module then picks the twin that the volume already uses. A copyset is moved and rebuilt as a whole, so
it takes further segments in this way only up to `packing_limit`. The volume then continues in a twin with the same
leader, so that its writes still share system calls and syncs.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from curve_storage.mds.state.tables import CopysetKey
from curve_storage.units import GiB

_QUICK_TO_MOVE = 32 * GiB
_MAX_SHARE_OF_DISK = 1 / 4


class Twin(NamedTuple):
    """A copyset that can take a segment. `allocated` is the bytes that all volumes have in it."""

    key: CopysetKey
    leader: int
    allocated: int
    has_volume: bool


def packing_limit(capacity: int, copysets: int) -> int:
    """Return up to how many bytes a copyset is packed, on a disk with this capacity and this number of copysets.

    That is the size which each copyset has when the disk is full. On a small disk it is more, because a copyset then is
    quick to move anyway, as long as it leaves the balancer several to choose from.
    """
    return max(capacity // copysets, min(_QUICK_TO_MOVE, int(capacity * _MAX_SHARE_OF_DISK)))


def choose_twin(twins: Sequence[Twin], size: int, limit: int) -> CopysetKey:
    """Return the twin for `size` more bytes of a volume, preferring those that stay within `limit`.

    Of equally suitable twins, it is the emptiest, which can take the most further segments, and then the first.
    """
    leaders = {twin.leader for twin in twins if twin.has_volume}
    with_room = [twin for twin in twins if twin.allocated + size <= limit]
    in_use = [twin for twin in with_room if twin.has_volume]
    with_same_leader = [twin for twin in with_room if twin.leader in leaders]
    return min(in_use or with_same_leader or twins, key=lambda twin: twin.allocated).key
