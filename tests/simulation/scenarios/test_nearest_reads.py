"""Test reads from the nearest replica, with the real MDS, chunkservers and client."""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from itertools import cycle
from typing import Any

import msgspec
import pytest
from crc32c import crc32c

from curve_storage.block.chunkserver.disk import chunk_file
from curve_storage.block.chunkserver.disk.chunk_file import DATA_START
from curve_storage.block.client.nearest_reads import MAX_ROUTE_AGE_SECONDS
from curve_storage.block.client.replica_speed import MAX_AVOID_SECONDS
from curve_storage.block.client.volume import BlockVolume
from curve_storage.client.cluster import Cluster
from curve_storage.client.config import ClientConfig
from curve_storage.errors import Fenced, NotLeader, PermissionDenied, Unavailable
from curve_storage.mds.copyset_rpc import CopysetCaller
from curve_storage.mds.volumes.segments import Segments
from curve_storage.proto import mds_pb2 as pb
from curve_storage.rpc import holder_messages
from curve_storage.units import BLOCK_SIZE, CHUNK_SIZE, GiB, KiB
from curve_storage.wire.messages import EXTENT, VECTOR, MessageType
from curve_storage.wire.replica_reads import LEASE_EXPIRY_SECONDS, REPLICA_READ_PREFIX, STAMP, ReadIndexRequest
from curve_storage.wire.token import Keyring, TokenClaims
from curve_storage.wire.write_tickets import CHECKSUMS, WriteTicket, sign_ticket
from tests.simulation.cluster import simulation
from tests.simulation.cluster.administrator import Administrator, run_scenario
from tests.simulation.cluster.world import KEYRING, MDS, StorageMachine

LARGE = 64 * KiB
HOST = "machine"


class Site:
    """A cluster with one copyset and the volume /v, and a client on the node of a follower, `near`."""

    def __init__(self, admin: Administrator) -> None:
        self.admin = admin
        self.world = admin.world
        machines = self.world.chunkservers
        (self.group,) = machines[0].server.copysets.by_group
        (self.leader,) = [each for each in machines if each.server.copysets.by_group[self.group].leader]
        self.near, self.far = [each for each in machines if each is not self.leader]
        self.cluster = self.connect(node=self.near.process.name)

    def connect(self, **place: str) -> Cluster:
        return Cluster(ClientConfig(mds=list(MDS)), clock=self.admin.process, deadline=5.0, host=HOST, **place)

    async def open_predecessor(self) -> BlockVolume:
        """Open /v as an earlier data process on the same machine, whose writes may still be in flight."""
        return await BlockVolume.open(self.connect(), path="/v", timeout=60)

    async def open(self, path: str = "/v", *, read_only: bool = False) -> BlockVolume:
        """Open a volume on the follower's node, and read from that follower, which gives a writer a new lease."""
        device = await BlockVolume.open(self.cluster, path=path, read_only=read_only, timeout=60)
        await self.expect_near_read(device)
        return device

    async def expect_near_read(self, device: BlockVolume) -> None:
        before = self.bytes_read("node")
        await device.read(0, LARGE)
        assert self.bytes_read("node") == before + LARGE, "the read did not stay on the node"

    def bytes_read(self, distance: str) -> int:
        return self.cluster.read_bytes_by_distance()[distance]

    async def run_on(self, machine: StorageMachine, action: Callable[[], object]) -> None:
        machine.process.loop.later(0, action)
        await asyncio.sleep(0.005)

    async def pause_applying(self, machine: StorageMachine, paused: bool = True) -> None:
        await self.run_on(machine, lambda: machine.host.set_apply_paused(self.group, paused))

    async def announce_commit(self, follower: StorageMachine) -> None:
        await self.run_on(self.leader, lambda: self.leader.host.announce_commit(self.group, follower.host.member_id))
        await asyncio.sleep(0.05)

    async def take_over_and_write(self, letter: str) -> None:
        request = pb.AttachVolumeRequest(
            volume=pb.VolumeRef(path="/v"), holder=holder_messages.for_node("other"), force=True
        )
        await self.admin.call(self.admin.mds.namespace.AttachVolume, request)
        await self.admin.write("/v", f"{letter}...")

    def replace_near_disk(self) -> None:
        self.world.kill(self.near.process, power=True)
        self.near.format()
        self.near.process.start()

    def corrupt_first_block(self) -> None:
        disk = self.near.disk
        files = [file for name, file in disk.files(disk.root) if "/copysets/" in f"/{name}" and "/chunk_" in name]
        (file,) = files
        file.flip(DATA_START, 0)

    @property
    def now(self) -> float:
        return self.world.scheduler.time


