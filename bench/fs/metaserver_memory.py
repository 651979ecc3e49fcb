"""Measure the memory of one metaserver replica with many files.

    python -m bench.fs.metaserver_memory --files 10000000

The replica uses the default cache size and checkpoint interval, and applies commands as if they came from Raft. Each
file is created through a write-behind journal and has one slice. The daemon's modules are loaded, but its WAL (which is
bounded) and its connections are not included.
"""

import argparse
import asyncio
import importlib
import itertools
import random
import resource
import stat
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from curve_storage.fs.client.write_behind.lease_context import InoPool
from curve_storage.fs.metadata import keys
from curve_storage.fs.metadata.commands import CommandOutcome
from curve_storage.fs.metaserver import state_machine
from curve_storage.fs.metaserver.config import MetaServerConfig
from curve_storage.fs.metaserver.kv_store import shared_cache
from curve_storage.fs.metaserver.replica_store import MetadataReplicaFactory
from curve_storage.fs.metaserver.state_machine import MetadataStateMachine, ReplicaContext
from curve_storage.fs.protocol import dump_format
from curve_storage.fs.protocol.model import ROOT_INO, Inode, Slice, SliceObjects
from curve_storage.fs.protocol.requests.base import BaseCommand, InodeReply, Reply, RequestHeader, encode
from curve_storage.fs.protocol.requests.codec import decode_reply
from curve_storage.fs.protocol.requests.directories import CreateInode, Lookup
from curve_storage.fs.protocol.requests.leases import AcquireLease, JournaledCommand, ReplayJournal
from curve_storage.fs.protocol.requests.partitions import FormatPartition
from curve_storage.fs.protocol.requests.slices import Write
from curve_storage.units import GiB, KiB, MiB

GOAL = GiB
"""The limit on resident bytes with ten million files."""
_IN_A_DIRECTORY = 1000
_IN_A_BATCH = 250
_LOOKUPS = 200_000
_RANDOM_INODES = 100_000


def peak() -> int:
    """Return the peak resident memory of this process in bytes."""
    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * KiB


def name(number: int) -> bytes:
    return b"file-%016x.dat" % (number * 0x9E3779B97F4A7C15 % (1 << 64))


async def fill(replica: MetadataStateMachine, files: int) -> list[int]:
    """Create the files, and return the inode numbers of their directories."""
    rng = random.Random(1)
    numbers = itertools.count(1)
    directories = []
    logged = 0

    def do[ReplyT: Reply](command: BaseCommand[ReplyT], session: int = 1) -> ReplyT:
        nonlocal logged
        number = next(numbers)
        payload = encode(command)
        header = state_machine.encode_header(RequestHeader(1, 1, 0, session, 1, number, number).pack(), time.time())
        outcome = replica.apply(replica.applied + 1, 1, header, memoryview(payload))
        result = outcome.result if isinstance(outcome, CommandOutcome) else outcome
        assert isinstance(result, bytes), result
        reply = decode_reply(command, result)
        assert not reply.errno, reply
        logged += len(header) + len(payload)
        return reply

    do(FormatPartition(time.time_ns(), 600), 0)
    grant = do(AcquireLease(ROOT_INO, need_inos=True)).grant
    nodes = InoPool()
    sent = 0

    def make(parent: int, called: bytes, mode: int) -> int:
        node = nodes.next
        nodes.consume()
        changes.append(CreateInode(parent, called, mode, 0, 0, 0, now, ino=node))
        return node

    for first in range(0, files, _IN_A_BATCH):
        assert grant is not None
        nodes.add(grant)
        now = time.time_ns()
        changes = list[JournaledCommand]()
        for number in range(first, min(first + _IN_A_BATCH, files)):
            if number % _IN_A_DIRECTORY == 0:
                directories.append(make(ROOT_INO, b"%d" % number, stat.S_IFDIR | 0o755))
            node = make(directories[-1], name(number), stat.S_IFREG | 0o644)
            changes.append(Write(node, [Slice(0, 100_000, SliceObjects(1 << 62, number, rng.randbytes(8)))], now))
        grant = do(ReplayJournal(grant.lease, sent, changes, first + _IN_A_BATCH >= files, nodes.is_low)).grant
        sent += len(changes)
        if logged >= replica.checkpoint_policy().after_bytes:
            logged = 0
            await replica.checkpoint()
        if first and first % 1_000_000 == 0:
            print(f"  {first:,} files: {peak() / MiB:.0f} MiB", flush=True)
    await replica.checkpoint()
    return directories


