"""The rules with which a replication keeps nodes away from its standby volumes.

A standby volume is attached to a `ReplicationHolder`. Only a request that names that holder can take the volume over,
release it, roll it back or take a snapshot of it, because it may contain only part of a *point*, which is a
snapshot of all volumes of the replication at one instant.
"""

from curve_storage.errors import FailedPrecondition
from curve_storage.model.holder import Holder, ReplicationHolder
from curve_storage.untrusted import shell_word

POINT_LABEL = "snapshotclone.point"
"""The label of the snapshots that make up a point."""


def check_point_not_needed(holder: Holder | None, where: str) -> None:
    """Refuse to delete a replication's snapshot while its volume is a standby copy, because a failover needs it.

    Raise FailedPrecondition if the volume's holder is a replication.
    """
    if isinstance(holder, ReplicationHolder):
        raise FailedPrecondition(
            f"cannot delete the snapshot: replication {holder.name} needs it to fail over to this site",
            where=where,
            todo="The replication deletes its old points itself. To delete all of them, delete the replication",
        )


def check_not_held(holder: Holder | None, operation: str, where: str) -> None:
    """Refuse an operation on a standby volume. Raise FailedPrecondition if the volume's holder is a replication."""
    if isinstance(holder, ReplicationHolder):
        name = holder.name
        raise FailedPrecondition(
            f"cannot {operation} the volume: it is a standby copy that replication {name} writes to",
            where=where,
            todo=f"To fail over to this site, run `curve replication promote {shell_word(name)}`, on Kubernetes as "
            "`kubectl curve "
            f"replication promote {shell_word(name)}`. To test the data, clone one of the volume's snapshots",
        )
