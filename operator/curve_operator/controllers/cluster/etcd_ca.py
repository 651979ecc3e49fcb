"""The authority of etcd alone: its members, the MDS and the operator have certificates of it, nobody else. Pure.

A cluster from when one authority signed everything changes over in three steps, and at each all trust one another:
1. both authorities are trusted, the cluster's signs; members and MDS restart for it one by one;
2. etcd's own signs, once the way back to the release before is closed;
3. once that has reached the pods, the cluster's is no longer trusted; the members restart once more.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from datetime import datetime, timedelta

from curve_operator import names
from curve_operator.components import etcd
from curve_operator.components.base import Certificate, names_of
from curve_operator.controllers.cluster.secrets import parse_authority, split_pem
from curve_operator.kube.secrets import data
from curve_operator.model.actions import Delete, IssueCertificate, Plan, StoreAuthority
from curve_operator.model.observed import Manifest, Observed, component_of, moment, restarting, settled
from curve_operator.model.settings import Settings
from curve_operator.pki import authority as tls
from curve_operator.planning import downgrade_guard

DELIVERY = timedelta(minutes=5)
"""Kubelets have brought a changed Secret to its pods by then."""


def plan_authority(settings: Settings, observed: Observed, hosts: Sequence[str], now: datetime, plan: Plan) -> None:
    """hosts: of the members. etcd looks up a peer's names, and must find its address among them."""
    if not settings.tls or settings.etcd.external:
        return
    name, wanted = settings.etcd_ca_secret, _certificates(hosts)
    held = {role: observed.get("Secret", settings.tls_secret(role)) for role, _ in wanted}
    own = parse_authority(observed.get("Secret", name) or {})
    if own is None:
        trusted = dict.fromkeys(pem for item in held.values() for pem in split_pem(data(item, "ca.crt")))
        plan.add(StoreAuthority(None, "etcd gets a certificate authority", tuple(filter(tls.readable, trusted)), name))
        return
    shared = _shared(settings, observed, own)
    leaves, members = [data(item, "tls.crt") for item in held.values()], data(held[etcd.NAME], "tls.crt")
    common = parse_authority(observed.get("Secret", settings.ca_secret) or {})
    if common is None and members:
        return  # it is made anew in this round: only then is it known whether etcd still depends on it
    begun = tls.signed_by(members, own)
    # an older operator has put etcd back under the cluster's authority, or that has got a successor meanwhile
    under = split_pem(common.bundle()) if common and not begun and (shared or tls.signed_by(members, common)) else []
    # what the cluster has forgotten may be stolen; it stays only while members may show a certificate of it
    past = common and tls.signed_by(members, common) and now - tls.made(members) >= DELIVERY
    kept = (pem for pem in own.retired if pem in under or not past)
    if (retired := (*kept, *(pem for pem in under if pem not in own.retired))) != own.retired:
        both = replace(own, retired=retired)
        plan.add(StoreAuthority(both, "etcd is still under the cluster's authority", secret=name))
        return
    if begun and not own.retired and not observed.etcd.known:
        _plan_restart(observed, name, plan)
    step, reason = tls.advance(own, name, now)
    ended = own.current.certificate.not_valid_after_utc <= now  # then no member gets ready without the successor
    if own.upcoming and not ended and not _started_with(observed, own):
        step, reason = own, ""
    if shared and all(tls.signed_by(leaf, own) and now - tls.made(leaf) >= DELIVERY for leaf in leaves):
        # also those that the cluster has forgotten meanwhile: they may be stolen
        step = replace(step, retired=tuple(pem for pem in step.retired if pem not in own.retired))
        shared, reason = None, "etcd no longer trusts the authority of the other daemons and the clients"
    if reason:
        plan.add(StoreAuthority(step, reason, secret=name))
    signer = step
    if shared:
        put_off = not begun and downgrade_guard.may_be_open(observed)
        if put_off:
            plan.held.append("etcd lets in every certificate of the cluster, and changes over to its own authority")
        else:
            plan.wait("etcd to change over to a certificate authority of its own")
        if put_off or not (begun or _known(settings, observed, step)):
            others = (pem for pem in split_pem(step.bundle()) if pem != shared.current.cert)
            signer = tls.Authority(shared.current, None, tuple(others))
    started = _started_with(observed, step)
    for role, sans in wanted:
        cert, key = data(held[role], "tls.crt"), data(held[role], "tls.key")
        known = started or tls.signed_by(cert, own)  # members that an older operator has put back do not know that one
        why = tls.renewal_reason(cert, signer, sans, now, known=known) if cert and key else "there is none"
        if shared and signer is step and not tls.signed_by(cert, own):
            why = "etcd's own authority is known to all who need it"
        if why or sorted(split_pem(data(held[role], "ca.crt"))) != sorted(split_pem(signer.bundle())):
            plan.add(_issue(settings, signer, role, sans, why or "the CAs changed", None if why else (cert, key)))


