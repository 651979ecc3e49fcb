"""Encode errors in data-plane frames: a status number in the header, and the complete error in the meta.

The *meta* is the frame's section for structured fields, in this case an `ErrorBody` as MessagePack.

The numbers are part of the protocol and must never be reused. An error class without its own number uses that of its
nearest numbered base class. A receiver that knows the error code in the meta still rebuilds the exact class.
"""

import msgspec

from curve_storage.errors import CurveError, Internal, NotLeader, OldSequence, all_errors

STATUS: dict[str, int] = {
    "internal": 1,
    "invalid_argument": 2,
    "out_of_range": 3,
    "config": 4,
    "not_found": 5,
    "chunk_not_exist": 6,
    "already_exists": 7,
    "failed_precondition": 8,
    "in_use": 9,
    "fenced": 10,
    "unauthenticated": 11,
    "permission_denied": 12,
    "resource_exhausted": 13,
    "no_space": 14,
    "overloaded": 15,
    "unavailable": 16,
    "not_leader": 17,
    "store_read_only": 18,
    "aborted": 19,
    "deadline_exceeded": 20,
    "cancelled": 21,
    "unimplemented": 22,
    "corruption": 23,
    "disk_failed": 24,
    "old_sequence": 25,
}
_CODE = {number: code for code, number in STATUS.items()}
_MAX_TEXT = 4096


class ErrorBody(msgspec.Struct, omit_defaults=True):
    """The encoded form of a CurveError: its code, message (`what`), location (`where`) and remedy (`todo`).

    Attributes:
        leader: For NotLeader, the server to try instead, if it is known.
        sn: For OldSequence, the volume's sequence number after a snapshot, with which the write must be repeated.
        leader_nonce: For NotLeader from an object server, the identity of the process at the address `leader`.
    """

    code: str
    what: str
    where: str = ""
    todo: str = ""
    leader: str = ""
    sn: int = 0
    leader_nonce: str = ""


_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(ErrorBody).decode
_classes: dict[str, type[CurveError]] = {}


def status_of(error: CurveError) -> int:
    """Return the status number of the error's class, or of its nearest base class that has one."""
    for cls in type(error).__mro__:
        number = STATUS.get(getattr(cls, "code", ""))
        if number is not None:
            return number
    return STATUS["internal"]


def encode_error(error: CurveError) -> bytes:
    body = ErrorBody(error.code, error.what[:_MAX_TEXT], error.where[:_MAX_TEXT], error.todo[:_MAX_TEXT])
    if isinstance(error, NotLeader):
        body.leader = str(error.leader)
        body.leader_nonce = error.leader_nonce
    if isinstance(error, OldSequence):
        body.sn = error.sn
    return _encode(body)


def build_error(body: ErrorBody, fallback: str = "internal") -> CurveError:
    """Create an error of the class named by the body's code, or by `fallback` if that code is unknown."""
    cls = _classes.get(body.code)
    if cls is None:
        _classes.update(all_errors())
        cls = _classes.get(body.code) or _classes.get(fallback, Internal)
    if issubclass(cls, NotLeader):
        return cls(body.what, leader=body.leader, leader_nonce=body.leader_nonce, where=body.where, todo=body.todo)
    if issubclass(cls, OldSequence):
        return cls(body.what, sn=body.sn, where=body.where, todo=body.todo)
    return cls(body.what, where=body.where, todo=body.todo)


def decode_error(status: int, meta: bytes | bytearray | memoryview) -> CurveError:
    """Rebuild the error in a reply. `status` selects the class if this version does not know the error's code."""
    try:
        body = _decode(meta)
    except msgspec.DecodeError, UnicodeDecodeError:
        return Internal(f"the peer answered with status {status} and an unreadable error body")
    return build_error(body, _CODE.get(status, "internal"))
