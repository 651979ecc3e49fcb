"""The etcd component: one StatefulSet for each member, or none if the spec names an external etcd."""

from __future__ import annotations

import base64
import re
from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from curve_operator import names
from curve_operator.api.cluster_status import DaemonCount
from curve_operator.components.base import MISSING, Certificate, Progress, Situation, report
from curve_operator.etcd import data_adoption
from curve_operator.etcd import member_list as rosters
from curve_operator.etcd.member_list import Member, Roster
from curve_operator.model.actions import Apply, Finding, Plan
from curve_operator.model.daemon_config import TLS, TOKEN
from curve_operator.model.etcd_status import NOSPACE
from curve_operator.model.placement import Layout, Spread
from curve_operator.model.settings import EtcdSettings, Settings, options_of
from curve_operator.model.spec_reader import Reader
from curve_operator.planning import manifests
from curve_operator.planning.manifests import Manifest
from curve_operator.planning.rollout import keep, roll
from curve_operator.planning.zone_spread import MOVING

NAME = "etcd"
WIPE = "--etcd"
DEFAULT_IMAGE = "quay.io/coreos/etcd:v3.6.5"
REQUESTS = {"requests": {"cpu": "100m", "memory": "128Mi"}}
QUOTA = 8 << 30
STATE = "initial-cluster-state"
_EARLIER = re.compile(r"(?:etcd-)?([a-z0-9]{1,6})(?:=([a-z0-9.-]+))?")


def read(reader: Reader, annotations: Mapping[str, str]) -> EtcdSettings:
    """Parse and validate `spec.etcd` and the annotations that control etcd."""
    etcd = reader.spec.etcd
    external = tuple(etcd.endpoints or ())
    peer = etcd.port if etcd.port else etcd.peer_port
    client = etcd.listen_port if etcd.listen_port else etcd.client_port
    if peer == client:
        reader.problems.append(f"etcd.peerPort and etcd.clientPort are both {peer}: give two ports")
    if etcd.tls_secret_name and not external:
        reader.problems.append(
            "etcd.tlsSecretName applies only to an external etcd: set etcd.endpoints too, or remove it"
        )
    if etcd.config:
        reader.notes.append("etcd.config is passed to etcd as command-line flags")
    flags = {key.lower().replace("_", "-").lstrip("-"): value for key, value in (etcd.config or {}).items()}
    if flags.pop(STATE, None):
        reader.notes.append(f"{STATE} in etcd.config is not used: members that lost their data are replaced")
    quota = str(flags.get("quota-backend-bytes", QUOTA))
    return EtcdSettings(
        external=external,
        external_secret=etcd.tls_secret_name or "",
        count=etcd.count,
        image=etcd.image or DEFAULT_IMAGE,
        client_port=client,
        peer_port=peer,
        claim=etcd.volume_claim.model_dump(exclude_none=True) if etcd.volume_claim else None,
        pods=options_of(etcd, reader.common, flags),
        replace_after=etcd.replace_after,
        # A quota of 0 selects etcd's own default of 2 GiB.
        quota=int(quota) or 2 << 30 if quota.isdecimal() else QUOTA,
        anew=annotations.get(names.ANNOTATION_ETCD_ANEW, ""),
        earlier=_earlier(reader, annotations.get(names.ANNOTATION_ETCD_MEMBERS, "")),
    )


def _earlier(reader: Reader, text: str) -> tuple[tuple[str, str], ...]:
    """Parse the `etcd-members` annotation into (name suffix, node) pairs."""
    claims, found = reader.spec.etcd.volume_claim is not None, {}
    for part in filter(None, map(str.strip, text.split(","))):
        match = _EARLIER.fullmatch(part)
        if match is None or claims == bool(match[2]):
            example = "etcd-a,etcd-3f09c1" if claims else "etcd-a=node-1,etcd-3f09c1=node-2"
            reader.problems.append(
                f"annotation {names.ANNOTATION_ETCD_MEMBERS} has the invalid entry {part!r}: use the format {example}"
            )
            return ()
        found[match[1]] = match[2] or ""
    return tuple(found.items())


