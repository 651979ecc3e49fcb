"""Tests for a file system whose quota directories are in several partitions."""

import asyncio
import errno
import itertools
import stat
from pathlib import PurePosixPath
from typing import Any

import pytest

from curve_storage.errors import Corruption
from curve_storage.fs.admin import dump, dump_importer, partitions, paths, quotas, referrals
from curve_storage.fs.client.meta.client import ANY_ERRNO
from curve_storage.fs.maintenance import deletions, orphans, trash, undelete
from curve_storage.fs.metadata import keys
from curve_storage.fs.metadata.partition import Partition
from curve_storage.fs.protocol.model import (
    INO_BITS,
    PIECE_SIZE,
    ROOT_INO,
    PartitionTotals,
    Slice,
    SliceObjects,
    TenantTrash,
)
from curve_storage.fs.protocol.requests.codec import Command
from curve_storage.fs.protocol.requests.directories import CreateInode, GetEntry, Link, ListDirectory, Remove, Rename
from curve_storage.fs.protocol.requests.quotas import CreateQuotaDirectory, DeleteQuotaDirectory, SetQuota
from curve_storage.fs.protocol.requests.referrals import RemoveReferral
from curve_storage.fs.protocol.requests.sessions import EvictSession
from curve_storage.fs.protocol.requests.slices import Write
from curve_storage.fs.protocol.requests.space import ReportPartitions, ReportStore, RequestSpace
from curve_storage.fs.protocol.requests.trash import ExpireTrash
from curve_storage.telemetry.claims import labels_for
from curve_storage.units import GiB, MiB
from tests.unit.fs.maintenance.trees import Trees

SECOND, THIRD = (number << INO_BITS | ROOT_INO for number in (1, 2))


class KilledError(Exception):
    pass


@pytest.fixture
def metadata(world: Any, worker: Any) -> Any:
    """Return a maintenance session's client for a file system with three partitions."""
    world.add_partition()
    world.add_partition()
    return worker.metadata


async def create(metadata: Any, name: str, *candidates: int) -> int:
    command = CreateQuotaDirectory(name.encode(), 0o777, 1, 0, 0)
    assert not (await quotas.create_in(metadata, command, list(candidates))).errno
    return (await paths.resolve(metadata, name)).ino


async def create_file(metadata: Any, parent: int, size: int) -> int:
    ino = (await metadata.execute(parent, CreateInode(parent, b"data", stat.S_IFREG, 0, 0, 0, 1))).inode.ino
    await metadata.execute(ino, Write(ino, [Slice(0, size, data=bytes(size))], 1))
    return ino


async def list_root(metadata: Any) -> list[tuple[bytes, int]]:
    """Return the names and inode numbers of the root's subdirectories, which it reads one entry at a time."""
    found = []
    after = 0
    while entries := (await metadata.query(ROOT_INO, ListDirectory(ROOT_INO, after, 1))).entries:
        found += [(each.name, each.inode.ino) for each in entries if each.name != b"file"]
        after = entries[-1].position
    return sorted(found)


async def check_names(metadata: Any) -> None:
    """Assert that the root directory leads to every quota directory of every partition, and to nothing else."""
    assert await list_root(metadata) == sorted(
        (each.name, each.ino) for each in await quotas.list_directories(metadata)
    )


async def test_directories_that_are_created_at_once_are_spread_evenly(metadata: Any) -> None:
    inos = await asyncio.gather(*(create(metadata, name, 0, 1, 2) for name in "abcdef"))
    assert sorted(ino >> INO_BITS for ino in inos) == [0, 0, 1, 1, 2, 2]
    assert await create(metadata, "b", 0) == inos[1]
    await check_names(metadata)


@pytest.mark.parametrize(("steps", "next_partition"), list(itertools.product(range(7), range(3))))
async def test_client_killed_at_any_step_leaves_no_lost_or_duplicate_directory(
    world: Any, metadata: Any, steps: int, next_partition: int
) -> None:
    """A creation and a deletion take seven commands. The one that is interrupted arrives after the name's reuse."""
    victim = world.mount(7)
    sent = []

    async def kill(command: Command) -> None:
        sent.append(command)
        if len(sent) > steps:
            raise KilledError

    victim.calls.before = kill
    with pytest.raises(KilledError):
        ino = await create(victim.files.metadata, "claim", 1)
        await victim.files.metadata.execute(ino, DeleteQuotaDirectory(ino, 1))
        await referrals.release_name(victim.files.metadata, b"claim")
    await check_names(metadata)
    await referrals.release_name(metadata, b"claim")
    await create(metadata, "claim", next_partition)
    for target, command in zip((ROOT_INO, ROOT_INO, SECOND, SECOND, SECOND, SECOND, ROOT_INO), sent, strict=False):
        await metadata.execute(target, command, expected=ANY_ERRNO)
        await check_names(metadata)