def on_site(scenario: Callable[[Site], Awaitable[None]]) -> Callable[[], None]:
    async def run(admin: Administrator) -> None:
        # With this, opening the volume on the site keeps the epoch, which the readers of other clients need.
        admin.connection.host = HOST
        await admin.create("/v", "aa..")
        admin.connection.host = ""
        # Takeovers wait for the leases of a former leader only shortly after an election.
        await asyncio.sleep(2 * LEASE_EXPIRY_SECONDS)
        await scenario(Site(admin))

    def test() -> None:
        run_scenario(run, copysets=1)

    return test


def block(letter: str) -> bytes:
    return letter.encode() * BLOCK_SIZE


async def read(device: BlockVolume, offset: int = 0, length: int = BLOCK_SIZE) -> str:
    """Read a range, and return the first letter of it."""
    return chr((await device.read(offset, length))[0])


async def batched(start: Callable[..., bool], device: BlockVolume, *arguments: Any) -> Any:
    """Run one request through `start_read` or `start_write`."""
    future: asyncio.Future[Any] = asyncio.get_running_loop().create_future()
    assert start(*arguments, lambda data, error: future.set_exception(error) if error else future.set_result(data))
    device.submit()
    return await future


# ---- Linearizability


@on_site
async def test_writes_and_discards_are_read_back_although_the_near_replica_lags(site: Site) -> None:
    device = await site.open()
    await site.pause_applying(site.near)
    await batched(device.start_write, device, 0, block("b"))
    assert bytes(await batched(device.start_read, device, 0, BLOCK_SIZE)) == block("b")
    await device.discard(BLOCK_SIZE, BLOCK_SIZE)
    assert await read(device, BLOCK_SIZE) == "\0"
    await device.write(2 * BLOCK_SIZE, block("c"))
    assert await read(device, 2 * BLOCK_SIZE, LARGE) == "c"


@on_site
async def test_write_with_a_ticket_is_read_back_although_the_near_replica_lags(site: Site) -> None:
    device = await site.open()
    await site.pause_applying(site.near)
    ((address, write),) = device.delegate_writes([(0, BLOCK_SIZE)])
    keyring = Keyring.load(KEYRING)
    expires = site.cluster.clock.wall() + 30
    token = keyring.sign("filesystem:1", epoch=1, rights="rw", expires=expires)
    ticket = sign_ticket(WriteTicket(write, expires), keyring, TokenClaims("filesystem", 1, 1, "rw", expires))
    meta = CHECKSUMS.pack(0, crc32c(block("b"))) + ticket
    channel = site.cluster.channels(lambda: token).channel(address)
    await channel.call(MessageType.TICKET_WRITE, meta, block("b"), timeout=5)
    device.confirm_delegated(write)
    assert await read(device) == "b"


@on_site
async def test_late_write_of_a_crashed_process_does_not_disappear_once_it_was_read(site: Site) -> None:
    predecessor = await site.open_predecessor()
    device = await site.open()
    await site.pause_applying(site.near)
    await predecessor.write(BLOCK_SIZE, block("b"))
    # This write sends the next read to the leader.
    await device.write(0, block("c"))
    assert bytes(await device.read(0, 2 * BLOCK_SIZE)) == block("c") + block("b")
    assert await read(device, BLOCK_SIZE) == "b"


