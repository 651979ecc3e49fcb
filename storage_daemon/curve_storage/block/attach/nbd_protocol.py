"""Constants, layouts and the fixed newstyle negotiation of the NBD protocol. This module performs no I/O.

It follows the protocol document of the NetworkBlockDevice project. All numbers are big-endian.
"""

from dataclasses import dataclass
from enum import IntEnum, IntFlag
from struct import Struct
from typing import Final

from curve_storage.errors import InvalidArgument
from curve_storage.units import KiB, MiB

INIT_MAGIC: Final = b"NBDMAGIC"
OPTION_MAGIC: Final = b"IHAVEOPT"
OPTION_REPLY_MAGIC: Final = 0x0003E889045565A9
REQUEST_MAGIC: Final = 0x25609513
SIMPLE_REPLY_MAGIC: Final = 0x67446698
STRUCTURED_REPLY_MAGIC: Final = 0x668E33EF

MAX_PAYLOAD: Final = 32 * MiB
PREFERRED_BLOCK: Final = 4 * KiB
_MAX_OPTION: Final = 64 * KiB
# The handshake flags, which have the same values for the server (NBD_FLAG_*) and the client (NBD_FLAG_C_*).
_FIXED_NEWSTYLE: Final = 1
_NO_ZEROES: Final = 2
_HANDSHAKE_FLAGS: Final = _FIXED_NEWSTYLE | _NO_ZEROES

OPTION: Final = Struct(">8sII")  # magic, option, length
OPTION_REPLY: Final = Struct(">QIII")  # magic, option, type, length
REQUEST: Final = Struct(">IHHQQI")  # magic, flags, type, cookie, offset, length
SIMPLE_REPLY: Final = Struct(">IIQ")  # magic, error, cookie
CHUNK: Final = Struct(">IHHQI")  # magic, flags, type, cookie, length
DATA_CHUNK: Final = Struct(">IHHQIQ")  # magic, flags, type, cookie, length, offset
DATA_OFFSET_SIZE: Final = 8  # The offset counts towards the length.
CHUNK_ERROR: Final = Struct(">IH")  # error, message length


class Option(IntEnum):
    """Options that a client sends during negotiation (NBD_OPT_*)."""

    EXPORT_NAME = 1
    ABORT = 2
    LIST = 3
    STARTTLS = 5
    INFO = 6
    GO = 7
    STRUCTURED_REPLY = 8


class OptionReply(IntEnum):
    """The types of replies to an option (NBD_REP_*)."""

    ACK = 1
    SERVER = 2
    INFO = 3
    ERR_UNSUP = (1 << 31) + 1
    ERR_INVALID = (1 << 31) + 3
    ERR_UNKNOWN = (1 << 31) + 6


class Info(IntEnum):
    """Details of an export that a client can request (NBD_INFO_*)."""

    EXPORT = 0
    NAME = 1
    DESCRIPTION = 2
    BLOCK_SIZE = 3


class Transmission(IntFlag):
    """Transmission flags, which advertise an export's capabilities (NBD_FLAG_*)."""

    HAS_FLAGS = 1 << 0
    READ_ONLY = 1 << 1
    SEND_FLUSH = 1 << 2
    SEND_FUA = 1 << 3
    SEND_TRIM = 1 << 5
    SEND_WRITE_ZEROES = 1 << 6
    SEND_DF = 1 << 7
    CAN_MULTI_CONN = 1 << 8
    SEND_CACHE = 1 << 10


class Command(IntEnum):
    """Request types (NBD_CMD_*)."""

    READ = 0
    WRITE = 1
    DISC = 2
    FLUSH = 3
    TRIM = 4
    CACHE = 5
    WRITE_ZEROES = 6


class CommandFlag(IntFlag):
    """Request flags (NBD_CMD_FLAG_*)."""

    FUA = 1 << 0
    NO_HOLE = 1 << 1
    DF = 1 << 2


class ErrorNumber(IntEnum):
    """The error values that a reply may carry."""

    EPERM = 1
    EIO = 5
    ENOMEM = 12
    EINVAL = 22
    ENOSPC = 28
    EOVERFLOW = 75


# The parts of a structured reply are called chunks, and are unrelated to the chunks of a volume. These are
# NBD_REPLY_FLAG_DONE, NBD_REPLY_TYPE_OFFSET_DATA and NBD_REPLY_TYPE_ERROR.
CHUNK_DONE: Final = 1
CHUNK_OFFSET_DATA: Final = 1
CHUNK_ERROR_TYPE: Final = (1 << 15) + 1


@dataclass(frozen=True, slots=True)
class Export:
    """A device that the server offers to clients. `size` is in bytes."""

    name: str
    description: str
    size: int
    read_only: bool = False

    @property
    def flags(self) -> int:
        """The transmission flags to advertise.

        CAN_MULTI_CONN is safe because every acknowledged write is durable, so a flush on one connection covers all of
        them.
        """
        flags = (
            Transmission.HAS_FLAGS
            | Transmission.SEND_FLUSH
            | Transmission.SEND_DF
            | Transmission.CAN_MULTI_CONN
            | Transmission.SEND_CACHE
        )
        if self.read_only:
            return int(flags | Transmission.READ_ONLY)
        return int(flags | Transmission.SEND_FUA | Transmission.SEND_TRIM | Transmission.SEND_WRITE_ZEROES)


