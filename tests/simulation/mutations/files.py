"""Mutations of the shared file system, which the file system simulation must detect."""

import asyncio
from typing import Any

import pytest
from msgspec.structs import replace

from curve_storage.aio import eager
from curve_storage.errors import Unavailable
from curve_storage.fs.admin import eviction
from curve_storage.fs.client import exclusive_access as mount_access
from curve_storage.fs.client import local_locks
from curve_storage.fs.client.background import BackgroundTasks
from curve_storage.fs.client.data import staging
from curve_storage.fs.client.data.object_io import SliceStore
from curve_storage.fs.client.delegation import Delegation
from curve_storage.fs.client.filesystem import Filesystem
from curve_storage.fs.client.locks import LockManager
from curve_storage.fs.client.read_cache.lease import ReadLease
from curve_storage.fs.client.unlinked_files import UnlinkedFiles
from curve_storage.fs.client.write_behind.client import WriteBehindClient
from curve_storage.fs.client.write_behind.journal import Journal
from curve_storage.fs.client.write_behind.lease import HeldLease
from curve_storage.fs.client.write_behind.lost_changes import LostChanges
from curve_storage.fs.metadata import keys, partition, queries, sessions
from curve_storage.fs.metadata.ops import (
    attributes,
    content,
    exclusive_access,
    lease_ahead,
    leases,
    locks,
    preallocation,
    read_leases,
    slices,
)
from curve_storage.fs.metadata.partition import BYPASS_NO_LEASES, LeaseConflictError, Partition
from curve_storage.fs.metaserver import lock_queues
from curve_storage.fs.metaserver.kv_store import FrozenView
from curve_storage.fs.metaserver.service import MetaService
from curve_storage.fs.metaserver.state_machine import MetadataStateMachine
from curve_storage.fs.mount.recent_listings import REUSE_SECONDS, RecentListings
from curve_storage.fs.protocol.checksums import encode_checksums
from curve_storage.fs.protocol.model import Slice, SliceObjects
from curve_storage.fs.protocol.requests.base import REQUEST_HEADER, RequestHeader
from curve_storage.fs.protocol.requests.leases import LeasedEntry
from curve_storage.fs.protocol.requests.locks import ReturnLocks
from curve_storage.fs.protocol.requests.sessions import EvictSession
from curve_storage.fs.protocol.requests.slices import Write
from tests.simulation.mutations.registry import FILES, mutation


async def _nothing(*_: Any, **__: Any) -> None:
    pass


@mutation("A new data process executes FUSE requests again when the kernel resends them", FILES, "takeover")
def resent_requests_are_executed_again(patch: pytest.MonkeyPatch) -> None:
    original = sessions.MountSession.on_command
    patch.setattr(
        sessions.MountSession,
        "on_command",
        lambda self, head, clock: original(self, head._replace(request_id=0), clock),
    )


@mutation("A delayed duplicate of a mount's command is applied", FILES)
def late_commands_are_applied(patch: pytest.MonkeyPatch) -> None:
    original = sessions.MountSession.rejection
    patch.setattr(sessions.MountSession, "rejection", lambda self, head: original(self, head._replace(number=1 << 62)))


@mutation("A new data process does not recover the writes that its predecessor staged", FILES, "takeover")
def staged_writes_are_not_recovered(patch: pytest.MonkeyPatch) -> None:
    original = staging.load_all

    def left_in(*given: Any) -> Any:
        for stages in original(*given).values():
            for stage in stages:
                stage.remove()
        return {}

    patch.setattr(staging, "load_all", left_in)


@mutation("Opening a file keeps the kernel's page cache even if another mount has changed the file", FILES)
def pages_are_always_kept(patch: pytest.MonkeyPatch) -> None:
    original = Filesystem.open

    async def open_(self: Filesystem, *given: Any, **named: Any) -> Any:
        handle, _, *more = await original(self, *given, **named)
        return handle, True, *more

    patch.setattr(Filesystem, "open", open_)


