"""Test a cluster whose chunkservers have to open chunk files all the time."""

import asyncio
import os
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from curve_storage.block.chunkserver import daemon
from curve_storage.block.chunkserver.copyset import checkpoint, chunk_directory
from curve_storage.block.chunkserver.copyset.state_machine import Copyset
from curve_storage.block.chunkserver.disk.chunk_file import DATA_START, ChunkFile
from curve_storage.block.client.volume import BlockVolume
from curve_storage.client.cluster import Cluster
from curve_storage.consensus.api import CheckpointPolicy
from curve_storage.mds.view.reports import DiskState
from curve_storage.proto import mds_pb2 as pb
from curve_storage.replica_server.heartbeat import sender
from curve_storage.units import BLOCK_SIZE, CHUNK_SIZE, GiB
from tests.simulation.cluster.administrator import Administrator, run_scenario
from tests.simulation.cluster.scripted import CHUNKS, Script, scripted
from tests.simulation.runtime.file import SECTOR, File
from tests.simulation.runtime.loop import RUNNING, Process, ProcessLoop

_checkpoint = Copyset.checkpoint


def keep_few_files_open(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(daemon, "open_file_limit", lambda *_: CHUNKS // 2)


def hang_opens_of_the_leader(script: Script, patch: pytest.MonkeyPatch) -> int:
    """Let the leader's disk accept writes, but never open a chunk file again. Return the leader."""
    leader = script.world.term().context.monitor.leaders[1, 1].leader
    victim: Process = script.machine(leader).process
    original = ProcessLoop.run_in_executor

    def run_in_executor(self: ProcessLoop, executor: Any, work: Any, *arguments: Any) -> Any:
        if self.process is victim and work is chunk_directory._open_ahead:
            return self.create_future()
        return original(self, executor, work, *arguments)

    patch.setattr(ProcessLoop, "run_in_executor", run_in_executor)
    return leader


def test_no_replica_opens_a_chunk_file_on_its_event_loop() -> None:
    in_thread = []
    original = ChunkFile.open

    def watched(path: Path, group: int, chunk: int) -> ChunkFile:
        in_thread.append(RUNNING.process.threaded)
        return original(path, group, chunk)

    with pytest.MonkeyPatch.context() as patch:
        keep_few_files_open(patch)
        with scripted(3) as script:
            patch.setattr(ChunkFile, "open", watched)
            assert script.goes_on(4 * CHUNKS)
    assert len(in_thread) > 4 * CHUNKS and all(in_thread)


class WaitsOnLoops:
    """Records the chunkservers that read or sync a file on their event loop, with the system call."""

    def __init__(self, script: Script, patch: pytest.MonkeyPatch) -> None:
        self.found: set[tuple[str, str]] = set()
        self._names = {machine.process.name for machine in script.world.chunkservers}
        for call in ("pread", "preadv", "fsync", "fdatasync"):
            patch.setattr(os, call, partial(self._watch, call, getattr(os, call)))

    def _watch(self, call: str, original: Callable[..., Any], *arguments: Any) -> Any:
        process = RUNNING.process
        never_waits = call == "preadv" and len(arguments) == 4 and arguments[3] & os.RWF_NOWAIT
        if process.name in self._names and not process.threaded and not never_waits:
            self.found.add((process.name, call))
        return original(*arguments)


def test_no_event_loop_waits_for_the_disk_to_repair_a_block_or_to_serve_a_lagging_follower() -> None:
    with scripted(3, log_segments=48) as script, pytest.MonkeyPatch.context() as patch:
        leader = script.machine(script.world.term().context.monitor.leaders[1, 1].leader)
        follower = next(machine for machine in script.world.chunkservers if machine is not leader)
        (copyset,) = leader.server.copysets.by_group.values()
        waits = WaitsOnLoops(script, patch)
        for name, file in leader.disk.files(leader.disk.root):
            if "/copysets/" in f"/{name}" and "/chunk_" in name:
                file.flip(DATA_START, 0)
        assert script.goes_on(CHUNKS) and copyset.fetches

        log = leader.host.engine.groups[copyset.group].raft.log
        script.world.kill(follower.process, power=False)
        first_missed = log.last + 1
        assert script.within(30, lambda: log.offset > first_missed) and log.base < first_missed - 1
        follower.process.start()
        last_missed = log.last
        assert script.within(30, lambda: min(leader.host.status(copyset.group).match.values()) >= last_missed)
    # A process that starts replays its WAL on the event loop, after a thread has read it into the page cache.
    assert {name for name, _ in waits.found} <= {follower.process.name}


def test_no_event_loop_syncs_when_a_burst_of_writes_creates_more_files_than_may_be_open() -> None:
    async def write_new_chunks(cluster: Cluster) -> None:
        await cluster.mds.namespace.CreateVolume(pb.CreateVolumeRequest(path="/new", size=GiB), timeout=5)
        device = await BlockVolume.open(cluster, path="/new", timeout=None)
        await asyncio.gather(*[device.write(chunk * CHUNK_SIZE, bytes(BLOCK_SIZE)) for chunk in range(48)])

    with pytest.MonkeyPatch.context() as limit:
        limit.setattr(daemon, "open_file_limit", lambda *_: 32)
        with scripted(3, pool_files=100) as script, pytest.MonkeyPatch.context() as patch:
            waits = WaitsOnLoops(script, patch)
            script.orders.append(write_new_chunks)
            assert script.goes_on(4)
    assert not waits.found


def test_files_that_only_repairs_have_changed_get_a_checkpoint_and_do_not_delay_reads() -> None:
    """No log entry asks for that checkpoint. Without it, the files would keep their descriptors for ever."""
    count = 24

    async def scenario(admin: Administrator) -> None:
        world = admin.world
        await admin.call(admin.mds.namespace.CreateVolume, pb.CreateVolumeRequest(path="/v", size=GiB))
        device = await admin.open("/v")
        for chunk in range(count):
            await device.write(chunk * CHUNK_SIZE, b"a" * BLOCK_SIZE)
        leader_id = world.term().context.monitor.leaders[1, 1].leader
        leader = next(machine for machine in world.chunkservers if machine.host.member_id == leader_id)
        (copyset,) = leader.server.copysets.by_group.values()
        await admin.until("a checkpoint", lambda: copyset.durable_index() == copyset.applied)
        for name, file in leader.disk.files(leader.disk.root):
            if "/copysets/" in f"/{name}" and "/chunk_" in name:
                file.flip(DATA_START, 0)
        started = world.scheduler.time
        for chunk in [*range(count), *range(count)]:
            assert bytes(await device.read(chunk * CHUNK_SIZE, BLOCK_SIZE)) == b"a" * BLOCK_SIZE
        assert copyset.fetches >= count and world.scheduler.time - started < 10
        await admin.until("the repairs to be durable", lambda: not copyset.chunks.has_dirty)

    with pytest.MonkeyPatch.context() as patch:
        keep_few_files_open(patch)
        run_scenario(scenario, copysets=1)


def test_another_member_takes_over_from_a_leader_that_cannot_open_files() -> None:
    with pytest.MonkeyPatch.context() as patch:
        keep_few_files_open(patch)
        with scripted(3) as script:
            hang_opens_of_the_leader(script, patch)
            assert script.goes_on()


def test_a_disk_whose_reads_hang_is_reported_as_failed(monkeypatch: pytest.MonkeyPatch) -> None:
    keep_few_files_open(monkeypatch)
    monkeypatch.setattr(sender, "HUNG_WRITE_SECONDS", 10.0)
    with scripted(3) as script:
        leader = hang_opens_of_the_leader(script, monkeypatch)
        servers = script.world.term().context.monitor.servers
        assert script.within(30, lambda: servers[leader].beat.disk is DiskState.ERROR)


def test_unwritten_blocks_stay_readable_after_a_power_failure_tears_a_header_on_all_replicas() -> None:
    async def scenario(admin: Administrator) -> None:
        machines = admin.world.chunkservers

        def chunk_files() -> list[File]:
            disks = [machine.disk for machine in machines]
            return [file for disk in disks for name, file in disk.files(disk.root) if "/chunk_" in name]

        async def await_new_headers(old: bytes) -> bytes:
            def is_synced() -> bool:
                # A replica that has no file yet would create an intact one from the log, and repair the others.
                return sum(file.durable.get(0, b"") != old for file in chunk_files()) == len(machines)

            await admin.until("a checkpoint on every replica", is_synced)
            return chunk_files()[0].durable[0]

        await admin.create("/v", "a...")
        old = await await_new_headers(b"")
        await admin.write("/v", ".b..")
        new = await await_new_headers(old)
        for machine in machines:
            admin.world.kill(machine.process, power=True)
        for file in chunk_files():
            file.pages[0] = file.durable[0] = new[:SECTOR] + old[SECTOR:]
        for machine in machines:
            admin.world.scheduler.later(1.0, machine.process.start)
        device = await admin.open("/v", read_only=True)
        assert bytes(await device.read(0, 3 * BLOCK_SIZE)) == b"a" * BLOCK_SIZE + b"b" * BLOCK_SIZE + bytes(BLOCK_SIZE)

    with pytest.MonkeyPatch.context() as patch:
        # The log must keep the second write, as it does if the power fails during the checkpoint.
        patch.setattr(Copyset, "checkpoint_policy", lambda _: CheckpointPolicy(1, 0.0))
        patch.setattr(Copyset, "checkpoint", sync_without_recording)
        run_scenario(scenario, copysets=1)


async def sync_without_recording(copyset: Copyset) -> int:
    """Take the first checkpoint that lists a chunk, and from then on only sync the chunk files."""
    if not checkpoint.load(copyset.path).chunks:
        return await _checkpoint(copyset)
    await copyset.save_chunks()
    return copyset.durable_index()


CHECKS = {
    "torn header": test_unwritten_blocks_stay_readable_after_a_power_failure_tears_a_header_on_all_replicas,
    "loop": test_no_replica_opens_a_chunk_file_on_its_event_loop,
    "lagging": test_no_event_loop_waits_for_the_disk_to_repair_a_block_or_to_serve_a_lagging_follower,
    "burst": test_no_event_loop_syncs_when_a_burst_of_writes_creates_more_files_than_may_be_open,
    "repairs": test_files_that_only_repairs_have_changed_get_a_checkpoint_and_do_not_delay_reads,
    "hang": test_another_member_takes_over_from_a_leader_that_cannot_open_files,
}
