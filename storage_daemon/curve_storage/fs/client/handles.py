"""Persist a mount's open handles, lock owners and write errors for the next data process.

The kernel does not tell a new process which files are open, so each change is appended to a log file before its request
is answered. A record is a kind (u8), a handle, an inode number and a value (each u64, little-endian). The value is a
lock owner, an errno or a request ID, depending on the kind. Replaying a record twice is harmless.

A *handle* is the number by which the kernel refers to one open file, and a *lock owner* is the kernel's ID for the
process or open file that holds a lock. A write error arises when writes that were already acknowledged have to be
dropped. It is recorded for each handle that is open, and also for the inode, so that an fsync reports it even if those
handles have been closed.

A handle's error fails its next write once, and fails every fsync, so that merely repeating the fsync cannot suggest
that the data is safe. It is cleared when an fsync has reported it and the application then writes or truncates.

A mount can *stage* a write, that is, acknowledge it while it is only in a *staging file* on the node's disk. It does so
only while the metaserver has *delegated* the file to it. The mount may then also grant the file's locks by itself
(*local locks*), and an unlock may postpone the write-back of the changed pages of the file's memory mappings.

The records are:

- `_OPENED` and `_RELEASED` add and remove a handle.
- `_LOCKED` adds an owner to a handle, and `_UNLOCKED` removes an owner from all handles of the inode.
- `_EVER_LOCKED` keeps an inode in `ever_locked` when a compaction omits its obsolete `_LOCKED` records.
- `_FAILED` sets or clears a handle's error, and `_REPORTED` notes that fsync has returned it.
- `_INODE_ERROR` sets or clears an inode's error.
- `_DEFERRED_PAGES` adds an inode to `deferred_pages` or, with the value 0, removes it.
- `_INHERITED_APPEND` sets an inode's entry in `inherited_appends`.
"""

import errno
import os
from contextlib import suppress
from pathlib import Path
from struct import Struct
from typing import Final

_RECORD: Final = Struct("<BQQQ")
_OPENED, _RELEASED, _LOCKED, _UNLOCKED, _EVER_LOCKED, _FAILED, _REPORTED, _INODE_ERROR, _DEFERRED_PAGES = range(9)
_INHERITED_APPEND: Final = 9
_COMPACTION_THRESHOLD: Final = 20_000
"""The number of obsolete records after which the log is compacted."""


