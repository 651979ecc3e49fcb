"""The write leases that one mount holds, and the correction of the metaserver's replies from their local copies.

A *lease* gives the mount exclusive access to some inodes. The mount changes them in the lease's in-memory *local copy*,
and sends the changes later from the lease's *journal*. Until then the metaserver's version of those inodes is outdated.
An inode is *leaving* if it has been removed from the local copy, but the journal entry that removed it is still unsent.
A lease that is not renewed *expires* at the metaserver, while the mount may still have its local copy and its journal.
"""

from collections.abc import Container
from typing import Final

from curve_storage.fs.client.meta.client import RemoteMetadataClient
from curve_storage.fs.client.write_behind.lease import HeldLease
from curve_storage.fs.metadata.partition import decode_inode
from curve_storage.fs.protocol.model import Inode
from curve_storage.fs.protocol.requests.base import (
    InodeReply,
    Reply,
)
from curve_storage.fs.protocol.requests.directories import (
    ListedEntry,
    ListReply,
)
from curve_storage.units import MiB

MAX_LEASE_MEMORY: Final = 40 * MiB
"""The memory limit, in bytes, for the local copies of all leases. Beyond it, the largest lease is released."""


class LeaseTable:
    """The leases of one mount in all partitions.

    Attributes:
        all: The leases. The tuple is replaced instead of changed, so that a loop over it may wait.
    """

    def __init__(self, remote: RemoteMetadataClient) -> None:
        self.all: tuple[HeldLease, ...] = ()
        self._calls = remote.calls

    def add(self, lease: HeldLease) -> None:
        self.all += (lease,)

    def remove(self, lease: HeldLease) -> None:
        self.all = tuple(each for each in self.all if each is not lease)

    def find(self, ino: int) -> HeldLease | None:
        """Return the lease whose local copy has the inode, even if that lease is not valid at present."""
        for lease in self.all:
            if ino in lease.inodes.by_ino:
                return lease
        return None

    async def find_valid(self, ino: int) -> HeldLease | None:
        """Return the lease that covers an inode, or None. Waits while the lease needs renewal or is ending.

        Raises the client's error once it has been fenced or closed, because its local copies may then be outdated.
        """
        while (lease := self.find(ino)) is not None and not lease.is_valid:
            await lease.wait_for_reply()
        if self._calls.fatal_error is not None:
            raise self._calls.fatal_error
        return lease

    def find_by_id(self, partition: int, lease_id: int) -> HeldLease | None:
        return next((lease for lease in self.all if lease.partition == partition and lease.id == lease_id), None)

    def is_leaving(self, ino: int) -> bool:
        return any(ino in lease.leaving for lease in self.all)

    def may_have_unsent_changes(self, ino: int) -> bool:
        return any(ino in lease.inodes.by_ino or ino in lease.leaving for lease in self.all)

    def unsent_inos(self) -> set[int]:
        """Return the inodes with journaled changes that the metaservers have not acknowledged."""
        return {ino for lease in self.all for ino in lease.unsent_inos()}

    def limit_memory(self) -> None:
        """Start to release the largest lease if the local copies of all leases use more than MAX_LEASE_MEMORY."""
        if sum([lease.memory_estimate for lease in self.all if not lease.ending]) > MAX_LEASE_MEMORY:
            max((lease for lease in self.all if not lease.ending), key=lambda lease: lease.memory_estimate).end()

    def correct_reply(self, reply: Reply, *, with_slices: bool, unsent: Container[int] = ()) -> bool:
        """Replace the leased inodes in a metaserver's reply with their newer local copies.

        Returns False if that is impossible, in which case the query must be repeated.

        Args:
            with_slices: The reply also has slices (written ranges) of the file, which cannot be replaced.
            unsent: The inodes that had unsent changes when the query was sent, even if those have been applied since.
        """
        if not isinstance(reply, InodeReply):
            return True
        places: list[InodeReply | ListedEntry] = [reply]
        if isinstance(reply, ListReply):
            places += reply.entries
        for place in places:
            replied = place.inode
            if replied is None:
                continue
            if replied.lease and not reply.is_leased_elsewhere:
                current = self._local_copy_of(replied)
                # The slices of an older version of the content must not be returned with the newer inode.
                if current is None or (with_slices and current.version != replied.version):
                    return False
                place.inode = current
            elif self._may_lack_own_changes(replied.ino, unsent):
                return False
        return True

    def _local_copy_of(self, replied: Inode) -> Inode | None:
        """Return the local copy of an inode that the metaserver shows as leased to this mount.

        Returns None if that lease does not have it, because the inode is leaving or its grant is still on its way here.
        """
        lease = self.find(replied.ino)
        if lease is None or lease.id != replied.lease:
            return None
        return decode_inode(lease.inodes.by_ino[replied.ino].inode)

    def _may_lack_own_changes(self, ino: int, unsent: Container[int]) -> bool:
        """Return whether an inode that the metaserver shows as not leased may lack changes by this mount."""
        # The reply may have been made before those changes arrived.
        if ino in unsent:
            return True
        lease = self.find(ino)
        if lease is None:
            return self.is_leaving(ino)
        # The lease has expired at the metaserver, which matters only if some of its journal is still unsent.
        return lease.has_pending_entries
