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
from curve_operator.components.base import CertificateRequest, server_sans
from curve_operator.controllers.cluster.secrets import parse_authority, split_pem
from curve_operator.kube.secrets import data
from curve_operator.model.actions import Delete, IssueCertificate, Plan, StoreAuthority
from curve_operator.model.observed import (
    Manifest,
    ObservedCluster,
    component_of,
    is_restarting,
    is_rolled_out,
    parse_time,
)
from curve_operator.model.settings import ClusterSettings
from curve_operator.pki import authority as tls
from curve_operator.planning import downgrade_guard

SECRET_PROPAGATION_DELAY = timedelta(minutes=5)
"""The time within which kubelets propagate a changed Secret to their pods."""


def plan_etcd_ca(
    settings: ClusterSettings, observed: ObservedCluster, hosts: Sequence[str], now: datetime, plan: Plan
) -> None:
    """Plan the creation, migration and rotation of the etcd CA and its certificates.

    Args:
        hosts: The DNS names of the members. etcd resolves the names in a peer's certificate and requires the peer's
            address to be among the results.
    """
    if not settings.tls or settings.etcd.external:
        return
    name, desired = settings.etcd_ca_secret, _certificates(hosts)
    existing = {component: observed.get("Secret", settings.tls_secret(component)) for component, _ in desired}
    etcd_ca = parse_authority(observed.get("Secret", name) or {})
    if etcd_ca is None:
        trusted = dict.fromkeys(pem for item in existing.values() for pem in split_pem(data(item, "ca.crt")))
        plan.add(StoreAuthority(None, "the etcd CA does not exist yet", tuple(filter(tls.is_parsable, trusted)), name))
        return
    shared = _trusted_cluster_ca(settings, observed, etcd_ca)
    leaves, members = [data(item, "tls.crt") for item in existing.values()], data(existing[etcd.NAME], "tls.crt")
    cluster_ca = parse_authority(observed.get("Secret", settings.ca_secret) or {})
    if cluster_ca is None and members:
        # This reconcile recreates the cluster CA. Only afterwards is it known whether etcd still depends on it.
        return
    migration_started = tls.is_signed_by(members, etcd_ca)
    # Trust the cluster CA again if an older operator has put etcd back under it, or if it was rotated during the
    # migration.
    cluster_ca_certs = (
        split_pem(cluster_ca.bundle())
        if cluster_ca and not migration_started and (shared or tls.is_signed_by(members, cluster_ca))
        else []
    )
    # A CA that the cluster no longer trusts may be compromised. Keep it only while members may still present a
    # certificate that it signed.
    past = (
        cluster_ca
        and tls.is_signed_by(members, cluster_ca)
        and now - tls.issued_at(members) >= SECRET_PROPAGATION_DELAY
    )
    kept = (pem for pem in etcd_ca.retired if pem in cluster_ca_certs or not past)
    if (retired := (*kept, *(pem for pem in cluster_ca_certs if pem not in etcd_ca.retired))) != etcd_ca.retired:
        both = replace(etcd_ca, retired=retired)
        plan.add(StoreAuthority(both, "etcd still uses the cluster CA", secret=name))
        return
    if migration_started and not etcd_ca.retired and not observed.etcd.known:
        _plan_restart(observed, name, plan)
    step, reason = tls.rotate(etcd_ca, name, now)
    # With an expired CA no member becomes ready, so the rotation cannot wait for the members to restart.
    expired = etcd_ca.current.certificate.not_valid_after_utc <= now
    if etcd_ca.upcoming and not expired and not _members_trust(observed, etcd_ca):
        step, reason = etcd_ca, ""
    if shared and all(
        tls.is_signed_by(leaf, etcd_ca) and now - tls.issued_at(leaf) >= SECRET_PROPAGATION_DELAY for leaf in leaves
    ):
        # Also drop CAs that the cluster has stopped trusting in the meantime, because they may be compromised.
        step = replace(step, retired=tuple(pem for pem in step.retired if pem not in etcd_ca.retired))
        shared, reason = None, "etcd no longer needs to trust the cluster CA"
    if reason:
        plan.add(StoreAuthority(step, reason, secret=name))
    signer = step
    if shared:
        postponed = not migration_started and downgrade_guard.is_downgrade_possible(observed)
        if postponed:
            plan.postponed.append(
                "etcd accepts every certificate of the cluster CA, and will migrate to a dedicated CA"
            )
        else:
            plan.wait_for("etcd to migrate to its dedicated certificate authority")
        if postponed or not (migration_started or _is_etcd_ca_distributed(settings, observed, step)):
            others = (pem for pem in split_pem(step.bundle()) if pem != shared.current.cert)
            signer = tls.Authority(shared.current, None, tuple(others))
    started = _members_trust(observed, step)
    for component, sans in desired:
        cert, key = data(existing[component], "tls.crt"), data(existing[component], "tls.key")
        # Members that an older operator has put back under the cluster CA do not trust the etcd CA.
        known = started or tls.is_signed_by(cert, etcd_ca)
        cause = (
            tls.renewal_reason(cert, signer, sans, now, known=known)
            if cert and key
            else "the certificate does not exist"
        )
        if shared and signer is step and not tls.is_signed_by(cert, etcd_ca):
            cause = "all etcd members and MDS pods now trust the etcd CA"
        if cause or sorted(split_pem(data(existing[component], "ca.crt"))) != sorted(split_pem(signer.bundle())):
            plan.add(
                _issue(settings, signer, component, sans, cause or "the CAs changed", None if cause else (cert, key))
            )


