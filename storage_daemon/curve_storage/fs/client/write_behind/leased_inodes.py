"""A mount's in-memory copy of the inodes of one lease.

The copy is addressed by the metaserver's keys, so that the code in `fs.metadata` runs on both.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from curve_storage.fs.metadata import keys
from curve_storage.fs.protocol.dump_format import Pair
from curve_storage.fs.protocol.model import Inode
from curve_storage.fs.protocol.requests import encode

_KIND: Final = 8
"""The offset of the letter in a key. The next two constants are the offsets of the inode number and the name."""
_NODE: Final = 9
_NAME: Final = 17
_SCANNED: Final = (keys.RECORD, keys.XATTR)


# This is control flow rather than a failure: the caller fetches what is missing.
class Unknown(Exception):
    """The local copy lacks this inode or, if `name` is set, only that entry of the directory."""

    def __init__(self, node: int, name: bytes | None = None) -> None:
        self.node = node
        self.name = name


class Holding:
    """The local copy of one leased inode.

    Attributes:
        inode: The encoded inode.
        directory: The directory in which the inode was found, or the inode itself if it is a directory.
        complete: Whether all of its directory entries or slices are known.
        missed: The number of names that had to be looked up at the metaserver.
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

    def learn(self, name: bytes, entry: bytes | None) -> None:
        """Cache an entry from the metaserver, unless the name has been changed locally in the meantime."""
        self.entries.setdefault(name, entry)


class Held:
    """A `KeyReader` over the inodes of one lease. Raises NotCachedError for anything that it lacks."""

    def __init__(self, prefix: bytes) -> None:
        self.nodes: dict[int, Holding] = {}
        self._prefix = prefix

    def add(self, inode: Inode, xattrs: Mapping[bytes, bytes], directory: int) -> None:
        holding = Holding(
            encode(inode),
            inode.node if inode.is_directory else directory,
            complete=not (inode.entries or inode.records),
        )
        start = self._prefix + keys.key(keys.XATTR, inode.node)
        holding.keys = {start + name: value for name, value in xattrs.items()}
        self.nodes[inode.node] = holding

    def get(self, key: bytes) -> bytes | None:
        kind, node = key[_KIND:_NODE], int.from_bytes(key[_NODE:_NAME])
        holding = self.nodes.get(node)
        if holding is None:
            raise Unknown(node)
        if kind == keys.INODE:
            return holding.inode
        if kind != keys.ENTRY:
            return holding.keys.get(key)
        if not holding.complete and key[_NAME:] not in holding.entries:
            raise Unknown(node, key[_NAME:])
        return holding.entries.get(key[_NAME:])

    def scan(self, start: bytes, end: bytes, limit: int, *, backwards: bool = False) -> list[Pair]:
        kind, node = start[_KIND:_NODE], int.from_bytes(start[_NODE:_NAME])
        holding = self.nodes.get(node)
        if holding is None or kind not in _SCANNED or (kind == keys.RECORD and not holding.complete):
            raise Unknown(node)
        return sorted((pair for pair in holding.keys.items() if start <= pair[0] < end), reverse=backwards)[:limit]

    def take(self, changes: Mapping[bytes, bytes | None], inodes: Mapping[int, Inode], directory: int) -> None:
        """Apply the changes of one command, and remove the inodes that have left the lease.

        `directory` is the parent of any inode that the command has created.
        """
        nodes = self.nodes
        for node, inode in inodes.items():
            if not inode.lease:
                del nodes[node]
            elif node in nodes:
                nodes[node].inode = encode(inode)
            else:
                nodes[node] = Holding(encode(inode), node if inode.is_directory else directory, complete=True)
        for key, value in changes.items():
            kind = key[_KIND:_NODE]
            if (kind != keys.ENTRY and kind not in _SCANNED) or not (
                holding := nodes.get(int.from_bytes(key[_NODE:_NAME]))
            ):
                continue
            if kind == keys.ENTRY:
                holding.entries[key[_NAME:]] = value
            elif value is None:
                holding.keys.pop(key, None)
            else:
                holding.keys[key] = value
