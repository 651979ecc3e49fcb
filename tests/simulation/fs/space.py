"""Checks of compaction, of the space counters and of the objects that remain in the store."""

import itertools
from collections.abc import Callable, Iterable

from curve_storage.fs.metadata import keys, sessions, traversal
from curve_storage.fs.metadata.ops.slices import decode_slice
from curve_storage.fs.metadata.partition import Partition
from curve_storage.fs.protocol.dump_format import Pair
from curve_storage.fs.protocol.model import OBJECT_COUNTER_BITS, Slice
from curve_storage.fs.protocol.requests.compaction import Compact


def compaction_error(
    command: Compact, before: list[Pair], after: list[Pair], content_of: Callable[[int, Slice], bytes]
) -> str | None:
    """Compare the stored slices before and after a compaction, and describe any change that a mount could notice."""
    prefix = keys.key(keys.SLICE, command.ino, command.chunk)
    old, new = (
        [(keys.unpack(key, 3)[2], decode_slice(value)) for key, value in pairs if key.startswith(prefix)]
        for pairs in (before, after)
    )

    def visible(slices: list[tuple[int, Slice]], start: int, end: int) -> tuple[int, bytes]:
        """Return the sequence number and the data of a range that no slice divides. A hole has neither."""
        for seq, each in reversed(slices):
            if each.offset <= start < each.end:
                data = content_of(command.ino, each)
                return seq if data else 0, data[start - each.offset : end - each.offset]
        return 0, b""

    for start, end in itertools.pairwise(sorted({edge for _, each in old + new for edge in (each.offset, each.end)})):
        (old_seq, old_data), (new_seq, new_data) = visible(old, start, end), visible(new, start, end)
        if old_data != new_data:
            return f"has changed the bytes {start} to {end} of inode {command.ino}"
        # A cached file is refreshed with the slices above the last sequence number that it contains.
        if new_seq < old_seq:
            return f"has lowered the sequence number of the bytes {start} to {end} of inode {command.ino}"
    return None


def counter_error(partition: Partition) -> str | None:
    """Recount the bytes of all slices, and describe any mismatch with the partition's space usage."""
    slices = [decode_slice(value) for _, value in partition.scan_prefix(keys.SLICE)]
    found = (
        sum(each.length for each in slices if not each.is_hole),
        sum(each.length for each in slices if each.is_temporarily_inline),
        sum(decode_slice(value).length for _, value in partition.scan_prefix(keys.GARBAGE)),
    )
    usage = partition.space()
    if (usage.live + usage.hidden + usage.unlinked + usage.trash, usage.inline, usage.garbage) != found:
        return f"the partition counts {usage}, but has (stored, inline, garbage) {found}"
    return None


def orphaned_objects(partition: Partition, stored: Iterable[str]) -> list[str]:
    """Return the stored objects that no live or removed slice refers to, and that no session can commit any more."""
    unreferenced = {name for name in stored if "/" in name and "_" in name}
    for kind in (keys.SLICE, keys.SHARED, keys.GARBAGE):
        for ino, _, each in traversal.iter_slices(partition, kind):
            unreferenced.difference_update(each.objects.names(ino, each.length) if each.objects else ())
    return sorted(name for name in unreferenced if is_abandoned(partition, name))


def is_abandoned(partition: Partition, name: str) -> bool:
    """Return whether the session that wrote an object has ended, or has moved on to newer objects or processes."""
    session = sessions.load(partition, int(name.partition("/")[0], 16))
    number = int(name.split("_")[1])
    return session.ended or number >> OBJECT_COUNTER_BITS < session.oldest_generation or number < session.oldest_object
