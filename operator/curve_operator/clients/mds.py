"""Connect to a cluster's MDS and query its status."""

import tempfile
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from curve_kube.objects.core import Secret
from curve_operator import names
from curve_operator.kube.secrets import data
from curve_operator.model.observed import ChunkserverView, MdsView, PoolView
from curve_operator.model.settings import ClusterSettings
from curve_storage.client.cluster import Cluster
from curve_storage.client.config import ClientConfig
from curve_storage.errors import CurveError, NotFound
from curve_storage.model.pool_names import is_local_pool
from curve_storage.objectstore.api import VOLUME_LABEL
from curve_storage.proto import filesystems_pb2
from curve_storage.proto import mds_pb2 as pb
from curve_storage.rpc.mds_client import MdsClient
from curve_storage.startup.config import TlsFiles

TIMEOUT = 5.0
POOL_TIMEOUT = 60.0
MAX_LOCAL_REASONS = 6

_DISK_STATES = {
    pb.DISK_STATE_NORMAL: "normal",
    pb.DISK_STATE_ERROR: "error",
    pb.DISK_STATE_FULL: "full",
    pb.DISK_STATE_FORMATTING: "formatting",
}


class MdsConnection:
    """A cached connection to one cluster's MDS.

    The client certificate is copied from its Secret to a private temporary directory, and again whenever it changes.
    """

    def __init__(self) -> None:
        self._directory = tempfile.TemporaryDirectory(prefix="curve-operator-")
        self._cluster: Cluster | None = None
        self._key: tuple[object, ...] = ()

    async def close(self) -> None:
        if self._cluster is not None:
            await self._cluster.close()
            self._cluster = None
        self._directory.cleanup()

    async def client(self, settings: ClusterSettings, secret: Secret | None) -> MdsClient:
        return (await self.cluster(settings, secret)).mds

    async def cluster(self, settings: ClusterSettings, secret: Secret | None) -> Cluster:
        """Return the connection, reconnecting if the addresses or certificates have changed."""
        files = {name: data(secret, name) for name in ("ca.crt", "tls.crt", "tls.key")}
        key = (tuple(settings.mds_addresses), tuple(sorted(files.items())))
        if self._cluster is not None and key == self._key:
            return self._cluster
        if self._cluster is not None:
            await self._cluster.close()
        base = Path(self._directory.name)
        for name, content in files.items():
            path = base / name
            path.touch(mode=0o600)
            path.write_bytes(content)
        tls = TlsFiles(ca=base / "ca.crt", cert=base / "tls.crt", key=base / "tls.key")
        self._cluster = Cluster(ClientConfig(mds=settings.mds_addresses, tls=tls), deadline=TIMEOUT)
        self._key = key
        return self._cluster


def describe_error(error: CurveError) -> str:
    """Return an error's text for the resource's status.

    The remedy is omitted for a transient error, because the operator retries automatically.
    """
    return str(error).removesuffix(f". {error.todo}") if error.retryable else str(error)


