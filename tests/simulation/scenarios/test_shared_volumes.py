"""Test volumes that are attached to several nodes, with the real MDS, chunkservers and client."""

import asyncio
import os
import random
from collections import Counter
from collections.abc import Awaitable, Callable
from functools import partial

import pytest

from curve_storage.block.client.shared_volume import MIN_TURN_SECONDS, SharedVolume
from curve_storage.client.cluster import Cluster
from curve_storage.errors import FailedPrecondition, Fenced, InUse, PermissionDenied
from curve_storage.proto import mds_pb2 as pb
from curve_storage.rpc import holder_messages
from curve_storage.units import BLOCK_SIZE, CHUNK_SIZE, GiB
from tests.simulation.cluster.administrator import Administrator
from tests.simulation.cluster.faults import Faults
from tests.simulation.cluster.steady_load import retry_until_ready
from tests.simulation.cluster.world import ClientMachine, World
from tests.simulation.scenarios.test_snapshot_operations import simulated
from tests.support.ownership import Contest

ROUNDS = int(os.environ.get("CURVE_TEST_ROUNDS", "60"))
SEED = int(os.environ.get("CURVE_TEST_SEED", "1"))
FAULTS = ("crash", "crash in the middle", "power", "pause", "partition", "one-way", "reset", "slow disk")
VOLUME = pb.VolumeRef(path="/v")
A = b"a" * BLOCK_SIZE
B = b"b" * BLOCK_SIZE
ZEROS = bytes(BLOCK_SIZE)
pytestmark = pytest.mark.timeout(600 + 2 * ROUNDS)


async def attach(admin: Administrator, node: str, sharing: int = pb.SHARING_EXPLICIT) -> pb.AttachVolumeReply:
    request = pb.AttachVolumeRequest(volume=VOLUME, holder=holder_messages.for_node(node), sharing=sharing)
    return await admin.call(admin.mds.namespace.AttachVolume, request)


async def join(admin: Administrator, node: str, sharing: int = pb.SHARING_EXPLICIT, host: str = "") -> SharedVolume:
    granted = await attach(admin, node, sharing)
    cluster = admin.cluster(admin.process)
    cluster.host = host or node
    device = await SharedVolume.open(cluster, granted.volume.id, granted.epoch)
    await device.wait_for_session()
    return device


async def two_nodes(admin: Administrator, contents: str = "a...") -> tuple[SharedVolume, SharedVolume]:
    """Create the volume, and return its devices on the owner and on another node."""
    await admin.create("/v", contents)
    first, second = await join(admin, "a"), await join(admin, "b")
    await first.acquire(30)
    return first, second


async def read(device: SharedVolume, offset: int = 0) -> bytes:
    return bytes(await device.read(offset, BLOCK_SIZE))


async def fails(request: Awaitable[object], kind: type[Exception]) -> bool:
    try:
        await request
    except kind:
        return True
    return False


class Participant(ClientMachine):
    """A node that plays a role in a contest, and starts it again after a crash."""

    def __init__(
        self, world: World, name: str, granted: pb.AttachVolumeReply, role: Callable[[SharedVolume], Awaitable[None]]
    ) -> None:
        super().__init__(world, name)
        self._granted = granted
        self._role = role
        self.has_finished = False

    async def work(self, cluster: Cluster) -> None:
        cluster.host = self.process.name
        await self._role(
            await retry_until_ready(partial(SharedVolume.open, cluster, self._granted.volume.id, self._granted.epoch))
        )
        self.has_finished = True


@simulated
async def test_writers_that_take_ownership_from_each_other_never_corrupt_the_volume(admin: Administrator) -> None:
    await admin.create("/v", "....")
    world = admin.world
    rng = random.Random(SEED)
    injected = Counter[str]()
    faults = Faults(world, admin)
    faults.rng = rng
    world.network.jitter = 0.02
    world.network.duplicates = 0.05

    def inject() -> None:
        if rng.random() < 0.3:
            name = rng.choice(FAULTS)
            injected[name] += 1
            world.scheduler.later(0.1 * rng.random(), faults.actions[name])
            world.scheduler.later(rng.uniform(0.2, 3.0), faults.heal)

    contest = Contest(ROUNDS, rng, inject)
    roles = {"a": partial(contest.run_writer, 0), "b": partial(contest.run_writer, 1), "c": contest.run_reader}
    for name, role in roles.items():
        admin.nodes.append(Participant(world, name, await attach(admin, name), role))
    for node in admin.nodes:
        world.scheduler.later(0.0, node.process.start)
    while not contest.is_over:
        await admin.until("the next takeover", lambda before=contest.completed: contest.completed > before)
    await admin.until("all nodes have verified the volume", lambda: all(each.has_finished for each in admin.nodes))
    print(f"{contest}; {injected.total()} faults: {dict(injected)}")
    assert contest.refused


