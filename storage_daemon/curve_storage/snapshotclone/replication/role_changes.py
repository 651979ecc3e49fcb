"""Decide the next step of a promotion or demotion. This module performs no I/O.

A *point* is a snapshot of all volumes at one instant. A site's *head* is its newest complete point, and its
*incomplete* point is a newer one that lacks snapshots. The *peer* is the other site. There are three procedures:

- In a planned move, the primary waits for its applications to stop, takes a *final point* and becomes a standby. The
  peer receives that point and is promoted, so nothing is lost.
- A *forced* promotion is a failover. It continues from the head without waiting for the peer.
- A *forced* demotion does not wait for the applications. A point whose writes the peer may lack is *unsafe*. The
  demotion *preserves* it in snapshots that only a user deletes, after which the volumes may be overwritten.

An *offer* is a point that the peer has uploaded. `EndForce` clears a forced request that is finished or impossible.

`site.state` is this site's `State`, and `peer` is the one that the other site has published in the backup target, if
any. A *rescue* lets a copyset continue from a minority of its replicas, which may lack acknowledged writes. A standby
whose copy of a point may have lost writes in that way has `needs_full_copy` set.
"""

from curve_storage.model.standby_content import PointId
from curve_storage.snapshotclone.replication.actions import (
    Action,
    Demote,
    EndForce,
    Preserve,
    Promote,
    Receive,
    Release,
)
from curve_storage.snapshotclone.replication.format import State
from curve_storage.snapshotclone.replication.offers import (
    find_acceptable,
    find_unsafe_point,
    is_newer,
    next_number,
)
from curve_storage.snapshotclone.replication.site import Site


def decide_role_change(site: Site, peer: State | None) -> Action | None:
    """Return the site's next step towards its desired role, or None if there is none or it must wait."""
    if site.state.role == "primary":
        return _change_primary(site, peer)
    # From here on, the site is a standby. An interrupted demotion has taken the volumes from their nodes, but has not
    # taken its final point. `Demote` takes one even at a standby.
    if site.is_demotion_interrupted or _needs_higher_number(site, peer):
        return Demote(next_number(site, peer))
    if site.desired_role == "standby":
        return _finish_forced_demotion(site, peer) if site.is_forced else None
    return _promote_by_force(site, peer) if site.is_forced else _promote_without_loss(site, peer)


def _change_primary(site: Site, peer: State | None) -> Action | None:
    """Return a primary's next step towards its desired role, or None."""
    # A final point needs every volume. Without it neither site could run the applications, so they keep the volumes.
    is_ready = not site.is_in_use and not site.has_unavailable_volume
    if site.desired_role == "standby" and (site.is_forced or is_ready):
        return Demote(next_number(site, peer))
    # After a promotion, or a demotion that was called off, the replication still holds the volumes in place of a node,
    # so that no node can write to them. `Release` lets nodes attach them again.
    if site.is_held:
        return Release()
    return EndForce() if site.is_forced else None


def _finish_forced_demotion(site: Site, peer: State | None) -> Action:
    unsafe = find_unsafe_point(site, peer)
    return Preserve(unsafe) if unsafe else EndForce()


def _promote_by_force(site: Site, peer: State | None) -> Action:
    head = site.state.head
    # To lose fewer writes, try once to receive the point that the peer has already uploaded.
    if site.may_try_last_offer and (offer := find_acceptable(site, peer)):
        # A full copy can take hours, which is worth waiting for only if there is nothing else.
        is_full_copy = any(each.is_full for each in offer.volumes)
        if head is None or not is_full_copy:
            return Receive(offer)
    # Without any point there is nothing to promote, so the request is dropped.
    return _promote(site, peer, head) if head else EndForce()


def _promote_without_loss(site: Site, peer: State | None) -> Action | None:
    head = site.state.head
    # After a rescue, the head may lack writes. The other site then sends its final point again.
    if site.state.needs_full_copy:
        return None
    return _promote(site, peer, head) if head and peer and _is_final(head, peer) else None


def _is_final(point: PointId, peer: State) -> bool:
    """Return whether a point contains every write that applications have made at the other site.

    That is so if the other site has been demoted, and this is the last point that it took. Its `last_number` reveals a
    later point even if all snapshots of that have been lost.
    """
    is_newest = point == (peer.incomplete or peer.head) and point.number >= peer.last_number
    return peer.role == "standby" and point.author == peer.id and is_newest


def _promote(site: Site, peer: State | None, head: PointId) -> Action:
    """Return the promotion from `head`, after preserving what is left of a newer point."""
    # `has_lost_volume` means that the incomplete point has lost some of its snapshots. The rest have newer data than
    # the head. They are preserved even if the other site has that point, because that site may never return.
    own = site.state
    if site.has_lost_volume and own.incomplete and own.incomplete not in own.preserved:
        return Preserve(own.incomplete)
    # The term counts the promotions at both sites.
    return Promote(head, max(own.term, peer.term if peer else 0) + 1)


def _needs_higher_number(site: Site, peer: State | None) -> bool:
    """Return whether this standby must take its final point again, so that the other site accepts it.

    For example, both sites were primary and were demoted at once, the peer by force. The peer has preserved its head,
    number 9, and should now receive this site's head, number 7. But it accepts only numbers above 9. Another demotion
    takes point 10, which has the same content as point 7. The same applies if the peer has received the final point,
    but may have lost writes of it in a rescue.
    """
    head = site.state.head
    if head is None or peer is None:
        return False
    peer_has_given_up_its_head = peer.role == "standby" and peer.head in peer.preserved
    peer_lacks_head = find_unsafe_point(site, peer) == head
    peer_refuses_number = not is_newer(head, peer)
    is_refused = peer_has_given_up_its_head and peer_lacks_head and peer_refuses_number
    is_damaged = peer.needs_full_copy and peer.head == head and head.author == site.state.id
    # The new point is a snapshot of the volumes, so it can replace the head only if the volumes are unchanged since.
    return (is_refused or is_damaged) and site.is_at_head
