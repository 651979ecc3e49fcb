"""The etcd component: one StatefulSet for each member, or none if the spec names an external etcd.

The module implements `base.Component`. The package `curve_operator.etcd` decides who the members are and which
membership change comes next. This module turns that into manifests, restarts and conditions.

A *voter* is a member that counts towards the quorum, and a *learner* is a new one that is still catching up. The member
list is stored in a ConfigMap, which also tells each member whether it may start without data. With two voters the
quorum needs both, so neither may then be restarted or evicted. *Adoption* starts the members of a recreated cluster on
the data of its deleted predecessor, which an annotation lists.

After a permanent loss of the quorum, an administrator can set the annotation `recreate-etcd`. Its value is a
*confirmation token* that is specific to this outage, optionally followed by a dot and the name of a member:

    TOKEN            etcd is recreated empty.
    TOKEN.SURVIVOR   A *rescue*: that member restarts alone with `--force-new-cluster`. Meanwhile the member list
                     `is_forced`, and the member serves clients only on FORCED_PORT, where no MDS looks for it.

The `token` of `workload` and `command` is unrelated: it is etcd's `--initial-cluster-token`.
"""

import re
from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from curve_kube.objects.core import Secret
from curve_kube.objects.meta import Manifest
from curve_operator import names
from curve_operator.api.cluster_status import DaemonCount
from curve_operator.components.base import SOME_MISSING, CertificateRequest, PlanContext, Progress, report_readiness
from curve_operator.etcd import data_adoption, member_list, rescue
from curve_operator.etcd.member_list import Member, MemberList
from curve_operator.kube.secrets import data
from curve_operator.model.actions import Apply, ChangeEtcd, ConditionUpdate, Plan
from curve_operator.model.daemon_config import ETCD_TOKEN_FLAG, TLS
from curve_operator.model.etcd_status import FORCE_FLAG, FORCED_PORT, NOSPACE
from curve_operator.model.placement import ClusterLayout, SpreadProgress
from curve_operator.model.settings import ClusterSettings, EtcdSettings, options_of
from curve_operator.model.spec_reader import SpecReader
from curve_operator.pki.authority import has_corrected_dates
from curve_operator.planning import manifests
from curve_operator.planning.rollout import plan_objects, plan_rollout
from curve_operator.planning.zone_spread import MOVING

NAME = "etcd"
WIPE_OPTION = "--etcd"
"""The option of `curve-operator disk wipe` for this component's directories."""
DEFAULT_IMAGE = "quay.io/coreos/etcd:v3.7.3"
REQUESTS = {"requests": {"cpu": "60m", "memory": "64Mi"}}
DEFAULT_QUOTA_BYTES = 8 << 30
STATE_FLAG = "initial-cluster-state"
NO_QUORUM = "etcd has no quorum"
"""The start of the advice for an etcd that has lost its majority."""
_MEMBER_ENTRY = re.compile(r"(?:etcd-)?([a-z0-9]{1,6})(?:=([a-z0-9.-]+))?")


def parse_spec(reader: SpecReader, annotations: Mapping[str, str]) -> EtcdSettings:
    """Parse and validate `spec.etcd` and the annotations that control etcd."""
    etcd = reader.spec.etcd
    external = tuple(etcd.endpoints or ())
    if etcd.peer_port == etcd.client_port:
        reader.problems.append(f"etcd.peerPort and etcd.clientPort are both {etcd.peer_port}: give two ports")
    if etcd.tls_secret_name and not external:
        reader.problems.append(
            "etcd.tlsSecretName applies only to an external etcd: set etcd.endpoints too, or remove it"
        )
    if etcd.config:
        reader.notes.append("etcd.config is passed to etcd as command-line flags")
    flags = {key.lower().replace("_", "-").lstrip("-"): value for key, value in (etcd.config or {}).items()}
    for flag in sorted(flags.keys() & {STATE_FLAG, FORCE_FLAG}):
        reader.problems.append(f"etcd.config must not set {flag}, which the operator manages: remove it")
    if FORCED_PORT in (etcd.client_port, etcd.peer_port):
        reader.problems.append(f"the port {FORCED_PORT} of etcd is reserved for its rescue: give another port")
    token, _, survivor = annotations.get(names.ANNOTATION_RECREATE_ETCD, "").partition(".")
    quota = str(flags.get("quota-backend-bytes", DEFAULT_QUOTA_BYTES))
    return EtcdSettings(
        external=external,
        external_secret=etcd.tls_secret_name or "",
        count=etcd.count,
        image=etcd.image or DEFAULT_IMAGE,
        client_port=etcd.client_port,
        peer_port=etcd.peer_port,
        claim=etcd.volume_claim.model_dump(exclude_none=True) if etcd.volume_claim else None,
        pods=options_of(etcd, reader.common, flags),
        replace_after=etcd.replace_after,
        # A quota of 0 selects etcd's own default of 2 GiB.
        quota=(int(quota) or 2 << 30) if quota.isdecimal() else DEFAULT_QUOTA_BYTES,
        recreate_token=token,
        survivor=survivor,
        adopted_members=_parse_members_annotation(reader, annotations.get(names.ANNOTATION_ETCD_MEMBERS, "")),
    )


