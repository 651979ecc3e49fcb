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
from curve_storage.fs.client.kept_writes import KeptWriteStore
from curve_storage.fs.mount.mount import FilesystemMount
from curve_storage.proto import filesystems_pb2
from curve_storage.telemetry import logs
from curve_storage.volumehost.worker.memory_protection import set_process_name

_RETRY_INTERVAL = 0.5
_log = logs.get("crash_recovery")


async def _open(cluster: Cluster, arguments: argparse.Namespace) -> FilesystemMount | None:
    """Reopen the mount, retrying on errors. Return None if it was released or its file system was deleted."""
    requested, last_reason = filesystems_pb2.Mount(id=arguments.mount, node=arguments.node, path=arguments.path), ""
    while True:
        try:
            return await FilesystemMount.open(
                cluster, arguments.filesystem, requested, arguments.generation, again=True
            )
        except CurveError as error:
            if isinstance(error, NotFound | FailedPrecondition) and not isinstance(error, NewerVersion):
                _log.error(
                    "cannot recover the writes of a lost mount that was released or whose file system was "
                    "deleted; keeping them aside",
                    reason=str(error),
                )
                return None
            if last_reason != (last_reason := str(error)):
                _log.warning("failed to open the file system to recover a lost mount; retrying", reason=last_reason)
        await asyncio.sleep(_RETRY_INTERVAL)


async def _run(arguments: argparse.Namespace) -> int:
    asyncio.get_running_loop().add_reader(0, os._exit, 1)
    try:
        cluster = Cluster(load_client_config(arguments.config))
        try:
            aside = KeptWriteStore(arguments.kept, arguments.filesystem, arguments.path)
            if (mount := await _open(cluster, arguments)) is None:
                aside.keep_all(arguments.folder)
            else:
                try:
                    mount.limit_late_writes(arguments.late_limit, aside)
                    await mount.recover_after_crash(arguments.folder)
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
    arguments = parser.parse_args()
    set_process_name("curve-fs-save")
    logs.configure(arguments.log_level, "salvage", arguments.node)
    bind_contextvars(filesystem=arguments.filesystem, mounted_at=arguments.path)
    sys.exit(uvloop.run(_run(arguments)))


if __name__ == "__main__":
    main()
