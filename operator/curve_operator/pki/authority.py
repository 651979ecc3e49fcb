"""A cluster's certificate authority (CA): issuing and renewing certificates, and rotating the CA itself.

The current time is always passed in as a timezone-aware datetime.

A *leaf* is a certificate that the CA issues. Peers accept the leaves of every CA in their *trust bundle*. A rotation
never presents a leaf that a peer does not trust yet, because it takes three steps:

1. CA_RENEW_BEFORE ahead of its expiry, the CA gets a successor, which is in the bundle but does not sign.
2. CA_OVERLAP later, the successor signs, and the leaves are reissued. The old CA is *retired*, but stays in the bundle.
3. The retired CA leaves the bundle when it has expired.

A *replacement* after a leak takes the same steps, but waits for the pods to confirm each one, and not for the clock.
"""

import ipaddress
from dataclasses import dataclass, replace
from datetime import datetime, timedelta

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from curve_storage.rpc.caller_identity import SCHEME

CA_LIFETIME = timedelta(days=3650)
CA_RENEW_BEFORE = timedelta(days=730)
CA_OVERLAP = timedelta(days=1)
"""The time that daemons get to load a new CA before it starts to sign certificates."""
LEAF_LIFETIME = timedelta(days=365)
LEAF_RENEW_BEFORE = timedelta(days=120)
CLOCK_SKEW = timedelta(days=1)
"""How far certificates are backdated, so that machines with a slow clock accept them."""
_SKIPPED_OVERLAP = CA_OVERLAP + CLOCK_SKEW
"""How much further the new CA of a replacement is backdated.

Leaves move to a new CA only once it is CA_OVERLAP old, so that all peers trust it. In a replacement the pods confirm
their trust instead, so the CA is made to look that old at once. Nodes apply the same rule by their own clocks. With
CLOCK_SKEW added, the CA looks old enough on a slow clock too.
"""


@dataclass(frozen=True)
class KeyPair:
    """A certificate and its private key, both in PEM format."""

    cert: bytes
    key: bytes

    @property
    def certificate(self) -> x509.Certificate:
        return x509.load_pem_x509_certificate(self.cert)


@dataclass(frozen=True)
class Authority:
    """A CA and the state of its rotation.

    Attributes:
        current: The key pair that signs.
        upcoming: The next key pair. It is already trusted, and signs after CA_OVERLAP.
        retired: Certificates of earlier CAs that are still trusted.
    """

    current: KeyPair
    upcoming: KeyPair | None = None
    retired: tuple[bytes, ...] = ()

    def bundle(self) -> bytes:
        """Return the trust bundle: all trusted CA certificates in PEM format."""
        parts = [self.current.cert, *([self.upcoming.cert] if self.upcoming else []), *self.retired]
        return b"".join(part if part.endswith(b"\n") else part + b"\n" for part in parts)


def new_authority(cluster: str, now: datetime, retired: tuple[bytes, ...] = ()) -> Authority:
    """Generate a CA. `retired` are certificates of CAs whose keys are lost but which the daemons still trust."""
    return Authority(_self_signed(cluster, now), None, retired)


def is_parsable(cert: bytes) -> bool:
    try:
        x509.load_pem_x509_certificate(cert)
    except ValueError:
        return False
    return True


def add_successor(authority: Authority, cluster: str, now: datetime) -> Authority:
    """Begin a replacement after a leak: trust a new CA. An upcoming one has leaked too, and will never sign."""
    abandoned = (authority.upcoming.cert,) if authority.upcoming else ()
    return Authority(authority.current, _self_signed(cluster, now - _SKIPPED_OVERLAP), (*authority.retired, *abandoned))


def activate_upcoming(authority: Authority) -> Authority:
    """Let the upcoming CA sign, while the current one stays trusted."""
    if authority.upcoming is None:
        return authority
    return Authority(authority.upcoming, None, (authority.current.cert, *authority.retired))


