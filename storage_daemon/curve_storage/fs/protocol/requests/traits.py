"""The traits that every request declares beside its fields: who may send it, and how mounts and metaservers treat it.

No trait has a default, because a wrong guess is dangerous. For example, a new command that writes to a file without
saying so would be accepted from a mount that has lost its lock on that file.

A trait describes the most that a request can do. A few requests do less for some values of their fields, as a comment
beside their traits says.

A *command* changes the metadata, and a *query* only reads it. A *write lease* lets a mount change certain inodes in a
local copy, and send the changes later from its *journal*. A *read lease* lets it answer queries from memory. A
*maintenance session* is a maintenance worker or an administrator's tool whose commands must each run exactly once.
"""

from dataclasses import dataclass
from enum import Enum, auto


class Sender(Enum):
    """Who may send a request. The metaserver refuses it from anyone else."""

    ANY_MOUNT = auto()
    """Every mount, even a read-only one, and also maintenance sessions."""
    WRITING_MOUNT = auto()
    """A mount whose token allows writes, and also maintenance sessions."""
    MAINTENANCE = auto()
    """A maintenance session, which needs an administrator's token."""
    ADMINISTRATOR = auto()
    """An administrator. Such a command has no session that would detect a duplicate, so it must be idempotent."""


class Changes(Enum):
    """What a command changes in files on behalf of an application. Any change waits while a snapshot freezes them."""

    NOTHING = auto()
    """It concerns only sessions, leases, locks or space, or it passes on changes that the mount has already made."""
    ATTRIBUTES = auto()
    """It changes only attributes or extended attributes."""
    NAMES = auto()
    """It creates or removes names. These are the commands for which a mount acquires write leases."""
    CONTENT = auto()
    """It changes the content or size of the file `ino`. It fails if the mount has lost a lock on that file."""


class UnderLease(Enum):
    """What a mount does with a command for an inode on which it holds a write lease."""

    JOURNAL = auto()
    """It applies the command locally and journals it. If that is not possible, it proceeds as for RELEASE_FIRST."""
    RELEASE_FIRST = auto()
    """It sends its journal and releases the inode, and then sends the command. This is always safe."""
    KEEP_LEASE = auto()
    """It sends the command at once. The command may overtake the journal, so it must not depend on the inode."""


class WhenFull(Enum):
    """What happens to a command while a metaserver's disk is full.

    With any value but RUN, `fs.metaserver.pressure` must know which quota directory the command makes grow.
    """

    RUN = auto()
    """It runs, because it adds hardly any metadata, is needed to free space, or has been acknowledged already."""
    WAIT = auto()
    """Its sender retries until there is space. A mount must never wait: its kernel holds locks that deletions need."""
    FAIL = auto()
    """It fails with ENOSPC, which the mount passes on to the application."""
    DECLINE = auto()
    """It gets an empty reply. This is for a lease, without which the mount can continue."""


@dataclass(frozen=True, slots=True, kw_only=True)
class CommandTraits:
    """The traits of a command. See `administrator_traits` and `maintenance_traits` for those that no mount sends.

    Attributes:
        kernel_caches: Whether the mount's kernel may cache the inode in the reply, or the command ends a lease under
            which the mount has answered its kernel. The metaserver then tells the mount when others change that inode.

    Raises:
        ValueError: The traits contradict each other.
    """

    sender: Sender
    changes: Changes
    under_lease: UnderLease
    when_full: WhenFull
    kernel_caches: bool

    def __post_init__(self) -> None:
        if problem := self._find_contradiction():
            raise ValueError(f"the traits of a command contradict each other: {problem}")

    @property
    def is_privileged(self) -> bool:
        """Whether the command needs an administrator's token."""
        return self.sender in (Sender.MAINTENANCE, Sender.ADMINISTRATOR)

    def _find_contradiction(self) -> str:
        changes_files = self.changes is not Changes.NOTHING
        if changes_files and self.sender is not Sender.WRITING_MOUNT:
            return "only a writing mount changes files for an application"
        if changes_files and self.under_lease is UnderLease.KEEP_LEASE:
            return "a change of a file must not overtake the journal of its lease"
        if self.under_lease is UnderLease.JOURNAL and self.sender is not Sender.WRITING_MOUNT:
            return "only a writing mount has a journal"
        if self.is_privileged and self.kernel_caches:
            return "only a mount has a kernel that caches replies"
        if self.is_privileged and self.when_full in (WhenFull.FAIL, WhenFull.DECLINE):
            return "only a mount's command fails or is declined while a disk is full"
        if not self.is_privileged and self.when_full is WhenFull.WAIT:
            return "a mount must not wait for space, because its kernel holds locks that deletions need"
        return ""


def administrator_traits(*, when_full: WhenFull) -> CommandTraits:
    """Return the traits of an administrator's command, which must be idempotent."""
    return _privileged_traits(Sender.ADMINISTRATOR, when_full)


def maintenance_traits(*, when_full: WhenFull) -> CommandTraits:
    """Return the traits of a maintenance session's command."""
    return _privileged_traits(Sender.MAINTENANCE, when_full)


def _privileged_traits(sender: Sender, when_full: WhenFull) -> CommandTraits:
    # These senders have no applications, leases or kernel, so there is no choice about the other traits.
    return CommandTraits(
        sender=sender,
        changes=Changes.NOTHING,
        under_lease=UnderLease.RELEASE_FIRST,
        when_full=when_full,
        kernel_caches=False,
    )


@dataclass(frozen=True, slots=True, kw_only=True)
class QueryTraits:
    """The traits of a query.

    Attributes:
        privileged: Whether it needs an administrator's token. Otherwise every mount may send it.
        local_copy: Whether a mount answers it from its local copy of an inode on which it holds a write lease.
        read_cache: Whether a mount acquires read leases for it, and keeps the reply while they last.
        kernel_caches: Whether the mount's kernel may cache the reply. The metaserver then tells the mount when others
            change the inodes in it.

    Raises:
        ValueError: The traits contradict each other.
    """

    privileged: bool
    local_copy: bool
    read_cache: bool
    kernel_caches: bool

    def __post_init__(self) -> None:
        if self.privileged and (self.local_copy or self.read_cache or self.kernel_caches):
            raise ValueError("the traits of a query contradict each other: no mount can cache a privileged query")
