"""The decisions of the replication protocol. This module performs no I/O and reads no clock.

A *point* is a recovery point: a snapshot of all volumes of the replication at one instant. The *primary* site takes
points, and uploads the changes between two of them as an *offer*. The older of the two is the offer's *base*, which is
None for a full copy. The *standby* applies the offer. Its volumes are *held*: they are attached to the replication, so
that no node can write to them.

A point's ID consists of a *number*, its *author* (the `id` of the site that took it) and a random part. IDs sort in
that order. The number is higher than those of all complete points that the author knew of, so newer points sort last.

The sites communicate only by publishing a `State` in the backup store. The *peer* is the other site. A state has:

    points          The site's complete points. Listing a point here acknowledges its offer.
    head            The newest of `points`.
    incomplete      A point that is newer than the head but lacks snapshots. Either a volume was lost, or the service
                    stopped between receiving the point and taking them.
    deleted_points  Points that the site once had, and from which its data continues.
    preserved       Points whose content the site has kept in snapshots that only a user deletes.
    last_number     The highest number that the site has given to a point.

In a planned move, the primary is demoted and takes a *final point*. It sends that although it is now a standby too. The
peer receives it and is promoted. A *forced* promotion does not wait for a final point. A *forced* demotion does not
wait for the applications to stop. It preserves the writes that the peer lacks, so that they may be overwritten.

The peer's state may be of any age, and an action may be interrupted anywhere. Three rules make that safe:

1. A site deletes a point only when both sites have had a later one, so they always have a point in common. The only
   exception is a primary whose applications need the space, or whose volumes have all been deleted.
2. A demotion ends with a point, so all that applications have written at a standby is in its head.
3. A standby accepts an offer only if its head and its incomplete point are *safe*. A point is safe if the standby has
   preserved it, or if the peer lists it in `points` or `deleted_points`. A peer that was restored to an earlier time
   does not list the point, and therefore overwrites nothing.
"""

from __future__ import annotations

from dataclasses import dataclass

from msgspec.structs import replace

from curve_storage.model.standby_content import PointId
from curve_storage.snapshotclone.replication.format import Damage, Offer, Role, State


@dataclass(frozen=True, kw_only=True)
class Site:
    """The state of a replication at this site, from which its next action is decided.

    A point is a recovery point: a snapshot of all volumes at one instant. The head is the newest point, and the offer
    is the point that the site has uploaded for the other site.

    Attributes:
        state: Its present state, with the offer that it has uploaded last.
        published: The state that it has recently written to the store.
        is_forced: A forced promotion or demotion is pending.
        busy_points: The points that full copies or backups are reading.
        is_held: A volume is attached to the replication.
        is_in_use: A node or a client has a volume.
        is_at_head: Its volumes are held, and equal its head.
        is_demotion_interrupted: A demotion has held its volumes and recorded at the MDS that they equal a new point,
            but has not taken the snapshots. Repeating `Demote` takes them.
        has_lost_volume: A point has become incomplete by losing some of its snapshots, so the head has moved back to an
            older point. A promotion reverts to the head, and must first preserve what is left of the newer point.
        is_empty: It has no volumes.
        is_due: The interval has passed.
        is_short_of_space: Its points take space that applications need.
        may_finish: A forced promotion has not tried to receive the last offer yet.
    """

    state: State
    desired_role: Role
    published: State | None = None
    is_forced: bool = False
    is_deleting: bool = False
    busy_points: frozenset[PointId] = frozenset()
    is_held: bool = False
    is_in_use: bool = False
    is_at_head: bool = False
    is_demotion_interrupted: bool = False
    has_lost_volume: bool = False
    is_empty: bool = False
    is_due: bool = False
    is_short_of_space: bool = False
    may_finish: bool = False


@dataclass(frozen=True)
class TakePoint:
    """The action that takes a new recovery point, which is a snapshot of all volumes of the replication."""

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
    """Write the site's state to the store."""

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
    """The action that detaches the volumes from their nodes, takes a final recovery point, and becomes a standby."""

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
    """The action that detaches the volumes from the replication, so that nodes can attach them."""


@dataclass(frozen=True)
class Remove:
    """End the replication at this site."""


Action = TakePoint | Send | Publish | Receive | DeletePoints | Demote | Preserve | EndForce | Promote | Release | Remove