@simulated
async def test_reader_and_former_owner_see_the_first_write_to_a_segment(admin: Administrator) -> None:
    former, owner = await two_nodes(admin)
    reader = await join(admin, "c")
    assert (await read(former), await read(former, GiB)) == (A, ZEROS)
    await owner.acquire(30)
    assert (await read(reader), await read(reader, GiB)) == (A, ZEROS)
    await owner.write(GiB, B)
    assert former.is_owner, "it has not noticed the takeover"
    assert await read(former, GiB) == await read(reader, GiB) == B


@simulated
async def test_delayed_request_does_not_take_ownership_from_a_later_owner(admin: Administrator) -> None:
    first, second = await two_nodes(admin)
    session = await first.wait_for_session()
    delayed = pb.AcquireVolumeRequest(volume_id=session.volume_id, epoch=session.epoch, node="a", host="a")
    await second.acquire(30)
    assert await fails(admin.mds.namespace.AcquireVolume(delayed), Fenced)
    await second.write(0, B)


@simulated
async def test_delayed_request_does_not_take_ownership_from_an_owner_that_has_asked_again(admin: Administrator) -> None:
    owner, _ = await two_nodes(admin)
    session = await owner.wait_for_session()
    delayed = pb.AcquireVolumeRequest(volume_id=session.volume_id, epoch=session.epoch, node="b", host="b")
    await asyncio.gather(owner.acquire(30), owner.write(0, B))
    assert await fails(admin.mds.namespace.AcquireVolume(delayed), Fenced)
    assert await read(owner) == B


@simulated
async def test_write_from_an_earlier_ownership_fails_although_the_node_owns_the_volume_again(
    admin: Administrator,
) -> None:
    first, second = await two_nodes(admin)
    throttle = pb.UpdateVolumeRequest(volume=VOLUME, throttle=pb.Throttle(bytes_per_second=BLOCK_SIZE))
    await admin.call(admin.mds.namespace.UpdateVolume, throttle)
    await first.refresh()
    slow = asyncio.ensure_future(first.write(0, A * 8))
    await second.acquire(30)
    await second.write(0, B)
    await first.acquire(30)
    assert not slow.done()
    assert await fails(slow, PermissionDenied)
    assert await read(first) == B


@simulated
async def test_request_that_waits_for_a_renewal_continues_in_the_next_session(admin: Administrator) -> None:
    _, second = await two_nodes(admin)
    session = await second.wait_for_session()
    session._session.renew = lambda timeout, wait_for_ready: asyncio.sleep(timeout)
    waiting = asyncio.ensure_future(second.refresh())
    await second.acquire(30)
    await asyncio.wait([waiting])
    assert not waiting.cancelled() and waiting.result() == 2 * GiB


@simulated
async def test_only_the_machine_that_acquired_the_volume_can_write(admin: Administrator) -> None:
    owner, _ = await two_nodes(admin)
    twin = await join(admin, "a", host="another machine")
    assert await fails(twin.write(0, B), PermissionDenied)
    assert await fails(admin.open("/v"), PermissionDenied)
    await twin.acquire(30)
    assert await fails(owner.discard(0, BLOCK_SIZE), PermissionDenied)
    assert await read(owner) == A


@simulated
async def test_automatic_ownership_follows_a_migration_and_lets_concurrent_writers_progress(
    admin: Administrator,
) -> None:
    await admin.create("/v", "....")
    source, target = [await join(admin, node, pb.SHARING_AUTOMATIC) for node in "ab"]
    assert await fails(source.acquire(30), FailedPrecondition)
    for writer, reader, data in ((source, target, A), (target, source, B), (source, target, A)):
        async with asyncio.timeout(MIN_TURN_SECONDS + 0.5):
            await writer.write(0, data)
        assert await read(reader) == data

    async def write_bytes(device: SharedVolume, first: int, value: bytes) -> None:
        for offset in range(first, 80, 2):
            await device.write(offset, value)
            await asyncio.sleep(0.1)

    async with asyncio.timeout(20):
        await asyncio.gather(write_bytes(source, 0, b"s"), write_bytes(target, 1, b"t"))
    assert await read(source) == b"st" * 40 + A[80:]


