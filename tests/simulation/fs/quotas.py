"""A workload that keeps a small quota directory full, and the checks of its accounting.

Each mount works in a subdirectory of its own, so that it holds leases while the mounts compete for the quota.
"""

import asyncio
import errno
import os
import random
from collections import Counter
from collections.abc import Awaitable
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any

from curve_storage.fs.metadata import keys
from curve_storage.fs.metadata.ops.slices import decode_slice
from curve_storage.fs.metadata.partition import Partition, decode_inode, decode_quota_dir
from curve_storage.fs.protocol.model import ROOT_INO, XATTR_OVERHEAD, Inode
from tests.simulation.fs.kernel import Handle
from tests.simulation.fs.workload import KEEP, Workload
from tests.simulation.fs.world import FileNode, FilesWorld

TREE = "claim"
MAX_BYTES = 150_000
MAX_FILES = 24
_SIZES = (100, 5000, 20000, 40000)


@dataclass
class WrittenFile:
    """What a closed file must contain.

    Attributes:
        synced: Offset and data of the writes that a successful fsync has covered.
        refused: Offset and data of the writes that failed with ENOSPC.
    """

    node: int
    synced: list[tuple[int, bytes]] = field(default_factory=list)
    refused: list[tuple[int, bytes]] = field(default_factory=list)


class QuotaWorkload(Workload):
    """Fills a quota directory from all mounts, and recounts its usage after every command."""

    def __init__(self, world: FilesWorld, nodes: int, *, patient: bool, busy: bool) -> None:
        super().__init__(world, nodes, patient=patient, busy=busy)
        self.written: dict[int, WrittenFile] = {}
        """The files to verify at the end, by inode number.

        A file's entry is deleted before a program unlinks the file.
        """
        self.charged: set[int] = set()
        """The inodes that count towards the quota after the newest command."""
        world.ledger.after_command = self._recount

    @property
    def undisturbed(self) -> bool:
        """Whether no mount has had an outage long enough to lose its share of the quota to other mounts."""
        return not any(self.world.history.silent(mount) for mount in self.world.history.last_heard)

    async def work(self, node: FileNode) -> None:
        program = _Program(self, node)
        await program.prepare()
        self.prepared.add(self.world.nodes.index(node))
        while not self.ready:
            await asyncio.sleep(0.05)
        await asyncio.gather(program.run(), program.run())
        self.idle.add(node.mount)
        while not self.world.counts["verify"]:
            await asyncio.sleep(0.1)
        for file in list(self.written.values()):
            await program.verify(file)
        self.verified.add(node.mount)

    def check(self) -> None:
        """Do nothing, because this workload makes all its checks while it runs."""

    def _recount(self, partition: Partition) -> None:
        """Recompute the quota directory's usage from the stored keys, and compare it with the recorded usage and the
        limits.
        """
        names = Counter(int.from_bytes(value[:8]) for _, value in partition.scan_prefix(keys.POSITION))
        xattrs: Counter[int] = Counter()
        for key, value in partition.scan_prefix(keys.XATTR):
            xattrs[keys.unpack(key, 1)[0]] += len(key[9:]) + len(value) + XATTR_OVERHEAD
        inodes = [decode_inode(value) for _, value in partition.scan_prefix(keys.INODE)]
        for _, value in partition.scan_prefix(keys.QUOTA_DIR):
            tree = decode_quota_dir(value)
            sizes = {
                inode.ino: _data_charge(partition, inode) + xattrs[inode.ino]
                for inode in inodes
                if inode.quota_dir == tree.ino and (names[inode.ino] or inode.open_unlinked)
            }
            self.charged = set(sizes)
            found = sum(sizes.values()), sum(max(1, names[node]) for node in sizes)
            if (tree.usage.bytes, tree.usage.files) != found:
                self.world.fail(f"the tree counts {tree.usage}, but has (bytes, files) {found}")
            # An open file that was removed is charged again even beyond the quota, so only named files are bounded.
            named = sum(size for node, size in sizes.items() if names[node]), sum(names[node] for node in sizes)
            if (named[0] > MAX_BYTES or named[1] > MAX_FILES) and self.undisturbed:
                self.world.fail(f"the tree exceeds its quota with (bytes, files) {named}")


