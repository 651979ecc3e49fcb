"""Obtain and renew a client certificate from the operator, using a CertificateSigningRequest.

The node plugin gets the certificate of its node, and the controller an administrator's. The private key never leaves
the node. The volume host reads the node's stored files (see `client.node_certificate`), so it can start without this
process or Kubernetes.
"""

import asyncio
import base64
from collections.abc import Callable
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Final

from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

from curve_kube.client import KubeClient
from curve_kube.objects.access import CertificateSigningRequest
from curve_storage.aio.backoff import Backoff
from curve_storage.aio.repeat import note_progress, repeat
from curve_storage.client import node_certificate
from curve_storage.client.config import load_client_config
from curve_storage.errors import ConfigError, PermissionDenied
from curve_storage.rpc.caller_identity import Caller
from curve_storage.rpc.channel import read_pem
from curve_storage.telemetry import logs, metrics

RENEW_AFTER: Final = 1 / 3
"""The fraction of its lifetime after which a certificate is renewed. The rest is a margin for operator outages."""
_CA_PROPAGATION_TIME: Final = timedelta(days=1, hours=1)
"""How long after a new CA's notBefore time all daemons can be assumed to trust it.

This is one hour, plus the day by which the CA's certificate is backdated.
"""
_CHECK_INTERVAL: Final = 10.0
_INITIAL_POLL_DELAY: Final = 0.1
_MAX_RETRY_DELAY: Final = 600.0

log = logs.get("curve_csi.kube.node_certificate")


def find_certificate_problem(cert: bytes, key: bytes, ca_bundle: bytes, holder: Caller, now: datetime) -> str:
    """Return why the cluster would reject the certificate for this holder, or '' if it is valid. All inputs are PEM."""
    try:
        certificate = x509.load_pem_x509_certificate(cert)
        names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
        fits = serialization.load_pem_private_key(key, None).public_key() == certificate.public_key()
    except ValueError, UnsupportedAlgorithm, x509.ExtensionNotFound, x509.InvalidVersion:
        return "the certificate cannot be read" if cert else "there is no certificate"
    if not fits:
        return "the private key does not match the certificate"
    if holder.uri not in names.get_values_for_type(x509.UniformResourceIdentifier):
        return "the certificate belongs to another node"
    if certificate.not_valid_after_utc <= now:
        return f"the certificate expired on {certificate.not_valid_after_utc:%Y-%m-%d}"
    with suppress(ValueError):
        if any(_is_signed_by(certificate, each) for each in x509.load_pem_x509_certificates(ca_bundle)):
            return ""
    return "the certificate was not issued by this cluster's CA"


def is_renewal_due(cert: bytes, ca_bundle: bytes, now: datetime) -> bool:
    """Return whether a valid certificate should be renewed.

    The first CA in the bundle is the one that signs. The others may be removed soon, so their certificates are renewed
    early.
    """
    certificate = x509.load_pem_x509_certificate(cert)
    start, end = certificate.not_valid_before_utc, certificate.not_valid_after_utc
    signing = x509.load_pem_x509_certificates(ca_bundle)[0]
    # Wait until all daemons trust the new CA, because they would reject its certificates before that.
    if not _is_signed_by(certificate, signing) and now >= signing.not_valid_before_utc + _CA_PROPAGATION_TIME:
        return True
    # A certificate that is not valid yet is also renewed.
    return not start <= now < start + (end - start) * RENEW_AFTER


def _valid_from(cert: bytes) -> datetime:
    return x509.load_pem_x509_certificate(cert).not_valid_before_utc


def _is_signed_by(certificate: x509.Certificate, authority: x509.Certificate) -> bool:
    try:
        certificate.verify_directly_issued_by(authority)
    except ValueError, TypeError, InvalidSignature:
        return False
    return True


class _SignerRefused(PermissionDenied):
    """The operator has denied a request, or has issued an unusable certificate."""


