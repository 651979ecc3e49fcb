"""The attachments with which a replication keeps nodes away from its standby volumes.

A standby volume is attached to a *holder*, whose name takes the place of a node's. Only a request that names the holder
can take the volume over, release it, roll it back or take a snapshot of it, because it may contain half of a point.
"""

from __future__ import annotations

from curve_storage.errors import FailedPrecondition

POINT_LABEL = "snapshotclone.point"
"""The label of the snapshots that make up a point."""
_PREFIX = "replication:"


def make_holder(replication: str, content: str) -> str:
    """Return the pseudo node name (holder) to which a replication attaches a standby volume to keep real nodes away.

    `content` says what data the volume has.
    """
    return f"{_PREFIX}{replication}:{content}"


def is_holder(node: str) -> bool:
    return node.startswith(_PREFIX)


def content_of(node: str) -> str:
    """Return what data a standby volume has, as encoded in the pseudo node name to which a replication attached it.

    Return an empty string for the name of a real node.
    """
    return node.rpartition(":")[2] if is_holder(node) else ""


def check_point_not_needed(node: str, where: str) -> None:
    """Refuse to delete a replication's snapshot while its volume is a standby copy, because a failover needs it.

    Raise FailedPrecondition if `node`, to which the volume is attached, is the pseudo node of a replication.
    """
    if is_holder(node):
        name = node.split(":")[1]
        raise FailedPrecondition(
            f"cannot delete the snapshot: replication {name} needs it to fail over to this site",
            where=where,
            todo="The replication deletes its old points itself. To delete all of them, delete the replication",
        )


def check_not_held(node: str, operation: str, where: str) -> None:
    """Refuse an operation on a standby volume that a replication writes to.

    Raise FailedPrecondition if `node`, to which the volume is attached, is the pseudo node of a replication.
    """
    if is_holder(node):
        name = node.split(":")[1]
        raise FailedPrecondition(
            f"cannot {operation} the volume: it is a standby copy that replication {name} writes to",
            where=where,
            todo=f"To fail over to this site, run `curve replication promote {name}`, on Kubernetes as `kubectl curve "
            f"replication promote {name}`. To test the data, clone one of the volume's snapshots",
        )