def rotate(authority: Authority, cluster: str, now: datetime, *, is_paused: bool = False) -> tuple[Authority, str]:
    """Return the CA after the next rotation step, and the reason for the step, which is "" if none is due.

    `is_paused` suspends the steps that the clock triggers, because the caller waits for the pods instead. Wrong dates
    are still repaired.
    """
    # A CA that was created while the clock was ahead is not valid yet, and neither is anything that it has signed.
    if any(is_premature(pair.cert, now) for pair in (authority.current, authority.upcoming) if pair):
        # During a replacement, the corrected CA must still look old enough to sign, as `add_successor` made it.
        issued = now - _SKIPPED_OVERLAP if is_paused else now
        upcoming = authority.upcoming and _correct_dates(authority.upcoming, now, issued)
        corrected = Authority(_correct_dates(authority.current, now, issued), upcoming, authority.retired)
        return corrected, "correcting the dates of a CA that is not valid yet, because a clock is or was wrong"
    if is_paused:
        return authority, ""
    pruned = replace(authority, retired=tuple(pem for pem in authority.retired if expires_at(pem) > now))
    expiry = expires_at(authority.current.cert)
    if authority.upcoming is None and expiry - now < CA_RENEW_BEFORE:
        with_successor = replace(pruned, upcoming=_self_signed(cluster, now))
        return with_successor, f"distributing a new CA: the current one expires on {expiry:%Y-%m-%d}"
    if authority.upcoming is not None and now - issued_at(authority.upcoming.cert) >= CA_OVERLAP:
        return activate_upcoming(pruned), "activating the new CA: it has been distributed to all daemons"
    if pruned != authority:
        return pruned, "removing an expired CA from the trust bundle"
    return authority, ""


def is_premature(cert: bytes, now: datetime) -> bool:
    """Return whether the certificate is not valid yet. Return False if it cannot be parsed."""
    return is_parsable(cert) and now < x509.load_pem_x509_certificate(cert).not_valid_before_utc


def has_corrected_dates(cert: bytes) -> bool:
    """Return whether a CA was signed again with an earlier start, which makes it valid for longer than usual."""
    return is_parsable(cert) and expires_at(cert) - issued_at(cert) > CA_LIFETIME


def expires_soon(cert: bytes, now: datetime) -> bool:
    """Return whether the certificate expires within LEAF_RENEW_BEFORE. Return False if it cannot be parsed."""
    try:
        return x509.load_pem_x509_certificate(cert).not_valid_after_utc - now < LEAF_RENEW_BEFORE
    except ValueError:
        return False


def date_problem(cert: bytes, now: datetime) -> str:
    """Return why the dates of a certificate call for a new one, or ""."""
    if is_premature(cert, now):
        return "the certificate is not valid yet"
    return "the certificate expires soon" if expires_soon(cert, now) else ""


def is_signed_by(cert: bytes, authority: Authority) -> bool:
    """Return whether the CA's current key signed the certificate. Return False if it cannot be parsed."""
    return is_parsable(cert) and _signed(x509.load_pem_x509_certificate(cert), authority.current.certificate)


def expires_at(cert: bytes) -> datetime:
    return x509.load_pem_x509_certificate(cert).not_valid_after_utc


def issued_at(cert: bytes) -> datetime:
    """Return when the certificate was issued, correcting for the backdating."""
    return x509.load_pem_x509_certificate(cert).not_valid_before_utc + CLOCK_SKEW


def issue(authority: Authority, name: str, sans: list[str], now: datetime, *, replaces: bytes = b"") -> KeyPair:
    """Generate a key and issue a certificate for it.

    `sans` are the DNS names and IP addresses of a server, and optionally the URI of a role (see `rpc.caller_identity`).
    Every certificate is valid for client authentication. It is also valid for a server if it has a name or address.

    If the certificate `replaces` is not valid yet, either the clock was ahead when it was issued, or it is behind now.
    The new certificate then lasts as long as the old one would have, so that it is valid whichever time is right.
    """
    lifetime = max(LEAF_LIFETIME, expires_at(replaces) - now) if is_premature(replaces, now) else LEAF_LIFETIME
    key = ec.generate_private_key(ec.SECP256R1())
    return _pair(x509.load_pem_x509_certificate(certify(authority, name, sans, key.public_key(), now, lifetime)), key)


def certify(
    authority: Authority,
    name: str,
    sans: list[str],
    key: ec.EllipticCurvePublicKey,
    now: datetime,
    lifetime: timedelta = LEAF_LIFETIME,
) -> bytes:
    """Return a PEM certificate for an existing public key. See `issue` for `sans`."""
    signer = serialization.load_pem_private_key(authority.current.key, password=None)
    assert isinstance(signer, ec.EllipticCurvePrivateKey)
    ca = authority.current.certificate
    entries: list[x509.GeneralName] = []
    for san in dict.fromkeys(sans or [name]):
        try:
            entries.append(x509.IPAddress(ipaddress.ip_address(san)))
        except ValueError:
            entries.append(x509.UniformResourceIdentifier(san) if san.startswith(SCHEME) else x509.DNSName(san))
    serves = any(not san.startswith(SCHEME) for san in sans)
    purposes = [ExtendedKeyUsageOID.CLIENT_AUTH, *([ExtendedKeyUsageOID.SERVER_AUTH] if serves else [])]
    certificate = (
        x509.CertificateBuilder()
        .subject_name(x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, name)]))
        .issuer_name(ca.subject)
        .public_key(key)
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - CLOCK_SKEW)
        .not_valid_after(min(now + lifetime, ca.not_valid_after_utc))
        .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
        .add_extension(_usage(sign_certificates=False), critical=True)
        .add_extension(x509.ExtendedKeyUsage(purposes), critical=False)
        .add_extension(x509.SubjectAlternativeName(entries), critical=False)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key), critical=False)
        .add_extension(_authority_key(ca), critical=False)
        .sign(signer, hashes.SHA256())
    )
    return certificate.public_bytes(serialization.Encoding.PEM)


