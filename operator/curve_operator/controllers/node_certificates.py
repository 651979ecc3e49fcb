"""Issue certificates to nodes and CSI controllers through Kubernetes CertificateSigningRequests (CSRs).

A CSI pod generates a key and submits a CSR to the signer `operator.curve.io/<namespace>.<cluster>`. The API server
records which pod submitted it, and a kubelet can obtain tokens only for its own pods. The pod's service account alone
decides the role, whatever the CSR itself claims. A node plugin gets a certificate that names its node, and a controller
gets an administrator's. No pod on a compromised node gets either.

The controller cannot mount the administrator's Secret instead, because the chart does not know its name after a leak.
"""

import base64
from collections.abc import Sequence
from datetime import UTC, datetime, timedelta
from typing import NamedTuple

from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives.asymmetric import ec

from curve_kube import selectors
from curve_kube.client import KubeClient
from curve_kube.objects.access import CertificateSigningRequest
from curve_kube.objects.core import Node, Secret
from curve_kube.objects.custom import CurveCluster
from curve_kube.objects.decoding import from_manifest
from curve_kube.objects.meta import Manifest
from curve_kube.objects.pods import Pod
from curve_operator import names
from curve_operator.api.cluster_spec import Credentials
from curve_operator.api.cluster_status import ClusterStatus
from curve_operator.api.stored_status import read_status
from curve_operator.controllers.cluster.secrets import parse_authority
from curve_operator.model.replacement import is_marked_compromised
from curve_operator.pki import authority as tls
from curve_storage.aio.backoff import Backoff
from curve_storage.aio.repeat import HANG_AFTER_SECONDS, note_progress, repeat
from curve_storage.errors import CurveError, PermissionDenied, Unavailable
from curve_storage.rpc.caller_identity import Caller, CallerRole
from curve_storage.telemetry import logs

LIFETIME = timedelta(days=90)
_ROLES_BY_ACCOUNT = {"curve-csi-node": CallerRole.NODE, "curve-csi-controller": CallerRole.ADMINISTRATOR}
_SELECTOR = selectors.match_labels({names.LABEL_NAME: "curve-csi"})
_WATCH_SECONDS = 20
"""Seconds after which the watch restarts, which retries the CSRs that could not be processed."""
_RETRY_SECONDS = 2.0
"""Seconds to wait after the watch has failed."""

log = logs.get("curve_operator.controllers.node_certificates")


class SignerCluster(NamedTuple):
    """The cluster that a CSR's signer name refers to."""

    namespace: str
    cluster: str


class Requester(NamedTuple):
    """The pod that has submitted a CSR, and the role that its service account is entitled to."""

    pod_name: str
    pod_uid: str
    role: CallerRole


def signer_cluster(request: CertificateSigningRequest) -> SignerCluster | None:
    """Return the cluster that should sign the CSR, or None if it is for another signer or already finished."""
    domain, _, path = request.spec.signer_name.partition("/")
    namespace, _, cluster = path.partition(".")
    ended = request.status.certificate or any(each.type != "Approved" for each in request.status.conditions)
    return SignerCluster(namespace, cluster) if domain == names.GROUP and cluster and not ended else None


def identify_requester(request: CertificateSigningRequest, namespace: str) -> Requester:
    """Return who has submitted the CSR.

    Raises:
        PermissionDenied: The requester is not a pod with one of the CSI driver's service accounts.
    """
    roles = {f"system:serviceaccount:{namespace}:{account}": role for account, role in _ROLES_BY_ACCOUNT.items()}
    if request.spec.username not in roles:
        raise PermissionDenied(
            f"the request was made by {request.spec.username}, but only {' and '.join(roles)} may request certificates"
        )
    name = request.spec.extra.get("authentication.kubernetes.io/pod-name")
    uid = request.spec.extra.get("authentication.kubernetes.io/pod-uid")
    if not name or not uid:
        raise PermissionDenied("the requester's token is not bound to a pod, so its node cannot be determined")
    return Requester(name[0], uid[0], roles[request.spec.username])


def node_of(pod: Pod | None, uid: str) -> str:
    """Return the node of the pod, or raise PermissionDenied if the pod with this UID is gone or not scheduled."""
    if pod is None or pod.uid != uid or not pod.spec.node_name:
        raise PermissionDenied("the requesting pod does not exist or is not scheduled on a node")
    return pod.spec.node_name


def certify(request: CertificateSigningRequest, holder: Caller, authority: tls.Authority, now: datetime) -> bytes:
    """Return a PEM certificate for a node or an administrator. Only the public key is taken from the CSR.

    Raises:
        PermissionDenied: The CSR has no valid ECDSA key.
    """
    try:
        key = x509.load_pem_x509_csr(base64.b64decode(request.spec.request)).public_key()
    except ValueError, UnsupportedAlgorithm, x509.InvalidVersion:
        key = None
    if not isinstance(key, ec.EllipticCurvePublicKey):
        raise PermissionDenied("the request has no ECDSA key")
    name = f"node {holder.node}" if holder.node else "CSI controller"
    return tls.certify(authority, name[:64], [holder.uri], key, now, LIFETIME)


