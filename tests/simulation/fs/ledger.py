"""Observe the metaservers' internal state, at each command and in their databases at the end of a run."""

from collections import Counter
from collections.abc import Callable
from typing import Any

import msgspec

from curve_storage.fs.metadata import consistency, keys, sessions
from curve_storage.fs.metadata.ops import slices
from curve_storage.fs.metadata.partition import Partition, decode_inode
from curve_storage.fs.protocol.model import INLINE_LIMIT, MAX_INT64, ROOT_INO, DirEntry, Inode, Slice
from curve_storage.fs.protocol.requests.base import REQUEST_HEADER, RequestHeader
from curve_storage.fs.protocol.requests.codec import decode_command, decode_reply
from curve_storage.fs.protocol.requests.compaction import Compact
from curve_storage.fs.protocol.requests.gc import CollectGarbage
from curve_storage.fs.protocol.requests.leases import ReplayJournal
from curve_storage.fs.protocol.requests.slices import Write
from curve_storage.fs.protocol.requests.space import ReportStore
from curve_storage.fs.protocol.requests.trash import ExpireTrash
from tests.simulation.fs import space
from tests.simulation.fs.history import FileHistory, Silence

_NOTED = 5.0
"""The minimum length of a recorded outage, in seconds. A shorter one excuses no failure."""
_COMPARED_EVERY = 20
"""The interval, in commands, at which the complete databases of the replicas are compared."""
_STAMP = 9
"""The offset of the request header within a command's header, in bytes."""


class Ledger:
    """Tracks the file system's applied commands. `named` holds the objects referenced after the latest command."""

    def __init__(self, world: Any, history: FileHistory) -> None:
        self.world = world
        self.history = history
        self.filesystem = 0
        self.named: set[str] = set()
        self.after_command: Callable[[Partition], None] = lambda _: None
        """Called with the partition after each command that is applied for the first time."""
        self._results: dict[int, Any] = {}
        self._heard: dict[int, tuple[int, float]] = {}
        """For each mount, the partition's clock (in milliseconds) and the simulated time at its last command."""
        self._records: list[tuple[bytes, bytes]] = []
        world.store.on_delete = self._deleted

    def applied(self, machine: Any, index: int, header: bytes, payload: memoryview, result: Any) -> None:
        """Check a command that a replica has just applied.

        All replicas must return the same result, and every object that a slice references must exist. A
        compaction must preserve the content, and the space counters must be exact.
        """
        if not header:
            return
        result = result if isinstance(result, bytes) else type(result)
        compared = result, 0 if index % _COMPARED_EVERY else hash(tuple(everything(machine)))
        if index in self._results:
            if self._results[index] != compared:
                self.world.fail(f"replicas differ after command {index}")
            return
        self._results[index] = compared
        head = RequestHeader._make(REQUEST_HEADER.unpack_from(header, _STAMP))
        self.filesystem = head.filesystem
        partition = self.partition(machine)
        command = None
        if head.session and isinstance(result, bytes):
            if not sessions.load(partition, head.session).is_maintenance:
                self._hear(head.session, partition.state.clock)
            if isinstance(command := decode_command(payload), ReplayJournal):
                self.world.counts["changes behind"] += len(command.changes)
                written = [one for each in command.changes if isinstance(each, Write) for one in each.slices]
                self.world.counts["cargo kept"] += sum(one.inline_bytes > INLINE_LIMIT for one in written)
                self.world.counts["journals refused"] += bool(decode_reply(command, result).errno)
            elif isinstance(command, Compact):
                self.world.counts["compactions refused" if decode_reply(command, result).errno else "compactions"] += 1
            elif isinstance(command, CollectGarbage):
                self.world.counts["early collections"] += command.early
            elif isinstance(command, ExpireTrash):
                self.world.counts["trash purged"] += decode_reply(command, result).purged
            elif isinstance(command, ReportStore):
                self.world.counts["store reports"] += 1
        self.after_command(partition)
        if (records := partition.scan_prefix(keys.SLICE)) != self._records:
            before = self._records
            self._records = records
            earlier = self.named
            self.named = {name for key, value in records for name in _objects(key, slices.decode_slice(value))}
            for name in sorted(self.named - earlier) if isinstance(command, ReplayJournal | Write | Compact) else ():
                if space.is_abandoned(partition, name):
                    self.world.fail(f"command {index} commits {name}, which could have been deleted as an orphan")
            if missing := self.named - self.world.store.objects.keys():
                self.world.fail(f"after command {index} a record names {min(missing)}, which the store does not have")
            elif isinstance(command, Compact) and (
                error := space.compaction_error(command, before, records, self.world.content_of)
            ):
                self.world.fail(f"the compaction in command {index} {error}")
        elif not isinstance(command, CollectGarbage):
            return
        if error := space.counter_error(partition):
            self.world.fail(f"after command {index} {error}")

    def partition(self, machine: Any) -> Partition:
        return Partition(machine.kv_store, self.filesystem, 0)

    def _hear(self, mount: int, clock: int) -> None:
        history = self.history
        now = self.history.now()
        before, time = self._heard.get(mount, (clock, 0.0))
        seconds = (clock - before) / 1000
        if seconds >= _NOTED:
            start = history.last_heard[mount]
            earlier = sum(each.preceded_by + each.seconds for each in history.silences if each.end == start)
            history.silences.append(Silence(mount, start, now, seconds, time, earlier))
            self.world.note("-", f"mount {mount} is heard at moment {now}, after {seconds:.1f} s")
        self._heard[mount] = (clock, self.world.scheduler.time)
        history.last_heard[mount] = now

    def _deleted(self, name: str) -> None:
        if name in self.named:
            self.world.fail(f"the object {name} is deleted while a record names it")


