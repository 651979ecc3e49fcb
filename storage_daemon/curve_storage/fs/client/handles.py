"""Persist a mount's open handles, lock owners and write errors for the next data process.

The kernel does not tell a new process which files are open, so each change is appended to a log file before its request
is answered. A record is a kind (u8), a handle, an inode number and a lock owner (each u64, little-endian). In records
about write errors, the owner field holds the errno. Replaying a record twice is harmless.
"""

from __future__ import annotations

import errno
import os
from contextlib import suppress
from pathlib import Path
from struct import Struct
from typing import Final

_CHANGE: Final = Struct("<BQQQ")
_OPENED, _RELEASED, _LOCKED, _UNLOCKED, _EVER_LOCKED, _FAILED, _REPORTED, _INODE_ERROR = range(8)
_SLACK: Final = 20_000
"""The number of obsolete records after which the log is compacted."""


class Handles:
    """The open handles of a mount. Only `on_open` and `on_lock` raise OSError if the log cannot be written.

    Attributes:
        by_inode: For each inode number, its handles, each with the owners that may hold locks through it.
        ever_locked: The open inodes on which a lock has been requested since they were opened.
        errors: The errno for each handle that was open when writes to its file were dropped.
        reported: The handles in `errors` whose fsync has returned the error.
        failed_write: The handles in `errors` for which a write has returned the error in this process.
        inode_errors: The errno for each inode whose dropped writes no fsync in this mount has reported yet.
    """

    def __init__(self, path: Path) -> None:
        self.of: dict[int, dict[int, set[int]]] = {}
        self.ever_locked: set[int] = set()
        self.errors: dict[int, int] = {}
        self.reported: set[int] = set()
        self.failed_write: set[int] = set()
        self.inode_errors: dict[int, int] = {}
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

    def record_error(self, node: int, number: int) -> None:
        """Record that writes to a file were dropped, for its inode and for every handle that is open now."""
        self.set_inode_error(node, number)
        for handle in list(self.of.get(node, ())):
            self._note(_FAILED, handle, node, number)

    def mark_reported(self, node: int, handle: int) -> None:
        """Record that fsync returns a handle's error, if it has one. The handle keeps it until `clear_reported`."""
        if handle in self.errors and handle not in self.reported:
            self._note(_REPORTED, handle, node, 0)

    def clear_reported(self, node: int, handle: int) -> None:
        """Forget a handle's error if fsync has reported it to the application."""
        if handle in self.reported:
            self._note(_FAILED, handle, node, 0)

    def set_inode_error(self, node: int, number: int) -> None:
        """Set the error that the next fsync of an inode returns, through any handle. 0 clears it."""
        if self.inode_errors.get(node, 0) != number:
            self._note(_INODE_ERROR, 0, node, number)

    def _note(self, kind: int, handle: int, node: int, owner: int) -> None:
        """Append a record to the log and apply it to the in-memory state."""
        try:
            change = _CHANGE.pack(kind, handle, node, owner)
            if os.pwrite(self._file, change, self._count * _CHANGE.size) != len(change):
                raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC), str(self._path))
            self._count += 1
        except OSError:
            if kind in (_OPENED, _LOCKED):
                raise
            # The log now lacks this record, so rewrite it as soon as the disk allows.
            self._limit = 0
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
            self._forget_error(handle)
        elif kind == _FAILED:
            self._forget_error(handle)
            if owner:
                self.errors[handle] = owner
        elif kind == _REPORTED:
            self.reported.add(handle)
        elif kind == _INODE_ERROR:
            self.inode_errors.pop(node, None)
            if owner:
                self.inode_errors[node] = owner
        elif kind == _UNLOCKED:
            for owners in handles.values():
                owners.discard(owner)
        if not handles:
            del self.of[node]
            self.ever_locked.discard(node)

    def _forget_error(self, handle: int) -> None:
        self.errors.pop(handle, None)
        self.reported.discard(handle)
        self.failed_write.discard(handle)

    def _write_anew(self) -> None:
        """Atomically replace the log with the records that describe the current state."""
        changes = []
        for node, handles in self.of.items():
            for handle, owners in handles.items():
                changes += [(_OPENED, handle, node, 0), *((_LOCKED, handle, node, owner) for owner in owners)]
                if handle in self.errors:
                    changes.append((_FAILED, handle, node, self.errors[handle]))
                if handle in self.reported:
                    changes.append((_REPORTED, handle, node, 0))
        changes += [(_INODE_ERROR, 0, node, number) for node, number in self.inode_errors.items()]
        changes += [(_EVER_LOCKED, 0, node, 0) for node in self.ever_locked]
        fresh = self._path.with_suffix(".new")
        fresh.write_bytes(b"".join(_CHANGE.pack(*change) for change in changes))
        file = os.open(fresh, os.O_RDWR | os.O_CLOEXEC)
        fresh.rename(self._path)
        os.close(self._file)
        self._file, self._count, self._limit = file, len(changes), 2 * len(changes) + _SLACK

    def close(self) -> None:
        os.close(self._file)
