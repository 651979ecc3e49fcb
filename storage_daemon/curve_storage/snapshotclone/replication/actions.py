"""The actions that one site of a replication can take. `decide` chooses one, and `runner` performs it.

A recovery point is a snapshot of all volumes at one instant. The sites exchange points and their states through the
backup target, which is called the store. The *primary* site runs the applications, and takes and uploads points. An
uploaded point is an *offer*, which the *standby* site receives. Normally the roles change when the primary is demoted
and the standby is then promoted. A *forced* change does not wait for the other site, and may give up writes.
"""

from dataclasses import dataclass

from curve_storage.model.standby_content import PointId
from curve_storage.snapshotclone.replication.format import Damage, Offer, State


@dataclass(frozen=True)
class TakePoint:
    """Take a new recovery point, whose `PointId` gets this `number`.

    If nothing has been written since the last point, the primary instead *confirms* that this point is still current.
    """

    number: int


@dataclass(frozen=True)
class Send:
    """The action that uploads the changes from recovery point `base` to `point`, and offers them to the other site.

    `damage` is the standby's request to upload one object of that offer again.
    """

    point: PointId
    base: PointId | None
    damage: Damage | None = None


@dataclass(frozen=True)
class Publish:
    """Write the site's `State`, which is what it tells the other site, to the store."""

    state: State


@dataclass(frozen=True)
class Receive:
    """Revert the standby's volumes to the last common point, apply the offered changes, and take a snapshot."""

    offer: Offer


@dataclass(frozen=True)
class DeletePoints:
    """Delete this site's volume snapshots for the listed recovery points."""

    points: tuple[PointId, ...]


@dataclass(frozen=True)
class Demote:
    """Detach the volumes from their nodes, take a final recovery point with this `number`, and become a standby."""

    number: int


@dataclass(frozen=True)
class Preserve:
    """The action that keeps a recovery point that the other site may lack, in snapshots that only a user deletes."""

    point: PointId


@dataclass(frozen=True)
class EndForce:
    """The action that clears the request for a forced promotion or demotion, because it is finished or impossible."""


@dataclass(frozen=True)
class Promote:
    """The action that reverts the volumes to the recovery point `point`, and makes this site the primary.

    `term` counts promotions, so that two primaries can tell which of them was promoted last.
    """

    point: PointId
    term: int


@dataclass(frozen=True)
class Release:
    """Let nodes attach the volumes. At a standby, the replication itself has them attached, in place of a node."""


@dataclass(frozen=True)
class Remove:
    """End the replication at this site."""


Action = TakePoint | Send | Publish | Receive | DeletePoints | Demote | Preserve | EndForce | Promote | Release | Remove
