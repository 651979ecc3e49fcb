"""Decide the next step of a promotion, a demotion or a drill. This performs no I/O.

A replication copies PVCs from a primary site to a standby. Block PVCs travel as *points*, which are snapshots of all of
them at one instant, and shared PVCs as backups. A planned move demotes the primary, which sends a *final* point and
final backups, and then promotes the standby. A *forced* promotion does not wait for that, and leaves the old primary
*superseded*. A *drill* tests a failover on clones.

A request goes from New through Preparing (its preconditions are checked) and Applied (the snapshotclone service is
changing the role) to Done or Failed. `site` is that service's record: `desired_role` is what it has last been asked
for, `role` follows when the change is complete, and `peer_role` is the other site's. Its `phase` is Seeding during a
full copy, Replicating afterwards, and Failing while it retries after an error.

A PVC is Bound if it has the replicated data, in Conflict if it has other data, Unsupported if it cannot be replicated,
and Releasing while its deletion is unfinished.
"""

from collections.abc import Mapping, Sequence
from typing import Literal

from curve_kube.replication import ClaimStatus, Request
from curve_storage.proto import replications_pb2 as pb

WAIT_SECONDS = 60
"""How long a request waits for its preconditions. It then fails, so that it cannot take effect by surprise later."""
EXPIRY_SECONDS = 600
"""How long an outage may hold up a change of the role. This also allows for differences between clocks."""
EXPIRED = "an outage has held up the request for too long. Repeat the command if you still want it"
ROLES = {"Promote": pb.ROLE_PRIMARY, "Demote": pb.ROLE_STANDBY}

Step = Literal["wait", "act", "finish", "fail"]
"""What the caller does with the request. A "wait" for a precondition turns into "fail" after WAIT_SECONDS."""


def describe_problems(claims: Sequence[ClaimStatus], *states: str) -> str:
    """Join the status messages of up to five PVCs into one text. With `states`, only PVCs in those states count."""
    found = [each for each in claims if each.message and (not states or each.state in states)]
    return "; ".join(f"PVC {each.name}: {each.message}" for each in found[:5])


def has_expired(request: Request, site: pb.Replication, now: float) -> bool:
    """Return whether a requested promotion or demotion has been delayed for so long that it must no longer begin."""
    # A drill changes no role. `backups` names the final backup of each shared PVC once a demotion has started them.
    # The demotion has then begun, and they may take long.
    if request.action not in ROLES or request.backups:
        return False
    # The service may have accepted the change although its reply was lost. The request has then begun.
    if request.state == "Preparing" and _is_accepted(request, site):
        return False
    # `started` is 0 if the time of the request is not known.
    return 0 < request.started < now - EXPIRY_SECONDS


def _is_accepted(request: Request, site: pb.Replication) -> bool:
    """Return whether the service has accepted the change of role that a request asks for."""
    # A forced request quotes the service's token, which the service replaces when it accepts the request.
    has_unused_token = request.force and request.force_token == site.force_token
    return site.desired_role == ROLES[request.action] and not has_unused_token


def decide(
    request: Request, site: pb.Replication, claims: Sequence[ClaimStatus], pods: Mapping[str, str], now: float
) -> tuple[Step, str]:
    """Decide whether a promotion, demotion or failover drill should wait, act, finish or fail.

    Returns that step, and the reason for waiting or failing.

    Args:
        pods: For each PVC that is in use, the name of one of its pods.
        now: Seconds since 1970.
    """
    # Fail if any shared PVC whose final backup has begun is in use again.
    for name in request.backups.keys() & pods.keys():
        # After a forced demotion the other site is the primary, and promoting this one would supersede it.
        undo = "" if request.force else "promote this site with --force, "
        return "fail", (
            f"the pod {pods[name]} has started to use the shared PVC {name}, whose backup may lack its writes. "
            f"Stop the pod, {undo}and repeat the demotion"
        )
    # A drill never has this state. It is done as soon as it has been carried out.
    if request.state == "Applied":
        return _check_completion(request, site)
    if has_expired(request, site, now):
        return "fail", EXPIRED
    if request.action == "Demote":
        check = _check_forced_demotion if request.force else _check_planned_demotion
        step, reason = check(site, claims, pods)
    elif request.action == "Promote":
        step, reason = _check_promotion(request, site, claims)
    elif site.role != pb.ROLE_STANDBY or not (site.HasField("last_point") and site.volumes):
        step = "fail"
        reason = "a drill needs a standby that has a complete point"
    else:
        step = "act"
        reason = ""
    if step == "wait" and now - request.started > WAIT_SECONDS:
        return "fail", reason
    return step, reason