@on_site
async def test_segment_that_was_filled_during_the_lease_does_not_read_as_zeros(site: Site) -> None:
    device = await site.open()
    await site.pause_applying(site.near)
    # Like a restore, this allocates and fills a segment without fencing the client's reads.
    await (await site.open_predecessor()).write(GiB, block("b"))
    assert await read(device, GiB) == "b"


@on_site
async def test_leader_that_applies_last_does_not_hide_what_a_follower_has_returned(site: Site) -> None:
    at_leader = await site.admin.open("/v", read_only=True)
    # A client reads the blocks that it is writing itself at the leader.
    predecessor = await site.open_predecessor()
    device = await site.open()
    await site.pause_applying(site.leader)
    writing = asyncio.ensure_future(predecessor.write(0, block("b")))
    await asyncio.sleep(0.3)
    assert await read(device) == "b"
    reading = asyncio.ensure_future(read(at_leader))
    await asyncio.sleep(0.1)
    await site.pause_applying(site.leader, False)
    assert await reading == "b"
    await writing


@on_site
async def test_read_index_of_a_leader_that_applies_last_includes_what_a_follower_has_returned(site: Site) -> None:
    predecessor = await site.open_predecessor()
    at_near = await site.open(read_only=True)
    site.cluster = site.connect(node=site.far.process.name)
    at_far = await site.open()
    await site.announce_commit(site.near)
    await site.pause_applying(site.leader)
    await site.pause_applying(site.near)
    writing = asyncio.ensure_future(predecessor.write(0, block("b")))
    await asyncio.sleep(0.3)
    assert await read(at_far) == "b"
    reading = asyncio.ensure_future(read(at_near, 0, LARGE))
    await asyncio.sleep(0.1)
    await site.pause_applying(site.leader, False)
    assert await reading == "b"
    await writing


@on_site
async def test_late_reply_of_a_replica_that_is_no_longer_the_nearest_is_not_used(site: Site) -> None:
    predecessor = await site.open_predecessor()
    device = await site.open()
    route = device._calls.route(site.group)
    channel = device._calls.channel(route.members[site.near.host.member_id])
    begin = channel.begin
    delayed: list[Callable[[], None]] = []
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(channel, "begin", lambda *request, **options: delayed.append(partial(begin, *request, **options)))
        reading = asyncio.ensure_future(read(device))
        await asyncio.sleep(0.01)
    route.near = {site.far.host.member_id: route.near[site.near.host.member_id]}
    await site.expect_near_read(device)
    await site.pause_applying(site.far)
    await predecessor.write(0, block("b"))
    await site.announce_commit(site.near)
    (send,) = delayed
    send()
    # Nobody has acknowledged the write to this client, so it may see either block, but never the older one last.
    assert await reading <= await read(device)


@on_site
async def test_leader_that_applies_last_delays_only_the_reads_of_the_chunks_being_written(site: Site) -> None:
    writer = await site.admin.open("/v")
    at_leader = await site.admin.open("/v", read_only=True)
    assert await read(writer) == await read(at_leader) == "a"
    await site.pause_applying(site.leader)
    writing = asyncio.ensure_future(batched(writer.start_write, writer, 0, block("b")))
    await asyncio.sleep(0.1)
    same_chunk = asyncio.ensure_future(batched(at_leader.start_read, at_leader, 0, BLOCK_SIZE))
    other_chunk = asyncio.ensure_future(read(at_leader, 5 * CHUNK_SIZE))
    await asyncio.sleep(0.1)
    assert other_chunk.done() and not same_chunk.done()
    await site.pause_applying(site.leader, False)
    assert bytes(await same_chunk) == block("b")
    await writing


