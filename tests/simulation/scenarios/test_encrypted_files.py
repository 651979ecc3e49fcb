"""Test encrypted file systems with the real MDS, metaservers, maintenance worker and snapshotclone service."""

import asyncio
from collections import defaultdict
from collections.abc import Awaitable, Callable
from functools import partial

import pytest

from curve_storage.crypto.keyring import Keyring
from curve_storage.errors import AlreadyExists, Corruption, FailedPrecondition, Unavailable
from curve_storage.fs.admin import fsck, lifecycle, partitions, paths, quotas
from curve_storage.fs.maintenance.session import open_session
from curve_storage.fs.mount.mount import FilesystemMount
from curve_storage.fs.protocol.model import INO_BITS, Slice
from curve_storage.fs.protocol.requests.directories import CreateInode
from curve_storage.fs.protocol.requests.slices import Write
from curve_storage.fs.snapshots import restore
from curve_storage.mds.restore.filesystems import reconcile
from curve_storage.mds.restore.inventory import ClusterInventory
from curve_storage.mds.state.records import EtcdRecord
from curve_storage.mds.state.tables import Tables
from curve_storage.objectstore.api import MARKER_NAME
from curve_storage.proto import filesystems_pb2 as pb
from curve_storage.proto import mds_pb2, metadata_pb2
from curve_storage.units import GiB
from tests.simulation.fs.backups import CLAIM, FilesAdministrator, run_scenario
from tests.simulation.fs.ledger import everything
from tests.simulation.fs.store import Store
from tests.simulation.fs.world import FILESYSTEM
from tests.simulation.runtime.disk import Disk
from tests.simulation.scenarios.test_encryption import lose_active_key, set_keyring

pytestmark = pytest.mark.timeout(600)
INLINE = b"inline secret " * 20
IN_OBJECT = b"object secret " * 3000


def encrypted(scenario: Callable[[FilesAdministrator], Awaitable[None]]) -> Callable[[], None]:
    """Turn a scenario into a test on an encrypted file system, which has a file with each of the secrets."""

    async def prepared(admin: FilesAdministrator) -> None:
        stores = admin.stores = defaultdict(partial(Store, admin.world), {"/store": admin.world.store})
        admin.world.open_store = stores.__getitem__
        Disk(admin.process)  # fsck needs one.
        # The ledger knows only one file system.
        admin.world.ledger.applied = lambda *_: None
        await admin.write_files(inline=INLINE, in_object=IN_OBJECT)
        await scenario(admin)

    def test() -> None:
        run_scenario(prepared, encrypted=True)

    return test


def revealed(admin: FilesAdministrator) -> list[bytes]:
    """Return the secrets that can be found on the metaservers, in the stores or in the backup bucket."""
    data = [each for store in (*admin.stores.values(), admin.bucket) for each in store.objects.values()]
    for machine in admin.world.metaservers:
        data += [repr(everything(each)).encode() for each in machine.server.copysets.by_group.values()]
        data += [bytes(page) for _, file in machine.disk.files(machine.disk.root) for page in file.pages.values()]
    return [secret for secret in (INLINE, IN_OBJECT) if any(secret[:28] in each for each in data)]


async def needed_keys(admin: FilesAdministrator) -> list[str]:
    return [each.key for each in (await admin.call(admin.mds.admin.ListKeys, mds_pb2.Empty())).keys if each.filesystems]


async def replace_key(admin: FilesAdministrator) -> None:
    """Rotate the master key as the guide says, and remove the old one as soon as nothing needs it."""
    admin.world.rotate_key()
    new = admin.world.master_keys.active
    for _ in range(300):
        if await needed_keys(admin) == [new]:
            return await set_keyring(admin, Keyring(new, {new: admin.world.master_keys.keys[new]}))
        await asyncio.sleep(0.1)
    raise AssertionError("the old key is still needed")


async def create(admin: FilesAdministrator, name: str, *, encrypted: bool) -> pb.Filesystem:
    return await lifecycle.create(admin.connection, name, store=f"/{name}", options={}, encrypted=encrypted)


