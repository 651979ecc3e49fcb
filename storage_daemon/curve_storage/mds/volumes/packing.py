"""Pack a volume's segments into few of the copysets that have the same members. This module performs no I/O.

Only writes to the same copyset share a request, a log entry and a reply. Random writes therefore cost more CPU time
the more copysets a volume has. That pays off if the copysets are on different chunkservers, but small pools have many
*twins*: copysets with the same members. With three chunkservers and three replicas, all copysets are twins.

It makes no difference to any disk which twin gets a segment. So `allocation` chooses a copyset by the room on its
disks, and this module then picks the twin that the volume already uses. A copyset is moved and rebuilt as a whole, so
it is packed only up to the size that it would have anyway on a full disk. Larger copysets could not be balanced when
disks are added. The volume then continues in a twin with the same leader, so that its writes still share system calls
and syncs.
"""

from collections.abc import Sequence
from typing import NamedTuple

from curve_storage.mds.state.tables import CopysetKey


class Twin(NamedTuple):
    """A copyset that can take a segment.

    Attributes:
        allocated: The bytes that all volumes have allocated in it.
        has_volume: Whether the volume that needs the segment already uses it.
    """

    key: CopysetKey
    leader: int
    allocated: int
    has_volume: bool


def choose_twin(twins: Sequence[Twin], size: int, limit: int) -> CopysetKey:
    """Return the twin for `size` more bytes of a volume, given that a twin should hold at most `limit` bytes.

    Among the twins with room, prefer those that the volume uses, and then those that have the same leader as one of
    these. Otherwise consider all twins. Of the candidates, return the emptiest, which can take the most segments.
    """
    leaders = {twin.leader for twin in twins if twin.has_volume}
    with_room = [twin for twin in twins if twin.allocated + size <= limit]
    in_use = [twin for twin in with_room if twin.has_volume]
    with_same_leader = [twin for twin in with_room if twin.leader in leaders]
    return min(in_use or with_same_leader or twins, key=lambda twin: twin.allocated).key
