"""A data process without a kernel connection: it saves what a lost mount has left. See `salvages`.

Exit status 0: nothing is left to do. It ends with its standard input, that is with its host.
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
_log = logs.get("salvage")


async def _open(cluster: Cluster, given: argparse.Namespace) -> Mount | None:
    """None: the mount was released, or its file system deleted."""
    wish, said = filesystems_pb2.Mount(id=given.mount, node=given.node, path=given.path), ""
    while True:
        try:
            return await Mount.open(cluster, given.filesystem, wish, given.generation, again=True)
        except CurveError as error:
            if isinstance(error, NotFound | FailedPrecondition) and not isinstance(error, NewerVersion):
                _log.error("what a lost mount has left is given up", reason=str(error))
                return None
            if said != (said := str(error)):
                _log.warning("the file system cannot be opened yet", reason=said)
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
        _log.error("what a lost mount has left cannot be saved", reason=str(error))
        return 1
    return 0


def main() -> None:
    parser = argparse.ArgumentParser(description="Saves what a lost mount has left. Started by curve-volumehost.")
    parser.add_argument("--folder", type=Path, required=True, help="with its journals and staged writes")
    parser.add_argument("--filesystem", required=True, help="its name")
    parser.add_argument("--mount", type=int, required=True, help="id of the mount")
    parser.add_argument("--path", required=True, help="where it was mounted")
    parser.add_argument("--generation", type=int, required=True, help="higher than that of every process before")
    parser.add_argument("--kept", type=Path, required=True, help="directory for writes that are refused")
    parser.add_argument("--late-limit", type=float, required=True, help="seconds of silence after which they are")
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
