"""Test encrypted volumes with the real MDS, chunkservers, clients, CSI controller and snapshotclone service."""

import asyncio
import random
import sys
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock

import pytest

from curve_csi.block.backend import BlockBackend
from curve_csi.block.controller import ControllerService
from curve_csi.proto import csi_pb2 as csi
from curve_storage.crypto.encryption import KeyWrapper
from curve_storage.crypto.keyring import Keyring
from curve_storage.errors import Aborted, AlreadyExists, FailedPrecondition
from curve_storage.mds.master_keys import RELOAD_SECONDS
from curve_storage.mds.restore import load_backup
from curve_storage.mds.volumes.fact_homes import FactHomes
from curve_storage.proto import mds_pb2
from curve_storage.snapshotclone.api.service import BackupsService
from curve_storage.snapshotclone.state.tasks import TargetVolume
from curve_storage.units import BLOCK_SIZE, CHUNK_SIZE, GiB, KiB
from curve_storage.volumehost.volume_process import VolumeProcess, parse_arguments
from tests.simulation.cluster.administrator import Administrator, run_scenario
from tests.simulation.cluster.snapshotclone import BackupService
from tests.simulation.scenarios import test_shared_volumes as shared
from tests.simulation.scenarios.test_instant_restore import paused_restore
from tests.simulation.scenarios.test_metadata_restores import destroyed, give_up, unreachable

pytestmark = pytest.mark.timeout(600)


def encrypted(scenario: Callable[[Administrator], Awaitable[None]], copysets: int = 2) -> Callable[[], None]:
    """Turn a scenario into a test on a cluster with a keyring, in which `Administrator.create` encrypts."""

    def test() -> None:
        run_scenario(scenario, encrypted=True, copysets=copysets)

    return test


def on_disks(admin: Administrator, characters: str) -> str:
    """Return those of the characters of which a block is stored as plaintext in any file of any chunkserver."""
    files = [file for each in admin.world.chunkservers for _, file in each.disk.files(each.disk.root)]
    pages = {bytes(page) for file in files for page in file.pages.values()}
    return "".join(each for each in characters if any(each.encode() * 64 in page for page in pages))


async def set_keyring(admin: Administrator, keyring: Keyring) -> None:
    admin.world.master_keys = keyring
    await asyncio.sleep(2 * RELOAD_SECONDS)


async def replace_key(admin: Administrator) -> None:
    """Rotate the master key as the guide says, and remove the old one as soon as nothing needs it."""
    admin.world.rotate_key()
    new = admin.world.master_keys.active
    for _ in range(300):
        uses = (await admin.call(admin.mds.admin.ListKeys, mds_pb2.Empty())).keys
        if [each.key for each in uses if each.volumes or each.deleted_volumes] == [new]:
            return await set_keyring(admin, Keyring(new, {new: admin.world.master_keys.keys[new]}))
        await asyncio.sleep(0.1)
    raise AssertionError(f"the old key is still needed: {uses}")


@encrypted
async def test_unaligned_and_batched_io_matches_a_model_across_a_chunk_boundary(admin: Administrator) -> None:
    await admin.create("/v", "....")
    rng = random.Random(1)
    base = CHUNK_SIZE - 64 * KiB
    model = bytearray(128 * KiB)
    volume = await admin.open("/v")

    async def batched(start: Callable[..., bool], *arguments: Any) -> Any:
        result = asyncio.get_running_loop().create_future()
        assert start(*arguments, lambda data, error: result.set_result(error or bytes(data)))
        volume.submit()
        return await result

    for step in range(24):
        start = rng.randrange(len(model) - 40000)
        length = rng.randrange(1, 40000)
        data = bytes(length) if step % 3 == 2 else rng.randbytes(length)
        await (volume.discard(base + start, length) if step % 3 == 2 else volume.write(base + start, data))
        model[start : start + length] = data
        block = rng.randrange(32) * BLOCK_SIZE
        assert await batched(volume.start_read, base + block, BLOCK_SIZE) == model[block : block + BLOCK_SIZE]
        model[block : block + BLOCK_SIZE] = data = b"s" * BLOCK_SIZE
        assert await batched(volume.start_write, base + block, data) == b""
        assert await volume.read(base + 1, len(model) - 1) == model[1:]
    assert not volume.issue_tickets(base, BLOCK_SIZE, 0.0), "their holder would read ciphertext"
    await admin.snapshot("/v@s")
    assert await (await admin.reader("/v@s")).read(base, len(model)) == model
    await admin.call(admin.mds.namespace.ExtendVolume, mds_pb2.ExtendVolumeRequest(volume={"path": "/v"}, size=3 * GiB))
    await volume.write(await volume.refresh() - 3, b"end")
    assert await volume.read(3 * GiB - 5, 5) == b"\0\0end" and not on_disks(admin, "s")


