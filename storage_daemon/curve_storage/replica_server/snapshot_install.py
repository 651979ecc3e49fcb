"""Replace a replica's directory with a received Raft snapshot, in steps that are safe to interrupt by a crash.

The snapshot is received into `<group>.incoming`. Once all of it is durable, renaming it to `<group>.ready` commits the
installation. It then takes the place of `<group>`, which is renamed to `<group>.old`. If only a difference was sent,
the snapshot's `unchanged` file lists the files to take over from the old replica.
"""

import asyncio
import os
from collections.abc import Awaitable, Callable, Mapping, Sequence
from pathlib import Path
from typing import Protocol

from curve_storage.replica_server.disk.errors import NO_SPACE
from curve_storage.system.atomic_file import fsync_directory, write_atomic
from curve_storage.telemetry import logs

INCOMING = ".incoming"
READY = ".ready"
OLD = ".old"
UNCHANGED = "unchanged"
_RETRY_DELAY_SECONDS = 0.25

log = logs.get("snapshot_install")


class _OpenFile(Protocol):
    @property
    def fd(self) -> int: ...


def make_ready(target: Path, received: Sequence[_OpenFile], files: Mapping[str, bytes]) -> None:
    """Make a received Raft snapshot durable, and commit it by renaming `<group>.incoming` to `<group>.ready`.

    Args:
        target: The replica's directory.
        received: The open data files of the snapshot, which are synced.
        files: Small files to add to the snapshot, by name.

    Raises:
        OSError: A write, sync or rename failed.
    """
    incoming = target.with_name(target.name + INCOMING)
    for file in received:
        os.fsync(file.fd)
    for name, data in files.items():
        write_atomic(incoming / name, data)
    os.rename(incoming, target.with_name(target.name + READY))
    fsync_directory(target.parent)


def complete(target: Path) -> Path | None:
    """Replace the replica's directory `target` with the committed Raft snapshot `<target>.ready`, if there is one.

    Return the path to which the old replica was moved, if any. This is idempotent.
    """
    ready = target.with_name(target.name + READY)
    old = target.with_name(target.name + OLD)
    if ready.exists():
        if target.exists():
            _move_unchanged_files(target, ready)
            os.rename(target, old)
        os.rename(ready, target)
        fsync_directory(target.parent)
    return old if old.exists() else None


async def retry_until_space[T](target: Path, step: Callable[[], Awaitable[T]]) -> T:
    """Run an idempotent step of a Raft snapshot's installation, retrying indefinitely while the disk is full.

    The installation cannot be undone after `make_ready`, and even a rename may need space. Raises any other OSError.
    """
    logged = False
    while True:
        try:
            return await step()
        except OSError as error:
            if error.errno not in NO_SPACE:
                raise
        if not logged:
            log.warning(
                "cannot finish installing a Raft snapshot because the disk is full; retrying",
                path=str(target),
                hint="Free space on its file system",
            )
            logged = True
        await asyncio.sleep(_RETRY_DELAY_SECONDS)


def _move_unchanged_files(target: Path, ready: Path) -> None:
    """Move the files that the snapshot lists as unchanged from the old replica into the new one.

    They are moved instead of hard-linked, so that no version recovering from a crash finds a file in both.
    """
    names = ready / UNCHANGED
    if not names.exists():
        return
    existing = set(os.listdir(target))
    for name in names.read_text(errors="replace").split():
        if name in existing:
            os.rename(target / name, ready / name)
    fsync_directory(ready)
    os.unlink(names)
