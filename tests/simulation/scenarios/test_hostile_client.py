"""Test that a client cannot use its own volume's token to read or change the chunks of other volumes."""

import asyncio
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial

import msgspec
import pytest
from msgspec.structs import replace

from curve_storage.block.client.volume import BlockVolume
from curve_storage.client import metadata_backup
from curve_storage.client.cluster import Cluster
from curve_storage.errors import ChunkNotExist, CurveError, PermissionDenied
from curve_storage.mds.volumes import chunk_ids
from curve_storage.mds.volumes.facts import VolumeFacts
from curve_storage.proto import mds_pb2 as pb
from curve_storage.units import BLOCK_SIZE, CHUNK_SIZE, GiB
from curve_storage.wire.inventory import FactsRequest
from curve_storage.wire.messages import EXTENT, VECTOR, MessageType
from tests.simulation.cluster import restore
from tests.simulation.cluster.scripted import Script, drain, scripted
from tests.simulation.cluster.steady_load import retry_until_ready

SECRET = b"precious" * (BLOCK_SIZE // 8)


@contextmanager
def refused(*errors: type[CurveError]) -> Iterator[None]:
    """Expect one of the errors. Unlike `pytest.raises`, fail with an AssertionError, which the simulator reports."""
    try:
        yield
    except errors:
        return
    raise AssertionError("a hostile request was accepted")


def perform[T](script: Script, scenario: Callable[[Script, Cluster], Awaitable[T]]) -> T:
    """Run a scenario on the client's machine. Afterwards, the script's verified writes must continue."""
    results: list[T] = []

    async def order(cluster: Cluster) -> None:
        results.append(await scenario(script, cluster))

    script.orders.append(order)
    assert script.within(300, lambda: results)
    assert script.goes_on(4)
    return results[0]


def run[T](scenario: Callable[[Script, Cluster], Awaitable[T]], *, copysets: int = 1) -> T:
    with scripted(3, copysets) as script:
        return perform(script, scenario)


async def create(cluster: Cluster, path: str) -> tuple[BlockVolume, int, int]:
    """Create a volume and write to its first chunk. Return the volume, and that chunk's copyset and ID."""
    await retry_until_ready(lambda: cluster.mds.namespace.CreateVolume(pb.CreateVolumeRequest(path=path, size=2 * GiB)))
    volume = await BlockVolume.open(cluster, path=path, timeout=30.0)
    await volume.write(0, SECRET)
    group, chunk = volume._segments.get(0)[0]
    return volume, group, chunk


async def race_with_first_writes(kind: MessageType, _script: Script, cluster: Cluster) -> int:
    """Race hostile requests against a victim's first writes, and return how many acknowledged writes were lost."""
    attacker, _, _ = await create(cluster, "/attacker")
    victim, group, first = await create(cluster, "/victim")
    payload = bytes(BLOCK_SIZE) if kind is MessageType.CHUNK_WRITE else b""

    async def attack(chunk: int, delay: float) -> None:
        await asyncio.sleep(delay)
        await attacker._data.mutate(kind, group, chunk, 0, BLOCK_SIZE, payload)

    acknowledged = lost = 0
    for number in range(1, 9):
        attacks = [attack(first + number, 0.0002 * step) for step in range(1, 10)]
        results = await asyncio.gather(victim.write(number * CHUNK_SIZE, SECRET), *attacks, return_exceptions=True)
        if results[0] is None:
            acknowledged += 1
            try:
                lost += bytes(await victim.read(number * CHUNK_SIZE, BLOCK_SIZE)) != SECRET
            except CurveError:
                lost += 1
    assert acknowledged
    return lost


@pytest.mark.parametrize("kind", [MessageType.CHUNK_WRITE, MessageType.CHUNK_DISCARD, MessageType.CHUNK_DELETE])
def test_hostile_request_racing_with_a_first_write_destroys_no_data(kind: MessageType) -> None:
    assert run(partial(race_with_first_writes, kind)) == 0


def test_deleting_a_volume_keeps_listed_chunks_of_other_volumes() -> None:
    async def scenario(script: Script, cluster: Cluster) -> bytes:
        attacker, _, _ = await create(cluster, "/attacker")
        victim, _, chunk = await create(cluster, "/victim")
        volume = attacker._session.volume.id
        await attacker.close()
        caller = script.world.term().garbage_collector._caller
        leader = next(machine for machine in script.world.mds if machine.daemon._term is script.world.term())
        leader.process.loop.call_soon(lambda: asyncio.ensure_future(caller.delete(volume, (1, 1), [chunk], 5.0)))
        await asyncio.sleep(3)
        return bytes(await victim.read(0, BLOCK_SIZE))

    assert run(scenario) == SECRET


def test_volume_token_cannot_forge_the_facts_that_a_restore_uses() -> None:
    async def scenario(script: Script, cluster: Cluster) -> None:
        attacker, group, _ = await create(cluster, "/attacker")
        tables = script.world.term().context.tables
        session = attacker._session
        entry = tables.entries[attacker.volume_id]
        facts = VolumeFacts(replace(entry, size=1024 * GiB), "/chosen", [], []).encode()
        request = msgspec.msgpack.encode(FactsRequest(group, entry.id, 1 << 62, facts))
        with refused(PermissionDenied):
            await attacker._data.calls.call(MessageType.FACTS, group, lambda *_: request, b"", length=-1)
        session.volume.size = 1024 * GiB
        session.volume.path = "/chosen"
        session.volume.labels["chosen"] = "yes"
        pairs = restore.records(script.world.etcd.backup())
        await retry_until_ready(lambda: metadata_backup.load(cluster.mds, pairs, force=True))
        await metadata_backup.wait_until_restored(cluster.mds, lambda _: None)
        await session.renew()
        assert script.world.term().context.tables.entries[entry.id] == entry

    run(scenario)


async def attack_chunk(attacker: BlockVolume, group: int, chunk: int) -> None:
    """Send every request type for the chunk. Each change must be refused, and no read may return data."""
    data = attacker._data
    session = attacker._session

    async def send(kind: MessageType, meta: bytes, payload: bytes = b"") -> bytes:
        return bytes((await data.calls.call(kind, group, lambda *_: meta, payload, length=-1)).payload)

    for kind in (MessageType.CHUNK_WRITE, MessageType.CHUNK_DISCARD, MessageType.CHUNK_DELETE):
        with refused(PermissionDenied):
            await data.mutate(kind, group, chunk, 0, BLOCK_SIZE, SECRET if kind is MessageType.CHUNK_WRITE else b"")
    sequence = data.sequence(group)
    number = sequence.begin()
    vector = VECTOR.pack(group, session.volume_id, session.epoch, session.generation, 0, sequence.low)
    vector += EXTENT.pack(chunk, number, 0, BLOCK_SIZE)
    for _ in range(2):  # A repetition must not be acknowledged as a duplicate.
        with refused(PermissionDenied):
            await send(MessageType.CHUNK_WRITEV, vector, SECRET)
    sequence.end(number)
    with suppress(PermissionDenied, ChunkNotExist):
        assert not any(await data.read(group, chunk, 0, BLOCK_SIZE))
    with suppress(PermissionDenied):
        assert not any(await send(MessageType.CHUNK_READV, vector))
    named = msgspec.msgpack.encode({"group": group, "chunk": chunk})
    with refused(PermissionDenied, ChunkNotExist):
        await send(MessageType.CHUNK_CHECKSUMS, named)
    forged = {"group": group, "chunks": [(chunk, session.volume_id)]}
    for kind in (MessageType.ALLOCATE, MessageType.DELETE_VOLUME, MessageType.FENCE, MessageType.CHUNK_FETCH):
        with refused(PermissionDenied):
            await send(kind, msgspec.msgpack.encode(forged))


async def attack_volume(attacker: BlockVolume, victim: BlockVolume) -> None:
    """Attack a written, a discarded and an unwritten chunk, and future and invented ids. The victim must not notice."""
    await victim.write(CHUNK_SIZE, SECRET)
    await victim.discard(CHUNK_SIZE, CHUNK_SIZE)
    places = victim._segments.get(0)
    group, first = places[0]
    future = [chunk_ids.first_chunk(chunk_ids.serial_of(first) + step, 1) for step in (1, 2)]
    for place in (*places[:3], *((group, chunk) for chunk in (*future, 1, 2**64 - 2**24))):
        await attack_chunk(attacker, *place)
    assert bytes(await victim.read(0, BLOCK_SIZE)) == SECRET
    for offset in (CHUNK_SIZE, 2 * CHUNK_SIZE):
        assert not any(await victim.read(offset, BLOCK_SIZE))
        await victim.write(offset, SECRET)
        assert bytes(await victim.read(offset, BLOCK_SIZE)) == SECRET
        await victim.discard(offset, CHUNK_SIZE)


def test_token_reaches_only_chunks_that_are_allocated_to_its_volume() -> None:
    """The protection must survive a replaced replica, a power loss and an MDS outage."""
    with scripted(4) as script:
        world = script.world
        old, _, _ = perform(script, lambda _, cluster: create(cluster, "/old"))
        attacker, _, _ = perform(script, lambda _, cluster: create(cluster, "/attacker"))
        new, _, _ = perform(script, lambda _, cluster: create(cluster, "/new"))

        async def attack(_script: Script, _cluster: Cluster) -> None:
            await attack_volume(attacker, old)
            await attack_volume(attacker, new)

        perform(script, attack)
        perform(script, lambda *_: new.write(GiB, SECRET))  # This segment gets one of the attacked future ids.
        assert script.goes_on(40), "until the allocations have left the log"
        leaving = world.term().context.monitor.leaders[1, 1].leader
        drain(script, leaving)
        assert script.within(120, lambda: leaving not in script.members())
        for machine in [script.machine(member) for member in sorted(script.members())]:
            world.kill(machine.process, power=True)
            machine.process.start()
        assert script.goes_on(4)
        perform(script, attack)
        for machine in world.mds:
            world.kill(machine.process, power=False)
        perform(script, attack)


def test_closed_volume_can_write_all_its_chunks_after_a_restore() -> None:
    """The backup lacks the volume, so the restore must rebuild its segment from the copysets."""

    async def scenario(script: Script, cluster: Cluster) -> None:
        pairs = restore.records(script.world.etcd.backup())
        volume, _, _ = await create(cluster, "/closed")
        await volume.close()
        await retry_until_ready(lambda: metadata_backup.load(cluster.mds, pairs, force=True))
        await metadata_backup.wait_until_restored(cluster.mds, lambda _: None)
        found = await BlockVolume.open(cluster, volume_id=volume.volume_id, timeout=30.0)
        assert bytes(await found.read(0, BLOCK_SIZE)) == SECRET
        for number in range(1, 4):
            await found.write(number * CHUNK_SIZE, SECRET)

    run(scenario, copysets=3)


CHECKS: dict[str, Callable[[], None]] = {
    "race": partial(test_hostile_request_racing_with_a_first_write_destroys_no_data, MessageType.CHUNK_DELETE),
    "allocation": test_token_reaches_only_chunks_that_are_allocated_to_its_volume,
    "facts": test_volume_token_cannot_forge_the_facts_that_a_restore_uses,
}
"""The scenarios that must detect the mutations in `mutations/clusters.py`, by the mutation's focus."""
