"""The client side of one lease: changes are applied locally, appended to a journal and sent in batches.

A lease is a mount's temporary, exclusive right to change certain inodes. The *journal* is a local file with those
changes, which survives a crash of the data process. The *grant* says how much quota the changes may use. See
`fs.metadata.ops.leases` for the server side.

A lease goes through these states:

1. It is *valid* for LEASE_VALID_SECONDS after each renewal, and only then serves commands and queries. Every batch is
   also a renewal, so an empty one is sent if there are no changes.
2. It is *ending* once another mount needs one of its inodes (a *recall*), after two idle seconds, or when it uses too
   much memory. The rest of the journal is sent, and the last batch releases the lease.
3. It is *finished* when that batch has been applied, or the journal has been rejected.

The journal can outlive the lease, because it also holds the replies to FUSE requests. If this process stops before the
kernel has a reply, the kernel resends the request, and the next process must answer it without repeating it.
"""

import asyncio
from contextlib import suppress
from typing import Final, cast

from msgspec.structs import replace

from curve_storage.aio import eager
from curve_storage.errors import CurveError
from curve_storage.fs.client.write_behind import small_files
from curve_storage.fs.client.write_behind.journal import Journal, JournalEntry
from curve_storage.fs.client.write_behind.lease_context import LeaseContext
from curve_storage.fs.client.write_behind.leased_inodes import LeasedInodes
from curve_storage.fs.client.write_behind.small_files import SmallFileUploader
from curve_storage.fs.metadata import keys, queries
from curve_storage.fs.metadata.ops import journaled
from curve_storage.fs.metadata.ops.journaled import LeasedPartition
from curve_storage.fs.metadata.state import PartitionState
from curve_storage.fs.protocol.model import MAX_JOURNALED_DATA
from curve_storage.fs.protocol.requests.base import MAX_PAGE_ITEMS, BaseCommand, BaseQuery, Reply, encode
from curve_storage.fs.protocol.requests.codec import Query
from curve_storage.fs.protocol.requests.delegations import AcquireDelegation
from curve_storage.fs.protocol.requests.directories import CreateInode
from curve_storage.fs.protocol.requests.leases import (
    LEASE_VALID_SECONDS,
    MAX_UNSENT_ENTRIES,
    InvalidateInodes,
    JournaledCommand,
    LeaseGrant,
    ReplayJournal,
    WatchLease,
    WatchReply,
)
from curve_storage.fs.protocol.requests.slices import Write
from curve_storage.telemetry import logs
from curve_storage.units import KiB

SEND_INTERVAL: Final = 0.05
"""Seconds between batches while there are unsent entries."""
IDLE_TIMEOUT: Final = 2.0
"""Seconds without a change after which the lease is released."""
_MAX_UNSENT_BYTES: Final = 640 * KiB
"""The limit for unsent journal bytes, excluding file data that is being uploaded.

Together with the largest command and MAX_JOURNALED_DATA bytes of data, this still fits into one request.
"""
_UPLOAD_WAIT_SECONDS: Final = 1.0
"""Seconds for which a batch waits for the upload of its file data.

After that, the entries before the pending upload are sent alone, which renews the lease. The last batch waits for all
uploads, which take at most `small_files.UPLOAD_TIMEOUT`.
"""
_MAX_KEYS_PER_INODE: Final = 256
"""A file with more slices and extended attributes than this is no longer written under the lease."""
_BYTES_PER_INODE: Final = 700
"""The estimated bytes of memory for each inode in the local copy, in addition to its journal entries."""
_BYTES_PER_NAME: Final = 400
"""The estimated bytes of memory for each name that was fetched from the metaserver."""
_RETRY_SECONDS: Final = 1.0

_log = logs.get("files")


class _UnsentEntry:
    """A journal entry that the metaserver has not acknowledged yet.

    Attributes:
        size: The entry's size in bytes, excluding file data that is to be uploaded.
        upload: If the entry has such data, the task that uploads it and yields the command to send.
    """

    def __init__(self, entry: JournalEntry, size: int, upload: asyncio.Task[Write] | None) -> None:
        self.entry = entry
        self.size = size
        self.upload = upload


