"""Choose the phase that a replication reports, and the message that tells the user what to do.

`own` is the state that this site publishes, and `peer` that of the other site, which is None until it has been read.
`site` adds what the user has asked for: the `desired_role`, and whether the change to it `is_forced`.

A *point* is a snapshot of all volumes at one instant. A site's *head* is its newest complete point, and the record's
`last_point` is the newest one that has reached the standby. An *offer* is a point that was uploaded for the other site.

At a standby, the volumes are attached to the replication as if it were a node (`is_held`), so that no node can write to
them. `full_keys` are the user's names for the volumes that a transfer copies in full.

In a planned change of roles, the primary is demoted first: it takes a *final point*, and becomes a standby. The other
site receives that point, and is then promoted. A *forced* promotion does not wait for the final point.
"""

from curve_storage.proto import replications_pb2 as pb
from curve_storage.snapshotclone.replication import offers
from curve_storage.snapshotclone.replication.format import State
from curve_storage.snapshotclone.replication.runner import Runner
from curve_storage.snapshotclone.replication.site import Site
from curve_storage.snapshotclone.replication.volumes import is_in_use
from curve_storage.units import format_size

_Phase = tuple[pb.Phase.ValueType, str]
"""A phase, and the message that explains it to the user."""


def find_phase(runner: Runner, site: Site) -> _Phase:
    """Return the phase to report. The conditions are checked in the order of their importance to the user."""
    own = site.state
    peer = runner.peer
    if site.is_deleting:
        return pb.PHASE_DELETING, ""
    # `problem` is a shortage of space, or an error that has lasted for some time. A recent `runner.error` does not
    # change the phase, and appears only if there is no other message.
    if runner.problem:
        return pb.PHASE_FAILING, runner.problem
    if conflict := _find_conflict(runner, site):
        return conflict
    change = _find_promotion(site, peer) if site.desired_role == "primary" else _find_demotion(site, runner)
    if change:
        return change
    # `damage` names an object of the other site's offer that this site could not read.
    if own.damage:
        return (
            pb.PHASE_FAILING,
            "an object in the backup target is missing or damaged; the other site must upload it again",
        )
    if peer and peer.problem and peer.role != own.role:
        return pb.PHASE_FAILING, f"the other site reports: {peer.problem}"
    if (transfer := runner.transfer) and transfer.full_keys:
        keys = ", ".join(sorted(transfer.full_keys))
        done = format_size(transfer.done_bytes)
        return (
            pb.PHASE_SEEDING,
            f"the next point of all volumes waits for a full copy of {keys}; {done} are transferred",
        )
    # A full copy is an offer of a volume's whole content instead of its changes.
    if own.offer and any(each.is_full for each in own.offer.volumes):
        return pb.PHASE_SEEDING, "waiting for the standby to receive a full copy"
    # An incomplete point lacks some of its snapshots.
    if own.incomplete and not own.head:
        return pb.PHASE_SEEDING, "this site has no complete point, and cannot be promoted until a full copy arrives"
    phase = pb.PHASE_REPLICATING if runner.local.record.last_point else pb.PHASE_SEEDING
    if peer is None:
        return phase, "waiting for another cluster with the same backup target to create a replication of this name"
    # This site was promoted last, or `_find_conflict` would have reported it as superseded.
    if peer.role == own.role == "primary":
        return phase, "nothing is sent until the former primary is demoted with --force"
    if peer.role == own.role:
        return phase, "neither site is primary; promote one of them"
    if own.role == "primary" and not runner.local.record.active:
        return phase, "there are no volumes to replicate"
    return phase, ""


def _find_conflict(runner: Runner, site: Site) -> _Phase | None:
    """Return the phase if both sites may have writes of their own, which only a forced demotion resolves."""
    own = site.state
    peer = runner.peer
    # `is_forced` means that a forced change of role is pending, which is the remedy already.
    if peer is None or site.is_forced:
        return None
    # `term` counts promotions. With equal terms neither primary outranks the other, so both report the conflict.
    is_superseded = peer.role == "primary" and peer.term >= own.term
    if is_superseded and own.role == site.desired_role == "primary":
        return pb.PHASE_SUPERSEDED, (
            "the other site is primary too, so nothing is replicated. Stop the applications at the site whose writes "
            "you give up, and demote it with --force"
        )
    # This standby is about to be overwritten if the other site is the rightful primary, or offers a newer point.
    should_follow_peer = own.role == "standby" and (is_superseded or offers.find_incoming(own, peer) is not None)
    has_writes_that_peer_may_lack = offers.find_unsafe_point(site, peer) is not None
    if should_follow_peer and has_writes_that_peer_may_lack:
        return pb.PHASE_FAILING, (
            "the volumes may have writes that the other site lacks. To keep those in snapshots and follow the other "
            "site, demote this one with --force"
        )
    return None


def _find_promotion(site: Site, peer: State | None) -> _Phase | None:
    """Return the phase of a site that should be the primary, or None if its promotion is over."""
    own = site.state
    if own.role == "primary":
        # The last step is to detach the volumes from the replication, which holds them at a standby.
        return (pb.PHASE_PROMOTING, "") if site.is_held else None
    if site.is_forced:
        return pb.PHASE_PROMOTING, ""
    if own.head is None:
        return pb.PHASE_PROMOTING, "there is no complete point to continue from yet"
    is_demoted = peer and peer.role == "standby"
    remedy = "It is a standby already. If it sends nothing" if is_demoted else "Demote it or, if it is lost"
    return pb.PHASE_PROMOTING, f"waiting for the final point of the other site. {remedy}, promote with --force"


def _find_demotion(site: Site, runner: Runner) -> _Phase | None:
    """Return the phase of a site that should be a standby, or None if its demotion is over."""
    own = site.state
    local = runner.local
    if site.is_forced:
        return pb.PHASE_DEMOTING, ""
    if own.role == "primary":
        for uid, member in local.record.active.items():
            # The MDS cannot take a snapshot of this volume, so the final point cannot be taken.
            if refusal := runner.absences.refusals.get(uid):
                return pb.PHASE_DEMOTING, (
                    f"waiting for {member.key}, because {refusal}. The other volumes can still be used. To move "
                    "without it, remove it from the replication"
                )
        active = {each.volume_id for each in local.record.active.values()}
        used = ", ".join(each.path for each in local.volumes.values() if each.id in active and is_in_use(each))
        return pb.PHASE_DEMOTING, f"waiting until no node uses {used}. Stop the applications" if used else ""
    # This site is a standby already. If it has taken its head itself (`author`), that is the final point of its
    # demotion, which is not over until the other site has the point.
    if own.head and own.head.author == own.id:
        last = local.record.last_point
        is_delivered = last is not None and last.id == own.head
        # A forced demotion preserves the point in snapshots at this site, instead of delivering it.
        if not is_delivered and own.head not in own.preserved:
            return pb.PHASE_DEMOTING, "waiting for the other site to receive the final point"
    return None