class HandleTable:
    """The open handles of a mount. Only `on_open` and `on_lock` raise OSError if the log cannot be written.

    Attributes:
        by_inode: For each inode number, its handles, each with the owners that may hold locks through it.
        ever_locked: The open inodes on which a lock has been requested since they were opened. Their last close
            must be reported to the metaserver even if no owner is left. If the metaserver has revoked a lock of this
            mount, for example after its session expired, it refuses the mount's writes to the file until that report
            shows that no application still believes it holds the lock. The report also returns the file's local
            locks.
        errors: The errno for each handle that was open when writes to its file were dropped.
        reported: The handles in `errors` whose fsync has returned the error.
        failed_write: The handles in `errors` for which a write has returned the error in this process.
        inode_errors: The errno for each inode whose dropped writes no fsync in this mount has reported yet.
        deferred_pages: The open inodes whose mapped pages an unlock has not written back. See `delegation`.
        inherited_appends: For each open inode, the last FUSE request whose append an earlier data process has staged,
            and may not have answered. There is only one, because the kernel sends a file's appends one at a time.
    """

    def __init__(self, path: Path) -> None:
        self.by_inode: dict[int, dict[int, set[int]]] = {}
        self.ever_locked: set[int] = set()
        self.errors: dict[int, int] = {}
        self.reported: set[int] = set()
        self.failed_write: set[int] = set()
        self.inode_errors: dict[int, int] = {}
        self.deferred_pages: set[int] = set()
        self.inherited_appends: dict[int, int] = {}
        self._path = path
        self._file = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        data = path.read_bytes()
        self._count = len(data) // _RECORD.size
        self._limit = _COMPACTION_THRESHOLD
        """The number of records beyond which the log is compacted."""
        for change in _RECORD.iter_unpack(data[: self._count * _RECORD.size]):
            self._apply(*change)

    def on_open(self, ino: int, handle: int) -> None:
        self._append(_OPENED, handle, ino, 0)

    def on_release(self, ino: int, handle: int) -> None:
        self._append(_RELEASED, handle, ino, 0)

    def on_lock(self, ino: int, handle: int, owner: int) -> None:
        """Record that a lock owner may hold locks through a handle, so that they are released when it is closed."""
        if owner not in self.by_inode.get(ino, {}).get(handle, ()):
            self._append(_LOCKED, handle, ino, owner)

    def has_locked(self, ino: int, owner: int) -> bool:
        """Return whether a lock owner may hold locks on a file."""
        return ino in self.ever_locked and any(owner in owners for owners in self.by_inode[ino].values())

    def is_open_on_locked_file(self, ino: int, handle: int) -> bool:
        """Return whether a handle is open, and any lock has been requested on its file since that was opened."""
        return ino in self.ever_locked and handle in self.by_inode[ino]

    def on_unlock(self, ino: int, owner: int) -> None:
        self._append(_UNLOCKED, 0, ino, owner)

    def record_error(self, ino: int, error_number: int) -> None:
        """Record that writes to a file were dropped, for its inode and for every handle that is open now."""
        self.set_inode_error(ino, error_number)
        for handle in list(self.by_inode.get(ino, ())):
            self._append(_FAILED, handle, ino, error_number)

    def mark_reported(self, ino: int, handle: int) -> None:
        """Note that fsync is returning this handle's write error, if it has one, to the application.

        The handle keeps the error until `clear_reported`.
        """
        if handle in self.errors and handle not in self.reported:
            self._append(_REPORTED, handle, ino, 0)

    def clear_reported(self, ino: int, handle: int) -> None:
        """Clear a handle's write error, provided that fsync has already reported it to the application."""
        if handle in self.reported:
            self._append(_FAILED, handle, ino, 0)

    def set_inode_error(self, ino: int, error_number: int) -> None:
        """Set the error that the next fsync of an inode returns, through any handle. 0 clears it."""
        if self.inode_errors.get(ino, 0) != error_number:
            self._append(_INODE_ERROR, 0, ino, error_number)

    def set_deferred_pages(self, ino: int, is_deferred: bool) -> None:
        """Record whether a file's mappings may have changed pages that an unlock should have made visible."""
        if (ino in self.deferred_pages) != is_deferred:
            self._append(_DEFERRED_PAGES, 0, ino, int(is_deferred))

    def on_inherited_append(self, ino: int, request_id: int) -> None:
        """Record the FUSE request ID of an append that this process has found in a staging file at its start.

        If the kernel resends that request, the data must not be appended twice. The ID is logged because this process
        may be replaced too, and the staging file may be gone by the time the next process receives the request.
        """
        self._append(_INHERITED_APPEND, 0, ino, request_id)

    def _append(self, kind: int, handle: int, ino: int, value: int) -> None:
        """Append a record to the log and apply it to the in-memory state."""
        try:
            change = _RECORD.pack(kind, handle, ino, value)
            if os.pwrite(self._file, change, self._count * _RECORD.size) != len(change):
                raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC), str(self._path))
            self._count += 1
        except OSError:
            # An open or a lock can still be refused. The other changes have already happened.
            if kind in (_OPENED, _LOCKED):
                raise
            # The log now lacks this record, so rewrite it as soon as the disk allows.
            self._limit = 0
        self._apply(kind, handle, ino, value)
        if self._count > self._limit:
            with suppress(OSError):
                self._compact()

    def _apply(self, kind: int, handle: int, ino: int, value: int) -> None:
        """Update the in-memory state for one record. `value` is a lock owner, or an errno, where 0 means no error."""
        handles = self.by_inode.setdefault(ino, {})
        if kind == _OPENED:
            handles.setdefault(handle, set())
        elif kind == _RELEASED:
            handles.pop(handle, None)
            self._forget_error(handle)
        elif kind == _LOCKED:
            handles.setdefault(handle, set()).add(value)
            self.ever_locked.add(ino)
        elif kind == _UNLOCKED:
            for owners in handles.values():
                owners.discard(value)
        elif kind == _EVER_LOCKED:
            self.ever_locked.add(ino)
        elif kind == _FAILED:
            # A new error has not been reported yet, even if the handle's previous one has.
            self._forget_error(handle)
            if value:
                self.errors[handle] = value
        elif kind == _REPORTED:
            self.reported.add(handle)
        elif kind == _INODE_ERROR:
            self.inode_errors.pop(ino, None)
            if value:
                self.inode_errors[ino] = value
        elif kind == _DEFERRED_PAGES:
            self.deferred_pages.discard(ino)
            if value:
                self.deferred_pages.add(ino)
        elif kind == _INHERITED_APPEND:
            self.inherited_appends[ino] = value
        if not handles:
            del self.by_inode[ino]
            self.ever_locked.discard(ino)
            self.inherited_appends.pop(ino, None)
            self.deferred_pages.discard(ino)

    def _forget_error(self, handle: int) -> None:
        self.errors.pop(handle, None)
        self.reported.discard(handle)
        self.failed_write.discard(handle)

    def _compact(self) -> None:
        """Atomically replace the log with the records that describe the current state."""
        records = []
        for ino, handles in self.by_inode.items():
            for handle, owners in handles.items():
                records += [(_OPENED, handle, ino, 0), *((_LOCKED, handle, ino, owner) for owner in owners)]
                if handle in self.errors:
                    records.append((_FAILED, handle, ino, self.errors[handle]))
                if handle in self.reported:
                    records.append((_REPORTED, handle, ino, 0))
        records += [(_INODE_ERROR, 0, ino, error_number) for ino, error_number in self.inode_errors.items()]
        records += [(_EVER_LOCKED, 0, ino, 0) for ino in self.ever_locked]
        records += [(_DEFERRED_PAGES, 0, ino, 1) for ino in self.deferred_pages]
        records += [(_INHERITED_APPEND, 0, ino, request_id) for ino, request_id in self.inherited_appends.items()]
        fresh = self._path.with_suffix(".new")
        fresh.write_bytes(b"".join(_RECORD.pack(*record) for record in records))
        file = os.open(fresh, os.O_RDWR | os.O_CLOEXEC)
        fresh.rename(self._path)
        os.close(self._file)
        self._file = file
        self._count = len(records)
        self._limit = 2 * len(records) + _COMPACTION_THRESHOLD

    def close(self) -> None:
        os.close(self._file)
