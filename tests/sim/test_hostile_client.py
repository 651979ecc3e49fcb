"""A client uses the token of its own volume against the chunks of other volumes."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial
from typing import TypeVar

import cluster_restore
import pytest
from scripted_cluster import Script, scripted
from steady_load import patiently

from curve_storage.chunkserver.pending_owners import PendingOwners
from curve_storage.client import backups
from curve_storage.client.cluster import Cluster
from curve_storage.client.volume import BlockVolume
from curve_storage.errors import CurveError, Fenced, InvalidArgument
from curve_storage.mds import chunk_ids
from curve_storage.proto import mds_pb2 as pb
from curve_storage.units import BLOCK_SIZE, CHUNK_SIZE, GiB
from curve_storage.wire.messages import MessageType

T = TypeVar("T")
SECRET = b"precious" * (BLOCK_SIZE // 8)


def run(scenario: Callable[[Script, Cluster], Awaitable[T]]) -> T:
    results: list[T] = []
    with scripted(3) as script:

        async def order(cluster: Cluster) -> None:
            results.append(await scenario(script, cluster))

        script.orders.append(order)
        assert script.within(300, lambda: results)
        assert script.goes_on(4)
    return results[0]


async def create(cluster: Cluster, path: str) -> tuple[BlockVolume, int, int]:
    """Return a new volume, and the copyset and id of its first chunk, which is written."""
    await patiently(lambda: cluster.mds.namespace.CreateVolume(pb.CreateVolumeRequest(path=path, size=2 * GiB)))
    volume = await BlockVolume.open(cluster, path=path, patience=30.0)
    await volume.write(0, SECRET)
    group, chunk = volume._segments.get(0)[0]
    return volume, group, chunk


async def race_with_first_writes(kind: MessageType, _script: Script, cluster: Cluster) -> int:
    """Return the number of acknowledged writes that were lost."""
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
def test_request_that_races_with_a_first_write_destroys_nothing(kind: MessageType) -> None:
    assert run(partial(race_with_first_writes, kind)) == 0


def test_race_is_detected_when_pending_commands_are_ignored(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(PendingOwners, "is_foreign", lambda *_: False)
    assert run(partial(race_with_first_writes, MessageType.CHUNK_DELETE)) > 0


def test_deleting_a_volume_keeps_listed_chunks_of_other_volumes() -> None:
    async def scenario(script: Script, cluster: Cluster) -> bytes:
        attacker, _, _ = await create(cluster, "/attacker")
        victim, _, chunk = await create(cluster, "/victim")
        volume = attacker._session.volume.id
        await attacker.close()
        fencer = script.world.term().core.fencer
        leader = next(machine for machine in script.world.mds if machine.daemon._term is script.world.term())
        leader.process.loop.call_soon(lambda: asyncio.ensure_future(fencer.delete(volume, (1, 1), [chunk], 5.0)))
        await asyncio.sleep(3)
        return bytes(await victim.read(0, BLOCK_SIZE))

    assert run(scenario) == SECRET


def test_invented_ids_neither_exhaust_the_counter_nor_can_be_claimed_after_a_restore() -> None:
    async def scenario(script: Script, cluster: Cluster) -> None:
        attacker, group, _ = await create(cluster, "/attacker")
        await attacker._data.mutate(MessageType.CHUNK_WRITE, group, 2**64 - 2**24, 0, BLOCK_SIZE, SECRET)
        pairs = cluster_restore.records(script.world.etcd.backup())
        await patiently(lambda: backups.load(cluster.mds, pairs, force=True))
        state = await backups.restored(cluster.mds, lambda _: None)
        assert "chunks_invented" in [finding.kind for finding in state.findings]
        _, _, latest = await create(cluster, "/victim")

        session = attacker._session
        future = pb.ClaimedSegment(
            index=1,
            pool_id=1,
            first_chunk=chunk_ids.first_chunk(chunk_ids.serial_of(latest) + 1, 1),
            copyset_ids=[1] * 64,
        )
        newer = f"w.{session.epoch}.{session.generation + 1}.{0:016x}"
        for segments, error in (([future], Fenced), ([future, future], InvalidArgument)):
            claim = pb.ClaimVolumeRequest(volume=session.volume, session=newer, token=session.token, segments=segments)
            with pytest.raises(error):
                await cluster.mds.namespace.ClaimVolume(claim)

    run(scenario)


def test_claim_of_a_segment_with_foreign_data_is_refused_during_a_restore() -> None:
    async def scenario(script: Script, cluster: Cluster) -> bytes:
        attacker, _, _ = await create(cluster, "/attacker")
        pairs = cluster_restore.records(script.world.etcd.backup())
        victim, _, chunk = await create(cluster, "/victim")
        victim_id, session = victim._session.volume.id, attacker._session
        await victim.close()
        await patiently(lambda: backups.load(cluster.mds, pairs, force=True))
        claim = pb.ClaimVolumeRequest(
            volume=session.volume,
            session=f"w.{session.epoch}.{session.generation + 1}.{0:016x}",
            token=session.token,
            segments=[pb.ClaimedSegment(index=0, pool_id=1, first_chunk=chunk, copyset_ids=[1] * 64)],
        )

        async def refused() -> bool:
            try:
                await cluster.mds.namespace.ClaimVolume(claim, timeout=5)
            except Fenced:
                return True
            return False

        assert await patiently(refused)
        await backups.restored(cluster.mds, lambda _: None)
        found = await BlockVolume.open(cluster, path=f"/lost+found/{victim_id}", patience=30.0)
        return bytes(await found.read(0, BLOCK_SIZE))

    assert run(scenario) == SECRET
