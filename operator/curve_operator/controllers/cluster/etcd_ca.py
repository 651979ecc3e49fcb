"""Plan etcd's dedicated certificate authority (CA), which signs only for etcd, the MDS and the operator.

The *trust bundle* consists of the current CA, an `upcoming` one that does not sign yet, and `retired` ones that no
longer do. etcd reads the bundle only at startup. A new CA therefore goes into the bundle first, which restarts the
members one at a time, and signs certificates only when all of them have restarted. If only the CA's Secret is lost, the
CAs that the other Secrets still list become the retired ones of a new CA, and the same procedure follows.

There are two certificates, one for the members and one for their clients. Each has a Secret of its own, which also
holds a copy of the bundle as `ca.crt`. A *member* is one etcd instance.
"""

from __future__ import annotations

from collections.abc import Sequence
from datetime import datetime

from curve_kube.objects.core import Secret
from curve_kube.objects.pods import Pod
from curve_operator import names
from curve_operator.components import etcd
from curve_operator.components.base import CertificateRequest, server_sans
from curve_operator.controllers.cluster.secrets import issue_certificate, parse_authority, split_pem
from curve_operator.kube.secrets import data
from curve_operator.model.actions import Delete, Plan, StoreAuthority
from curve_operator.model.observed import (
    ObservedCluster,
    component_of,
    is_restarting,
    parse_time,
)
from curve_operator.model.settings import ClusterSettings
from curve_operator.pki import authority as tls


def plan_etcd_ca(
    settings: ClusterSettings, observed: ObservedCluster, hosts: Sequence[str], now: datetime, plan: Plan
) -> None:
    """Plan the creation and rotation of the etcd CA and its certificates.

    Args:
        hosts: The DNS names of the members. etcd resolves the names in a peer's certificate and requires the peer's
            address to be among the results.
    """
    if settings.etcd.external:
        return
    name = settings.etcd_ca_secret
    desired = _certificates(hosts)
    existing = {component: observed.get(Secret, settings.tls_secret(component)) for component, _ in desired}
    etcd_ca = parse_authority(observed.get(Secret, name))
    if etcd_ca is None:
        trusted = dict.fromkeys(pem for item in existing.values() for pem in split_pem(data(item, "ca.crt")))
        plan.add(StoreAuthority(None, "the etcd CA does not exist yet", tuple(filter(tls.is_parsable, trusted)), name))
        return
    # Recover from the loss of all Secrets. The running members then trust only the lost CA, and refuse every new
    # certificate. A rolling restart cannot help, so they restart together. These are the signs:
    #
    #   - The Secrets have only the new CA: it has signed the members' certificate, and none is retired.
    #   - etcd does not answer the operator (`observed.etcd.known` is False).
    #
    # An ordinary outage shows the same signs, but `_plan_restart` spares pods that are newer than the CA.
    trusts_one_ca = tls.is_signed_by(data(existing[etcd.NAME], "tls.crt"), etcd_ca) and not etcd_ca.retired
    if trusts_one_ca and not observed.etcd.known:
        _plan_restart(observed, name, plan)
    # The upcoming CA becomes current only when all members trust it. With an expired CA no member becomes ready,
    # however, so the rotation cannot wait for them then.
    expired = etcd_ca.current.certificate.not_valid_after_utc <= now
    awaits_restarts = etcd_ca.upcoming is not None and not expired and not members_trust(observed, etcd_ca)
    # A replacement after a leak, which `spec.credentials` requests, takes its own steps, so the rotation pauses.
    is_being_replaced = settings.credentials.is_pending_for(observed.get(Secret, name))
    # `step` is the CA as it will be after this reconcile. The certificates are planned against that.
    step, reason = tls.rotate(etcd_ca, name, now, hold=awaits_restarts or is_being_replaced)
    if reason:
        plan.add(StoreAuthority(step, reason, secret=name))
    # `started` means that every member was started with the bundle of that CA, and so trusts it.
    started = members_trust(observed, step)
    for component, sans in desired:
        cert = data(existing[component], "tls.crt")
        key = data(existing[component], "tls.key")
        # This `known` is unrelated to `observed.etcd.known`. It means that the current CA is safe to sign with: all
        # members trust it, or it has signed this certificate already. Otherwise it may have just replaced a lost CA,
        # and members would refuse its certificates. `renewal_reason` then accepts one from a retired CA.
        known = started or tls.is_signed_by(cert, etcd_ca)
        cause = (
            tls.renewal_reason(cert, step, sans, now, known=known) if cert and key else "the certificate does not exist"
        )
        if cause or sorted(split_pem(data(existing[component], "ca.crt"))) != sorted(split_pem(step.bundle())):
            # If only the bundle has changed, the certificate and its key stay.
            keep = None if cause else (cert, key)
            plan.add(issue_certificate(settings, step, component, sans, cause or "the CAs changed", keep))


def plan_renewal(
    settings: ClusterSettings, observed: ObservedCluster, hosts: Sequence[str], now: datetime, plan: Plan
) -> None:
    """Renew the expiring etcd certificates of a paused or invalid cluster, without changing the CAs that they trust."""
    etcd_ca = parse_authority(observed.get(Secret, settings.etcd_ca_secret))
    if etcd_ca is None or tls.date_problem(etcd_ca.current.cert, now):
        return
    for component, sans in _certificates(hosts):
        existing = observed.get(Secret, settings.tls_secret(component))
        cert = data(existing, "tls.crt")
        if tls.is_signed_by(cert, etcd_ca) and (cause := tls.date_problem(cert, now)):
            # Reproduce the Secret's own bundle, because a changed one would require a restart of the members.
            others = tuple(pem for pem in split_pem(data(existing, "ca.crt")) if pem != etcd_ca.current.cert)
            signer = tls.Authority(etcd_ca.current, None, others)
            plan.add(issue_certificate(settings, signer, component, sans, cause))


def _plan_restart(observed: ObservedCluster, secret: str, plan: Plan) -> None:
    """Restart the etcd members that were started before the Secret of the etcd CA was created.

    This applies to a CA without a predecessor, that is, after all of etcd's Secrets were deleted. The running members
    trust none of the new certificates, so a member that restarted alone would never become ready.
    """
    stored = observed.get(Secret, secret)
    if stored is None or not stored.metadata.creation_timestamp:
        return
    created = parse_time(stored.metadata.creation_timestamp)
    for pod in observed.pods:
        if component_of(pod) != etcd.NAME or pod.is_deleting:
            continue
        started = next(
            (each.state.running.started_at for each in pod.status.container_statuses if each.state.running), ""
        )
        # Check the pod's creation time too, because the node's clock may be behind.
        if all(time and parse_time(time) < created for time in (started, pod.metadata.creation_timestamp)):
            cause = f"{pod.name} was started with a CA that no longer exists"
            plan.add(Delete(Pod, pod.name, cause, pod.metadata.resource_version))


def _certificates(hosts: Sequence[str]) -> list[CertificateRequest]:
    return [CertificateRequest(etcd.NAME, server_sans(hosts, ours=False)), CertificateRequest(names.ETCD_CLIENT, [])]


def members_trust(observed: ObservedCluster, authority: tls.Authority) -> bool:
    """Return whether every running member was started with this CA's trust bundle.

    Elapsed time cannot show this, because the rolling restart pauses while any member is down.
    """
    trust = etcd.trust_hash(authority.bundle())
    return all(
        item.spec.template.metadata.annotations.get(names.ANNOTATION_TRUST, "") == trust and not is_restarting(item)
        for item in observed.workloads(etcd.NAME)
        if item.spec.replicas != 0
    )
