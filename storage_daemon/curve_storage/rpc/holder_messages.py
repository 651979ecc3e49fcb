"""Convert between the holder of a volume (`model.holder`) and its protobuf message.

The holder is whatever a volume is attached to: a node, an object server, a replication, or one of Curve's own tasks.

The holder of a replication's standby volume also says what the volume contains: nothing, a recovery point, or a state
between two points (see `model.standby_content`). It is then *receiving* an *offer*, a point that the other site has
uploaded, and has got as far as `offset`. Or it is *reverting* to a point.

A change of the holder fences the previous one. A random `nonce`, or the leadership `term` of the instance that runs a
task, therefore tells a holder from its predecessor. A task's `role` says whether it writes, or only fences.
"""

from typing import assert_never

import msgspec

from curve_storage.errors import InvalidArgument
from curve_storage.model.holder import (
    Holder,
    MaintenanceHolder,
    NodeHolder,
    ObjectServerHolder,
    OperatorHolder,
    ReplicationHolder,
    TaskHolder,
    TaskRole,
)
from curve_storage.model.standby_content import AtPoint, Empty, PointId, Receiving, Reverting, StandbyContent
from curve_storage.proto import mds_pb2 as pb

_ROLE_NUMBERS: dict[TaskRole, pb.TaskRole.ValueType] = {"writer": pb.TASK_ROLE_WRITER, "fence": pb.TASK_ROLE_FENCE}
_ROLES = {number: role for role, number in _ROLE_NUMBERS.items()}


def for_node(name: str) -> pb.Holder:
    """Return the message for the node with this name."""
    return pb.Holder(kind=pb.HOLDER_KIND_NODE, name=name)


def list_nodes(volume: pb.Volume) -> list[str]:
    """Return the names of the nodes to which a volume is attached. Holders of other kinds are left out."""
    if volume.shared:
        return [each.node for each in volume.shared]
    return [volume.holder.name] if volume.holder.kind == pb.HOLDER_KIND_NODE else []


def is_held(volume: pb.Volume) -> bool:
    """Return whether a volume has a holder of any kind. For a shared volume, that is the node that owns it."""
    return volume.holder.kind != pb.HOLDER_KIND_NONE


def encode(holder: Holder | None) -> pb.Holder | None:
    """Return the message for a holder. Without a holder, return None, which leaves the field unset."""
    match holder:
        case None:
            return None
        case NodeHolder():
            return for_node(holder.name)
        case ObjectServerHolder():
            return pb.Holder(kind=pb.HOLDER_KIND_OBJECT_SERVER, address=holder.address, nonce=holder.nonce)
        case ReplicationHolder():
            return pb.Holder(kind=pb.HOLDER_KIND_REPLICATION, name=holder.name, content=_encode_content(holder.content))
        case TaskHolder():
            return pb.Holder(kind=pb.HOLDER_KIND_TASK, term=holder.term, role=_ROLE_NUMBERS[holder.role])
        case MaintenanceHolder():
            return pb.Holder(kind=pb.HOLDER_KIND_MAINTENANCE, nonce=holder.nonce)
        case OperatorHolder():
            return pb.Holder(kind=pb.HOLDER_KIND_OPERATOR)
        case _:
            assert_never(holder)


def _encode_content(content: StandbyContent) -> pb.StandbyContent:
    match content:
        case Empty():
            return pb.StandbyContent(kind=pb.CONTENT_KIND_EMPTY)
        case AtPoint(point, nonce):
            point_id = pb.PointId(number=point.number, author=point.author, nonce=point.nonce)
            return pb.StandbyContent(kind=pb.CONTENT_KIND_AT_POINT, point=point_id, nonce=nonce)
        case Receiving(offer, offset, nonce):
            return pb.StandbyContent(kind=pb.CONTENT_KIND_RECEIVING, offer=offer, offset=offset, nonce=nonce)
        case Reverting(nonce):
            return pb.StandbyContent(kind=pb.CONTENT_KIND_REVERTING, nonce=nonce)
        case _:
            assert_never(content)


def decode(message: pb.Holder) -> Holder | None:
    """Return the holder in a message, or None if the message is empty.

    Raises:
        InvalidArgument: The holder is incomplete or of an unknown kind. It must not be mistaken for no holder, which
            would let a release apply to any holder.
    """
    if not message.ListFields():
        return None
    try:
        # Constructors do not check the constraints on fields, but decoding a stored record does. A holder that violates
        # them would therefore make the volume's record unreadable.
        holder: Holder = msgspec.convert(msgspec.to_builtins(_build_holder(message)), Holder)
    except ValueError as error:
        raise InvalidArgument(
            f"the holder of the volume is not valid: {error}",
            todo="Specify the kind of holder and its fields, such as the node name. If the holder comes from a newer "
            "version of Curve, upgrade this program",
        ) from error
    return holder


def _build_holder(message: pb.Holder) -> Holder:
    match message.kind:
        case pb.HOLDER_KIND_NODE:
            return NodeHolder(message.name)
        case pb.HOLDER_KIND_OBJECT_SERVER:
            return ObjectServerHolder(message.address, message.nonce)
        case pb.HOLDER_KIND_REPLICATION:
            return ReplicationHolder(message.name, _build_content(message.content))
        case pb.HOLDER_KIND_TASK:
            if message.role not in _ROLES:
                raise ValueError(f"{message.role} is not the role of a task")
            return TaskHolder(message.term, _ROLES[message.role])
        case pb.HOLDER_KIND_MAINTENANCE:
            return MaintenanceHolder(message.nonce)
        case pb.HOLDER_KIND_OPERATOR:
            return OperatorHolder()
    raise ValueError(f"{message.kind} is not a kind of holder")


def _build_content(message: pb.StandbyContent) -> StandbyContent:
    match message.kind:
        case pb.CONTENT_KIND_EMPTY:
            return Empty()
        case pb.CONTENT_KIND_AT_POINT:
            return AtPoint(PointId(message.point.number, message.point.author, message.point.nonce), message.nonce)
        case pb.CONTENT_KIND_RECEIVING:
            return Receiving(message.offer, message.offset, message.nonce)
        case pb.CONTENT_KIND_REVERTING:
            return Reverting(message.nonce)
    raise ValueError(f"{message.kind} is not a kind of content of a standby volume")