def _parse_members_annotation(reader: SpecReader, text: str) -> tuple[tuple[str, str], ...]:
    """Parse the `etcd-members` annotation into (name suffix, node) pairs."""
    uses_host_paths = reader.spec.etcd.volume_claim is None
    found = {}
    for part in filter(None, map(str.strip, text.split(","))):
        match = _MEMBER_ENTRY.fullmatch(part)
        # An entry must name a node exactly if the members use host directories.
        if match is None or bool(match[2]) != uses_host_paths:
            example = "etcd-a=node-1,etcd-3f09c1=node-2" if uses_host_paths else "etcd-a,etcd-3f09c1"
            reader.problems.append(
                f"annotation {names.ANNOTATION_ETCD_MEMBERS} has the invalid entry {part!r}: use the format {example}"
            )
            return ()
        found[match[1]] = match[2] or ""
    return tuple(found.items())


def certificates(settings: ClusterSettings) -> list[CertificateRequest]:
    """Return no certificates, because etcd has its own CA; see `controllers.cluster.etcd_ca`."""
    return []


def objects(context: PlanContext) -> list[Manifest]:
    settings = context.settings
    if settings.etcd.external:
        return []
    ports = {"client": settings.etcd.client_port, "peer": settings.etcd.peer_port, "http": 2381}
    # The budget must be strict before a membership change leads to two voters.
    max_unavailable = 0 if context.etcd_has_two_voters else 1
    # Members with host directories are covered by the shared budget in `disruption_budget`.
    own_budget = (
        [manifests.disruption_budget(settings, NAME, max_unavailable)] if settings.etcd.claim is not None else []
    )
    return [manifests.service(settings, NAME, ports), *own_budget]


def advance(context: PlanContext, plan: Plan, earlier: Mapping[str, Progress]) -> Progress:
    """Plan the members' StatefulSets and ConfigMap, and at most one membership change.

    The result says whether etcd serves, and whether all members run with the desired configuration.
    """
    settings = context.settings
    observed = context.observed
    membership = context.membership
    if settings.etcd.external:
        plan.conditions.append(
            ConditionUpdate("EtcdReady", None, "External", f"etcd at {', '.join(settings.etcd.external)}")
        )
        return Progress(serves=True, done=True)
    if condition := _find_reason_not_to_run(context, plan):
        plan.conditions.append(condition)
        return Progress(serves=False, done=False)
    if advice := data_adoption.adoption_advice(settings, observed, majority_lost=membership.lost_since is not None):
        plan.wait_for(advice)
    change = _plan_member_list(context, plan)
    is_rolled_out = _plan_members(context, plan, is_membership_changing=change is not None)
    if change is not None and not _must_wait_for_budget(context, plan):
        plan.add(change)
    _report_moves(context, plan)
    has_quorum = 2 * count(context).ready > len(membership.voters) and not membership.is_forced
    _report(context, plan, context.etcd_next.waiting, quorum=has_quorum)
    return Progress(serves=has_quorum, done=is_rolled_out)


def _find_reason_not_to_run(context: PlanContext, plan: Plan) -> ConditionUpdate | None:
    """Return the EtcdReady condition if no member can run yet, and plan what has to happen first."""
    if not context.membership.members:
        plan.wait_for("a node for etcd: none of the nodes in spec exists")
        return ConditionUpdate("EtcdReady", False, "NoNodes", "no node can hold etcd's data")
    if data_adoption.plan_stop_for_adoption(context.settings, context.observed, plan):
        plan.wait_for(
            f"the current etcd members to stop, so that those in annotation {names.ANNOTATION_ETCD_MEMBERS} can start"
        )
        return ConditionUpdate(
            "EtcdReady",
            False,
            "AdoptingExistingData",
            "stopping the current etcd members so that the members listed in the annotation "
            f"{names.ANNOTATION_ETCD_MEMBERS} can start with their existing data. No action is required",
        )
    return None


