"""Plan etcd's dedicated certificate authority (CA), which signs only for etcd, the MDS and the operator.

Release 0.1.0 used the cluster CA for everything. Such a cluster migrates in three steps, and all parties trust each
other at every step:

1. Both CAs are trusted and the cluster CA signs. The etcd members and the MDS restart one at a time.
2. The etcd CA signs, once a downgrade to the previous release is no longer possible.
3. When the new certificates have reached the pods, the cluster CA is distrusted and the members restart again.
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
"""The time within which kubelets propagate a changed Secret to their pods."""


def plan_authority(settings: Settings, observed: Observed, hosts: Sequence[str], now: datetime, plan: Plan) -> None:
    """Plan the creation, migration and rotation of the etcd CA and its certificates.

    Args:
        hosts: The DNS names of the members. etcd resolves the names in a peer's certificate and requires the peer's
            address to be among the results.
    """
    if not settings.tls or settings.etcd.external:
        return
    name, wanted = settings.etcd_ca_secret, _certificates(hosts)
    held = {role: observed.get("Secret", settings.tls_secret(role)) for role, _ in wanted}
    own = parse_authority(observed.get("Secret", name) or {})
    if own is None:
        trusted = dict.fromkeys(pem for item in held.values() for pem in split_pem(data(item, "ca.crt")))
        plan.add(StoreAuthority(None, "the etcd CA does not exist yet", tuple(filter(tls.readable, trusted)), name))
        return
    shared = _shared(settings, observed, own)
    leaves, members = [data(item, "tls.crt") for item in held.values()], data(held[etcd.NAME], "tls.crt")
    common = parse_authority(observed.get("Secret", settings.ca_secret) or {})
    if common is None and members:
        # This reconcile recreates the cluster CA. Only afterwards is it known whether etcd still depends on it.
        return
    begun = tls.signed_by(members, own)
    # Trust the cluster CA again if an older operator has put etcd back under it, or if it was rotated during the
    # migration.
    under = split_pem(common.bundle()) if common and not begun and (shared or tls.signed_by(members, common)) else []
    # A CA that the cluster no longer trusts may be compromised. Keep it only while members may still present a
    # certificate that it signed.
    past = common and tls.signed_by(members, common) and now - tls.made(members) >= DELIVERY
    kept = (pem for pem in own.retired if pem in under or not past)
    if (retired := (*kept, *(pem for pem in under if pem not in own.retired))) != own.retired:
        both = replace(own, retired=retired)
        plan.add(StoreAuthority(both, "etcd still uses the cluster CA", secret=name))
        return
    if begun and not own.retired and not observed.etcd.known:
        _plan_restart(observed, name, plan)
    step, reason = tls.advance(own, name, now)
    # With an expired CA no member becomes ready, so the rotation cannot wait for the members to restart.
    ended = own.current.certificate.not_valid_after_utc <= now
    if own.upcoming and not ended and not _started_with(observed, own):
        step, reason = own, ""
    if shared and all(tls.signed_by(leaf, own) and now - tls.made(leaf) >= DELIVERY for leaf in leaves):
        # Also drop CAs that the cluster has stopped trusting in the meantime, because they may be compromised.
        step = replace(step, retired=tuple(pem for pem in step.retired if pem not in own.retired))
        shared, reason = None, "etcd no longer needs to trust the cluster CA"
    if reason:
        plan.add(StoreAuthority(step, reason, secret=name))
    signer = step
    if shared:
        put_off = not begun and downgrade_guard.may_be_open(observed)
        if put_off:
            plan.held.append("etcd accepts every certificate of the cluster CA, and will migrate to a dedicated CA")
        else:
            plan.wait("etcd to migrate to its dedicated certificate authority")
        if put_off or not (begun or _known(settings, observed, step)):
            others = (pem for pem in split_pem(step.bundle()) if pem != shared.current.cert)
            signer = tls.Authority(shared.current, None, tuple(others))
    started = _started_with(observed, step)
    for role, sans in wanted:
        cert, key = data(held[role], "tls.crt"), data(held[role], "tls.key")
        # Members that an older operator has put back under the cluster CA do not trust the etcd CA.
        known = started or tls.signed_by(cert, own)
        why = (
            tls.renewal_reason(cert, signer, sans, now, known=known)
            if cert and key
            else "the certificate does not exist"
        )
        if shared and signer is step and not tls.signed_by(cert, own):
            why = "all etcd members and MDS pods now trust the etcd CA"
        if why or sorted(split_pem(data(held[role], "ca.crt"))) != sorted(split_pem(signer.bundle())):
            plan.add(_issue(settings, signer, role, sans, why or "the CAs changed", None if why else (cert, key)))


def plan_renewal(settings: Settings, observed: Observed, hosts: Sequence[str], now: datetime, plan: Plan) -> None:
    """Renew expiring etcd certificates of a paused or invalid cluster, each with the CA that signed it."""
    secrets = (observed.get("Secret", name) or {} for name in (settings.etcd_ca_secret, settings.ca_secret))
    authorities = [each for each in map(parse_authority, secrets) if each and not tls.ends_soon(each.current.cert, now)]
    for role, sans in _certificates(hosts):
        held = observed.get("Secret", settings.tls_secret(role))
        cert = data(held, "tls.crt")
        signer = next((each for each in authorities if tls.signed_by(cert, each)), None)
        if signer and tls.ends_soon(cert, now):
            others = tuple(pem for pem in split_pem(data(held, "ca.crt")) if pem != signer.current.cert)
            plan.add(
                _issue(
                    settings,
                    tls.Authority(signer.current, None, others),
                    role,
                    sans,
                    "the certificate expires soon",
                    None,
                )
            )


def _plan_restart(observed: Observed, secret: str, plan: Plan) -> None:
    """Restart the members that started before the CA Secret was created.

    This applies to a CA without a predecessor, that is, after all of etcd's Secrets were deleted. The running members
    trust none of the new certificates, so a member that restarted alone would never become ready.
    """
    made = (observed.get("Secret", secret) or {})["metadata"].get("creationTimestamp")
    for pod in (each for each in observed.pods if made and component_of(each) == etcd.NAME):
        metadata = pod["metadata"]
        states = (each.get("state") or {} for each in (pod.get("status") or {}).get("containerStatuses") or ())
        started = next((state["running"].get("startedAt") for state in states if "running" in state), None)
        # Check the pod's creation time too, because the node's clock may be behind.
        times = (started, metadata.get("creationTimestamp"))
        if all(each and moment(each) < moment(made) for each in times) and not metadata.get("deletionTimestamp"):
            why = f"{metadata['name']} was started with a CA that no longer exists"
            plan.add(Delete("v1", "Pod", metadata["name"], why, metadata.get("resourceVersion", "")))


def _certificates(hosts: Sequence[str]) -> list[Certificate]:
    return [Certificate(etcd.NAME, names_of(hosts, ours=False)), Certificate(names.ETCD_CLIENT, [])]


def _issue(
    settings: Settings, signer: tls.Authority, role: str, sans: list[str], why: str, keep: tuple[bytes, bytes] | None
) -> IssueCertificate:
    secret, reason = settings.tls_secret(role), f"certificate of {role}: {why}"
    return IssueCertificate(signer, secret, f"{settings.name}-{role}", tuple(sans), role, reason, keep)


def _shared(settings: Settings, observed: Observed, own: tls.Authority) -> tls.Authority | None:
    """Return the cluster CA if etcd still trusts it, otherwise None."""
    common = parse_authority(observed.get("Secret", settings.ca_secret) or {})
    return common if common and any(pem in common.bundle() for pem in own.retired) else None


def _members(observed: Observed) -> list[Manifest]:
    return [item for item in observed.workloads(etcd.NAME) if item["spec"].get("replicas") != 0]


def _started_with(observed: Observed, authority: tls.Authority) -> bool:
    """Return whether every running member was started with this CA's trust bundle.

    Elapsed time cannot show this, because the rolling restart pauses while any member is down.
    """
    trust = etcd.trust_of(authority.bundle())
    return all(
        (item["spec"]["template"]["metadata"].get("annotations") or {}).get(names.ANNOTATION_TRUST, "") == trust
        and not restarting(item)
        for item in _members(observed)
    )


def _known(settings: Settings, observed: Observed, own: tls.Authority) -> bool:
    """Return whether every member trusts both CAs and every MDS mounts its dedicated etcd client certificate."""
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
