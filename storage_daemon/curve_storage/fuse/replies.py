"""Write the replies to FUSE requests. Each is a single system call, so a crash never leaves a partial reply."""

import errno
import os
from typing import Final

from curve_storage.fuse import abi
from curve_storage.telemetry import logs

# The sizes of `abi.OUT_HEADER` and `abi.WRITE_REPLY`, as literals, which compiled code inlines.
_OUT_HEADER_SIZE: Final = 16
_WRITE_REPLY_SIZE: Final = 24
_out_header: Final = abi.OUT_HEADER.pack
_write_reply: Final = abi.WRITE_REPLY.pack


class ReplyWriter:
    """Answers the requests of one FUSE connection. No method raises an error if the kernel rejects a reply."""

    def __init__(self, descriptor: int) -> None:
        self._fd = descriptor
        self._log = logs.get("fuse")

    def stop(self) -> None:
        """Drop all further replies, because only the next process may answer now."""
        self._fd = -1

    def send(self, fuse_request_id: int, body: bytes | bytearray | memoryview) -> None:
        try:
            os.writev(self._fd, (_out_header(_OUT_HEADER_SIZE + len(body), 0, fuse_request_id), body))
        except OSError as error:
            self._on_reply_rejected(error)

    def send_write_reply(self, fuse_request_id: int, size: int) -> None:
        try:
            os.write(self._fd, _write_reply(_WRITE_REPLY_SIZE, 0, fuse_request_id, size, 0))
        except OSError as error:
            self._on_reply_rejected(error)

    def send_error(self, fuse_request_id: int, number: int) -> None:
        try:
            os.write(self._fd, _out_header(_OUT_HEADER_SIZE, -number, fuse_request_id))
        except OSError as error:
            self._on_reply_rejected(error)

    def _on_reply_rejected(self, error: OSError) -> None:
        # ENOENT means that the request was aborted, and ENODEV that the file system was unmounted. Neither needs any
        # action.
        if self._fd >= 0 and error.errno not in (errno.ENOENT, errno.ENODEV):
            self._log.error("the kernel rejected a FUSE reply", reason=str(error))
