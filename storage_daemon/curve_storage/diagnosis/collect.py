"""Read the state of a cluster from the MDS and from the daemons' metrics. A viewer's certificate is sufficient.

A *target* is a daemon's metrics endpoint, and a *scrape* is one reading of it. A *replica set* combines the copysets of
a pool that have the same disks and state. A *standby copy* is the replication of one volume to a standby site. The MDS
calls its replica moves and leader transfers `operators`.
"""

import asyncio
import ipaddress
import socket
import threading
import time
from collections.abc import Awaitable, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from typing import Final

import aiohttp
from msgspec.structs import replace

from curve_storage.aio.pacing import cooperatively
from curve_storage.client.backups import BackupClient
from curve_storage.diagnosis import convert
from curve_storage.diagnosis.assemble import assemble, without_mds
from curve_storage.diagnosis.kube import Kubernetes
from curve_storage.diagnosis.model import NO_BACKUP_STORE, ClusterState
from curve_storage.diagnosis.samples import MAX_SCRAPE_BYTES, Scrape, Target, parse
from curve_storage.errors import CurveError, NoBackupStore
from curve_storage.proto import backups_pb2, filesystems_pb2, replications_pb2, snapshots_pb2
from curve_storage.proto import mds_pb2 as pb
from curve_storage.rpc.mds_client import MdsClient
from curve_storage.startup.config import TlsFiles
from curve_storage.system.network import host_of
from curve_storage.units import MiB

TIMEOUT_SECONDS: Final = 3.0
"""The time limit of each request."""
_BACKUPS_INTERVAL_SECONDS: Final = 20.0
"""Listing backups sends requests to an object store, which may charge for them."""
_BACKUP_SERVICE: Final = "the snapshotclone service"
_DNS_LOOKUPS: Final = 3
_PAGE_ENTRIES: Final = 2000
_PARSER: Final = ThreadPoolExecutor(1)
"""More threads would not parse faster, and would keep the interpreter lock from the dashboard's requests."""


async def collect_state(
    mds: MdsClient | None,
    tls: TlsFiles | None,
    targets: Sequence[Target],
    kubernetes: Kubernetes | None = None,
    *,
    previous: ClusterState | None = None,
) -> ClusterState:
    """Return the current state. Whatever cannot be read is recorded in `unknown` or in a scrape's `error`.

    A caller that collects repeatedly passes the `previous` state, whose list of backups is reused for a while.
    """
    # Parsing the metrics of many daemons takes a while, which must not count against the time limit of the others.
    timeout = aiohttp.ClientTimeout(total=5 * TIMEOUT_SECONDS, sock_connect=TIMEOUT_SECONDS, sock_read=TIMEOUT_SECONDS)
    # Compression is off, so that a small answer cannot expand in memory before `_read_metrics` checks its size.
    async with aiohttp.ClientSession(
        timeout=timeout, auto_decompress=False, skip_auto_headers=["Accept-Encoding"]
    ) as session:
        scraping = asyncio.gather(*(_scrape(session, target) for target in targets))
        state, scrapes = await asyncio.gather(_read_mds(mds, tls, previous), scraping)
    return await asyncio.to_thread(assemble, state, scrapes, kubernetes)


async def _scrape(session: aiohttp.ClientSession, target: Target) -> Scrape:
    try:
        # The daemon's node controls the answer, which must neither lead to another server nor fill the memory.
        async with session.get(f"http://{target.address}/metrics", allow_redirects=False) as response:
            now = time.time()
            text = await _read_metrics(response)
        return Scrape(target=target, time=now, series=await asyncio.wrap_future(_PARSER.submit(parse, text)))
    except (aiohttp.ClientError, OSError, ValueError) as error:
        return Scrape(target=target, time=time.time(), error=str(error) or "the request timed out")


