"""A certificate for each node, through Kubernetes' CertificateSigningRequests.

The node plugin makes a key and asks the signer `operator.curve.io/<namespace>.<cluster>`. The API server notes in the
request which pod has made it, and a kubelet gets tokens for its own pods only: so the node in the certificate is that
pod's, whatever the request says.
"""

from __future__ import annotations

import asyncio
import base64
from collections.abc import Mapping, Sequence
from datetime import UTC, datetime, timedelta
from typing import Any, NamedTuple

from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives.asymmetric import ec

from curve_operator import names
from curve_operator.controllers.cluster.secrets import parse_authority
from curve_operator.kube.client import Kube, Manifest
from curve_operator.pki import authority as tls
from curve_storage.errors import CurveError, PermissionDenied, Unavailable
from curve_storage.rpc.caller_identity import Caller, Role
from curve_storage.telemetry import logs

LIFETIME = timedelta(days=90)
ACCOUNT = "curve-csi-node"
_REQUESTS = ("certificates.k8s.io/v1", "CertificateSigningRequest")
_SELECTOR = f"{names.LABEL_NAME}=curve-csi"
_AGAIN = 20
"""Seconds after which a request that could not be answered is looked at again."""
_PAUSE = 2.0

log = logs.get("curve_operator.controllers.node_certificates")


class Addressee(NamedTuple):
    namespace: str
    cluster: str


def addressee(request: Mapping[str, Any]) -> Addressee | None:
    """None: it is another signer's, or has its answer."""
    domain, _, path = request["spec"]["signerName"].partition("/")
    namespace, _, cluster = path.partition(".")
    status = request.get("status") or {}
    ended = status.get("certificate") or any(each["type"] != "Approved" for each in status.get("conditions") or ())
    return Addressee(namespace, cluster) if domain == names.GROUP and cluster and not ended else None


def asking_pod(request: Mapping[str, Any], namespace: str) -> tuple[str, str]:
    """Its name and uid. Raises PermissionDenied."""
    spec, account = request["spec"], f"system:serviceaccount:{namespace}:{ACCOUNT}"
    if spec.get("username") != account:
        raise PermissionDenied(f"{spec.get('username')} has asked, and only {account} may")
    name, uid = ((spec.get("extra") or {}).get(f"authentication.kubernetes.io/pod-{key}") for key in ("name", "uid"))
    if not name or not uid:
        raise PermissionDenied("the token of the request is bound to no pod, and so tells no node")
    return name[0], uid[0]


def node_of(pod: Mapping[str, Any] | None, uid: str) -> str:
    """Raises PermissionDenied."""
    if pod is None or pod["metadata"]["uid"] != uid or not pod["spec"].get("nodeName"):
        raise PermissionDenied("the pod that has asked is on no node")
    return str(pod["spec"]["nodeName"])


def certify(request: Mapping[str, Any], node: str, authority: tls.Authority, now: datetime) -> bytes:
    """PEM. Of the request only the public key is taken. Raises PermissionDenied."""
    try:
        key = x509.load_pem_x509_csr(base64.b64decode(request["spec"]["request"])).public_key()
    except (ValueError, UnsupportedAlgorithm, x509.InvalidVersion):
        key = None
    if not isinstance(key, ec.EllipticCurvePublicKey):
        raise PermissionDenied("the request has no ECDSA key")
    return tls.certify(authority, f"node {node}"[:64], [Caller(Role.NODE, node).uri], key, now, LIFETIME)


async def answer(kube: Kube, request: Manifest, to: Addressee, now: datetime) -> None:
    """Signs or denies it. Raises CurveError when it cannot be told yet which."""
    name = request["metadata"]["name"]

    async def conclude(verdict: str, message: str) -> None:
        if (request.get("status") or {}).get("conditions"):  # approved already, which cannot be taken back
            if verdict == "Approved":
                return
            verdict = "Failed"
        condition = {"type": verdict, "status": "True", "reason": "CurveOperator", "message": message}
        body = {"status": {"conditions": [*((request.get("status") or {}).get("conditions") or ()), condition]}}
        await kube.patch(*_REQUESTS, name, "", body, subresource="status" if verdict == "Failed" else "approval")

    try:
        pod_name, uid = asking_pod(request, to.namespace)
    except PermissionDenied as refusal:
        return await conclude("Denied", refusal.what)
    pod = await kube.get("v1", "Pod", pod_name, to.namespace)
    authority = await _authority(kube, to)
    try:
        node = node_of(pod, uid)
        certificate = certify(request, node, authority, now)
    except PermissionDenied as refusal:
        return await conclude("Denied", refusal.what)
    await conclude("Approved", f"pod {pod_name} is on node {node}")
    signed = {"status": {"certificate": base64.b64encode(certificate).decode()}}
    await kube.patch(*_REQUESTS, name, "", signed, subresource="status")
    log.info("a node has got a certificate", node=node, cluster=f"{to.namespace}/{to.cluster}")


async def _authority(kube: Kube, to: Addressee) -> tls.Authority:
    """That of the cluster's clients, and no other whose Secret has such a name."""
    secret = await kube.get("v1", "Secret", f"{to.cluster}-ca", to.namespace) or {}
    ours = names.labels(to.cluster).items() <= (secret.get("metadata", {}).get("labels") or {}).items()
    authority = parse_authority(secret) if ours else None
    if authority is None:
        raise Unavailable("there is no such cluster with TLS yet", where=f"{to.namespace}/{to.cluster}")
    return authority


async def serve(kube: Kube, namespaces: Sequence[str]) -> None:
    """Until cancelled. namespaces: of the clusters to sign for; none: all."""
    while True:
        try:
            async for request in kube.watch(*_REQUESTS, _SELECTOR, _AGAIN):
                to = addressee(request)
                if to is None or (namespaces and to.namespace not in namespaces):
                    continue
                try:
                    # as it is now: our own approval comes as an event, too
                    fresh = await kube.get(*_REQUESTS, request["metadata"]["name"])
                    if fresh is not None and addressee(fresh) == to:
                        await answer(kube, fresh, to, datetime.now(UTC))
                except CurveError as error:
                    log.warning("a node's request waits", request=request["metadata"]["name"], reason=str(error))
        except CurveError as error:
            log.warning("nodes' requests for certificates cannot be read", reason=str(error))
            await asyncio.sleep(_PAUSE)
