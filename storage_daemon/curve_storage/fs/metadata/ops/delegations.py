"""Grant and end delegations. Only the holder of a file's delegation may delay its writes or grant its locks.

The inode names that mount in `delegated_to`. Any request of another mount that would return the inode is blocked. Its
sender *recalls* the delegation, and repeats the request when the holder has sent its writes and locks, and has
returned it. A listing is not blocked, and its reader does not use the attributes of such entries.

Delegations exist next to two kinds of *leases*. A *read lease* lets mounts cache an inode. A *write lease* lets one
mount change inodes locally, and send the changes later as a *journal*. A delegation blocks a request with the same
`LeaseConflictError` as a lease does, but with the lease ID 0. A mount is *in contact* if its session has not ended and
has been seen within the last LEASE_TTL seconds.

A grant changes the inode. Like any change, it therefore ends the read leases on the file, and returns only when other
kernels have dropped its attributes. The leader refuses it while another mount has the file open.

Unlike under a write lease, the holder sends its commands as usual, and others can rename or remove the file. The
command that creates a file can also delegate it, and the one that commits its last writes can also return it, so that a
small file costs no further command.

A delegation is *revoked* if its holder has been out of contact for LEASE_TTL, or has not answered a recall for
MAX_RECALL_SECONDS. The inode then names that mount in `revoked_from`, until another one changes the content. Up to that
moment, the writes that it has delayed are still committed. Afterwards they are refused, because they could overwrite
newer data, and the mount reports the loss to its applications. Appends overwrite nothing, and are always committed.

Only a mount that is out of contact can lose writes in this way. While it is in contact, a revocation merely lets others
read the file. Their changes and locks go on recalling the delegation, until the mount has returned it.
"""

import errno

from curve_storage.fs.metadata import sessions
from curve_storage.fs.metadata.partition import LeaseConflictError, Partition, fail
from curve_storage.fs.metadata.state import InodeLease
from curve_storage.fs.protocol.model import Inode
from curve_storage.fs.protocol.requests.base import InodeReply, Reply
from curve_storage.fs.protocol.requests.delegations import (
    AcquireDelegation,
    DelegationReply,
    RecallDelegation,
    ReturnDelegation,
    RevokeDelegation,
)
from curve_storage.fs.protocol.requests.leases import LEASE_TTL


def check_reply(reply: Reply, session_id: int) -> None:
    """Raise LeaseConflictError if the reply to a mount has an inode that is delegated to another mount."""
    if isinstance(reply, InodeReply):
        check_inode(reply.inode, session_id)


def check_inode(inode: Inode | None, session_id: int) -> None:
    """Raise LeaseConflictError if an inode is delegated to a mount other than `session_id`."""
    if inode is not None and inode.is_delegated_elsewhere(session_id):
        raise LeaseConflictError(0, InodeLease(inode.delegated_to, inode.quota_dir), inode.ino, delegated=True)


def check_former_holder(partition: Partition, ino: int, session_id: int) -> None:
    """Raise LeaseConflictError if another mount is in contact, and may have writes under a revoked delegation."""
    inode = partition.peek(ino)
    if inode is not None and inode.revoked_from != session_id and _awaits_former_holder(partition, inode):
        raise LeaseConflictError(0, InodeLease(inode.revoked_from, inode.quota_dir), ino, delegated=True)


def _awaits_former_holder(partition: Partition, inode: Inode) -> bool:
    """Return whether changes of a file must wait for the writes of the mount from which its delegation was revoked."""
    # Another mount may have got the delegation while the former holder was out of contact. The new holder must not wait
    # for the former one's writes: the new delegation blocks those, so each mount would wait for the other.
    return inode.revoked_from != 0 and not inode.delegated_to and _is_in_contact(partition, inode.revoked_from)


def _is_in_contact(partition: Partition, session_id: int) -> bool:
    session = sessions.load(partition, session_id)
    return not session.ended and partition.state.clock - session.last_seen <= LEASE_TTL * 1000


def acquire(partition: Partition, request: AcquireDelegation) -> InodeReply:
    """Delegate a file unless it is delegated already. If another mount has it, `check_reply` blocks the command."""
    inode = partition.inode(request.ino)
    if not inode.is_file:
        fail(errno.EINVAL)
    # Refuse a mount whose delayed writes are outdated, because a new delegation would let it commit them.
    if request.has_delayed_writes and not inode.accepts_delayed_writes(request.session):
        return InodeReply()
    if not inode.delegated_to:
        # This clears `revoked_from` if it names the same mount.
        inode.end_delegation(request.session)
        inode.delegated_to = request.session
        partition.mark_changed(inode)
    return InodeReply(inode=inode)


def return_delegation(partition: Partition, request: ReturnDelegation) -> InodeReply:
    """End a file's delegation if the mount that sent the request holds it, or if it was revoked from that mount."""
    inode = partition.inode(request.ino)
    if inode.accepts_delayed_writes(request.session):
        inode.end_delegation(request.session)
        partition.mark_changed(inode)
    return InodeReply(inode=inode)


def describe(partition: Partition, request: RecallDelegation) -> DelegationReply:
    """Return whether a mount has yet to return a file's delegation, and whether that can be revoked."""
    inode = partition.peek(request.ino)
    # If the inode is under a write lease, the sender must recall the lease first. Report the delegation as returned, so
    # that the sender repeats its original request and runs into the lease.
    if inode is None or inode.lease in partition.state.leases:
        return DelegationReply()
    if inode.delegated_to == request.holder:
        return DelegationReply(still_held=True, is_abandoned=not _is_in_contact(partition, request.holder))
    return DelegationReply(still_held=inode.revoked_from == request.holder and _awaits_former_holder(partition, inode))


def revoke(partition: Partition, request: RevokeDelegation) -> Reply:
    """End a delegation without its holder's consent, if that is allowed."""
    state = describe(partition, RecallDelegation(request.ino, request.holder))
    # `partition.inode` would clear the ID of an expired write lease in the inode. `peek` keeps it, so that the journal
    # of that lease can still be applied if it arrives late.
    inode = partition.peek(request.ino)
    if state.still_held and (state.is_abandoned or request.force) and inode is not None and inode.delegated_to:
        mark_revoked(inode)
        partition.mark_changed(inode)
    return Reply()


def mark_revoked(inode: Inode) -> None:
    """End the delegation in an inode, although its holder may still have delayed writes."""
    inode.revoked_from = inode.delegated_to
    inode.delegated_to = 0