def _plan_member_list(context: PlanContext, plan: Plan) -> ChangeEtcd | None:
    """Plan the ConfigMap with the member list, and return the change to etcd that may be made in this reconcile.

    A change waits until the stored list is up to date. For example, that list may still allow a learner to start
    without data. If it were promoted now and then lost its disk, it would vote without the entries that it has
    acknowledged.
    """
    membership = context.membership
    is_stored = membership == member_list.load_stored(context.settings, context.observed)
    change = context.etcd_next.change if is_stored else None
    if change is not None and change.step == "defragment":
        # The stored time spaces out the defragmentations of the members.
        membership = replace(membership, defragmented=context.now)
    plan_objects(plan, [_config_map(context.settings, membership)], context.observed.objects)
    return change


def _plan_members(context: PlanContext, plan: Plan, *, is_membership_changing: bool) -> bool:
    """Plan the members' StatefulSets, and return whether all members run with the desired configuration."""
    observed = context.observed
    desired = member_workloads(context)
    done = plan_rollout(
        plan,
        "etcd member(s)",
        desired,
        observed.objects,
        gate=_find_restart_blocker(context, is_membership_changing=is_membership_changing),
        scheduler=context.scheduler,
        pods=observed.pods_of,
        unknown_state=lambda name: observed.unknown_state_reason(observed.pods_of(name), context.now),
        serving=observed.etcd.statuses,
    )
    return done and _has_certificates(context) and len(desired) == len(context.membership.members)


def member_workloads(context: PlanContext) -> list[Manifest]:
    """Return the desired StatefulSets of the members."""
    # Keep the token of the existing members. The default contains the resource's UID, which changes if the resource is
    # restored from a backup.
    token = context.observed.etcd_token()
    trust = desired_trust(context)
    # A member with a host directory gets its StatefulSet only when a node has been chosen for it.
    placed = [each for each in context.membership.members if each.node or not context.etcd.uses_host_paths]
    # Force a member only if the stored list says so, and not the list that this reconcile has computed. The next
    # reconcile chooses by the stored list on which port to query the member, so the pod must agree with that list.
    stored = member_list.load_or_rebuild(context.settings, context.observed)
    forced = stored.names if stored.is_forced else []
    return [workload(context.settings, each.name, each.node, token, trust, each.name in forced) for each in placed]


def _has_certificates(context: PlanContext) -> bool:
    settings = context.settings
    secrets = [context.observed.get(Secret, settings.tls_secret(role)) for role in (NAME, names.ETCD_CLIENT)]
    return None not in secrets


def _find_restart_blocker(context: PlanContext, *, is_membership_changing: bool) -> str:
    """Return why no running member may be restarted now, or ""."""
    if not _has_certificates(context):
        return "their certificates must be issued first"
    members = context.membership.members
    responding = context.observed.etcd.statuses
    # A voter that responds counts even if its pod is unready. Kubernetes can leave it so after its node recovers, which
    # would block the rollout.
    working = sum(context.etcd.is_ready(each) or (each.votes and each.name in responding) for each in members)
    if working < len(members):
        return f"{working} of {len(members)} etcd members are ready"
    # A restart could lose the quorum in these two cases. If no quorum has answered, there is none to protect.
    has_quorum_answered = context.observed.etcd.known
    if has_quorum_answered and (is_membership_changing or len(context.membership.voters) == 2):
        return "the etcd membership is changing"
    return ""


def _must_wait_for_budget(context: PlanContext, plan: Plan) -> bool:
    """Return whether the next change leads to two voters, and their PodDisruptionBudget is not stored yet.

    The quorum then needs both, and until the stricter budget is stored, one of them could be evicted.
    """
    leads_to_two_voters = len(context.membership.voters) != 2 and context.etcd_voters_after_change == 2
    return leads_to_two_voters and any(
        isinstance(each, Apply) and each.manifest["kind"] == "PodDisruptionBudget" for each in plan.actions
    )


def _report_moves(context: PlanContext, plan: Plan) -> None:
    """Report if members that share a node are being moved apart, which adds one member before it removes another."""
    membership = context.membership
    nodes = [each.node for each in membership.voters]
    is_node_shared = context.etcd.uses_host_paths and len(set(nodes)) < len(nodes)
    if not is_node_shared or not context.observed.etcd.known:
        return
    is_under_way = len(membership.members) > context.settings.etcd.count
    # `shunned` has the nodes to avoid, because a member has recently failed to join there.
    if is_under_way or context.etcd.placement.better_node(nodes, membership.shunned, context.now):
        plan.spread.append(SpreadProgress(MOVING, "etcd members that share a node are being moved, one at a time"))


