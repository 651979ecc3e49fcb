"""Test writes with tickets against real object servers and chunkservers: attacks, faults and the fallback to PUT."""

import asyncio
import random
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import partial

import pytest
from crc32c import crc32c

from curve_storage.block.chunkserver.disk.block_bitmap import mask_of
from curve_storage.block.chunkserver.write_handlers import WriteHandlers
from curve_storage.block.client.snapshot_reader import SnapshotReader
from curve_storage.consensus.multiraft import engine
from curve_storage.errors import (
    CurveError,
    Fenced,
    InvalidArgument,
    NoSpace,
    NotFound,
    NotLeader,
    OldSequence,
    PermissionDenied,
    StoreReadOnly,
    Unavailable,
)
from curve_storage.fs.client.stores import StoreSet
from curve_storage.fs.objectserver import maintenance
from curve_storage.fs.objectserver.volume_backend import repair, uploads
from curve_storage.fs.objectserver.volume_backend.uploads import MAX_UPLOADS_PER_MOUNT, UPLOAD_SECONDS
from curve_storage.fs.protocol.model import OBJECT_SIZE, encrypted_size
from curve_storage.fs.protocol.requests.base import SCOPE
from curve_storage.objectstore.api import MARKER_NAME, release_marker
from curve_storage.objectstore.direct_writer import DirectWriter
from curve_storage.objectstore.objectserver_client import ObjectServerClient
from curve_storage.objectstore.protocol import ObjectPart
from curve_storage.proto import filesystems_pb2, snapshots_pb2
from curve_storage.proto import mds_pb2 as pb
from curve_storage.units import BLOCK_SIZE, MAX_OBJECT_SIZE, KiB, MiB
from curve_storage.wire import tickets, write_tickets
from curve_storage.wire.messages import ChunkMeta, MessageType
from curve_storage.wire.token import Keyring
from tests.simulation.cluster.world import KEYRING
from tests.simulation.fs.object_servers import CHUNKSERVERS, MDS_MEMBERS, SERVERS, SERVICE, Scenario, retry, run
from tests.simulation.scenarios.test_direct_reads import assert_refused

SIZE = 3 * BLOCK_SIZE + 100
DIRECT_SIZE = 3 * BLOCK_SIZE
"""The part of such an object that its ticket covers."""
GARBAGE = b"x" * DIRECT_SIZE


