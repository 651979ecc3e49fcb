"""End a mount from outside, when its node is lost or compromised.

Both functions end the mount's session in every partition, and then make the object servers refuse the mount:

                                 `release`           `evict`
    Caller                       `curve fs release`  The CSI controller, for a lost node
    Acts at the metaservers as   An administrator    The mount itself
    Removes it from the MDS      Yes                 No
    If an object server fails    Raises an error     Logs a warning

The CSI controller also calls `release`, for a failed node's mount that another node is waiting for.
"""

import asyncio
from contextlib import suppress
from typing import Final

from curve_storage.aio.tasks import gather_all
from curve_storage.client.cluster import Cluster
from curve_storage.client.stall_monitor import StallMonitor
from curve_storage.errors import CurveError, DataLost, Fenced, InvalidArgument, Unavailable
from curve_storage.fs.admin.lifecycle import admin_access
from curve_storage.fs.client.meta.access_grant import AccessGrant
from curve_storage.fs.client.meta.client import RemoteMetadataClient
from curve_storage.fs.protocol.model import INO_BITS, ROOT_INO
from curve_storage.fs.protocol.requests.sessions import EndSession, EvictSession, ListSessions
from curve_storage.fs.protocol.store_table import StoreTable
from curve_storage.objectstore.api import release_marker
from curve_storage.objectstore.location import server_of
from curve_storage.proto import filesystems_pb2 as pb
from curve_storage.telemetry import logs

_LAST_GENERATION: Final = 0xFFFF_FFFF
"""The highest possible generation of a mount's data process. Presenting it fences all real ones."""
_PARTITION_IS_GONE: Final = (DataLost, InvalidArgument)
"""The errors of a partition that has no replica left, and of one whose creation a rescue has lost."""
_STORE_TIMEOUT: Final = 30.0
_LOST_NODE_STORE_TIMEOUT: Final = 3.0
"""Seconds to wait for the object server when a lost node's mount is evicted.

This is short, because the object server may have been on the lost node, and the node's pods wait for the eviction.
"""

log = logs.get("files")


async def release(cluster: Cluster, name: str, mount: int) -> None:
    """Fence a mount at the metaservers and the object server, and remove it from the MDS.

    Raises CurveError. If only the object server fails, the mount is removed all the same, so that it gets no new token.
    """
    async with admin_access(cluster, name) as (_, metadata):
        await _evict_session(metadata, mount)
    failure = await _fence_objects(cluster, name, mount, _STORE_TIMEOUT)
    await cluster.mds.filesystems.ReleaseMount(pb.ReleaseRequest(mount_id=mount))
    if failure:
        raise Unavailable(
            f"the mount was released, but the object server could not be notified: {failure}",
            where=f"mount {mount:016x}",
            todo="The mount can access the objects until its token expires (token_ttl). If its node is "
            "compromised, disconnect the node from the network",
        )


async def evict_ended_mounts(cluster: Cluster, filesystem: pb.Filesystem) -> None:
    """Make the metaservers refuse the mounts that a rescue has ended. `filesystem` is a reply of Get or List.

    Such a mount may be cut off from the MDS, and still have a valid token. It could then commit objects that the rescue
    has lost, after an administrator has checked the file system or accepted the rescue. Raises CurveError.
    """
    if not filesystem.rescued_ms or filesystem.status != pb.FILESYSTEM_STATUS_READY:
        return
    async with admin_access(cluster, filesystem.name) as (_, metadata):
        for mount in filesystem.ended_mounts:
            await _evict_session(metadata, mount)
        # Restored metadata may lack a mount that is cut off, so that the rescue could not note its ID.
        for partition_ino in metadata.partition_inos:
            with suppress(*_PARTITION_IS_GONE):
                await evict_abandoned_sessions(cluster, filesystem.name, metadata, partition_ino, with_live_mounts=True)


