"""Check the consistency of a partition's metadata, for `curve fs fsck` and before an import.

The check is read-only and needs about 20 bytes of memory per inode.
"""

from __future__ import annotations

import struct
from array import array
from bisect import bisect_left
from collections import defaultdict
from collections.abc import Callable, Iterator
from typing import Final

import msgspec

from curve_storage.fs.metadata import keys
from curve_storage.fs.metadata.ops import attributes, directories, slices
from curve_storage.fs.metadata.partition import Partition, decode_inode, decode_tree
from curve_storage.fs.protocol.dump_format import Pair
from curve_storage.fs.protocol.model import CHUNK, NODE_BITS, ROOT, Inode, Record, Usage

_PAGE: Final = 1000
_DEEPEST_SHOWN: Final = 100

Problem = tuple[int, str]
"""The number of the affected inode, and a description of the inconsistency."""


def pairs(partition: Partition, kind: bytes) -> Iterator[Pair]:
    """Yield all keys that start with `kind`, with their values."""
    start = kind
    while page := partition.scan(start, keys.behind(kind), _PAGE):
        yield from page
        start = page[-1][0] + b"\0"


def records(partition: Partition, kind: bytes = keys.RECORD) -> Iterator[tuple[int, int, Record]]:
    """Yield the inode number, sequence number and slice for every readable slice that has objects.

    Pass `keys.GARBAGE` as `kind` to get the removed slices instead of the live ones.
    """
    for key, value in pairs(partition, kind):
        try:
            numbers, record = keys.numbers(key, 3), slices.decode_record(value)
        except (struct.error, msgspec.DecodeError):
            continue
        if record.objects is not None:
            yield numbers[0 if kind == keys.RECORD else 1], numbers[2], record


def paths(partition: Partition, nodes: set[int]) -> dict[int, bytes]:
    """Return one path for each of these inodes that is reachable from the root. Scans all entries twice."""
    places: dict[int, tuple[int, bytes]] = {}

    def find(wanted: set[int]) -> None:
        for key, value in pairs(partition, keys.POSITION) if wanted else ():
            if (node := int.from_bytes(value[:8])) in wanted:
                places[node] = int.from_bytes(key[1:9]), value[8:]

    find(nodes)
    above: set[int] = set()
    for node, _ in places.values():
        while node not in above and (inode := _readable(partition, node)) is not None:
            above.add(node)
            node = inode.parent
    find(above)
    found = {}
    for node in nodes:
        at, parts = node, list[bytes]()
        while at != ROOT and at in places and len(parts) < _DEEPEST_SHOWN:
            at, name = places[at]
            parts.append(name)
        if at == ROOT:
            found[node] = b"/" + b"/".join(reversed(parts))
    return found


def problems(partition: Partition) -> Iterator[Problem]:
    """Yield every inconsistency in the partition. Errors of the underlying store are propagated."""
    return _Check(partition).run()


def _readable(partition: Partition, node: int) -> Inode | None:
    """Return an inode, or None if it is missing or corrupt. Unlike `Partition.find`, this does not cache it."""
    try:
        return decode_inode(partition.get(keys.key(keys.INODE, node)) or b"")
    except (struct.error, msgspec.DecodeError):
        return None


