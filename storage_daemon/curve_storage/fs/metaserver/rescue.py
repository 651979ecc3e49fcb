"""Build the Raft commands with which the survivor of a rescue ends the sessions of its partitions."""

from collections.abc import Mapping

from curve_storage.fs.metaserver.inventory import iter_partitions
from curve_storage.fs.metaserver.state_machine import MetadataStateMachine, encode_header
from curve_storage.fs.protocol.requests.base import RequestHeader, encode
from curve_storage.fs.protocol.requests.sessions import ResumeAfterRescue
from curve_storage.proto import mds_pb2
from curve_storage.wire.messages import group_id


def build_commands(
    order: mds_pb2.CopysetOrder, machines: Mapping[int, MetadataStateMachine], wall: float
) -> list[tuple[bytes, bytes]]:
    """Return the header and the payload of a command for each partition of the copyset that an order rescues."""
    group = group_id(order.pool_id, order.copyset_id)
    # The MDS lacks the partitions that are newer than its metadata, and the database those that are only in the log.
    mounts: dict[tuple[int, int], list[int]] = {
        (each.filesystem, each.number): [] for each in iter_partitions(machines[group].kv_store)
    }
    mounts |= {(each.filesystem, each.number): list(each.mounts) for each in order.partitions}
    return [
        (encode_header(RequestHeader(group, filesystem, number).pack(), wall), encode(ResumeAfterRescue(ended)))
        for (filesystem, number), ended in sorted(mounts.items())
    ]