def certificates(settings: Settings) -> list[Certificate]:
    """Return no certificates, because etcd has its own CA; see `controllers.cluster.etcd_ca`."""
    return []


def objects(here: Situation) -> list[Manifest]:
    settings = here.settings
    if settings.etcd.external:
        return []
    ports = {"client": settings.etcd.client_port, "peer": settings.etcd.peer_port, "http": 2381}
    away = int(not here.etcd_of_two)
    # Members with host directories are covered by the shared budget in `disruption_budget`.
    own_budget = [manifests.disruption_budget(settings, NAME, away)] if settings.etcd.claim is not None else []
    return [manifests.service(settings, NAME, ports), *own_budget]


def advance(here: Situation, plan: Plan, earlier: Mapping[str, Progress]) -> Progress:
    """Plan the members' StatefulSets and ConfigMap, and at most one membership change."""
    settings, observed, roster = here.settings, here.observed, here.roster
    if settings.etcd.external:
        plan.findings.append(Finding("EtcdReady", None, "External", f"etcd at {', '.join(settings.etcd.external)}"))
        return Progress(True, True)
    if not roster.members:
        plan.wait("a node for etcd: none of the nodes in spec exists")
        plan.findings.append(Finding("EtcdReady", False, "NoNodes", "no node can hold etcd's data"))
        return Progress(False, False)
    if data_adoption.plan_make_way(settings, observed, plan):
        plan.wait(
            f"the current etcd members to stop, so that those in annotation {names.ANNOTATION_ETCD_MEMBERS} can start"
        )
        plan.findings.append(
            Finding(
                "EtcdReady",
                False,
                "AdoptingExistingData",
                "stopping the current etcd members so that the members listed in the annotation "
                f"{names.ANNOTATION_ETCD_MEMBERS} can start with their existing data. No action is required",
            )
        )
        return Progress(False, False)
    if advice := data_adoption.advice(settings, observed, majority_lost=roster.lost_since is not None):
        plan.wait(advice)
    change, waiting = here.etcd_next
    if roster != rosters.stored(settings, observed):
        # Store the member list first. A learner must not be promoted while it is still allowed to start without data.
        change = None
    elif change is not None and change.step == "defragment":
        roster = replace(roster, defragmented=here.now)
    keep(plan, [_config_map(settings, roster)], observed.get)
    token, trust = observed.etcd_token(), _trust(here)
    placed = [each for each in roster.members if each.node or not here.etcd.pinned]
    # Count voters that respond too, because Kubernetes can leave a running pod unready after its node recovers.
    ready = sum(here.etcd.ready(each) or (each.votes and each.name in observed.etcd.answers) for each in roster.members)
    members = len(roster.members)
    gate = "" if ready == members else f"{ready} of {members} etcd members are ready"
    if observed.etcd.known and (change or len(roster.voters) == 2):
        gate = gate or "the etcd membership is changing"
    secrets = [observed.get("Secret", settings.tls_secret(role)) for role in (NAME, names.ETCD_CLIENT)]
    certified = not settings.tls or None not in secrets
    if not certified:
        gate = "their certificates must be issued first"
    done = roll(
        plan,
        "etcd member(s)",
        [same_user(here, workload(settings, each.name, each.node, token, trust)) for each in placed],
        here.workload,
        gate=gate,
        pods=observed.pods_of,
        unseen=lambda name: observed.unseen(observed.pods_of(name), here.now),
        serving=observed.etcd.answers,
    )
    if change is not None and not (here.etcd_of_two and len(roster.voters) != 2 and _budget_changes(plan)):
        plan.add(change)
    nodes = [each.node for each in roster.voters]
    if roster.inherited:
        if here.etcd.pinned and (better := here.etcd.sites.better(nodes, roster.shunned, here.now)):
            plan.held.append(f"an etcd member will move to {better}")
    elif observed.etcd.known and len(set(nodes)) < len(nodes) and here.etcd.pinned:
        moving = members > settings.etcd.count or here.etcd.sites.better(nodes, roster.shunned, here.now)
        plan.spread += (
            [Spread(MOVING, "etcd members that share a node are being moved, one at a time")] if moving else []
        )
    quorum = 2 * count(here).ready > len(roster.voters)
    _report(here, plan, waiting, quorum=quorum)
    return Progress(quorum, done and certified and len(placed) == members)


