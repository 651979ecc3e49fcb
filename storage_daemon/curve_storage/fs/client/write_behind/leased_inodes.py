"""A mount's copy of the nodes that it has under one lease, in the metaserver's keys: the same rules run on both."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from curve_storage.fs.metadata import keys
from curve_storage.fs.protocol.dump_format import Pair
from curve_storage.fs.protocol.model import Inode
from curve_storage.fs.protocol.requests import encode

_KIND: Final = 8
_NODE: Final = 9
_NAME: Final = 17
"""Where these begin in a key."""
_SCANNED: Final = (keys.RECORD, keys.XATTR)


class Unknown(Exception):  # no error: the answer is elsewhere
    """The copy lacks this node; with a name only that entry of it."""

    def __init__(self, node: int, name: bytes | None = None) -> None:
        self.node = node
        self.name = name


class Holding:
    """whole: all of its entries or records are known. entries: by name; None where there is none. directory: where it
    was met, itself for a directory. missed: names that had to be asked for."""

    __slots__ = ("directory", "entries", "inode", "keys", "missed", "whole")

    def __init__(self, inode: bytes, directory: int, *, whole: bool) -> None:
        self.inode = inode
        self.directory = directory
        self.whole = whole
        self.missed = 0
        self.entries: dict[bytes, bytes | None] = {}
        self.keys: dict[bytes, bytes] = {}

    def learn(self, name: bytes, entry: bytes | None) -> None:
        """What the metaserver has said, unless the name was changed here meanwhile."""
        self.entries.setdefault(name, entry)


class Held:
    """Implements Keys; raises Unknown."""

    def __init__(self, prefix: bytes) -> None:
        self.nodes: dict[int, Holding] = {}
        self._prefix = prefix

    def add(self, inode: Inode, xattrs: Mapping[bytes, bytes], directory: int) -> None:
        holding = Holding(
            encode(inode), inode.node if inode.is_directory else directory, whole=not (inode.entries or inode.records)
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
        if not holding.whole and key[_NAME:] not in holding.entries:
            raise Unknown(node, key[_NAME:])
        return holding.entries.get(key[_NAME:])

    def scan(self, start: bytes, end: bytes, limit: int, *, backwards: bool = False) -> list[Pair]:
        kind, node = start[_KIND:_NODE], int.from_bytes(start[_NODE:_NAME])
        holding = self.nodes.get(node)
        if holding is None or kind not in _SCANNED or (kind == keys.RECORD and not holding.whole):
            raise Unknown(node)
        return sorted((pair for pair in holding.keys.items() if start <= pair[0] < end), reverse=backwards)[:limit]

    def take(self, changes: Mapping[bytes, bytes | None], inodes: Mapping[int, Inode], directory: int) -> None:
        """What one command has changed. directory: that of a new node. Nodes that are not under the lease any more
        go."""
        nodes = self.nodes
        for node, inode in inodes.items():
            if not inode.lease:
                del nodes[node]
            elif node in nodes:
                nodes[node].inode = encode(inode)
            else:
                nodes[node] = Holding(encode(inode), node if inode.is_directory else directory, whole=True)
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