def plan_renewal(
    settings: ClusterSettings, observed: ObservedCluster, hosts: Sequence[str], now: datetime, plan: Plan
) -> None:
    """Renew expiring etcd certificates of a paused or invalid cluster, each with the CA that signed it."""
    secrets = (observed.get("Secret", name) or {} for name in (settings.etcd_ca_secret, settings.ca_secret))
    authorities = [
        each for each in map(parse_authority, secrets) if each and not tls.expires_soon(each.current.cert, now)
    ]
    for component, sans in _certificates(hosts):
        existing = observed.get("Secret", settings.tls_secret(component))
        cert = data(existing, "tls.crt")
        signer = next((each for each in authorities if tls.is_signed_by(cert, each)), None)
        if signer and tls.expires_soon(cert, now):
            others = tuple(pem for pem in split_pem(data(existing, "ca.crt")) if pem != signer.current.cert)
            plan.add(
                _issue(
                    settings,
                    tls.Authority(signer.current, None, others),
                    component,
                    sans,
                    "the certificate expires soon",
                    None,
                )
            )


def _plan_restart(observed: ObservedCluster, secret: str, plan: Plan) -> None:
    """Restart the etcd members that were started before the Secret of the etcd CA was created.

    This applies to a CA without a predecessor, that is, after all of etcd's Secrets were deleted. The running members
    trust none of the new certificates, so a member that restarted alone would never become ready.
    """
    created = (observed.get("Secret", secret) or {})["metadata"].get("creationTimestamp")
    for pod in (each for each in observed.pods if created and component_of(each) == etcd.NAME):
        metadata = pod["metadata"]
        states = (each.get("state") or {} for each in (pod.get("status") or {}).get("containerStatuses") or ())
        started = next((state["running"].get("startedAt") for state in states if "running" in state), None)
        # Check the pod's creation time too, because the node's clock may be behind.
        times = (started, metadata.get("creationTimestamp"))
        if all(each and parse_time(each) < parse_time(created) for each in times) and not metadata.get(
            "deletionTimestamp"
        ):
            cause = f"{metadata['name']} was started with a CA that no longer exists"
            plan.add(Delete("v1", "Pod", metadata["name"], cause, metadata.get("resourceVersion", "")))


def _certificates(hosts: Sequence[str]) -> list[CertificateRequest]:
    return [CertificateRequest(etcd.NAME, server_sans(hosts, ours=False)), CertificateRequest(names.ETCD_CLIENT, [])]


def _issue(
    settings: ClusterSettings,
    signer: tls.Authority,
    component: str,
    sans: list[str],
    cause: str,
    keep: tuple[bytes, bytes] | None,
) -> IssueCertificate:
    secret, reason = settings.tls_secret(component), f"certificate of {component}: {cause}"
    return IssueCertificate(signer, secret, f"{settings.name}-{component}", tuple(sans), component, reason, keep)


def _trusted_cluster_ca(
    settings: ClusterSettings, observed: ObservedCluster, etcd_ca: tls.Authority
) -> tls.Authority | None:
    """Return the cluster CA if etcd still trusts it, otherwise None."""
    cluster_ca = parse_authority(observed.get("Secret", settings.ca_secret) or {})
    return cluster_ca if cluster_ca and any(pem in cluster_ca.bundle() for pem in etcd_ca.retired) else None


def _members(observed: ObservedCluster) -> list[Manifest]:
    return [item for item in observed.workloads(etcd.NAME) if item["spec"].get("replicas") != 0]


def _members_trust(observed: ObservedCluster, authority: tls.Authority) -> bool:
    """Return whether every running member was started with this CA's trust bundle.

    Elapsed time cannot show this, because the rolling restart pauses while any member is down.
    """
    trust = etcd.trust_hash(authority.bundle())
    return all(
        (item["spec"]["template"]["metadata"].get("annotations") or {}).get(names.ANNOTATION_TRUST, "") == trust
        and not is_restarting(item)
        for item in _members(observed)
    )


def _is_etcd_ca_distributed(settings: ClusterSettings, observed: ObservedCluster, etcd_ca: tls.Authority) -> bool:
    """Return whether every member trusts both CAs and every MDS mounts its dedicated etcd client certificate."""
    members = _members(observed)
    servers = observed.workloads("mds")
    trust, secret = etcd.trust_hash(etcd_ca.bundle()), settings.tls_secret(names.ETCD_CLIENT)
    annotations = [item["spec"]["template"]["metadata"].get("annotations") or {} for item in members]
    volumes = [item["spec"]["template"]["spec"]["volumes"] for item in servers]
    return (
        all(map(is_rolled_out, [*members, *servers]))
        and all(each.get(names.ANNOTATION_TRUST) == trust for each in annotations)
        and all(any((one.get("secret") or {}).get("secretName") == secret for one in each) for each in volumes)
    )