def look_up(replica: MetadataStateMachine, directories: list[int], files: int) -> None:
    """Look up random files in order to fill the cache."""
    rng = random.Random(2)
    for _ in range(min(_LOOKUPS, files)):
        number = rng.randrange(files)
        reply = replica.query(RequestHeader(1, 1, 0), Lookup(directories[number // _IN_A_DIRECTORY], name(number)))
        assert isinstance(reply, InodeReply) and reply.inode


async def copy(replica: MetadataStateMachine) -> tuple[int, float]:
    """Take a Raft snapshot, and return its size and the longest time (CPU seconds) that it blocked the event loop."""
    longest = 0.0

    async def measure_loop_delay() -> None:
        nonlocal longest
        while True:
            began = time.thread_time()
            await asyncio.sleep(0)
            longest = max(longest, time.thread_time() - began)

    watching = asyncio.create_task(measure_loop_delay())
    size = 0
    await asyncio.sleep(0)
    source = await replica.snapshot()
    async for piece in source.pieces():
        size += len(piece.data)
        await asyncio.sleep(0)
    source.close()
    watching.cancel()
    return size, longest


def encode_inodes() -> tuple[int, float]:
    """Encode random inodes in the dump format, and return the size in bytes and the CPU seconds taken."""
    bits = random.Random(3).getrandbits
    inodes = [
        Inode(bits(32), bits(16), bits(16), bits(16), 1, bits(61), bits(61), bits(61), bits(32))
        for _ in range(_RANDOM_INODES)
    ]
    began = time.thread_time()
    prefix = keys.prefix(1, 0)
    data = dump_format.DumpWriter().pairs((prefix + keys.key(keys.INODE, each.ino), encode(each)) for each in inodes)
    return len(data), time.thread_time() - began


async def measure(directory: Path, files: int) -> bool:
    importlib.import_module("curve_storage.fs.metaserver.main")
    print(f"without files: {peak() / MiB:.0f} MiB resident")
    with ThreadPoolExecutor(1) as io:
        machines = MetadataReplicaFactory(
            ReplicaContext(shared_cache(MetaServerConfig.model_fields["cache_size"].default), io)
        )
        machines.create(directory / "replica", 1)
        try:
            replica, began = machines.load(directory / "replica", 1), time.monotonic()
            directories = await fill(replica, files)
            print(f"{files:,} files made in {time.monotonic() - began:.0f} s: {peak() / MiB:.0f} MiB resident at most")
            look_up(replica, directories, files)
            size, wait = await copy(replica)
            print(f"on the disk {replica.kv_store.size() / files:.0f} bytes a file, in a dump {size / files:.0f}")
            print(f"while the dump is made, requests wait for up to {wait * 1000:.1f} ms of CPU")
        finally:
            machines.close()
    limit = peak()
    print(f"after lookups and the dump: {limit / MiB:.0f} MiB resident at most; the goal is {GOAL // MiB}")
    size, seconds = encode_inodes()
    print(f"{_RANDOM_INODES:,} random inodes: {size / KiB:.0f} KiB, {seconds * 1000:.0f} ms (founding: 4996 KB, 81 ms)")
    return limit < GOAL


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.fs.metaserver_memory", description=__doc__)
    parser.add_argument("--files", type=int, default=200_000)
    parser.add_argument(
        "--directory", type=Path, help="directory on a real disk, not tmpfs (default: the temporary directory)"
    )
    arguments = parser.parse_args()
    if arguments.files < 1:
        parser.error("--files: at least 1")
    with tempfile.TemporaryDirectory(prefix="curve-memory-", dir=arguments.directory) as directory:
        raise SystemExit(0 if asyncio.run(measure(Path(directory), arguments.files)) else 1)


if __name__ == "__main__":
    main()