async def fetch_mds_view(client: MdsClient, *, volumes: bool = True) -> MdsView:
    """Query the MDS and return its status. Failures are reported in the result's `error` field.

    Args:
        client: The connection to the MDS.
        volumes: False for a cluster without block storage, for which a missing pool is not a health problem.
    """
    try:
        # List the chunkservers first. Otherwise a disk could appear in its new zone while the status still has the old
        # number of copysets that span too few zones (`crowded`), and a move between zones would look finished.
        servers = await client.topology.ListChunkServers(pb.ListChunkServersRequest(), timeout=TIMEOUT)
        status = await client.admin.GetStatus(pb.Empty(), timeout=TIMEOUT)
        for reason in status.reasons:
            # The MDS's list of disks is outdated or is still being restored, so nothing may be planned from it.
            if reason.code in ("metadata_restoring", "metadata_outdated"):
                return MdsView(error=reason.message)
        filesystems: tuple[str, ...] = ()
        # These are the paths of the volumes on which object servers keep file contents. They have a label for that.
        stores: tuple[str, ...] = ()
        if any(pool.kind == pb.POOL_KIND_META for pool in status.pools):
            listed = await client.filesystems.List(filesystems_pb2.ListRequest(), timeout=TIMEOUT)
            filesystems = tuple(item.name for item in listed.filesystems)
            with suppress(NotFound):
                request = pb.ListDirectoryRequest(path=names.STORE_DIRECTORY)
                entries = (await client.namespace.ListDirectory(request, timeout=TIMEOUT)).entries
                stores = tuple(entry.path for entry in entries if VOLUME_LABEL in entry.labels)
    except CurveError as error:
        return MdsView(error=describe_error(error))
    found = replace(view(status, servers), filesystems=filesystems, store_volumes=stores)
    if volumes:
        return found
    reasons = tuple(reason.message for reason in status.reasons if reason.code != "no_pool")
    return replace(found, reasons=reasons, health=found.health if reasons else "healthy")


def _reasons(status: pb.StatusReply) -> tuple[str, ...]:
    """Return the messages of the health reasons. Those about local pools come last, and only a few are kept."""
    pools = {pool.id for pool in status.pools if is_local_pool(pool.name)}
    local = [reason.message for reason in status.reasons if reason.pool_id in pools]
    if (omitted := len(local) - MAX_LOCAL_REASONS) > 0:
        local[MAX_LOCAL_REASONS:] = [f"local pools have {omitted} more problem(s). List them: curve status"]
    return (*(reason.message for reason in status.reasons if reason.pool_id not in pools), *local)


def view(status: pb.StatusReply, servers: pb.ListChunkServersReply) -> MdsView:
    """Convert the MDS's status reply and list of chunkservers to the operator's summary of the cluster."""
    return MdsView(
        cluster_id=status.cluster_id,
        health=status.health,
        reasons=_reasons(status),
        leader=next((member.name for member in status.mds if member.leader), ""),
        pools=tuple(
            PoolView(
                pool.name,
                pool.replicas,
                pool.copysets,
                pool.copysets_healthy,
                pool.capacity,
                pool.used,
                pool.copysets_crowded,
                pool.volumes,
                pool.volumes_attached,
                pool.allocated,
                pool.HasField("used"),
            )
            for pool in status.pools
        ),
        chunkservers=tuple(
            ChunkserverView(
                id=item.id,
                address=item.address,
                server=item.server,
                zone=item.zone,
                pool=item.pool,
                # A daemon stays online through a few missed heartbeats, but must have sent at least one.
                online=item.online != pb.ONLINE_STATE_OFFLINE and item.last_heartbeat_ms > 0,
                state=_DISK_STATES.get(item.disk, "error"),
                format_percent=item.format_percent,
                missed_heartbeats=item.online != pb.ONLINE_STATE_ONLINE,
                meta=item.kind == pb.POOL_KIND_META,
                # PENDING is the state between the start of a drain and the retirement.
                draining=item.admin == pb.ADMIN_STATE_PENDING,
                copysets=item.copysets,
                capacity=item.capacity,
            )
            for item in servers.chunkservers
            # The MDS keeps listing retired daemons forever, so leave them out.
            if item.admin != pb.ADMIN_STATE_RETIRED
        ),
        retired=frozenset(item.id for item in servers.chunkservers if item.admin == pb.ADMIN_STATE_RETIRED),
        copysets=status.copysets,
        copysets_healthy=status.copysets_healthy,
        copysets_available=status.copysets_available,
        volumes=status.volumes,
        volume_names=tuple(status.volume_names),
        versions=tuple(status.versions),
        lost=any(reason.code == "metadata_lost" for reason in status.reasons),
        level=status.feature_level.level,
        rescued=any(reason.code == "data_rescued" for reason in status.reasons),
    )