@encrypted
async def test_snapshots_clones_and_backups_store_no_plaintext_and_survive_a_rotation(admin: Administrator) -> None:
    service = await BackupService.start(admin)
    await admin.call(admin.mds.namespace.CreateVolume, mds_pb2.CreateVolumeRequest(path="/plain", size=2 * GiB))
    await admin.write("/plain", "p...")
    await admin.create("/v", "ab.d")
    await admin.create("/w", "w...")
    first = await admin.snapshot("/v@group", "/w@group")
    await admin.write("/v", ".ef.")
    await admin.snapshot("/v@second")
    assert await admin.extents("/v@second", first.sn) == [(BLOCK_SIZE, BLOCK_SIZE), (CHUNK_SIZE, BLOCK_SIZE)]
    await admin.clone("/v@group", "/linked")
    await admin.clone("/v", "/flat")
    await admin.write("/linked", "g...")
    await admin.flatten("/flat")
    backup = await service.back_up("/v")
    await admin.rollback("/v@group")
    await admin.delete("/w", keep_snapshots=True)
    await replace_key(admin)
    await service.restore(backup, "/restored")
    await admin.expect(
        {"/v": "ab.d", "/v@second": "aefd", "/w@group": "w...", "/linked": "gb.d", "/flat": "aefd", "/restored": "aefd"}
    )
    assert on_disks(admin, "abdefgwp") == "p"

    await service.finish((await service.manager.restore(backup, TargetVolume(path="/out", encrypted=False))).id)
    assert (await admin.read("/out"), on_disks(admin, "aefd")) == ("aefd", "aefd")


@encrypted
async def test_instant_restore_encrypts_what_it_fills_in(admin: Administrator) -> None:
    service, _, task = await paused_restore(admin, "ab.d")
    await admin.write("/new", ".x..")
    service.store.away = False
    await admin.expect({"/new": "ax.d"})
    await service.finish(task.id)
    assert (await admin.read("/new"), on_disks(admin, "abdx")) == ("ax.d", "")


@encrypted
async def test_shared_volume_changes_its_owner_after_a_rotation(admin: Administrator) -> None:
    first, second = await shared.two_nodes(admin)
    await replace_key(admin)
    await second.acquire(30)
    await second.write(BLOCK_SIZE, shared.B)
    assert await first.read(0, 2 * BLOCK_SIZE) == shared.A + shared.B and not on_disks(admin, "ab")


@pytest.mark.parametrize("is_shared", [False, True])
def test_data_process_saves_no_plaintext_for_its_successor(tmp_path: Path, is_shared: bool) -> None:
    processes: list[Any] = []

    async def scenario(admin: Administrator) -> None:
        if is_shared:
            owner, _ = await shared.two_nodes(admin)
            session = await owner.wait_for_session()
            flags = [f"--volume-id={session.volume_id}", f"--epoch={owner._attachment.epoch}", "--shared"]
        else:
            await admin.create("/v", "a...")
            volume = await admin.open("/v", read_only=True)
            flags = [f"--volume-id={volume.volume_id}"]
            await volume.close()
        for _ in range(2):
            process = VolumeProcess(parse_arguments([f"--control={tmp_path}/c", "--descriptor=9", "--standby", *flags]))
            process._cluster = admin.connection
            await (await process._open_device()).close()
            processes.append(process)
        if is_shared:
            await owner.write(0, shared.B)
            assert await owner.wait_for_session() is session, "a process on standby must not fence its predecessor"

    run_scenario(scenario, encrypted=True)
    old, new = processes
    request = (4096).to_bytes(4, sys.byteorder).ljust(4096, b"s")
    old._fuse_parameters = SimpleNamespace(supports_resend=False)
    old._save_requests(SimpleNamespace(give_up_unanswered=lambda: [request]))
    assert [b"s" * 16 in each.read_bytes() for each in tmp_path.iterdir()] == [False]
    assert new._takeover_files.take_requests(new._cipher) == [request]