async def evict_abandoned_sessions(
    cluster: Cluster, name: str, metadata: RemoteMetadataClient, partition_ino: int, *, with_live_mounts: bool = False
) -> None:
    """End the sessions of a partition that have gone silent and are not mounts at the MDS. Raises CurveError.

    With `with_live_mounts`, a mount that the MDS lacks is ended even if it is not silent.
    """
    listed = (await metadata.query(partition_ino, ListSessions())).sessions
    suspects = {each.session for each in listed if not each.alive or (with_live_mounts and not each.is_maintenance)}
    if not suspects:
        return
    # A mount registers with the MDS before it starts its session, so this later reply includes every valid one.
    known = await cluster.mds.filesystems.Get(pb.NameRequest(name=name))
    for session_id in sorted(suspects - {mount.id for mount in known.mounts}):
        await metadata.execute(partition_ino, EvictSession(session_id))


async def _evict_session(metadata: RemoteMetadataClient, mount: int) -> None:
    """Make every partition that still exists refuse a mount. `metadata` must be an administrator's client."""

    async def evict_from(partition_ino: int) -> None:
        with suppress(*_PARTITION_IS_GONE):
            await metadata.execute(partition_ino, EvictSession(mount))

    await gather_all([evict_from(each) for each in metadata.partition_inos])


def _on_servers(filesystem: pb.Filesystem) -> list[int]:
    """Return the IDs of the stores that are on object servers."""
    table = StoreTable.decode(filesystem.store_table)
    return [each for each in table.active if server_of(table.locations(filesystem.store)[each])]


async def _fence_objects(cluster: Cluster, name: str, mount: int, seconds: float) -> str:
    """Make the object servers that the file system uses refuse all further requests of a mount.

    Returns the reason if that did not succeed within `seconds`, and otherwise an empty string.
    """
    try:
        async with asyncio.timeout(seconds), admin_access(cluster, name) as (grant, _):
            stores = grant.stores(cluster)
            # An object server refuses the mount once an object with this name exists.
            marker = release_marker(mount)
            await gather_all([stores.client(each).put(marker, b"released") for each in _on_servers(grant.filesystem)])
    except CurveError as error:
        return error.what
    except TimeoutError:
        return f"no reply within {seconds:.0f} s"
    return ""


async def evict(cluster: Cluster, name: str, mount: int, token: bytes, timeout: float) -> None:
    """End the metaserver session of a mount whose node has been fenced. Safe to repeat.

    The request poses as the mount's newest possible data process, which shuts out the real one. The mount's locks and
    leases are released immediately, and its later commands and journals are rejected. `token` is the mount's token from
    the FenceNode call, and `timeout` is in seconds. Raises CurveError.
    """

    async def request_access() -> pb.Access:
        access: pb.Access = await cluster.mds.filesystems.Administer(pb.NameRequest(name=name), timeout=timeout)
        access.token = token
        return access

    grant = AccessGrant(await request_access(), request_access, _LAST_GENERATION)

    async def end_session(partition: int) -> None:
        # A command is routed by an inode number, whose high bits are the number of its partition.
        ino_in_partition = partition << INO_BITS | ROOT_INO
        metadata = RemoteMetadataClient(
            cluster, grant, StallMonitor(cluster.clock, grant.where), session=mount, timeout=timeout
        )
        try:
            # Fenced means that the session has already ended. It also stops the client, so each partition gets its own.
            with suppress(Fenced, DataLost):
                await metadata.execute(ino_in_partition, EndSession())
        finally:
            await metadata.close()

    # An unavailable partition must not delay the release of the locks in the others.
    await gather_all([end_session(each.number) for each in grant.filesystem.partitions])
    if _on_servers(grant.filesystem) and (
        failure := await _fence_objects(cluster, name, mount, _LOST_NODE_STORE_TIMEOUT)
    ):
        log.warning(
            "failed to notify the object server of an eviction; it accepts the mount until its token expires",
            mount=mount,
            reason=failure,
        )
