"""The process that sends the unsent writes of a lost mount to the cluster (see `fs.crash_recovery`).

It is a data process without a FUSE connection. Exit status 0 means that nothing is left to recover. The process exits
when its standard input closes, which happens when the volume host exits.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import sys
from pathlib import Path

import uvloop
from structlog.contextvars import bind_contextvars

from curve_storage.client.cluster import Cluster
from curve_storage.client.config import load_client_config
from curve_storage.errors import CurveError, FailedPrecondition, NewerVersion, NotFound
from curve_storage.fs.client.kept_writes import Aside
from curve_storage.fs.mount.mount import Mount
from curve_storage.proto import filesystems_pb2
from curve_storage.telemetry import logs
from curve_storage.volumehost.worker.memory_protection import name_process

_RETRY = 0.5
_log = logs.get("crash_recovery")


async def _open(cluster: Cluster, given: argparse.Namespace) -> Mount | None:
    """Reopen the mount, retrying on errors. Return None if it was released or its file system was deleted."""
    wish, said = filesystems_pb2.Mount(id=given.mount, node=given.node, path=given.path), ""
    while True:
        try:
            return await Mount.open(cluster, given.filesystem, wish, given.generation, again=True)
        except CurveError as error:
            if isinstance(error, NotFound | FailedPrecondition) and not isinstance(error, NewerVersion):
                _log.error(
                    "cannot recover the writes of a lost mount that was released or whose file system was "
                    "deleted; keeping them aside",
                    reason=str(error),
                )
                return None
            if said != (said := str(error)):
                _log.warning("failed to open the file system to recover a lost mount; retrying", reason=said)
        await asyncio.sleep(_RETRY)


async def _run(given: argparse.Namespace) -> int:
    asyncio.get_running_loop().add_reader(0, os._exit, 1)
    try:
        cluster = Cluster(load_client_config(given.config))
        try:
            aside = Aside(given.kept, given.filesystem, given.path)
            if (mount := await _open(cluster, given)) is None:
                aside.keep_all(given.folder)
            else:
                try:
                    mount.limit_late_writes(given.late_limit, aside)
                    await mount.salvage(given.folder)
                finally:
                    await mount.close()
        finally:
            await cluster.close()
    except (CurveError, OSError) as error:
        _log.error("failed to recover the unsent writes of a lost mount", reason=str(error))
        return 1
    return 0


def main() -> None:
    parser = argparse.ArgumentParser(
        description="Recover the unsent writes of a lost mount. Started by curve-volumehost."
    )
    parser.add_argument("--folder", type=Path, required=True, help="directory with the journals and staged writes")
    parser.add_argument("--filesystem", required=True, help="name of the file system")
    parser.add_argument("--mount", type=int, required=True, help="id of the mount")
    parser.add_argument("--path", required=True, help="former mount point")
    parser.add_argument(
        "--generation", type=int, required=True, help="number of this process; higher than that of all its predecessors"
    )
    parser.add_argument("--kept", type=Path, required=True, help="directory for writes that are refused")
    parser.add_argument(
        "--late-limit",
        type=float,
        required=True,
        help="seconds without contact to the cluster after which unsynced writes are refused",
    )
    parser.add_argument("--config", type=Path, help="client configuration")
    parser.add_argument("--node", default="")
    parser.add_argument("--log-level", default="info")
    given = parser.parse_args()
    name_process("curve-fs-save")
    logs.configure(given.log_level, "salvage", given.node)
    bind_contextvars(filesystem=given.filesystem, mounted_at=given.path)
    sys.exit(uvloop.run(_run(given)))


if __name__ == "__main__":
    main()
