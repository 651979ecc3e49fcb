"""One request's transactional view of a partition: its changes take effect together or not at all."""

from __future__ import annotations

import errno
import os
from collections.abc import Mapping
from typing import Any, Final, NoReturn, Protocol

import msgspec

from curve_storage.errors import InvalidArgument
from curve_storage.fs.metadata import keys
from curve_storage.fs.metadata.state import Lease, Reservation, State
from curve_storage.fs.protocol.dump_format import Pair
from curve_storage.fs.protocol.model import LARGEST, NODE_BITS, Inode, Tree, Usage
from curve_storage.fs.protocol.requests import (
    LEASE_TTL,
    Head,
    Leased,
    Reply,
    Request,
    encode,
    reply_type,
)

LONGEST_TICK: Final = 5000
"""The most milliseconds by which one command can advance the partition's clock."""
ANYBODY: Final = None
"""The value of `bypass_session` that ignores all leases."""
NOBODY: Final = 0
"""The value of `bypass_session` with which every live lease causes a conflict."""


class Keys(Protocol):
    """Read access to an ordered key-value store. Methods may raise Corruption or DiskFailed."""

    def get(self, key: bytes) -> bytes | None: ...

    def scan(self, start: bytes, end: bytes, limit: int, *, backwards: bool = False) -> list[Pair]:
        """Return up to `limit` pairs with `start <= key < end`, in descending order from the end if `backwards`."""
        ...


# This is control flow rather than a failure: the client retries the request.
class Occupied(Exception):
    """The request is blocked by a lease or a quota reservation, and has changed nothing."""

    def __init__(self, number: int, lease: Lease, node: int = 0) -> None:
        self.leased = Leased(number, lease.session, node)


decode_state: Final = msgspec.msgpack.Decoder(State).decode
decode_inode: Final = msgspec.msgpack.Decoder(Inode).decode
decode_tree: Final = msgspec.msgpack.Decoder(Tree).decode


def refuse(number: int) -> NoReturn:
    """Abort the request with an errno. Its changes are discarded."""
    raise OSError(number, os.strerror(number))


def ended_by(request: Request[Any], error: OSError | Occupied) -> Reply:
    """Return the reply for a request that was aborted by an errno or a lease conflict."""
    reply: type[Reply] = reply_type(request)
    return reply(leased=error.leased) if isinstance(error, Occupied) else reply(error.errno or errno.EIO)


def missing(head: Head) -> InvalidArgument:
    """Return the error for an unknown partition. NotFound would make the client try other replicas forever."""
    return InvalidArgument(
        f"partition {head.partition} is not in this copyset; it was deleted or never created",
        where=f"file system {head.filesystem}",
        todo="See `curve fs list`",
    )