async def _read_metrics(response: aiohttp.ClientResponse) -> str:
    """Return the body of a successful response. Raises ValueError for any other, or if it is too long."""
    if response.status != 200:
        raise ValueError(f"it answered with the HTTP status {response.status}")
    body = bytearray()
    async for part in response.content.iter_any():
        body += part
        if len(body) > MAX_SCRAPE_BYTES:
            raise ValueError(f"its metrics exceed {MAX_SCRAPE_BYTES // MiB} MiB")
    return body.decode()


async def _read_mds(mds: MdsClient | None, tls: TlsFiles | None, previous: ClusterState | None) -> ClusterState:
    if mds is None:
        return without_mds(time.time(), "the address of the MDS is not known")
    # DNS is checked even if the MDS answers, because an open connection outlasts an outage of DNS.
    state, dns_error = await asyncio.gather(_query_mds(mds, tls, previous), find_dns_error(host_of(mds.addresses[0])))
    return replace(state, dns_error=dns_error)


async def _query_mds(mds: MdsClient, tls: TlsFiles | None, previous: ClusterState | None) -> ClusterState:
    try:
        status = await mds.admin.GetStatus(pb.Empty(), timeout=TIMEOUT_SECONDS)
    except CurveError as error:
        return without_mds(time.time(), str(error))
    state = ClusterState(time=time.time(), status=convert.status(status))
    await asyncio.gather(
        _read_topology(mds, state), _read_volumes(mds, state), _read_backups(mds, tls, state, previous)
    )
    return state


async def find_dns_error(host: str) -> str:
    """Return why no DNS server answers for a host, or "". That the name does not exist is an answer."""
    with suppress(ValueError):
        ipaddress.ip_address(host)
        return ""
    # A resolver repeats a lost request only after five seconds, and one lost packet is no outage.
    lookups = []
    for _ in range(_DNS_LOOKUPS):
        lookups.append(_start_lookup(host))
        done, _ = await asyncio.wait(lookups, timeout=TIMEOUT_SECONDS / _DNS_LOOKUPS, return_when="FIRST_COMPLETED")
        if done:
            return done.pop().result()
    return f"cannot look up {host}: no DNS server answers within {TIMEOUT_SECONDS:g} s"


def _start_lookup(host: str) -> asyncio.Future[str]:
    """Look up a host in the background. The result is why no DNS server has answered, or ""."""
    result: Future[str] = Future()
    result.set_running_or_notify_cancel()

    def look_up() -> None:
        try:
            socket.getaddrinfo(host, None)
        except (OSError, UnicodeError) as error:
            is_unanswered = isinstance(error, socket.gaierror) and error.errno == socket.EAI_AGAIN
            result.set_result(f"cannot look up {host}: {error}" if is_unanswered else "")
        else:
            result.set_result("")

    # A lookup cannot be cancelled, and the program would wait at its exit for a thread of an executor.
    threading.Thread(target=look_up, daemon=True).start()
    return asyncio.wrap_future(result)


async def _ask[T](state: ClusterState, part: str, call: Awaitable[T], empty: T, *, peer: str = "the MDS") -> T:
    """Return the result of a call. If it fails, record that `part` of the state is unknown, and return `empty`."""
    try:
        return await asyncio.wait_for(call, TIMEOUT_SECONDS)
    except NoBackupStore:
        state.unknown[part] = NO_BACKUP_STORE
    except (CurveError, TimeoutError) as error:
        state.unknown[part] = str(error) or f"{peer} does not answer within {TIMEOUT_SECONDS:g} s"
    return empty


async def _read_topology(mds: MdsClient, state: ClusterState) -> None:
    pools, disks, schedule = await asyncio.gather(
        _ask(state, "pools", mds.topology.ListPools(pb.Empty()), pb.ListPoolsReply()),
        _ask(state, "disks", mds.topology.ListChunkServers(pb.ListChunkServersRequest()), pb.ListChunkServersReply()),
        _ask(state, "moves", mds.schedule.GetStatus(pb.Empty()), pb.ScheduleStatusReply()),
    )
    state.pools = [convert.pool(each) for each in pools.pools]
    state.largest_volume = {each.name: each.largest_volume for each in pools.pools if each.kind == pb.POOL_KIND_BLOCK}
    state.disks = [convert.disk(each) for each in disks.chunkservers if each.admin != pb.ADMIN_STATE_RETIRED]
    lost = {convert.disk(each).node for each in disks.chunkservers if each.lost and each.server}
    state.lost_nodes = sorted(lost - {disk.node for disk in state.disks})
    state.moves = [convert.move(each) for each in schedule.operators]


