"""Download a backup of the cluster's metadata from the MDS, and restore one. See docs/how-to/recover-metadata.md."""

import asyncio
import secrets
from collections.abc import Callable, Mapping
from typing import IO

from curve_storage.aio.pacing import split_pairs
from curve_storage.errors import Aborted, CurveError
from curve_storage.proto import metadata_pb2 as pb
from curve_storage.rpc.mds_client import MdsClient

_BYTES_PER_REQUEST = 1 << 20
"""How much of a backup is uploaded to the MDS in one request during a restore."""
_LOAD_TIMEOUT = 3600.0
_MAX_ATTEMPTS = 5
_POLL_INTERVAL = 0.5
"""Seconds between retries, and between polls of the restore's progress."""


async def fetch(mds: MdsClient, file: IO[bytes]) -> None:
    """Download an etcd snapshot through the MDS and write it to `file`. Raise CurveError or OSError on failure."""
    # The random ID tells the MDS which requests belong to the same download.
    backup_id = secrets.randbits(64)
    offset = 0
    while (piece := await mds.metadata.Backup(pb.BackupRequest(id=backup_id, offset=offset))).data:
        file.write(piece.data)
        offset += len(piece.data)
    file.flush()


async def load(mds: MdsClient, pairs: Mapping[str, bytes], *, force: bool = False) -> None:
    """Upload a backup's etcd key-value `pairs` to the MDS and start a restore, which the MDS completes on its own.

    The pairs replace the cluster's records in etcd. Pass none if etcd itself has already been restored from the backup.
    `force` replaces the metadata even if it appears to be up to date. The MDS then recovers what is newer than the
    backup from the copysets.

    Raises:
        FailedPrecondition, Corruption, InvalidArgument: The restore was rejected, and nothing was changed.
        Unavailable, Aborted: The restore should be retried.
    """
    request = pb.RestoreRequest(id=secrets.randbits(64), pairs=len(pairs), force=force)
    for attempts_left in reversed(range(_MAX_ATTEMPTS)):
        for part in split_pairs(pairs, _BYTES_PER_REQUEST):
            staged = [pb.Pair(key=key, value=value) for key, value in part.items()]
            await mds.metadata.Stage(pb.StageRequest(id=request.id, pairs=staged))
        try:
            await mds.metadata.Restore(request, timeout=_LOAD_TIMEOUT)
            return
        # The uploaded pairs are only in the memory of the MDS leader, so upload them again after a failover.
        except Aborted:
            if not attempts_left:
                raise
        await asyncio.sleep(_POLL_INTERVAL)


async def wait_until_restored(mds: MdsClient, on_step: Callable[[str], None]) -> pb.State:
    """Wait without a timeout until no restore is in progress, and return the state of the MDS.

    `on_step` is called with a description of the current step whenever the step changes.
    """
    last_step = ""
    while True:
        await asyncio.sleep(_POLL_INTERVAL)
        try:
            state: pb.State = await mds.metadata.GetState(pb.Empty())
            if not state.restoring:
                return state
            step = state.restoring
        except CurveError as error:
            if not error.retryable:
                raise
            step = error.what
        if step != last_step:
            last_step = step
            on_step(step)
