"""A workload in which mounts change and remove whole trees, so that they lease inodes in advance."""

import asyncio
import os
from collections.abc import Coroutine
from contextlib import suppress
from typing import Any

from curve_storage.fs.protocol.model import ROOT_INO
from tests.simulation.fs.kernel import Seen
from tests.simulation.fs.workload import Program, Workload
from tests.simulation.fs.world import FileNode

_FILES = 10
_XATTR = b"user.kept"
_WALKED_MODE = 0o711


class TreeWalkWorkload(Workload):
    """Every mount also runs `chmod -R` and `rm -r` during the faults.

    Before those begin, one mount changes the files of a directory while another has unsent changes to one of them.
    """

    def configure(self) -> None:
        # The simulated trees are small.
        self.world.lease_settings |= {"MIN_CHANGED_INODES": 0, "MAX_LEASE_MEMORY": 1 << 20}
        for node in self.world.nodes:
            node.write_behind = True

    def programs(self, program: Program) -> list[Coroutine[Any, Any, None]]:
        return [program.walk_trees(), program.run(), program.run()]

    async def work(self, node: FileNode) -> None:
        if node is self.world.nodes[0] and 0 not in self.prepared:
            await self._script(node, self.world.nodes[1])
        await super().work(node)

    async def _script(self, walker: FileNode, other: FileNode) -> None:
        program = Program(self, walker, 0)
        while len(self.prepared) < len(self.homes) - 1:
            await asyncio.sleep(0.05)
        directory = await other.kernel.mkdir(ROOT_INO, b"walked", program._tag("directory"))
        elsewhere = await other.kernel.mkdir(ROOT_INO, b"elsewhere", program._tag("directory"))
        files: list[Seen] = []
        for number in range(_FILES):
            file, handle = await other.kernel.create(directory.node, b"%d" % number, program._tag("file"), os.O_EXCL)
            await other.kernel.release(handle)
            files.append(file)
        *walked, untouched, in_use = files
        await other.kernel.set_xattr(untouched.node, _XATTR, b"value")
        # This recalls the other mount's lease, after which that mount briefly acquires none.
        await walker.kernel.listing(directory.node)
        await asyncio.sleep(1.0)

        # The second name brings the file under a lease, without its first directory.
        await other.kernel.link(in_use.node, elsewhere.node, b"second name")
        walk = asyncio.ensure_future(self._change_files(walker, directory, walked))
        links = 2
        while not walk.done():
            await other.kernel.link(in_use.node, elsewhere.node, b"%d" % links)
            links += 1
            await asyncio.sleep(0.002)
        await walk
        self.world.counts["leased for changes of attributes"] = self.world.counts["inodes leased in advance"]
        if await walker.kernel.list_xattrs(untouched.node) != [_XATTR]:
            self.world.fail("a file that was leased in advance lacks its extended attribute")
        with suppress(OSError):
            await other.kernel.sync_directory(elsewhere.node)
        if (await walker.kernel.stat(in_use.node)).links != links:
            self.world.fail("leasing in advance has lost another mount's change")
        for file in walked:
            if (await other.kernel.stat(file.node)).mode & 0o777 != _WALKED_MODE:
                self.world.fail("a change of a file that was leased in advance is not visible to another mount")

    async def _change_files(self, walker: FileNode, directory: Seen, files: list[Seen]) -> None:
        for number in range(len(files)):
            await walker.kernel.chmod(await walker.kernel.lookup(directory.node, b"%d" % number), _WALKED_MODE)