def decide(site: Site, peer: State | None) -> Action | None:
    """Return a site's next action, or None if it must wait. `peer` is the other site's state, if that is known.

    Actions that need no store come first, so that its outage delays neither a failover nor the freeing of space.
    """
    if site.is_deleting:
        return Remove()
    own = site.state
    decide_role_change = _change_primary if own.role == "primary" else _change_standby
    if change := decide_role_change(site, peer):
        return change
    if unneeded := _find_unneeded(site, peer):
        return DeletePoints(unneeded)
    send = find_outgoing(own, peer)
    # `send` is what the other site needs now, and `own.offer` what was last uploaded. If the standby has reported a
    # damaged object in that upload, `send.damage` is set, so the two differ and the object is sent again.
    is_sent = bool(send and own.offer and send == Send(own.offer.point, own.offer.base))
    # An offer is announced only while it is exactly what the other site needs. Otherwise it is withdrawn.
    state = own if is_sent else replace(own, offer=None)
    # Publishing precedes the transfers, because the other site learns only from it of an offer or an acknowledgement.
    if state != site.published:
        return Publish(state)
    if offer := _find_acceptable(site, peer):
        return Receive(offer)
    if send:
        return None if is_sent else send
    # Nothing is left to send, so at most one point is ever on its way, and an outage builds no backlog.
    if own.role == "primary" and peer and peer.role == "standby" and site.is_due and _keeps_points(site):
        return TakePoint(_next_number(site, peer))
    return None


def has_gone_backwards(earlier: State | None, later: State | None) -> bool:
    """Return whether a site's newest recovery point has become older between two readings of its state.

    The store has then probably returned an outdated state, and the caller waits for a while before it acts on it.
    """
    if not (earlier and later and earlier.head and later.head):
        return False
    # Compare only the numbers, because the rest of an ID says nothing about the point's age.
    return earlier.id == later.id and (later.incomplete or later.head).number < earlier.head.number


def find_common(own: State, peer: State | None) -> PointId | None:
    """Return the newest recovery point that both sites hold, or None."""
    return max(set(own.points) & set(peer.points), default=None) if peer else None


def find_outgoing(own: State, peer: State | None) -> Send | None:
    """Return the action that sends the standby site the next recovery point that it needs, or None.

    A point that has been uploaded stays on offer until the standby acknowledges it, or until its changes are no longer
    based on the newest point that both sites hold.
    """
    if peer is None or peer.role != "standby":
        return None
    base = find_common(own, peer)
    offer = own.offer
    if offer and offer.base == base and offer.point in own.points and _is_newer(offer.point, peer):
        return Send(offer.point, base, _find_open_damage(peer, offer))
    # The role of this site does not matter, because a demoted one must still send its final point.
    # A point that this site has merely received is never sent back.
    if own.head and own.head.author == own.id and _is_newer(own.head, peer):
        return Send(own.head, base)
    return None


def find_incoming(own: State, peer: State | None) -> Offer | None:
    """Return the recovery point that the other site has uploaded, if this site is a standby and has only older ones."""
    offer = peer.offer if peer and own.role == "standby" else None
    return offer if offer and _is_newer(offer.point, own) else None


def find_unique(site: Site, peer: State | None) -> PointId | None:
    """Return a recovery point of this standby that may have writes that exist nowhere else, or None.

    That is its incomplete point or, failing that, its head, if the point is not safe by rule 3.
    """
    safe = {None, *site.state.preserved, *((*peer.points, *peer.deleted_points) if peer else ())}
    return next((each for each in (site.state.incomplete, site.state.head) if each not in safe), None)


def _change_primary(site: Site, peer: State | None) -> Action | None:
    """Return a primary's next step towards its desired role, or None."""
    if site.desired_role == "standby" and (site.is_forced or not site.is_in_use):
        return Demote(_next_number(site, peer))
    # After a promotion, or a demotion that was called off, the volumes are still attached to the replication.
    if site.is_held:
        return Release()
    return EndForce() if site.is_forced else None


