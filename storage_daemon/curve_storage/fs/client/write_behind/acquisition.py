"""Acquire write leases from the metaservers, and run each of them until it ends.

A *lease* gives this mount exclusive access to some inodes of one quota directory. Its changes go to a *journal*, the
file `<partition>.<lease ID>`. A lease ends when it is idle, or when another mount *recalls* it. `ino >> INO_BITS` is
the number of an inode's partition.

A *walk* is a program such as `rm -r` or `chown -R` that changes one file after another. To save a request for each
file, the mount names the entry that the walk has reached, and the metaserver also leases its neighbors (*ahead*).

Each partition has a lock, `LeaseContext.acquiring`, which is held from the request for a lease until its reply has been
processed. Taking that lock therefore waits for any lease that the metaserver has granted, but that is not known here.
"""

import errno
from collections.abc import Callable
from pathlib import Path
from typing import Final

from curve_storage.aio.tasks import TaskSet
from curve_storage.fs.client.meta.client import RemoteMetadataClient
from curve_storage.fs.client.write_behind.journal import Journal
from curve_storage.fs.client.write_behind.lease import HeldLease
from curve_storage.fs.client.write_behind.lease_context import LeaseContext
from curve_storage.fs.client.write_behind.lease_policy import LeasePolicy
from curve_storage.fs.client.write_behind.lease_table import LeaseTable
from curve_storage.fs.client.write_behind.small_files import SmallFileUploader
from curve_storage.fs.client.write_behind.tree_walks import WalkDetector
from curve_storage.fs.protocol.model import INO_BITS, DirEntry, partition_ino_of
from curve_storage.fs.protocol.requests.attributes import SetAttributes, SetXattr
from curve_storage.fs.protocol.requests.base import BaseCommand, InodeReply, Reply, encode
from curve_storage.fs.protocol.requests.directories import Remove
from curve_storage.fs.protocol.requests.leases import (
    AcquireLease,
    AcquireReply,
    EntryName,
    LeaseAhead,
)

MAX_LEASES: Final = 16
"""The maximum number of leases that one mount holds at a time."""