class NodeCertificate:
    """Keeps the certificate of `holder`, a node or an administrator, valid.

    The `client` argument is the path of the client configuration, which says where the cluster's CA bundle is.
    """

    def __init__(
        self,
        kube: KubeClient,
        holder: Caller,
        signer: str,
        client: Path,
        directory: Path,
        now: Callable[[], datetime] = lambda: datetime.now(UTC),
    ) -> None:
        self._kube = kube
        self._holder = holder
        self._signer = signer
        self._client = client
        self._directory = directory
        self._now = now
        self._backoff = Backoff(1.0, _MAX_RETRY_DELAY)
        self._pause = _CHECK_INTERVAL
        self.problem: str | None = "this node's certificate has not been checked yet"
        """Why the node cannot authenticate, or None. The operator learns this from the pod's readiness."""

    async def run(self) -> None:
        """Check and renew the certificate periodically until the task is cancelled."""
        await repeat(
            "node certificate",
            self._check,
            interval=lambda: self._pause,
            log=log,
            failure="failed to obtain a new node certificate; retrying",
        )

    async def _check(self) -> None:
        """Renew the certificate if that is needed, and choose the pause before the next check."""
        try:
            self._pause = _CHECK_INTERVAL if await self.renew_if_needed() else _MAX_RETRY_DELAY
        # Back off longer if the signer refused, because each refused request stays for an hour. A request that the API
        # server refused was never created.
        except _SignerRefused:
            self._pause = self._backoff.next()
            raise
        except Exception:
            self._pause = min(self._backoff.next(), _CHECK_INTERVAL)
            raise
        self._backoff.reset()

    async def renew_if_needed(self) -> bool:
        """Request a new certificate if one is needed, and wait for it without a timeout.

        Returns False if the new certificate is already due for renewal, which means that a clock is wrong. Raises
        CurveError or OSError.
        """
        tls = load_client_config(self._client, {}).tls
        if tls is None:
            raise ConfigError(
                "cannot request a node certificate: the client configuration has no section `tls`",
                where=str(self._client),
                todo="Use the client ConfigMap that the operator has created",
            )
        held, private_pem = node_certificate.read(self._directory)
        ca_bundle = read_pem(tls.ca)
        current_problem = self._update_status(held, private_pem, ca_bundle)
        if not current_problem and not is_renewal_due(held, ca_bundle, self._now()):
            return True
        log.info(
            "requesting a node certificate",
            reason=current_problem or "the certificate is due for renewal",
            signer=self._signer,
        )
        key = ec.generate_private_key(ec.SECP256R1())
        cert = await self._request_certificate(key)
        private_pem = key.private_bytes(
            serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
        )
        ca_bundle = read_pem(tls.ca)
        now = self._now()
        why = find_certificate_problem(cert, private_pem, ca_bundle, self._holder, now)
        # Never replace a working certificate with one that is not valid yet.
        if not why and not current_problem and _valid_from(held) <= now < _valid_from(cert):
            why = (
                f"the certificate is valid only from {_valid_from(cert):%Y-%m-%d}, so the operator's clock or this "
                "node's is wrong"
            )
        if why:
            raise _SignerRefused(f"the issued certificate is unusable: {why}", where=self._signer)
        await asyncio.to_thread(node_certificate.store, self._directory, cert, private_pem)
        self._update_status(cert, private_pem, ca_bundle)
        log.info("stored a new node certificate")
        if is_renewal_due(cert, ca_bundle, now):
            log.warning(
                "the new node certificate is already due for renewal; the operator's clock or this node's is wrong"
            )
            return False
        return True

    def _update_status(self, cert: bytes, key: bytes, ca_bundle: bytes) -> str:
        """Update `problem` and the expiry metric, and return why the certificate is invalid, or ''."""
        why = find_certificate_problem(cert, key, ca_bundle, self._holder, self._now())
        self.problem = (
            f"this pod is waiting for a certificate ({why}): check `kubectl get csr` and the operator's log"
            if why
            else None
        )
        end = 0.0 if why else x509.load_pem_x509_certificate(cert).not_valid_after_utc.timestamp()
        metrics.gauge(
            "curve_node_certificate_expiry_timestamp_seconds",
            "Expiry of this node's certificate as a Unix time; 0 if it has no valid one",
        ).set(end)
        return why

    async def _request_certificate(self, key: ec.EllipticCurvePrivateKey) -> bytes:
        """Create a CertificateSigningRequest, and poll it until the certificate is issued or refused."""
        requester = self._holder.node or "controller"
        subject = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, requester[:64])])
        request = x509.CertificateSigningRequestBuilder().subject_name(subject).sign(key, hashes.SHA256())
        body = {
            "apiVersion": "certificates.k8s.io/v1",
            "kind": "CertificateSigningRequest",
            "metadata": {
                "generateName": f"curve-{requester[:40].replace('.', '-')}-",
                "labels": {"app.kubernetes.io/name": "curve-csi"},
            },
            "spec": {
                "signerName": self._signer,
                "usages": ["digital signature", "client auth"],
                "request": base64.b64encode(request.public_bytes(serialization.Encoding.PEM)).decode(),
            },
        }
        name = (await self._kube.create(CertificateSigningRequest, body))["metadata"]["name"]
        backoff = Backoff(_INITIAL_POLL_DELAY, _CHECK_INTERVAL)
        while True:
            # Waiting for an operator that is down is no hang.
            note_progress()
            await asyncio.sleep(backoff.next())
            status = (await self._kube.require(CertificateSigningRequest, name)).status
            if status.certificate:
                return base64.b64decode(status.certificate)
            for condition in status.conditions:
                # The other types of condition are Denied and Failed.
                if condition.type != "Approved":
                    raise _SignerRefused(
                        f"the certificate signing request was refused: {condition.message}", where=name
                    )
