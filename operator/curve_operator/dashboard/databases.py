"""Find the databases that Curve's charts have installed, and read their roles, lag and most expensive statements.

Any tenant can give a pod these labels, so the replies are not trusted: their size and duration are limited.
"""

import asyncio
import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from itertools import chain

import aiohttp
import msgspec

from curve_kube.objects.pods import Pod
from curve_operator import names
from curve_storage.diagnosis.kube import Database, DatabaseMember, Statement
from curve_storage.system.network import join_address

Metrics = Mapping[str, float]

TIMEOUT_SECONDS = 3.0
MAX_REPLY_BYTES = 1 << 20
MAX_STATEMENTS = 10
MAX_STATEMENT_LENGTH = 1000
_MAX_NUMBER = 2**63
"""Numbers in replies must be below this. The comparison also rejects infinity and NaN."""
_SAMPLE = re.compile(
    r"^(patroni_(?:primary|replica|xlog_location|xlog_replayed_location)"
    r"|mysql_(?:global_variables_read_only|heartbeat_(?:now|stored)_timestamp_seconds))(?:\{.*\})? (\S+)$",
    re.MULTILINE,
)


def _describe_postgres(member: DatabaseMember, own: Metrics, everyone: Sequence[Metrics]) -> None:
    if own.get("patroni_primary"):
        member.role = "primary"
    elif own.get("patroni_replica"):
        member.role = "replica"
        # Only a primary reports how much it has written. The members are not read at the same instant.
        written = max(each.get("patroni_xlog_location", 0) for each in everyone)
        if written and (replayed := own.get("patroni_xlog_replayed_location")):
            member.lag_bytes = int(max(written - replayed, 0))


def _describe_mariadb(member: DatabaseMember, own: Metrics, _everyone: Sequence[Metrics]) -> None:
    if (read_only := own.get("mysql_global_variables_read_only")) is not None:
        member.role = "replica" if read_only else "primary"
    # Unlike Seconds_Behind_Master, the age of the source's heartbeat also grows while replication is stopped.
    now, stored = (own.get(f"mysql_heartbeat_{each}_timestamp_seconds") for each in ("now", "stored"))
    if read_only and now and stored:
        member.lag_seconds = max(now - stored, 0)


@dataclass(frozen=True)
class _Engine:
    name: str
    port_name: str
    describe: Callable[[DatabaseMember, Metrics, Sequence[Metrics]], None]


_ENGINES = {
    "curve-postgres": _Engine("PostgreSQL", "patroni", _describe_postgres),
    "curve-mariadb": _Engine("MariaDB", "metrics", _describe_mariadb),
}


async def fetch_databases(pods: Iterable[Pod]) -> list[Database]:
    """Return the databases that the pods belong to. The role of a member that does not answer is unknown."""
    releases: dict[tuple[str, str, str], list[Pod]] = {}
    for pod in pods:
        if pod.is_static:
            continue
        labels = pod.metadata.labels
        if (chart := labels.get(names.LABEL_NAME)) in _ENGINES and _find_port(pod, _ENGINES[chart].port_name):
            key = (pod.namespace, labels.get(names.LABEL_INSTANCE, ""), str(chart))
            releases.setdefault(key, []).append(pod)
    async with aiohttp.ClientSession(timeout=aiohttp.ClientTimeout(total=TIMEOUT_SECONDS)) as http:
        return await asyncio.gather(*(_fetch_database(http, *key, releases[key]) for key in sorted(releases)))


async def _fetch_database(
    http: aiohttp.ClientSession, namespace: str, release: str, chart: str, pods: Sequence[Pod]
) -> Database:
    engine = _ENGINES[chart]
    database = Database(namespace=namespace, name=release, engine=engine.name)
    everyone, statements = await asyncio.gather(
        asyncio.gather(*(_fetch_metrics(http, pod, engine) for pod in pods)),
        asyncio.gather(*(_fetch_statements(http, pod) for pod in pods)),
    )
    database.statements = sorted(chain(*statements), key=lambda each: -each.seconds)[:MAX_STATEMENTS]
    for pod, own in zip(pods, everyone, strict=True):
        member = DatabaseMember(
            pod=pod.name,
            ready=pod.is_ready,
            node=pod.spec.node_name,
            claims=pod.claim_names,
        )
        engine.describe(member, own, everyone)
        database.members.append(member)
    return database


def _find_port(pod: Pod, name: str) -> int:
    """Return the number of a server's port, or 0 for other pods, such as those of a chart's Jobs."""
    ports = (port for container in pod.spec.containers for port in container.ports)
    return next((port.container_port for port in ports if port.name == name), 0)


async def _fetch_metrics(http: aiohttp.ClientSession, pod: Pod, engine: _Engine) -> Metrics:
    """Return the largest value of each metric of interest, or nothing if there is no valid reply."""
    body = await _fetch(http, pod, engine.port_name, "/metrics")
    try:
        samples = [(name, float(value)) for name, value in _SAMPLE.findall(body.decode())]
    except ValueError:
        return {}
    # A metric has one sample for each set of labels. The largest is sorted last, and so replaces the others.
    return dict(sorted((name, value) for name, value in samples if 0 <= value < _MAX_NUMBER))


async def _fetch_statements(http: aiohttp.ClientSession, pod: Pod) -> list[Statement]:
    """Return a server's most expensive statements, or nothing if there is no valid reply."""
    try:
        found = msgspec.json.decode(await _fetch(http, pod, "monitor", "/statements"), type=list[Statement])
    except msgspec.DecodeError, ValueError, RecursionError:
        return []
    return [
        msgspec.structs.replace(each, text=each.text[:MAX_STATEMENT_LENGTH], pod=pod.name)
        for each in found[:MAX_STATEMENTS]
        if 0 < each.calls < _MAX_NUMBER and 0 <= each.seconds < _MAX_NUMBER
    ]


async def _fetch(http: aiohttp.ClientSession, pod: Pod, port_name: str, path: str) -> bytes:
    """Return the body of a pod's reply, which is empty after a failure."""
    port = _find_port(pod, port_name)
    body = bytearray()
    # The address of a finished pod may already belong to another tenant's.
    if pod.status.phase != "Running" or not pod.status.pod_ip or not port:
        return b""
    try:
        async with http.get(f"http://{join_address(pod.status.pod_ip, port)}{path}", allow_redirects=False) as reply:
            async for part in reply.content.iter_any():
                body += part
                if len(body) > MAX_REPLY_BYTES:
                    return b""
    except aiohttp.ClientError, TimeoutError, ValueError:
        return b""
    return bytes(body)
