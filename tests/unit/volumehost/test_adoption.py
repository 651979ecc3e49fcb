"""A new volume host adopts the data processes of an earlier one, which may have exited in the middle of an upgrade.

The tests use a mount. Attached volumes are adopted by the same code.
"""

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from curve_storage.clock import SystemClock
from curve_storage.errors import DeadlineExceeded, Unavailable
from curve_storage.fuse import abi
from curve_storage.fuse.handshake import MAX_WRITE, SessionParameters
from curve_storage.telemetry.loops import check_liveness
from curve_storage.volumehost.config import VolumeHostConfig
from curve_storage.volumehost.fs.mount import FileMount
from curve_storage.volumehost.fs.mount_state import MountState
from curve_storage.volumehost.ipc.messages import GetDescriptor, Report, Resume, WorkerStage
from curve_storage.volumehost.supervisor import supervised
from tests.unit.volumehost.fakes import FakeDataProcess, FakeKeeper, FakeSpare

NEW_KERNEL = SessionParameters(minor=40, flags=int(abi.Init.HAS_RESEND), max_write=MAX_WRITE)
OLD_KERNEL = SessionParameters(minor=31, flags=0, max_write=MAX_WRITE)
"""A connection on which the kernel cannot resend the requests of a process that was killed."""


class Node:
    """A node with one mount, a keeper that has just restarted, and a volume host that has yet to call `resume`."""

    def __init__(self, root: Path) -> None:
        config = VolumeHostConfig(root=root, node="node")
        state = MountState(id=1, filesystem="shared", path="/mnt", served=True, generation=9)
        self.keeper = FakeKeeper(config.keeper)
        self._spare = FakeSpare(root)
        self.mount = FileMount(config, self.keeper, SystemClock(), self._spare, state, on_gone=lambda _: None)
        self._directory = config.mounts / state.name
        self._directory.mkdir(parents=True)
        self._processes: list[FakeDataProcess] = []

    def add_process(
        self, stage: WorkerStage, *, prepared: bool = False, kernel: SessionParameters = NEW_KERNEL
    ) -> FakeDataProcess:
        """Add a data process that the earlier volume host has left. It is newer than those added before."""
        control = self._directory / f"control.{len(self._processes) + 1}"
        process = FakeDataProcess(control, Report(stage=stage, prepared=prepared, facts=kernel))
        self._processes.append(process)
        return process

    def has_adopted(self, process: FakeDataProcess) -> bool:
        return self.mount.process is not None and self.mount.process.pid == process.pid and process.is_running

    async def close(self) -> None:
        await self.mount.stop_supervising()
        self._spare.close()
        for process in self._processes:
            process.close()


@pytest.fixture
async def node(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Node]:
    # The path of a socket is limited to 108 bytes, which `tmp_path` would exceed.
    node = Node(tmp_path_factory.mktemp("node"))
    yield node
    await node.close()


# ---- Which process is kept


@pytest.mark.parametrize("stage", [WorkerStage.STANDBY, WorkerStage.OPENING, WorkerStage.FAILED, WorkerStage.UNKNOWN])
async def test_serving_process_is_adopted_and_its_successor_is_killed(node: Node, stage: WorkerStage) -> None:
    serving = node.add_process(WorkerStage.SERVING)
    successor = node.add_process(stage)

    await node.mount.resume()

    assert node.has_adopted(serving)
    assert await successor.was_killed()


async def test_opening_process_is_adopted_if_none_is_serving(node: Node) -> None:
    opening = node.add_process(WorkerStage.OPENING)

    await node.mount.resume()

    assert node.has_adopted(opening)


async def test_adopted_process_that_turns_out_to_be_on_standby_is_killed(node: Node) -> None:
    """No upgrade is in progress, so nothing would ever tell it to start serving."""
    process = node.add_process(WorkerStage.OPENING)
    await node.mount.resume()

    process.report.stage = WorkerStage.STANDBY

    assert await process.was_killed()


# ---- The interrupted upgrade is cancelled


async def test_process_that_was_prepared_for_an_upgrade_is_told_to_resume(node: Node) -> None:
    process = node.add_process(WorkerStage.SERVING, prepared=True)

    await node.mount.resume()

    assert Resume() in process.received
    assert node.has_adopted(process)


async def test_process_that_has_withheld_replies_is_killed(node: Node) -> None:
    """The kernel sends those requests again only to a new process."""
    process = node.add_process(WorkerStage.SERVING, prepared=True)
    process.withheld = 2

    await node.mount.resume()

    assert await process.was_killed()


async def test_process_that_does_not_say_whether_it_has_withheld_replies_is_killed(node: Node) -> None:
    process = node.add_process(WorkerStage.SERVING, prepared=True)
    process.errors[Resume] = DeadlineExceeded("no answer")

    await node.mount.resume()

    assert await process.was_killed()


# ---- The last copy of the FUSE descriptor is never closed


async def test_descriptor_is_given_to_the_keeper_before_its_last_holder_is_killed(node: Node) -> None:
    exiting = node.add_process(WorkerStage.SERVING)
    exiting.errors[GetDescriptor] = Unavailable("the process has ended")
    last_holder = node.add_process(WorkerStage.STANDBY)

    await node.mount.resume()

    assert node.keeper.blobs
    assert await last_holder.was_killed()


async def test_keeper_that_restarts_during_a_failed_upgrade_gets_the_descriptor_from_the_host(node: Node) -> None:
    """The new process has not started and the old one is killed, so the volume host has the last copy."""
    old = node.add_process(WorkerStage.SERVING)
    old.withheld = 1
    await node.mount.resume()
    node.keeper.restarts_after_get = True

    with pytest.raises(Unavailable, match="exited during startup"):
        await node.mount.upgrade()

    assert node.keeper.blobs


# ---- A process that is already stopping


@pytest.mark.parametrize(("kernel", "is_killed"), [(NEW_KERNEL, True), (OLD_KERNEL, False)], ids=["new", "old"])
async def test_slowly_stopping_process_is_killed_only_if_the_kernel_can_resend_its_requests(
    node: Node, monkeypatch: pytest.MonkeyPatch, kernel: SessionParameters, is_killed: bool
) -> None:
    """On an old kernel, the process must get the time to save its unanswered requests for its successor."""
    monkeypatch.setattr(supervised, "STOP_TIMEOUT", 0.1)
    stopping = node.add_process(WorkerStage.STOPPING, kernel=kernel)

    resuming = asyncio.create_task(node.mount.resume())
    # Where the host is expected to kill the process, give it ample time for that.
    await asyncio.wait([resuming], timeout=30 if is_killed else 0.3)
    stopping.exit()
    await resuming

    assert await stopping.was_killed() == is_killed


# ---- Supervision after the adoption


async def test_hung_loop_of_a_data_process_shows_on_the_hosts_health_endpoint(node: Node) -> None:
    node.add_process(WorkerStage.SERVING).report.hung_loops = {"flush": 700.0}
    await node.mount.resume()
    async with asyncio.timeout(30):
        while "hung" not in check_liveness().text:
            await asyncio.sleep(0.01)
    expected = f'ok\nhung: the loop "flush" of {node.mount.where} has made no progress for 700 s\n'
    assert check_liveness() == (True, expected)
    await node.mount.stop_supervising()
    assert check_liveness() == (True, "ok\n")