@pytest.mark.parametrize("is_batched", [False, True])
@pytest.mark.parametrize("is_renewed", [False, True])
def test_write_in_flight_does_not_disappear_once_another_client_has_read_it(is_batched: bool, is_renewed: bool) -> None:
    @on_site
    async def scenario(site: Site) -> None:
        reader = await site.admin.open("/v", read_only=True)
        assert await read(reader) == "a"
        device = await site.open()
        await asyncio.sleep(0.55 if is_renewed else 0.0)
        # The write is delayed on its way to the leader, and its acknowledgement on the way back.
        may_send, may_end = asyncio.Event(), asyncio.Event()
        send = device._data.request

        async def delayed(kind: int, *arguments: Any) -> Any:
            if kind != MessageType.CHUNK_WRITE:
                return await send(kind, *arguments)
            await may_send.wait()
            reply = await send(kind, *arguments)
            await may_end.wait()
            return reply

        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(device._data, "request", delayed)
            if is_batched:
                patch.setattr(device._data, "_send", lambda batch, flush: device._data._retry_individually(batch, None))
            write = batched(device.start_write, device, 0, block("b")) if is_batched else device.write(0, block("b"))
            writing = asyncio.ensure_future(write)
            await asyncio.sleep(0.01)
            # If half of the lease has passed, this renews the read index, which then lacks the write.
            assert await read(device, BLOCK_SIZE) == "a"
            await asyncio.sleep(0.02)
            await site.pause_applying(site.near)
            may_send.set()
            await asyncio.sleep(0.05)
            assert (await read(reader), await read(device)) == ("b", "b")
            may_end.set()
            await writing

    scenario()


@on_site
async def test_block_that_a_lagging_replica_repairs_does_not_go_back_in_time(site: Site) -> None:
    predecessor = await site.open_predecessor()
    device = await site.open()
    await site.pause_applying(site.near)
    await predecessor.write(0, block("b"))
    await site.announce_commit(site.near)
    # The follower can apply only what is on its disk, so it will write "b" over the repaired block, but not "c".
    site.near.process.hang(True)
    await predecessor.write(0, block("c"))
    await site.announce_commit(site.far)
    site.corrupt_first_block()
    with pytest.MonkeyPatch.context() as patch:
        # Every read finds its data in the page cache, because one in a thread would wait for the hung disk.
        patch.setattr(chunk_file, "_nowait", 0)
        first = await read(device)
        await site.pause_applying(site.near, False)
        assert (first, await read(device)) == ("c", "c")
    assert site.near.server.copysets.by_group[site.group].fetches


@on_site
async def test_clone_with_a_forged_index_cannot_read_what_was_later_written_to_its_source(site: Site) -> None:
    admin = site.admin
    await admin.snapshot("/v@s")
    await admin.clone("/v@s", "/c")
    clone = await site.open("/c")
    await site.pause_applying(site.near)
    # On the other replicas, the source then has its file to itself, and overwrites the block in it.
    await admin.flatten("/c")
    await admin.delete("/v@s")
    await admin.settle()
    await asyncio.sleep(10)
    await admin.write("/v", "s...")
    await site.announce_commit(site.far)
    # The first read repairs the block from one of them.
    site.corrupt_first_block()
    channel = clone._calls.channel(clone._calls.route(site.group).members[site.near.host.member_id])
    _, chunk = clone._segments.get(0)[0]
    vector = VECTOR.pack(site.group, clone.volume_id, clone.epoch, clone.generation, 0, 0)
    stamp = 0

    async def read_with_index_0() -> set[bytes]:
        nonlocal stamp
        letters = set()
        for _ in range(5):
            meta = REPLICA_READ_PREFIX.pack(0, stamp) + vector + EXTENT.pack(chunk, 0, 0, BLOCK_SIZE)
            with suppress(NotLeader, Unavailable):
                reply = await channel.call(MessageType.REPLICA_READ, meta, timeout=5)
                (stamp,) = STAMP.unpack(reply.meta)
                letters.add(bytes(reply.payload[:1]))
        return letters - {b""}

    assert await read_with_index_0() == set()
    await site.pause_applying(site.near, False)
    await asyncio.sleep(1)
    assert await read_with_index_0() == {b"a"}