class LeaseAcquirer:
    """Adds leases to `leases` when `policy` considers that worthwhile, and removes them when they have ended.

    Args:
        tasks: Runs the leases.
        on_lost: Called with the inodes whose journaled changes the metaserver has rejected.

    Attributes:
        is_enabled: Whether new leases may be acquired.
        uploader: Uploads journaled file data. Without it, only data that fits into the metadata is journaled.
        policy: Decides whether a lease is worth acquiring, from the recent changes and conflicts.
        walks: Recognizes programs that change one file after another, so that their files are leased together.
    """

    def __init__(
        self, remote: RemoteMetadataClient, leases: LeaseTable, tasks: TaskSet, on_lost: Callable[[list[int]], None]
    ) -> None:
        self.is_enabled = False
        self.uploader: SmallFileUploader | None = None
        self.policy = LeasePolicy()
        self.walks = WalkDetector()
        self._remote = remote
        self._clock = remote.clock
        self._leases = leases
        self._tasks = tasks
        self._on_lost = on_lost
        self._contexts: dict[int, LeaseContext] = {}

    def configure(self, journal_directory: Path, uploader: SmallFileUploader | None) -> None:
        """Set what `create_lease` needs."""
        self._journal_directory = journal_directory
        self.uploader = uploader

    def context_of(self, ino: int) -> LeaseContext:
        """Return what all leases in the partition of `ino` share."""
        context = self._contexts.get(ino >> INO_BITS)
        if context is None:
            context = self._contexts[ino >> INO_BITS] = LeaseContext(
                self._remote, partition_ino_of(ino), on_contention=self._on_contention, on_lost=self._on_lost
            )
        return context

    def _on_contention(self, directory: int) -> None:
        self.policy.on_contention(directory, self._clock.monotonic())

    def create_lease(self, context: LeaseContext, lease_id: int) -> HeldLease:
        journal = Journal(self._journal_directory / f"{context.partition}.{lease_id}")
        return HeldLease(lease_id, context, journal, self.uploader)

    def on_change(self) -> None:
        """Take note of a command for which a lease may be acquired."""
        if self.is_enabled:
            self.policy.on_change(self._clock.monotonic())

    def find_walked_entry[ReplyT: Reply](self, command: BaseCommand[ReplyT]) -> EntryName | None:
        """Take note of a command, and return the entry that it changes if it is part of a walk through a tree."""
        if not self.is_enabled:
            return None
        entry: EntryName | None = None
        if isinstance(command, Remove):
            entry = EntryName(command.parent, command.name)
        elif isinstance(command, SetXattr) or (isinstance(command, SetAttributes) and command.size is None):
            entry = self.walks.find_name(command.ino)
        return entry if entry is not None and self.walks.on_change(entry, self._clock.monotonic()) else None

    def on_executed[ReplyT: Reply](self, command: BaseCommand[ReplyT], reply: Reply) -> None:
        """Take note of a command that has run, in case it shows that a walk includes subdirectories."""
        if isinstance(command, Remove):
            if command.directory:
                self.walks.on_subdirectory_changed(command.parent, self._clock.monotonic())
        elif isinstance(command, (SetAttributes, SetXattr)) and isinstance(reply, InodeReply):
            inode = reply.inode
            if inode is not None and inode.is_directory:
                self.walks.on_subdirectory_changed(inode.parent, self._clock.monotonic())

    def _plan_ahead(self, walked: EntryName | None) -> LeaseAhead | None:
        """Return the entries to lease in advance, if the command is part of a walk.

        Their number depends on how many of the inodes in the current leases the mount has really changed.
        """
        if walked is None:
            return None
        leased_inodes = [lease.inodes for lease in self._leases.all if not lease.ending]
        changed = sum([each.changed_count for each in leased_inodes])
        unchanged = sum([len(each.unchanged) for each in leased_inodes])
        return self.walks.predict(walked, self._clock.monotonic(), changed=changed, unchanged=unchanged)

    async def acquire_or_wait(self, ino: int, directory: int, walked: EntryName | None) -> bool:
        """Lease an inode or, if another lease prevents that, wait for its end. Return False if neither was done.

        Args:
            directory: The directory in which the command works. A refusal makes the policy avoid it for a while.
            walked: The result of `find_walked_entry`. The neighbors of that entry may be leased too.
        """
        is_worthwhile = all(self.policy.should_acquire(each, self._clock.monotonic()) for each in (ino, directory))
        # The client is *settled* once the kernel can no longer resend requests of an earlier data process. Resent
        # requests must go to the metaservers, which alone can recognize them as duplicates.
        if not (self.is_enabled and is_worthwhile and self._remote.settled()):
            return False
        context = self.context_of(ino)
        async with context.acquiring:
            if self._leases.find(ino) is not None:
                return True
            # An inode is *leaving* if a journaled command has taken it out of its lease, but has not been applied yet.
            if len(self._leases.all) >= MAX_LEASES or self._leases.is_leaving(ino):
                return False
            sent_at = self._clock.monotonic()
            # The mount numbers the files that it creates under a lease itself, from a pool that this request refills.
            request = AcquireLease(ino, need_inos=context.ino_pool.is_low, ahead=self._plan_ahead(walked))
            reply = await self._remote.try_execute(ino, request)
            # `leased` describes another lease that is in the way.
            conflict = reply.leased
            if conflict is None:
                return self._on_reply(context, reply, directory, sent_at)
        # Wait without the lock, because the holder of the other lease may be down, and other PVCs need the lock too.
        await self._remote.wait_for_lease(ino, conflict)
        return True

    def _on_reply(self, context: LeaseContext, reply: AcquireReply, directory: int, sent_at: float) -> bool:
        """Add the granted inodes to their lease, and return whether there were any."""
        if reply.grant is None or reply.inode is None:
            # EBUSY means that another mount holds the inode. Any other refusal causes only a short pause.
            on_refusal = self.policy.on_contention if reply.errno == errno.EBUSY else self.policy.on_ineffective
            on_refusal(directory, sent_at)
            return False
        # Lease IDs only grow, so a higher one is a new lease. Otherwise the inode joins a lease that may have ended.
        if reply.grant.lease > context.newest_lease_id:
            context.newest_lease_id = reply.grant.lease
            self._start_lease(self.create_lease(context, context.newest_lease_id))
        lease = self._leases.find_by_id(reply.inode.ino >> INO_BITS, reply.grant.lease)
        if lease is None or lease.ending:
            return False
        lease.on_granted(reply.grant, sent_at)
        lease.inodes.add(reply.inode, reply.xattrs, directory)
        for entry in reply.ahead:
            lease.inodes.add(entry.inode, entry.xattrs, entry.directory)
            # A change of attributes needs no lease on the directory. Without one, its entries must not be cached.
            if (parent := lease.inodes.by_ino.get(entry.directory)) is not None:
                parent.cache_entry(entry.name, encode(DirEntry(entry.inode.ino, entry.position)))
        # This count is part of the estimate of the lease's size.
        lease.fetched_names += len(reply.ahead)
        return True

    def _start_lease(self, lease: HeldLease) -> None:
        """Start the background task that sends a new lease's journal until the lease ends."""

        async def run() -> None:
            await lease.run()
            # The other mount can proceed only now that the lease has ended, so give it time before leasing again.
            if lease.recalled_for is not None:
                self.policy.pause(lease.recalled_for, self._clock.monotonic())
            self._leases.remove(lease)
            await lease.remove_journal()

        self._leases.add(lease)
        self._tasks.spawn(run())
