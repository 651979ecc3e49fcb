"""List all commands and queries, and decode requests and replies."""

from __future__ import annotations

from typing import Any, Final, get_args

import msgspec

from curve_storage.fs.protocol.requests import (
    attributes,
    compaction,
    directories,
    gc,
    invalidations,
    leases,
    locks,
    partitions,
    quotas,
    read_leases,
    referrals,
    reservations,
    sessions,
    slices,
    space,
    stores,
    trash,
)
from curve_storage.fs.protocol.requests.base import ReplyT, Request
from curve_storage.fs.protocol.requests.privileged import AdminCommand, MaintenanceCommand, SnapshotQuery

Command = (
    AdminCommand | MaintenanceCommand | attributes.SetAttributes | attributes.SetXattr | directories.CreateInode
    | directories.Link | directories.Remove | directories.Rename | gc.OpenUnlinked | gc.CloseUnlinked
    | leases.AcquireLease | leases.ReplayJournal | leases.InvalidateInodes | leases.ReleaseLeases | locks.SetLock
    | locks.CloseLocks | locks.DelegateLocks | locks.ReturnLocks | locks.RecallLocks
    | read_leases.AcquireReadLease | read_leases.ReleaseReadLease | reservations.ReserveQuota
    | reservations.RecallReservations | sessions.RenewSession | sessions.EndSession | slices.Write | slices.Append
    | slices.Allocate | slices.SetWriteError | space.RequestSpace | space.RefuseGrowth
)  # fmt: skip
Query = (
    SnapshotQuery | attributes.GetInode | attributes.GetXattr | attributes.PeekInode | compaction.ListChangedChunks
    | directories.Lookup | directories.ListDirectory | directories.GetEntry | directories.GetEntries
    | directories.GetListings | gc.GetGcWork | gc.GetDeletionBacklog | gc.FindUnlinked | leases.RecallLease
    | leases.WatchLease | locks.GetLock | locks.ListLocks | partitions.ExportPage | partitions.DescribePartition
    | quotas.GetUsage | quotas.GetQuotaDirectory | quotas.ListQuotaDirectories | referrals.ListReferrals
    | referrals.ChoosePartition | sessions.ListSessions | slices.GetSlices | slices.NextChunk | slices.GetSmallFiles
    | space.GetWriteBudget | space.GetSpace | stores.GetStores | stores.ListUnchangedFiles | trash.ListTrash
    | invalidations.WatchInvalidations
)  # fmt: skip
decode_command: Final = msgspec.msgpack.Decoder(Command).decode
decode_query: Final = msgspec.msgpack.Decoder(Query).decode

_REPLY_TYPES: Final[dict[type, Any]] = {
    request: get_args(request.__orig_bases__[0])[0]
    for request in (*get_args(Command), *get_args(Query), leases.ReleaseInode)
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