@on_site
async def test_replica_reads_and_read_leases_need_a_token_that_permits_them(site: Site) -> None:
    await site.admin.create("/other", "o...")
    other = await site.open("/other")
    reader = await site.open(read_only=True)
    writer = await site.open()
    members = writer._calls.route(site.group).members
    volume, epoch, generation = writer.volume_id, writer.epoch, writer.generation
    near = site.near.host.member_id

    async def is_permitted(client: BlockVolume, member_id: int, kind: MessageType, meta: bytes) -> bool:
        try:
            await client._calls.channel(members[member_id]).call(kind, meta, timeout=5)
        except PermissionDenied:
            return False
        return True

    _, chunk = writer._segments.get(0)[0]
    prefix = REPLICA_READ_PREFIX.pack(0, site.near.server.copysets.by_group[site.group].stamp)
    meta = prefix + VECTOR.pack(site.group, volume, epoch, generation, 0, 0) + EXTENT.pack(chunk, 0, 0, BLOCK_SIZE)
    for client in (writer, reader, other):
        assert await is_permitted(client, near, MessageType.REPLICA_READ, meta) == (client is not other)
    # With a lease, a client could delay every takeover of the volume.
    meta = msgspec.msgpack.encode(ReadIndexRequest(site.group, volume, epoch, generation, near, wants_lease=True))
    for client in (writer, reader, other):
        assert await is_permitted(client, site.leader.host.member_id, MessageType.READ_INDEX, meta) == (
            client is writer
        )


async def expect_fenced_or(letter: str, device: BlockVolume) -> None:
    with suppress(Fenced):
        assert await read(device) == letter, "the fenced client has read outdated data"


@on_site
async def test_fenced_client_reads_nothing_old_from_a_replica_that_has_missed_the_fence(site: Site) -> None:
    device = await site.open()
    await site.pause_applying(site.near)
    await site.take_over_and_write("b")
    await expect_fenced_or("b", device)


@on_site
async def test_client_that_keeps_reading_from_its_replica_is_fenced_by_a_takeover(site: Site) -> None:
    device = await site.open()
    takeover = asyncio.ensure_future(site.take_over_and_write("b"))
    with suppress(Fenced):
        while not takeover.done():
            await read(device, 0, LARGE)
            await asyncio.sleep(0.05)
    await takeover
    assert device.fenced


@on_site
async def test_read_index_whose_reply_arrives_after_a_takeover_gives_no_lease(site: Site) -> None:
    device = await site.open()
    # The client must not learn of the takeover from the MDS.
    device._session._renewal.cancel()
    await asyncio.sleep(LEASE_EXPIRY_SECONDS)
    call = device._calls.call
    may_arrive = asyncio.Event()

    async def delay_read_index(kind: int, *arguments: Any, **options: Any) -> Any:
        reply = await call(kind, *arguments, **options)
        if kind == MessageType.READ_INDEX:
            await may_arrive.wait()
        return reply

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(device._calls, "call", delay_read_index)
        # This read goes to the leader, and renews the read index in the background.
        assert await read(device, BLOCK_SIZE) == "a"
    await site.pause_applying(site.near)
    await site.take_over_and_write("b")
    may_arrive.set()
    await asyncio.sleep(0.01)
    await expect_fenced_or("b", device)


@on_site
async def test_writer_that_another_supersedes_without_an_attachment_reads_nothing_old(site: Site) -> None:
    device = await site.open()
    await site.pause_applying(site.near)
    await site.admin.write("/v", "b...")
    await expect_fenced_or("b", device)


@on_site
async def test_superseded_writer_cannot_change_what_its_successor_reads_under_a_lease(site: Site) -> None:
    superseded = await site.admin.open("/v")
    await site.open()
    with pytest.raises(Fenced):
        await superseded.write(0, block("b"))


@on_site
async def test_writer_without_a_machine_id_relies_on_no_lease(site: Site) -> None:
    site.cluster.host = ""
    device = await site.open()
    await site.pause_applying(site.near)
    await site.admin.write("/v", "b...")
    assert await read(device) == "b"