@encrypted
async def test_restore_of_an_older_etcd_backup_needs_only_the_newest_key(admin: Administrator) -> None:
    await admin.create("/old", "o...")
    backup = admin.back_up_metadata()
    await admin.create("/new", "ab.d")
    await admin.clone("/new", "/flat")
    await admin.flatten("/flat")
    await admin.create("/unwritten", "....")
    writer = await admin.open("/unwritten")
    await replace_key(admin)
    assert not await admin.restore_metadata(backup)
    await writer.write(0, b"u" * BLOCK_SIZE)
    await writer.close()
    await admin.expect({"/old": "o...", "/new": "ab.d", "/flat": "ab.d", "/unwritten": "u..."})
    assert not on_disks(admin, "oabdu")


@encrypted
async def test_keyring_is_accepted_after_a_restore_has_forgotten_its_activation(admin: Administrator) -> None:
    await admin.create("/old", "o...")
    await admin.call(admin.mds.admin.ListKeys, mds_pb2.Empty())
    backup = admin.back_up_metadata()
    await replace_key(admin)
    with pytest.MonkeyPatch.context() as patch:
        # No counter survives the loss of etcd.
        patch.setattr(load_backup, "_records_to_keep", lambda *_: [])
        await admin.restore_metadata(backup)
    await admin.create("/new", "n...")
    await admin.expect({"/old": "o...", "/new": "n..."})


async def create_apart_from_homes(admin: Administrator, path: str) -> tuple[int, tuple[tuple[int, int], ...]]:
    """Create a volume with data and metadata in different copysets. Return its ID and the metadata's copysets."""
    await admin.create(path, "....")
    (home,) = admin.tables.homes.values()
    writer = await admin.open(path)
    with unreachable(*home.copysets):
        await writer._lookup.get(0, allocate=True)
    await writer.close()
    await admin.write(path, "abc.")
    return home.volume, home.copysets


@pytest.mark.parametrize("case", ["new", "clone", "rotated", "rotated after the backup"])
def test_volume_keeps_its_key_when_the_copysets_with_its_facts_are_given_up(case: str) -> None:
    async def scenario(admin: Administrator) -> None:
        backup = admin.back_up_metadata()
        volume, homes = await create_apart_from_homes(admin, "/v")
        if case == "clone":
            with pytest.MonkeyPatch.context() as patch:
                patch.setattr(FactHomes, "choose", lambda *_: list(homes))
                await admin.clone("/v", "/c")
            volume = max(admin.tables.entries)
            await admin.flatten("/c")
        if case == "rotated after the backup":
            backup = admin.back_up_metadata()
        if case.startswith("rotated"):
            await replace_key(admin)
        with destroyed(*homes):
            await give_up(admin, backup)
            reader = await admin.open(admin.tables.path(admin.tables.entries[volume]), read_only=True)
            assert await reader.read(0, 2 * BLOCK_SIZE) == b"a" * BLOCK_SIZE + b"b" * BLOCK_SIZE

    run_scenario(scenario, encrypted=True, copysets=4)


@partial(encrypted, copysets=4)
async def test_old_key_is_needed_while_a_copyset_with_data_is_down(admin: Administrator) -> None:
    async def needed() -> list[str]:
        await asyncio.sleep(15)
        return [each.key for each in (await admin.call(admin.mds.admin.ListKeys, mds_pb2.Empty())).keys if each.volumes]

    backup = admin.back_up_metadata()
    volume, homes = await create_apart_from_homes(admin, "/v")
    with unreachable(admin.tables.copysets_with_layers(volume)[0]):
        admin.world.rotate_key()
        assert await needed() == ["k1", "k2"]
        await admin.crash_during_request("mds")
        assert await needed() == ["k1", "k2"]
    assert await needed() == ["k2"]
    await set_keyring(admin, Keyring("k2", {"k2": admin.world.master_keys.keys["k2"]}))
    with destroyed(*homes):
        await give_up(admin, backup)
        reader = await admin.open(f"/lost+found/{volume}", read_only=True)
        assert await reader.read(0, BLOCK_SIZE) == b"a" * BLOCK_SIZE


