"""Test reads with tickets against real object servers and chunkservers: attacks, faults and the fallback to GET."""

import asyncio
import random
from collections.abc import Awaitable
from functools import partial
from typing import Any

import msgspec
import pytest

from curve_storage.block.chunkserver import ticket_revocations
from curve_storage.block.chunkserver.read_handlers import ReadHandlers
from curve_storage.errors import InvalidArgument, NotLeader, Overloaded, PermissionDenied, Unavailable
from curve_storage.fs.client.cipher import FileCipher
from curve_storage.fs.client.data.object_io import encode_object
from curve_storage.fs.client.data.slice_ranges import read_directly, read_from_store
from curve_storage.fs.client.stores import StoreSet
from curve_storage.fs.protocol.model import ENCRYPTION_UNIT, OBJECT_SIZE, PIECE_SIZE, TAG_BYTES, Slice, SliceObjects
from curve_storage.fs.protocol.requests.base import SCOPE
from curve_storage.objectstore.api import MARKER_NAME, release_marker
from curve_storage.objectstore.direct_reader import TIMEOUT, DirectReader
from curve_storage.objectstore.objectserver_client import ObjectServerClient
from curve_storage.objectstore.protocol import ObjectPart
from curve_storage.proto import filesystems_pb2, snapshots_pb2
from curve_storage.proto import mds_pb2 as pb
from curve_storage.units import BLOCK_SIZE, MiB
from curve_storage.wire import reply_limits, tickets
from curve_storage.wire.messages import CHUNK, EXTENT, VECTOR, MessageType
from curve_storage.wire.token import Keyring, TokenClaims
from tests.simulation.cluster.world import KEYRING
from tests.simulation.fs.object_servers import CHUNKSERVERS, MDS_MEMBERS, SERVERS, SERVICE, Scenario, retry, run

INO = 9
SIZE = 3 * BLOCK_SIZE + 100
FLOOD_SIZE = 4 * BLOCK_SIZE
"""The size of each reply in `flood`, which is also that of a checksum table."""


