"""Test when the file system driver keeps and releases its exclusive access, with a simulated mount table."""

from pathlib import Path
from unittest.mock import AsyncMock

import msgspec
import pytest

from curve_csi.fs import exclusive_volumes
from curve_csi.fs.node_mounts import NodeMounts
from curve_csi.fs.volume_id import VolumeId
from curve_csi.host import mounts
from curve_csi.host.commands import Output
from curve_storage.errors import FailedPrecondition, Internal
from curve_storage.fs.protocol.requests.exclusive_access import ExclusiveHolder
from curve_storage.fuse.mount import SHARED_TYPE
from curve_storage.system import mountinfo
from curve_storage.system.mountinfo import Mount


class Node:
    """A node whose last pod of the volume `pvc` has just been unmounted. `run` replaces the helper program."""

    def __init__(self, directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        self.mounts = NodeMounts(AsyncMock(), directory, "node-1")
        self.private = directory.resolve() / "shared"
        self.table: list[Mount] = []
        self.add(self.private / "mount", "/")
        self.marker = self.add(self.private / "exclusive-1", "/pvc")
        self.run = AsyncMock(return_value=Output(0, b"", ""))
        monkeypatch.setattr(exclusive_volumes, "run", self.run)
        monkeypatch.setattr(mountinfo, "mounts", lambda: list(self.table))
        monkeypatch.setattr(mounts, "mounts", lambda: list(self.table))
        monkeypatch.setattr(mounts, "detach", self.detach)

    def add(self, target: Path, root: str) -> Mount:
        if target.is_relative_to(self.private):
            target.mkdir(parents=True)
        self.table.append(Mount((0, 50), root, target, SHARED_TYPE, "curve:shared:1", frozenset(), frozenset()))
        return self.table[-1]

    async def detach(self, target: str) -> None:
        self.table = [each for each in self.table if each.target != Path(target)]

    async def release(self) -> None:
        await self.mounts.release("shared")
        await self.mounts.exclusive._tasks.join()


@pytest.fixture
def node(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Node:
    return Node(tmp_path, monkeypatch)


async def test_failed_release_is_repeated(node: Node) -> None:
    node.add(Path("/pods/other"), "/other")
    node.run.side_effect = [Internal("Input/output error"), Output(0, b"", "")]
    await node.release()
    assert node.marker in node.table
    await node.release()
    assert node.marker not in node.table and node.run.await_count == 2


async def test_volume_that_is_being_published_is_not_released(node: Node) -> None:
    node.mounts._publishing["shared"] += 1
    node.add(node.private / "bind-1", "/pvc")
    await node.release()
    assert node.marker in node.table and not node.run.await_count


async def test_mount_that_a_new_pod_saves_from_removal_does_not_keep_an_unused_volume(
    node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def detach_while_a_pod_arrives(target: str) -> None:
        node.mounts._publishing["shared"] += 1
        await node.detach(target)

    monkeypatch.setattr(mounts, "detach", detach_while_a_pod_arrives)
    await node.release()
    assert not node.table or node.run.await_count == 1


@pytest.mark.parametrize(
    ("name", "alive", "cause", "remedy"),
    [
        (b"node-2\n", True, "in use on node node-2\\n", "strategy Recreate"),
        (b"node-2", False, "node-2, which does not respond", "kubectl curve fs release shared 00000000000000ab"),
        (b"node-1", True, "node-1, by an earlier mount", "kubectl curve fs release shared 00000000000000ab"),
    ],
)
async def test_refusal_names_the_holder_and_the_remedy(
    node: Node, name: bytes, alive: bool, cause: str, remedy: str
) -> None:
    node.run.return_value = Output(0, msgspec.json.encode(ExclusiveHolder(0xAB, name, alive)), "")
    with pytest.raises(FailedPrecondition) as refusal:
        await node.mounts.exclusive.acquire(VolumeId("", "shared", "pvc"), node.add(node.private / "bind-1", "/pvc"))
    assert cause in refusal.value.what and remedy in refusal.value.todo