async def test_names_do_not_cross_partitions_and_referrals_cannot_be_changed(world: Any, metadata: Any) -> None:
    one = await create(metadata, "one", 1)
    other = await create(metadata, "other", 2)
    file = await create_file(metadata, one, 1)
    await create(metadata, "neighbour", 1)
    for ino, command, error in (
        (one, Rename(one, b"data", other, b"x", 1), errno.EXDEV),
        (one, Rename(one, b"data", ROOT_INO, b"x", 1), errno.EXDEV),
        (other, Link(file, other, b"x", 1), errno.EXDEV),
        (ROOT_INO, Remove(ROOT_INO, b"one", True, 1), errno.EBUSY),
        (ROOT_INO, Rename(ROOT_INO, b"one", ROOT_INO, b"x", 1), errno.EBUSY),
        (ROOT_INO, Rename(ROOT_INO, b"one", ROOT_INO, b"neighbour", 1), errno.EBUSY),
        (ROOT_INO, Rename(ROOT_INO, b"file", ROOT_INO, b"one", 1), errno.EBUSY),
        (ROOT_INO, CreateInode(ROOT_INO, b"one", stat.S_IFREG, 0, 0, 0, 1), errno.EEXIST),
    ):
        assert (await metadata.execute(ino, command, expected=ANY_ERRNO)).errno == error, command
    assert not await referrals.assign_name(metadata, b"file", SECOND)


async def test_mount_that_has_leased_the_root_follows_referrals(metadata: Any, mount: Any) -> None:
    claim = await create(metadata, "claim", 1)
    client = await mount(1)
    for name in (b"a", b"b", b"c", b"d"):
        await client.make(ROOT_INO, name)
    await client.make(claim, b"journaled")
    found = await paths.resolve(client.behind, "claim")
    assert (found.ino, found.entries) == (claim, 1)
    assert b"claim" in await client.names(ROOT_INO)


async def test_quota_of_the_file_system_counts_partitions_that_have_become_unreachable(metadata: Any) -> None:
    await create_file(metadata, await create(metadata, "one", 1), 600)
    await metadata.execute(THIRD, SetQuota(1000, None))
    await metadata.execute(THIRD, ReportPartitions(await partitions.read_totals(metadata, THIRD)))
    await metadata.execute(THIRD, ReportPartitions({}))
    with pytest.raises(OSError, match="No space"):
        await create_file(metadata, await create(metadata, "other", 2), 600)
    assert [each.files for each in (await partitions.read_totals(metadata)).values()] == [2, 2, 2]


async def test_full_store_purges_the_trash_of_other_partitions_as_a_last_resort(metadata: Any) -> None:
    await create_file(metadata, claim := await create(metadata, "claim", 1), 600)
    await metadata.execute(claim, DeleteQuotaDirectory(claim, 1, True))
    await metadata.execute(THIRD, ReportStore())
    await metadata.execute(THIRD, ReportPartitions(await partitions.read_totals(metadata, THIRD)))
    assert (await metadata.execute(THIRD, RequestSpace())).expected
    others = await partitions.read_totals(metadata, SECOND)
    for first, purged in (
        (PartitionTotals(reclaimable=64 * MiB), 0),
        (PartitionTotals(trash={"larger": TenantTrash(601, 0)}), 0),
        (others[0], 1),
    ):
        await metadata.execute(SECOND, ReportPartitions(others | {0: first}))
        assert (await metadata.execute(SECOND, ExpireTrash())).purged == purged


