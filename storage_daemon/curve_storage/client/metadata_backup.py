"""Backups of the metadata, from and to the MDS: docs/backup.md."""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Callable, Mapping
from typing import IO

from curve_storage.errors import Aborted, CurveError
from curve_storage.proto import metadata_pb2 as pb
from curve_storage.rpc.mds_client import MdsClient

_PAIRS_AT_ONCE = 2000
_LOAD_TIMEOUT = 600.0
_ATTEMPTS = 5
_LOOK_EVERY = 0.5


async def fetch(mds: MdsClient, file: IO[bytes]) -> None:
    """Writes etcd's snapshot. Raises CurveError, OSError."""
    number, offset = secrets.randbits(64), 0
    while (piece := await mds.metadata.Backup(pb.BackupRequest(id=number, offset=offset))).data:
        file.write(piece.data)
        offset += len(piece.data)
    file.flush()


async def load(
    mds: MdsClient, pairs: Mapping[str, bytes], *, force: bool = False, skip_unreachable: bool = False
) -> None:
    """Returns when etcd has these records in place of its own; none: it has the backup already. The MDS goes on by
    itself. Raises FailedPrecondition, Corruption, InvalidArgument, and nothing is changed; Unavailable, Aborted: it is
    to be repeated."""
    request = pb.RestoreRequest(
        id=secrets.randbits(64), pairs=len(pairs), force=force, skip_unreachable=skip_unreachable
    )
    every = [pb.Pair(key=key, value=value) for key, value in pairs.items()]
    for attempts_left in reversed(range(_ATTEMPTS)):
        for start in range(0, len(every), _PAIRS_AT_ONCE):
            await mds.metadata.Stage(pb.StageRequest(id=request.id, pairs=every[start : start + _PAIRS_AT_ONCE]))
        try:
            await mds.metadata.Restore(request, timeout=_LOAD_TIMEOUT)
            return
        except Aborted:
            if not attempts_left:
                raise
        await asyncio.sleep(_LOOK_EVERY)


async def restored(mds: MdsClient, on_step: Callable[[str], None]) -> pb.State:
    """Waits, without end, until no restore is under way. on_step: told what it does or waits for, when that changes."""
    said = ""
    while True:
        await asyncio.sleep(_LOOK_EVERY)
        try:
            state: pb.State = await mds.metadata.GetState(pb.Empty())
            if not state.restoring:
                return state
            step = state.restoring
        except CurveError as error:
            if not error.retryable:
                raise
            step = error.what
        if said != (said := step):
            on_step(step)
