"""Register this disk with the MDS, or update its address after a restart."""

import asyncio
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

from curve_storage import __version__
from curve_storage.errors import CurveError
from curve_storage.model.feature_level import LEVEL
from curve_storage.proto import mds_pb2
from curve_storage.replica_server.config import DaemonConfig
from curve_storage.replica_server.disk import identity as identity_file
from curve_storage.replica_server.disk.identity import DiskIdentity
from curve_storage.replica_server.disk.lost_members import declared_lost_error
from curve_storage.rpc.mds_client import MdsClient
from curve_storage.telemetry import logs

_TIMEOUT = 5.0
_RETRY_DELAY_SECONDS = 1.0
_POLL_SECONDS = 0.05

log = logs.get("registration")


class DiskProcess(NamedTuple):
    """A process's place among those that serve one disk.

    Attributes:
        number: Its position, from 1.
        first_data: The data directory of the first process, whose identity is also that of the disk.
    """

    number: int
    first_data: Path


async def wait_for_first_process(process: DiskProcess) -> DiskIdentity:
    """Return the identity of the disk's first process, as soon as the MDS has given it an ID."""
    while not (first := identity_file.peek(process.first_data)).registered:
        await asyncio.sleep(_POLL_SECONDS)
    return first


async def register(
    mds: MdsClient,
    config: DaemonConfig,
    identity: DiskIdentity,
    mark: mds_pb2.MetadataMark,
    *,
    address: str,
    capacity: int,
    kind: mds_pb2.PoolKind.ValueType,
    kept_ms: int,
    process: int = 1,
    first: DiskIdentity | None = None,
    on_lost: Callable[[], None] = lambda: None,
) -> DiskIdentity:
    """Register the disk, store the identity that the MDS assigns, and return it.

    While no MDS is available, this retries indefinitely.

    Args:
        mark: The newest metadata version that this disk has stored.
        kind: The kind of pool that the server can serve.
        kept_ms: A counter that dates the disk's content, by which the MDS notices a disk restored from an old copy.
        process: The number of this process, if several serve the disk.
        first: The identity of the first of those, unless it is this one.
        on_lost: Called if the disk was declared lost.

    Raises:
        FailedPrecondition: The disk belongs to another cluster, or was declared lost.
        CurveError: The MDS rejected the registration.
    """
    request = mds_pb2.RegisterChunkServerRequest(
        uuid=identity.uuid,
        # The MDS issued the secret with the ID, and it proves that this server has that disk. A new disk has none.
        secret=identity.secret,
        chunkserver_id=identity.chunkserver_id,
        address=address,
        server=config.server or config.name,
        name=config.name,
        zone=config.zone,
        pool=config.pool,
        disk_type=config.disk_type,
        disk_path=str(config.data),
        capacity=capacity,
        version=__version__,
        kind=kind,
        kept_ms=kept_ms,
        # The highest feature level that this version supports.
        level=LEVEL,
        mark=mds_pb2.MetadataMark(cluster_id=identity.cluster_id, term=mark.term, stamp=mark.stamp),
    )
    if first is not None:
        request.process = process
        request.first_process_id = first.chunkserver_id
        request.first_process_secret = first.secret
    while True:
        try:
            reply = await mds.topology.RegisterChunkServer(request, timeout=_TIMEOUT)
            break
        except CurveError as error:
            if not error.retryable:
                raise
            log.warning("failed to register with the MDS; will retry", error=str(error))
            await asyncio.sleep(_RETRY_DELAY_SECONDS)
    if reply.lost:
        on_lost()
        raise declared_lost_error(reply.chunkserver_id, config.data)
    registered = identity.registered_as(
        reply.chunkserver_id, reply.secret, reply.cluster_id, where=str(Path(config.data).absolute())
    )
    if registered != identity:
        identity_file.save(config.data, registered)
    log.info(
        "registered this server with the MDS",
        chunkserver=registered.chunkserver_id,
        cluster=registered.cluster_id,
        address=address,
    )
    return registered