async def clone(admin: FilesAdministrator, source: str, directory: str, target: str, name: str) -> None:
    async with open_session(admin.connection, source) as session, open_session(admin.connection, target) as into:
        await restore.clone(session, directory, restore.Target(name), into=into)


@encrypted
async def test_clones_and_restores_get_the_encryption_of_their_file_system(admin: FilesAdministrator) -> None:
    await create(admin, "other", encrypted=True)
    await create(admin, "plain", encrypted=False)
    backup = await admin.back_up("first")
    for filesystem in (FILESYSTEM, "other", "plain"):
        assert not revealed(admin)
        await clone(admin, FILESYSTEM, CLAIM, filesystem, "cloned")
        await admin.service.restore(backup, f"{filesystem}/restored")
        for directory in ("cloned", "restored"):
            assert await admin.read_files(directory, filesystem) == admin.files
    assert revealed(admin) == [INLINE, IN_OBJECT]
    await clone(admin, "plain", "cloned", "other", "encrypted")
    assert await admin.read_files("encrypted", "other") == admin.files
    assert not any(IN_OBJECT[:28] in each for each in admin.stores["/other"].objects.values())

    with pytest.raises(AlreadyExists, match="different encryption"):
        await create(admin, "plain", encrypted=True)


@encrypted
async def test_old_key_is_needed_until_the_metaservers_have_the_new_record(admin: FilesAdministrator) -> None:
    admin.world.rotate_key()
    await asyncio.sleep(10)
    assert await needed_keys(admin) == ["k1", "k2"]
    admin.worker.process.start()
    await replace_key(admin)
    assert await admin.read_files(CLAIM) == admin.files


@encrypted
async def test_restore_of_an_older_etcd_backup_needs_only_the_newest_key(admin: FilesAdministrator) -> None:
    backup = admin.back_up_metadata()
    newer = await create(admin, "newer", encrypted=True)
    await clone(admin, FILESYSTEM, CLAIM, "newer", "cloned")
    admin.worker.process.start()
    await replace_key(admin)
    assert await admin.restore_metadata(backup) == {"filesystem_found"}
    (use,) = (await admin.call(admin.mds.admin.ListKeys, mds_pb2.Empty())).keys
    assert (use.key, use.filesystems, use.missing) == ("k2", 2, False)
    request = metadata_pb2.AdoptRequest(id=newer.id, name="newer", store=newer.store, prefix=newer.prefix)
    await lifecycle.adopt(admin.connection, request)
    await replace_key(admin)
    assert await admin.read_files(CLAIM) == await admin.read_files("cloned", "newer") == admin.files


@encrypted
async def test_file_system_is_not_adopted_without_its_key(admin: FilesAdministrator) -> None:
    backup = admin.back_up_metadata()
    newer = await create(admin, "newer", encrypted=True)
    await partitions.grow(admin.connection, "newer", 2)
    request = metadata_pb2.AdoptRequest(id=newer.id, name="newer", store=newer.store, prefix=newer.prefix)

    def skip_partition_0(tables: Tables, survey: ClusterInventory) -> tuple[list[EtcdRecord], list[EtcdRecord]]:
        survey.partitions = [each for each in survey.partitions if each[1].number or each[1].filesystem != newer.id]
        return reconcile(tables, survey)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("curve_storage.mds.restore.filesystems.reconcile", skip_partition_0)
        assert await admin.restore_metadata(backup) == {"filesystem_found"}
    with pytest.raises(FailedPrecondition, match="has not found its key"):
        await lifecycle.adopt(admin.connection, request)
    assert "whose key is unknown" in (await admin.call(admin.mds.admin.ListKeys, mds_pb2.Empty())).doubt

    await admin.restore_metadata(backup)
    await lifecycle.adopt(admin.connection, request)
    assert admin.tables.filesystems[newer.id].data_key is not None


