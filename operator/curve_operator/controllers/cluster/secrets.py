"""Plan a cluster's Secrets: the certificate authority (CA), the components' certificates and the token keyring.

The token keyring holds the keys that sign access tokens. The *trust bundle*, `ca.crt` in each TLS Secret, has the
current CA and, during a rotation, its successor or predecessors. A *rotation* exchanges keys on a schedule. A
*replacement* does so on request after a leak, and is planned by the module `replacement`. While one is pending for a
Secret (`is_pending_for`), the rotation of that Secret pauses.
"""

from collections.abc import Iterable
from datetime import datetime

from curve_kube.objects.core import Secret
from curve_operator import names
from curve_operator.components import COMPONENTS, etcd
from curve_operator.kube.secrets import data
from curve_operator.model.actions import IssueCertificate, Plan, StoreAuthority, StoreKeyring, StoreTrustBundle
from curve_operator.model.observed import ObservedCluster
from curve_operator.model.settings import ClusterSettings
from curve_operator.pki import authority as tls
from curve_operator.pki import keyring
from curve_storage.rpc.caller_identity import ADMINISTRATOR, VIEWER


def plan_secrets(settings: ClusterSettings, observed: ObservedCluster, now: datetime, plan: Plan) -> None:
    """Plan the creation, renewal and rotation of the keyring, the CA and the certificates.

    Planning only decides that a key is needed. The random key is generated when the action is applied.
    """
    _plan_keyring(settings, observed, now, plan)
    secret = observed.get(Secret, settings.ca_secret)
    authority = parse_authority(secret)
    if authority is None:
        # If the CA was lost, its certificate is still in the bundles of the other Secrets. The new bundle keeps it, so
        # that the daemons' certificates stay valid for now. They are planned in the next reconcile, when the CA exists.
        what = "its Secret cannot be parsed" if secret else "the cluster has none yet"
        lost_cas = trusted_certificates(_secrets_outside_etcd(settings, observed))
        plan.add(StoreAuthority(settings.ca_secret, None, f"creating a certificate authority because {what}", lost_cas))
        return
    next_ca, reason = tls.rotate(authority, settings.name, now, is_paused=settings.credentials.is_pending_for(secret))
    if reason:
        plan.add(StoreAuthority(settings.ca_secret, next_ca, reason))
    _plan_node_trust_bundle(settings, observed, next_ca, plan)
    for component, sans in _certificates(settings):
        existing = observed.get(Secret, settings.tls_secret(component))
        cert = data(existing, "tls.crt")
        if not cert or not data(existing, "tls.key"):
            plan.add(issue_certificate(settings, next_ca, component, sans, "the certificate does not exist"))
        elif cause := tls.renewal_reason(cert, next_ca, sans, now):
            plan.add(issue_certificate(settings, next_ca, component, sans, cause))
        elif data(existing, "ca.crt") != next_ca.bundle():
            plan.add(update_bundle(settings, next_ca, component))


def plan_renewal(settings: ClusterSettings, observed: ObservedCluster, now: datetime, plan: Plan) -> None:
    """Renew the certificates of a cluster that is paused or has an invalid spec, because they expire regardless.

    Such a cluster does not get `plan_secrets`. Only dates cause a renewal here, and no CA is created or rotated.
    """
    authority = parse_authority(observed.get(Secret, settings.ca_secret))
    if authority is None or tls.date_problem(authority.current.cert, now):
        # A new certificate is valid only while its CA is, so renewing would not help.
        return
    for component, sans in _certificates(settings):
        name = settings.tls_secret(component)
        if cause := tls.date_problem(data(observed.get(Secret, name), "tls.crt"), now):
            plan.add(issue_certificate(settings, authority, component, sans, cause))


def issue_certificate(
    settings: ClusterSettings, signer: tls.Authority, component: str, sans: list[str], cause: str
) -> IssueCertificate:
    """Return the action that writes a new certificate to a component's TLS Secret."""
    secret = settings.tls_secret(component)
    reason = f"certificate of {component}: {cause}"
    return IssueCertificate(signer, secret, f"{settings.name}-{component}", tuple(sans), component, reason)


def update_bundle(settings: ClusterSettings, authority: tls.Authority, component: str) -> StoreTrustBundle:
    """Return the action that changes only the trust bundle in a component's TLS Secret."""
    reason = f"certificate of {component}: the CAs changed"
    return StoreTrustBundle(authority, settings.tls_secret(component), component, reason)


def list_expiries(settings: ClusterSettings, observed: ObservedCluster) -> dict[str, datetime]:
    """Return when each existing CA and certificate expires, by the name of its component."""
    secrets = {"ca": settings.ca_secret, "etcd-ca": settings.etcd_ca_secret}
    components = [etcd.NAME, names.ETCD_CLIENT, *(name for name, _ in _certificates(settings))]
    secrets |= {component: settings.tls_secret(component) for component in components}
    found = {role: data(observed.get(Secret, name), "tls.crt") for role, name in secrets.items()}
    return {role: tls.expires_at(cert) for role, cert in found.items() if tls.is_parsable(cert)}


