"""A scenario in which a lease is recalled while its journal has unsent changes."""

import asyncio

from curve_storage.fs.protocol.model import ROOT_INO
from tests.simulation.fs.workload import Program, Workload
from tests.simulation.fs.world import FileNode


class RecalledLeaseWorkload(Workload):
    """Before the random faults begin, one mount lists a directory in which another keeps creating entries."""

    async def work(self, node: FileNode) -> None:
        if node is self.world.nodes[0] and 0 not in self.prepared:
            await self._script(node, self.world.nodes[1])
        await super().work(node)

    async def _script(self, holder: FileNode, other: FileNode) -> None:
        program = Program(self, holder, 0)
        while len(self.prepared) < len(self.homes) - 1:
            await asyncio.sleep(0.05)
        await asyncio.sleep(1.0)
        directory = await holder.kernel.mkdir(ROOT_INO, b"leased", program._tag("directory"))
        # That may have recalled another mount's lease, after which this mount briefly acquires none.
        await asyncio.sleep(1.0)
        created: set[bytes] = set()

        async def create_entry() -> None:
            name = b"%d" % len(created)
            await holder.kernel.mkdir(directory.node, name, program._tag("directory"))
            created.add(name)

        for _ in range(3):
            await create_entry()
        # However long the recall takes, the newest entry has not been sent when it arrives.
        recall = asyncio.ensure_future(other.kernel.listing(directory.node))
        while not recall.done():
            await create_entry()
            await asyncio.sleep(0.002)
        await recall
        if lost := created - (await other.kernel.listing(directory.node)).keys():
            self.world.fail(f"the recall of a lease has lost the entries {sorted(lost)}")