def _report(context: PlanContext, plan: Plan, waiting: str, *, quorum: bool) -> None:
    """Set the EtcdReady condition, with recovery instructions if etcd has lost its quorum.

    `waiting` says why the next membership change cannot be made yet, or is "".
    """
    settings = context.settings
    membership = context.membership
    counted = count(context)
    # There is a token only while etcd has no quorum. It differs for each outage, so an old annotation has no effect.
    if confirmation := member_list.confirmation_token(settings, membership):
        waiting = _advise_on_outage(context)
        if settings.etcd.recreate_token == confirmation and not settings.etcd.survivor:
            waiting = "etcd will be recreated when one of the cluster's nodes is ready and not cordoned"
    # Leave out the pods of former members, whose failures are irrelevant.
    present = replace(
        context.observed, pods=[pod for name in membership.names for pod in context.observed.pods_of(name)]
    )
    report_readiness(plan, present, "EtcdReady", NAME, "etcd members", counted.ready, counted.desired, quorum, waiting)
    # With all members ready, `report_readiness` has ignored the message, so report it here. That includes an etcd that
    # has reached its quota, whose members stay ready. The reason SOME_MISSING marks the cluster as degraded.
    if waiting and counted.ready == counted.desired:
        plan.wait_for(waiting)
        if any(kind == NOSPACE for _, kind in context.observed.etcd.alarms):
            plan.conditions.append(
                ConditionUpdate("EtcdReady", True, SOME_MISSING, f"etcd is rejecting writes: waiting for {waiting}")
            )


def _advise_on_outage(context: PlanContext) -> str:
    """Return what an administrator can do about an etcd without a quorum."""
    membership = context.membership
    last_resort = (
        f"recreate etcd empty with `{member_list.recreate_command(context.settings, membership)}` and then restore a "
        "metadata backup"
    )
    if membership.is_forced:
        return f"{NO_QUORUM}, and is being restarted from {membership.names[0]}. Only if that fails, {last_resort}"
    if survivors := rescue.find_survivors(context.etcd, membership):
        return (
            f"{NO_QUORUM}. Bring its members back. If their nodes are permanently lost, run "
            f"`kubectl curve rescue NODE...`, which restarts etcd from {survivors[0]}"
        )
    return f"{NO_QUORUM}. Bring its members back. Only if the data of all of them is permanently lost, {last_resort}"


def _config_map(settings: ClusterSettings, membership: MemberList) -> Manifest:
    """Return the ConfigMap with the member list and the flags that a member uses when it starts without data.

    The flags are not in the pod template, because changing them would restart the pod.
    """

    def peers(members: tuple[Member, ...]) -> str:
        return ",".join(f"{each.name}={settings.etcd_url(each.name, settings.etcd.peer_port)}" for each in members)

    files = {member_list.KEY: membership.to_json()}
    for each in membership.members:
        # A member that has run before must not start without its data. It would have forgotten the votes and entries
        # that it has acknowledged. etcd has no state that means "do not start", so the peers express that:
        #
        #   `start`      State      Peers         Without data, the member
        #   "new"        new        all members   bootstraps etcd
        #   "existing"   existing   all members   joins etcd
        #   ""           existing   only itself   exits, because it has run before
        files[f"{each.name}.state"] = each.start or "existing"
        files[f"{each.name}.peers"] = peers(membership.members if each.start else (each,))
    return manifests.config_map(settings, settings.etcd_service, NAME, files)


def desired_trust(context: PlanContext) -> str:
    """Return the `trust_hash` of the CAs that a member loads if it starts now."""
    secret = context.observed.get(Secret, context.settings.tls_secret(NAME))
    return trust_hash(data(secret, "ca.crt"))


def trust_hash(bundle: bytes) -> str:
    """Return a hash of the CAs in etcd's trust bundle, or "" if there is only one and its dates are the original ones.

    etcd reads the bundle only at startup. The hash goes into the pod template, so that a change restarts the members.
    The bundle changes when it gains or loses a second CA, and when a CA that a wrong clock has dated in the future is
    signed again with an earlier start.
    """
    authorities = sorted(bundle.decode(errors="replace").split("-----BEGIN")[1:])
    return names.short_hash("".join(authorities), 16) if len(authorities) > 1 or has_corrected_dates(bundle) else ""