class _UnansweredRequests:
    """Counts the journaled FUSE requests whose reply the kernel may not have received yet.

    Attributes:
        was_any_cancelled: Whether one has ended without a reply, so that the kernel will resend it to the next process.
    """

    def __init__(self) -> None:
        self.was_any_cancelled = False
        self._count = 0
        self._all_done: asyncio.Event | None = None

    def add_running_request(self) -> None:
        """Count the request that the running coroutine serves, until that coroutine ends."""
        self._count += 1
        eager.add_done_callback(self._on_done)

    def _on_done(self, cancelled: bool) -> None:
        self._count -= 1
        self.was_any_cancelled = self.was_any_cancelled or cancelled
        if self._all_done is not None and not self._count:
            self._all_done.set()

    async def wait(self) -> None:
        if self._count:
            self._all_done = asyncio.Event()
            await self._all_done.wait()


class HeldLease:
    """A lease that this mount holds, with its local copy of the inodes and its journal.

    Attributes:
        leaving: Inodes that have left the lease, each with the number of journal entries that the metaserver must have
            applied before its copy is current.
        ending: Whether the lease is being released. It then serves no more commands or queries.
        finished: Whether the lease has ended and nothing is left to send.
        fetched_names: The number of names that were fetched from the metaserver.
        recalled_for: The directory for which the lease was recalled, or None. See `LeasePolicy.on_contention`.
    """

    def __init__(
        self, lease_id: int, context: LeaseContext, journal: Journal, uploader: SmallFileUploader | None
    ) -> None:
        self.id = lease_id
        self.partition = context.partition
        self.inodes = LeasedInodes(keys.prefix(context.filesystem, context.partition))
        self.leaving: dict[int, int] = {}
        self.ending = self.finished = False
        self.fetched_names = 0
        self.recalled_for: int | None = None
        self.journal = journal
        self._context = context
        self._now = context.clock.monotonic
        self._state = PartitionState()
        self._uploader = uploader
        self._unsent: list[_UnsentEntry] = []
        self._applied = 0
        """The number of journal entries that the metaserver has applied."""
        self._unsent_size = 0
        self._spent_bytes = self._spent_files = 0
        """The quota that all changes under this lease have used. It must stay within `_grant`."""
        self._grant = LeaseGrant(lease_id)
        self._renewed_at = float("-inf")
        """The monotonic time at which the last successful renewal was sent."""
        self._changed_at = self._now()
        self._unanswered = _UnansweredRequests()
        self._send_now = asyncio.Event()
        """Set to make `run` send a batch without waiting for SEND_INTERVAL."""
        self._waiting: list[asyncio.Future[None]] = []

    def on_granted(self, grant: LeaseGrant, requested_at: float) -> None:
        """Record that the metaserver has granted or renewed this lease, with its quota allowance and inode numbers.

        The lease's validity counts from the monotonic time `requested_at`. Allowances only grow, so replies may arrive
        in any order.
        """
        self._grant = LeaseGrant(self.id, max(grant.bytes, self._grant.bytes), max(grant.files, self._grant.files))
        self._renewed_at = max(self._renewed_at, requested_at)
        self._context.ino_pool.add(grant)

    @property
    def is_valid(self) -> bool:
        """Whether the lease is certainly still exclusive, so that no other mount has seen or changed its inodes."""
        return not self.ending and self._now() - self._renewed_at < LEASE_VALID_SECONDS

    @property
    def has_capacity(self) -> bool:
        return len(self._unsent) < MAX_UNSENT_ENTRIES and self._unsent_size < _MAX_UNSENT_BYTES

    @property
    def has_pending_entries(self) -> bool:
        return bool(self._unsent)

    def unsent_inos(self) -> set[int]:
        """Return the inodes with changes in the journal that the metaserver has not acknowledged."""
        return {ino for each in self._unsent for ino in each.entry.inos}

    @property
    def memory_estimate(self) -> int:
        """The estimated bytes of memory that the local copy uses."""
        inode_bytes = _BYTES_PER_INODE * len(self.inodes.by_ino) + self.inodes.acquired_bytes
        return self.journal.size + inode_bytes + _BYTES_PER_NAME * self.fetched_names

    # ---- Operations that require a valid lease

    def _partition(self) -> LeasedPartition:
        context = self._context
        return LeasedPartition(
            self.inodes, context.filesystem, context.partition, self._state, self.id, context.session
        )

    def query[ReplyT: Reply](self, query: BaseQuery[ReplyT]) -> ReplyT:
        """Answer a query from the local copy. Raises NotCachedError if the copy is insufficient."""
        return cast(ReplyT, queries.execute_in(self._partition(), cast(Query, query)))

    def execute[ReplyT: Reply](self, ino: int, request: BaseCommand[ReplyT], request_id: int) -> ReplyT | None:
        """Apply a `JournaledCommand` to the local copy and append it to the journal. Requires `has_capacity`.

        Returns:
            The reply, or None if the command cannot run under the lease, at least until the next renewal.

        Raises:
            NotCachedError: The command needs an inode or a name that the local copy lacks.
            OSError: The command fails, for example with EEXIST.
        """
        command = cast(JournaledCommand, request)
        # The pool has the inode numbers that grants have given to this process, for the files that it creates.
        ino_pool = self._context.ino_pool
        leased_inode = self.inodes.by_ino[ino]
        if isinstance(command, CreateInode):
            # An unnamed file goes to the metaserver, and so does any file while no inode number is left.
            if command.name is None or not ino_pool.next:
                return None
            command = replace(command, ino=ino_pool.next)
        # A file's copy is `complete` only if it was created under this lease. Only then may its content change here,
        # or may the mount get its *delegation*, the right to delay writes. The copy of an older file lacks its slices
        # (the records of its written ranges), and another mount that has it open must be told of each change.
        elif (journaled.changes_content(command) or isinstance(command, AcquireDelegation)) and (
            not leased_inode.complete or len(leased_inode.keys) > _MAX_KEYS_PER_INODE
        ):
            return None
        # The changes stay in `partition` until the journal has the entry, so returning early discards them.
        partition = self._partition()
        reply = cast(ReplyT, journaled.apply(partition, command))
        # Failures are raised. An errno in the reply means that the command needs several steps, as a large truncation
        # does, and such a command is left to the metaserver.
        if reply.errno or not self._is_within_grant(partition):
            return None
        # The command has changed nothing, so there is nothing to journal.
        if not partition.inodes:
            return reply
        entry = JournalEntry(request_id, command, encode(reply), list(partition.inodes))
        size_before = self.journal.size
        if not self._try_append(entry):
            return None
        if isinstance(command, CreateInode):
            ino_pool.consume()
        self._spent_bytes += partition.added_bytes
        self._spent_files += partition.added_files
        self.inodes.apply(partition.keys, partition.inodes, leased_inode.directory)
        self._on_appended(entry, self.journal.size - size_before)
        return reply

    def _is_within_grant(self, changed: LeasedPartition) -> bool:
        """Return whether the lease has enough quota left for a command's changes. Freeing quota is always allowed."""
        has_bytes = changed.added_bytes <= 0 or self._spent_bytes + changed.added_bytes <= self._grant.bytes
        has_files = changed.added_files <= 0 or self._spent_files + changed.added_files <= self._grant.files
        return has_bytes and has_files

    def _try_append(self, entry: JournalEntry) -> bool:
        """Append an entry to the journal. If the disk fails, end the lease and return False."""
        try:
            self.journal.append(entry)
        except OSError as error:
            _log.warning(
                "failed to write the write-behind journal; sending changes to the metaservers synchronously",
                reason=str(error),
            )
            # `on_contention` pauses the leasing in one directory, or with 0 in all of them.
            self._context.on_contention(0)
            self.end()
            return False
        return True

    def _on_appended(self, entry: JournalEntry, size: int) -> None:
        self._queue(entry, size)
        self._changed_at = self._now()
        for ino in entry.inos:
            # The command has taken the inode out of the lease, as `ReleaseInode` or the removal of its last name does.
            if ino not in self.inodes.by_ino:
                self.leaving[ino] = self._applied + len(self._unsent)
        # A change with the ID 0 serves no FUSE request, so the kernel will never ask for its reply again.
        if entry.request_id:
            self._unanswered.add_running_request()
        if len(self._unsent) >= MAX_UNSENT_ENTRIES // 2 or self._unsent_size >= _MAX_UNSENT_BYTES // 2:
            self._send_now.set()

    def _queue(self, entry: JournalEntry, size: int) -> None:
        command = entry.command
        upload = None
        if isinstance(command, Write) and (data_bytes := small_files.upload_size(command)):
            # File data has a limit of its own, in `_batch`. Without an uploader, it is sent within the request.
            size -= data_bytes
            if self._uploader is not None:
                upload = self._uploader.upload(command)
        self._unsent.append(_UnsentEntry(entry, size, upload))
        self._unsent_size += size

    # ---- Waiting for the metaserver. These methods raise CurveError.

    async def wait_for_reply(self) -> None:
        """Send the unsent journal entries now, and wait for the metaserver's next reply."""
        if not self.finished:
            self._waiting.append(future := asyncio.get_running_loop().create_future())
            self._send_now.set()
            await future

    async def flush(self) -> None:
        """Wait until all changes made so far are durable or have been recorded as lost."""
        goal = self._applied + len(self._unsent)
        while self._applied < goal and not self.finished:
            await self.wait_for_reply()

    def end(self) -> None:
        """Start to release the lease, without waiting."""
        self.ending = True
        self._send_now.set()

    async def release(self) -> None:
        """Release the lease and wait until its journal has been sent."""
        self.end()
        while not self.finished:
            await self.wait_for_reply()

    # ---- Background work

    async def run(self) -> None:
        """Send batches, renew the lease and watch for recalls until the lease has ended."""
        watching = asyncio.create_task(self._watch())
        try:
            while not self.finished:
                with suppress(TimeoutError):
                    async with asyncio.timeout(SEND_INTERVAL):
                        await self._send_now.wait()
                self.ending |= self._now() - self._changed_at > IDLE_TIMEOUT
                needs_renewal = self._now() - self._renewed_at > LEASE_VALID_SECONDS / 3
                if self._send_now.is_set() or self._unsent or self.ending or needs_renewal:
                    await self._send_and_notify()
        finally:
            watching.cancel()
            self.journal.close()

    async def _send_and_notify(self) -> None:
        failure = None
        self._send_now.clear()
        try:
            await self._send()
        except CurveError as error:
            failure = error
        waiting = self._waiting
        self._waiting = []
        for future in waiting:
            if not future.done():
                if failure is None:
                    future.set_result(None)
                else:
                    future.set_exception(failure)
        if failure is not None:
            await asyncio.sleep(_RETRY_SECONDS)

    async def _send(self) -> None:
        """Send one batch of entries, which also renews the lease or, if it is the last one, releases it."""
        if uploads := [each.upload for each in self._unsent if each.upload and not each.upload.done()]:
            await asyncio.wait(uploads, timeout=None if self.ending else _UPLOAD_WAIT_SECONDS)
        changes = self._batch()
        now = self._now()
        count = len(changes)
        last = self.ending and count == len(self._unsent)
        need_inos = self._context.ino_pool.is_low
        reply = await self._context.send(
            ReplayJournal(self.id, first=self._applied, changes=changes, last=last, need_inos=need_inos)
        )
        # A metaserver that no longer has a record of the journal ignores the changes without an errno, and reports the
        # journal as closed. That is the normal reply to the last batch, but for any other it means a loss.
        if reply.errno or (changes and not last and not reply.journal_open):
            return await self._handle_rejection()
        self._unsent_size -= sum([each.size for each in self._unsent[:count]])
        del self._unsent[:count]
        self._applied += count
        self.leaving = {ino: entries for ino, entries in self.leaving.items() if entries > self._applied}
        if last:
            self._finish()
        # The batch was applied, but the lease has expired or the metaserver declines to renew it.
        elif reply.grant is None:
            self.end()
        else:
            self.on_granted(reply.grant, now)
        return None

    def _batch(self) -> list[JournaledCommand]:
        """Return the commands of the oldest unsent entries that are ready and fit into one request."""
        changes: list[JournaledCommand] = []
        data_bytes = 0
        for each in self._unsent:
            command = each.entry.command
            if each.upload is not None:
                if not each.upload.done():
                    break
                command = each.upload.result()
            if isinstance(command, Write):
                # Data that could not be uploaded is sent within the request.
                data_bytes += small_files.upload_size(command)
                if data_bytes > MAX_JOURNALED_DATA:
                    break
            changes.append(command)
        return changes

    async def _handle_rejection(self) -> None:
        """End the lease after the metaserver has rejected its journal.

        The lost changes are logged and recorded for fsync to report, and cached copies of the affected inodes are
        invalidated.
        """
        self.ending = True
        entries = [each.entry for each in self._unsent]
        inos = sorted({ino for entry in entries for ino in entry.inos})
        _log.error(
            "unsynced changes were rejected and are lost: this mount's lease expired, and another mount accessed "
"the same files or the time limit passed",
            changes=len(self._unsent), inos=inos[:100], names=_names(entries)[:100],
        )  # fmt: skip
        self._context.on_lost(inos)
        # Have the metaserver raise the version numbers of these inodes. Cached copies that contain the lost changes
        # then count as outdated.
        for first in range(0, len(inos), MAX_PAGE_ITEMS):
            await self._context.send(InvalidateInodes(inos[first : first + MAX_PAGE_ITEMS]))
        # Cut the rejected entries off before the lease is released. Afterwards, `recover` in the next data process
        # would take every entry in the journal as applied.
        with suppress(OSError):  # A failed disk must not block the mount.
            self.journal.truncate(self._applied)
        await self._context.send(ReplayJournal(self.id, self._applied, [], last=True))
        self._finish()

    def _finish(self) -> None:
        self.finished = True
        self._unsent.clear()
        self.leaving.clear()
        self.inodes.by_ino.clear()

    async def _watch(self) -> None:
        """Long-poll the metaserver for a recall, and end the lease when one arrives."""
        while not self.ending:
            reply: WatchReply | None = None
            with suppress(CurveError):
                reply = await self._context.query(WatchLease(self.id))
            if reply is None:
                await asyncio.sleep(_RETRY_SECONDS)
            elif reply.recalled_ino is not None:
                leased_inode = self.inodes.by_ino.get(reply.recalled_ino)
                self.recalled_for = reply.recalled_ino if leased_inode is None else leased_inode.directory
                self._context.on_contention(self.recalled_for)
                self.end()

    async def remove_journal(self) -> None:
        """Delete the journal of an ended lease, unless the kernel may still resend one of its requests."""
        await self._unanswered.wait()
        if not self._context.is_stopped() and not self._unanswered.was_any_cancelled:
            self.journal.remove()

    async def recover(self) -> list[JournalEntry]:
        """Send the rest of an earlier process's journal, end its lease, and return the entries that took effect."""
        entries = self.journal.read()
        # An empty batch asks how many entries the metaserver has applied.
        reply = await self._context.send(ReplayJournal(self.id, 0, []))
        self.ending = True
        # If the earlier process has released the lease, it has sent the whole journal, or has cut off what was
        # rejected.
        self._applied = reply.applied if reply.journal_open else len(entries)
        for entry in entries[self._applied :]:
            # The size only serves to hold back new commands, and an ending lease accepts none.
            self._queue(entry, 0)
        while not self.finished:
            await self._send()
        return entries[: self._applied]


def _names(entries: list[JournalEntry]) -> list[str]:
    names = (getattr(entry.command, "name", None) for entry in entries)
    return [name.decode(errors="replace") for name in names if name]
