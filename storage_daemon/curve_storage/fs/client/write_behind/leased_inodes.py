"""A mount's in-memory copy of the inodes of one lease.

The copy is addressed by the metaserver's keys, so that the code in `fs.metadata` runs on both.

A lease is a mount's temporary, exclusive right to change certain inodes locally. The copy of a leased inode has its
attributes and all its extended attributes. A directory's existing entries are fetched when they are needed. A file's
existing slices (the records of its written ranges) are never fetched, so they are known only if the file was created
under the lease.

A key consists of 8 bytes for the partition, a letter for its kind, 8 bytes for the inode number, and a rest, such as
the name of a directory entry.
"""

from collections.abc import Mapping
from typing import Final

from curve_storage.fs.metadata import keys
from curve_storage.fs.protocol.dump_format import Pair
from curve_storage.fs.protocol.model import Inode
from curve_storage.fs.protocol.requests.base import encode

_KIND_OFFSET: Final = 8
"""The byte offset, within a metadata key, of the letter that gives the key's kind.

The next two constants are the offsets of the inode number and the name.
"""
_INO_OFFSET: Final = 9
_NAME_OFFSET: Final = 17
_SCANNABLE_KINDS: Final = (keys.SLICE, keys.XATTR)
"""The kinds of keys in `LeasedInode.keys`. Directory entries are kept separately, and can be read only by name."""


# This is control flow rather than a failure: the caller fetches what is missing.
class NotCachedError(Exception):
    """The local copy lacks this inode or, if `name` is set, only that entry of the directory."""

    def __init__(self, ino: int, name: bytes | None = None) -> None:
        self.ino = ino
        self.name = name


class LeasedInode:
    """The local copy of one leased inode.

    Attributes:
        inode: The encoded inode.
        directory: The directory in which the inode was found, or the inode itself if it is a directory. If another
            mount needs the inode, the conflict is attributed to this directory.
        complete: Whether all of its directory entries or slices are known.
        missed: The number of names that had to be looked up at the metaserver. After enough of them, the client fetches
            the whole directory instead.
        entries: The known directory entries by name. None means that the name is known not to exist.
        keys: Its slices and extended attributes, by key.
    """

    __slots__ = ("complete", "directory", "entries", "inode", "keys", "missed")

    def __init__(self, inode: bytes, directory: int, *, complete: bool) -> None:
        self.inode = inode
        self.directory = directory
        self.complete = complete
        self.missed = 0
        self.entries: dict[bytes, bytes | None] = {}
        self.keys: dict[bytes, bytes] = {}

    def cache_entry(self, name: bytes, entry: bytes | None) -> None:
        """Cache an entry from the metaserver, unless the name has been changed locally in the meantime."""
        self.entries.setdefault(name, entry)


class LeasedInodes:
    """The in-memory copy of the inodes of one write lease, which can be read like a metaserver's key-value store.

    Raises NotCachedError for anything that it lacks.

    Attributes:
        unchanged: The inodes that were acquired from the metaserver, and have not been changed since.
        changed_count: The number of acquired inodes that have been changed. New inodes do not count.
        acquired_bytes: The size of the link targets and extended attributes that came with the acquired inodes.
    """

    def __init__(self, prefix: bytes) -> None:
        self.by_ino: dict[int, LeasedInode] = {}
        self.unchanged: set[int] = set()
        self.changed_count = 0
        self.acquired_bytes = 0
        self._prefix = prefix

    def add(self, inode: Inode, xattrs: Mapping[bytes, bytes], directory: int) -> None:
        """Add an inode that has just been leased. Its existing directory entries and slices are not known yet."""
        leased_inode = LeasedInode(
            encode(inode),
            inode.ino if inode.is_directory else directory,
            # Even an empty file counts as incomplete. `HeldLease.execute` then leaves writes to it to the metaserver,
            # which is necessary because another mount may have the file open.
            complete=not (inode.is_file or inode.entries),
        )
        start = self._prefix + keys.key(keys.XATTR, inode.ino)
        leased_inode.keys = {start + name: value for name, value in xattrs.items()}
        self.by_ino[inode.ino] = leased_inode
        self.unchanged.add(inode.ino)
        self.acquired_bytes += len(inode.target) + inode.xattr_bytes

    def get(self, key: bytes) -> bytes | None:
        kind = key[_KIND_OFFSET:_INO_OFFSET]
        ino = int.from_bytes(key[_INO_OFFSET:_NAME_OFFSET])
        leased_inode = self.by_ino.get(ino)
        if leased_inode is None:
            raise NotCachedError(ino)
        if kind == keys.INODE:
            return leased_inode.inode
        if kind != keys.ENTRY:
            return leased_inode.keys.get(key)
        if not leased_inode.complete and key[_NAME_OFFSET:] not in leased_inode.entries:
            raise NotCachedError(ino, key[_NAME_OFFSET:])
        return leased_inode.entries.get(key[_NAME_OFFSET:])

    def scan(self, start: bytes, end: bytes, limit: int, *, backwards: bool = False) -> list[Pair]:
        kind = start[_KIND_OFFSET:_INO_OFFSET]
        ino = int.from_bytes(start[_INO_OFFSET:_NAME_OFFSET])
        leased_inode = self.by_ino.get(ino)
        if leased_inode is None or kind not in _SCANNABLE_KINDS or (kind == keys.SLICE and not leased_inode.complete):
            raise NotCachedError(ino)
        return sorted((pair for pair in leased_inode.keys.items() if start <= pair[0] < end), reverse=backwards)[:limit]

    def apply(self, changes: Mapping[bytes, bytes | None], inodes: Mapping[int, Inode], directory: int) -> None:
        """Apply the changes of one command, and remove the inodes that have left the lease.

        `changes` has the keys that the command has written, with None for a deletion. `inodes` has the inodes that it
        has changed, whose `lease` is 0 if they have left the lease. `directory` is the parent of any new one.
        """
        by_ino = self.by_ino
        for ino, inode in inodes.items():
            # An inode counts as changed if it stays in the lease, or has lost its last name. One that leaves the lease
            # with a name is only being released.
            if ino in self.unchanged and (inode.lease or not inode.links):
                self.unchanged.remove(ino)
                self.changed_count += 1
            if not inode.lease:
                del by_ino[ino]
            elif ino in by_ino:
                by_ino[ino].inode = encode(inode)
            else:
                by_ino[ino] = LeasedInode(encode(inode), ino if inode.is_directory else directory, complete=True)
        for key, value in changes.items():
            kind = key[_KIND_OFFSET:_INO_OFFSET]
            # Other keys, such as the listing index, are not kept. The metaserver writes them itself when it runs the
            # same command from the mount's journal.
            if kind != keys.ENTRY and kind not in _SCANNABLE_KINDS:
                continue
            leased_inode = by_ino.get(int.from_bytes(key[_INO_OFFSET:_NAME_OFFSET]))
            if leased_inode is None:
                continue
            if kind == keys.ENTRY:
                # A removed name is kept with None, because the metaserver may still report it as existing.
                leased_inode.entries[key[_NAME_OFFSET:]] = value
            elif value is None:
                leased_inode.keys.pop(key, None)
            else:
                leased_inode.keys[key] = value