class Negotiation:
    """The server's state machine for the negotiation phase.

    Pass received bytes to `feed` and send the bytes that it returns. Then check `transmission`, which is the export
    that the client chose, and `closed`. If `feed` raises InvalidArgument, the client has violated the protocol and the
    connection must be closed.
    """

    greeting = INIT_MAGIC + OPTION_MAGIC + _HANDSHAKE_FLAGS.to_bytes(2, "big")

    def __init__(self, export: Export) -> None:
        self.transmission: Export | None = None
        self.structured = False
        self.closed = False
        self._export = export
        self._client_flags: int | None = None

    def feed(self, data: memoryview) -> tuple[int, bytes]:
        """Process received bytes, and return the number of bytes consumed and the reply to send."""
        out = bytearray()
        used = 0
        while self.transmission is None and not self.closed:
            step = self._step(data[used:], out)
            if step == 0:
                break
            used += step
        return used, bytes(out)

    def _step(self, data: memoryview, out: bytearray) -> int:
        """Handle the client's flags or its next option. Return the bytes consumed, or 0 if more are needed."""
        if self._client_flags is None:
            if len(data) < 4:
                return 0
            self._client_flags = int.from_bytes(data[:4], "big")
            if self._client_flags & ~_HANDSHAKE_FLAGS or not self._client_flags & _FIXED_NEWSTYLE:
                raise InvalidArgument(f"unknown NBD client flags {self._client_flags:#x}")
            return 4
        if len(data) < OPTION.size:
            return 0
        header: tuple[bytes, int, int] = OPTION.unpack_from(data)
        magic, option, length = header
        if magic != OPTION_MAGIC or length > _MAX_OPTION:
            raise InvalidArgument("invalid NBD option header")
        if len(data) < OPTION.size + length:
            return 0
        self._option(option, bytes(data[OPTION.size : OPTION.size + length]), out)
        return OPTION.size + length

    def _option(self, option: int, body: bytes, out: bytearray) -> None:
        if option == Option.EXPORT_NAME:
            export = self._find(body)
            if export is None:
                # This option has no error reply; the protocol requires closing the connection.
                raise InvalidArgument("the NBD client requested an export that does not exist")
            out += export.size.to_bytes(8, "big") + export.flags.to_bytes(2, "big")
            # Unless the client has set NBD_FLAG_C_NO_ZEROES, it expects 124 reserved bytes.
            if not (self._client_flags or 0) & _NO_ZEROES:
                out += bytes(124)
            self.transmission = export
        elif option == Option.ABORT:
            _reply(out, option, OptionReply.ACK)
            self.closed = True
        elif option == Option.LIST:
            if body:
                _reply(out, option, OptionReply.ERR_INVALID)
                return
            name = self._export.name.encode()
            description = self._export.description.encode()
            _reply(out, option, OptionReply.SERVER, len(name).to_bytes(4, "big") + name + description)
            _reply(out, option, OptionReply.ACK)
        elif option in (Option.INFO, Option.GO):
            self._info(option, body, out)
        elif option == Option.STRUCTURED_REPLY:
            if body:
                _reply(out, option, OptionReply.ERR_INVALID)
                return
            self.structured = True
            _reply(out, option, OptionReply.ACK)
        else:
            _reply(out, option, OptionReply.ERR_UNSUP)

    def _info(self, option: int, body: bytes, out: bytearray) -> None:
        """Answer NBD_OPT_INFO or NBD_OPT_GO.

        The body has the length of the name (u32), the name, the number of requested items (u16) and their types (u16
        each).
        """
        length = int.from_bytes(body[:4], "big")
        count = int.from_bytes(body[4 + length : 6 + length], "big")
        if len(body) != 6 + length + 2 * count:
            _reply(out, option, OptionReply.ERR_INVALID)
            return
        export = self._find(body[4 : 4 + length])
        if export is None:
            _reply(out, option, OptionReply.ERR_UNKNOWN)
            return
        requested = {int.from_bytes(body[at : at + 2], "big") for at in range(6 + length, len(body), 2)}
        _reply(out, option, OptionReply.INFO, Struct(">HQH").pack(Info.EXPORT, export.size, export.flags))
        if Info.NAME in requested:
            _reply(out, option, OptionReply.INFO, Info.NAME.to_bytes(2, "big") + export.name.encode())
        if Info.DESCRIPTION in requested:
            _reply(out, option, OptionReply.INFO, Info.DESCRIPTION.to_bytes(2, "big") + export.description.encode())
        # These are the minimum, preferred and maximum sizes of a request.
        sizes = Struct(">HIII").pack(Info.BLOCK_SIZE, 1, PREFERRED_BLOCK, MAX_PAYLOAD)
        _reply(out, option, OptionReply.INFO, sizes)
        _reply(out, option, OptionReply.ACK)
        if option == Option.GO:
            self.transmission = export

    def _find(self, name: bytes) -> Export | None:
        """Return the NBD export that this server offers if `name` is its name or is empty, and otherwise None."""
        return self._export if name in (b"", self._export.name.encode()) else None


def _reply(out: bytearray, option: int, kind: int, body: bytes = b"") -> None:
    out += OPTION_REPLY.pack(OPTION_REPLY_MAGIC, option, kind, len(body)) + body
