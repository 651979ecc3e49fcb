"""Keep a volume in few copysets where more would not give it more chunkservers. This module performs no I/O.

Only writes to the same copyset share a request, a log entry and a reply. Random writes to a volume in 24 copysets
therefore cost about twice as much as in one. That is the price of using more chunkservers, but small pools have many
*twins*: copysets with the same members. With three chunkservers, all copysets are twins.

It makes no difference to any disk which twin gets a segment. So `allocation` chooses a copyset by the room on its
disks, and this module then picks the twin that the volume already uses. A copyset is moved and rebuilt as a whole, so
it is packed only up to the size that it would have anyway on a full disk. Larger copysets could not be balanced when
disks are added. The volume then continues in a twin with the same leader, so that its writes still share system calls
and syncs.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from curve_storage.mds.state.tables import CopysetKey


class Twin(NamedTuple):
    """A copyset that can take a segment. `allocated` is the bytes that all volumes have in it."""

    key: CopysetKey
    leader: int
    allocated: int
    has_volume: bool


def choose_twin(twins: Sequence[Twin], size: int, limit: int) -> CopysetKey:
    """Return the twin for `size` more bytes of a volume, preferring those that stay within `limit`.

    Of equally suitable twins, it is the emptiest, which can take the most further segments, and then the first.
    """
    leaders = {twin.leader for twin in twins if twin.has_volume}
    with_room = [twin for twin in twins if twin.allocated + size <= limit]
    in_use = [twin for twin in with_room if twin.has_volume]
    with_same_leader = [twin for twin in with_room if twin.leader in leaders]
    return min(in_use or with_same_leader or twins, key=lambda twin: twin.allocated).key
