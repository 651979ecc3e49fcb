"""The commands that a mount may apply locally under a lease and record in its journal.

The mount applies such a command to its in-memory copy, and the metaservers later replay it. Both run this code on the
same keys, so they get the same result.

A *lease* is a mount's temporary, exclusive right to change certain inodes, and its *journal* is the list of those
changes. See `leases`.
"""

import errno
from typing import Final, assert_never

from curve_storage.fs.metadata.ops import attributes, content, delegations, directories
from curve_storage.fs.metadata.partition import KeyReader, Partition, fail
from curve_storage.fs.metadata.state import PartitionState
from curve_storage.fs.protocol.model import Inode
from curve_storage.fs.protocol.requests.attributes import SetAttributes, SetXattr
from curve_storage.fs.protocol.requests.base import Reply
from curve_storage.fs.protocol.requests.codec import Command, commands_where
from curve_storage.fs.protocol.requests.delegations import AcquireDelegation, ReturnDelegation
from curve_storage.fs.protocol.requests.directories import CreateInode, Link, Remove, Rename
from curve_storage.fs.protocol.requests.leases import JournaledCommand, ReleaseInode
from curve_storage.fs.protocol.requests.slices import Allocate, Write
from curve_storage.fs.protocol.requests.traits import Changes

_CONTENT_COMMANDS: Final = commands_where(lambda traits: traits.changes is Changes.CONTENT)


class LeasedPartition(Partition):
    """A view of a partition that is restricted to the inodes of one lease. Accessing others fails with ESTALE.

    Quotas are not enforced. Instead, `added_bytes` and `added_files` accumulate what the caller must charge to the
    quota directory of `charged_inode`. Commands must not read the space counters. A mount does not have them, and a
    metaserver updates them only after the whole batch.
    """

    def __init__(
        self, stored: KeyReader, filesystem: int, number: int, state: PartitionState, lease: int, session: int
    ) -> None:
        super().__init__(stored, filesystem, number, state=state)
        self.session = session
        self.lease = lease
        self.added_bytes = self.added_files = 0
        self.charged_inode: Inode | None = None

    def _check_lease(self, inode: Inode) -> None:
        """Refuse an inode that is not in this lease. `Partition.find` calls this only for such inodes."""
        fail(errno.ESTALE)

    def allocate_ino(self, chosen: int) -> int:
        """Use the number that the mount has chosen, so that the replay creates the same inode."""
        return chosen

    def is_in_deleted_quota_dir(self, inode: Inode) -> bool:
        # A quota directory cannot be deleted while it has a lease.
        return False

    def charge_quota(self, inode: Inode, size: int, files: int = 0, *, checked: bool = True) -> None:
        self.added_bytes += size
        self.added_files += files
        self.charged_inode = inode


def changes_content(command: Command | JournaledCommand) -> bool:
    """Return whether the command changes the content or size of a file."""
    if isinstance(command, SetAttributes):
        return command.size is not None
    return type(command) in _CONTENT_COMMANDS


def apply(partition: Partition, command: JournaledCommand) -> Reply:
    """Apply one command that may occur in a journal. Raises OSError if it fails."""
    match command:
        case CreateInode():
            return directories.create_inode(partition, command)
        case Write():
            return content.write(partition, command)
        case Remove():
            return directories.remove(partition, command)
        case SetAttributes():
            return attributes.set_attributes(partition, command)
        case Rename():
            return directories.rename(partition, command)
        case Link():
            return directories.link(partition, command)
        case Allocate():
            return content.allocate(partition, command)
        case SetXattr():
            return attributes.set_xattr(partition, command)
        case AcquireDelegation():
            return delegations.acquire(partition, command)
        case ReturnDelegation():
            return delegations.return_delegation(partition, command)
        case ReleaseInode():
            inode = partition.peek(command.ino)
            # If the lease expired before this journal arrived, the inode may already have been released.
            if inode is not None and inode.lease == partition.lease:
                inode.lease = 0
                partition.mark_changed(inode)
            return Reply()
        case _:
            assert_never(command)
