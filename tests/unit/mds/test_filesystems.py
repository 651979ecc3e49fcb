"""Tests for the MDS's registry of file systems and their mounts."""

from types import SimpleNamespace
from typing import Any

import pytest

from curve_storage.errors import (
    AlreadyExists,
    FailedPrecondition,
    InUse,
    InvalidArgument,
    NotFound,
    PermissionDenied,
    Unavailable,
)
from curve_storage.fs.protocol.store_table import StoreTable
from curve_storage.mds.filesystems.refusals import REPORT_TTL
from curve_storage.mds.restore.filesystems import reconcile
from curve_storage.mds.state.records import META
from curve_storage.proto import filesystems_pb2 as pb
from curve_storage.wire.inventory import PartitionInventory

MOUNT = pb.Mount(id=77, node="node1", path="/mnt")


async def with_metaservers(cluster: Any) -> Any:
    await cluster.add_disks(3, kind=META)
    await cluster.term.pool_creation.create_pool("fs_meta", copysets=2, kind=META)
    await cluster.beats(2)
    return cluster.term.filesystems


async def test_partition_is_placed_only_in_an_established_copyset(cluster: Any) -> None:
    await cluster.add_disks(3, kind=META)
    await cluster.term.pool_creation.create_pool("fs_meta", copysets=2, kind=META)
    with pytest.raises(Unavailable, match="still being created"):
        await cluster.term.filesystems.create("a", "/store", {}, "")


async def test_filesystem_create_reports_missing_prerequisites(cluster: Any) -> None:
    known = cluster.term.filesystems
    with pytest.raises(FailedPrecondition, match="no pool of metaservers"):
        await known.create("a", "/store", {}, "")
    for name, store in (("a/b", "/store"), ("", "/store"), ("a", ""), ("a", "relative"), ("a", "s3://")):
        with pytest.raises(InvalidArgument):
            await known.create(name, store, {}, "")


async def test_filesystem_create_is_idempotent_and_usable_only_when_finished(cluster: Any) -> None:
    known = await with_metaservers(cluster)
    first = await known.create("a", "/store", {}, "")
    assert await known.create("a", "/store", {}, "") == first
    with pytest.raises(FailedPrecondition, match="curve fs create a"):
        await cluster.term.mounts.open("a", MOUNT, again=False)
    await known.finish_creation(first.id)
    await known.cancel_creation(first.id)
    with pytest.raises(AlreadyExists):
        await known.create("a", "/other", {}, "")
    assert (await known.create("b", "/store", {}, "")).partitions != first.partitions


async def test_store_options_are_replaced_only_for_matching_filesystem(cluster: Any) -> None:
    known = await with_metaservers(cluster)
    first = await known.finish_creation((await known.create("a", "s3://b", {"region": "r", "key": "1"}, "")).id)
    await known.set_store_options(first.id, {"key": "2"})
    assert known.find_ready("a").store_options == {"key": "2"}
    with pytest.raises(NotFound):
        await known.set_store_options(first.id + 1, {})


async def test_restore_recovers_stores_that_were_added_after_the_backup(cluster: Any) -> None:
    known = await with_metaservers(cluster)
    context = cluster.term.context
    old = await known.finish_creation((await known.create("a", "/store", {}, "")).id)
    two = StoreTable().with_store("/second")
    three = two.with_store("/third").encode()
    held = [(old.partitions[0], PartitionInventory(each, 0, False, [], [], three)) for each in (old.id, old.id + 1)]
    await context.state.commit(*reconcile(context.tables, SimpleNamespace(partitions=held, unreached=()))[0])
    await known.set_store_table(old.id, two.encode())
    assert known.find("a").store_table == three
    assert (await known.adopt(old.id + 1, "b", "/store", "b", {}, trial=False)).store_table == three


async def test_mount_blocks_deletion_and_cannot_join_recreated_filesystem(cluster: Any) -> None:
    known = await with_metaservers(cluster)
    first = await known.finish_creation((await known.create("a", "/store", {}, "")).id)
    assert await cluster.term.mounts.open("a", MOUNT, again=False) == await cluster.term.mounts.open(
        "a", MOUNT, again=True
    )
    with pytest.raises(InUse, match="node1:/mnt"):
        await known.delete("a")
    await cluster.term.mounts.release(MOUNT.id)
    await known.delete("a")
    with pytest.raises(FailedPrecondition, match="curve fs delete a"):
        await known.create("a", "/store", {}, "")
    await known.finish_deletion(first.id)
    second = await known.finish_creation((await known.create("a", "/store", {}, "")).id)
    assert second.id > first.id and second.prefix != first.prefix
    with pytest.raises(NotFound, match="released"):
        await cluster.term.mounts.open("a", MOUNT, again=True)


async def test_refused_database_is_listed_with_both_nodes_for_a_minute(cluster: Any) -> None:
    known = await with_metaservers(cluster)
    await known.finish_creation((await known.create("a", "/store", {}, "")).id)
    for mount in (MOUNT, pb.Mount(id=78, node="node2", path="/mnt")):
        await cluster.term.mounts.open("a", mount, again=False)
    refused = cluster.term.refusals
    report = pb.Refusal(mount_id=77, holder_id=78, path="/pvc/\x1b.db-shm", holder_node="forged", holder_expired=True)
    with pytest.raises(PermissionDenied):
        refused.report(report, caller="node2")
    refused.report(report, caller="node1")
    (listed,) = refused.current()
    assert (listed.filesystem, listed.node, listed.holder_node) == ("a", "node1", "node2")
    assert listed.path == "/pvc/\\x1b.db-shm" and listed.holder_expired
    await cluster.beats(int(REPORT_TTL) - 1)
    refused.report(report, caller="node1")
    await cluster.beats(int(REPORT_TTL) - 1)
    assert refused.current(), "a repeated report must be listed for another minute"
    await cluster.beats(2)
    assert not refused.current()