class Partition:
    """A partition's keys together with the buffered changes of one request.

    Methods take keys without the partition prefix. `get` sees the buffered changes, but `scan` does not.

    Args:
        bypass_session: The session whose leased inodes are returned as stored instead of causing a conflict, or
            BYPASS_ALL_LEASES or BYPASS_NO_LEASES.
        state: The partition's state. If it is None, it is read from the store.

    Attributes:
        keys: The keys that the request has changed, with their prefix.
        inodes: The inodes that the request has changed.
        lease: The lease that new inodes belong to, or 0.
        unreturned: Leases that cause a conflict even if they have expired, because their journal is outstanding.
        reserving_session: The session whose quota reservation this request may use, or 0.
    """

    def __init__(
        self, stored: Keys, filesystem: int, number: int, *, passes: int | None = ANYBODY, state: State | None = None
    ) -> None:
        self.filesystem = filesystem
        self.number = number
        self.lease = 0
        self.spender = 0
        self.unreturned: Mapping[int, Lease] = {}
        self.prefix = keys.prefix(filesystem, number)
        self.keys: dict[bytes, bytes | None] = {}
        self.inodes: dict[int, Inode] = {}
        self._stored = stored
        self._passes = passes
        self._inodes: dict[int, Inode] = {}
        if state is None and (found := self.get(keys.STATE)) is not None:
            state = decode_state(found)
        self.exists = state is not None
        self.state = state or State()

    def tick(self, wall: int) -> None:
        """Advance the clock to the leader's wall time in milliseconds, and expire leases and reservations."""
        self.state.clock += max(0, min(wall - self.state.wall, LONGEST_TICK))
        self.state.wall = wall
        oldest = self.state.clock - LEASE_TTL * 1000
        if self.state.reservations:
            self.state.reservations = [each for each in self.state.reservations if each.seen >= oldest]
        if self.state.leases:
            self.state.leases = {number: each for number, each in self.state.leases.items() if each.seen >= oldest}

    def get(self, key: bytes) -> bytes | None:
        key = self.prefix + key
        return self.keys[key] if key in self.keys else self._stored.get(key)

    def put(self, key: bytes, value: bytes) -> None:
        self.keys[self.prefix + key] = value

    def delete(self, key: bytes) -> None:
        self.keys[self.prefix + key] = None

    def scan(self, start: bytes, end: bytes, limit: int = LARGEST, *, backwards: bool = False) -> list[Pair]:
        if start >= end:
            return []
        found = self._stored.scan(self.prefix + start, self.prefix + end, limit, backwards=backwards)
        return [(key[len(self.prefix) :], value) for key, value in found]

    def below(self, start: bytes, limit: int = LARGEST, *, backwards: bool = False) -> list[Pair]:
        """Return the stored pairs whose keys begin with `start`."""
        return self.scan(start, keys.behind(start), limit, backwards=backwards)

    # ---- Inodes

    def find(self, node: int) -> Inode | None:
        """Return an inode, or None if it does not exist. Raises LeaseConflictError if it is leased."""
        inode = self._inodes.get(node)
        if inode is None and (inode := self.peek(node)) is not None:
            if inode.lease != self.lease:
                self._under_another(inode)
            self._inodes[node] = inode
        return inode

    def peek(self, node: int) -> Inode | None:
        """Return a copy of an inode, or None, regardless of any lease on it."""
        found = self.get(keys.key(keys.INODE, node))
        return None if found is None else decode_inode(found)

    def _under_another(self, inode: Inode) -> None:
        if self._passes is ANYBODY:
            return
        if (lease := self.state.leases.get(inode.lease) or self.unreturned.get(inode.lease)) is None:
            inode.lease = 0
            # Store the cleared lease ID, so that a late journal of the expired lease can no longer change the inode.
            self.put(keys.key(keys.INODE, inode.node), encode(inode))
        elif lease.session != self._passes:
            raise Occupied(inode.lease, lease, inode.node)

    def leases_in(self, tree: int) -> dict[int, Lease]:
        """Return the live leases in a quota directory, or with 0 those in the whole file system."""
        return {number: each for number, each in self.state.leases.items() if tree in (0, each.tree)}

    def without_leases(self, tree: int) -> None:
        """Raise LeaseConflictError if there is a live lease in the quota directory, or with 0 anywhere."""
        for number, lease in self.leases_in(tree).items():
            raise Occupied(number, lease)

    def new_node(self, chosen: int) -> int:
        """Allocate an inode number. `chosen` is `CreateInode.ino`, which is used only under a lease."""
        self.state.nodes += 1
        if self.state.nodes >> NODE_BITS:
            refuse(errno.ENOSPC)
        return self.number << NODE_BITS | self.state.nodes

    def inode(self, node: int) -> Inode:
        """Return an inode, as the same object on every call. Fails with ESTALE if it does not exist."""
        return self.find(node) or refuse(errno.ESTALE)

    def changed(self, inode: Inode, time: int | None = None) -> None:
        """Mark an inode to be stored at the end of the request, and set its ctime to `time` if that is given."""
        if inode.node not in self.inodes:
            inode.change += 1
            self.inodes[inode.node] = self._inodes[inode.node] = inode
        if time is not None:
            inode.ctime = time

    def forget(self, inode: Inode) -> None:
        self._count_deleted(inode, None)
        self.inodes.pop(inode.node, None)
        self._inodes.pop(inode.node, None)
        self.delete(keys.key(keys.INODE, inode.node))

    # ---- Quotas

    def tree(self, node: int) -> Tree | None:
        """Return a copy of a quota directory's record, or None if it does not exist or was deleted."""
        found = self.get(keys.key(keys.TREE, node)) if node else None
        return None if found is None else decode_tree(found)

    def store_tree(self, tree: Tree) -> None:
        self.put(keys.key(keys.TREE, tree.node), encode(tree))

    def doomed(self, inode: Inode) -> bool:
        """Return whether the inode belongs to a quota directory that has been deleted."""
        return bool(inode.tree) and self.get(keys.key(keys.TREE, inode.tree)) is None

    def reservations_in(self, tree: int) -> list[Reservation]:
        """Return the reservations that count against a quota directory, or with 0 against the file system."""
        return [each for each in self.state.reservations if tree in (0, each.tree)]

    def reservation(self, session: int, tree: int) -> Reservation | None:
        """Return the reservation of a session in exactly this quota directory."""
        for each in self.state.reservations:
            if each.session == session and each.tree == tree:
                return each
        return None

    def unpromised_bytes(self, node: int) -> int:
        """Return a quota directory's free bytes minus lease shares and reservations, or MAX_INT64 without a quota."""
        free, tree = LARGEST, self.tree(node)
        if node and (tree is None or tree.has_too_much_deleted):
            return 0
        for usage, within in [(self.state.usage, 0), *([(tree.usage, node)] if tree else [])]:
            if usage.most_bytes:
                promised = sum([each.bytes - each.used_bytes for each in self.leases_in(within).values()])
                promised += sum([each.bytes for each in self.reservations_in(within)])
                free = min(free, usage.most_bytes - usage.bytes - promised)
        return free

    def count(self, inode: Inode, size: int, files: int = 0, *, checked: bool = True) -> None:
        """Add bytes and files, which may be negative, to the quotas that apply to an inode.

        Raises:
            OSError: ENOSPC if `checked` and a quota is exceeded; ESTALE for growth in a deleted quota directory.
            LeaseConflictError: The change needs space that is promised to a lease or a reservation.
        """
        if size > 0 and self.spender and (reserved := self.reservation(self.spender, inode.tree)) is not None:
            checked = checked and size > reserved.bytes
            reserved.bytes = max(0, reserved.bytes - size)
        if inode.tree:
            tree = self.tree(inode.tree)
            if tree is None:
                if size > 0 or files > 0:
                    refuse(errno.ESTALE)
                return
            if checked and (size > 0 or files > 0) and tree.has_too_much_deleted:
                refuse(errno.ENOSPC)
            self._charge(tree.usage, tree.node, size, files, checked)
            self.store_tree(tree)
        self._charge(self.state.usage, 0, size, files, checked)

    def _charge(self, usage: Usage, tree: int, size: int, files: int, checked: bool) -> None:
        usage.bytes += size
        usage.files += files
        free_bytes = usage.most_bytes - usage.bytes if size > 0 and usage.most_bytes else LARGEST
        free_files = usage.most_files - usage.files if files > 0 and usage.most_files else LARGEST
        if not checked or free_bytes == free_files == LARGEST:
            return
        shares = self.leases_in(tree).values()
        free_bytes -= sum(each.bytes - each.used_bytes for each in shares)
        free_files -= sum(each.files - each.used_files for each in shares)
        if free_bytes < 0 or free_files < 0:
            self.without_leases(tree)
            refuse(errno.ENOSPC)
        if free_bytes < sum([each.bytes for each in self.reservations_in(tree)]):
            raise Occupied(0, Lease(0, tree), tree)

    def _count_deleted(self, inode: Inode, size: int | None) -> None:
        """Count an inode with `size` bytes among the deleted ones of its quota directory, or with None not at all."""
        before, inode.deleted_bytes = inode.deleted_bytes, size
        if size != before and (tree := self.tree(inode.tree)) is not None:
            tree.deleted.bytes += (size or 0) - (before or 0)
            tree.deleted.files += (size is not None) - (before is not None)
            self.store_tree(tree)

    def has_too_much_deleted(self, ino: int) -> bool:
        """Return whether this quota directory cannot grow until its deleted files have been collected."""
        tree = self.tree(ino)
        return tree is not None and tree.has_too_much_deleted

    def store_inodes(self) -> None:
        for node, inode in self.inodes.items():
            self._count_deleted(inode, None if inode.links or inode.open_unlinked else inode.charged_bytes)
            self.put(keys.key(keys.INODE, node), encode(inode))

    def changes(self) -> dict[bytes, bytes | None]:
        """Return all keys that the request has changed, with their prefix, including the partition's state."""
        self.store_inodes()
        self.put(keys.STATE, encode(self.state))
        return self.keys