@pytest.fixture(autouse=True)
def _small_objects(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("curve_storage.objectstore.direct_writer.MIN_DIRECT_SIZE", BLOCK_SIZE)


@dataclass
class Upload:
    """An upload that has begun, of an object that needs one ticket."""

    name: str
    data: bytes
    part: ObjectPart

    @property
    def write(self) -> ChunkMeta:
        return write_tickets.verify_ticket(self.part.ticket, None, None).write

    @property
    def place(self) -> tuple[int, int]:
        return self.write.chunk, self.write.offset


class Mount:
    """One mount of a file system, which may also send requests that a real mount would not."""

    def __init__(self, scenario: Scenario, filesystem: int, session: int, rights: str = "rw") -> None:
        cluster = scenario.cluster
        self._session = session
        self._names = 0
        expires = cluster.clock.wall() + 86400
        token = Keyring.load(KEYRING).sign(f"{SCOPE}:{filesystem}", epoch=session, rights=rights, expires=expires)
        self.channels = cluster.channels(lambda: token)
        self.store = ObjectServerClient(SERVICE, filesystem, self.channels, lambda: asyncio.sleep(0))
        self.writer = DirectWriter(self.store, cluster.channels(lambda: token))
        record = filesystems_pb2.Filesystem(id=filesystem, store=f"curve://{SERVICE}")
        self._stores = StoreSet(record, lambda _: self.store, connect_writer=lambda _: self.writer)
        self.objects: dict[str, bytes] = {}

    def new_object(self, size: int = SIZE) -> tuple[str, bytes]:
        self._names += 1
        name = f"{self._session:016x}/o{self._names}"
        return name, random.Random(name).randbytes(size)

    async def put(self, size: int = SIZE) -> bool:
        """Store a new object as a mount does, and return whether it went directly to the chunkservers."""
        name, data = self.new_object(size)
        before = self.writer.written_bytes
        await retry(partial(self._stores.put, 0, name, data))
        self.objects[name] = data
        return self.writer.written_bytes > before

    async def wait_for_direct_writes(self) -> None:
        for _ in range(80):
            if await self.put():
                return
            await asyncio.sleep(1)
        raise AssertionError("writes still go through the object server")

    async def begin(self) -> Upload:
        name, data = self.new_object()
        (part,) = await retry(partial(self.store.begin_upload, name, SIZE))
        return Upload(name, data, part)

    async def send(self, part: ObjectPart, data: bytes, *checksums: int) -> bytes:
        """Present a ticket to whichever chunkserver leads its copyset, and return the receipt."""
        meta = write_tickets.CHECKSUMS.pack(*(checksums or (0, crc32c(data)))) + part.ticket
        names = sorted(CHUNKSERVERS, key=lambda name: not part.address.startswith(name))
        while True:
            for name in names:
                channel = self.channels.channel(f"{name}:{part.address.partition(':')[2]}")
                try:
                    return bytes((await channel.call(MessageType.TICKET_WRITE, meta, data, timeout=60)).meta)
                except NotLeader, Unavailable:
                    await asyncio.sleep(0.1)

    async def commit(self, upload: Upload, receipt: bytes) -> None:
        rest = upload.data[DIRECT_SIZE:]
        await self.store.commit_upload(upload.name, [receipt], rest, crc32c(upload.data))
        self.objects[upload.name] = upload.data

    async def finish(self, upload: Upload) -> None:
        await self.commit(upload, await self.send(upload.part, upload.data[:DIRECT_SIZE]))

    async def check_objects(self) -> None:
        for name, data in self.objects.items():
            assert await retry(partial(self.store.get, name, 0, MAX_OBJECT_SIZE)) == data, f"{name} has changed"


async def two_mounts(scenario: Scenario) -> tuple[Mount, Mount]:
    """Return mounts of two file systems on the same store."""
    administrator = Mount(scenario, 2, 0).store
    await retry(administrator.prepare)
    await retry(partial(administrator.put, MARKER_NAME, b"mark"))
    return Mount(scenario, 1, 11), Mount(scenario, 2, 12)


@contextmanager
def tickets_never_expire() -> Iterator[pytest.MonkeyPatch]:
    """Make the chunkservers accept tickets of any age, as if their clocks had stopped."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(tickets, "is_current", lambda *_: True)
        yield patch


async def restart_leader(scenario: Scenario, part: ObjectPart) -> None:
    world = scenario.world
    (leader,) = (each.process for each in world.chunkservers if part.address.startswith(each.process.name))
    world.scheduler.later(0, partial(world.kill, leader, power=True))
    world.scheduler.later(5, leader.start)
    await asyncio.sleep(15)


def with_flipped_bits(encoded: bytes) -> list[bytes]:
    return [encoded[:at] + bytes([encoded[at] ^ 1]) + encoded[at + 1 :] for at in range(len(encoded))]


async def stolen_tickets(scenario: Scenario) -> None:
    mount, other = await two_mounts(scenario)
    await mount.finish(await mount.begin())
    upload = await mount.begin()
    part = upload.part
    for stranger in (other, Mount(scenario, 1, 13), Mount(scenario, 2, 11)):
        await assert_refused(stranger.send(part, GARBAGE), "not signed")
    ((for_reading,),) = await mount.store.request_tickets(list(mount.objects)[-1:])
    for forged in (*with_flipped_bits(part.ticket), part.ticket[:20], for_reading.ticket):
        await assert_refused(mount.send(ObjectPart(part.address, part.length, forged), GARBAGE), "not signed")
    channel = mount.channels.channel(part.address)
    read = tickets.READ.pack(0, BLOCK_SIZE, 0, 0) + part.ticket
    await assert_refused(channel.call(MessageType.TICKET_READ, read, timeout=5), "not signed")
    for data in (GARBAGE[:BLOCK_SIZE], GARBAGE + bytes(BLOCK_SIZE)):
        await assert_refused(mount.send(part, data), "exactly the range")
    await assert_refused(mount.send(part, GARBAGE, 0, crc32c(GARBAGE) ^ 1), "checksum")
    receipt = await mount.send(part, upload.data[:DIRECT_SIZE])
    thief = Mount(scenario, 1, 13)
    await assert_refused(thief.commit(upload, receipt), "another mount's session")
    await assert_refused(thief.commit(await thief.begin(), receipt), "not signed")
    await mount.commit(upload, receipt)

    await assert_refused(Mount(scenario, 1, 13).store.begin_upload(upload.name, SIZE), "another mount's session")
    await assert_refused(Mount(scenario, 1, 11, "r").store.begin_upload(upload.name, SIZE), "")
    await assert_refused(mount.store.begin_upload(release_marker(11), SIZE), "administrator")
    await assert_refused(mount.store.begin_upload(MARKER_NAME, SIZE), "not a valid", InvalidArgument)
    await mount.check_objects()

    upload, unused = await mount.begin(), await mount.begin()
    receipt = await mount.send(upload.part, upload.data[:DIRECT_SIZE])
    await scenario.store.put(release_marker(11), b"")
    await assert_refused(mount.commit(upload, receipt), "released")
    await asyncio.sleep(tickets.LIFETIME + 2)
    await assert_refused(mount.send(unused.part, GARBAGE), "expired")


def test_ticket_allows_only_its_mount_to_write_only_its_range_for_a_limited_time() -> None:
    run(stolen_tickets)


async def false_receipts(scenario: Scenario) -> None:
    """A mount tries to publish blocks that it has not written, or with a checksum that they do not have."""
    mount, _ = await two_mounts(scenario)
    upload, decoy = await mount.begin(), await mount.begin()
    rest = upload.data[DIRECT_SIZE:]
    refuse = partial(assert_refused, text="do not match", error=InvalidArgument)
    await refuse(mount.commit(upload, await mount.send(decoy.part, upload.data[:DIRECT_SIZE])))
    invented = write_tickets.Receipt(upload.write, 0, crc32c(upload.data[:DIRECT_SIZE]))
    for forged in (write_tickets.sign_receipt(invented, None, None), upload.part.ticket):
        await assert_refused(mount.commit(upload, forged), "not signed")
    await assert_refused(mount.store.commit_upload(upload.name, [], upload.data, 0), "malformed", InvalidArgument)
    await assert_refused(mount.store.get(upload.name, 0, SIZE), "no such object", NotFound)

    receipt = await mount.send(upload.part, upload.data[:DIRECT_SIZE])
    for forged in with_flipped_bits(receipt):
        await assert_refused(mount.commit(upload, forged), "not signed")
    for data in (upload.data[:-1], upload.data + b"x"):
        await refuse(mount.store.commit_upload(upload.name, [receipt], data[DIRECT_SIZE:], crc32c(data)))
    corrupted = mount.store.commit_upload(upload.name, [receipt], bytes(len(rest)), crc32c(upload.data))
    await assert_refused(corrupted, "in transit", Unavailable)
    await mount.commit(upload, receipt)
    await assert_refused(mount.commit(upload, receipt), "has ended", NotFound)

    upload = await mount.begin()
    receipt = await mount.send(upload.part, GARBAGE, 7, crc32c(GARBAGE, 7))
    await refuse(mount.store.commit_upload(upload.name, [receipt], rest, crc32c(GARBAGE + rest, 7)))
    await mount.check_objects()


def test_object_exists_only_with_a_receipt_for_all_of_its_data() -> None:
    run(false_receipts)


async def replayed_tickets(scenario: Scenario) -> None:
    mount, other = await two_mounts(scenario)
    with tickets_never_expire():
        # An earlier upload is still open, so the low-water mark does not pass the tickets below.
        await other.begin()
        upload = await mount.begin()
        # Both requests are proposed before the first is applied.
        first = asyncio.ensure_future(mount.send(upload.part, upload.data[:DIRECT_SIZE]))
        await assert_refused(asyncio.ensure_future(mount.send(upload.part, GARBAGE)), "has been used")
        await mount.commit(upload, await first)
        await assert_refused(mount.send(upload.part, GARBAGE), "has been used")
        await restart_leader(scenario, upload.part)
        await assert_refused(mount.send(upload.part, GARBAGE), "has been used")
        await mount.check_objects()

        await retry(partial(mount.store.delete, [upload.name]))
        theirs = await other.begin()
        assert theirs.place == upload.place, "the blocks were not reused"
        await other.finish(theirs)
        for _ in range(2):
            await assert_refused(mount.send(upload.part, GARBAGE), "has been used")
            await asyncio.sleep(UPLOAD_SECONDS)
            await other.put()
        await other.check_objects()


def test_ticket_writes_only_once() -> None:
    run(replayed_tickets)


async def late_tickets(scenario: Scenario) -> None:
    """A mount keeps a ticket until its upload has been abandoned, and another tenant has the blocks."""
    mount, other = await two_mounts(scenario)

    async def assert_harmless(late: Upload, *, elects: bool = False) -> None:
        while (theirs := await other.begin()).place < late.place:
            await other.finish(theirs)
        assert theirs.place == late.place, "the blocks were not reused"
        await other.finish(theirs)
        if elects:
            await restart_leader(scenario, late.part)
        await assert_refused(mount.send(late.part, GARBAGE), "revoked")
        await other.check_objects()

    async def begin_twice() -> Upload:
        """Abandon an upload, while an earlier one keeps the low-water mark from passing its ticket."""
        await mount.begin()
        late = await mount.begin()
        await mount.store.begin_upload(late.name, 0)
        return late

    with tickets_never_expire() as patch:
        late = await mount.begin()
        await asyncio.sleep(UPLOAD_SECONDS + 1)
        await assert_harmless(late)
        await assert_harmless(await begin_twice(), elects=True)
        await asyncio.sleep(UPLOAD_SECONDS + 1)

        # The leader's disk is full when the revocation first arrives.
        discard = WriteHandlers._discard
        refusals = [StoreReadOnly("the disk is full")]

        def refuse_once(*arguments: object, **options: object) -> None:
            if refusals:
                raise refusals.pop()
            discard(*arguments, **options)

        patch.setattr(WriteHandlers, "_discard", refuse_once)
        await assert_harmless(await begin_twice())
        assert not refusals

        # The revocation cannot reach the chunkservers for a while, but the mount can.
        late = await mount.begin()
        await asyncio.sleep(UPLOAD_SECONDS - 1)
        scenario.cut(SERVERS, CHUNKSERVERS)
        await asyncio.sleep(2)
        places = [(await other.begin()).place for _ in range(6)]
        assert late.place not in places, "the blocks are free before the ticket is revoked"
        receipt = await mount.send(late.part, late.data[:DIRECT_SIZE])
        scenario.cut([], [])
        await assert_refused(mount.commit(late, receipt), "has ended", NotFound)


def test_ticket_of_an_abandoned_upload_never_overwrites_another_object() -> None:
    run(late_tickets)


async def abandoned_uploads(scenario: Scenario) -> None:
    mount, other = await two_mounts(scenario)
    before = await mount.store.space()
    begun = [await mount.begin() for _ in range(MAX_UPLOADS_PER_MOUNT)]
    await mount.send(begun[0].part, GARBAGE)
    assert not await mount.store.begin_upload(mount.new_object()[0], SIZE), "a mount can reserve the whole store"
    await other.begin()
    assert (await mount.store.space()).free < before.free
    await asyncio.sleep(UPLOAD_SECONDS + 1)
    assert await mount.store.space() == before, "abandoned uploads still take space"
    write = begun[0].write
    for machine in scenario.world.chunkservers:
        chunk = machine.server.copysets.by_group[write.group].chunks.get(write.chunk)
        assert chunk is None or not chunk.written_mask & mask_of(write.offset, write.length), "their data remains"

    # The fallback does not wait for that.
    upload = await mount.begin()
    await mount.store.put(upload.name, upload.data)
    await mount.store.delete([upload.name])
    assert await mount.store.space() == before


def test_abandoned_uploads_free_their_space() -> None:
    run(abandoned_uploads)


async def takeover(scenario: Scenario) -> None:
    """The former object server keeps running with an outdated index, and issues tickets."""
    mount, other = await two_mounts(scenario)
    with tickets_never_expire():
        used, unused = await mount.begin(), await mount.begin()
        receipt = await mount.send(used.part, used.data[:DIRECT_SIZE])
        former, _ = scenario.attachment()
        scenario.cut([former], {*CHUNKSERVERS, *MDS_MEMBERS, *SERVERS, "program"} - {former})
        for _ in range(4):
            await other.put()
        assert scenario.attachment()[0] != former
        await assert_refused(mount.send(unused.part, GARBAGE), "newer writer", Fenced)
        await assert_refused(retry(partial(mount.commit, used, receipt)), "has ended", NotFound)

        scenario.cut([former], {*CHUNKSERVERS, *MDS_MEMBERS, *SERVERS} - {former})
        stale = ObjectServerClient(f"{former}:6900", 1, mount.channels, lambda: asyncio.sleep(0))
        (late,) = await retry(partial(stale.begin_upload, mount.new_object()[0], SIZE))
        await assert_refused(mount.send(late, GARBAGE), "newer writer", Fenced)
        scenario.cut([], [])
        await asyncio.sleep(70)
        await other.wait_for_direct_writes()
        await other.check_objects()


def test_takeover_revokes_the_tickets_of_the_former_object_server() -> None:
    run(takeover)


async def assert_store_intact(scenario: Scenario) -> None:
    """Compare the index with the footers, and the checksum of each object with its data."""
    async with maintenance.open_exclusively(scenario.cluster, "/store") as volume:
        report = await repair.check(volume, "/store")
    assert (report.index_problems, report.damaged) == ([], [])


async def large_objects(scenario: Scenario) -> None:
    mount = Mount(scenario, 1, 11)
    await mount.wait_for_direct_writes()
    for size in (OBJECT_SIZE, encrypted_size(OBJECT_SIZE), MiB - 1, OBJECT_SIZE - 10, OBJECT_SIZE):
        await mount.put(size)
    parts = await mount.store.request_tickets(list(mount.objects)[-5:])
    assert any(len(each) == 2 for each in parts), "no object lies in two chunks"
    assert mount.writer.written_bytes > 4 * OBJECT_SIZE

    request = snapshots_pb2.CreateRequest(volumes=[pb.VolumeRef(path="/store")], name="first", skip_flush=True)
    await scenario.cluster.mds.snapshots.Create(request, timeout=30)
    assert not await mount.put(MiB), "a ticket from before the snapshot has changed it"
    assert await mount.put(OBJECT_SIZE)
    await mount.check_objects()
    await assert_store_intact(scenario)


def test_large_objects_are_written_directly_also_with_a_snapshot_of_the_volume(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("tests.simulation.cluster.world.SEGMENT", 16 * MiB)
    run(large_objects, disk_size=2048 * MiB)


async def rebuilt_replica(scenario: Scenario) -> None:
    """A replica misses the use of one ticket and the revocation of another, gets a Raft snapshot, and then leads."""
    mount, other = await two_mounts(scenario)
    world = scenario.world
    with tickets_never_expire() as patch:
        patch.setattr(engine, "MAX_RETAINED_EXTERNAL_ENTRIES", 1)
        patch.setattr(uploads, "UPLOAD_SECONDS", 400.0)
        # This upload stays open, so the low-water mark does not pass the tickets below.
        unused = await mount.begin()
        group = unused.write.group
        lagging = next(each for each in world.chunkservers if not unused.part.address.startswith(each.process.name))
        world.scheduler.later(0, partial(world.kill, lagging.process, power=True))
        await asyncio.sleep(5)
        used, revoked = await mount.begin(), await mount.begin()
        await mount.finish(used)
        await mount.store.begin_upload(revoked.name, 0)
        for size in (SIZE, *[260 * KiB] * 4):
            await other.put(size)
        # A large discard causes a checkpoint, after which the leader drops the log entries.
        await other.store.delete([other.objects.popitem()[0]])
        await asyncio.sleep(40)
        world.scheduler.later(0, lagging.process.start)
        await asyncio.sleep(20)
        assert any("sending a snapshot" in line for line in world.trace)
        while not lagging.server.copysets.by_group[group].leader:
            (leader,) = (each for each in world.chunkservers if each.server.copysets.by_group[group].leader)
            leader.process.loop.call_soon(leader.host.transfer_leader, group, lagging.host.member_id)
            await asyncio.sleep(0.5)
        for upload in (used, revoked):
            await assert_refused(mount.send(upload.part, GARBAGE), "used or revoked")
        await mount.finish(unused)
        await mount.check_objects()
        await other.check_objects()


def test_leader_that_was_rebuilt_from_a_snapshot_refuses_used_tickets(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("tests.simulation.cluster.world.SEGMENT", MiB)
    run(rebuilt_replica, disk_size=2048 * MiB)


async def backed_up_store(scenario: Scenario) -> None:
    mount = Mount(scenario, 1, 11)
    volume = pb.VolumeRef(path="/store")

    async def take_snapshot(name: str) -> int:
        request = snapshots_pb2.CreateRequest(volumes=[volume], name=name, skip_flush=True)
        return (await scenario.cluster.mds.snapshots.Create(request, timeout=30)).snapshots[0].sn

    async def read_changes(name: str, base_sn: int) -> bytes:
        """Read what an incremental backup would."""
        reader = await SnapshotReader.open(scenario.cluster, snapshots_pb2.SnapshotRef(volume=volume, name=name))
        changes = [bytes(await reader.read(*extent)) async for extent in reader.extents(base_sn, 0)]
        await reader.close()
        return b"".join(changes)

    first = await take_snapshot("first")
    await mount.wait_for_direct_writes()
    between, late = await mount.begin(), await mount.begin()
    receipt = await mount.send(between.part, between.data[:DIRECT_SIZE])
    await take_snapshot("second")
    changes = await read_changes("second", first)
    assert between.data[:DIRECT_SIZE] in changes
    await assert_refused(mount.send(late.part, GARBAGE), "", OldSequence)
    await mount.commit(between, receipt)
    await mount.store.put(late.name, late.data)
    await mount.store.delete([between.name])
    assert await mount.put()
    assert await read_changes("second", first) == changes, "the snapshot has changed"


def test_backup_of_the_volume_has_the_direct_writes_before_its_snapshot_and_no_later_ones() -> None:
    run(backed_up_store)


async def blocked_uploads(step: str, scenario: Scenario) -> None:
    """The object server's own writes wait for space in the pool, while more uploads arrive than it has room for."""
    first = Mount(scenario, 1, 11)
    await first.put()
    work = []
    for session in range(20, 30):
        mount = Mount(scenario, 1, session)
        for _ in range(MAX_UPLOADS_PER_MOUNT):
            upload = await mount.begin()
            if step == "begin":
                work.append(partial(mount.store.begin_upload, upload.name, SIZE))
            else:
                work.append(partial(mount.commit, upload, await mount.send(upload.part, upload.data[:DIRECT_SIZE])))

    def refuse(*_: object) -> None:
        raise NoSpace("the pool is full")

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(WriteHandlers, "_admit_write", refuse)
        # A change of the index is waiting, and so is every later request that must make the index durable.
        tasks = [asyncio.ensure_future(first.store.delete([first.objects.popitem()[0]]))]
        for each in work:
            await asyncio.sleep(0.01)
            tasks.append(asyncio.ensure_future(each()))
        await asyncio.sleep(1)
        for name, data in scenario.objects.items():
            assert await scenario.store.get(name, 0, len(data)) == data
    await asyncio.gather(*tasks, return_exceptions=True)
    await asyncio.sleep(UPLOAD_SECONDS)
    await first.wait_for_direct_writes()


@pytest.mark.parametrize("step", ["begin", "commit"])
def test_reads_continue_while_uploads_are_blocked(step: str) -> None:
    run(partial(blocked_uploads, step))


async def unreachable_chunkservers(scenario: Scenario) -> None:
    mount = Mount(scenario, 1, 11)
    clock = scenario.world.scheduler
    for longest_delay in (2, 8):
        scenario.cut(["program"], CHUNKSERVERS)
        began = clock.time
        for _ in range(30):
            assert not await mount.put()
            await asyncio.sleep(1)
        assert clock.time - began < 30 + 1 + longest_delay
        scenario.cut([], [])
        await mount.wait_for_direct_writes()
    await restart_leader(scenario, (await mount.begin()).part)
    await mount.wait_for_direct_writes()
    await mount.check_objects()


def test_mount_that_cannot_reach_a_chunkserver_writes_through_the_object_server() -> None:
    run(unreachable_chunkservers)


async def busy_leader(scenario: Scenario) -> None:
    """Together, the mounts send more than a leader accepts at a time."""
    mounts = [Mount(scenario, 1, session) for session in range(11, 15)]
    await mounts[0].wait_for_direct_writes()
    assert all(await asyncio.gather(*[mount.put(100 * KiB) for mount in mounts for _ in range(4)]))
    for mount in mounts:
        await mount.check_objects()


def test_mounts_wait_for_a_busy_leader_instead_of_sending_their_data_to_the_object_server() -> None:
    run(busy_leader)


async def random_faults(scenario: Scenario) -> None:
    """Two tenants write and delete, and one sends old tickets, while servers lose power."""
    mount, other = await two_mounts(scenario)
    world = scenario.world
    rng = random.Random(world.rng.getrandbits(64))
    end = world.scheduler.time + 50
    kept: list[ObjectPart] = []

    async def write(writer: Mount) -> None:
        while world.scheduler.time < end:
            # The larger size bypasses the write-ahead log.
            await writer.put(rng.choice([SIZE, SIZE, 260 * KiB]))
            if len(writer.objects) > 4:
                del writer.objects[name := rng.choice(list(writer.objects))]
                await retry(partial(writer.store.delete, [name]))
            await asyncio.sleep(rng.random() * 2)

    async def attack() -> None:
        while world.scheduler.time < end:
            with suppress(CurveError):
                kept.extend(
                    await mount.store.begin_upload(f"{11:016x}/x{rng.randrange(3)}", rng.choice([SIZE, 260 * KiB]))
                )
            if kept:
                part = rng.choice(kept[-8:])
                with suppress(PermissionDenied, Fenced):
                    await mount.send(part, b"x" * part.length)
            await asyncio.sleep(rng.random())

    async def cut_power() -> None:
        while world.scheduler.time < end:
            await asyncio.sleep(rng.uniform(4, 8))
            chunkservers = [each.process for each in world.chunkservers]
            for process in rng.choice([chunkservers, [rng.choice(chunkservers)], [scenario.pair.holder()]]):
                world.scheduler.later(0, partial(world.kill, process, power=True))
                world.scheduler.later(rng.uniform(0.5, 3), process.start)

    with tickets_never_expire():
        await asyncio.gather(write(mount), write(other), write(other), attack(), cut_power())
        await asyncio.sleep(10)
    assert other.writer.written_bytes
    await mount.check_objects()
    await other.check_objects()
    await assert_store_intact(scenario)


@pytest.mark.slow
@pytest.mark.parametrize("seed", [1, 2, 3])
def test_objects_survive_power_losses_and_a_hostile_mount(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("tests.simulation.cluster.world.SEGMENT", MiB)
    run(random_faults, seed, disk_size=2048 * MiB)


SCENARIOS = {
    "stolen write tickets": stolen_tickets,
    "false receipts": false_receipts,
    "replayed write tickets": replayed_tickets,
    "late write tickets": late_tickets,
    "abandoned uploads": abandoned_uploads,
    "blocked uploads": partial(blocked_uploads, "commit"),
    "write tickets and takeovers": takeover,
}
"""The scenarios that detect mutations, by the name with which a mutation selects one."""
