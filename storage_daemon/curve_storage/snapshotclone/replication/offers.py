"""Compare the states of the two sites of a replication: which point is to be sent, and whether it may be received.

A *point* is a snapshot of all volumes at one instant. Points sort by their *number*, which rises with each new one, and
their *author* is the `id` of the site that took them. An *offer* is an upload of the changes from a *base* point to a
newer one. A base of None means a full copy. `own` is this site's state, and `peer` the other site's if it is known:

    points          The site's complete points. Listing a point here acknowledges its offer.
    head            The newest of `points`.
    incomplete      A point that is newer than the head, but lacks some or all of its snapshots.
    deleted_points  Points that the site once had, and whose writes its volumes include.
    preserved       Points whose content the site has kept in snapshots that only a user deletes.
    offer           What the site has uploaded for the other one.
    damage          The site's request to upload a damaged object of the other one's offer again.
    confirmation    What a primary with idle volumes sends instead of a new point: the statement that its volumes still
                    equalled a point at a later time. The standby acknowledges it by repeating it.
    needs_full_copy The standby's copy may have lost writes, so no changes can be applied to it.

This module performs no I/O.
"""

from curve_storage.model.standby_content import PointId
from curve_storage.snapshotclone.replication.actions import (
    Send,
)
from curve_storage.snapshotclone.replication.format import Confirmation, Damage, Offer, Role, State
from curve_storage.snapshotclone.replication.site import Site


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
    base = None if peer.needs_full_copy else find_common(own, peer)
    offer = own.offer
    if offer and offer.base == base and offer.point in own.points and is_newer(offer.point, peer):
        return Send(offer.point, base, _find_open_damage(peer, offer))
    # The role of this site does not matter, because a demoted one must still send its final point.
    # A point that this site has merely received is never sent back.
    if own.head and own.head.author == own.id and is_newer(own.head, peer):
        return Send(own.head, base)
    return None


def find_incoming(own: State, peer: State | None) -> Offer | None:
    """Return the recovery point that the other site has uploaded, if this site is a standby and has only older ones."""
    offer = peer.offer if peer and own.role == "standby" else None
    return offer if offer and is_newer(offer.point, own) else None


def find_acceptable(site: Site, peer: State | None) -> Offer | None:
    """Return the other site's upload if this standby can apply it without losing its own writes, or else None."""
    offer = peer.offer if peer else None
    return offer if offer and can_apply(site.state, offer) and not find_unsafe_point(site, peer) else None


def can_apply(state: State, offer: Offer) -> bool:
    """Return whether a site is a standby that has only older points, has the offer's base, and awaits no repair."""
    usable_bases = () if state.needs_full_copy else state.points
    is_needed = state.role == "standby" and is_newer(offer.point, state)
    return is_needed and offer.base in (None, *usable_bases) and not _find_open_damage(state, offer)


def find_unsafe_point(site: Site, peer: State | None) -> PointId | None:
    """Return this standby's incomplete point or head if it may have writes that exist nowhere else, or None.

    The standby must not let such a point be overwritten. For example, its head is point 9, and the primary was restored
    from a backup that ends at point 7. The primary does not list point 9, so the standby refuses its offers.
    """
    safe: set[PointId | None] = set(site.state.preserved)
    if peer:
        safe.update(peer.points, peer.deleted_points)
    # Applying an offer keeps the writes of its base and of its point, even if the other site has lost those since.
    if offer := find_incoming(site.state, peer):
        safe.update((offer.base, offer.point))
    return next((each for each in (site.state.incomplete, site.state.head) if each and each not in safe), None)


def find_confirmation(role: Role, head: PointId | None, peer: State | None) -> Confirmation | None:
    """Return the other site's confirmation if it is for the point `head`, and that site's role differs from `role`.

    A standby thus gets the primary's confirmation, and a primary gets the standby's acknowledgement of it.
    """
    if peer is None or peer.role == role or peer.confirmation is None:
        return None
    return peer.confirmation if peer.confirmation.point == head else None


def _find_open_damage(standby: State, offer: Offer) -> Damage | None:
    """Return the standby's report of a damaged object in this offer, unless the sender has answered it."""
    damage = standby.damage
    return damage if damage and damage.offer == offer.id and damage.id != offer.repaired else None


def is_newer(point: PointId, state: State) -> bool:
    """Return whether a point has a higher number than all complete points of the site with this state."""
    return all(point.number > each.number for each in state.points)


def next_number(site: Site, peer: State | None) -> int:
    """Return a number for a new point that is higher than those of the points of both sites."""
    # `last_number` is the highest number that this site has used.
    # After this site is restored to an earlier state, the highest number may survive only in `peer.incomplete`.
    known = (*site.state.points, *((*peer.points, peer.incomplete) if peer else ()))
    return max([site.state.last_number, *(each.number for each in known if each)]) + 1


def has_gone_backwards(earlier: State | None, later: State | None) -> bool:
    """Return whether a site's newest recovery point has become older between two readings of its state.

    The store has then probably returned an outdated state, and the caller waits for a while before it acts on it.
    """
    if not (earlier and later and earlier.head and later.head):
        return False
    # A head that loses one of its snapshots becomes `incomplete`, and an older point becomes the head. The state is
    # current nevertheless.
    newest = later.incomplete or later.head
    # Compare only the numbers, because the rest of an ID says nothing about the point's age.
    return earlier.id == later.id and newest.number < earlier.head.number
