"""Decide when the Raft host flushes its engine, so that one flush covers as much input as possible.

To *flush* is to let the engine process its pending input, such as proposals and messages. It is not a disk sync. One
flush applies a limited number of committed entries, and leaves the rest as a *backlog*.

A requested flush runs at the earlier of two moments:

- After the server has handled all frames from one read of a socket. This flush skips the backlog.
- In the next iteration of the event loop. This *queued* flush also continues the backlog.

An iteration can have many flushes of the first kind, but only one of the second. A long backlog therefore cannot block
the event loop.
"""

import asyncio
from collections.abc import Callable

from curve_storage.wire.server import Server


class FlushScheduler:
    """Combines requests for a flush.

    Args:
        flush: Flushes the engine. Its argument tells whether to continue the backlog.
        has_backlog: Returns whether the engine has a backlog.
    """

    def __init__(self, server: Server, flush: Callable[[bool], None], has_backlog: Callable[[], bool]) -> None:
        self._server = server
        self._flush = flush
        self._has_backlog = has_backlog
        self._is_requested = False
        self._is_queued = False
        self._loop: asyncio.AbstractEventLoop
        server.after_frames = self._after_frames

    def start(self) -> None:
        """Must be called on the running event loop, before any other method."""
        self._loop = asyncio.get_running_loop()

    def request(self) -> None:
        """Ask for a flush, because the engine has new input."""
        if not self._is_requested:
            self._is_requested = True
            # While the server is handling frames, `_after_frames` is about to run.
            if not self._server.receiving:
                self.queue()

    def queue(self) -> None:
        """Flush in the next iteration of the event loop, if there is still a request or a backlog then."""
        if not self._is_queued:
            self._is_queued = True
            self._loop.call_soon(self._run_queued)

    def flush_now(self, *, with_backlog: bool = False) -> None:
        """Flush at once, which also satisfies any request so far."""
        self._is_requested = False
        self._flush(with_backlog)

    def _after_frames(self) -> None:
        if self._is_requested:
            self.flush_now()

    def _run_queued(self) -> None:
        self._is_queued = False
        if self._is_requested or self._has_backlog():
            self.flush_now(with_backlog=True)
