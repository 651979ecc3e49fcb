"""Describe a replication to clients. This module performs no I/O.

The status has a *phase* and a message that tells the user what to do. It is derived from two states: `own`, which this
site publishes, and `peer`, which the other site does. `peer` is None until it has been read. `site` adds what the user
has asked for, such as `desired_role`, and `runner.local` has the volumes and snapshots.

A *point* is a snapshot of all volumes at one instant. A site's *head* is its newest complete point. An *offer* is a
point that has been uploaded for the other site. `decide` explains the protocol.
"""

from __future__ import annotations

from curve_storage.proto import replications_pb2 as pb
from curve_storage.snapshotclone.replication import decide
from curve_storage.snapshotclone.replication.runner import Runner
from curve_storage.snapshotclone.replication.volumes import is_in_use
from curve_storage.snapshotclone.store.format import printable
from curve_storage.units import format_size

_ROLES = {"primary": pb.ROLE_PRIMARY, "standby": pb.ROLE_STANDBY}
_Phase = tuple[pb.Phase.ValueType, str]
"""A phase, and the message that explains it to the user."""


def describe(runner: Runner, *, with_descriptions: bool = True) -> pb.Replication:
    """Return the status of a replication, from what its runner has last observed."""
    local = runner.local
    record = runner.local.record
    peer = runner.peer
    site = runner.describe_site()
    own = site.state
    last = record.last_point
    settings = record.settings
    phase, message = _find_phase(runner, site)
    # A promotion ends by releasing the volumes, which the replication *holds* at a standby so that no node uses them.
    # Until then, the site is still reported as a standby.
    is_releasing = site.is_held and site.desired_role == "primary"
    # The primary decides how often points are taken, so a standby reports the interval of the primary.
    interval_source = peer if peer and (own.role, peer.role) == ("standby", "primary") else own
    status = pb.Replication(
        name=local.name,
        standby=pb.StandbySpec(
            pool=settings.pool, directory=settings.directory, owner=settings.owner, labels=settings.labels
        ),
        role=pb.ROLE_STANDBY if is_releasing else _ROLES[own.role],
        desired_role=_ROLES[site.desired_role],
        phase=phase,
        message=printable(message or str(runner.error or "")),
        force_token=record.settings.force_token,
        interval_seconds=interval_source.interval_seconds,
        age_seconds=runner.age_seconds,
        description=record.description if with_descriptions else "",
        peer_cluster_id=runner.bucket.peer,
        peer_role=_ROLES[peer.role] if peer else pb.ROLE_UNSPECIFIED,
    )
    # `last` is the newest point that has reached the standby. A primary's head may be newer.
    if last:
        point = status.last_point
        point.snapshot = local.snapshot_name(last.id)
        point.taken_ms = last.taken_ms
        point.changed_bytes = last.changed_bytes
        point.uploaded_bytes = last.uploaded_bytes
    snapshots = local.points[last.id].snapshots if last and last.id in local.points else {}
    sn_by_volume = {each.volume_id: each.sn for each in snapshots.values()}
    in_newest_point = local.points[own.head].snapshots if own.head else {}
    # A member is a volume's entry in the replication. The user knows it by `key`, both sites by `uid`, and this
    # cluster by `volume_id`. It is *active* until it `has_left`, which means that it is no longer replicated.
    for member in sorted(record.members, key=lambda each: each.key):
        # A standby omits volumes that are not in its head, such as one whose first copy is incomplete. It lists those
        # that have left as *retained*, until a user deletes them.
        is_listed = not member.has_left and (own.role == "primary" or member.uid in in_newest_point)
        if (volume := local.volumes.get(member.volume_id)) is not None and (is_listed or member.is_retained):
            entries = status.volumes if is_listed else status.retained
            entries.add(
                key=member.key,
                description=member.description if with_descriptions else "",
                volume_id=volume.id,
                path=volume.path,
                size=volume.size,
                pool=volume.pool,
                encrypted=volume.encrypted,
                properties=volume.properties,
                sn=sn_by_volume.get(volume.id, 0),
            )
        # Diverged snapshots keep the writes that a forced change of role has given up.
        for each in local.diverged:
            if each.volume_id == member.volume_id:
                status.diverged.add(
                    key=member.key,
                    volume_id=each.volume_id,
                    path=each.volume_path,
                    sn=each.sn,
                    name=each.name,
                    created_ms=each.created_ms,
                )
    return status


def _find_phase(runner: Runner, site: decide.Site) -> _Phase:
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
    if change := _find_role_change(runner, site):
        return change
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
    return (
        phase,
        "there are no volumes to replicate" if own.role == "primary" and not runner.local.record.active else "",
    )


def _find_conflict(runner: Runner, site: decide.Site) -> _Phase | None:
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
    # A standby should follow a peer that has superseded it or offers a newer point (`find_incoming`). It refuses while
    # it has a point whose writes may exist nowhere else (`find_unique`).
    if own.role == "standby" and (is_superseded or decide.find_incoming(own, peer)) and decide.find_unique(site, peer):
        return pb.PHASE_FAILING, (
            "the volumes may have writes that the other site lacks. To keep those in snapshots and follow the other "
            "site, demote this one with --force"
        )
    return None


def _find_role_change(runner: Runner, site: decide.Site) -> _Phase | None:
    """Return the phase of a promotion or demotion that is in progress, or None."""
    own = site.state
    local = runner.local
    if site.desired_role == "primary":
        if own.role == "primary":
            return (pb.PHASE_PROMOTING, "") if site.is_held else None
        if site.is_forced:
            return pb.PHASE_PROMOTING, ""
        if own.head is None:
            return pb.PHASE_PROMOTING, "there is no complete point to continue from yet"
        is_demoted = runner.peer and runner.peer.role == "standby"
        remedy = "It is a standby already. If it sends nothing" if is_demoted else "Demote it or, if it is lost"
        return pb.PHASE_PROMOTING, f"waiting for the final point of the other site. {remedy}, promote with --force"
    if site.is_forced:
        return pb.PHASE_DEMOTING, ""
    if own.role == "primary":
        active = {each.volume_id for each in local.record.active.values()}
        used = ", ".join(each.path for each in local.volumes.values() if each.id in active and is_in_use(each))
        return pb.PHASE_DEMOTING, used and f"waiting until no node uses {used}. Stop the applications"
    last = local.record.last_point
    # This site is a standby. If it took its head itself (`author`), that is the *final point* of its demotion. The
    # demotion is over once that point is safe: either the other site has received it, which makes it `last`, or a
    # forced demotion has `preserved` it in diverged snapshots.
    if own.head and own.head.author == own.id and own.head not in (*own.preserved, last.id if last else None):
        return pb.PHASE_DEMOTING, "waiting for the other site to receive the final point"
    return None