@on_site
async def test_reads_are_current_while_the_near_replica_is_removed_and_rebuilt(site: Site) -> None:
    world = site.world
    device = await site.open()
    spare = StorageMachine(world, 4)
    world.chunkservers.append(spare)
    spare.process.start()

    async def drain(source: StorageMachine) -> None:
        await site.admin.until("all chunkservers serve", lambda: all(each.serving for each in world.chunkservers))
        request = pb.SetChunkServerStateRequest(chunkserver_id=source.host.member_id, admin=pb.ADMIN_STATE_PENDING)
        await site.admin.call(site.admin.mds.topology.SetChunkServerState, request)
        for letter in cycle("bcdefg"):
            await device.write(0, block(letter))
            assert (await read(device, 0, LARGE), await read(device)) == (letter, letter)
            if site.group not in source.server.copysets.by_group:
                break
            await asyncio.sleep(0.1)

    await drain(site.near)
    # This makes the client notice that the replica has gone.
    await asyncio.sleep(MAX_AVOID_SECONDS)
    assert await read(device, BLOCK_SIZE, LARGE) == "a"
    site.replace_near_disk()
    await drain(spare)
    await asyncio.sleep(MAX_ROUTE_AGE_SECONDS)
    await read(device)
    await asyncio.sleep(1)
    await site.expect_near_read(device)


@on_site
async def test_takeover_waits_for_a_lease_that_a_former_leader_has_granted(site: Site) -> None:
    device = await site.open()
    await site.pause_applying(site.near)
    await site.run_on(site.leader, lambda: site.leader.host.transfer_leader(site.group, site.far.host.member_id))
    await asyncio.sleep(0.05)
    assert site.far.server.copysets.by_group[site.group].leader
    await site.take_over_and_write("b")
    await expect_fenced_or("b", device)


@on_site
async def test_takeover_does_not_wait_without_a_lease(site: Site) -> None:
    await site.open()
    await asyncio.sleep(LEASE_EXPIRY_SECONDS)
    began = site.now
    await site.take_over_and_write("b")
    assert site.now - began < 0.3


@on_site
async def test_read_only_client_sees_each_write_of_another(site: Site) -> None:
    writer = await site.admin.open("/v")
    reader = await site.open(read_only=True)
    await writer.write(0, block("b"))
    await site.expect_near_read(reader)
    await site.pause_applying(site.near)
    await writer.write(0, block("c"))
    assert (await read(reader), await read(reader, 0, LARGE)) == ("c", "c")


@on_site
async def test_volumes_with_layers_are_read_on_the_node_even_after_a_repair(site: Site) -> None:
    site.near.process.slow = 0.1
    admin = site.admin
    await admin.snapshot("/v@s")
    await admin.write("/v", ".b..")
    await admin.clone("/v@s", "/c")
    await admin.write("/c", ".c..")
    site.corrupt_first_block()

    async def expect(path: str, letters: str) -> None:
        device = await site.open(path)
        assert bytes(await device.read(0, 2 * BLOCK_SIZE)) == block(letters[0]) + block(letters[1])
        await device.close()

    repairing = await BlockVolume.open(site.cluster, path="/v")
    assert await read(repairing, 0, LARGE) == "a"
    await repairing.close()
    await expect("/v", "ab")
    await expect("/c", "ac")
    await admin.rollback("/v@s")
    await expect("/v", "aa")
    assert site.bytes_read("remote") <= LARGE


@pytest.mark.slow
@pytest.mark.timeout(900)
@pytest.mark.parametrize("seed", range(1, 5))
def test_random_runs_with_faults_and_takeovers_are_linearizable(seed: int) -> None:
    simulation.run(seed, 300, "nearest reads")


# ---- Speed