def _data_charge(partition: Partition, inode: Inode) -> int:
    """Recompute the charge of a file, which in this workload can be preallocated only from its start."""
    if not inode.preallocated:
        return min(inode.stored_bytes, inode.size)
    ((_, end),) = inode.preallocated
    stored = [decode_slice(value) for _, value in partition.scan_prefix(keys.key(keys.SLICE, inode.ino))]
    beyond = sum(max(0, each.end - max(end, each.offset)) for each in stored if not each.is_hole)
    return min(end + beyond, max(end, inode.size))


class _Program:
    def __init__(self, load: QuotaWorkload, node: FileNode) -> None:
        self._load = load
        self._world = load.world
        self._rng = random.Random(load.rng.getrandbits(64))
        self._kernel = node.kernel
        self._mount = node.mount
        self._home_name = b"home%d" % load.world.nodes.index(node)
        self._home = 0
        self._names: list[tuple[bytes, int]] = []
        """The names in this mount's directory that no program is using, with their inode numbers."""
        self._linked: set[int] = set()
        """Inodes with several names. The other program may be removing the last one."""
        self._unlinked_at: dict[int, float] = {}

    async def prepare(self) -> None:
        """Create this node's directory, or find the existing one and the files that an earlier mount left in it."""
        kernel = self._kernel
        while not self._home:
            await asyncio.sleep(0.2)
            with suppress(OSError):
                top = (await kernel.lookup(ROOT_INO, TREE.encode())).node
                if self._home_name not in await kernel.listing(top):
                    await kernel.mkdir(top, self._home_name, 0)
                await kernel.sync_directory(top)
                self._home = (await kernel.lookup(top, self._home_name)).node
        self._names = [(name, seen.node) for name, seen in (await kernel.listing(self._home)).items()]

    async def run(self) -> None:
        steps = (self._create, self._create, self._create, self._temporary)
        on_names = (self._remove, self._remove, self._remove_open, self._link, self._set_xattr)
        while not self._world.calm:
            await asyncio.sleep(self._rng.expovariate(1 / self._load.pace))
            self._world.counts["pieces of work"] += 1
            if self._names and self._rng.random() < 0.6:
                await self._rng.choice(on_names)(*self._names.pop(self._rng.randrange(len(self._names))))
            else:
                await self._rng.choice(steps)()

    async def verify(self, file: WrittenFile) -> None:
        try:
            handle = await self._kernel.open(file.node, os.O_RDONLY)
        except OSError:
            if file.synced:
                raise
            # The file was never synced, so it may have been lost with a journal.
            return
        for offset, data in file.synced:
            if await self._kernel.read_through(handle, offset, len(data)) != data:
                self._world.fail(f"the synced write at {offset} of inode {file.node} is lost")
        for offset, data in file.refused:
            if any(await self._kernel.read_through(handle, offset, len(data))):
                self._world.fail(f"the refused write at {offset} of inode {file.node} has appeared")
        await self._close(handle)

    async def _try(self, what: str, work: Awaitable[Any], node: int = 0) -> tuple[int, Any]:
        """Run a call and return its errno and result. Only ENOSPC is expected, unless a journal may have been lost."""
        error = 0
        result = None
        try:
            result = await work
        except OSError as failure:
            error = failure.errno or errno.EIO
        self._world.note("call", f"{what} in mount {self._mount}: {errno.errorcode.get(error, 'ok')}")
        self._world.counts["refused for space"] += error == errno.ENOSPC
        if error not in (0, errno.ENOSPC) and self._load.undisturbed and not self._may_be_swept(node):
            self._world.fail(f"{what} fails with {errno.errorcode[error]}")
        return error, result

    def _may_be_swept(self, node: int) -> bool:
        """Return whether the inode was unlinked so long ago that garbage collection may have removed it.

        A data process that keeps crashing cannot report its open files, and KEEP is short in the simulation.
        """
        now = self._world.scheduler.time
        return now - self._unlinked_at.get(node, now) > KEEP / 2

    def _new_name(self) -> bytes:
        return b"%d" % next(self._load.numbers)

    async def _close(self, handle: Handle) -> None:
        await self._try(f"close {handle.node}", self._kernel.flush(handle), handle.node)
        await self._try(f"release {handle.node}", self._kernel.release(handle), handle.node)

    async def _fill(self, handle: Handle) -> WrittenFile:
        file = WrittenFile(handle.node)
        offset = 0
        accepted = []
        promised = self._rng.choice(_SIZES) if self._rng.random() < 0.2 else 0
        if promised:
            work = self._kernel.preallocate(handle, promised)
            error, _ = await self._try(f"preallocate {promised} of {handle.node}", work, handle.node)
            promised = 0 if error else promised
            self._world.counts["preallocations"] += not error
        for _ in range(self._rng.randint(0, 3)):
            data = bytes([self._rng.randint(1, 255)]) * self._rng.choice(_SIZES)
            work = self._kernel.write_through(handle, offset, data)
            error, _ = await self._try(f"write {len(data)} at {offset} of {handle.node}", work, handle.node)
            if not error:
                accepted.append((offset, data))
            elif error == errno.ENOSPC:
                if offset + len(data) <= promised and self._load.undisturbed and not self._world.store.headroom:
                    self._world.fail(f"a write into the preallocated space of inode {handle.node} is refused")
                file.refused.append((offset, data))
            offset += len(data)
            await asyncio.sleep(self._rng.choice((0.0, 0.0, 0.3)))
        if self._rng.random() < 0.4:
            return file
        error, _ = await self._try(f"fsync {handle.node}", self._kernel.sync(handle), handle.node)
        if not error:
            file.synced = accepted
            self._world.counts["synced writes"] += len(accepted)
        return file

    async def _create(self) -> None:
        name = self._new_name()
        error, made = await self._try(f"create {name!r}", self._kernel.create(self._home, name, 0, os.O_RDWR))
        if not error:
            handle = made[1]
            self._load.written[handle.node] = await self._fill(handle)
            await self._close(handle)
            self._names.append((name, handle.node))

    async def _temporary(self) -> None:
        now = self._world.scheduler.time
        error, handle = await self._try("O_TMPFILE", self._kernel.create_temporary(self._home))
        if not error:
            self._unlinked_at[handle.node] = now
            self._expect_charged(handle.node)
            await self._fill(handle)
            await self._close(handle)

    def _expect_charged(self, node: int) -> None:
        self._world.counts["open unlinked files"] += 1
        if node not in self._load.charged and self._load.undisturbed and not self._may_be_swept(node):
            self._world.fail(f"inode {node} is open, but does not count towards the quota")

    async def _remove(self, name: bytes, node: int) -> None:
        self._load.written.pop(node, None)
        self._unlinked_at.setdefault(node, self._world.scheduler.time)
        await self._try(f"remove {name!r}", self._kernel.remove(self._home, name, False))

    async def _remove_open(self, name: bytes, node: int) -> None:
        error, handle = await self._try(f"open {node}", self._kernel.open(node, os.O_RDONLY))
        if not error:
            # The fsync ensures that the metaservers know the inode.
            await self._try(f"fsync {node}", self._kernel.sync(handle))
            await self._remove(name, node)
            await self._try("fsync of the directory", self._kernel.sync_directory(self._home))
            if node not in self._linked:
                self._expect_charged(node)
            await self._close(handle)

    async def _link(self, name: bytes, node: int) -> None:
        new_name = self._new_name()
        self._linked.add(node)
        if not (await self._try(f"link {node}", self._kernel.link(node, self._home, new_name)))[0]:
            self._names.append((new_name, node))
        self._names.append((name, node))

    async def _set_xattr(self, name: bytes, node: int) -> None:
        attribute = self._rng.choice((b"user.a", b"user.b"))
        value = bytes(self._rng.choice((0, 500, 6000)))
        await self._try(f"setxattr {len(value)} on {node}", self._kernel.set_xattr(node, attribute, value))
        self._names.append((name, node))
