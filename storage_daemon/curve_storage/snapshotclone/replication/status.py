"""Describe a replication to clients. This module performs no I/O.

`own` is the state that this site publishes, and `peer` that of the other site, which is None until it has been read.
`local` has this site's volumes and snapshots, and the replication's stored record. A *point* is a snapshot of all
volumes at one instant.
"""

from curve_storage.client.replications import describe_volume_problems
from curve_storage.crypto.keyring import find_shared_key
from curve_storage.proto import replications_pb2 as pb
from curve_storage.snapshotclone.replication.phase import find_phase
from curve_storage.snapshotclone.replication.records import Member
from curve_storage.snapshotclone.replication.runner import Runner
from curve_storage.snapshotclone.replication.volumes import LocalVolumes
from curve_storage.snapshotclone.store.format import printable

_ROLES = {"primary": pb.ROLE_PRIMARY, "standby": pb.ROLE_STANDBY}


def describe(runner: Runner, *, with_descriptions: bool = True) -> pb.Replication:
    """Return the status of a replication, from what its runner has last observed."""
    local = runner.local
    record = runner.local.record
    peer = runner.peer
    site = runner.describe_site()
    own = site.state
    last = record.last_point
    settings = record.settings
    phase, message = find_phase(runner, site)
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
        # A caller passes this token back to force a change of role. It works only once.
        force_token=record.settings.force_token,
        interval_seconds=interval_source.interval_seconds,
        # The age of the newest point that has reached the standby or, without one, of the replication.
        age_seconds=runner.age_seconds,
        description=record.description if with_descriptions else "",
        peer_cluster_id=runner.bucket.peer,
        peer_role=_ROLES[peer.role] if peer else pb.ROLE_UNSPECIFIED,
    )
    # `last` is the newest point that has reached the standby. A primary may have a newer one.
    if last:
        point = status.last_point
        point.snapshot = local.snapshot_name(last.id)
        point.taken_ms = last.taken_ms
        point.changed_bytes = last.changed_bytes
        point.uploaded_bytes = last.uploaded_bytes
    problems = (peer.volume_problems if peer else {}) | own.volume_problems
    # A member is a volume's entry in the record, and its key is the name by which the user knows it.
    for member in sorted(record.members, key=lambda each: each.key):
        problem = printable(problems.get(member.uid, ""))
        _add_volume(status, local, member, problem, with_description=with_descriptions)
        _add_diverged_snapshots(status, local, member)
    status.message = status.message or describe_volume_problems(status) or _describe_unshared_key(runner)
    return status


def _describe_unshared_key(runner: Runner) -> str:
    """Return a message if a rotation at this site waits for the other site, or else an empty string."""
    keyring = runner.local.context.keyring
    if keyring is None or runner.peer is None or not runner.peer.keys:
        return ""
    if (shared := find_shared_key(keyring, [runner.peer.keys])) == keyring.active:
        return ""
    return (
        f"the other site lacks the active key {keyring.active!r}, so replication and backups still use {shared!r}. "
        "Add this site's keyring there with `curve key merge`"
    )


def _add_volume(
    status: pb.Replication, local: LocalVolumes, member: Member, problem: str, *, with_description: bool
) -> None:
    """List a member's volume as replicated or as retained, if it is either."""
    if (volume := local.volumes.get(member.volume_id)) is None:
        return
    if _is_replicated(local, member):
        entries = status.volumes
    elif member.is_retained:
        # It has left the replication at a standby, and is listed until a user deletes it.
        entries = status.retained
    else:
        return
    entries.add(
        key=member.key,
        description=member.description if with_description else "",
        volume_id=volume.id,
        path=volume.path,
        size=volume.size,
        pool=volume.pool,
        encrypted=volume.encrypted,
        properties=volume.properties,
        sn=_find_last_snapshot(local, volume.id),
        problem=problem,
        is_key_missing=volume.is_key_missing,
    )


def _is_replicated(local: LocalVolumes, member: Member) -> bool:
    if member.has_left:
        return False
    if local.record.settings.role == "primary":
        return True
    # A standby counts only the volumes of its newest point, which omits one whose first copy is incomplete.
    return bool(local.points) and member.uid in local.points[max(local.points)].snapshots


def _find_last_snapshot(local: LocalVolumes, volume_id: int) -> int:
    """Return the number of a volume's snapshot in the newest point that has reached the standby, or 0."""
    last = local.record.last_point
    if last is None or last.id not in local.points:
        return 0
    return next((each.sn for each in local.points[last.id].snapshots.values() if each.volume_id == volume_id), 0)


def _add_diverged_snapshots(status: pb.Replication, local: LocalVolumes, member: Member) -> None:
    """List the snapshots that keep those writes to a volume that a forced change of role has given up."""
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
