"""List all commands and queries, select them by their traits, and decode requests and replies.

A *command* changes a file system's metadata, and a *query* only reads it. Each class declares its *traits*, such as who
may send it and whether a mount may put it in its journal.
"""

from collections.abc import Callable
from typing import Any, Final, get_args

import msgspec

from curve_storage.fs.protocol.requests import (
    attributes,
    compaction,
    delegations,
    directories,
    exclusive_access,
    gc,
    invalidations,
    leases,
    locks,
    partitions,
    quotas,
    read_leases,
    referrals,
    reservations,
    restores,
    sessions,
    slices,
    snapshots,
    space,
    stores,
    trash,
)
from curve_storage.fs.protocol.requests.base import Reply, Request
from curve_storage.fs.protocol.requests.privileged import AdminCommand, MaintenanceCommand
from curve_storage.fs.protocol.requests.traits import CommandTraits, QueryTraits, Sender, UnderLease

Command = (
    AdminCommand | MaintenanceCommand | attributes.SetAttributes | attributes.SetXattr | directories.CreateInode
    | directories.Link | directories.Remove | directories.Rename | gc.OpenUnlinked | gc.CloseUnlinked
    | leases.AcquireLease | leases.ReplayJournal | leases.InvalidateInodes | leases.ReleaseLeases | locks.SetLock
    | locks.CloseLocks | locks.TakeLocks | locks.ReturnLocks
    | read_leases.AcquireReadLease | read_leases.ReleaseReadLease | reservations.ReserveQuota
    | reservations.RecallReservations | sessions.RenewSession | sessions.EndSession | slices.Write | slices.Append
    | slices.Allocate | slices.SetWriteError | space.RequestSpace | space.RefuseGrowth
    | exclusive_access.AcquireExclusiveAccess | exclusive_access.ReleaseExclusiveAccess
    | delegations.AcquireDelegation | delegations.ReturnDelegation | delegations.RevokeDelegation
)  # fmt: skip
Query = (
    attributes.GetInode | attributes.GetXattr | attributes.PeekInode | compaction.ListChangedChunks
    | directories.Lookup | directories.ListDirectory | directories.GetEntry | directories.GetEntries
    | directories.GetListings | gc.GetGcWork | gc.GetDeletionBacklog | gc.FindUnlinked | leases.RecallLease
    | leases.WatchLease | locks.GetLock | locks.ListLocks | partitions.ExportPage | partitions.DescribePartition
    | quotas.GetUsage | quotas.GetQuotaDirectory | quotas.ListQuotaDirectories | referrals.ListReferrals
    | referrals.ChoosePartition | sessions.ListSessions | slices.GetSlices | slices.NextChunk | slices.GetSmallFiles
    | space.GetWriteBudget | space.GetSpace | stores.GetStores | stores.ListUnchangedFiles | trash.ListTrash
    | invalidations.WatchInvalidations | restores.ListAbandonedRestores | snapshots.GetSnapshot
    | snapshots.ListSnapshots | snapshots.GetSnapshotPage | snapshots.GetSnapshotSpace | snapshots.ReadView
    | exclusive_access.GetExclusiveHolder | slices.HasWriteErrors
    | locks.WatchLocks | delegations.RecallDelegation
)  # fmt: skip
decode_command: Final = msgspec.msgpack.Decoder(Command).decode
decode_query: Final = msgspec.msgpack.Decoder(Query).decode

# `ReleaseInode` occurs only in journals, so it is not a `Command` that can be sent on its own.
_COMMANDS: Final = frozenset({*get_args(Command), *get_args(leases.JournaledCommand)})
_QUERIES: Final = frozenset(get_args(Query))
# A request names its reply as the type argument of its base class, as in `class EndSession(BaseCommand[Reply])`.
_REPLY_TYPES: Final[dict[type, Any]] = {
    request: get_args(request.__orig_bases__[0])[0] for request in _COMMANDS | _QUERIES
}
_REPLY_DECODERS: Final = {request: msgspec.msgpack.Decoder(reply) for request, reply in _REPLY_TYPES.items()}


def commands_where(condition: Callable[[CommandTraits], bool]) -> frozenset[type]:
    """Return the classes of the commands whose traits meet a condition.

    In a compiled module, a lookup in such a set is faster than reading the traits of each request.
    """
    return frozenset(each for each in _COMMANDS if condition(each.traits))


def queries_where(condition: Callable[[QueryTraits], bool]) -> frozenset[type]:
    """Return the classes of the queries whose traits meet a condition."""
    return frozenset(each for each in _QUERIES if condition(each.traits))


def reply_type[ReplyT: Reply](request: Request[ReplyT]) -> type[ReplyT]:
    """Return the class of the reply to a request."""
    found: type[ReplyT] = _REPLY_TYPES[type(request)]
    return found


def decode_reply[ReplyT: Reply](request: Request[ReplyT], payload: bytes | memoryview) -> ReplyT:
    """Decode the reply to a request."""
    reply: ReplyT = _REPLY_DECODERS[type(request)].decode(payload)
    return reply


def check_union(name: str, union: object, condition: Callable[[CommandTraits], bool]) -> None:
    """Raise TypeError unless a union consists of exactly the commands whose traits meet a condition."""
    if wrong := commands_where(condition).symmetric_difference(get_args(union)):
        names = ", ".join(sorted(each.__name__ for each in wrong))
        raise TypeError(f"the union {name} disagrees with the traits of {names}. Correct one of them")


# mypy cannot derive a union from the traits, so these are written by hand.
check_union("AdminCommand", AdminCommand, lambda traits: traits.sender is Sender.ADMINISTRATOR)
check_union("MaintenanceCommand", MaintenanceCommand, lambda traits: traits.sender is Sender.MAINTENANCE)
check_union("JournaledCommand", leases.JournaledCommand, lambda traits: traits.under_lease is UnderLease.JOURNAL)
