"""Group the requests by who may send them, and decode requests and replies."""

from __future__ import annotations

from typing import Any, Final, get_args

import msgspec

from curve_storage.fs.protocol.requests.attributes import GetInode, GetXattr, PeekInode, SetAttributes, SetXattr
from curve_storage.fs.protocol.requests.base import ReplyT, Request
from curve_storage.fs.protocol.requests.compaction import Compact, ForgetChangedChunks, ListChangedChunks
from curve_storage.fs.protocol.requests.directories import (
    CreateInode,
    GetEntries,
    GetEntry,
    GetListings,
    Link,
    ListDirectory,
    Lookup,
    Remove,
    Rename,
)
from curve_storage.fs.protocol.requests.gc import (
    CloseUnlinked,
    CollectGarbage,
    FindUnlinked,
    GetDeletionBacklog,
    GetGcWork,
    OpenUnlinked,
)
from curve_storage.fs.protocol.requests.leases import (
    AcquireLease,
    InvalidateInodes,
    RecallLease,
    ReleaseInode,
    ReleaseLeases,
    ReplayJournal,
    WatchLease,
)
from curve_storage.fs.protocol.requests.locks import CloseLocks, GetLock, ListLocks, SetLock
from curve_storage.fs.protocol.requests.partitions import (
    DescribePartition,
    DropPartition,
    ExportPage,
    FormatPartition,
    ImportPage,
)
from curve_storage.fs.protocol.requests.quotas import (
    CreateQuotaDirectory,
    DeleteQuotaDirectory,
    GetQuotaDirectory,
    GetUsage,
    ListQuotaDirectories,
    SetQuota,
)
from curve_storage.fs.protocol.requests.read_leases import AcquireReadLease, ReleaseReadLease
from curve_storage.fs.protocol.requests.referrals import (
    AcceptName,
    AddReferral,
    ChoosePartition,
    ListReferrals,
    RemoveReferral,
    RevokeName,
)
from curve_storage.fs.protocol.requests.reservations import RecallReservations, ReserveQuota
from curve_storage.fs.protocol.requests.restores import (
    AbortRestore,
    AddRestoredItems,
    BeginRestore,
    FinishRestore,
    ListAbandonedRestores,
)
from curve_storage.fs.protocol.requests.sessions import (
    EndSession,
    EvictSession,
    ListSessions,
    RenewMaintenance,
    RenewSession,
)
from curve_storage.fs.protocol.requests.slices import (
    Allocate,
    Append,
    GetSlices,
    GetSmallFiles,
    LateWrite,
    NextChunk,
    SetWriteError,
    Write,
)
from curve_storage.fs.protocol.requests.snapshots import (
    AddSnapshotPage,
    BeginCapture,
    BeginSnapshot,
    CommitSnapshot,
    DeleteSnapshot,
    EndCapture,
    ForgetSnapshot,
    GetSnapshot,
    GetSnapshotPage,
    ListSnapshots,
    PinSnapshot,
    QuiesceWriters,
    ReadView,
    ResumeWriters,
    UnpinSnapshot,
)
from curve_storage.fs.protocol.requests.space import (
    GetSpace,
    GetWriteBudget,
    HoldGarbage,
    RecordOrphanScan,
    ReportPartitions,
    ReportStore,
    RequestSpace,
)
from curve_storage.fs.protocol.requests.stores import GetStores, ListUnchangedFiles, SetStores
from curve_storage.fs.protocol.requests.trash import ExpireTrash, ListTrash, PurgeTrash, RestoreTrash, SetTrashRetention

SnapshotCommand = (
    BeginSnapshot | CommitSnapshot | PinSnapshot | UnpinSnapshot | ForgetSnapshot | BeginCapture | QuiesceWriters
    | ResumeWriters | AddSnapshotPage | EndCapture | BeginRestore | AddRestoredItems | FinishRestore | AbortRestore
)  # fmt: skip
SnapshotQuery = GetSnapshot | ListSnapshots | GetSnapshotPage | ListAbandonedRestores | ReadView

PartitionCommand = AddReferral | AcceptName | RevokeName | RemoveReferral | ReportPartitions
AdminCommand = (
    FormatPartition | DropPartition | SetQuota | CreateQuotaDirectory | DeleteQuotaDirectory | ImportPage | EvictSession
    | HoldGarbage | SetTrashRetention | PurgeTrash | DeleteSnapshot | PartitionCommand | SetStores
)  # fmt: skip
MaintenanceCommand = (
    RenewMaintenance | ReportStore | CollectGarbage | Compact | ForgetChangedChunks | RecordOrphanScan | RestoreTrash
    | ExpireTrash | SnapshotCommand
)  # fmt: skip
Command = (
    AdminCommand | RenewSession | EndSession | CreateInode | Link | Remove | Rename | SetAttributes | SetXattr | Write
    | Append | Allocate | SetLock | CloseLocks | RequestSpace | AcquireLease | ReplayJournal | InvalidateInodes
    | ReleaseLeases | LateWrite | ReserveQuota | RecallReservations | SetWriteError | OpenUnlinked | CloseUnlinked
    | AcquireReadLease | ReleaseReadLease | MaintenanceCommand
)  # fmt: skip
Query = (
    Lookup | GetInode | ListDirectory | GetXattr | GetSlices | NextChunk | GetLock | GetUsage | GetGcWork
    | GetQuotaDirectory | ListQuotaDirectories | ExportPage | GetEntry | GetEntries | RecallLease | WatchLease
    | ListLocks | GetDeletionBacklog | FindUnlinked | GetWriteBudget | GetSpace | ListChangedChunks | PeekInode
    | ListSessions | ListTrash | SnapshotQuery | DescribePartition | ListReferrals | GetStores | ListUnchangedFiles
    | ChoosePartition | GetSmallFiles | GetListings
)  # fmt: skip
decode_command: Final = msgspec.msgpack.Decoder(Command).decode
decode_query: Final = msgspec.msgpack.Decoder(Query).decode

_REPLY_TYPES: Final[dict[type, Any]] = {
    request: get_args(request.__orig_bases__[0])[0] for request in (*get_args(Command), *get_args(Query), ReleaseInode)
}
_REPLY_DECODERS: Final = {request: msgspec.msgpack.Decoder(reply) for request, reply in _REPLY_TYPES.items()}


def reply_type(request: Request[ReplyT]) -> type[ReplyT]:
    """Return the class of the reply to a request."""
    found: type[ReplyT] = _REPLY_TYPES[type(request)]
    return found


def decode_reply(request: Request[ReplyT], payload: bytes | memoryview) -> ReplyT:
    """Decode the reply to a request."""
    reply: ReplyT = _REPLY_DECODERS[type(request)].decode(payload)
    return reply
