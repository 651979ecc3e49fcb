"""What a partition knows about the other partitions of its file system, from the maintenance worker's reports.

All partitions share one quota and one object store, but a command runs in only one of them. The quota usage in a
partition's state is therefore its own usage plus the last reported totals of the others.
"""

from typing import Final

import msgspec

from curve_storage.fs.metadata import keys
from curve_storage.fs.metadata.partition import Partition
from curve_storage.fs.protocol.model import PartitionTotals, QuotaUsage
from curve_storage.fs.protocol.requests.base import encode

decode: Final = msgspec.msgpack.Decoder(dict[int, PartitionTotals]).decode


def load(partition: Partition) -> dict[int, PartitionTotals]:
    """Return the last reported totals of the other partitions, by their numbers."""
    found = partition.get(keys.OTHER_PARTITIONS)
    return {} if found is None else decode(found)


def record(partition: Partition, reported: dict[int, PartitionTotals]) -> None:
    """Store the usage that was reported for the other partitions, and count it towards the file system's quota."""
    own = own_usage(partition)
    usage = partition.state.usage
    # A partition that could not be reached still uses its quota, but cannot free any space.
    totals = {
        number: PartitionTotals(each.bytes, each.files, stored=each.stored) for number, each in load(partition).items()
    } | reported
    usage.bytes = own.bytes + sum(each.bytes for each in totals.values())
    usage.files = own.files + sum(each.files for each in totals.values())
    partition.put(keys.OTHER_PARTITIONS, encode(totals))


def own_usage(partition: Partition) -> QuotaUsage:
    """Return the bytes and files of this partition alone."""
    usage = partition.state.usage
    others = load(partition).values()
    return QuotaUsage(
        usage.bytes - sum(each.bytes for each in others), usage.files - sum(each.files for each in others)
    )
