"""Choose the copysets for the metadata partitions of a file system."""

from collections import Counter
from collections.abc import Mapping, Sequence

from curve_storage.mds.state.tables import CopysetKey
from curve_storage.mds.view.model import CopysetView


def choose_copyset(
    candidates: Sequence[CopysetView], own: Sequence[CopysetKey], used: Mapping[CopysetKey, int]
) -> CopysetKey:
    """Choose the copyset for a file system's next metadata partition, so that its partitions are spread out.

    The copyset, its leader and its members overlap as little as possible with those of the earlier partitions.

    Args:
        own: The copysets of the file system's earlier partitions.
        used: The number of partitions of all file systems in each copyset.
    """
    earlier = [each for each in candidates if each.key in own]
    leaders = Counter(each.leader for each in earlier)
    members = Counter(member for each in earlier for member in each.members)

    def rank(copyset: CopysetView) -> tuple[int, bool, int, int, int, CopysetKey]:
        key = copyset.key
        shared_members = sum(members[member] for member in copyset.members)
        # In order of importance: few own partitions, having a leader, a leader that leads few own partitions, few
        # shared members, and few partitions overall.
        return own.count(key), not copyset.leader, leaders[copyset.leader], shared_members, used.get(key, 0), key

    return min(candidates, key=rank).key