def _change_standby(site: Site, peer: State | None) -> Action | None:
    """Return a standby's next step towards its desired role, or None."""
    head = site.state.head
    # Both cases need a new final point. `Demote` takes one even at a site that is a standby already.
    if site.is_demotion_interrupted or _needs_higher_number(site, peer):
        return Demote(_next_number(site, peer))
    if site.desired_role == "standby":
        if not site.is_forced:
            return None
        # A forced demotion ends once all writes that only this site has are preserved (rule 3).
        return Preserve(unique) if (unique := find_unique(site, peer)) else EndForce()
    if site.is_forced:
        # A forced promotion tries once to receive the point that is already in the store, to lose fewer writes.
        offer = _find_acceptable(site, peer) if site.may_finish else None
        # A full copy can take hours, which is worth waiting for only if there is nothing else.
        if offer and not (head and any(each.is_full for each in offer.volumes)):
            return Receive(offer)
        # Without any point there is nothing to promote, so the request is dropped.
        return _promote(site, peer, head) if head else EndForce()
    # A promotion without force must lose nothing, so it waits for the other site's final point.
    return _promote(site, peer, head) if head and peer and _is_final(head, peer) else None


def _is_final(point: PointId, peer: State) -> bool:
    """Return whether a point has all that applications have written at the other site.

    That is so if the other site has been demoted, and this is the last point that it took. Its `last_number` reveals a
    later point even if all snapshots of that have been lost.
    """
    is_newest = point == (peer.incomplete or peer.head) and point.number >= peer.last_number
    return peer.role == "standby" and point.author == peer.id and is_newest


def _promote(site: Site, peer: State | None, head: PointId) -> Action:
    """Return the promotion from `head`, after preserving what is left of a newer point."""
    # The other site may never return, so it does not matter whether it has the incomplete point.
    own = site.state
    if site.has_lost_volume and own.incomplete and own.incomplete not in own.preserved:
        return Preserve(own.incomplete)
    return Promote(head, max(own.term, peer.term if peer else 0) + 1)


def _needs_higher_number(site: Site, peer: State | None) -> bool:
    """Return whether this standby must take its final point again, so that the other site accepts it.

    For example, both sites were primary and were demoted at once, the peer by force. The peer has preserved its head,
    number 9, and should now receive this site's head, number 7. But it accepts only numbers above 9. Another demotion
    takes point 10, which has the same content as point 7.
    """
    head = site.state.head
    # The case arises only if the peer is a standby that has given up its head by preserving it.
    if not (head and peer and peer.role == "standby" and peer.head in peer.preserved):
        return False
    # The volumes still equal the head, so the new point will too. The peer lacks the head, and would refuse its number.
    return site.is_at_head and find_unique(site, peer) == head and not _is_newer(head, peer)


def _find_acceptable(site: Site, peer: State | None) -> Offer | None:
    """Return the incoming offer if this standby has its base, awaits no repair of it, and loses no writes by it."""
    own = site.state
    offer = find_incoming(site.state, peer)
    if offer is None or offer.base not in (None, *own.points) or _find_open_damage(own, offer):
        return None
    return None if find_unique(site, peer) else offer


def _find_unneeded(site: Site, peer: State | None) -> tuple[PointId, ...]:
    """Return the points to delete, which are normally those before the newest common one (rule 1)."""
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
    return tuple(each for each in points if common and each < common and each not in site.busy_points)


def _keeps_points(primary: Site) -> bool:
    """Return False if the exception to rule 1 applies, in which a primary deletes all its points and takes none.

    The sites then have no point in common, so the next offer is a full copy.
    """
    return not (primary.is_empty or primary.is_short_of_space)


def _find_open_damage(standby: State, offer: Offer) -> Damage | None:
    """Return the standby's report of a damaged object in this offer, unless the sender has answered it."""
    damage = standby.damage
    return damage if damage and damage.offer == offer.id and damage.id != offer.repaired else None


def _is_newer(point: PointId, state: State) -> bool:
    """Return whether a point has a higher number than all complete points of the site with this state."""
    return all(point.number > each.number for each in state.points)


def _next_number(site: Site, peer: State | None) -> int:
    """Return a number for a new point that is higher than those of the points of both sites."""
    # After this site is restored to an earlier state, the highest number may survive only in `peer.incomplete`.
    known = (*site.state.points, *((*peer.points, peer.incomplete) if peer else ()))
    return max([site.state.last_number, *(each.number for each in known if each)]) + 1
