"""The control protocol of data processes: the operations that the volume host requests, and their replies.

During an upgrade, a volume host talks to data processes that are older or newer than itself. Therefore:

- Never rename or remove a field or an operation, or change its type. The format samples detect that.
- A reader ignores unknown fields. Give each new field a default that is safe if the sender is too old to know it.
- A data process refuses an unknown operation with `Unimplemented`, and keeps running.

The structs are converted to dictionaries, which `packet` sends. msgspec's own JSON encoder cannot be used, because it
rejects the strings that stand for file names which are not UTF-8.

The volume host replaces a data process with its *successor* in this order:

1. `Prepare` goes to the old process. The successor may fence it by opening the volume, which makes its requests fail.
   It therefore *withholds* errors from now on, and leaves those requests for the successor to run again.
2. The successor starts and opens the volume. `WaitReady` returns once it is on *standby*. If it fails instead, `Resume`
   goes to the old process.
3. `Stop` goes to the old process, and then `Go` to the successor.
"""

from enum import StrEnum
from typing import Any, get_args

import msgspec

from curve_storage import __version__
from curve_storage.errors import InvalidArgument, NewerVersion, Unimplemented
from curve_storage.fs.mount.summary import DirectorySummary, MountSummary
from curve_storage.fuse.handshake import SessionParameters
from curve_storage.fuse.summary import SessionSummary
from curve_storage.volumehost.ipc.error_details import ErrorDetails

# ---- Replies


class WorkerStage(StrEnum):
    """The stage of a data process. See `worker.lifecycle`."""

    OPENING = "opening"
    STANDBY = "standby"
    SERVING = "serving"
    STOPPING = "stopping"
    FAILED = "failed"
    UNKNOWN = "unknown"
    """Stands for a stage that only a newer version knows. No process reports it."""

    @classmethod
    def _missing_(cls, value: object) -> WorkerStage:
        return cls.UNKNOWN


class Report(MountSummary, kw_only=True):
    """The status of a data process. The fields for the other kind of process keep their defaults.

    The inherited fields are for mounts. `Report()` stands for a process that has not answered yet.
    """

    pid: int = 0
    version: str = ""
    """The version of Curve that the process runs."""
    stage: WorkerStage = WorkerStage.OPENING
    prepared: bool = False
    """Whether it leaves failed requests unanswered for a successor. See `Prepare`."""
    stalled: str | None = None
    """What its I/O is waiting for, if it is stalled."""
    error: ErrorDetails | None = None
    """Why it has failed to start."""
    facts: SessionParameters | None = None
    """The parameters of its FUSE connection, once they have been negotiated."""
    inflight: int = 0
    """The number of requests in progress."""
    oldest: float = 0.0
    """The age of the oldest request in progress, in seconds. A mount reports 0."""
    statistics: SessionSummary | None = None
    hung_loops: dict[str, float] = {}
    """The seconds without progress of each background loop that hangs, by its name."""

    # For block volumes.
    path: str = ""
    """The volume's current path, or "" if it is unknown."""
    claim: tuple[str, str, str] | None = None
    """The namespace, PVC and PersistentVolume, or None if the volume is not open."""
    size: int = 0
    """The volume's size in bytes, or 0 if it is unknown."""
    properties: dict[str, str] | None = None
    """The volume's properties as text, so that even those of a newer version are kept, or None if it is not open."""
    throttled: float = 0.0
    """The total seconds that requests have waited for the volume's I/O limits."""
    read_bytes: dict[str, int] = {}
    """The bytes that were read from chunkservers, by their distance: "node", "zone" or "remote"."""
    fenced: bool = False
    """Whether all I/O fails, because the volume was deleted or attached to another node."""
    owner: bool = False
    """Whether this node is the one writer of a volume that is attached to several nodes (a *shared* volume)."""
    connections: int = 0
    """The number of NBD clients."""
    unprotected: list[str] = []
    """Why the process is not fully protected against memory pressure."""

    # For mounts.
    lost: str = ""
    """Why the mount has lost access to its file system, or "" if it has not."""
    operations: dict[str, int] = {}
    """The number of requests other than reads and writes, by the name of the FUSE opcode."""
    directories: dict[str, DirectorySummary] = {}
    """The requests in each recently used quota directory, by its name."""


class Done(msgspec.Struct):
    """The reply to an operation that has no result."""