async def _read_volumes(mds: MdsClient, state: ClusterState) -> None:
    placement, listed, trashed, filesystems, snapshots = await asyncio.gather(
        _ask(state, "replica_sets", mds.topology.GetPlacement(pb.Empty()), pb.PlacementReply()),
        _ask(state, "volumes", _list_entries(mds), pb.ListDirectoryReply()),
        _ask(state, "trash", mds.namespace.ListTrash(pb.ListTrashRequest()), pb.ListDirectoryReply()),
        _ask(state, "filesystems", mds.filesystems.List(filesystems_pb2.ListRequest()), filesystems_pb2.ListReply()),
        _ask(state, "snapshots", mds.snapshots.List(snapshots_pb2.ListRequest()), snapshots_pb2.SnapshotList()),
    )
    state.replica_sets = [convert.replica_set(each) async for each in cooperatively(placement.replica_sets)]
    state.volumes = [
        convert.volume(e, placement)
        async for e in cooperatively(listed.entries)
        if not e.directory and not e.deleted_ms
    ]
    state.trash = [convert.volume(e, placement) for e in trashed.entries if e.status != pb.VOLUME_STATUS_DELETING]
    state.filesystems = [convert.filesystem(each, placement) for each in filesystems.filesystems]
    state.snapshots = [
        convert.snapshot(each) async for each in cooperatively(snapshots.snapshots) if convert.is_restorable(each)
    ]


async def _list_entries(mds: MdsClient) -> pb.ListDirectoryReply:
    listed = pb.ListDirectoryReply()
    request = pb.ListDirectoryRequest(path="/", recursive=True, limit=_PAGE_ENTRIES)
    while True:
        page = await mds.namespace.ListDirectory(request)
        listed.entries.extend(page.entries)
        if not page.more:
            return listed
        request.start_after = page.entries[-1].path


async def _read_backups(
    mds: MdsClient, tls: TlsFiles | None, state: ClusterState, previous: ClusterState | None
) -> None:
    """Read the backups and standby copies into `state`, or reuse the `previous` ones if they are recent enough."""
    # A negative age means that the clock was set back, so the age is not known.
    if previous and 0 <= state.time - previous.backups_time < _BACKUPS_INTERVAL_SECONDS:
        state.backups = previous.backups
        state.backups_time = previous.backups_time
        state.standby_copies = previous.standby_copies
        state.unknown |= {part: why for part, why in previous.unknown.items() if part in ("backups", "standby_copies")}
        return
    state.backups_time = state.time
    located = await _ask(state, "backups", mds.backup_locator.Locate(pb.Empty()), backups_pb2.LocateReply())
    if not located.addresses:
        state.unknown.setdefault("backups", f"{_BACKUP_SERVICE} does not answer, because no instance is running")
        return
    client = BackupClient(mds, tls)
    ask = partial(_ask, state, peer=_BACKUP_SERVICE)
    latest = await ask("backups", client.rpc.ListLatest(pb.Empty()), backups_pb2.ListLatestReply())
    state.backups = [convert.backup(each) async for each in cooperatively(latest.backups)]
    # The same service lists the replications. If the backups are unknown, the standby copies count as unknown too.
    if "backups" not in state.unknown:
        call = client.replications.List(pb.Empty())
        listed = await ask("standby_copies", call, replications_pb2.ListReplicationsReply())
        state.standby_copies = [copy for each in listed.replications for copy in convert.standby_copies(each)]
