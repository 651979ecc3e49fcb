"""A received replica takes the place of the old one, in steps that a crash may interrupt.

`<group>.incoming` is being filled; the rename to `<group>.ready`, after everything in it is on the disk, is the moment
from which it counts; `<group>.old` is what it has replaced. When only the difference was sent, the file `unchanged` in
it names what is taken over from the old replica then.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Awaitable, Callable, Mapping, Sequence
from pathlib import Path
from typing import Protocol, TypeVar

from curve_storage.replica_server.disk.errors import NO_SPACE
from curve_storage.system.atomic_file import fsync_directory, write_atomic
from curve_storage.telemetry import logs

INCOMING = ".incoming"
READY = ".ready"
OLD = ".old"
UNCHANGED = "unchanged"
_PAUSE = 0.25
_T = TypeVar("_T")

log = logs.get("exchange")


class _Open(Protocol):
    @property
    def fd(self) -> int: ...


def make_ready(target: Path, received: Sequence[_Open], files: Mapping[str, bytes]) -> None:
    """`<group>.incoming` counts from here on. received: its large files; files: small ones to be added. Raises
    OSError."""
    incoming = target.with_name(target.name + INCOMING)
    for each in received:
        os.fsync(each.fd)
    for name, data in files.items():
        write_atomic(incoming / name, data)
    os.rename(incoming, target.with_name(target.name + READY))
    fsync_directory(target.parent)


def complete(target: Path) -> Path | None:
    """Puts `<group>.ready` in the place of `<group>`; repeatable after a crash. Returns where the old one is."""
    ready = target.with_name(target.name + READY)
    old = target.with_name(target.name + OLD)
    if ready.exists():
        if target.exists():
            _take_over(target, ready)
            os.rename(target, old)
        os.rename(ready, target)
        fsync_directory(target.parent)
    return old if old.exists() else None


async def with_space(target: Path, step: Callable[[], Awaitable[_T]]) -> _T:
    """A repeatable step after `make_ready`, from where there is no way back. Even a new name may need space: that is
    waited for. Raises OSError."""
    told = False
    while True:
        try:
            return await step()
        except OSError as error:
            if error.errno not in NO_SPACE:
                raise
        if not told:
            log.warning("a received replica waits for space", path=str(target), todo="Free space on its file system")
            told = True
        await asyncio.sleep(_PAUSE)


def _take_over(target: Path, ready: Path) -> None:
    """Moves, not links: no version that goes on from here after a crash may find a file in both."""
    names = ready / UNCHANGED
    if not names.exists():
        return
    there = set(os.listdir(target))
    for name in names.read_text(errors="replace").split():
        if name in there:
            os.rename(target / name, ready / name)
    fsync_directory(ready)
    os.unlink(names)
