"""Query the /readyz endpoint of running daemons to learn why they are not ready."""

import asyncio
from collections.abc import Sequence

import aiohttp

from curve_kube.objects.pods import Pod
from curve_operator.model.observed import ready_since
from curve_storage.system.network import join_address

TIMEOUT = 2.0
"""Seconds to wait for a pod's /readyz reply. It is short, so that an unresponsive pod does not delay a reconcile."""
MAX_PODS = 8
"""The maximum number of pods queried in one reconcile. The status shows fewer than that."""
MAX_REASON_LENGTH = 400
"""The maximum number of characters that are kept of a pod's explanation of why it is not ready."""


def unready_pods(pods: Sequence[Pod]) -> list[tuple[str, str]]:
    """Return the name and IP address of each pod that is running but not ready."""
    found = []
    for pod in pods:
        if pod.status.phase == "Running" and pod.status.pod_ip and ready_since(pod) is None:
            found.append((pod.name, pod.status.pod_ip))
    return found


async def fetch_readiness_errors(pods: Sequence[Pod], port: int) -> dict[str, str]:
    """Return the reason that each unready pod gives, by pod name. Pods that fail to give one are omitted."""
    targets = unready_pods(pods)[:MAX_PODS]
    if not targets:
        return {}
    async with aiohttp.ClientSession(timeout=aiohttp.ClientTimeout(total=TIMEOUT)) as session:
        reasons = await asyncio.gather(*(_query_readyz(session, address, port) for _, address in targets))
    return {name: text for (name, _), text in zip(targets, reasons, strict=True) if text}


async def _query_readyz(session: aiohttp.ClientSession, address: str, port: int) -> str:
    try:
        # A kubelet chooses the address of its pods, so a redirect could lead the operator anywhere.
        url = f"http://{join_address(address, port)}/readyz"
        async with session.get(url, allow_redirects=False) as response:
            if response.status != 503:
                return ""
            text = (await response.content.read(4 * MAX_REASON_LENGTH)).decode(errors="replace").strip()
    except aiohttp.ClientError, TimeoutError, OSError:
        return ""
    return text.splitlines()[0][:MAX_REASON_LENGTH] if text else ""
