"""Find out when the kernel has processed a reply that contains names or attributes.

When another mount changes an inode, the metaserver delays its reply until this mount has invalidated the inode in the
kernel's cache (see `kernel_cache`). That invalidation must first wait for the earlier replies about the inode.

The thread that made a request processes the reply when it next runs, which can take seconds on a busy node. Only then
does the kernel cache the reply and start its timeouts, so an earlier invalidation has no effect. FUSE does not report
that moment, so it is inferred from the thread. The reply makes the thread runnable. It has been processed once the
thread has sent another request, has gone to sleep, has exited, or has used more CPU time than the processing takes.

A reply allows caching for CACHE_SECONDS, and the metaserver assumes that the kernel has stopped using it after the
slightly longer HOLD_SECONDS. A reply that is processed so slowly that this may not hold is *late*. The mount then
asks the metaserver to keep sending invalidations for its inodes.

For example, a thread is found runnable after its reply, with 7.000 s of CPU time. At the next check it is runnable and
still has 7.000 s, so it has not run, and the reply is pending. At 7.002 s, it has run for long enough.
"""

import asyncio
from collections.abc import Callable
from typing import Final

from curve_storage.fs.protocol.requests.invalidations import CACHE_SECONDS, HOLD_SECONDS
from curve_storage.fuse import threads

CHECK_SECONDS: Final = 0.05
"""Seconds between two checks of the pending replies."""
LATE_SECONDS: Final = HOLD_SECONDS - CACHE_SECONDS - CHECK_SECONDS
"""The age from which a pending reply may stay in the kernel's cache for longer than HOLD_SECONDS."""
_CPU_SECONDS_PER_REPLY: Final = 1e-3
_CPU_SECONDS_PER_INODE: Final = 1e-5
_FIRST_WAIT_SECONDS: Final = 0.001


class KernelReply:
    """The reply to one FUSE request. Times are monotonic.

    Attributes:
        tid: The application thread that made the request.
        since: The start of the request, from which `kernel_cache` calculates the reply's timeouts.
        sent_at: When the reply was sent.
        is_cacheable: Whether the kernel may cache the reply. If not, `kernel_cache` gives it a timeout of 0.
        inos: The inodes that it contains.
        first_cpu_time: The thread's CPU seconds when it was first found runnable after the reply.
    """

    def __init__(self, tid: int, since: float, *, is_cacheable: bool) -> None:
        self.tid = tid
        self.since = self.sent_at = since
        self.is_cacheable = is_cacheable
        self.inos: list[int] = []
        self.first_cpu_time: float | None = None


class PendingReplies:
    """Tracks the last FUSE reply to each application thread until the kernel has processed it.

    `on_late` is called repeatedly with the inodes of a reply that is still pending after LATE_SECONDS.
    """

    def __init__(self, now: Callable[[], float], on_late: Callable[[list[int]], None]) -> None:
        self._now = now
        self._on_late = on_late
        self._replies: dict[int, KernelReply] = {}
        self._is_checking = False

    def on_request(self, tid: int) -> None:
        """Forget a thread's pending reply, because its new request shows that the kernel has processed that reply."""
        self._replies.pop(tid, None)

    def add(self, reply: KernelReply, ino: int, now: float) -> None:
        """Record that a FUSE reply has an inode's metadata, so that invalidations of the inode wait for the reply.

        The reply must be sent before the event loop runs anything else.
        """
        reply.inos.append(ino)
        reply.sent_at = now
        self._replies[reply.tid] = reply
        if not self._is_checking:
            self._is_checking = True
            asyncio.get_running_loop().call_later(CHECK_SECONDS, self.check)

    def check(self) -> None:
        """Report the late replies and forget the processed ones. This repeats itself while any are pending."""
        try:
            for reply in list(self._replies.values()):
                self._examine(reply)
        finally:
            self._is_checking = bool(self._replies)
            if self._is_checking:
                asyncio.get_running_loop().call_later(CHECK_SECONDS, self.check)

    def about(self, inos: set[int]) -> list[KernelReply]:
        """Return the replies that contain any of these inodes and may still be pending."""
        return [each for each in self._replies.values() if not inos.isdisjoint(each.inos)]

    async def wait_for_any(self, inos: set[int], replies: list[KernelReply]) -> set[int]:
        """Wait until the kernel has processed all `replies` about at least one of `inos`, and return those inodes."""
        delay = _FIRST_WAIT_SECONDS
        while True:
            for each in replies:
                self._examine(each)
            ready = inos - {ino for reply in replies if self._is_pending(reply) for ino in reply.inos}
            if ready:
                return ready
            await asyncio.sleep(delay)
            delay = min(2 * delay, CHECK_SECONDS)

    def _is_pending(self, reply: KernelReply) -> bool:
        """Return whether a reply has not been forgotten yet, so that the kernel may still have to process it."""
        return self._replies.get(reply.tid) is reply

    def _examine(self, reply: KernelReply) -> None:
        """Report a pending reply if it is late, and forget it if its thread shows that it has been processed."""
        if not self._is_pending(reply):
            return
        cpu_time = threads.cpu_time_if_runnable(reply.tid)
        # This also applies if the reply turns out to be processed, because that may have happened just now.
        if self._now() - reply.sent_at > LATE_SECONDS:
            self._on_late(reply.inos)
        if cpu_time is None:
            # The thread has gone to sleep or has exited, so it must have run.
            del self._replies[reply.tid]
        elif reply.first_cpu_time is None:
            reply.first_cpu_time = cpu_time
        elif cpu_time - reply.first_cpu_time > _cpu_seconds_to_process(reply):
            del self._replies[reply.tid]


def _cpu_seconds_to_process(reply: KernelReply) -> float:
    """Return the CPU time after which a thread is taken to have processed its reply."""
    return _CPU_SECONDS_PER_REPLY + len(reply.inos) * _CPU_SECONDS_PER_INODE