class WithheldReply(msgspec.Struct):
    """The number of failed requests that the process has left unanswered. Only a successor receives them again."""

    withheld: int = 0


class SizeReply(msgspec.Struct):
    """The volume's size in bytes. It has no default, because the volume host applies it to the device."""

    size: int


# ---- Operations


class BaseOperation[ReplyT: msgspec.Struct](msgspec.Struct, tag_field="op"):
    """The base class of all operations. The type argument is the operation's reply type."""


class Ping(BaseOperation[Report], tag="ping"):
    """Return the status at once."""


class WaitReady(BaseOperation[Report], tag="wait_ready"):
    """Return the status once the process is serving or on standby, or fail with the error that prevents that."""


class Prepare(BaseOperation[WithheldReply], tag="prepare"):
    """Leave failed requests unanswered from now on, because a successor is about to fence this process."""


class Resume(BaseOperation[WithheldReply], tag="resume"):
    """Undo `Prepare` after a cancelled upgrade. A process that has already withheld a reply exits instead."""


class Stop(BaseOperation[Done], tag="stop"):
    """Complete the requests in flight, or leave them to the successor, and exit."""


class Go(BaseOperation[Report], tag="go"):
    """Leave standby and start serving."""


class GetDescriptor(BaseOperation[Done], tag="descriptor"):
    """Send a copy of the FUSE descriptor with the reply."""


class Resize(BaseOperation[SizeReply], tag="resize"):
    """Fetch the volume's current size from the cluster. For block volumes only."""


class Acquire(BaseOperation[Done], tag="acquire"):
    """Make this node the writer of a shared volume. It is the only operation that ends when its caller hangs up."""


Operation = Ping | WaitReady | Prepare | Resume | Stop | Go | GetDescriptor | Resize | Acquire

# Each operation's class by its name, and its reply type, which is the type argument of its base class.
_OPERATIONS = {each.__struct_config__.tag: each for each in get_args(Operation)}
_REPLY_TYPES = {each: get_args(each.__orig_bases__[0])[0] for each in get_args(Operation)}


class _OperationName(msgspec.Struct):
    """The field that every request has, even one for an unknown operation."""

    op: str


def name_of(operation: BaseOperation[Any]) -> str:
    """Return the name by which an operation is requested."""
    return str(operation.__struct_config__.tag)


def unsupported(name: str) -> Unimplemented:
    """Return the error with which a data process refuses an operation that it does not have."""
    return Unimplemented(
        f"this data process of version {__version__} does not support the operation {name!r}",
        todo="If the volume host is newer, try again when it has upgraded the data process",
    )


def decode_operation(message: dict[str, Any]) -> Operation:
    """Return the operation that a message requests.

    Raises:
        Unimplemented: This version does not know the operation.
        InvalidArgument: The message is malformed.
    """
    try:
        name = msgspec.convert(message, _OperationName).op
        if name not in _OPERATIONS:
            raise unsupported(name)
        operation: Operation = msgspec.convert(message, _OPERATIONS[name])
    except msgspec.ValidationError as error:
        raise InvalidArgument(f"the data process cannot read a control request: {error}") from error
    return operation


def decode_reply[ReplyT: msgspec.Struct](
    operation: BaseOperation[ReplyT], message: dict[str, Any], *, where: str
) -> ReplyT:
    """Return the reply to an operation. Raises NewerVersion if a known field has an unknown form."""
    try:
        reply: ReplyT = msgspec.convert(message, _REPLY_TYPES[type(operation)])
    except msgspec.ValidationError as error:
        raise NewerVersion(
            f"cannot read the data process's reply to {name_of(operation)!r}: {error}",
            where=where,
            todo="Run the version of the volume host that belongs to the data process",
        ) from error
    return reply


# ---- What a volume host passes on to new data processes


class SpareArguments(msgspec.Struct):
    """The command line for a process that was started in advance. See `supervisor.warm_spare`."""

    arguments: list[str]


class KeeperEntry(msgspec.Struct, omit_defaults=True):
    """What the keeper stores with a FUSE descriptor.

    A process that takes the connection over needs `facts`, the parameters that were negotiated with the kernel. The
    other fields only help people to identify a volume.
    """

    facts: SessionParameters | None = None
    volume_id: int = 0
    mount: str = ""
    generation: int = 0