async def process_request(kube: KubeClient, manifest: Manifest, signer: SignerCluster, now: datetime) -> None:
    """Approve and sign the CSR, or deny it.

    Raises:
        CurveError: The decision cannot be made yet.
    """
    request = from_manifest(CertificateSigningRequest, manifest)

    async def add_condition(condition_type: str, message: str) -> None:
        # A CSR with any condition but Approved is finished and never gets here, so one with a condition was approved
        # but not signed. An approval cannot be withdrawn, so a denial is then recorded as Failed.
        if request.status.conditions:
            if condition_type == "Approved":
                return
            condition_type = "Failed"
        condition = {"type": condition_type, "status": "True", "reason": "CurveOperator", "message": message}
        # The patch replaces the whole list, so the existing conditions are copied with all their fields.
        existing = manifest["status"]["conditions"] if request.status.conditions else []
        body = {"status": {"conditions": [*existing, condition]}}
        subresource = "status" if condition_type == "Failed" else "approval"
        await kube.patch(CertificateSigningRequest, request.name, "", body, subresource=subresource)

    try:
        requester = identify_requester(request, signer.namespace)
    except PermissionDenied as refusal:
        return await add_condition("Denied", refusal.what)
    pod = await kube.get(Pod, requester.pod_name, signer.namespace)
    cluster = await kube.get(CurveCluster, signer.cluster, signer.namespace)
    compromised = _compromised_nodes(cluster)
    host = await kube.get(Node, pod.spec.node_name) if pod is not None and pod.spec.node_name else None
    try:
        node = node_of(pod, requester.pod_uid)
        if node in compromised:
            raise PermissionDenied(f"node {node} is listed in spec.credentials.compromisedNodes of the cluster")
        if host is not None and is_marked_compromised(host.metadata.labels, host.spec.taints):
            raise PermissionDenied(
                f"node {node} has the taint {names.TAINT_COMPROMISED} or the label {names.LABEL_COMPROMISED}"
            )
    except PermissionDenied as refusal:
        return await add_condition("Denied", refusal.what)
    # Without a CA, this raises and the CSR is retried after every restart of the watch. The denials therefore come
    # first: a compromised node could otherwise keep the operator busy with CSRs for a cluster that does not exist.
    authority = await _authority(kube, signer, cluster)
    holder = Caller(CallerRole.NODE, node) if requester.role is CallerRole.NODE else Caller(requester.role)
    try:
        certificate = certify(request, holder, authority, now)
    except PermissionDenied as refusal:
        return await add_condition("Denied", refusal.what)
    await add_condition("Approved", f"pod {requester.pod_name} is on node {node}")
    signed = {"status": {"certificate": base64.b64encode(certificate).decode()}}
    await kube.patch(CertificateSigningRequest, request.name, "", signed, subresource="status")
    log.info(
        "issued a node certificate", node=node, role=holder.role.value, cluster=f"{signer.namespace}/{signer.cluster}"
    )


def _compromised_nodes(cluster: CurveCluster | None) -> Sequence[str]:
    """Return the nodes that get no certificate. Only that field is read, so an error elsewhere does not hide them."""
    stored = cluster.spec.get("credentials") if cluster is not None else None
    return Credentials.model_validate(stored or {}).compromised_nodes or ()


async def _authority(kube: KubeClient, signer: SignerCluster, cluster: CurveCluster | None) -> tls.Authority:
    """Return the CA of the cluster that a CSR is addressed to, or raise Unavailable if there is none.

    The Secret's labels are checked, so that an unrelated CA whose Secret has the same name is not used.
    """
    suffix = read_status(ClusterStatus, cluster.status).secret_suffix if cluster is not None else ""
    secret = await kube.get(Secret, f"{signer.cluster}-ca{suffix}", signer.namespace)
    ours = secret is not None and names.labels(signer.cluster).items() <= secret.metadata.labels.items()
    authority = parse_authority(secret) if ours else None
    if authority is None:
        raise Unavailable(
            "the cluster does not exist or has no certificate authority yet",
            where=f"{signer.namespace}/{signer.cluster}",
        )
    return authority


async def serve(kube: KubeClient, namespaces: Sequence[str]) -> None:
    """Process CSRs for the clusters in `namespaces`, or in all namespaces if it is empty, until cancelled."""
    await repeat(
        "node certificates",
        lambda: _process_watched(kube, namespaces),
        interval=0,
        retry=Backoff(_RETRY_SECONDS, _RETRY_SECONDS),
        hang_after=_WATCH_SECONDS + HANG_AFTER_SECONDS,
        restart_helps=True,
        log=log,
        failure="failed to watch certificate signing requests; retrying",
    )


async def _process_watched(kube: KubeClient, namespaces: Sequence[str]) -> None:
    """Process the CSRs that one watch request reports."""
    async for event in kube.watch(CertificateSigningRequest, labels=_SELECTOR, seconds=_WATCH_SECONDS):
        note_progress()
        if event.type not in ("ADDED", "MODIFIED"):
            continue
        request = event.object
        try:
            await _process_if_ours(kube, request, namespaces)
        # Every node can create a request, so a malformed one must not keep the others waiting.
        except Exception as error:
            log.warning(
                "cannot process a node's certificate signing request yet; will retry",
                request=request.name,
                reason=str(error),
                exc_info=not isinstance(error, CurveError),
            )


async def _process_if_ours(kube: KubeClient, request: CertificateSigningRequest, namespaces: Sequence[str]) -> None:
    signer = signer_cluster(request)
    if signer is None or (namespaces and signer.namespace not in namespaces):
        return
    # Read the current state, because the operator's own approval also produces a watch event.
    fresh = await kube.get_manifest(CertificateSigningRequest, request.name)
    if fresh is not None and signer_cluster(from_manifest(CertificateSigningRequest, fresh)) == signer:
        await process_request(kube, fresh, signer, datetime.now(UTC))