async def trash_claim(metadata: Any, name: str, partition: int, time: int) -> None:
    """Create a quota directory with 40 MiB of data, and move it to the trash."""
    ino = await create_file(metadata, claim := await create(metadata, name, partition), 1)
    objects = SliceObjects(1, time, bytes(4 * (40 * MiB // PIECE_SIZE)))
    await metadata.execute(ino, Write(ino, [Slice(0, 40 * MiB, objects)], 1))
    await metadata.execute(claim, SetQuota(None, None, name.encode(), labels_for("tenant", name, name)))
    await metadata.execute(claim, DeleteQuotaDirectory(claim, time, True))


async def exchange_totals_and_expire(metadata: Any) -> list[bytes]:
    """Run these two steps of the worker in every partition, and return the names that remain in the trash."""
    for ino in metadata.partition_inos:
        await metadata.execute(ino, ReportPartitions(await partitions.read_totals(metadata, ino)))
    for ino in metadata.partition_inos:
        await metadata.execute(ino, ExpireTrash())
    return [each.entry.name for each in await trash.list_items(metadata)]


@pytest.mark.parametrize(("missing", "kept"), [(0, [b"b", b"c"]), (MiB, [b"b", b"c"]), (50 * MiB, [b"c"])])
async def test_partitions_together_purge_only_the_oldest_claims_that_a_shortage_requires(
    worker: Any, metadata: Any, missing: int, kept: list[bytes]
) -> None:
    for time, (name, partition) in enumerate((("a", 1), ("b", 2), ("c", 0)), 1):
        await trash_claim(metadata, name, partition, time)
    if missing:
        for ino in metadata.partition_inos:
            await metadata.execute(ino, ReportStore(400 * MiB, 60 * MiB - missing))
    else:
        await metadata.execute(ROOT_INO, RequestSpace())  # A store of unknown size has refused an object.
    if len(kept) == 1:
        assert await exchange_totals_and_expire(metadata) == [b"b", b"c"], "the partitions alternate"
    assert await exchange_totals_and_expire(metadata) == kept
    assert await exchange_totals_and_expire(metadata) == kept, "the purged data is about to be freed"
    await worker.collect()
    assert await exchange_totals_and_expire(metadata) == kept, "it was freed after the store's last report"


async def test_own_share_in_another_partition_gives_way_to_a_refused_write(metadata: Any) -> None:
    await trash_claim(metadata, "old", 1, 1)
    new = await create(metadata, "new", 2)
    for ino in metadata.partition_inos:
        await metadata.execute(ino, ReportStore(GiB, 0))
    for namespace, kept in (("other", [b"old"]), ("tenant", [])):
        await metadata.execute(new, SetQuota(None, None, b"new", labels_for(namespace, "new", "new")))
        await metadata.execute(new, RequestSpace(new))
        assert await exchange_totals_and_expire(metadata) == kept


async def test_writer_waits_while_another_partition_removes_a_purged_claim(metadata: Any) -> None:
    await trash_claim(metadata, "claim", 1, 1)
    await trash.purge(metadata, await trash.list_items(metadata))
    await exchange_totals_and_expire(metadata)
    await metadata.execute(THIRD, ReportStore())
    assert (await metadata.execute(THIRD, RequestSpace())).expected


async def test_trash_restores_and_purges_in_the_right_partition(metadata: Any) -> None:
    inos = []
    for number in (2, 1):
        inos.append(await create(metadata, "claim", number))
        await metadata.execute(inos[-1], DeleteQuotaDirectory(inos[-1], len(inos), True))
        await referrals.release_name(metadata, b"claim")
    path, (older, newer) = PurePosixPath("/claim"), await trash.list_items(metadata)
    await undelete.restore(metadata, deletions.find_deletion([older, newer], path, last_id=older.entry.id), path, path)
    assert await list_root(metadata) == [(b"claim", inos[0])]
    assert (await undelete.restore(metadata, [newer], path, path, skip_existing=True)).skipped == [newer]
    await trash.purge(metadata, [newer])
    assert not await trash.list_items(metadata)


async def test_orphans_are_judged_by_their_partition_and_kept_if_a_referral_is_missing(
    world: Any, worker: Any, metadata: Any
) -> None:
    world.node = await create_file(metadata, await create(metadata, "claim", 1), 1)
    writer = world.mount(1)
    await writer.write(bytes(100_000))
    await writer.flush()
    (needed,) = worker.objects()
    (world.store / needed).with_name(f"{world.node}_99_0_0").write_bytes(b"orphan")
    for ended_in, deleted in ((ROOT_INO, 0), (SECOND, 1)):
        await metadata.execute(ended_in, EvictSession(1))
        assert (await orphans.collect(worker.session)).objects == deleted
    assert list(worker.objects()) == [needed]
    entry = (await metadata.query(ROOT_INO, GetEntry(ROOT_INO, b"claim"))).entry
    await metadata.execute(ROOT_INO, RemoveReferral(b"claim", entry.ticket, 1))
    with pytest.raises(Corruption, match="found 1 problems"):
        await orphans.collect(worker.session)


async def test_import_links_a_directory_that_was_created_during_the_dump(world: Any, metadata: Any) -> None:
    await create(metadata, "early", 1)
    with dump.temporary_store() as saved:
        async for page in dump.export_pages(metadata, 1):
            saved.write(dict(page))
            await create(metadata, "late", 2)
        expected = await list_root(metadata)
        world.engine.write({}, [(keys.prefix(1, 0), keys.prefix(2, 0))])
        await dump_importer.import_partitions(
            world.mount(0).files.metadata, "copy", [Partition(saved, 1, n) for n in range(3)]
        )
    assert await list_root(metadata) == expected and len(expected) == 2


async def test_restore_goes_to_the_partition_with_the_fewest_directories(worker: Any, metadata: Any) -> None:
    trees = Trees(worker)
    for name, number in zip("abcde", (0, 0, 1, 2, 2), strict=True):
        await create(metadata, name, number)
    for number in range(5):
        await trees.make(f"c/{number}")
    await trees.copy("a", "restored")
    assert await trees.ino("restored") >> INO_BITS == 1
