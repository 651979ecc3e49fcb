"""A scenario in which exclusive access to a directory passes from one mount to another, as in a rolling update."""

import asyncio
import errno
import os
from collections.abc import Iterator
from contextlib import contextmanager

from curve_storage.fs.protocol.model import ROOT_INO
from curve_storage.fs.protocol.requests.exclusive_access import XATTR
from curve_storage.fs.protocol.requests.sessions import SESSION_TTL
from curve_storage.proto import filesystems_pb2 as pb
from tests.simulation.fs.workload import Program, Workload
from tests.simulation.fs.world import FileNode

_DATA = b"not synced" * 100


class ExclusiveAccessWorkload(Workload):
    """Before the random faults begin, one mount waits for a directory to which another has exclusive access."""

    async def work(self, node: FileNode) -> None:
        if node is self.world.nodes[0] and 0 not in self.prepared:
            await self._script(node, self.world.nodes[1])
        await super().work(node)

    async def _script(self, holder: FileNode, other: FileNode) -> None:
        world = self.world
        program = Program(self, holder, 0)
        while len(self.prepared) < len(self.homes) - 1:
            await asyncio.sleep(0.05)
        volume = (await holder.kernel.mkdir(ROOT_INO, b"volume", program._tag("directory"))).node
        await holder.kernel.sync_directory(volume)
        assert await _acquire(holder, volume)
        with self._cut_off(holder):
            await asyncio.sleep(SESSION_TTL + 10)
            if await _acquire(other, volume):
                world.fail("a mount has got exclusive access although the previous holder has not been fenced")
            reports = [(each.kind, each.path, each.holder_node) for each in world.term().refusals.current()]
            if reports != [(pb.REFUSAL_KIND_EXCLUSIVE_ACCESS, "/volume", holder.process.name)]:
                world.fail(f"the MDS has these reports of refused exclusive access: {reports}")

        # The file is still open, as it is for a moment after a program with a mapping of it has exited.
        _, written = await holder.kernel.create(volume, b"data", program._tag("file"), os.O_RDWR)
        await holder.kernel.write(written, 0, _DATA)
        await holder.kernel.remove_xattr(volume, XATTR)
        with self._cut_off(holder):
            if not await _acquire(other, volume):
                world.fail("a mount is refused exclusive access although the previous holder has released it")
            found = (await other.kernel.listing(volume)).get(b"data")
            if found is None or found.size != len(_DATA):
                world.fail("a mount has got exclusive access before the previous holder's writes were stored")
        await holder.kernel.release(written)
        await other.kernel.remove(volume, b"data", directory=False)
        await other.kernel.sync_directory(volume)

    @contextmanager
    def _cut_off(self, node: FileNode) -> Iterator[None]:
        network = self.world.network
        links = {(node.process.name, machine.process.name) for machine in self.world.metaservers}
        links |= {(target, source) for source, target in links}
        network.set_cut(network.cut | links)
        yield
        network.set_cut(network.cut - links)


async def _acquire(node: FileNode, directory: int) -> bool:
    try:
        await node.kernel.set_xattr(directory, XATTR, node.process.name.encode())
    except OSError as error:
        if error.errno != errno.EBUSY:
            raise
        return False
    return True