@encrypted
async def test_missing_key_is_named_and_never_looks_like_corruption(admin: FilesAdministrator) -> None:
    def mount(number: int, *, again: bool) -> Awaitable[FilesystemMount]:
        return FilesystemMount.open(admin.connection, FILESYSTEM, pb.Mount(id=number, node="n"), 1, again=again)

    running = await mount(1, again=False)
    right = admin.world.master_keys
    await admin.write_files(in_object=IN_OBJECT[:-1])
    objects = dict(admin.world.store.objects)
    for keyring in (Keyring("k2", {"k2": bytes(32)}), Keyring("k1", {"k1": bytes(32)})):
        await set_keyring(admin, keyring)
        for attempt in (
            mount(2, again=False),
            admin.read_files(CLAIM),
            fsck.run(admin.connection, FILESYSTEM, read_data=True),
        ):
            with pytest.raises(FailedPrecondition, match="needs the key 'k1'"):
                await attempt
        # A data process that takes over must wait, because it would give up the mount after a permanent error.
        with pytest.raises(Unavailable, match="needs the key 'k1'"):
            await mount(1, again=True)
    await running._grant.renew_or_reopen(1)
    assert running.cipher is not None and [each.id for each in admin.tables.mounts.values()] == [1]
    (reason,) = [each for each in admin.world.term().health.evaluate() if each.code == "key_missing"]
    assert "the key k1" in reason.message and f"the file system {FILESYSTEM}" in reason.message
    with pytest.raises(FailedPrecondition, match="lacks the key 'k1'"):
        await create(admin, "other", encrypted=True)
    await quotas.create(admin.connection, FILESYSTEM, "new", max_bytes=GiB)
    # The worker tries to compact, and the simulation fails if it reports unreadable data.
    admin.worker.process.start()
    await admin.until("a compaction fails", lambda: any("needs the key" in str(each) for each in admin.world.trace))
    assert admin.world.store.objects == objects

    await set_keyring(admin, right)
    await admin.until("the worker compacts", lambda: admin.world.store.objects.keys() - objects.keys())
    assert await admin.read_files(CLAIM) == admin.files and not revealed(admin)


@encrypted
async def test_changed_or_exchanged_objects_are_detected(admin: FilesAdministrator) -> None:
    objects = admin.world.store.objects
    first, second, third = [name for name in objects if name != MARKER_NAME][:3]
    objects[first], objects[second] = objects[second], objects[first]
    objects[third] = objects[third][:-1] + bytes([objects[third][-1] ^ 1])
    with pytest.raises(Corruption, match="fails authentication"):
        await admin.read_files(CLAIM)
    problems = []
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(fsck.FilesystemCheck, "_add_problem", lambda _, problem: problems.append(problem[1]))
        await fsck.run(admin.connection, FILESYSTEM, read_data=True)
    assert len(problems) == 3 and all("is corrupt" in each for each in problems)


@encrypted
async def test_every_partition_refuses_plain_data(admin: FilesAdministrator) -> None:
    await partitions.grow(admin.connection, FILESYSTEM, 2)
    await quotas.create(admin.connection, FILESYSTEM, "second", max_bytes=GiB, partition=1)
    async with open_session(admin.connection, FILESYSTEM) as session:
        for number, directory in enumerate((CLAIM, "second")):
            top = (await paths.resolve(session.metadata, directory)).ino
            ino = (await session.metadata.execute(top, CreateInode(top, b"new", 0o100600, 0, 0, 0, 1))).inode.ino
            assert ino >> INO_BITS == number
            with pytest.raises(OSError, match="Invalid argument"):
                await session.metadata.execute(ino, Write(ino, [Slice(0, 5, data=b"plain")], 1))


@encrypted
async def test_backup_from_before_a_rotation_makes_up_for_a_lost_key(admin: FilesAdministrator) -> None:
    old = admin.world.master_keys
    backup = admin.back_up_metadata()
    admin.worker.process.start()
    await replace_key(admin)
    await lose_active_key(admin, old)
    await admin.restore_metadata(backup)
    assert await admin.read_files(CLAIM) == admin.files
