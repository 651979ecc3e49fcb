"""A scenario in which a partitioned mount must stop using its expired lease and report its rejected journal."""

import asyncio
from contextlib import suppress

from curve_storage.fs.protocol.model import ROOT_INO
from tests.simulation.fs.kernel import Seen
from tests.simulation.fs.workload import Program, Workload
from tests.simulation.fs.world import FileNode

_NEW_MODE = 0o711


class StaleLeaseWorkload(Workload):
    """Before the random faults begin, one mount changes a directory that another, partitioned mount has leased."""

    async def work(self, node: FileNode) -> None:
        if node is self.world.nodes[0] and 0 not in self.prepared:
            await self._script(node, self.world.nodes[1])
        await super().work(node)

    async def _script(self, holder: FileNode, other: FileNode) -> None:
        world = self.world
        program = Program(self, holder, 0)
        while len(self.prepared) < len(self.homes) - 1:
            await asyncio.sleep(0.05)
        await asyncio.sleep(1.0)
        directory = await holder.kernel.mkdir(ROOT_INO, b"leased", program._tag("directory"))
        # That may have recalled another mount's lease, after which this mount briefly acquires none.
        await asyncio.sleep(1.0)
        for name in (b"a", b"b", b"c"):
            leased: Seen = await holder.kernel.mkdir(directory.node, name, program._tag("directory"))
        await holder.kernel.sync_directory(directory.node)
        links = {(holder.process.name, machine.process.name) for machine in world.metaservers}
        links |= {(target, source) for source, target in links}
        world.network.set_cut(world.network.cut | links)
        await holder.kernel.mkdir(leased.node, b"lost", program._tag("directory"))
        # This call waits until the partitioned mount's lease has expired.
        await other.kernel.chmod(leased, _NEW_MODE)
        world.scheduler.later(1.0, lambda: world.network.set_cut(world.network.cut - links))
        if (await holder.kernel.stat(leased.node)).mode & 0o777 != _NEW_MODE:
            world.fail("a mount that is cut off has answered from a lease that had expired")
        with suppress(OSError):
            await holder.kernel.sync_directory(leased.node)
            world.fail("fsync has succeeded although the journal was refused")
