"""Recognize the kernel's retry of a system call that was failed with ESTALE.

After ESTALE the kernel resolves the path again, but only once: a second ESTALE reaches the application. The retry may
be served by the next data process, so refusals are also kept in a file. It has a fixed number of slots, each with a
thread ID, the ID of the refused request and the ID of the retry (u64, little-endian).
"""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path
from struct import Struct
from typing import Final

from curve_storage.fuse.request import Request

_SLOT: Final = Struct("<QQQ")
_SLOTS: Final = 4096


class RetryTracker:
    """The last refused request of each thread, and the request that has retried it."""

    def __init__(self, path: Path) -> None:
        self._file = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        data = path.read_bytes()
        slots = _SLOT.iter_unpack(data[: len(data) - len(data) % _SLOT.size])
        self._threads: dict[int, tuple[int, int]] = {
            thread: (refused, retry) for thread, refused, retry in slots if thread
        }
        self._resolved: dict[int, int] = {}
        """The inode that each thread has last looked up between its refusal and its retry."""

    def on_refused(self, request: Request) -> None:
        """Record that a request is about to be failed with ESTALE."""
        self._resolved.pop(request.pid, None)
        self._record(request.pid, request.fuse_request_id, 0)

    def on_resolved(self, thread: int, ino: int) -> None:
        """Record that a thread's lookup has found this inode."""
        if thread in self._threads and not self._threads[thread][1]:
            self._resolved[thread] = ino

    def has_resolved(self, thread: int, ino: int) -> bool:
        """Return whether the thread's last retry has reached this inode by a lookup in this data process."""
        return self._resolved.get(thread) == ino

    def consume_retry(self, request: Request) -> bool:
        """Return whether this is the first request to be checked since its thread was refused.

        The thread's next request no longer counts as a retry. A resent request gets the same answer as the original.
        """
        if request.pid not in self._threads:
            return False
        refused, retry = self._threads[request.pid]
        if retry or request.fuse_request_id == refused:
            return request.fuse_request_id == retry
        self._record(request.pid, refused, request.fuse_request_id)
        return True

    def _record(self, thread: int, refused: int, retry: int) -> None:
        self._threads.pop(thread, None)
        self._threads[thread] = refused, retry
        if len(self._threads) > _SLOTS:
            oldest = next(iter(self._threads))
            del self._threads[oldest]
            self._resolved.pop(oldest, None)
        # A full disk must not fail an open. At worst, the next data process refuses the retry too.
        with suppress(OSError):
            os.pwrite(self._file, _SLOT.pack(thread, refused, retry), thread % _SLOTS * _SLOT.size)