def _objects(key: bytes, record: Slice) -> list[str]:
    return [] if record.objects is None else record.objects.names(keys.unpack(key, 1)[0], record.length)


def everything(machine: Any) -> list[tuple[bytes, bytes]]:
    return machine.kv_store.scan(b"", b"\xff", MAX_INT64)


def inconsistency(partition: Partition) -> str | None:
    """Recount a partition's contents, and return a description of any mismatch with its own records."""
    inodes = {inode.ino: inode for inode in (decode_inode(value) for _, value in partition.scan_prefix(keys.INODE))}
    entries: dict[int, list[int]] = {}
    listed = set()
    for key, value in partition.scan_prefix(keys.ENTRY):
        parent = keys.unpack(key, 1)[0]
        entry = msgspec.msgpack.decode(value, type=DirEntry)
        entries.setdefault(parent, []).append(entry.ino)
        listed.add((keys.key(keys.POSITION, parent, entry.position), entry.ino.to_bytes(8) + key[9:]))
    if listed != set(partition.scan_prefix(keys.POSITION)):
        return "listings and names differ"
    reached = [ROOT_INO]
    names = Counter([ROOT_INO])
    for node in reached:
        if node not in inodes:
            return f"node {node} has a name, but no inode"
        names.update(entries.get(node, ()))
        reached += [child for child in dict.fromkeys(entries.pop(node, ())) if child not in reached]
    if entries:
        return f"no path leads to the names in {sorted(entries)}"
    stored: Counter[int] = Counter()
    for key, value in partition.scan_prefix(keys.SLICE):
        record = slices.decode_slice(value)
        stored[keys.unpack(key, 1)[0]] += 0 if record.is_hole else record.length
    if stored.keys() - inodes.keys():
        return f"records of {sorted(stored.keys() - inodes.keys())}, which have no inodes"
    nameless = {keys.unpack(key, 2)[1] for key, _ in partition.scan_prefix(keys.UNLINKED)}
    for node, inode in inodes.items():
        # An inode in the trash may have left the queue, which it joins again when it is purged.
        queued = not names[node] and (node in nameless or not inode.trash_links)
        counted = (_links(partition, inode, inodes, names[node]), stored[node], queued)
        if (inode.links, inode.stored_bytes, node in nameless) != counted:
            return f"{inode} has (links, stored, to be removed) {counted}"
    charged = [inode for node, inode in inodes.items() if node in reached or inode.open_unlinked]
    usage = partition.state.usage
    used = sum(inode.charged_bytes for inode in charged)
    files = sum(inode.charged_files for inode in charged)
    if (usage.files, usage.bytes) != (files, used):
        return f"{usage}, but there are {files} files with {used} bytes"
    return space.counter_error(partition) or next(map(str, consistency.find_problems(partition)), None)


def _links(partition: Partition, inode: Inode, inodes: dict[int, Inode], names: int) -> int:
    if not inode.is_directory or not names:
        return names
    children = [
        inodes[int.from_bytes(value[:8])] for _, value in partition.scan_prefix(keys.key(keys.POSITION, inode.ino))
    ]
    return 1 + names + sum(child.is_directory for child in children)
