"""The exception hierarchy. Every error states what happened, to which object, and what to do about it.

Each class has a stable, machine-readable `code`. At process boundaries, `wire.status` maps it to a status number in a
frame, `rpc.errors` to a gRPC status, and `cli` to an exit code and a message without a traceback.

The codes and the field names `what`, `where` and `todo` are sent between processes, which may run different builds,
and must not change.
"""

from typing import ClassVar


class CurveError(Exception):
    """The base class of all expected failures.

    Attributes:
        what: One sentence that describes what happened.
        where: The object, path or address concerned.
        todo: The remedy, or the next step for the reader.
        retryable: Whether the same request may succeed later without any change.
    """

    code: ClassVar[str] = "internal"
    retryable: ClassVar[bool] = False

    def __init__(self, what: str, *, where: str = "", todo: str = "") -> None:
        self.what = what
        self.where = where
        self.todo = todo
        super().__init__(what)

    def __str__(self) -> str:
        text = f"{self.where}: {self.what}" if self.where else self.what
        return f"{text}. {self.todo}" if self.todo else text


class InvalidArgument(CurveError):
    """The request is malformed, regardless of the state of the system."""

    code = "invalid_argument"


class OutOfRange(InvalidArgument):
    """An offset or length lies outside the volume or chunk."""

    code = "out_of_range"


class ConfigError(InvalidArgument):
    """A configuration file or value is missing or invalid."""

    code = "config"


class NotFound(CurveError):
    """The requested object does not exist."""

    code = "not_found"


class ChunkNotExist(NotFound):
    """The chunk was never written. The client returns zeros for it."""

    code = "chunk_not_exist"


class AlreadyExists(CurveError):
    """An object with the same name or ID exists."""

    code = "already_exists"


class FailedPrecondition(CurveError):
    """The system is not in the state that the operation requires."""

    code = "failed_precondition"


class InUse(FailedPrecondition):
    """The object is attached, mounted or held open by someone else."""

    code = "in_use"


class FullCopyRequired(FailedPrecondition):
    """A clone cannot share the data of its source. Copy the data to other disks instead."""

    code = "full_copy_required"


class NoBackupStore(FailedPrecondition):
    """The snapshotclone service has no store for backups."""

    code = "no_backup_store"


class NewerVersion(FailedPrecondition):
    """The data was written by a newer version of Curve, and this version cannot interpret it.

    Unlike with `Corruption`, the data is intact. The reader must stop at it, report it and leave it unchanged.
    """

    code = "newer_version"


class Fenced(FailedPrecondition):
    """A newer writer has taken over the volume, so this one must stop writing permanently.

    Writers are ordered by the *epoch* of their attachment, then by the *generation*, which counts the opens within it.
    """

    code = "fenced"


class OldSequence(FailedPrecondition):
    """A snapshot was taken, so the write must be repeated with the volume's new sequence number, `sn`."""

    code = "old_sequence"

    def __init__(self, what: str, *, sn: int = 0, where: str = "", todo: str = "") -> None:
        super().__init__(what, where=where, todo=todo)
        self.sn = sn


class SnapshotGone(FailedPrecondition):
    """A copyset does not have the snapshot that a request refers to, usually because it was deleted."""

    code = "snapshot_gone"


class NotRestored(FailedPrecondition):
    """A read needs blocks that an instant restore has not copied from the backup yet. The client asks for them."""

    code = "not_restored"


class DataLost(FailedPrecondition):
    """The data was only on disks that an administrator has declared lost.

    Unlike Corruption, nothing works around it: a backup or a replication fails instead of copying zeros.
    """

    code = "data_lost"


class Unauthenticated(CurveError):
    """The caller's certificate or token is missing, invalid or expired."""

    code = "unauthenticated"


class PermissionDenied(CurveError):
    """The caller is authenticated but is not allowed to perform the operation."""

    code = "permission_denied"


class ResourceExhausted(CurveError):
    """A limit or a resource has been used up."""

    code = "resource_exhausted"


class NoSpace(ResourceExhausted):
    """There is not enough free storage space."""

    code = "no_space"
    retryable = True


class PoolFull(NoSpace):
    """The request exceeds the capacity that the pool may provision. Request less, or add disks to the pool."""

    code = "pool_full"


class SnapshotSpaceFull(ResourceExhausted):
    """The snapshots of a volume or quota directory hold as much as they may, so that no further one can be taken."""

    code = "snapshot_space_full"


class Overloaded(ResourceExhausted):
    """The server has too much work queued. The caller should back off and retry."""

    code = "overloaded"
    retryable = True


class Unavailable(CurveError):
    """The service cannot be reached or cannot serve the request at the moment."""

    code = "unavailable"
    retryable = True


class NotLeader(Unavailable):
    """The request reached a member that is not the leader.

    `leader` identifies the current leader by member ID (data plane) or address (control plane). It is empty if unknown.
    An object server names the active one by its address, and sets `leader_nonce` to identify the process there.
    """

    code = "not_leader"

    def __init__(self, what: str, *, leader: str = "", leader_nonce: str = "", where: str = "", todo: str = "") -> None:
        super().__init__(what, where=where, todo=todo)
        self.leader = leader
        self.leader_nonce = leader_nonce


class StoreReadOnly(Unavailable):
    """The server rejects writes because its disk is full or in a protective read-only state. Reads still work."""

    code = "store_read_only"


class Aborted(CurveError):
    """The outcome is unknown, or a conflicting operation is in progress. The caller may retry."""

    code = "aborted"
    retryable = True


class DeadlineExceeded(CurveError):
    """The operation timed out. It may still take effect."""

    code = "deadline_exceeded"
    retryable = True


class Cancelled(CurveError):
    """The operation was cancelled, for example because the client was closed."""

    code = "cancelled"


class Unimplemented(CurveError):
    """The server does not support the operation."""

    code = "unimplemented"


class Corruption(CurveError):
    """Stored or received data is damaged, as shown by a checksum or a consistency check."""

    code = "corruption"


class DiskFailed(CurveError):
    """The disk returned EIO or failed an fsync. The process must stop using it."""

    code = "disk_failed"


class Internal(CurveError):
    """An unexpected failure, which usually indicates a bug."""

    code = "internal"


def all_errors() -> dict[str, type[CurveError]]:
    """Return every error class by its code, for reconstructing errors that were received from another process."""
    classes: dict[str, type[CurveError]] = {}
    pending: list[type[CurveError]] = [CurveError]
    while pending:
        cls = pending.pop()
        pending.extend(cls.__subclasses__())
        # A subclass that only inherits its code has a local meaning, which a received error must not acquire.
        if cls is not CurveError and "code" in vars(cls):
            classes.setdefault(cls.code, cls)
    return classes