def _check_completion(request: Request, site: pb.Replication) -> tuple[Step, str]:
    """Check whether the service has finished the change of role."""
    if site.desired_role != ROLES[request.action]:
        return "fail", "somebody else has changed the role in the meantime"
    if site.role != site.desired_role or site.phase in (pb.PHASE_PROMOTING, pb.PHASE_DEMOTING):
        return "wait", site.message
    # The phase Failing hides whether the final point has arrived, so a demotion waits for it to end. A promotion does
    # not, because a new primary serves even while the bucket is down.
    if request.action == "Demote" and site.phase == pb.PHASE_FAILING:
        return "wait", site.message
    return "finish", ""


def _check_promotion(request: Request, site: pb.Replication, claims: Sequence[ClaimStatus]) -> tuple[Step, str]:
    if site.phase == pb.PHASE_SUPERSEDED:
        return "fail", "the other site has been promoted since. Demote the site whose writes you give up"
    # This site has the data already. The request is a repetition, or takes back a demotion that is not complete.
    if site.role == pb.ROLE_PRIMARY:
        return "act", ""
    if not site.HasField("last_point"):
        return "wait", "no complete point has arrived from the other site"
    # A standby lists only the volumes of its last point.
    if request.force and not site.volumes:
        return "wait", "this site has lost a volume of its last point, and a full copy has not arrived"
    if problems := describe_problems(claims, "Conflict"):
        return "fail", problems
    if problems := describe_problems(claims, "Releasing"):
        return "wait", problems
    # The remaining checks ensure that no write is lost, which a forced promotion accepts.
    if request.force:
        return "act", ""
    if site.peer_role != pb.ROLE_STANDBY:
        return "wait", "the other site has not been demoted. Demote it first or, if it is lost, use --force"
    for each in claims:
        # A shared PVC that is not bound will be restored from `each.backup`. That has every write only if the other
        # site's demotion has recorded a backup in `each.shared.final`.
        if each.shared and each.state != "Bound" and not (each.backup and each.shared.final):
            return "wait", (
                f"the other site has left no final backup of the shared PVC {each.name}. Promote that site and demote "
                "it again with `kubectl curve replication`, or use --force to lose the files since the latest backup"
            )
    return "act", ""


def _check_handover(site: pb.Replication, claims: Sequence[ClaimStatus]) -> str:
    """Return why the other site could not take over from this primary, or ""."""
    if site.phase == pb.PHASE_FAILING:
        return f"the final point could not reach the other site, because the replication is failing: {site.message}"
    if site.peer_role != pb.ROLE_STANDBY:
        return "the other site is not a standby, so it cannot take over. Set it up, or demote it first"
    # `volume` is set only for a block PVC.
    if not any(each.volume for each in claims):
        return "the replication has no block PVC. If they were deleted with the application, recover them first"
    # Without a point, neither site could be promoted afterwards.
    if not site.HasField("last_point"):
        return "the first copy has not reached the other site. Wait for the phase Replicating"
    return ""


def _check_planned_demotion(
    site: pb.Replication, claims: Sequence[ClaimStatus], pods: Mapping[str, str]
) -> tuple[Step, str]:
    """Check that a demotion loses no write."""
    if site.phase == pb.PHASE_SUPERSEDED:
        return "fail", "the other site has been promoted since. Use --force, which keeps the newer writes in snapshots"
    if site.role != pb.ROLE_PRIMARY:
        # The demotion is repeated, to back up what has been written to shared PVCs since.
        return _check_pods_stopped([each for each in claims if each.shared], pods)
    # Only a PVC that is bound to a PersistentVolume has data that the other site could miss.
    if problems := describe_problems([each for each in claims if each.bound_to], "Unsupported", "Conflict"):
        return "fail", problems
    has_begun = site.desired_role != pb.ROLE_PRIMARY
    if not has_begun and (reason := _check_handover(site, claims)):
        return "wait", reason
    return _check_pods_stopped(claims, pods)


def _check_forced_demotion(
    site: pb.Replication, claims: Sequence[ClaimStatus], pods: Mapping[str, str]
) -> tuple[Step, str]:
    """Check a demotion that gives up this site's newer writes."""
    is_healthy_primary = site.role == pb.ROLE_PRIMARY and site.phase in (pb.PHASE_SEEDING, pb.PHASE_REPLICATING)
    if not is_healthy_primary:
        # The demotion fences the pods of block PVCs, but nothing can fence those of shared PVCs.
        return _check_pods_stopped([each for each in claims if each.shared], pods)
    # The command may have been given to the wrong site, so more is required.
    if site.peer_role != pb.ROLE_PRIMARY:
        return "wait", "the other site is not primary. Check the kubeconfig context, or omit --force"
    return _check_pods_stopped(claims, pods)


def _check_pods_stopped(claims: Sequence[ClaimStatus], pods: Mapping[str, str]) -> tuple[Step, str]:
    for each in claims:
        if each.name in pods:
            reason = f"the pod {pods[each.name]} uses the PVC {each.name}. Stop the application, and delete its pods"
            return "wait", reason
    return "act", ""
