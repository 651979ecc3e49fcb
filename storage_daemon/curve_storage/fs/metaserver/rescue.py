"""Build the Raft commands with which the survivor of a rescue ends the sessions of its partitions.

In a *rescue*, the MDS orders one replica, the *survivor*, to continue a copyset that has lost its majority. That
replica may lack changes that mounts rely on, so each partition gets a `ResumeAfterRescue`, which ends their sessions.
"""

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
    # Take the partitions from both the replica's database and the order, because either can lack some. The order lacks
    # those that are newer than the MDS's metadata, and the database those whose creation is still only in the Raft log.
    # The key is (file system ID, partition number), and the value has the mounts that the order names.
    mounts: dict[tuple[int, int], list[int]] = {
        (each.filesystem, each.number): [] for each in iter_partitions(machines[group].kv_store)
    }
    mounts |= {(each.filesystem, each.number): list(each.mounts) for each in order.partitions}
    return [
        (encode_header(RequestHeader(group, filesystem, number).pack(), wall), encode(ResumeAfterRescue(ended)))
        for (filesystem, number), ended in sorted(mounts.items())
    ]
