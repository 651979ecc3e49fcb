"""Plan the certificate authority (CA) of etcd, and the two certificates that it signs.

One certificate is for the etcd members, and one for their clients, the MDS and the operator. The Secret of each also
holds the *trust bundle*, `ca.crt`, with the certificates of all CAs that are accepted.

etcd reloads its certificate, but reads the bundle only at startup. A change from CA A to CA B thus takes these steps:

    Step   Bundle   Signer   Then
    1      A, B     A        the members restart one at a time, because the bundle has changed
    2      A, B     B        the certificates are reissued. This step waits until all members have restarted
    3      B        B        the members restart again

In an `Authority`, the signer is `current`. B is `upcoming` in step 1, and A is `retired` in step 2.

If only the Secret of A is lost, B is created with A still in its bundle, and the certificates of A stay in use until
the members have restarted. If all Secrets are lost, see `_plan_restart_after_total_loss`.
"""

from collections.abc import Sequence
from datetime import datetime

from curve_kube.objects.core import Secret
from curve_kube.objects.pods import Pod
from curve_operator import names
from curve_operator.components import etcd
from curve_operator.components.base import CertificateRequest, server_sans
from curve_operator.controllers.cluster.secrets import (
    issue_certificate,
    parse_authority,
    split_pem,
    trusted_certificates,
    update_bundle,
)
from curve_operator.kube.secrets import data
from curve_operator.model.actions import Delete, Plan, StoreAuthority
from curve_operator.model.observed import ObservedCluster, component_of, is_restarting, parse_time
from curve_operator.model.settings import ClusterSettings
from curve_operator.pki import authority as tls


def plan_etcd_ca(
    settings: ClusterSettings, observed: ObservedCluster, hosts: Sequence[str], now: datetime, plan: Plan
) -> None:
    """Plan the creation and rotation of the etcd CA and its certificates. `hosts` are the members' DNS names."""
    if settings.etcd.external:
        return
    stored_ca = parse_authority(observed.get(Secret, settings.etcd_ca_secret))
    if stored_ca is None:
        secrets = [observed.get(Secret, settings.tls_secret(component)) for component, _ in _certificates(hosts)]
        lost_cas = trusted_certificates(secrets)
        plan.add(StoreAuthority(settings.etcd_ca_secret, None, "the etcd CA does not exist yet", lost_cas))
        return
    _plan_restart_after_total_loss(settings, observed, stored_ca, plan)
    is_paused = _is_rotation_paused(settings, observed, stored_ca, now)
    next_ca, reason = tls.rotate(stored_ca, settings.etcd_service, now, is_paused=is_paused)
    if reason:
        plan.add(StoreAuthority(settings.etcd_ca_secret, next_ca, reason))

    is_trusted_by_members = members_trust(observed, next_ca)
    for component, sans in _certificates(hosts):
        secret = observed.get(Secret, settings.tls_secret(component))
        cert = data(secret, "tls.crt")
        # A CA that has taken the place of a lost one must not sign before the members trust it. One that has signed
        # this certificate is past that point.
        may_sign = is_trusted_by_members or tls.is_signed_by(cert, stored_ca)
        if not cert or not data(secret, "tls.key"):
            plan.add(issue_certificate(settings, next_ca, component, sans, "the certificate does not exist"))
        elif cause := tls.renewal_reason(cert, next_ca, sans, now, is_ca_distributed=may_sign):
            plan.add(issue_certificate(settings, next_ca, component, sans, cause))
        elif sorted(split_pem(data(secret, "ca.crt"))) != sorted(split_pem(next_ca.bundle())):
            plan.add(update_bundle(settings, next_ca, component))


