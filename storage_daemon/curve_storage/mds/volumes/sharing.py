"""The rules for shared volumes, which are attached to several nodes. This module performs no I/O.

All nodes may read, but only the *owner* may write. It is one machine: `holder` names its node, and `hosts` has its
machine ID. A node *acquires* the volume to become the owner. With *explicit* ownership, it must be told to do so before
it writes. With *automatic* ownership, a write does that.

The volume's *epoch* is a number in every access token, by which the copysets reject (*fence*) outdated clients. Every
change of the owner or of the attachments starts a new one. Each attachment is identified by the epoch at which it
began. For example:

    Event                Epoch  Attachments     Owner
    Node a is attached   5      a: 5            none
    Node b is attached   6      a: 5, b: 6      none
    a acquires it        7      a: 5, b: 6      a
    a is lost            8      a: 8, b: 6      none

After each change, a node checks that its own attachment still exists, and opens the volume again with the new epoch.
In the last row, the device on node a finds that attachment 5 is gone, and so cannot continue.

The functions return the changed volume, or the same object if there is nothing to do. `where` is the volume's path.
"""

from msgspec.structs import replace

from curve_storage.errors import AlreadyExists, InUse, InvalidArgument, PermissionDenied
from curve_storage.mds.state.records import EntryRecord, SharedAttachment
from curve_storage.model.holder import NodeHolder, describe_holder, get_node_name
from curve_storage.model.pool_names import is_local_pool


def with_attachment(entry: EntryRecord, node: str, wanted: SharedAttachment, where: str) -> EntryRecord:
    """Return the record of a shared volume with the attachment `wanted` added for `node`, at that attachment's epoch.

    Raises:
        InUse: The volume is attached without sharing, or with the other kind of write ownership.
        AlreadyExists: The volume is attached to this node in the other access mode.
        InvalidArgument: The volume is local.
    """
    if is_local_pool(entry.pool):
        raise InvalidArgument(
            f"cannot share the volume: it is in the local pool {entry.pool}",
            where=where,
            todo="Use a volume in a replicated pool",
        )
    if entry.holder is not None and not entry.shared:
        raise InUse(
            f"cannot share the volume: it is attached to {describe_holder(entry.holder)} alone",
            where=where,
            todo="Detach it there first",
        )
    if any(each.explicit != wanted.explicit for each in entry.shared.values()):
        raise InUse(
            f"the volume is already shared with {'automatic' if wanted.explicit else 'explicit'} write ownership",
            where=where,
            todo="Use the same kind of ownership on all nodes",
        )
    if (present := entry.shared.get(node)) is None:
        return _with_attachments(entry, {**entry.shared, node: wanted}, wanted.epoch)
    if present.read_only != wanted.read_only:
        raise AlreadyExists(
            f"the volume is already attached to node {node} {'read-only' if present.read_only else 'for writing'}",
            where=where,
            todo="Detach it first",
        )
    return entry


def without_attachment(entry: EntryRecord, node: str, next_epoch: int) -> EntryRecord:
    """Detach the volume from `node`, or from all nodes if that is empty."""
    remaining = {name: each for name, each in entry.shared.items() if name != node} if node else {}
    return entry if remaining == entry.shared else _with_attachments(entry, remaining, next_epoch)


def with_fenced_node(entry: EntryRecord, node: str, next_epoch: int) -> EntryRecord:
    """Replace a lost node's attachment with a new one, so that its device can neither read nor acquire the volume."""
    present = entry.shared[node]
    # The node has not used this attachment, so there is nothing to fence. This also makes a repeated call harmless.
    if not present.opened:
        return entry
    # Detaching starts the new epoch and ends the node's ownership. The volume stays attached for the node's return,
    # but the lost device knows only the old attachment's epoch.
    entry = without_attachment(entry, node, next_epoch)
    return replace(entry, shared={**entry.shared, node: replace(present, epoch=next_epoch, opened=False)})


def with_opened(entry: EntryRecord, node: str) -> EntryRecord:
    """Return the record of a shared volume, noting that `node` has opened it, if it is attached to that node."""
    present = entry.shared.get(node)
    if present is None or present.opened:
        return entry
    return replace(entry, shared={**entry.shared, node: replace(present, opened=True)})


def with_owner(entry: EntryRecord, node: str, host: str, next_epoch: int, where: str) -> EntryRecord:
    """Make the machine `host` on `node` the owner. Raise PermissionDenied unless the node is attached for writing."""
    if not host:
        raise InvalidArgument("cannot acquire the volume: the request has no machine ID", where=where)
    if node not in entry.shared or entry.shared[node].read_only:
        raise PermissionDenied(
            f"cannot acquire the volume: it is not shared with node {node} for writing",
            where=where,
            todo="Attach it to that node as a shared, writable volume",
        )
    # Even a request of the current owner starts an epoch, which invalidates the delayed requests of other nodes.
    entry = replace(with_opened(entry, node), holder=NodeHolder(node), hosts=(host,))
    return _with_new_epoch(entry, next_epoch)


def is_owner(entry: EntryRecord, node: str, host: str) -> bool:
    """Return whether a machine owns the volume. Its node name is not enough, because two machines may share one."""
    return entry.holder == NodeHolder(node) and entry.hosts == (host,)


def _with_attachments(entry: EntryRecord, shared: dict[str, SharedAttachment], next_epoch: int) -> EntryRecord:
    """Replace all attachments. An owner whose node is not among the new ones loses its ownership."""
    if get_node_name(entry.holder) not in shared:
        entry = replace(entry, holder=None, hosts=())
    return _with_new_epoch(replace(entry, shared=shared), next_epoch)


def _with_new_epoch(entry: EntryRecord, next_epoch: int) -> EntryRecord:
    """Start an epoch that has had no writer yet (`generation` is 0).

    `attach_epoch` is the oldest epoch that clients may still present, and 0 means that only the current one counts.
    """
    return replace(entry, epoch=next_epoch, generation=0, attach_epoch=0)
