"""Pass unanswered FUSE requests to the next process on kernels before Linux 6.9, which cannot resend them.

The kernel accepts a reply from any process that has the descriptor, but hands out each request only once.

- For an orderly exit, `RequestCopies` keeps each request until it is answered. The next process *inherits* the
  remaining copies, and runs them as if the kernel had sent them (`InheritedRequests`).
- After a crash, the requests are lost, and their callers would wait for ever. The next process does not know their IDs,
  so it replies with EIO to every recent ID (`fail_lost_requests`). The kernel ignores those that it does not wait for.

A request that is older than that window, such as a wait for a lock, is *long-running*. The IDs of such requests are
reported while the process is alive, and are stored for its successor.
"""

import errno
import os
from collections import deque
from collections.abc import Callable
from itertools import chain
from typing import Final

from curve_storage.fuse import abi
from curve_storage.fuse.ops import Buffer
from curve_storage.telemetry import logs

_LOST_WINDOW_IDS: Final = 1 << 18
"""How far below the first new request ID `fail_lost_requests` reaches. IDs increase by two for each request."""
_LONG_RUNNING_IDS: Final = _LOST_WINDOW_IDS // 4
"""How far the IDs must have advanced for a request to be long-running, and the interval between checks for that.

A request is therefore reported before it has passed half of the window.
"""
_out_header: Final = abi.OUT_HEADER.pack


class RequestCopies:
    """The requests that this process has read and not answered, exactly as the kernel sent them.

    Attributes:
        running: For each request in progress, the part that was read into the header buffer, and the rest.
        withheld: The requests that have ended deliberately without a reply.
    """

    def __init__(self, on_long_running: Callable[[list[int]], None] | None) -> None:
        self.running: dict[int, tuple[bytes, Buffer]] = {}
        self.withheld: dict[int, bytes] = {}
        self._on_long_running = on_long_running
        self._next_check_id = 0

    def add(self, fuse_request_id: int, header: bytearray, space: memoryview, length: int, is_write: bool) -> None:
        """Copy a request of `length` bytes, which begins in `header` and continues in `space`."""
        rest = space[: max(0, length - len(header))]
        # A write's payload needs no copy, because its buffer is not reused until the write ends.
        self.running[fuse_request_id] = (bytes(header[:length]), rest if is_write else bytes(rest))

    def withhold(self, fuse_request_id: int) -> None:
        """Preserve a request that this process will not answer, before its buffer is reused."""
        parts = self.running.pop(fuse_request_id, None)
        if parts is not None:
            head, rest = parts
            self.withheld[fuse_request_id] = head + bytes(rest)

    def withhold_all(self) -> list[bytes]:
        """Return all unanswered requests, for the next process."""
        for fuse_request_id in list(self.running):
            self.withhold(fuse_request_id)
        return list(self.withheld.values())

    def report_long_running(self, newest_id: int) -> None:
        """Report the long-running requests, if a check is due."""
        if newest_id < self._next_check_id:
            return
        self._next_check_id = newest_id + _LONG_RUNNING_IDS
        found = [each for each in [*self.running, *self.withheld] if each < newest_id - _LONG_RUNNING_IDS]
        if found and self._on_long_running is not None:
            self._on_long_running(found)


class InheritedRequests:
    """The previous process's requests that have not been started yet, in `queue`. They precede the kernel's queue."""

    def __init__(self) -> None:
        self.queue: deque[bytes] = deque()

    def load(self, descriptor: int, requests: list[bytes]) -> None:
        """Queue those of `requests` that the kernel still waits for, in the order in which it sent them."""
        self.queue.extend([each for each in sorted(requests, key=_id_of) if _is_awaited(descriptor, _id_of(each))])

    def read_into(self, header: bytearray, space: memoryview) -> None:
        """Fill the two buffers with the next request, as a read from the kernel would."""
        request = self.queue.popleft()
        head = request[: len(header)]
        rest = request[len(header) :]
        header[: len(head)] = head
        space[: len(rest)] = rest


def fail_lost_requests(descriptor: int, first_new_id: int, long_running: list[int], known: set[int]) -> int:
    """Reply with EIO to the requests that a previous process neither answered nor passed on, and return their number.

    Args:
        first_new_id: The first request that this process has read from the kernel. All lost ones have lower IDs.
        long_running: The last IDs that an earlier process has reported.
        known: The requests that this process has inherited and not answered yet, which are not lost.
    """
    failed = 0
    window_start = max(0, first_new_id - _LOST_WINDOW_IDS)
    older = [each for each in long_running if 0 < each <= window_start]
    for fuse_request_id in chain(older, range(first_new_id - 2, window_start, -2)):
        if fuse_request_id in known:
            continue
        try:
            os.write(descriptor, _out_header(abi.OUT_HEADER.size, -errno.EIO, fuse_request_id))
            failed += 1
        except OSError:
            continue
    if failed:
        logs.get("fuse").error(
            "returned EIO for FUSE requests that were lost with the previous process",
            requests=failed,
            hint="Use Linux 6.9 or newer, which resends them",
        )
    return failed


def _id_of(request: bytes) -> int:
    _length, _opcode, fuse_request_id, _ino = abi.IN_HEADER_START.unpack_from(request)
    return int(fuse_request_id)


def _is_awaited(descriptor: int, fuse_request_id: int) -> bool:
    """Return whether the kernel still waits for the reply to a request that an earlier process has read.

    Running a request that was already answered could undo a later write. FUSE has no query for this, so the test is
    an EAGAIN reply to an INTERRUPT for the request, which leaves the request itself unanswered. The results are:

    - ENOENT: the kernel does not know the request, so it is not awaited.
    - EINVAL: the request is awaited, and was not interrupted.
    - Success: it is awaited and was interrupted. The kernel sends the INTERRUPT again, which this process needs.
    """
    try:
        os.write(descriptor, _out_header(abi.OUT_HEADER.size, -errno.EAGAIN, fuse_request_id | abi.INTERRUPT_BIT))
    except OSError as error:
        return error.errno == errno.EINVAL
    return True