@mutation("A lock is released before the data written under it is stored", FILES, "content races")
def unlock_does_not_flush(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(LockManager, "_flush", _nothing)


@mutation("Two mounts get the shared lock of an SQLite or LMDB database", FILES, "databases")
def databases_are_shared(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(locks, "_check_database_not_in_use", lambda *_: None)


@mutation("A database lock is released before the database's other files are committed", FILES, "content races")
def database_is_released_unflushed(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(LockManager, "_flush_database", _nothing)


@mutation("A database is taken from a mount that has not been fenced", FILES, "databases")
def expired_mounts_lose_databases(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(locks, "_keeps_locks", lambda partition, ino, session: sessions.is_alive(partition, session))


@mutation("An SQLite database without a lock file is taken from a writer that has not been fenced", FILES, "databases")
def expired_mounts_lose_sqlite_locks(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(locks, "_may_have_sqlite_lock", lambda *_, **__: False)


@mutation("A free lock is granted although it is a waiter's turn", FILES, "lock queues")
def newcomers_overtake_waiters(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(locks, "_check_no_waiter_is_first", lambda *_: None)


@mutation("A new leader queues waiters in the order of their polls", FILES, "lock queues")
def new_leaders_reorder_waiters(patch: pytest.MonkeyPatch) -> None:
    original = lock_queues.LockQueues._replace_entries
    patch.setattr(
        lock_queues.LockQueues,
        "_replace_entries",
        lambda self, session, waiters: original(self, session, [replace(each, waited_ms=0) for each in waiters]),
    )


@mutation("The waiters of a disconnected mount stay in the queue", FILES, "lock queues")
def dead_waiters_keep_their_turn(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(lock_queues, "WAITER_TTL", 1e6)


@mutation("A lock is granted although a silent mount may have it among its local locks", FILES, "delegation races")
def local_locks_are_ignored(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(locks, "_possible_locks", lambda table: table.held)


@mutation("A delegation is returned without the locks that were granted under it", FILES, "delegation races")
def recalls_leave_local_locks(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Delegation, "return_locks", lambda self: asyncio.sleep(0))


@mutation("A new data process forgets the locks that its predecessor granted under a delegation", FILES, "locks")
def delegated_locks_are_not_recovered(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(local_locks, "_read_inherited", lambda path, ino: ReturnLocks(ino))


@mutation("A mount repeats a listing after it has changed the directory", FILES, "coherence")
def own_changes_keep_listings(patch: pytest.MonkeyPatch) -> None:
    forget = RecentListings.forget
    patch.setattr(RecentListings, "forget", lambda self, ino: None if self._find_complete(ino) else forget(self, ino))


@mutation("A mount repeats a listing after another mount has changed the directory", FILES, "coherence")
def invalidations_keep_listings(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(RecentListings, "_is_usable", lambda self, listing: self._now() < listing.since + REUSE_SECONDS)


@mutation("An object counts as stored before the object store has replied", FILES, "maintenance races")
def uploads_are_not_confirmed(patch: pytest.MonkeyPatch) -> None:
    original = SliceStore._with_retries

    async def patiently(self: SliceStore, attempt: Any) -> Any:
        if "_put" not in attempt.__code__.co_names:
            return await original(self, attempt)
        try:
            return await attempt()
        except Unavailable:
            return None

    patch.setattr(SliceStore, "_with_retries", patiently)


@mutation("A mount does not report the unlinked files that it has open", FILES, "open files")
def open_unlinked_files_are_collected(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(BackgroundTasks, "_retain_unlinked", _nothing)


@mutation("A lock is revoked from a mount that is still responsive", FILES)
def living_mounts_lose_locks(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(sessions, "is_alive", lambda *_: False)


@mutation("A lock held by a mount on a lost node is never released", FILES, "node lost")
def lost_mounts_keep_locks(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(locks, "sessions", type("Immortal", (), {"is_alive": lambda *_: True, "load": sessions.load}))


@mutation("A restarted metaserver overestimates its database's applied index", FILES, "crash")
def restarts_skip_commands(patch: pytest.MonkeyPatch) -> None:
    original = MetadataStateMachine._open

    def open_(self: MetadataStateMachine) -> None:
        original(self)
        self.applied = self._durable = self.applied and self.applied + 1

    patch.setattr(MetadataStateMachine, "_open", open_)


@mutation("A metaserver's Raft snapshot omits the locks and the sessions", FILES, "lose a disk")
def dumps_lack_sessions(patch: pytest.MonkeyPatch) -> None:
    original = FrozenView.next_batch

    def take(self: FrozenView, size: int) -> Any:
        return [pair for pair in original(self, size) if pair[0][8:9] not in (keys.SESSION, keys.LOCKS)]

    patch.setattr(FrozenView, "next_batch", take)


@mutation("Followers serve queries from their possibly stale state", FILES, "partition")
def followers_serve_queries(patch: pytest.MonkeyPatch) -> None:
    original = MetaService._handle_query

    def query(self: MetaService, request: Any) -> None:
        self._host.lease_valid = lambda group: True
        try:
            original(self, request)
        finally:
            del self._host.lease_valid

    patch.setattr(MetaService, "_handle_query", query)


@mutation("Deleted or truncated data still counts as used", FILES)
def usage_never_falls(patch: pytest.MonkeyPatch) -> None:
    original = Partition.charge_quota

    def count(self: Partition, inode: Any, size: int, files: int = 0, **how: bool) -> None:
        original(self, inode, max(0, size), max(0, files), **how)

    patch.setattr(Partition, "charge_quota", count)


# --- write-behind ----------------------------------------------------------------------------------------------------


@mutation("A new data process does not send its predecessor's journal", FILES, "takeover")
def journals_are_not_recovered(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Journal, "read", lambda self: [])


@mutation("A new data process executes journaled requests again when the kernel resends them", FILES, "takeover")
def journaled_requests_are_executed_again(patch: pytest.MonkeyPatch) -> None:
    original = HeldLease.recover

    async def recover(self: HeldLease) -> list[Any]:
        await original(self)
        return []

    patch.setattr(HeldLease, "recover", recover)


@mutation("fsync does not wait for the journal", FILES, "node lost")
def syncs_do_not_wait_for_the_journal(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(WriteBehindClient, "sync", _nothing)


@mutation("A query for an inode that another mount has leased is served without a recall", FILES, "coherence")
def queries_do_not_recall_leases(patch: pytest.MonkeyPatch) -> None:
    original = Partition._check_lease

    def under_another(self: Partition, inode: Any) -> None:
        try:
            original(self, inode)
        except LeaseConflictError:
            if self._bypass_session == BYPASS_NO_LEASES:
                raise
            inode.lease = 0

    patch.setattr(Partition, "_check_lease", under_another)


@mutation("A recalled lease is released without sending the rest of its journal", FILES, "recalled lease")
def recalled_journals_are_dropped(patch: pytest.MonkeyPatch) -> None:
    original = HeldLease.end

    def end(self: HeldLease) -> None:
        self._unsent.clear()
        original(self)

    patch.setattr(HeldLease, "end", end)


@mutation("A mount that is cut off trusts its lease for ever", FILES, "stale lease")
def leases_are_trusted_for_ever(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(HeldLease, "is_valid", property(lambda self: not self.ending))


@mutation("A lease expires early, although its mount is responsive", FILES)
def leases_end_early(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(partition, "LEASE_TTL", 0.3)


@mutation("A journal references a closed file's object before the object store has it", FILES, "maintenance races")
def small_file_uploads_are_not_confirmed(patch: pytest.MonkeyPatch) -> None:
    original = SliceStore.upload_inline

    async def store_data(self: SliceStore, node: int, record: Slice) -> Slice:
        objects = SliceObjects(self._session, self._last_number + 1, encode_checksums(record.data))
        eager.start(original(self, node, record))
        return Slice(record.offset, record.length, objects)

    patch.setattr(SliceStore, "upload_inline", store_data)


@mutation("A rejected journal is discarded without an error", FILES, "stale lease")
def rejected_journals_are_not_reported(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(LostChanges, "record", lambda self, nodes: None)


@mutation("A mount leases an inode in advance although another mount has leased it", FILES, "tree walks")
def leased_inodes_are_taken_in_advance(patch: pytest.MonkeyPatch) -> None:
    original = lease_ahead._NeighborSearch._is_available

    def is_available(self: Any, inode: Any) -> bool:
        return original(self, inode if inode.lease == self._lease else replace(inode, lease=0))

    patch.setattr(lease_ahead._NeighborSearch, "_is_available", is_available)


@mutation("An inode that is leased in advance arrives without its extended attributes", FILES, "tree walks")
def xattrs_are_not_leased_in_advance(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(lease_ahead, "LeasedEntry", lambda *fields: replace(LeasedEntry(*fields), xattrs={}))


# --- read leases ------------------------------------------------------------------------------------------------------


@mutation("A command changes an inode under a read lease without a recall", FILES, "read leases")
def changes_do_not_recall_read_leases(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(read_leases, "check_changes", lambda *_: None)


@mutation("A mount that is cut off keeps using its expired read lease", FILES, "stale read lease")
def read_leases_never_expire_in_the_mount(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(ReadLease, "is_valid", lambda self, now: not self.ended)


# --- quotas and hostile clients ---------------------------------------------------------------------------------------


@mutation("Extended attributes do not count towards the quota", FILES, "quotas")
def xattrs_are_not_charged(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(attributes, "xattr_size", lambda name, value: 0)


@mutation("A write into preallocated space is charged to the quota again", FILES, "quotas")
def preallocated_writes_are_charged(patch: pytest.MonkeyPatch) -> None:
    for module in (slices, preallocation):
        patch.setattr(module, "overlap", lambda *_: 0)


@mutation("Removing an open file frees its quota", FILES, "quotas")
def open_unlinked_files_are_not_charged(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(UnlinkedFiles, "charge_if_open", _nothing)


@mutation("A lease is granted more space and inodes than the quota has left", FILES, "quotas")
def leases_exceed_the_quota(patch: pytest.MonkeyPatch) -> None:
    original = leases.renew

    def renew(*given: Any) -> Any:
        grant = original(*given)
        grant.bytes = grant.files = 1 << 30
        return grant

    patch.setattr(leases, "renew", renew)


@mutation("A write that the quota refuses is reported as stored", FILES, "quotas")
def fsync_hides_a_full_quota(patch: pytest.MonkeyPatch) -> None:
    original = content.write

    def write(state: Partition, wanted: Write) -> Any:
        tree = state.get_quota_dir(state.inode(wanted.ino).quota_dir) if type(state) is Partition else None
        if tree and tree.usage.bytes + sum(record.length for record in wanted.slices) > tree.usage.max_bytes:
            wanted = replace(wanted, slices=[])
        return original(state, wanted)

    patch.setattr(content, "write", write)


@mutation("The release of a mount does not end its session at the metaservers", FILES, "quotas")
def released_mounts_are_not_evicted(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(eviction, "EvictSession", lambda mount: EvictSession(mount + 1_000_000))


@mutation("Exclusive access passes on while its holder is silent but not fenced", FILES, "exclusive access")
def exclusive_access_expires(patch: pytest.MonkeyPatch) -> None:
    original = exclusive_access.find_holder

    def find_holder(state: Partition, ino: int) -> Any:
        holder = original(state, ino)
        return holder if holder is not None and holder.alive else None

    patch.setattr(exclusive_access, "find_holder", find_holder)


@mutation("A mount releases exclusive access before it has stored its writes", FILES, "exclusive access")
def exclusive_access_is_released_without_a_flush(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(mount_access, "_flush_partition", _nothing)


@mutation("A metaserver answers the queries of a released mount", FILES, "quotas")
def ended_sessions_may_read(patch: pytest.MonkeyPatch) -> None:
    original = queries.execute

    def answer(stored: Any, head: Any, query: Any) -> Any:
        ended = sessions.load(Partition(stored, head.filesystem, head.partition), head.session).ended
        return original(stored, head._replace(session=0) if ended else head, query)

    patch.setattr(queries, "execute", answer)


@mutation("A metaserver accepts a token for another file system or mount", FILES, "quotas")
def metaservers_ignore_what_a_token_is_for(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(
        MetaService, "_authorize", lambda self, request, write: RequestHeader._make(REQUEST_HEADER.unpack(request.meta))
    )