def _budget_changes(plan: Plan) -> bool:
    """Return whether the plan updates a PodDisruptionBudget.

    If so, the change to two voters waits for the next reconcile. Until the budget is stored, one of the two could be
    evicted.
    """
    return any(isinstance(each, Apply) and each.manifest["kind"] == "PodDisruptionBudget" for each in plan.actions)


def _report(here: Situation, plan: Plan, waiting: str, *, quorum: bool) -> None:
    """Set the EtcdReady condition, with recovery instructions if etcd has lost its quorum."""
    settings, roster, counted = here.settings, here.roster, count(here)
    if word := rosters.confirmation(settings, roster):
        waiting = (
            "etcd has no quorum. Bring its members back. Only if their data is permanently lost, recreate etcd "
            f"empty with `kubectl annotate --overwrite {settings.kind.lower()} {settings.name} -n "
            f"{settings.namespace} {names.ANNOTATION_ETCD_ANEW}={word}` and then restore a metadata backup"
        )
        if settings.etcd.anew == word:
            waiting = "etcd will be recreated when one of the cluster's nodes is ready and not cordoned"
    present = replace(here.observed, pods=[pod for name in roster.names for pod in here.observed.pods_of(name)])
    report(plan, present, "EtcdReady", NAME, "etcd members", counted.ready, counted.desired, quorum, waiting)
    if waiting and counted.ready == counted.desired:
        plan.wait(waiting)
        if any(kind == NOSPACE for _, kind in here.observed.etcd.alarms):
            plan.findings.append(
                Finding("EtcdReady", True, MISSING, f"etcd is rejecting writes: waiting for {waiting}")
            )


def _config_map(settings: Settings, roster: Roster) -> Manifest:
    """Return the ConfigMap with the member list and the flags that a member uses when it starts without data.

    The flags are not in the pod template, because changing them would restart the pod. A member that must not start
    without data is given no peers from which it could learn its identity, so it exits.
    """

    def peers(members: tuple[Member, ...]) -> str:
        return ",".join(f"{each.name}={settings.etcd_url(each.name, settings.etcd.peer_port)}" for each in members)

    files = {rosters.KEY: roster.text()}
    for each in roster.members:
        files[f"{each.name}.state"] = each.start or "existing"
        files[f"{each.name}.peers"] = peers(roster.members if each.start else (each,))
    return manifests.config_map(settings, settings.etcd_service, NAME, files)


def _trust(here: Situation) -> str:
    secret = here.observed.get("Secret", here.settings.tls_secret(NAME)) or {}
    return trust_of(base64.b64decode((secret.get("data") or {}).get("ca.crt") or ""))


def trust_of(bundle: bytes) -> str:
    """Return a hash of the CAs in etcd's trust bundle, or "" if there is only one.

    etcd reads the bundle only at startup. The hash goes into the pod template, so that a change restarts the members.
    """
    authorities = sorted(bundle.decode(errors="replace").split("-----BEGIN")[1:])
    return names.short_hash("".join(authorities), 16) if len(authorities) > 1 else ""


def count(here: Situation) -> DaemonCount:
    voters = [each.name for each in here.roster.voters]
    desired = 0 if here.settings.etcd.external else max(len(voters), here.settings.etcd.count)
    return DaemonCount(ready=here.ready(voters), desired=desired)