@on_site
async def test_large_read_right_after_a_write_stays_on_the_node_and_waits_for_no_heartbeat(site: Site) -> None:
    # An ordinary simulated disk sometimes takes as long as a heartbeat.
    site.near.process.slow = 0.1
    device = await site.open()
    for letter in "bcdefghijk":
        await device.write(0, block(letter))
        began = site.now
        assert await read(device, 0, LARGE) == letter
        assert site.now - began < 0.03
    assert site.bytes_read("remote") == 0


@on_site
async def test_small_reads_stay_on_the_node_across_leases_and_beside_writes(site: Site) -> None:
    # An ordinary simulated disk sometimes takes longer than a replica waits for its log.
    site.near.process.slow = 0.1
    device = await site.open()
    for _ in range(200):
        await device.write(LARGE, block("b"))
        assert bytes(await batched(device.start_read, device, 0, BLOCK_SIZE)) == block("a")
        await asyncio.sleep(0.02)
    assert site.bytes_read("remote") == 0


@on_site
async def test_restore_of_the_metadata_does_not_wait_for_the_lease_of_the_current_writer(site: Site) -> None:
    await site.take_over_and_write("b")
    backup = site.admin.back_up_metadata()
    device = await site.open()
    # The restore sends the present epoch to the copysets of a segment that the backup lacks.
    await device.write(GiB, block("c"))
    waits: list[float] = []
    fence = CopysetCaller.fence

    async def timed_fence(*arguments: Any) -> None:
        began = site.now
        await fence(*arguments)
        waits.append(site.now - began)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(CopysetCaller, "fence", timed_fence)
        restoring = asyncio.ensure_future(site.admin.restore_metadata(backup))
        while not restoring.done():
            await site.expect_near_read(device)
            await asyncio.sleep(0.2)
        await restoring
    assert max(waits) < 0.3


