"""One partition as one request sees it: what it changes takes effect together, or not at all."""

from __future__ import annotations

import errno
import os
from typing import Final, NoReturn

import msgspec

from curve_storage.files.dump import Pair
from curve_storage.files.model import LARGEST, Inode, Tree, Usage
from curve_storage.files.requests import encode
from curve_storage.metaserver import keys
from curve_storage.metaserver.engine import Keys

LONGEST_TICK: Final = 5000
"""Milliseconds by which one command moves the partition's clock at most."""


class State(msgspec.Struct, array_like=True):
    """clock: milliseconds in which commands came. It stands still while the copyset does not serve, and no wrong time
    of day moves it far: sessions and nameless files end by it. wall: the leader's time at the last command. keep:
    milliseconds, see `Format`. dropped: only this is left of it, so that no late command makes it anew."""

    keep: int = 0
    nodes: int = 1
    clock: int = 0
    wall: int = 0
    usage: Usage = msgspec.field(default_factory=Usage)
    dropped: bool = False


_decode_state: Final = msgspec.msgpack.Decoder(State).decode
decode_inode: Final = msgspec.msgpack.Decoder(Inode).decode
decode_tree: Final = msgspec.msgpack.Decoder(Tree).decode


def refuse(number: int) -> NoReturn:
    """The request ends with this errno, and has changed nothing."""
    raise OSError(number, os.strerror(number))


class Partition:
    """Keys are without the prefix. `get` sees this request's changes, `scan` does not."""

    def __init__(self, stored: Keys, filesystem: int, number: int) -> None:
        self.number = number
        self.prefix = keys.prefix(filesystem, number)
        self._stored = stored
        self._changes: dict[bytes, bytes | None] = {}
        self._inodes: dict[int, Inode] = {}
        self._changed: dict[int, Inode] = {}
        found = self.get(keys.STATE)
        self.exists = found is not None
        self.state = _decode_state(found) if found is not None else State()

    def tick(self, wall: int) -> None:
        """wall: the leader's time of day, milliseconds."""
        self.state.clock += max(0, min(wall - self.state.wall, LONGEST_TICK))
        self.state.wall = wall

    def get(self, key: bytes) -> bytes | None:
        key = self.prefix + key
        return self._changes[key] if key in self._changes else self._stored.get(key)

    def put(self, key: bytes, value: bytes) -> None:
        self._changes[self.prefix + key] = value

    def delete(self, key: bytes) -> None:
        self._changes[self.prefix + key] = None

    def scan(self, start: bytes, end: bytes, limit: int = LARGEST, *, backwards: bool = False) -> list[Pair]:
        if start >= end:
            return []
        found = self._stored.scan(self.prefix + start, self.prefix + end, limit, backwards=backwards)
        return [(key[len(self.prefix) :], value) for key, value in found]

    def below(self, start: bytes, limit: int = LARGEST, *, backwards: bool = False) -> list[Pair]:
        """Of the keys that begin so."""
        return self.scan(start, keys.behind(start), limit, backwards=backwards)

    # ---- inodes

    def find(self, node: int) -> Inode | None:
        inode = self._inodes.get(node)
        if inode is None and (found := self.get(keys.key(keys.INODE, node))) is not None:
            inode = self._inodes[node] = decode_inode(found)
        return inode

    def inode(self, node: int) -> Inode:
        """The same object each time. ESTALE: it is gone."""
        return self.find(node) or refuse(errno.ESTALE)

    def changed(self, inode: Inode, time: int | None = None) -> None:
        """It is stored as it is at the end of the request. time: its new ctime."""
        if inode.node not in self._changed:
            inode.change += 1
            self._changed[inode.node] = self._inodes[inode.node] = inode
        if time is not None:
            inode.ctime = time

    def forget(self, inode: Inode) -> None:
        self._changed.pop(inode.node, None)
        self._inodes.pop(inode.node, None)
        self.delete(keys.key(keys.INODE, inode.node))

    # ---- usage

    def tree(self, node: int) -> Tree | None:
        """A copy. None: there is none, or it was deleted."""
        found = self.get(keys.key(keys.TREE, node)) if node else None
        return None if found is None else decode_tree(found)

    def store_tree(self, tree: Tree) -> None:
        self.put(keys.key(keys.TREE, tree.node), encode(tree))

    def doomed(self, inode: Inode) -> bool:
        """Whether its tree was deleted."""
        return bool(inode.tree) and self.get(keys.key(keys.TREE, inode.tree)) is None

    def count(self, inode: Inode, size: int, files: int = 0) -> None:
        """So much more is in use for it, or less. ENOSPC: beyond a quota. ESTALE: more in a tree that was deleted."""
        if inode.tree:
            tree = self.tree(inode.tree)
            if tree is None:
                if size > 0 or files > 0:
                    refuse(errno.ESTALE)
                return
            _charge(tree.usage, size, files)
            self.store_tree(tree)
        _charge(self.state.usage, size, files)

    def changes(self) -> dict[bytes, bytes | None]:
        """All of this request, with the prefix."""
        for node, inode in self._changed.items():
            self.put(keys.key(keys.INODE, node), encode(inode))
        self.put(keys.STATE, encode(self.state))
        return self._changes


def _charge(usage: Usage, size: int, files: int) -> None:
    usage.bytes += size
    usage.files += files
    if (size > 0 and usage.bytes > usage.most_bytes > 0) or (files > 0 and usage.files > usage.most_files > 0):
        refuse(errno.ENOSPC)