def plan_renewal(settings: Settings, observed: Observed, hosts: Sequence[str], now: datetime, plan: Plan) -> None:
    """For a cluster that is otherwise left as it is. Whoever signed a certificate signs the next."""
    secrets = (observed.get("Secret", name) or {} for name in (settings.etcd_ca_secret, settings.ca_secret))
    authorities = [each for each in map(parse_authority, secrets) if each and not tls.ends_soon(each.current.cert, now)]
    for role, sans in _certificates(hosts):
        held = observed.get("Secret", settings.tls_secret(role))
        cert = data(held, "tls.crt")
        signer = next((each for each in authorities if tls.signed_by(cert, each)), None)
        if signer and tls.ends_soon(cert, now):
            others = tuple(pem for pem in split_pem(data(held, "ca.crt")) if pem != signer.current.cert)
            plan.add(_issue(settings, tls.Authority(signer.current, None, others), role, sans, "it ends soon", None))


def _plan_restart(observed: Observed, secret: str, plan: Plan) -> None:
    """Of members that are older than an authority which succeeds none: all of etcd's Secrets were deleted.

    They trust nobody any more, so one that restarted alone would never get ready."""
    made = (observed.get("Secret", secret) or {})["metadata"].get("creationTimestamp")
    for pod in (each for each in observed.pods if made and component_of(each) == etcd.NAME):
        metadata = pod["metadata"]
        states = (each.get("state") or {} for each in (pod.get("status") or {}).get("containerStatuses") or ())
        started = next((state["running"].get("startedAt") for state in states if "running" in state), None)
        # the pod's own age too: its node's clock may be behind
        times = (started, metadata.get("creationTimestamp"))
        if all(each and moment(each) < moment(made) for each in times) and not metadata.get("deletionTimestamp"):
            why = f"{metadata['name']} has started with an authority that is gone"
            plan.add(Delete("v1", "Pod", metadata["name"], why, metadata.get("resourceVersion", "")))


def _certificates(hosts: Sequence[str]) -> list[Certificate]:
    return [Certificate(etcd.NAME, names_of(hosts, ours=False)), Certificate(names.ETCD_CLIENT, [])]


def _issue(
    settings: Settings, signer: tls.Authority, role: str, sans: list[str], why: str, keep: tuple[bytes, bytes] | None
) -> IssueCertificate:
    secret, reason = settings.tls_secret(role), f"certificate of {role}: {why}"
    return IssueCertificate(signer, secret, f"{settings.name}-{role}", tuple(sans), role, reason, keep)


def _shared(settings: Settings, observed: Observed, own: tls.Authority) -> tls.Authority | None:
    """The cluster's authority, while etcd still trusts it."""
    common = parse_authority(observed.get("Secret", settings.ca_secret) or {})
    return common if common and any(pem in common.bundle() for pem in own.retired) else None


def _members(observed: Observed) -> list[Manifest]:
    return [item for item in observed.workloads(etcd.NAME) if item["spec"].get("replicas") != 0]


def _started_with(observed: Observed, authority: tls.Authority) -> bool:
    """Every member that runs has read its bundle. No time tells that: while one is down, the others do not restart."""
    trust = etcd.trust_of(authority.bundle())
    return all(
        (item["spec"]["template"]["metadata"].get("annotations") or {}).get(names.ANNOTATION_TRUST, "") == trust
        and not restarting(item)
        for item in _members(observed)
    )


def _known(settings: Settings, observed: Observed, own: tls.Authority) -> bool:
    """Every member has started with both authorities, and every MDS has the certificate that is for etcd alone."""
    members = _members(observed)
    servers = observed.workloads("mds")
    trust, secret = etcd.trust_of(own.bundle()), settings.tls_secret(names.ETCD_CLIENT)
    annotations = [item["spec"]["template"]["metadata"].get("annotations") or {} for item in members]
    volumes = [item["spec"]["template"]["spec"]["volumes"] for item in servers]
    return (
        all(map(settled, [*members, *servers]))
        and all(each.get(names.ANNOTATION_TRUST) == trust for each in annotations)
        and all(any((one.get("secret") or {}).get("secretName") == secret for one in each) for each in volumes)
    )