@pytest.fixture(autouse=True)
def _short_slices(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("curve_storage.fs.client.data.slice_ranges.MIN_DIRECT_LENGTH", 0)


class Tenant:
    """One mount of a file system, which may also send requests that a real mount would not."""

    def __init__(self, scenario: Scenario, filesystem: int, session: int) -> None:
        cluster = scenario.cluster
        self._session = session
        expires = cluster.clock.wall() + 86400
        token = Keyring.load(KEYRING).sign(f"{SCOPE}:{filesystem}", epoch=session, rights="rw", expires=expires)
        self.channels = cluster.channels(lambda: token)
        self.store = ObjectServerClient(SERVICE, filesystem, self.channels, lambda: asyncio.sleep(0))
        self.reader = DirectReader(self.store, cluster.channels(lambda: token))
        record = filesystems_pb2.Filesystem(id=filesystem, store=f"curve://{SERVICE}")
        self._stores = StoreSet(record, lambda _: self.store, lambda _: self.reader, lambda: self.cipher)
        self.cipher: FileCipher | None = None
        self.data = b""
        self._slices = 0

    async def write(self, size: int) -> None:
        """Store a new slice, to which the other methods then refer."""
        self._slices += 1
        self.data = random.Random(f"{self._session} {self._slices}").randbytes(size)
        message = self._stores.new_slice_cipher()
        blocks = [encode_object(self.data[at : at + OBJECT_SIZE], message, at) for at in range(0, size, OBJECT_SIZE)]
        objects = SliceObjects(self._session, self._slices, b"".join(checksums for _, checksums in blocks))
        self.slice, self.names = (
            Slice(0, size, objects, salt=message.salt if message else b""),
            objects.names(INO, size),
        )
        for name, (content, _) in zip(self.names, blocks, strict=True):
            await retry(partial(self.store.put, name, content))

    async def read(self, start: int = BLOCK_SIZE, end: int = 2 * BLOCK_SIZE) -> bool:
        """Read and check a range as a mount does, and return whether it came directly from a chunkserver."""
        direct = await read_directly(self._stores, INO, self.slice, start, end)
        found = direct or await retry(partial(read_from_store, self._stores, INO, self.slice, start, end))
        assert found == self.data[start:end]
        return direct is not None

    async def wait_for_direct_reads(self) -> None:
        for _ in range(40):
            if await self.read():
                return
            await asyncio.sleep(1)
        raise AssertionError("reads still go through the object server")

    async def ticket(self) -> ObjectPart:
        """Return a ticket for the slice's first object, which has been used successfully."""
        await retry(partial(self.store.get, self.names[0], 0, 1))
        ((part,),) = await retry(partial(self.store.request_tickets, self.names[:1]))
        assert await self.use(part, 0, part.length) == self.data
        return part

    async def use(self, part: ObjectPart, offset: int = 0, length: int = BLOCK_SIZE, *margins: int) -> bytes:
        """Present a ticket to whichever chunkserver leads its copyset."""
        meta = tickets.READ.pack(offset, length, *(margins or (0, 0))) + part.ticket
        while True:
            for name in CHUNKSERVERS:
                channel = self.channels.channel(f"{name}:{part.address.partition(':')[2]}")
                try:
                    return bytes((await channel.call(MessageType.TICKET_READ, meta, timeout=60)).payload)
                except NotLeader, Unavailable:
                    await asyncio.sleep(0.1)


async def two_tenants(scenario: Scenario) -> tuple[Tenant, Tenant]:
    """Return mounts of two file systems on the same store."""
    administrator = Tenant(scenario, 2, 0).store
    await retry(administrator.prepare)
    await retry(partial(administrator.put, MARKER_NAME, b"mark"))
    return Tenant(scenario, 1, 11), Tenant(scenario, 2, 12)


async def assert_refused(work: Awaitable[Any], text: str, error: type[Exception] = PermissionDenied) -> None:
    try:
        await work
    except error as found:
        assert text in str(found)
    else:
        raise AssertionError(f"a request was served that should have been refused with {text!r}")


def place_of(part: ObjectPart) -> tuple[int, int]:
    ticket = tickets.verify(part.ticket, None, None)
    return ticket.chunk, ticket.offset


async def attacks(scenario: Scenario) -> None:
    mount, other = await two_tenants(scenario)
    await mount.write(SIZE)
    part = await mount.ticket()
    for at in range(len(part.ticket)):
        forged = part.ticket[:at] + bytes([part.ticket[at] ^ 1]) + part.ticket[at + 1 :]
        await assert_refused(mount.use(ObjectPart(part.address, part.length, forged)), "not signed")
    await assert_refused(mount.use(ObjectPart(part.address, part.length, part.ticket[:20])), "not signed")
    for stranger in (other, Tenant(scenario, 1, 13), Tenant(scenario, 2, 11)):
        await assert_refused(stranger.use(part), "not signed")
    assert await other.store.request_tickets(mount.names) == [[]]
    foreign = ObjectServerClient(SERVICE, 1, other.channels, lambda: asyncio.sleep(0))
    await assert_refused(retry(partial(foreign.request_tickets, mount.names)), "the token is for")

    # The last block also holds the object's footer.
    for widened in (
        (0, SIZE + 1),
        (4 * BLOCK_SIZE, 1),
        (0, BLOCK_SIZE, BLOCK_SIZE, 0),
        (0, BLOCK_SIZE, 0, 3 * BLOCK_SIZE),
    ):
        await assert_refused(mount.use(part, *widened), "outside the ticket")
    await assert_refused(mount.use(part, 1, 1), "not aligned", InvalidArgument)

    ticket = tickets.verify(part.ticket, None, None)
    channel = mount.channels.channel(part.address)
    header = CHUNK.pack(
        ticket.group, ticket.chunk, ticket.volume, ticket.epoch, ticket.generation, ticket.offset, BLOCK_SIZE, 0,
        ticket.next_seq, 0,
    )  # fmt: skip
    for meta in (header, part.ticket):
        await assert_refused(channel.call(MessageType.CHUNK_WRITE, meta, bytes(BLOCK_SIZE), timeout=5), "volume token")
        await assert_refused(channel.call(MessageType.CHUNK_DISCARD, meta, timeout=5), "volume token")
    await assert_refused(channel.call(MessageType.CHUNK_READ, header, timeout=5), "the token is for")
    assert await mount.use(part, 0, SIZE) == mount.data

    keyring = Keyring.load(KEYRING)
    reader = TokenClaims(SCOPE, 1, 11, "rw", 0.0)
    lasting = tickets.verify(part.ticket, keyring, reader)
    lasting.expires += 3600
    signed = tickets.READ.pack(0, BLOCK_SIZE, 0, 0) + tickets.sign(lasting, keyring, reader)
    await assert_refused(channel.call(MessageType.TICKET_READ, signed, timeout=5), "valid for longer")

    await scenario.store.put(release_marker(11), b"")
    await assert_refused(mount.store.request_tickets(mount.names), "released")
    await asyncio.sleep(tickets.LIFETIME + 2)
    await assert_refused(mount.use(part), "expired")


def test_ticket_allows_only_its_reader_to_read_only_its_range_for_a_limited_time() -> None:
    run(attacks)


async def flood(kind: MessageType, monkeypatch: pytest.MonkeyPatch, scenario: Scenario) -> None:
    """Many reads arrive in one packet, so the chunkserver handles all of them before it can send any reply."""
    mount = Tenant(scenario, 1, 11)
    count = 12
    await mount.write(FLOOD_SIZE)
    part = await mount.ticket()
    ticket = tickets.verify(part.ticket, None, None)
    channels = mount.channels
    writer = (ticket.volume, ticket.epoch, ticket.generation)
    meta = {
        MessageType.TICKET_READ: tickets.READ.pack(0, FLOOD_SIZE, 0, 0) + part.ticket,
        MessageType.CHUNK_READ: CHUNK.pack(ticket.group, ticket.chunk, *writer, ticket.offset, FLOOD_SIZE, 0, 0, 0),
        MessageType.CHUNK_READV: VECTOR.pack(ticket.group, *writer, 0, 0)
        + EXTENT.pack(ticket.chunk, 0, ticket.offset, FLOOD_SIZE),
        MessageType.CHUNK_CHECKSUMS: msgspec.msgpack.encode({"group": ticket.group, "chunk": ticket.chunk}),
    }[kind]
    if kind != MessageType.TICKET_READ:
        token = Keyring.load(KEYRING).sign(
            f"volume:{ticket.volume}", epoch=ticket.epoch, rights="rw", expires=ticket.expires
        )
        channels = scenario.cluster.channels(lambda: token)
    read = partial(channels.channel(part.address).call, kind, meta, timeout=60)

    async def failing_read(*_: Any) -> None:
        raise Unavailable("the read has failed")

    monkeypatch.setattr(reply_limits, "GUARANTEED_REPLY_BYTES", 2 * FLOOD_SIZE)
    monkeypatch.setattr(reply_limits, "MAX_REPLY_BYTES", 4 * FLOOD_SIZE)
    for case in ("cached", "on disk", "failing"):
        # These fail if earlier requests still count.
        for _ in range(count):
            assert len((await read()).payload) == FLOOD_SIZE
        with pytest.MonkeyPatch.context() as patch:
            if case != "cached":
                patch.setattr(ReadHandlers, "read_without_waiting", lambda *_: None)
                patch.setattr(ReadHandlers, "_read_into", lambda *_: False)
            if case == "failing":
                patch.setattr(ReadHandlers, "read_range", failing_read)
            results = await asyncio.gather(*[read() for _ in range(count)], return_exceptions=True)
        assert 0 < sum(isinstance(each, Overloaded) for each in results) < count, case
    await read()


@pytest.mark.parametrize("kind", ["TICKET_READ", "CHUNK_READ", "CHUNK_READV", "CHUNK_CHECKSUMS"])
def test_chunkserver_limits_the_memory_for_replies(kind: str, monkeypatch: pytest.MonkeyPatch) -> None:
    run(partial(flood, MessageType[kind], monkeypatch))


async def reuse_blocks(mount: Tenant, other: Tenant, part: ObjectPart) -> None:
    """Delete the mount's object, and store one of the other tenant in the same blocks."""
    await retry(partial(mount.store.delete, mount.names))
    await other.write(SIZE)
    ((theirs,),) = await retry(partial(other.store.request_tickets, other.names))
    assert place_of(theirs) == place_of(part), "the blocks were not reused"


async def reused_blocks(scenario: Scenario) -> None:
    """The tickets do not expire here, as if the clocks were wrong."""
    mount, other = await two_tenants(scenario)
    world = scenario.world

    async def new_ticket() -> ObjectPart:
        await mount.write(SIZE)
        return await mount.ticket()

    async def restart_leader(part: ObjectPart) -> None:
        (leader,) = (each.process for each in world.chunkservers if part.address.startswith(each.process.name))
        world.scheduler.later(0, partial(world.kill, leader, power=True))
        world.scheduler.later(5, leader.start)
        await asyncio.sleep(15)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(tickets, "LIFETIME", 1e6)
        patch.setattr(tickets, "MAX_REMAINING_SECONDS", 2e6)
        await reuse_blocks(mount, other, part := await new_ticket())
        await assert_refused(mount.use(part), "freed")
        # Neither a new leader nor one that has dropped its records has seen the discard.
        await restart_leader(part)
        await assert_refused(mount.use(part), "freed")
        patch.setattr(ticket_revocations, "MAX_RECORDS", 0)
        await reuse_blocks(mount, other, part := await new_ticket())
        await assert_refused(mount.use(part), "freed")
        patch.setattr(ticket_revocations, "MAX_RECORDS", 100)

        # A former leader has missed the discard when it leads again.
        part = await new_ticket()
        group = tickets.verify(part.ticket, None, None).group
        for has_moved in (False, True):
            (leader,) = (each for each in world.chunkservers if each.host.status(group).role.value == "leader")
            first, *others = sorted(world.chunkservers, key=lambda each: not part.address.startswith(each.process.name))
            target = (first if has_moved else others[0]).host.member_id
            assert leader.process.loop is not None
            leader.process.loop.call_soon(leader.host.transfer_leader, group, target)
            await asyncio.sleep(0.5)
            if not has_moved:
                await reuse_blocks(mount, other, part)
        assert first.host.status(group).role.value == "leader"
        await assert_refused(mount.use(part), "freed")

        # The blocks are reused while a read waits for the disk.
        part = await new_ticket()
        read_range = ReadHandlers.read_range
        is_waiting = [True]

        async def slow_read(*arguments: Any) -> Any:
            while is_waiting:
                await asyncio.sleep(0.1)
            return await read_range(*arguments)

        patch.setattr(ReadHandlers, "read_without_waiting", lambda *_: None)
        patch.setattr(ReadHandlers, "read_range", slow_read)
        reading = asyncio.ensure_future(mount.use(part))
        await asyncio.sleep(1)
        await reuse_blocks(mount, other, part)
        is_waiting.clear()
        await assert_refused(reading, "freed")


def test_ticket_never_shows_data_that_another_tenant_stored_in_its_blocks() -> None:
    run(reused_blocks)


async def takeover(scenario: Scenario) -> None:
    """The former object server keeps running with an outdated index, and issues tickets."""
    mount, other = await two_tenants(scenario)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(tickets, "LIFETIME", 1e6)
        patch.setattr(tickets, "MAX_REMAINING_SECONDS", 2e6)
        await mount.write(SIZE)
        part, (former, _) = await mount.ticket(), scenario.attachment()
        scenario.cut([former], {*CHUNKSERVERS, *MDS_MEMBERS, *SERVERS, "program"} - {former})
        await scenario.longest_wait(1)
        assert scenario.attachment()[0] != former
        await assert_refused(mount.use(part), "fenced")
        scenario.cut([former], {*CHUNKSERVERS, *MDS_MEMBERS, *SERVERS} - {former})
        stale = ObjectServerClient(f"{former}:6900", 1, mount.channels, lambda: asyncio.sleep(0))
        ((late,),) = await retry(partial(stale.request_tickets, mount.names))
        await assert_refused(mount.use(late), "fenced")
        scenario.cut([], [])
        await asyncio.sleep(70)
        await other.write(SIZE)
        await other.wait_for_direct_reads()


def test_takeover_revokes_the_tickets_of_the_former_object_server() -> None:
    run(takeover)


async def ranges(scenario: Scenario) -> None:
    mount = Tenant(scenario, 1, 11)
    await mount.write(size := 4 * OBJECT_SIZE + PIECE_SIZE + 5000)
    await mount.wait_for_direct_reads()
    (crossing,) = await mount.store.request_tickets(mount.names[3:4])
    assert len(crossing) == 2, "no object lies in two chunks"
    border = 3 * OBJECT_SIZE + crossing[0].length

    async def check_ranges() -> None:
        for start, end, transferred in (
            (0, BLOCK_SIZE, BLOCK_SIZE),
            (PIECE_SIZE + 8192, PIECE_SIZE + 12288, BLOCK_SIZE),
            (PIECE_SIZE - 1, PIECE_SIZE + 1, 2 * BLOCK_SIZE),
            (OBJECT_SIZE - 1, OBJECT_SIZE, BLOCK_SIZE),
            (border, border + 1, PIECE_SIZE),
            (3 * OBJECT_SIZE, 4 * OBJECT_SIZE, OBJECT_SIZE),
            (size - 5000, size - 4999, 5000),
            (size - 1, size, 5000 - BLOCK_SIZE),
        ):
            before = mount.reader.read_bytes
            assert await mount.read(start, end), (start, end)
            assert mount.reader.read_bytes - before == transferred

    await mount.read(border, border + 1)
    await check_ranges()
    request = snapshots_pb2.CreateRequest(volumes=[pb.VolumeRef(path="/store")], name="first", skip_flush=True)
    await scenario.cluster.mds.snapshots.Create(request, timeout=30)
    await check_ranges()

    # New data is in the layer that follows the snapshot.
    await mount.write(2 * PIECE_SIZE)
    assert await mount.read()
    # Other data under the same name stands for any fault that the chunkserver cannot notice.
    await mount.store.put(mount.names[0], mount.data[: PIECE_SIZE - 1] + b"?" + mount.data[PIECE_SIZE:])
    for _ in range(2):
        assert await read_directly(mount._stores, INO, mount.slice, 0, BLOCK_SIZE) is None
    assert await mount.read(PIECE_SIZE, PIECE_SIZE + 1)


def test_small_reads_transfer_little_and_are_verified_also_with_a_snapshot_of_the_volume(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("tests.simulation.cluster.world.SEGMENT", 8 * MiB)
    run(ranges, disk_size=2048 * MiB)


async def faults(scenario: Scenario) -> None:
    mount = Tenant(scenario, 1, 11)
    world = scenario.world
    await mount.write(SIZE)

    async def delay_of_reads(reader: Tenant) -> float:
        """Read for a minute, and return the seconds that this took beyond the same reads from the object server."""
        delay = 0.0
        for _ in range(60):
            began = world.scheduler.time
            assert not await reader.read()
            middle = world.scheduler.time
            await reader.store.get(reader.names[0], 0, PIECE_SIZE)
            delay += middle - began - (world.scheduler.time - middle)
            await asyncio.sleep(1)
        return delay

    scenario.cut(["program"], CHUNKSERVERS)
    assert await delay_of_reads(mount) < 0.5
    scenario.cut([], [])
    await mount.wait_for_direct_reads()
    scenario.cut(["program"], CHUNKSERVERS)
    assert await delay_of_reads(mount) < TIMEOUT + 0.5
    scenario.cut([], [])
    await mount.wait_for_direct_reads()

    ((part,),) = await mount.store.request_tickets(mount.names)
    (leader,) = (each.process for each in world.chunkservers if part.address.startswith(each.process.name))
    world.scheduler.later(0, partial(world.kill, leader, power=True, silent=60))
    await asyncio.sleep(0.1)
    await mount.wait_for_direct_reads()
    await asyncio.sleep(100)
    assert not mount.reader._tickets and not mount.reader._connections._channels._channels


def test_mount_that_cannot_reach_a_chunkserver_reads_through_the_object_server_without_delay() -> None:
    run(faults)


SCENARIOS = {"ticket attacks": attacks, "reused blocks": reused_blocks}
"""The scenarios that detect mutations, by the name with which a mutation selects one."""


async def encrypted_ranges(scenario: Scenario) -> None:
    mount = Tenant(scenario, 1, 11)
    mount.cipher = FileCipher(bytes(32))
    size = OBJECT_SIZE + ENCRYPTION_UNIT + 5
    await mount.write(size)
    await mount.wait_for_direct_reads()
    for start, end, transferred in (
        (0, BLOCK_SIZE, ENCRYPTION_UNIT + BLOCK_SIZE),
        (ENCRYPTION_UNIT - 1, ENCRYPTION_UNIT + 1, 2 * ENCRYPTION_UNIT + BLOCK_SIZE),
        (OBJECT_SIZE - 1, OBJECT_SIZE, ENCRYPTION_UNIT + BLOCK_SIZE),
        (0, OBJECT_SIZE, OBJECT_SIZE + BLOCK_SIZE),
        (size - 1, size, 2 * TAG_BYTES + 5),
    ):
        before = mount.reader.read_bytes
        assert await mount.read(start, end), (start, end)
        assert mount.reader.read_bytes - before == transferred
        assert await read_from_store(mount._stores, INO, mount.slice, start, end) == mount.data[start:end]
    await mount.store.put(mount.names[1], await mount.store.get(mount.names[0], 0, mount.slice.object_size(1)))
    for _ in range(2):
        assert await read_directly(mount._stores, INO, mount.slice, OBJECT_SIZE, OBJECT_SIZE + 1) is None


def test_reads_of_an_encrypted_slice_transfer_only_the_units_that_they_need(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("tests.simulation.cluster.world.SEGMENT", 8 * MiB)
    run(encrypted_ranges, disk_size=2048 * MiB)