class _Check:
    """One pass over a partition that recomputes all counters and compares them with the stored ones."""

    def __init__(self, partition: Partition) -> None:
        self._partition = partition
        self._nodes = array("Q", (int.from_bytes(key[1:9]) for key, _ in pairs(partition, keys.INODE)))
        self._names, self._entries, self._directories = (array("I", [0]) * len(self._nodes) for _ in range(3))
        """For each inode, in sorted order: the names that refer to it, its entries and its subdirectories."""
        self._nameless: set[int] = set()
        self._rooted = {ROOT}
        self._used: defaultdict[int, Usage] = defaultdict(Usage)
        """The recomputed usage of each quota directory."""

    def run(self) -> Iterator[Problem]:
        steps: tuple[tuple[bytes, Callable[[bytes, bytes], Iterator[Problem]]], ...] = (
            (keys.ENTRY, self._entry), (keys.POSITION, self._position), (keys.NAMELESS, self._without_name),
            (keys.RECORD, self._owned), (keys.XATTR, self._owned), (keys.DOOMED, self._owned),
            (keys.INODE, self._inode), (keys.TREE, self._tree),
        )  # fmt: skip
        if self._place(ROOT) is None and not self._partition.number:
            yield ROOT, "the root directory is missing"
        for kind, step in steps:
            for key, value in pairs(self._partition, kind):
                try:
                    yield from step(key, value)
                except (struct.error, msgspec.DecodeError) as error:
                    yield (
                        int.from_bytes(key[1:9]),
                        f"the key {key.hex()}, or a key that it refers to, is unreadable: {error}",
                    )
        found = Usage(sum(one.bytes for one in self._used.values()), sum(one.files for one in self._used.values()))
        yield from _usage(ROOT, "the file system", self._partition.state.usage, found)

    def _place(self, node: int) -> int | None:
        at = bisect_left(self._nodes, node)
        return at if at < len(self._nodes) and self._nodes[at] == node else None

    def _entry(self, key: bytes, value: bytes) -> Iterator[Problem]:
        (node,), name, entry = keys.numbers(key, 1), key[9:], directories.decode_entry(value)
        if self._partition.get(keys.key(keys.POSITION, node, entry.position)) != entry.node.to_bytes(8) + name:
            yield node, f"the directory entry {name!r} is missing from the listing index"
        parent, child = _readable(self._partition, node), _readable(self._partition, entry.node)
        if (above := self._place(node)) is not None:
            self._entries[above] += 1
            self._directories[above] += child is not None and child.is_directory
        if (below := self._place(entry.node)) is not None:
            self._names[below] += 1
        if parent is None or not parent.is_directory or not parent.links:
            yield node, f"the inode has the entry {name!r} but is not an existing directory"
        elif child is None:
            yield node, f"the directory entry {name!r} refers to inode {entry.node}, which is missing"
        elif child.is_directory and child.parent != node:
            yield (
                child.node,
                f"the directory is an entry of inode {node}, but records inode {child.parent} as its parent",
            )
        elif child.tree != parent.tree and (node, child.tree) != (ROOT, child.node):
            yield child.node, f"the inode is charged to quota directory {child.tree} but is located in {parent.tree}"
        elif self._partition.doomed(child) and node == ROOT:
            yield child.node, "the record of the quota directory is missing"
        elif entry.position <= parent.position:
            yield node, f"the listing position of the entry {name!r} will be assigned again"

    def _position(self, key: bytes, value: bytes) -> Iterator[Problem]:
        node, position = keys.numbers(key, 2)
        found = self._partition.get(keys.key(keys.ENTRY, node) + value[8:])
        if found is None or directories.decode_entry(found).position != position:
            yield node, f"the listing index contains {value[8:]!r}, which is not an entry of the directory"

    def _without_name(self, key: bytes, _: bytes) -> Iterator[Problem]:
        node = keys.numbers(key, 2)[1]
        self._nameless.add(node)
        if (inode := _readable(self._partition, node)) is None or inode.links:
            yield node, "the inode is queued for removal, but is missing or still has links"

    def _owned(self, key: bytes, _: bytes) -> Iterator[Problem]:
        if self._place(node := keys.numbers(key, 1)[0]) is None:
            yield node, f"the inode is missing, but its key {key.hex()} still exists"

    def _inode(self, key: bytes, value: bytes) -> Iterator[Problem]:
        inode, partition = decode_inode(value), self._partition
        node, at = inode.node, self._place(inode.node)
        if at is None or key != keys.key(keys.INODE, node) or node % (1 << NODE_BITS) > partition.state.nodes:
            yield keys.numbers(key, 1)[0], f"the inode number {node} belongs to another inode or will be assigned again"
            return
        if not inode.links and node not in self._nameless:
            yield node, "the inode has no links but is not queued for removal"
        # The counters of an inode are not maintained while its deleted quota directory is being removed.
        if partition.doomed(inode):
            if inode.links and not self._names[at] and partition.get(keys.key(keys.DOOMED, node)) is None:
                yield node, "the inode's quota directory was deleted, but the inode is not queued for removal"
            return
        if inode.links or inode.open_unlinked:
            self._used[inode.tree].bytes += inode.charged_bytes
            self._used[inode.tree].files += inode.charged_files
        links = self._names[at] + (node == ROOT)
        if inode.is_directory and links:
            links += 1 + self._directories[at]
            if not self._is_rooted(inode):
                yield node, "the directory's chain of parents does not lead to the root"
        counts = [("links", inode.links, links), ("entries", inode.entries, self._entries[at])]
        name_bytes = xattr_bytes = 0
        for name, content in pairs(partition, keys.key(keys.XATTR, node)):
            name_bytes += len(name) - 8
            xattr_bytes += attributes.xattr_size(name[9:], content)
        counts.append(("bytes in extended attribute names", inode.xattr_names, name_bytes))
        counts.append(("bytes in extended attributes", inode.xattr_bytes, xattr_bytes))
        stored = 0
        for place, encoded in pairs(partition, keys.key(keys.RECORD, node)):
            (_, chunk, order), record = keys.numbers(place, 3), slices.decode_record(encoded)
            stored += 0 if record.is_hole else record.length
            if order > inode.records or record.offset // CHUNK != chunk or not (record.is_hole or slices.fits(record)):
                yield node, f"slice {order} of chunk {chunk} is invalid"
        for what, said, found in (*counts, ("bytes in slices", inode.stored, stored)):
            if said != found:
                yield node, f"the inode records {said} {what}, but has {found}"

    def _is_rooted(self, directory: Inode) -> bool:
        way: set[int] = set()
        at: Inode | None = directory
        while at is not None and at.node not in self._rooted and at.node not in way:
            way.add(at.node)
            at = _readable(self._partition, at.parent)
        if at is None or at.node in way:
            return False
        self._rooted |= way
        return True

    def _tree(self, key: bytes, value: bytes) -> Iterator[Problem]:
        tree = decode_tree(value)
        entry = self._partition.get(keys.key(keys.ENTRY, ROOT) + tree.name)
        if entry is None or directories.decode_entry(entry).node != tree.node:
            yield tree.node, f"the quota directory {tree.name!r} has no entry in the root directory"
        yield from _usage(tree.node, "the quota directory", tree.usage, self._used[tree.node])


def _usage(node: int, whose: str, said: Usage, found: Usage) -> Iterator[Problem]:
    if (said.bytes, said.files) != (found.bytes, found.files):
        yield (
            node,
            (
                f"{whose} records {said.bytes} bytes in {said.files} files, but has {found.bytes} bytes in "
                f"{found.files} files"
            ),
        )