def renewal_reason(
    cert: bytes, authority: Authority, sans: list[str], now: datetime, *, is_ca_distributed: bool = True
) -> str:
    """Return why the certificate must be reissued, or "" if it is still good.

    `is_ca_distributed` is False while some daemons have not loaded the current CA.
    """
    try:
        certificate = x509.load_pem_x509_certificate(cert)
    except ValueError:
        return "the certificate cannot be parsed"
    signers = [authority.current.certificate]
    # A CA that has replaced a lost one signs from the start, before all peers trust it. Until they do, the leaves of
    # the retired CAs are better than new ones. In an ordinary rotation, the CA is already older than CA_OVERLAP.
    if not is_ca_distributed or now - issued_at(authority.current.cert) < CA_OVERLAP:
        signers += map(x509.load_pem_x509_certificate, authority.retired)
    if not any(_signed(certificate, signer) for signer in signers):
        return "the certificate was not signed by the current CA"
    if now < certificate.not_valid_before_utc:
        return f"the certificate is valid only from {certificate.not_valid_before_utc:%Y-%m-%d}"
    if certificate.not_valid_after_utc - now < LEAF_RENEW_BEFORE:
        return f"the certificate expires on {certificate.not_valid_after_utc:%Y-%m-%d}"
    extension = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    present = {str(name.value) for name in extension}
    lacking = [san for san in sans if san not in present]
    return f"the certificate lacks the name {lacking[0]}" if lacking else ""


def _signed(certificate: x509.Certificate, signer: x509.Certificate) -> bool:
    try:
        certificate.verify_directly_issued_by(signer)
    except Exception:
        return False
    return True


def _self_signed(cluster: str, now: datetime) -> KeyPair:
    key = ec.generate_private_key(ec.SECP256R1())
    name = x509.Name(
        [
            x509.NameAttribute(NameOID.ORGANIZATION_NAME, "curve"),
            x509.NameAttribute(NameOID.COMMON_NAME, f"{cluster} CA {now:%Y%m%d}"[:64]),
        ]
    )
    return _sign_authority(name, key, now - CLOCK_SKEW, now + CA_LIFETIME)


def _correct_dates(pair: KeyPair, now: datetime, issued: datetime) -> KeyPair:
    """Sign a CA that is not valid yet again, as if at the time `issued`.

    It keeps its name, its key and its end. Its certificates therefore stay valid, even if it is `now` that is wrong.
    """
    if not is_premature(pair.cert, now):
        return pair
    key = serialization.load_pem_private_key(pair.key, password=None)
    assert isinstance(key, ec.EllipticCurvePrivateKey)
    return _sign_authority(pair.certificate.subject, key, issued - CLOCK_SKEW, expires_at(pair.cert))


def _sign_authority(name: x509.Name, key: ec.EllipticCurvePrivateKey, start: datetime, end: datetime) -> KeyPair:
    certificate = (
        x509.CertificateBuilder()
        .subject_name(name)
        .issuer_name(name)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(start)
        .not_valid_after(end)
        .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
        .add_extension(_usage(sign_certificates=True), critical=True)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
        .sign(key, hashes.SHA256())
    )
    return _pair(certificate, key)


def _authority_key(ca: x509.Certificate) -> x509.AuthorityKeyIdentifier:
    identifier = ca.extensions.get_extension_for_class(x509.SubjectKeyIdentifier).value
    return x509.AuthorityKeyIdentifier.from_issuer_subject_key_identifier(identifier)


def _usage(*, sign_certificates: bool) -> x509.KeyUsage:
    return x509.KeyUsage(
        digital_signature=True,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        key_cert_sign=sign_certificates,
        crl_sign=sign_certificates,
        encipher_only=False,
        decipher_only=False,
    )


def _pair(certificate: x509.Certificate, key: ec.EllipticCurvePrivateKey) -> KeyPair:
    return KeyPair(
        certificate.public_bytes(serialization.Encoding.PEM),
        key.private_bytes(serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()),
    )
