"""Choose the next action of one site of a replication. This module performs no I/O and reads no clock.

A *point* is a snapshot of all volumes at one instant, and newer points sort last. The two sites communicate only by
publishing a `State` in the backup target, the *store*. The other site is the *peer*. One round goes like this:

    primary   TakePoint      It has point 4, which both sites have, and takes point 5.
    primary   Send           It uploads the changes from 4 (the *base*) to 5.
    primary   Publish        Its state announces the upload as an *offer*.
    standby   Receive        It applies the changes, and snapshots its volumes as point 5.
    standby   Publish        Its state lists 5 in `points`, which acknowledges the offer.
    both      DeletePoints   Point 4 is no longer needed.

The peer's state may be of any age, and an action may be interrupted anywhere. Three rules make that safe:

1. A site deletes a point only when both sites have had a later one, so they always have a point in common. The only
   exception is a primary whose applications need the space, whose volumes have all been deleted, or that cannot upload
   the point.
2. A demotion ends with a point, so a standby's newest point has all that applications have written there.
3. A standby accepts an offer only if the writes of its newest point also exist elsewhere.

`role_changes` applies the second rule, and `offers` the third.

`site.state` is what this site would publish now, and `site.published` what it has published. `site.busy_points` are
still needed, for example by a running backup. `site.unsendable_points` cannot be uploaded, for example because one of
their volumes is unavailable. After a *rescue*, a volume continues from a minority of its replicas, and may lack writes.
"""

from msgspec.structs import replace

from curve_storage.model.standby_content import PointId
from curve_storage.snapshotclone.replication.actions import (
    Action,
    DeletePoints,
    Publish,
    Receive,
    Remove,
    Send,
    TakePoint,
)
from curve_storage.snapshotclone.replication.format import Offer, State
from curve_storage.snapshotclone.replication.offers import (
    can_apply,
    find_acceptable,
    find_common,
    find_incoming,
    find_outgoing,
    next_number,
)
from curve_storage.snapshotclone.replication.role_changes import decide_role_change
from curve_storage.snapshotclone.replication.site import Site


def decide(site: Site, peer: State | None) -> Action | None:
    """Return a site's next action, or None if it must wait. `peer` is the other site's state, if that is known.

    Actions that need no store come first, so that its outage delays neither a failover nor the freeing of space.
    """
    if site.is_deleting:
        return Remove()
    own = site.state
    if change := decide_role_change(site, peer):
        return change
    if unneeded := _find_unneeded(site, peer):
        return DeletePoints(unneeded)
    # This is the upload that the standby needs next, whether or not it has been made already.
    send = find_outgoing(own, peer)
    # After a rescue, an upload may be the only copy of its writes, so it stays even if this site has lost the point.
    # At other times, deleting the point must withdraw the offer, because the standby may have no room for it.
    if site.is_rescued and own.offer and peer and can_apply(peer, own.offer):
        send = Send(own.offer.point, own.offer.base)
    # An offer is announced only while it is exactly what the peer needs. Otherwise it is withdrawn.
    is_sent = _is_uploaded(send, own.offer)
    state = own if is_sent else replace(own, offer=None)
    # Publishing precedes the transfers, because the other site learns only from it of an offer or an acknowledgement.
    if state != site.published:
        return Publish(state)
    if offer := find_acceptable(site, peer):
        return Receive(offer)
    if send:
        if is_sent:
            return None
        # Give up a point that cannot be uploaded. The next one has the same writes, except those to a volume that is
        # unavailable or has left the replication.
        return DeletePoints((send.point,)) if send.point in site.unsendable_points - site.busy_points else send
    # Nothing is left to send, so at most one point is ever on its way, and an outage builds no backlog.
    has_standby = own.role == "primary" and peer is not None and peer.role == "standby"
    if has_standby and site.is_due and _keeps_points(site):
        return TakePoint(next_number(site, peer))
    return None


def _is_uploaded(needed: Send | None, uploaded: Offer | None) -> bool:
    """Return whether the last upload is what the peer needs, and the peer has not reported damage in it."""
    return uploaded is not None and needed == Send(uploaded.point, uploaded.base, damage=None)


def _find_unneeded(site: Site, peer: State | None) -> tuple[PointId, ...]:
    """Return the points to delete, which are normally those before the newest common one (rule 1).

    `busy_points` are spared. A standby also keeps the points that the primary still has, because one of them may be the
    last that was consistent across all volumes (see `absence`).
    """
    own = site.state
    common = find_common(site.state, peer)
    points = sorted(own.points)
    # This is the exception to rule 1.
    if own.role == "primary" and not _keeps_points(site):
        return tuple(points)
    if own.role == "standby" and not find_incoming(own, peer):
        # Keep the two newest points until the next one arrives. A failover test (a drill) may be about to clone the
        # point that was the newest a moment ago.
        points = points[:-2]
    spared = site.busy_points.union(peer.points if peer and peer.role == "primary" else ())
    return tuple(each for each in points if common and each < common and each not in spared)


def _keeps_points(primary: Site) -> bool:
    """Return False if the exception to rule 1 applies, in which a primary deletes all its points and takes none.

    The sites then have no point in common, so the next offer is a full copy.
    """
    return not (primary.is_empty or primary.is_short_of_space)
