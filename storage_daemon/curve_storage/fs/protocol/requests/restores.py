"""Requests that build a quota directory from a snapshot or a backup. They need an administrator's token.

The sender begins a restore, adds the items, and then finishes or aborts it. `tag` identifies a request on the wire.
`when_full` says whether a command runs or must be retried while a metaserver's disk is full.
"""

from curve_storage.fs.protocol.model import Number, Time
from curve_storage.fs.protocol.requests.base import BaseCommand, BaseQuery, Reply
from curve_storage.fs.protocol.requests.traits import (
    QueryTraits,
    WhenFull,
    maintenance_traits,
)
from curve_storage.fs.protocol.snapshots import TreeItem


class RestoresReply(Reply):
    """The inode numbers of quota directories that are being restored."""

    inos: list[int] = []


class BeginRestore(BaseCommand[RestoresReply], tag=111):
    """Start to build a quota directory that will have this many inodes, and return its inode number."""

    inodes: Number

    traits = maintenance_traits(when_full=WhenFull.RUN)


class AddRestoredItems(BaseCommand[Reply], tag=112):
    """Add inodes, links, extended attributes and slices to the quota directory `ino`, which is being restored.

    With `borrow`, the slices share the objects of a snapshot in the same partition. Fails with ENOSPC, with EINVAL for
    invalid items, and with ESTALE if the restore or the snapshot is gone.
    """

    ino: Number
    items: list[TreeItem]
    borrow: bool

    traits = maintenance_traits(when_full=WhenFull.WAIT)


class FinishRestore(BaseCommand[Reply], tag=113):
    """Give a fully restored quota directory its name in the root. Fails with EEXIST if the name is taken.

    `max_bytes` and `max_files` become its quota, and `origin` names the snapshot or backup that it was built from.
    """

    ino: Number
    name: bytes
    time: Time
    max_bytes: Number
    max_files: Number
    origin: str

    traits = maintenance_traits(when_full=WhenFull.RUN)


class AbortRestore(BaseCommand[Reply], tag=114):
    """Delete the directory of a restore, unless the restore has finished."""

    ino: Number

    traits = maintenance_traits(when_full=WhenFull.RUN)


class ListAbandonedRestores(BaseQuery[RestoresReply], tag=118):
    """Return the unfinished restores whose sessions have ended."""

    traits = QueryTraits(privileged=True, local_copy=False, read_cache=False, kernel_caches=False)