def _certificates(settings: ClusterSettings) -> list[tuple[str, list[str]]]:
    """Return the component name and the subject alternative names (SANs) of each certificate that the CA issues.

    A SAN is a host name, an address, or a URI that grants the holder a role, such as that of an administrator.
    """
    found: list[tuple[str, list[str]]] = [each for one in COMPONENTS for each in one.certificates(settings)]
    if settings.dashboard is not None:
        found.append((names.DASHBOARD, [VIEWER.uri]))
    return [*found, ("admin", [ADMINISTRATOR.uri])]


def _plan_node_trust_bundle(
    settings: ClusterSettings, observed: ObservedCluster, authority: tls.Authority, plan: Plan
) -> None:
    """Plan the Secret that the CSI pods mount, which holds only the CA certificates and no private key."""
    existing = observed.get(Secret, settings.trust_secret)
    if data(existing, "ca.crt") != authority.bundle():
        cause = "trust bundle of nodes: " + ("the CAs changed" if existing else "the Secret does not exist")
        plan.add(StoreTrustBundle(authority, settings.trust_secret, "client", cause))


def _plan_keyring(settings: ClusterSettings, observed: ObservedCluster, now: datetime, plan: Plan) -> None:
    secret = observed.get(Secret, settings.keyring_secret)
    document = data(secret, "keyring.json")
    if secret is None or not document:
        plan.add(StoreKeyring("the cluster has no token signing keys yet"))
        return
    history = secret.metadata.annotations.get(names.ANNOTATION_KEYRING, "")
    ring = parse_keyring(secret, now)
    if ring is None:
        plan.wait_for(
            f"Secret {settings.keyring_secret} to be repaired, because it is not a keyring: restore it, or delete it "
            "and restart all daemons"
        )
        return
    if settings.credentials.is_pending_for(secret):
        return
    # Keys of unknown age count as created now. Unless that is stored, they would never become due for rotation.
    if not history:
        plan.add(StoreKeyring("recording the age of the token signing keys", ring.document(), ring.history()))
        return
    # Whether a rotation is due does not depend on the new key, so zeros suffice here. Applying the action repeats the
    # rotation with real randomness.
    _, reason = keyring.rotate(ring, now, lambda size: bytes(size))
    if reason:
        plan.add(StoreKeyring(reason, document, history))


def _secrets_outside_etcd(settings: ClusterSettings, observed: ObservedCluster) -> list[Secret]:
    """Return the current Secrets whose bundles have the cluster's own CA, and not that of etcd."""
    secrets = observed.objects.of_kind(Secret)
    etcd_secrets = (settings.etcd_ca_secret, settings.tls_secret(etcd.NAME), settings.tls_secret(names.ETCD_CLIENT))
    # A replacement copies the Secrets to new names, which supersedes the originals.
    excluded = {*etcd_secrets, *settings.superseded_secrets(secrets)}
    return [secret for secret in secrets if secret.name not in excluded]


def trusted_certificates(secrets: Iterable[Secret | None]) -> tuple[bytes, ...]:
    """Return the distinct CA certificates in the trust bundles of these Secrets."""
    bundles = [data(secret, "ca.crt") for secret in secrets]
    return tuple(dict.fromkeys(pem for bundle in bundles for pem in split_pem(bundle) if tls.is_parsable(pem)))


def parse_keyring(secret: Secret | None, now: datetime) -> keyring.Keyring | None:
    """Return the token keyring stored in the Secret, or None if it is missing or malformed."""
    if secret is None:
        return None
    try:
        return keyring.parse(
            data(secret, "keyring.json"), secret.metadata.annotations.get(names.ANNOTATION_KEYRING, ""), now
        )
    except ValueError, KeyError, TypeError:
        return None


def parse_authority(secret: Secret | None) -> tls.Authority | None:
    """Return the CA stored in the Secret, or None if it is missing or malformed."""
    cert = data(secret, "tls.crt")
    key = data(secret, "tls.key")
    if not cert or not key:
        return None
    try:
        current = tls.KeyPair(cert, key)
        # Reading this property parses the certificate, and raises ValueError if it is malformed.
        _ = current.certificate
        upcoming = None
        if data(secret, "next.crt") and data(secret, "next.key"):
            upcoming = tls.KeyPair(data(secret, "next.crt"), data(secret, "next.key"))
            _ = upcoming.certificate
    except ValueError:
        return None
    return tls.Authority(current, upcoming, tuple(split_pem(data(secret, "retired.crt"))))


def authority_data(authority: tls.Authority) -> dict[str, bytes]:
    """Return the Secret data that stores the CA. This is the inverse of `parse_authority`."""
    found = {"tls.crt": authority.current.cert, "tls.key": authority.current.key, "ca.crt": authority.bundle()}
    if authority.upcoming:
        found.update({"next.crt": authority.upcoming.cert, "next.key": authority.upcoming.key})
    if authority.retired:
        found["retired.crt"] = b"".join(authority.retired)
    return found


def split_pem(bundle: bytes) -> list[bytes]:
    end = b"-----END CERTIFICATE-----\n"
    return [part + end for part in bundle.split(end) if part.strip()]