def count(context: PlanContext) -> DaemonCount:
    voters = [each.name for each in context.membership.voters]
    desired = 0 if context.settings.etcd.external else max(len(voters), context.settings.etcd.count)
    return DaemonCount(ready=context.count_ready(voters), desired=desired)


def host_paths(settings: ClusterSettings, layout: ClusterLayout) -> list[tuple[str, str]]:
    return [
        (node, member_list.directory(settings, settings.etcd_member(i))) for i, node in enumerate(layout.etcd_nodes)
    ]


def workload(
    settings: ClusterSettings, name: str, node: str, token: str = "", trust: str = "", is_forced: bool = False
) -> Manifest:
    """Return the StatefulSet of one etcd member.

    Args:
        node: The node that holds its directory, or "" if it uses a PVC and the scheduler chooses.
        token: The `--initial-cluster-token` of the existing members, or "" for a new cluster.
        trust: The hash of the trusted CAs, which restarts the member when it changes; see `trust_hash`.
        is_forced: Whether it starts as a cluster of its own, for the operator alone; see `rescue`.
    """
    options = settings.etcd
    pod_command = command(settings, name, token)
    if is_forced:
        # If a flag is repeated, etcd uses the last value.
        pod_command += [f"--{FORCE_FLAG}=true", f"--listen-client-urls=https://0.0.0.0:{FORCED_PORT}"]
    labels = names.labels(settings.name, "etcd")
    # `keep` stops Argo CD from pruning the object that it annotates. `starting` maps environment variables, which
    # `command` refers to, to keys of the ConfigMap.
    return manifests.render(
        settings,
        "etcd.yaml.j2",
        name=name,
        labels=labels,
        pod_labels={**labels, names.LABEL_DAEMON: name},
        pod_annotations={names.ANNOTATION_TRUST: trust} if trust else {},
        selector={**labels, names.LABEL_DAEMON: name},
        annotations={names.ANNOTATION_NODE: node} if node else {},
        keep=names.ARGOCD_ANNOTATIONS,
        service=settings.etcd_service,
        image=options.image,
        pods=options.pods,
        affinity=manifests.affinity(settings, "etcd", options.pods, node),
        command=pod_command,
        starting={"MEMBER_STATE": f"{name}.state", "MEMBER_PEERS": f"{name}.peers"},
        resources=options.pods.resources or REQUESTS,
        client_port=FORCED_PORT if is_forced else options.client_port,
        peer_port=options.peer_port,
        claim=options.claim,
        directory=member_list.directory(settings, name),
        tls=settings.tls_secret("etcd"),
    )


def command(settings: ClusterSettings, name: str, token: str = "") -> list[str]:
    """Return a member's command line.

    `token` is the `--initial-cluster-token` of the existing members, or "" for a new cluster. etcd derives its cluster
    ID from the token when it creates a member's data. The default contains the resource's UID, so a recreated cluster
    rejects members with data of its predecessor.
    """
    etcd = settings.etcd
    flags: dict[str, Any] = {
        "name": name,
        "data-dir": "/var/lib/etcd/member",
        "listen-peer-urls": f"https://0.0.0.0:{etcd.peer_port}",
        "listen-client-urls": f"https://0.0.0.0:{etcd.client_port}",
        "listen-metrics-urls": "http://0.0.0.0:2381",
        "initial-advertise-peer-urls": settings.etcd_url(name, etcd.peer_port),
        "advertise-client-urls": settings.etcd_url(name, etcd.client_port),
        "initial-cluster": "$(MEMBER_PEERS)",
        STATE_FLAG: "$(MEMBER_STATE)",
        ETCD_TOKEN_FLAG: token or f"{settings.namespace}-{settings.name}-{settings.uid}",
        "auto-compaction-mode": "periodic",
        "auto-compaction-retention": "1h",
        "quota-backend-bytes": str(DEFAULT_QUOTA_BYTES),
        "heartbeat-interval": "200",
        "election-timeout": "2000",
    }
    for prefix in ("", "peer-"):
        flags[f"{prefix}cert-file"] = TLS["cert"]
        flags[f"{prefix}key-file"] = TLS["key"]
        flags[f"{prefix}trusted-ca-file"] = TLS["ca"]
        flags[f"{prefix}client-cert-auth"] = "true"
    flags.update(etcd.pods.config)
    return ["etcd", *(f"--{key}={value}" for key, value in flags.items())]
