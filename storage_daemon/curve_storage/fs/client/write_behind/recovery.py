"""Send the journals that an earlier data process has left, after a crash or an upgrade.

A *journal* is a file with the changes that were made locally under one lease. To *recover* a partition is to send the
rest of its journals and release their leases. A request must wait for the recovery of its own partition, but of no
other. `ino >> INO_BITS` is the number of an inode's partition.

The journals also have the replies to requests that the kernel may resend. They are therefore kept until the client is
*settled*, which means that it has dealt with all requests that its predecessor had received.
"""

import asyncio
import os
from pathlib import Path

from curve_storage.aio.tasks import TaskSet, gather_or_cancel, ignore_exception
from curve_storage.fs.client.meta.client import RemoteMetadataClient
from curve_storage.fs.client.write_behind.acquisition import LeaseAcquirer
from curve_storage.fs.client.write_behind.journal import Journal
from curve_storage.fs.protocol.model import INO_BITS
from curve_storage.fs.protocol.requests.leases import (
    ReleaseLeases,
)


class JournalRecovery:
    """Recovers each partition once.

    Attributes:
        recovered: The numbers of the partitions whose recovery has finished.
        replies: The encoded replies in the recovered journals, by request ID.
    """

    def __init__(self, remote: RemoteMetadataClient, acquirer: LeaseAcquirer, tasks: TaskSet) -> None:
        self.recovered: set[int] = set()
        self.replies: dict[int, bytes] = {}
        self._remote = remote
        self._acquirer = acquirer
        self._tasks = tasks
        self._lease_ids: dict[int, list[int]] | None = None
        """For each partition, the leases whose journals `find_journals` has found. None until that has run."""
        self._recoveries: dict[int, asyncio.Task[None]] = {}
        self._recovered_journals: list[Journal] = []

    def find_journals(self, directory: Path) -> None:
        """List the journals, which are named `<partition>.<lease ID>`. Raises OSError."""
        lease_ids: dict[int, list[int]] = {}
        for name in os.listdir(directory):
            partition, lease_id = name.split(".")
            lease_ids.setdefault(int(partition), []).append(int(lease_id))
        self._lease_ids = lease_ids

    def start(self, ino: int) -> asyncio.Task[None]:
        """Return the task that recovers the partition of `ino`. If it has failed, start another."""
        partition = ino >> INO_BITS
        task = self._recoveries.get(partition)
        if task is None or (task.done() and partition not in self.recovered):
            task = self._recoveries[partition] = self._tasks.spawn(self._recover(ino))
            task.add_done_callback(ignore_exception)
        return task

    async def wait(self, ino: int) -> None:
        """Wait until the partition of `ino` is recovered. A client that uses no journals has nothing to wait for."""
        if self._lease_ids is None:
            return
        task = self.start(ino)
        # Other requests share the task. Unlike `await task`, this does not cancel it if this request is cancelled.
        await asyncio.wait([task])
        # Once the client is fenced or closed, every request fails with that error, however the recovery has ended.
        if self._remote.calls.fatal_error is not None:
            raise self._remote.calls.fatal_error
        task.result()

    async def _recover(self, ino: int) -> None:
        context = self._acquirer.context_of(ino)
        lease_ids = sorted((self._lease_ids or {}).get(context.partition, []))
        leases = [self._acquirer.create_lease(context, lease_id) for lease_id in lease_ids]
        # Send the journals concurrently, as their process did. A journal may have to wait until the read lease of a
        # failed mount expires, and the metaserver protects its inodes meanwhile. Those of a journal that has not been
        # sent yet are unprotected, and it would be rejected if another mount accessed them.
        for entries in await gather_or_cancel([lease.recover() for lease in leases]):
            self.replies.update({each.request_id: each.reply for each in entries if each.request_id})
        # The session outlives its data processes, so it may still have leases for which no journal was created.
        await self._remote.execute(ino, ReleaseLeases())
        self._recovered_journals += [lease.journal for lease in leases]
        self.recovered.add(context.partition)

    def remove_journals_if_settled(self) -> None:
        """Delete the recovered journals, unless the kernel may still resend their requests to any process."""
        if self._recovered_journals and self._remote.settled() and self._remote.calls.fatal_error is None:
            self.replies.clear()
            while self._recovered_journals:
                self._recovered_journals.pop().remove()