def host_paths(settings: Settings, where: Layout) -> list[tuple[str, str]]:
    return [(node, rosters.directory(settings, settings.etcd_member(i))) for i, node in enumerate(where.etcd_nodes)]


def workload(settings: Settings, name: str, node: str, token: str = "", trust: str = "") -> Manifest:
    """Return the StatefulSet of one member.

    Args:
        node: The node that holds its directory, or "" if it uses a PVC and the scheduler chooses.
        token: See `command`.
        trust: The result of `trust_hash`.
    """
    options = settings.etcd
    labels = names.labels(settings.name, "etcd")
    return manifests.render(
        settings,
        "etcd.yaml.j2",
        name=name,
        labels=labels,
        pod_labels={**labels, names.LABEL_DAEMON: name},
        pod_annotations={names.ANNOTATION_TRUST: trust} if trust else {},
        selector={**labels, names.LABEL_DAEMON: name},
        annotations={names.ANNOTATION_NODE: node} if node else {},
        keep=names.KEEP,
        service=settings.etcd_service,
        image=options.image,
        pods=options.pods,
        affinity=manifests.affinity(settings, "etcd", options.pods, node),
        command=command(settings, name, token),
        starting={"MEMBER_STATE": f"{name}.state", "MEMBER_PEERS": f"{name}.peers"},
        resources=options.pods.resources or REQUESTS,
        client_port=options.client_port,
        peer_port=options.peer_port,
        claim=options.claim,
        directory=rosters.directory(settings, name),
        tls=settings.tls_secret("etcd") if settings.tls else "",
    )


def same_user(here: Situation, wanted: Manifest) -> Manifest:
    """Return the manifest, adjusted so that a member that already runs as root continues to do so.

    Its files are owned by root, and not every CSI driver applies fsGroup.
    """
    present = here.observed.get("StatefulSet", wanted["metadata"]["name"])
    if present is None or present["spec"]["template"]["spec"].get("securityContext", {}).get("runAsNonRoot"):
        return wanted
    wanted["spec"]["template"]["spec"].pop("securityContext", None)
    return manifests.complete(here.settings, wanted)


def command(settings: Settings, name: str, token: str = "") -> list[str]:
    """Return a member's command line.

    `token` is the `--initial-cluster-token` of the existing members, or "" for a new cluster. etcd derives its cluster
    ID from the token when it creates a member's data. The default contains the resource's UID, so a recreated cluster
    rejects members with data of its predecessor.
    """
    etcd = settings.etcd
    scheme = "https" if settings.tls else "http"
    flags: dict[str, Any] = {
        "name": name,
        "data-dir": "/var/lib/etcd/member",
        "listen-peer-urls": f"{scheme}://0.0.0.0:{etcd.peer_port}",
        "listen-client-urls": f"{scheme}://0.0.0.0:{etcd.client_port}",
        "listen-metrics-urls": "http://0.0.0.0:2381",
        "initial-advertise-peer-urls": settings.etcd_url(name, etcd.peer_port),
        "advertise-client-urls": settings.etcd_url(name, etcd.client_port),
        "initial-cluster": "$(MEMBER_PEERS)",
        STATE: "$(MEMBER_STATE)",
        TOKEN: token or f"{settings.namespace}-{settings.name}-{settings.uid}",
        "auto-compaction-mode": "periodic",
        "auto-compaction-retention": "1h",
        "quota-backend-bytes": str(QUOTA),
        "heartbeat-interval": "200",
        "election-timeout": "2000",
    }
    if settings.tls:
        for prefix in ("", "peer-"):
            flags[f"{prefix}cert-file"] = TLS["cert"]
            flags[f"{prefix}key-file"] = TLS["key"]
            flags[f"{prefix}trusted-ca-file"] = TLS["ca"]
            flags[f"{prefix}client-cert-auth"] = "true"
    flags.update(etcd.pods.config)
    return ["etcd", *(f"--{key}={value}" for key, value in flags.items())]
