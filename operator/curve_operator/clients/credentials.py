"""Ask pods which certificates and token keys they use.

The reconciler of a cluster learns from this which pods have loaded new credentials. Curve's daemons report theirs over
HTTP. For etcd, the certificate is taken from a TLS handshake.
"""

import asyncio
import ssl
from collections.abc import Sequence

import aiohttp
import msgspec

from curve_kube.objects.pods import Pod
from curve_operator.model.observed import component_of, named_port
from curve_storage.system.network import join_address
from curve_storage.telemetry.credentials import PATH, CredentialReport

TIMEOUT_SECONDS = 3.0
_MAX_CONCURRENT_QUERIES = 100
_MAX_REPORT_BYTES = 16 * 1024


async def fetch_reports(pods: Sequence[Pod]) -> dict[str, CredentialReport]:
    """Return the report of each pod, by its name. Pods that fail to give one are omitted."""
    reports: dict[str, CredentialReport] = {}
    slots = asyncio.Semaphore(_MAX_CONCURRENT_QUERIES)

    async def query(session: aiohttp.ClientSession, pod: Pod) -> None:
        try:
            async with slots, asyncio.timeout(TIMEOUT_SECONDS):
                is_etcd = component_of(pod) == "etcd"
                reports[pod.name] = await (_query_etcd(pod) if is_etcd else _query_daemon(session, pod))
        except aiohttp.ClientError, msgspec.DecodeError, ValueError, OSError:
            return

    async with aiohttp.ClientSession() as session:
        await asyncio.gather(*(query(session, pod) for pod in pods if pod.status.pod_ip))
    return reports


async def _query_daemon(session: aiohttp.ClientSession, pod: Pod) -> CredentialReport:
    url = f"http://{join_address(pod.status.pod_ip, named_port(pod, 'http'))}{PATH}"
    async with session.get(url, allow_redirects=False, auto_decompress=False, raise_for_status=True) as response:
        if response.content_length is None or response.content_length > _MAX_REPORT_BYTES:
            raise ValueError("the report is too long")
        return msgspec.json.decode(await response.read(), type=CredentialReport)


async def _query_etcd(pod: Pod) -> CredentialReport:
    """Return the certificate that an etcd member presents. The caller checks who has signed it."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    _, writer = await asyncio.open_connection(pod.status.pod_ip, named_port(pod, "client"), ssl=context)
    try:
        presented = writer.get_extra_info("ssl_object").getpeercert(binary_form=True)
    finally:
        writer.transport.abort()
    return CredentialReport(certificates=[ssl.DER_cert_to_PEM_cert(presented)])
