"""Which files are open in a mount, and through which of them locks were taken: the kernel never tells a successor.

A file of changes, each written before its request is answered: kind u8, handle, node, owner (u64, little-endian). Doing
one twice does no harm.
"""

from __future__ import annotations

import errno
import os
from collections.abc import Set
from contextlib import suppress
from pathlib import Path
from struct import Struct
from typing import Final

_CHANGE: Final = Struct("<BQQQ")
_OPENED, _RELEASED, _LOCKED, _UNLOCKED, _EVER_LOCKED, _LOST = range(6)
_SLACK: Final = 20_000
"""Changes beyond what is needed, after which the file is written anew."""


class Handles:
    """of: by node its handles, each with the owners that may have locks by it. ever_locked: nodes of which a lock was
    asked for since they are open. lost: handles that were open when changes of their file were lost. Methods raise
    OSError, but `lose` and those that only take something away."""

    def __init__(self, path: Path) -> None:
        self.of: dict[int, dict[int, set[int]]] = {}
        self.ever_locked: set[int] = set()
        self.lost: set[int] = set()
        self._path = path
        self._file = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        data = path.read_bytes()
        self._count = len(data) // _CHANGE.size
        self._limit = _SLACK
        for change in _CHANGE.iter_unpack(data[: self._count * _CHANGE.size]):
            self._take(*change)

    def opened(self, node: int, handle: int) -> None:
        self._note(_OPENED, handle, node, 0)

    def released(self, node: int, handle: int) -> None:
        self._note(_RELEASED, handle, node, 0)

    def locked(self, node: int, handle: int, owner: int) -> None:
        if owner not in self.of.get(node, {}).get(handle, ()):
            self._note(_LOCKED, handle, node, owner)

    def has_locked(self, node: int, owner: int) -> bool:
        return node in self.ever_locked and any(owner in owners for owners in self.of[node].values())

    def unlocked(self, node: int, owner: int) -> None:
        self._note(_UNLOCKED, 0, node, owner)

    def lose(self, node: int, but: Set[int] = frozenset()) -> None:
        for handle in self.of.get(node, {}).keys() - but - self.lost:
            self._note(_LOST, handle, node, 0)

    def _note(self, kind: int, handle: int, node: int, owner: int) -> None:
        try:
            change = _CHANGE.pack(kind, handle, node, owner)
            if os.pwrite(self._file, change, self._count * _CHANGE.size) != len(change):
                raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC), str(self._path))
            self._count += 1
        except OSError:
            if kind not in (_RELEASED, _UNLOCKED, _LOST):
                raise
            self._limit = 0  # written anew as soon as that works
        self._take(kind, handle, node, owner)
        if self._count > self._limit:
            with suppress(OSError):
                self._write_anew()

    def _take(self, kind: int, handle: int, node: int, owner: int) -> None:
        handles = self.of.setdefault(node, {})
        if kind in (_OPENED, _LOCKED):
            handles.setdefault(handle, set())
        if kind == _LOCKED:
            handles[handle].add(owner)
        if kind in (_LOCKED, _EVER_LOCKED):
            self.ever_locked.add(node)
        elif kind == _RELEASED:
            handles.pop(handle, None)
            self.lost.discard(handle)
        elif kind == _LOST:
            self.lost.add(handle)
        elif kind == _UNLOCKED:
            for owners in handles.values():
                owners.discard(owner)
        if not handles:
            del self.of[node]
            self.ever_locked.discard(node)

    def _write_anew(self) -> None:
        changes = []
        for node, handles in self.of.items():
            for handle, owners in handles.items():
                changes += [(_OPENED, handle, node, 0), *((_LOCKED, handle, node, owner) for owner in owners)]
                if handle in self.lost:
                    changes.append((_LOST, handle, node, 0))
        changes += [(_EVER_LOCKED, 0, node, 0) for node in self.ever_locked]
        fresh = self._path.with_suffix(".new")
        fresh.write_bytes(b"".join(_CHANGE.pack(*change) for change in changes))
        file = os.open(fresh, os.O_RDWR | os.O_CLOEXEC)
        fresh.rename(self._path)
        os.close(self._file)
        self._file, self._count, self._limit = file, len(changes), 2 * len(changes) + _SLACK

    def close(self) -> None:
        os.close(self._file)