@encrypted
async def test_writer_reopens_its_session_and_continues_while_the_key_is_missing(admin: Administrator) -> None:
    await admin.create("/v", "a...")
    await admin.snapshot("/v@s")
    writer = await admin.open("/v")
    right = admin.world.master_keys
    await set_keyring(admin, Keyring("k2", {"k2": bytes(32)}))
    for name in ("/v", "/v@s"):
        with pytest.raises(FailedPrecondition, match="needs the key 'k1'"):
            await admin.read(name)
    assert await admin.extents("/v@s") == [(0, BLOCK_SIZE)]
    await writer._session.open()
    await writer.write(GiB, b"d" * BLOCK_SIZE)
    await writer.close()
    await set_keyring(admin, right)
    await admin.expect({"/v": "a..d", "/v@s": "a..."})


@encrypted
async def test_pvc_gets_the_encryption_of_its_class_whatever_its_source(admin: Administrator) -> None:
    service = await BackupService.start(admin)
    backend = BlockBackend(admin.mds, "driver")
    rpc = BackupsService(lambda: service.manager, tls=False)
    backend.backups.rpc = SimpleNamespace(
        Copy=partial(rpc.Copy, context=None), GetTask=partial(rpc.GetTask, context=None)
    )
    controller = ControllerService(backend, None)

    async def create(name: str, is_encrypted: bool, source: str = "") -> tuple[str, mds_pb2.Volume]:
        request = csi.CreateVolumeRequest(
            name=name,
            capacity_range={"required_bytes": 2 * GiB},
            volume_capabilities=[{"block": {}, "access_mode": {"mode": "SINGLE_NODE_WRITER"}}],
            parameters={"encrypted": "true"} if is_encrypted else {},
            volume_content_source={"volume": {"volume_id": source}} if source else None,
        )
        for _ in range(20):
            with suppress(Aborted):
                handle = (await controller.CreateVolume(request, None)).volume.volume_id
                return handle, await backend.get(handle)
        raise AssertionError("the copy does not finish")

    plain, volume = await create("plain", False)
    await admin.write(volume.path, "ab.d")
    secret, copy = await create("secret", True, plain)
    await admin.write(copy.path, "..s.")
    _, clone = await create("clone", True, secret)
    assert not on_disks(admin, "s")
    _, decrypted = await create("decrypted", False, secret)
    found = [(each.encrypted, each.dependent, await admin.read(each.path)) for each in (copy, clone, decrypted)]
    assert found == [(True, False, "absd"), (True, True, "absd"), (False, False, "absd")]
    with pytest.raises(AlreadyExists):
        await create("plain", True)


@encrypted
async def test_volume_that_should_be_encrypted_is_never_published_as_plain(admin: Administrator) -> None:
    """A static PersistentVolume may name a plain volume."""
    backend = BlockBackend(admin.mds, "driver")
    controller = ControllerService(backend, SimpleNamespace(exists=AsyncMock(return_value=True)))
    capability = {"block": {}, "access_mode": {"mode": "SINGLE_NODE_WRITER"}}

    async def create(name: str, **parameters: str) -> csi.Volume:
        request = csi.CreateVolumeRequest(name=name, volume_capabilities=[capability], parameters=parameters)
        return (await controller.CreateVolume(request, None)).volume

    async def publish(volume: csi.Volume, like: csi.Volume) -> None:
        request = csi.ControllerPublishVolumeRequest(
            volume_id=volume.volume_id, node_id="n", volume_capability=capability, volume_context=like.volume_context
        )
        await controller.ControllerPublishVolume(request, None)

    secret = await create("secret", encrypted="true")
    plain = await create("plain")
    with pytest.raises(FailedPrecondition, match="has no key"):
        await publish(plain, like=secret)
    assert not (await backend.get(plain.volume_id)).HasField("holder")
    await publish(secret, like=secret)
    await publish(plain, like=plain)


async def lose_active_key(admin: Administrator, old: Keyring) -> None:
    """Return to an old keyring, declare the active key lost, and restart every MDS so that none remembers it."""
    new = KeyWrapper(admin.world.master_keys)
    for each in admin.world.mds:
        admin.crash(each.process)
    await set_keyring(admin, Keyring(old.active, old.keys, (new.fingerprint(new.active),)))
    assert any(each.missing for each in (await admin.call(admin.mds.admin.ListKeys, mds_pb2.Empty())).keys)


@encrypted
async def test_backup_from_before_a_rotation_makes_up_for_a_lost_key(admin: Administrator) -> None:
    await admin.create("/v", "v...")
    old = admin.world.master_keys
    backup = admin.back_up_metadata()
    await replace_key(admin)
    await lose_active_key(admin, old)
    await admin.restore_metadata(backup)
    await admin.expect({"/v": "v..."})
