"""A scenario in which a partitioned mount must stop answering from its read lease before another mount may write."""

import asyncio

from curve_storage.fs.protocol.model import ROOT_INO
from curve_storage.fs.protocol.requests.leases import LEASE_TTL
from tests.simulation.fs.workload import Program, Workload
from tests.simulation.fs.world import FileNode

_NEW_MODE = 0o711
_MAX_ATTEMPTS = 120


class StaleReadLeaseWorkload(Workload):
    """Before the random faults begin, one mount changes a directory that another, partitioned mount has cached."""

    async def work(self, node: FileNode) -> None:
        if node is self.world.nodes[0] and 0 not in self.prepared:
            await self._script(node, self.world.nodes[1])
        await super().work(node)

    async def _script(self, reader: FileNode, writer: FileNode) -> None:
        world = self.world
        program = Program(self, reader, 0)
        while len(self.prepared) < len(self.homes) - 1:
            await asyncio.sleep(0.05)
        directory = await writer.kernel.mkdir(ROOT_INO, b"cached", program._tag("directory"))
        for name in (b"a", b"b", b"c"):
            await writer.kernel.mkdir(directory.node, name, program._tag("directory"))
        await writer.kernel.sync_directory(directory.node)
        for _ in range(_MAX_ATTEMPTS):
            await asyncio.sleep(0.25)
            await reader.kernel.listing(directory.node)
            hits = reader.read_cache.hits
            await reader.kernel.stat(directory.node)
            if reader.read_cache.hits > hits:
                break
        else:
            world.fail("a mount that keeps reading a directory does not get a read lease")
        links = {(reader.process.name, machine.process.name) for machine in world.metaservers}
        links |= {(target, source) for source, target in links}
        world.network.set_cut(world.network.cut | links)
        began = world.scheduler.time
        # This call waits until the partitioned mount's lease has expired.
        await writer.kernel.chmod(directory, _NEW_MODE)
        if world.scheduler.time - began > LEASE_TTL + 2:
            world.fail("a mount that is cut off has delayed a writer for longer than its read lease lasts")
        world.scheduler.later(1.0, lambda: world.network.set_cut(world.network.cut - links))
        if (await reader.kernel.stat(directory.node)).mode & 0o777 != _NEW_MODE:
            world.fail("a mount that is cut off has answered from a read lease that had expired")
