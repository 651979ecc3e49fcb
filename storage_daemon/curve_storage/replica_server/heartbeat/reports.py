"""Build copyset reports for heartbeats, and translate the MDS's orders into memberships. Performs no I/O.

Each heartbeat of a chunkserver or metaserver reports the replicas whose `signature` has changed. The MDS replies with
*orders*, such as to create a replica or to add a member. A *membership* lists a copyset's voters and learners, and its
*epoch* starts at 1 and rises with each completed change. A replica has *halted* if it has stopped applying entries,
because the next one needs a newer version.
"""

from collections.abc import Collection

from curve_storage.consensus.api import GroupStatus, Membership, Role
from curve_storage.errors import FailedPrecondition
from curve_storage.proto import mds_pb2
from curve_storage.wire.messages import split_group

_PROGRESS_STEP = 5.0
"""The progress of a membership change is reported at most once in this many seconds."""
_SIZE_BITS = 6
"""A replica's size is reported when this many of its leading bits change, which is after a change of 2 to 3%."""
_CHANGES = {
    "none": mds_pb2.CONFIG_CHANGE_NONE,
    "running": mds_pb2.CONFIG_CHANGE_RUNNING,
    "done": mds_pb2.CONFIG_CHANGE_DONE,
    "failed": mds_pb2.CONFIG_CHANGE_FAILED,
}


def report(
    status: GroupStatus,
    unreached: Collection[int] = (),
    halted_ms: int = 0,
    behind: tuple[int, ...] = (),
    size: int | None = None,
) -> mds_pb2.CopysetReport:
    """Build the heartbeat report of one replica.

    Args:
        unreached: The members that some client cannot reach.
        halted_ms: `status.halted_since` as Unix time in milliseconds.
        behind: The voters that have stopped making progress (see `LaggingVoters`).
        size: The bytes of the replica, if they are to be reported.
    """
    pool, copyset = split_group(status.group)
    return mds_pb2.CopysetReport(
        pool_id=pool,
        copyset_id=copyset,
        leader=status.role is Role.LEADER,
        term=status.term,
        epoch=status.membership.epoch,
        voters=status.membership.voters,
        learners=status.membership.learners,
        applied=status.applied,
        change=_CHANGES.get(status.change, mds_pb2.CONFIG_CHANGE_NONE),
        change_error=status.change_error,
        corrupt=status.corrupt,
        unreached=sorted(unreached),
        halted=status.halted,
        halted_ms=halted_ms,
        behind=behind,
        size=size,
        change_progress=_progress(status),
        outgoing=status.membership.outgoing,
        last_term=status.last_term,
        last_index=status.last_index,
    )


def _progress(status: GroupStatus) -> int:
    """Return a number that changes, at most once per `_PROGRESS_STEP`, while a membership change advances.

    It is the time of the last progress in units of that step. The MDS needs only to see that it changes.
    """
    return max(0, int(status.change_advanced / _PROGRESS_STEP))


def _rounded(size: int) -> int:
    """Round a size down to its `_SIZE_BITS` leading bits."""
    dropped = max(0, size.bit_length() - _SIZE_BITS)
    return size >> dropped << dropped


def damaged(group: int) -> mds_pb2.CopysetReport:
    """Build the report of a replica that is too damaged to be loaded."""
    pool, copyset = split_group(group)
    return mds_pb2.CopysetReport(pool_id=pool, copyset_id=copyset, corrupt=True)


def signature(
    status: GroupStatus, unreached: Collection[int] = (), behind: tuple[int, ...] = (), size: int | None = None
) -> tuple[object, ...]:
    """Return the parts of a replica's status whose change must be reported to the MDS in the next heartbeat.

    The applied index is left out and the size is rounded, because they change with every write. This must be cheap,
    because it may run for every copyset at every heartbeat.

    A replica reports when it loses its leader, so that the preview of a rescue knows where its log ends.
    """
    membership = status.membership
    return (
        status.role is Role.LEADER, status.term, membership.epoch, membership.voters, membership.learners,
        status.change, status.change_error, status.corrupt, unreached, status.halted, behind, _progress(status),
        size and _rounded(size), status.leader == 0,
    )  # fmt: skip


def rescue_signature(status: GroupStatus, lost: frozenset[int]) -> tuple[object, ...]:
    """Return what must be reported in addition to `signature` while a replica may be the survivor of a rescue.

    `lost` has the servers whose disks an administrator has declared lost. If that leaves a copyset without a quorum,
    the MDS *rescues* it: it makes the replica with the most current log, the *survivor*, the only voter. To choose, it
    needs the end of each log, and the `outgoing` voters of a joint configuration.
    """
    has_leader = status.leader != 0 and status.leader not in lost
    if has_leader or lost.isdisjoint(status.membership.members):
        return ()
    return status.last_term, status.last_index, status.membership.outgoing


DAMAGED: tuple[object, ...] = ("damaged",)
"""The value that takes the place of `signature` for a replica that is too damaged to be loaded."""


def initial_membership(order: mds_pb2.CopysetOrder) -> Membership:
    """Return the initial Raft membership of a replica that the MDS has ordered this server to create.

    A server that is not among its voters joins the copyset as a learner.
    """
    voters = tuple(sorted(order.members))
    return Membership(voters=voters, epoch=max(1, order.epoch))


def voters_after(order: mds_pb2.CopysetOrder, membership: Membership) -> tuple[int, ...] | None:
    """Return the voters that an ADD_PEER, REMOVE_PEER or CHANGE_PEER order asks for, or None if nothing changes.

    Raises FailedPrecondition if no voter would remain.
    """
    voters = set(membership.voters)
    desired = set(voters)
    if order.kind == mds_pb2.CopysetOrder.ADD_PEER:
        desired.add(order.target)
    elif order.kind == mds_pb2.CopysetOrder.REMOVE_PEER:
        desired.discard(order.target)
    elif order.kind == mds_pb2.CopysetOrder.CHANGE_PEER:
        desired.discard(order.old)
        desired.add(order.target)
    # A learner is a member that is catching up and has no vote. An unfinished change can leave one behind.
    leftover = order.kind == mds_pb2.CopysetOrder.REMOVE_PEER and order.target in membership.learners
    # Any change removes such learners, so an order to remove one is carried out as a change to the same voters.
    if desired == voters and not leftover:
        return None
    if not desired:
        raise FailedPrecondition(
            "the membership change that the MDS requested would leave no voter",
            where=f"copyset {order.pool_id}/{order.copyset_id}",
        )
    return tuple(sorted(desired))
