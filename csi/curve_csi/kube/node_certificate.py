"""This node's certificate: asked of the operator by a CertificateSigningRequest, and kept on the node.

The key never leaves the node. The volume host reads what lies there (`client.node_certificate`), and so needs neither
this process nor Kubernetes to start.
"""

from __future__ import annotations

import asyncio
import base64
from collections.abc import Callable
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any, Final

from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

from curve_csi.kube import client as kubernetes_api
from curve_storage.client import node_certificate
from curve_storage.client.config import load_client_config
from curve_storage.errors import CurveError, PermissionDenied
from curve_storage.rpc.caller_identity import Caller, Role
from curve_storage.rpc.channel import read_pem
from curve_storage.telemetry import logs, metrics

RENEW_AFTER: Final = 1 / 3
"""Of its lifetime. For the rest the operator may be away."""
_KNOWN_AFTER: Final = timedelta(days=1, hours=1)
"""From the start of an authority, which is dated back by a day, until all daemons have read it."""
_LOOK_EVERY: Final = 10.0
_FIRST_PAUSE: Final = 0.1
_LONGEST_PAUSE: Final = 600.0
_REQUESTS: Final = "/apis/certificates.k8s.io/v1/certificatesigningrequests"

log = logs.get("curve_csi.kube.node_certificate")


def fault(cert: bytes, key: bytes, authorities: bytes, node: str, now: datetime) -> str:
    """Why the cluster would not take it for this node's; empty when it is good. All are PEM."""
    try:
        certificate = x509.load_pem_x509_certificate(cert)
        names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
        fits = serialization.load_pem_private_key(key, None).public_key() == certificate.public_key()
    except (ValueError, UnsupportedAlgorithm, x509.ExtensionNotFound, x509.InvalidVersion):
        return "it cannot be read" if cert else "there is none"
    if not fits:
        return "its key is another"
    if Caller(Role.NODE, node).uri not in names.get_values_for_type(x509.UniformResourceIdentifier):
        return "it is another node's"
    if certificate.not_valid_after_utc <= now:
        return f"it has ended at {certificate.not_valid_after_utc:%Y-%m-%d}"
    with suppress(ValueError):
        if any(_signed(certificate, each) for each in x509.load_pem_x509_certificates(authorities)):
            return ""
    return "it is not of this cluster's authority"


def due(cert: bytes, authorities: bytes, now: datetime) -> bool:
    """Whether a good one is to be renewed. Of the authorities the first signs; the others may be taken out soon."""
    certificate = x509.load_pem_x509_certificate(cert)
    start, end = certificate.not_valid_before_utc, certificate.not_valid_after_utc
    signing = x509.load_pem_x509_certificates(authorities)[0]
    if not _signed(certificate, signing) and now >= signing.not_valid_before_utc + _KNOWN_AFTER:
        return True
    return not start <= now < start + (end - start) * RENEW_AFTER


def _start(cert: bytes) -> datetime:
    return x509.load_pem_x509_certificate(cert).not_valid_before_utc


def _signed(certificate: x509.Certificate, authority: x509.Certificate) -> bool:
    try:
        certificate.verify_directly_issued_by(authority)
    except (ValueError, TypeError, InvalidSignature):
        return False
    return True


class NodeCertificate:
    """client: the client file, which says whether the cluster has TLS, and where its authorities are."""

    def __init__(
        self,
        api: kubernetes_api.Api,
        node: str,
        signer: str,
        client: Path,
        folder: Path,
        now: Callable[[], datetime] = lambda: datetime.now(UTC),
    ) -> None:
        self._api = api
        self._node = node
        self._signer = signer
        self._client = client
        self._folder = folder
        self._now = now
        self.problem: str | None = "this node's certificate has not been looked at yet"
        """None while the node can reach the cluster. By this, as readiness, the operator knows that it has one."""

    async def keep(self) -> None:
        """Until cancelled."""
        failures = 0
        while True:
            try:
                failures, pause = 0, _LOOK_EVERY if await self.look() else _LONGEST_PAUSE
            except (CurveError, OSError) as error:
                log.warning("this node gets no new certificate yet", reason=str(error))
                failures += 1
                # a request that the signer has refused stays for an hour; what the API server refuses was never made
                refused = isinstance(error, PermissionDenied) and not str(error.where).startswith(_REQUESTS)
                pause = min(failures**2, _LONGEST_PAUSE if refused else _LOOK_EVERY)
            await asyncio.sleep(pause)

    async def look(self) -> bool:
        """Gets a new one if need be, however long that takes. False: that is due, too, so a clock is wrong. Raises
        CurveError, OSError."""
        tls = load_client_config(self._client, {}).tls
        if tls is None:
            self.problem = None
            return True
        held, private = node_certificate.read(self._folder)
        authorities = read_pem(tls.ca)
        lacking = self._judge(held, private, authorities)
        if not lacking and not due(held, authorities, self._now()):
            return True
        log.info("asking for a certificate", reason=lacking or "it is due", signer=self._signer)
        key = ec.generate_private_key(ec.SECP256R1())
        cert = await self._ask(key)
        private = key.private_bytes(
            serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
        )
        authorities, now = read_pem(tls.ca), self._now()
        why = fault(cert, private, authorities, self._node, now)
        if not why and not lacking and _start(held) <= now < _start(cert):
            why = f"it begins at {_start(cert):%Y-%m-%d}, so the operator's clock or this node's is wrong"
        if why:
            raise PermissionDenied(f"the certificate that was given is of no use: {why}", where=self._signer)
        await asyncio.to_thread(node_certificate.store, self._folder, cert, private)
        self._judge(cert, private, authorities)
        log.info("this node has a new certificate")
        if due(cert, authorities, now):
            log.warning("the new certificate is due already: the operator's clock or this node's is wrong")
            return False
        return True

    def _judge(self, cert: bytes, key: bytes, authorities: bytes) -> str:
        why = fault(cert, key, authorities, self._node, self._now())
        self.problem = (
            f"this node waits for a certificate ({why}): see kubectl get csr, and the operator" if why else None
        )
        end = 0.0 if why else x509.load_pem_x509_certificate(cert).not_valid_after_utc.timestamp()
        metrics.gauge("curve_node_certificate_end_seconds", "When this node's certificate ends; 0: it has none").set(
            end
        )
        return why

    async def _ask(self, key: ec.EllipticCurvePrivateKey) -> bytes:
        subject = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, f"node {self._node}"[:64])])
        request = x509.CertificateSigningRequestBuilder().subject_name(subject).sign(key, hashes.SHA256())
        body = {
            "apiVersion": "certificates.k8s.io/v1",
            "kind": "CertificateSigningRequest",
            "metadata": {
                "generateName": f"curve-{self._node[:40].replace('.', '-')}-",
                "labels": {"app.kubernetes.io/name": "curve-csi"},
            },
            "spec": {
                "signerName": self._signer,
                "usages": ["digital signature", "client auth"],
                "request": base64.b64encode(request.public_bytes(serialization.Encoding.PEM)).decode(),
            },
        }
        name = (await self._api.create(_REQUESTS, body))["metadata"]["name"]
        pause = _FIRST_PAUSE
        while True:
            await asyncio.sleep(pause)
            pause = min(1.5 * pause, _LOOK_EVERY)
            status: dict[str, Any] = (await self._api.read(f"{_REQUESTS}/{name}")).get("status") or {}
            if status.get("certificate"):
                return base64.b64decode(status["certificate"])
            for condition in status.get("conditions") or ():
                if condition["type"] != "Approved":
                    raise PermissionDenied(f"the request was refused: {condition.get('message')}", where=name)
