"""The holder of a volume: the node or the component of Curve to which the MDS has attached it.

Only the holder may write to the volume. Attaching the volume to a holder that is not equal to the previous one fences
the previous one. Holders of different kinds are never equal, whatever their fields contain.

To add a kind, add its class to `Holder`. mypy then reports each place that must decide how to treat it. The MDS stores
holders in its records, so a new kind also needs a feature level.
"""

from typing import Annotated, Literal, assert_never

import msgspec
from msgspec import Meta

from curve_storage.model.standby_content import StandbyContent

_Name = Annotated[str, Meta(min_length=1)]
TaskRole = Literal["writer", "fence"]


class NodeHolder(msgspec.Struct, frozen=True, tag_field="kind", tag="node"):
    """A node, which uses the volume as a block device. Only nodes are fenced when they stop responding."""

    name: _Name


class ObjectServerHolder(msgspec.Struct, frozen=True, tag_field="kind", tag="object_server"):
    """The active object server of a store, which keeps the data of file systems in the volume.

    Attributes:
        address: The host:port at which clients and other object servers reach it.
        nonce: Random for each process, because a restarted server may have the same address.
    """

    address: _Name
    nonce: _Name


class ReplicationHolder(msgspec.Struct, frozen=True, tag_field="kind", tag="replication"):
    """A replication, which writes the other site's changes to a volume of the standby site.

    Attributes:
        content: What the volume contains. It is part of the holder, so that changing it fences earlier writes.
    """

    name: _Name
    content: StandbyContent


class TaskHolder(msgspec.Struct, frozen=True, tag_field="kind", tag="task"):
    """A task of the snapshotclone service, which fills a new volume from a backup or a snapshot.

    Attributes:
        term: The leadership term of the instance that runs the task, so that a successor fences a deposed instance.
        role: Whether the task attaches the volume to write to it, or only to fence its own earlier writes.
    """

    term: int
    role: TaskRole


class MaintenanceHolder(msgspec.Struct, frozen=True, tag_field="kind", tag="maintenance"):
    """A command that checks or rebuilds the index of an object store. `nonce` is random for each run."""

    nonce: _Name


class OperatorHolder(msgspec.Struct, frozen=True, tag_field="kind", tag="operator"):
    """The operator, which fences the object servers of a store before it deletes their volume."""


Holder = NodeHolder | ObjectServerHolder | ReplicationHolder | TaskHolder | MaintenanceHolder | OperatorHolder


def get_node_name(holder: Holder | None) -> str:
    """Return the name of a holder that is a node, and otherwise an empty string."""
    match holder:
        case NodeHolder():
            return holder.name
        case None | ObjectServerHolder() | ReplicationHolder() | TaskHolder() | MaintenanceHolder() | OperatorHolder():
            return ""
        case _:
            assert_never(holder)


def describe_holder(holder: Holder) -> str:
    """Return the words for a holder in a message, such as "node worker-1". They are never parsed."""
    match holder:
        case NodeHolder():
            return f"node {holder.name}"
        case ObjectServerHolder():
            return f"object server {holder.address}"
        case ReplicationHolder():
            return f"replication {holder.name}"
        case TaskHolder():
            return "a restore or copy task"
        case MaintenanceHolder():
            return "a store maintenance command"
        case OperatorHolder():
            return "the operator"
        case _:
            assert_never(holder)