def plan_renewal(
    settings: ClusterSettings, observed: ObservedCluster, hosts: Sequence[str], now: datetime, plan: Plan
) -> None:
    """Renew the expiring etcd certificates of a paused or invalid cluster, without changing the CAs that they trust."""
    etcd_ca = parse_authority(observed.get(Secret, settings.etcd_ca_secret))
    if etcd_ca is None or tls.date_problem(etcd_ca.current.cert, now):
        return
    for component, sans in _certificates(hosts):
        secret = observed.get(Secret, settings.tls_secret(component))
        cert = data(secret, "tls.crt")
        if tls.is_signed_by(cert, etcd_ca) and (cause := tls.date_problem(cert, now)):
            # Reproduce the Secret's own bundle, because a changed one would require a restart of the members.
            other_cas = tuple(pem for pem in split_pem(data(secret, "ca.crt")) if pem != etcd_ca.current.cert)
            signer = tls.Authority(etcd_ca.current, retired=other_cas)
            plan.add(issue_certificate(settings, signer, component, sans, cause))


def members_trust(observed: ObservedCluster, authority: tls.Authority) -> bool:
    """Return whether every running member was started with this CA's bundle, whose hash is in its pod template.

    Elapsed time cannot show this, because the rolling restart pauses while any member is down.
    """
    bundle_hash = etcd.trust_hash(authority.bundle())
    members = (each for each in observed.workloads(etcd.NAME) if each.spec.replicas != 0)
    return all(
        each.spec.template.metadata.annotations.get(names.ANNOTATION_TRUST, "") == bundle_hash
        and not is_restarting(each)
        for each in members
    )


def _certificates(hosts: Sequence[str]) -> list[CertificateRequest]:
    # A member accepts a peer only if a name in the peer's certificate resolves to the peer's address.
    # `ours=False` omits the fixed name that clients verify in the certificates of Curve's own daemons.
    return [CertificateRequest(etcd.NAME, server_sans(hosts, ours=False)), CertificateRequest(names.ETCD_CLIENT, [])]


def _is_rotation_paused(
    settings: ClusterSettings, observed: ObservedCluster, authority: tls.Authority, now: datetime
) -> bool:
    """Return whether the routine rotation of the CA must not take its next step yet."""
    # The replacement of the credentials after a leak takes the steps itself.
    if settings.credentials.is_pending_for(observed.get(Secret, settings.etcd_ca_secret)):
        return True
    # With an expired CA no member becomes ready, so their restarts would never end.
    if tls.expires_at(authority.current.cert) <= now:
        return False
    has_successor = authority.upcoming is not None
    return has_successor and not members_trust(observed, authority)


def _plan_restart_after_total_loss(
    settings: ClusterSettings, observed: ObservedCluster, authority: tls.Authority, plan: Plan
) -> None:
    """Restart the members together if all of etcd's Secrets were deleted and have been recreated.

    The running members trust only the lost CA, so one that restarted alone would never become ready. The signs are that
    etcd does not answer, that the Secrets have only one CA, and that the members are older than the Secret of that CA.
    """
    etcd_answers = observed.etcd.known
    members_cert = data(observed.get(Secret, settings.tls_secret(etcd.NAME)), "tls.crt")
    is_only_ca = tls.is_signed_by(members_cert, authority) and not authority.retired
    # While the Secrets move to new names after a leak, the CA's Secret is new, but the CA is not.
    is_moving = bool(settings.superseded_secrets(observed.objects.of_kind(Secret)))
    if etcd_answers or not is_only_ca or is_moving:
        return
    ca_secret = observed.get(Secret, settings.etcd_ca_secret)
    if ca_secret is None or not ca_secret.metadata.creation_timestamp:
        return
    ca_created = parse_time(ca_secret.metadata.creation_timestamp)
    for pod in observed.pods:
        if component_of(pod) == etcd.NAME and not pod.is_deleting and _was_started_before(pod, ca_created):
            cause = f"{pod.name} was started with a CA that no longer exists"
            plan.add(Delete(Pod, pod.name, cause, pod.metadata.resource_version))


def _was_started_before(pod: Pod, moment: datetime) -> bool:
    started = next((each.state.running.started_at for each in pod.status.container_statuses if each.state.running), "")
    # Check the pod's creation time too, because the node's clock may be behind.
    return all(time and parse_time(time) < moment for time in (started, pod.metadata.creation_timestamp))
