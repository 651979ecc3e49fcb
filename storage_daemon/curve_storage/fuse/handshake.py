"""Negotiate a FUSE connection's parameters in INIT, and keep them for a process that takes the connection over."""

import errno
import mmap

import msgspec

from curve_storage.fuse import abi
from curve_storage.units import MiB

MAX_WRITE = MiB
DEFAULT_INIT_FLAGS = (
    abi.Init.ASYNC_READ
    | abi.Init.BIG_WRITES
    | abi.Init.ASYNC_DIO
    | abi.Init.PARALLEL_DIROPS
    | abi.Init.MAX_PAGES
    | abi.Init.EXPLICIT_INVAL_DATA
    | abi.Init.INIT_EXT
    | abi.Init.HAS_RESEND
)
"""The capabilities that are requested unless a file system sets `Operations.init_flags`."""
# The limit on asynchronous requests in flight. The kernel's default of 12 is too low for a block device.
_MAX_BACKGROUND = 512
_CONGESTION_THRESHOLD = 384


class SessionParameters(msgspec.Struct, frozen=True):
    """The parameters that INIT negotiated. They stay fixed for the lifetime of the connection.

    They pass from each data process to the next, which may belong to another version. See `volumehost.ipc.messages`.

    Attributes:
        minor: The minor protocol version.
        flags: The granted `abi.Init` capabilities.
        max_write: The size of the largest WRITE payload, in bytes.
    """

    minor: int
    flags: int
    max_write: int

    @property
    def supports_resend(self) -> bool:
        """Whether the kernel can resend unanswered requests to a process that takes over."""
        return bool(self.flags & abi.Init.HAS_RESEND)


def negotiate(
    request: bytes | memoryview, requested_flags: int = DEFAULT_INIT_FLAGS
) -> tuple[SessionParameters, bytes]:
    """Process the body of an INIT request, and return the negotiated parameters and the body of the reply.

    Raises:
        OSError: EPROTO if the kernel's protocol version is too old.
    """
    major, minor, _, flags = abi.INIT_IN.unpack_from(request)
    if major != abi.MAJOR or minor < abi.MIN_MINOR:
        raise OSError(
            errno.EPROTO,
            f"the kernel supports FUSE {major}.{minor}, but at least {abi.MAJOR}.{abi.MIN_MINOR} is required",
        )
    if flags & abi.Init.INIT_EXT and len(request) >= abi.INIT_IN.size + abi.INIT_IN_FLAGS2.size:
        flags |= abi.INIT_IN_FLAGS2.unpack_from(request, abi.INIT_IN.size)[0] << 32
    granted = int(flags & requested_flags)
    parameters = SessionParameters(minor=min(minor, abi.MINOR), flags=granted, max_write=MAX_WRITE)
    # The fields are major, minor, max_readahead, flags, max_background, congestion_threshold, max_write, time_gran,
    # max_pages, map_alignment, flags2 and max_stack_depth.
    # The kernel reads ahead by the smaller of MAX_WRITE and its setting for the mount, which is 128 KiB by default.
    body = abi.INIT_OUT.pack(
        abi.MAJOR, parameters.minor, MAX_WRITE, granted & 0xFFFFFFFF, _MAX_BACKGROUND, _CONGESTION_THRESHOLD,
        MAX_WRITE, 1, MAX_WRITE // mmap.PAGESIZE, 0, granted >> 32, 0,
    )  # fmt: skip
    return parameters, body