@pytest.mark.parametrize("has_new_leaders", [False, True])
def test_allocating_a_segment_in_other_copysets_waits_for_no_lease(
    has_new_leaders: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario(admin: Administrator) -> None:
        world = admin.world
        await admin.create("/v", "a...")
        request = pb.AttachVolumeRequest(volume=pb.VolumeRef(path="/v"), holder=holder_messages.for_node("node"))
        await admin.call(admin.mds.namespace.AttachVolume, request)
        await asyncio.sleep(2 * LEASE_EXPIRY_SECONDS)
        node = world.chunkservers[0].process.name
        cluster = Cluster(ClientConfig(mds=list(MDS)), clock=admin.process, deadline=5.0, host=HOST, node=node)
        device = await BlockVolume.open(cluster, path="/v", timeout=60)
        for chunk in range(8):
            await device.read(chunk * CHUNK_SIZE, LARGE)
        known = admin.tables.segments_of(device.volume_id).copysets()
        if has_new_leaders:
            await asyncio.sleep(LEASE_EXPIRY_SECONDS)
            for machine, successor in zip(world.chunkservers, world.chunkservers[1:], strict=False):
                for group, copyset in machine.server.copysets.by_group.items():
                    if copyset.leader:
                        transfer = partial(machine.host.transfer_leader, group, successor.host.member_id)
                        machine.process.loop.later(0, transfer)
            await asyncio.sleep(0.1)
        began = world.scheduler.time
        await device.write(GiB, block("b"))
        assert world.scheduler.time - began < 0.5
        assert admin.tables.segments_of(device.volume_id).copysets() != known

    monkeypatch.setattr(Segments, "_width", lambda *_: 4)
    run_scenario(scenario, copysets=12)


@on_site
async def test_node_without_a_replica_reads_in_its_zone(site: Site) -> None:
    site.cluster = site.connect(node="diskless", zone=site.near.process.name.replace("cs", "zone"))
    device = await BlockVolume.open(site.cluster, path="/v")
    assert await read(device, 0, LARGE) == "a"
    assert site.cluster.read_bytes_by_distance() == {"node": 0, "zone": LARGE, "remote": 0}


@on_site
async def test_zone_of_a_nodes_own_chunkserver_takes_precedence_over_its_label(site: Site) -> None:
    label = site.far.process.name.replace("cs", "zone")
    request = pb.GetCopysetsRequest(pool_id=1, node=site.near.process.name, zone=label)
    (copyset,) = (await site.admin.call(site.admin.mds.topology.GetCopysets, request)).copysets
    near = [member.chunkserver_id for member in copyset.members if member.same_node or member.same_zone]
    assert near == [site.near.host.member_id]


@on_site
async def test_reads_return_to_the_node_after_its_disk_was_replaced(site: Site) -> None:
    device = await site.open()
    old_id = site.near.host.member_id
    site.replace_near_disk()

    def is_rebuilt() -> bool:
        return old_id not in site.admin.tables.copysets[1, 1].members

    await site.admin.until("the replica is rebuilt", is_rebuilt)
    for _ in range(10):
        assert await read(device, 0, LARGE) == "a"
        await asyncio.sleep(1)
    await site.expect_near_read(device)


@pytest.mark.parametrize("fault", ["frozen", "dead", "lagging"])
def test_faulty_near_replica_delays_few_reads_and_is_used_again_afterwards(fault: str) -> None:
    @on_site
    async def scenario(site: Site) -> None:
        device = await site.open()
        process = site.near.process
        if fault == "frozen":
            process.paused_until = site.now + 5.0
        elif fault == "dead":
            site.world.kill(process, power=True, silent=5.0)
            site.world.scheduler.later(5.0, process.start)
        else:
            process.hang(True)
            site.world.scheduler.later(5.0, lambda: process.hang(False))
        await device.write(LARGE, block("b"))
        latencies = []
        end = site.now + 5.0
        while (began := site.now) < end:
            assert bytes(await batched(device.start_read, device, 0, BLOCK_SIZE)) == block("a")
            latencies.append(site.now - began)
        assert max(latencies) < 0.25
        assert 1 <= sum(each > 0.02 for each in latencies) <= 3
        await asyncio.sleep(20.0)
        await site.expect_near_read(device)

    scenario()


CHECKS = {
    "lagging": test_writes_and_discards_are_read_back_although_the_near_replica_lags,
    "write ticket": test_write_with_a_ticket_is_read_back_although_the_near_replica_lags,
    "late write": test_late_write_of_a_crashed_process_does_not_disappear_once_it_was_read,
    "new segment": test_segment_that_was_filled_during_the_lease_does_not_read_as_zeros,
    "slow leader": test_leader_that_applies_last_does_not_hide_what_a_follower_has_returned,
    "index of a slow leader": test_read_index_of_a_leader_that_applies_last_includes_what_a_follower_has_returned,
    "former replica": test_late_reply_of_a_replica_that_is_no_longer_the_nearest_is_not_used,
    "tokens": test_replica_reads_and_read_leases_need_a_token_that_permits_them,
    "reads during a takeover": test_client_that_keeps_reading_from_its_replica_is_fenced_by_a_takeover,
    "late lease": test_read_index_whose_reply_arrives_after_a_takeover_gives_no_lease,
    "no machine ID": test_writer_without_a_machine_id_relies_on_no_lease,
    "write in flight": partial(test_write_in_flight_does_not_disappear_once_another_client_has_read_it, False, True),
    "forged index": test_clone_with_a_forged_index_cannot_read_what_was_later_written_to_its_source,
    "repair": test_block_that_a_lagging_replica_repairs_does_not_go_back_in_time,
    "takeover": test_fenced_client_reads_nothing_old_from_a_replica_that_has_missed_the_fence,
    "superseded": test_writer_that_another_supersedes_without_an_attachment_reads_nothing_old,
    "new leader": test_takeover_waits_for_a_lease_that_a_former_leader_has_granted,
    "read-only": test_read_only_client_sees_each_write_of_another,
    "read after write": test_large_read_right_after_a_write_stays_on_the_node_and_waits_for_no_heartbeat,
}
"""The scenarios that must detect the mutations of reads from the nearest replica."""