@simulated
async def test_snapshots_and_expansion_work_across_a_change_of_owner(admin: Administrator) -> None:
    first, second = await two_nodes(admin, "aaa.")
    await admin.snapshot("/v@s")
    await first.write(0, B)
    assert await read(second) == B
    await admin.call(admin.mds.namespace.ExtendVolume, pb.ExtendVolumeRequest(volume=VOLUME, size=3 * GiB))
    await second.acquire(30)
    await second.write(CHUNK_SIZE, B)
    await second.write(2 * GiB, B)
    assert (await first.refresh(), await read(first, 2 * GiB)) == (3 * GiB, B)
    await admin.expect({"/v@s": "aaa.", "/v": "bab."})

    await admin.call(
        admin.mds.namespace.ReleaseVolume, pb.ReleaseVolumeRequest(volume=VOLUME, holder=holder_messages.for_node("b"))
    )
    assert await fails(admin.rollback("/v@s"), InUse), "a node without ownership still uses the volume"
    await admin.call(admin.mds.namespace.ReleaseVolume, pb.ReleaseVolumeRequest(volume=VOLUME))
    await admin.rollback("/v@s")
    assert await fails(read(first), Fenced)


@simulated
async def test_lost_node_is_fenced_while_the_other_keeps_the_volume(admin: Administrator) -> None:
    lost, other = await two_nodes(admin)
    session = await lost.wait_for_session()
    session._session._renewal.cancel()
    await asyncio.sleep(8)
    fence = partial(pb.FenceNodeRequest, volumes=[session.volume_id])
    assert await fails(admin.mds.admin.FenceNode(fence(node="b")), FailedPrecondition), "an idle reader is alive"
    await admin.mds.admin.FenceNode(fence(node="a"))
    listed = await admin.mds.admin.ListNodes(pb.ListNodesRequest())
    assert {node.name: node.volumes[0].opened for node in listed.nodes} == {"a": False, "b": True}
    assert await fails(lost.write(0, B), Fenced)
    assert await fails(lost.acquire(30), Fenced)
    await other.acquire(30)
    await other.write(0, B)
    assert await read(await join(admin, "a")) == B


@simulated
async def test_metadata_restore_keeps_the_newer_owner_and_readers_stay_current(admin: Administrator) -> None:
    former, owner = await two_nodes(admin)
    backup = admin.back_up_metadata()
    reader = await join(admin, "c")
    await former.write(GiB, A)
    await owner.acquire(30)
    # Only the reader knows the second segment, so the restore has to rebuild it.
    assert await read(reader, GiB) == A
    assert await admin.restore_metadata(backup) == set()
    for offset in range(GiB, GiB + 4 * CHUNK_SIZE, CHUNK_SIZE):
        await owner.write(offset, B)
        assert await read(reader, offset) == B
    assert await fails(former.write(0, B), PermissionDenied)


@simulated
async def test_metadata_restore_does_not_return_ownership_to_the_owner_in_the_backup(admin: Administrator) -> None:
    former, owner = await two_nodes(admin)
    backup = admin.back_up_metadata()
    await owner.acquire(30)
    await owner.write(0, B)
    await owner.close()
    assert await admin.restore_metadata(backup) == set()
    assert await fails(former.write(0, A), PermissionDenied)
    await admin.expect({"/v": "b..."})


@simulated
async def test_reader_cannot_replace_the_attachments_during_a_metadata_restore(admin: Administrator) -> None:
    owner, reader = await two_nodes(admin)
    await reader.refresh()
    await owner.close()
    hostile = (await reader.wait_for_session())._session
    hostile._update_volume = lambda _volume: None
    hostile.volume.read_only_attach = True
    hostile.volume.shared[0].node = "stranger"
    await admin.restore_metadata(admin.back_up_metadata())
    restored = await admin.call(admin.mds.namespace.GetVolume, pb.GetVolumeRequest(volume=VOLUME))
    assert [each.node for each in restored.volume.shared] == ["a", "b"]


CHECKS = {
    "takeovers": test_writers_that_take_ownership_from_each_other_never_corrupt_the_volume,
    "segments": test_reader_and_former_owner_see_the_first_write_to_a_segment,
    "delayed request": test_delayed_request_does_not_take_ownership_from_a_later_owner,
    "delayed write": test_write_from_an_earlier_ownership_fails_although_the_node_owns_the_volume_again,
    "restore": test_metadata_restore_keeps_the_newer_owner_and_readers_stay_current,
}
"""The scenarios that must detect the mutations of shared volumes."""
