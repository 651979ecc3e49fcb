"""Test write-behind with random changes: results match synchronous mode, and crashes leave consistent metadata."""

import asyncio
import errno
import itertools
import random
from contextlib import suppress
from typing import Any

import pytest

from curve_storage.fs.metadata import consistency, queries
from curve_storage.fs.metadata.partition import Partition
from curve_storage.fs.protocol.model import ROOT_INO, Slice
from curve_storage.fs.protocol.requests.attributes import GetXattr, SetAttributes, SetXattr
from curve_storage.fs.protocol.requests.base import MAX_PAGE_ITEMS, InodeReply, RequestHeader
from curve_storage.fs.protocol.requests.directories import CreateInode, Link, ListDirectory, Lookup, Remove, Rename
from curve_storage.fs.protocol.requests.leases import LEASE_TTL, ReplayJournal
from curve_storage.fs.protocol.requests.quotas import CreateQuotaDirectory, GetQuotaDirectory
from curve_storage.fs.protocol.requests.slices import Append, GetSlices, Write
from tests.support.lease_client import DIRECTORY, FILE, Client, Mount


async def _random_change(client: Client, rng: random.Random, top: int) -> Any:
    """Make a random change and return the result that an application would see."""

    async def place() -> tuple[int, bytes]:
        node = top
        for _ in range(rng.randrange(3)):
            found = await client.behind.query(node, Lookup(node, rng.choice([b"a", b"b"])), expected=(errno.ENOENT,))
            node = found.inode.ino if found.inode is not None and found.inode.is_directory else node
        return node, rng.choice([b"a", b"b", b"c", b"d"])

    (parent, name), (target, new), time, size = await place(), await place(), rng.randrange(99), rng.randrange(1, 40)
    found = (await client.behind.query(parent, Lookup(parent, name), expected=(errno.ENOENT,))).inode
    node = parent if found is None else found.ino
    where, command = rng.choice([
        *[(parent, CreateInode(parent, name, mode, 0, 0, 0, time)) for mode in (FILE, FILE, DIRECTORY)],
        (parent, Remove(parent, name, rng.random() < 0.3, time)),
        (parent, Rename(parent, name, target, new, time, exchange=rng.random() < 0.2)),
        (target, Link(node, target, new, time)),
        (node, Write(node, [Slice(rng.randrange(3) * 10, size, data=rng.randbytes(size))], time)),
        (node, Append(node, [Slice(0, size, data=rng.randbytes(size))], time)),
        (node, SetAttributes(node, time, size=size)),
        (node, SetXattr(node, b"user.x", rng.choice([None, name]), time)),
    ])  # fmt: skip
    try:
        reply = await client.do(where, command)
        inode = reply.inode if isinstance(reply, InodeReply) else None
    except OSError as error:
        return error.errno
    return inode and (inode.mode, inode.links, inode.size, inode.stored_bytes, inode.mtime, inode.ctime)


async def _described(client: Client, node: int) -> Any:
    listed = await client.behind.query(node, ListDirectory(node, 0, MAX_PAGE_ITEMS))
    records = (await client.behind.query(node, GetSlices(node, 0))).slices
    xattrs = (await client.behind.query(node, GetXattr(node, None))).data
    below = [(each.name, await _described(client, each.inode.ino)) for each in listed.entries]
    return listed.inode.links, listed.inode.size, listed.inode.mtime, records, xattrs, below


@pytest.mark.medium
@pytest.mark.parametrize("seed", range(6))
async def test_write_behind_gives_same_results_as_synchronous_mode(mount: Mount, seed: int) -> None:
    """With even seeds another mount makes every tenth change. The cooldown after a lease recall is disabled."""
    holder = await mount(1)
    rival = await mount(2)
    plain = await mount(3, take_leases=False)
    for client in (holder, rival):
        client.behind._acquirer.policy.should_acquire = lambda *_: True
    tops = [await plain.make(ROOT_INO, name, DIRECTORY) for name in (b"behind", b"in step")]
    rngs = random.Random(seed), random.Random(seed)
    for number in range(400):
        ours = await _random_change(holder if number % 10 or seed % 2 else rival, rngs[0], tops[0])
        assert ours == await _random_change(plain, rngs[1], tops[1]), f"change {number}"
    assert await _described(plain, tops[0]) == await _described(plain, tops[1])
    assert sum(len(each.changes) for _, each in holder.link.commands if isinstance(each, ReplayJournal)) > 50


@pytest.mark.parametrize("expiring", [False, True])
@pytest.mark.parametrize("seed", range(3))
async def test_concurrent_mounts_with_crashes_leave_consistent_metadata(
    mount: Mount, world: Any, seed: int, expiring: bool
) -> None:
    """As long as no lease expires, no journal is rejected and the quota holds."""
    world.apply(RequestHeader(1, 1, 0), CreateQuotaDirectory(b"claim", 0o777, 1, 2000, 40))
    rng = random.Random(seed)
    clients = {}

    async def work(client: Client, top: int) -> None:
        for _ in range(15):
            # A directory on the path may have been removed.
            with suppress(OSError):
                await _random_change(client, rng, top)

    for generation in range(1, 10, 2):
        for session in (1, 2):
            clients[session] = await mount(session, generation)
            clients[session].behind._acquirer.policy.should_acquire = lambda *_: rng.random() < 0.8
        top = queries.execute(world.engine, RequestHeader(1, 1, 0), GetQuotaDirectory(b"claim")).quota_dir.ino
        tasks = {n: [asyncio.create_task(work(each, top)) for _ in range(3)] for n, each in clients.items()}
        for _ in range(rng.randrange(300)):
            await asyncio.sleep(0)
        victim = rng.choice([1, 2])
        clients[victim].link.up.clear()
        for _ in range(50):
            await asyncio.sleep(0)
        if expiring:
            world.wait(int(LEASE_TTL) + 1)
            await asyncio.sleep(0.02)
        if rng.random() < 0.5:
            clients.pop(victim).behind.stop()
            for task in tasks.pop(victim):
                task.cancel()
            await mount(victim, generation + 1, take_leases=False)
        else:
            clients[victim].link.up.set()
        await asyncio.wait_for(asyncio.gather(*itertools.chain(*tasks.values())), 30)
        for each in clients.values():
            await each.behind.release_leases()
            each.behind.stop()
        clients.clear()
    partition = Partition(world.engine, 1, 0)
    assert list(consistency.find_problems(partition)) == []
    usage = partition.get_quota_dir(top).usage
    assert expiring or (usage.bytes <= 2000 and usage.files <= 40 and not list(world.folder.glob("mount*/lost/*")))
