"""Test the data keys of volumes: their creation, their rotation, and a keyring that is wrong or missing."""

import asyncio
import re
from pathlib import Path

import pytest
from msgspec.structs import replace

from curve_storage.crypto import keyring
from curve_storage.crypto.encryption import KeyWrapper, Sealer, WrongKey
from curve_storage.crypto.keyring import Keyring
from curve_storage.errors import AlreadyExists, Corruption, FailedPrecondition, Unavailable
from curve_storage.mds.api import convert
from curve_storage.mds.api.filesystem_service import build_access
from curve_storage.mds.metrics import MdsMetrics
from curve_storage.mds.restore.inventory import VolumeTraces
from curve_storage.mds.restore.volumes import with_latest_key
from curve_storage.mds.state import key_records
from curve_storage.mds.state.key_activations import forget_active_key
from curve_storage.mds.state.records import EntryRecord, FilesystemRecord, MountRecord
from curve_storage.mds.volumes.facts import VolumeFacts
from curve_storage.proto import filesystems_pb2 as pb
from curve_storage.snapshotclone.steps import backup_steps
from curve_storage.units import GiB
from curve_storage.wire.messages import MessageType
from tests.unit.mds.conftest import MiniCluster
from tests.unit.snapshotclone.rig import Service, Volume

KEYS = {f"k{number}": bytes([number]) * 32 for number in (1, 2, 3)}


def use_keys(cluster: MiniCluster, *names: str) -> None:
    """Give the leader a keyring whose last key is active."""
    cluster.term.context.master_keys.update(Keyring(names[-1], {name: KEYS[name] for name in names}))


async def create(cluster: MiniCluster, path: str = "/v") -> EntryRecord:
    entry = await cluster.term.namespace.create_volume(path, GiB, encrypted=True)
    await cluster.term.facts.record(entry.id, 1)
    return entry


async def open_key(cluster: MiniCluster, path: str = "/v") -> bytes:
    opened = await cluster.term.opener.open(path, 0, epoch=0, write=False, client="", timeout=1, with_key=True)
    return opened.data_key


def needed(cluster: MiniCluster) -> dict[str, int]:
    uses = convert.key_uses(cluster.term.context).keys
    return {each.key: each.volumes + each.deleted_volumes for each in uses if each.volumes or each.deleted_volumes}


def master_in_facts(cluster: MiniCluster) -> str:
    facts = [body["facts"] for kind, _, body in cluster.frames if kind == MessageType.FACTS][-1]
    return VolumeFacts.decode(facts).entry.data_key.master


async def test_each_volume_has_its_own_key_which_is_stored_only_wrapped(pooled: MiniCluster) -> None:
    with pytest.raises(FailedPrecondition, match="no keyring"):
        await create(pooled)
    use_keys(pooled, "k1")
    assert await create(pooled) == await create(pooled)
    await create(pooled, "/w")
    with pytest.raises(AlreadyExists, match="encryption on, not off"):
        await pooled.term.namespace.create_volume("/v", GiB)
    keys = {await open_key(pooled), await open_key(pooled, "/w"), KEYS["k1"]}
    stored = b"".join(pooled.pairs.values())
    assert len(keys) == 3 and not any(key[:16] in stored for key in keys)
    samples = list(MdsMetrics(lambda: pooled.term, lambda: True).samples())
    assert "k1" in str([each for each in samples if "curve_mds_encrypted_volumes" in str(each)])


@pytest.mark.virtual_time
async def test_old_key_is_needed_until_the_facts_have_the_new_one(pooled: MiniCluster) -> None:
    use_keys(pooled, "k1")
    await create(pooled)
    key = await open_key(pooled)
    for disk in pooled.disks:
        disk.up = False
    use_keys(pooled, "k1", "k2")
    await pooled.term.key_rotation.run_once()
    # Neither another leader nor another rotation may forget that the copysets have k1 or, after a lost reply, k2.
    await pooled.lead()
    use_keys(pooled, "k1", "k2", "k3")
    await pooled.term.key_rotation.run_once()
    assert (needed(pooled), master_in_facts(pooled)) == ({"k1": 1, "k2": 1}, "k1")
    for disk in pooled.disks:
        disk.up = True
    await pooled.beats(3)
    for _ in range(2):
        await pooled.term.key_rotation.run_once()
    assert (needed(pooled), master_in_facts(pooled)) == ({"k3": 1}, "k3")
    use_keys(pooled, "k3")
    assert await open_key(pooled) == key


async def test_trash_needs_its_key_and_is_rotated(pooled: MiniCluster) -> None:
    use_keys(pooled, "k1")
    await create(pooled)
    await pooled.term.namespace.delete("/v", 0, force=False)
    assert [(each.volumes, each.deleted_volumes) for each in convert.key_uses(pooled.term.context).keys] == [(0, 1)]
    use_keys(pooled, "k1", "k2")
    await pooled.term.key_rotation.run_once()
    assert needed(pooled) == {"k2": 1}
    await pooled.term.namespace.purge(0)
    assert not needed(pooled)


@pytest.mark.parametrize("wrong", [{"k2": KEYS["k2"]}, {"k1": KEYS["k2"]}])
async def test_wrong_keyring_is_reported_and_changes_nothing(pooled: MiniCluster, wrong: dict[str, bytes]) -> None:
    use_keys(pooled, "k1")
    await create(pooled)
    key = await open_key(pooled)
    keys = pooled.term.context.master_keys
    keys.update(Keyring(next(iter(wrong)), wrong))
    before = dict(pooled.pairs)
    await pooled.term.key_rotation.run_once()
    with pytest.raises(WrongKey, match=r"/v.*'k1'.*intact"):
        await pooled.term.opener.open("/v", 0, epoch=0, write=True, client="", timeout=1, with_key=True)
    with pytest.raises(WrongKey, match="'k1'"):
        await pooled.term.attachments.attach_shared("/v", 0, node="a", explicit=True, read_only=False, timeout=1)
    assert pooled.pairs == before and pooled.words() == ("degraded", ["key_missing", "keyring_outdated"])
    assert [each.key for each in convert.key_uses(pooled.term.context).keys if each.missing] == ["k1"]

    with pytest.raises(FailedPrecondition, match="lacks the key 'k1'"):
        await create(pooled, "/w")

    keys.update(Keyring(next(iter(wrong)), wrong | {"renamed": KEYS["k1"]}))
    assert (await open_key(pooled), needed(pooled), pooled.words()[1]) == (key, {"renamed": 1}, [])


async def test_unreadable_keyring_still_opens_volumes_but_creates_none(pooled: MiniCluster, tmp_path: Path) -> None:
    file = tmp_path / "keys.json"
    keys = pooled.term.context.master_keys
    file.write_text(text := Keyring("k1", KEYS).encode())
    await keys.reload(file)
    await create(pooled)
    file.write_text(text[:-20])
    await keys.reload(file)
    assert await open_key(pooled) and pooled.words() == ("degraded", ["keyring_unreadable"])
    with pytest.raises(FailedPrecondition, match="cannot use the keyring"):
        await create(pooled, "/w")
    file.write_text(text)
    await keys.reload(file)
    assert await create(pooled, "/w") and pooled.words() == ("healthy", [])


async def test_changed_record_yields_no_key(pooled: MiniCluster) -> None:
    use_keys(pooled, "k1")
    entry = await create(pooled)
    await pooled.term.context.state.commit(replace(entry, data_key=replace(entry.data_key, ciphertext=bytes(72))))
    with pytest.raises(Corruption, match="fails authentication"):
        await open_key(pooled)


async def test_empty_etcd_does_not_make_keys_look_unused(cluster: MiniCluster) -> None:
    assert "etcd has lost" in convert.key_uses(cluster.term.context).doubt
    await cluster.with_pool()
    assert not convert.key_uses(cluster.term.context).doubt


async def test_rotation_sends_each_copyset_one_request_for_all_volumes(pooled: MiniCluster) -> None:
    use_keys(pooled, "k1")
    volumes = [await create(pooled, f"/v{number}") for number in range(10)]
    for entry in volumes:
        await pooled.term.segments.add(entry, 0, 1)
    pooled.frames.clear()
    use_keys(pooled, "k1", "k2")
    await pooled.term.key_rotation.run_once()
    sent = [body for kind, _, body in pooled.frames if kind == MessageType.KEY_RECORDS]
    copies = sum(len(pooled.term.context.tables.copysets_with_layers(each.id)) for each in volumes)
    assert len({each["group"] for each in sent}) == len(sent) < copies == sum(len(each["records"]) for each in sent)
    assert needed(pooled) == {"k2": 10}


async def test_restore_repeats_the_rotation_if_a_copyset_has_an_older_record(pooled: MiniCluster) -> None:
    use_keys(pooled, "k1")
    old = await create(pooled)
    use_keys(pooled, "k1", "k2")
    await pooled.term.key_rotation.run_once()
    new = pooled.term.context.tables.entries[old.id]
    assert with_latest_key(old, VolumeTraces(key_records={key_records.encode(new)})) == new
    mixed = VolumeTraces(key_records={key_records.encode(old), key_records.encode(new)})
    for entry in (old, new):
        assert with_latest_key(entry, mixed).data_key == replace(new.data_key, previous=old.data_key.fingerprint.hex())


async def test_leader_with_an_outdated_keyring_does_not_use_a_removed_key(pooled: MiniCluster) -> None:
    for names in (["k1"], ["k1", "k2"], ["k2"]):
        use_keys(pooled, *names)
        await pooled.term.key_rotation.run_once()
    await pooled.lead()
    await pooled.beats(3)
    use_keys(pooled, "k1")
    await pooled.term.key_rotation.run_once()
    with pytest.raises(FailedPrecondition, match="outdated"):
        await create(pooled)


async def test_recreated_mount_gets_the_key_only_on_a_published_node(pooled: MiniCluster) -> None:
    use_keys(pooled, "k1")
    term = pooled.term
    context = pooled.term.context
    key = context.master_keys.create_data_key(context.tables, context.rng, 32, "a")
    record = FilesystemRecord(
        id=9, name="a", store="s3://b", prefix="a", partitions=(), status=pb.FILESYSTEM_STATUS_READY, data_key=key
    )
    await context.state.commit(record, MountRecord(id=7, filesystem=9, node="", path=""))

    async def renew() -> pb.Access:
        opened = await term.mounts.open("a", pb.Mount(id=7, node="n", path="/m"), again=True, node="n")
        return build_access(term, *opened, with_key=True)

    for _ in range(2):
        access = await renew()
        assert access.token and not access.data_key and "not published" in access.key_error
    await term.filesystems.publish("a", ["n"], [])
    assert (await renew()).data_key
    await term.filesystems.publish("a", [], ["n"])
    assert (await renew()).data_key, "an unpublished mount may still have data to flush"


@pytest.mark.parametrize("arrives_during_run", [False, True])
async def test_wrong_keyring_does_not_take_over_a_rotation(pooled: MiniCluster, arrives_during_run: bool) -> None:
    """A keyring that was generated from an outdated copy is replaced again, and its active key is then gone."""
    use_keys(pooled, "k1")
    entry = await create(pooled)
    key = await open_key(pooled)
    context = pooled.term.context
    wrapped = context.master_keys.create_data_key(context.tables, context.rng, 32, "a")
    await context.state.commit(
        FilesystemRecord(id=9, name="a", store="s3://b", prefix="a", partitions=(), data_key=wrapped)
    )
    use_keys(pooled, "k1", "k2")
    await create(pooled, "/w")
    async with context.locks.hold(entry.id):
        run = asyncio.create_task(pooled.term.key_rotation.run_once())
        if arrives_during_run:
            await asyncio.sleep(0.01)
        use_keys(pooled, "k1", "k3")
    await run
    use_keys(pooled, "k1", "k2")
    assert await open_key(pooled) == key and pooled.term.filesystems.data_key_of(context.tables.filesystems[9])
    await pooled.term.key_rotation.run_once()
    assert needed(pooled) == {"k2": 2}


@pytest.mark.parametrize("name", ["k2", "k3"])
async def test_keyring_from_an_outdated_copy_is_refused_although_nothing_needs_the_omitted_key(
    pooled: MiniCluster, name: str
) -> None:
    use_keys(pooled, "k1")
    await create(pooled)
    key = await open_key(pooled)
    use_keys(pooled, "k1", "k2")
    await pooled.term.key_rotation.record_active_key()
    pooled.term.context.master_keys.update(Keyring(name, {"k1": KEYS["k1"], name: KEYS["k3"]}))
    await pooled.term.key_rotation.run_once()
    health = pooled.words()
    doubt = convert.key_uses(pooled.term.context).doubt
    use_keys(pooled, "k1", "k2")
    assert await open_key(pooled) == key
    assert health == ("degraded", ["keyring_outdated"]) and doubt and pooled.words() == ("healthy", [])


async def declare_lost(cluster: MiniCluster, active: str) -> None:
    """Give up the keys that the error message names, in a keyring that has only the key `active`."""
    with pytest.raises(FailedPrecondition) as refusal:
        await create(cluster, "/refused")
    lost = tuple(re.findall(r"--lost (\w+)", str(refusal.value)))
    text = Keyring(active, {active: KEYS[active]}, lost).encode()
    cluster.term.context.master_keys.update(keyring.parse(text.encode(), "keys.json"))
    await cluster.term.key_rotation.run_once()


@pytest.mark.parametrize("edits", [[["k1"], ["k2"]], [["k2"], ["k2", "k1"], ["k2"]]], ids=["replaced", "reverted"])
async def test_data_keys_are_recovered_without_a_copy_of_the_removed_key(
    pooled: MiniCluster, edits: list[list[str]]
) -> None:
    use_keys(pooled, *edits[0])
    await create(pooled)
    key = await open_key(pooled)
    context = pooled.term.context
    wrapped = context.master_keys.wrap(context.tables, b"f" * 32, "a")
    await context.state.commit(
        FilesystemRecord(id=9, name="a", store="s3://b", prefix="a", partitions=(), data_key=wrapped)
    )
    for names in edits:
        use_keys(pooled, *names)
        await pooled.term.key_rotation.run_once()
        await pooled.term.filesystems.confirm_key_record(9, key_records.encode(context.tables.filesystems[9]))
    assert (needed(pooled), pooled.words()[1]) == ({"k1": 1}, ["key_missing", "keyring_outdated"])
    assert pooled.term.health.evaluate()[0].filesystems == (context.tables.filesystems[9].name,)
    await declare_lost(pooled, "k2")
    assert (await open_key(pooled), needed(pooled), master_in_facts(pooled)) == (key, {"k2": 1}, "k2")
    assert pooled.term.filesystems.data_key_of(context.tables.filesystems[9]) == b"f" * 32
    use_keys(pooled, "k2")
    assert pooled.words() == ("healthy", [])


async def test_new_keyring_is_usable_once_the_old_key_is_declared_lost(pooled: MiniCluster) -> None:
    use_keys(pooled, "k1")
    await create(pooled)
    await pooled.term.key_rotation.run_once()
    key = await open_key(pooled)
    # This MDS has never had the old key.
    await pooled.lead()
    await pooled.beats(3)
    use_keys(pooled, "k2")
    await declare_lost(pooled, "k2")
    assert await create(pooled, "/w") and pooled.words()[1] == ["key_missing"]
    use_keys(pooled, "k1", "k2")
    assert await open_key(pooled) == key


async def rotate(cluster: MiniCluster, *names: str) -> None:
    use_keys(cluster, *names)
    await cluster.term.key_rotation.run_once()


async def test_failover_does_not_move_data_keys_back_to_a_replaced_key(pooled: MiniCluster) -> None:
    await rotate(pooled, "k2", "k1")
    await create(pooled)
    await rotate(pooled, "k1", "k2")
    # The administrator now discards k1, but the next leader still has the first keyring.
    await pooled.lead()
    await pooled.beats(3)
    await rotate(pooled, "k2", "k1")
    assert (needed(pooled), pooled.words()[1]) == ({"k2": 1}, ["keyring_outdated"])
    await rotate(pooled, "k1", "k2", "k3")
    assert (needed(pooled), pooled.words()[1]) == ({"k3": 1}, [])


@pytest.mark.parametrize("wrong", [{"k1": KEYS["k1"]}, {"k2": bytes(32)}], ids=["reverted", "same-name"])
async def test_backup_waits_for_a_key_that_the_mds_has_accepted(pooled: MiniCluster, wrong: dict[str, bytes]) -> None:
    service = Service()
    volume = Volume()
    service.context.mds.admin.ListKeys.side_effect = lambda _: convert.key_uses(pooled.term.context)
    assert await service.back_up(volume), "an MDS without a keyring accepts any key"
    await rotate(pooled, "k1")
    await rotate(pooled, "k1", "k2")

    async def deploy(keys: dict[str, bytes]) -> None:
        service.repository.sealer = Sealer(loaded := Keyring(max(keys), keys))
        pooled.term.context.master_keys.update(loaded)
        await pooled.term.key_rotation.run_once()

    await deploy(wrong)
    run = service.begin(volume)
    before = set(service.bucket.objects)
    with pytest.raises(Unavailable, match="does not accept"):
        await service.finish(run)
    assert set(service.bucket.objects) == before

    # The keyring can also change during the upload.
    await deploy(KEYS)
    upload = asyncio.create_task(backup_steps.upload(lambda *_: deploy(wrong), run))
    while not (run.waiting or upload.done()):
        await asyncio.wait([upload], timeout=0.01)
    assert not await service.repository.has_index(run.task.id)
    await deploy(KEYS)
    await upload
    assert run.task.source.key == "k3"


async def test_restore_does_not_revive_a_replaced_key(pooled: MiniCluster) -> None:
    await rotate(pooled, "k1")
    await rotate(pooled, "k1", "k2")
    await forget_active_key(pooled.term.context.state)
    await rotate(pooled, "k1")
    with pytest.raises(FailedPrecondition, match="'k1' was replaced"):
        await create(pooled)
    use_keys(pooled, "k2")
    assert await create(pooled)


async def test_holder_of_a_removed_key_cannot_plant_a_data_key(pooled: MiniCluster) -> None:
    await rotate(pooled, "k1", "k2")
    use_keys(pooled, "k2")
    planted = KeyWrapper(Keyring("k1", KEYS)).wrap(bytes(range(64)))
    await pooled.term.context.state.commit(replace(await create(pooled), data_key=planted))
    await pooled.term.key_rotation.run_once()
    with pytest.raises(WrongKey):
        await open_key(pooled)


async def begin_rotation(cluster: MiniCluster) -> bytes:
    """Leave a volume in an unfinished rotation from k1 to k2, and return its data key."""
    await rotate(cluster, "k1")
    await create(cluster)
    key = await open_key(cluster)
    for disk in cluster.disks:
        disk.up = False
    await rotate(cluster, "k1", "k2")
    return key


async def test_recovery_from_memory_does_not_wait_for_copysets(pooled: MiniCluster) -> None:
    key = await begin_rotation(pooled)
    use_keys(pooled, "k1")
    await declare_lost(pooled, "k1")
    assert await open_key(pooled) == key


async def test_key_that_is_renamed_during_a_rotation_stays_needed(pooled: MiniCluster) -> None:
    await begin_rotation(pooled)
    pooled.term.context.master_keys.update(Keyring("k2", {"k1": KEYS["k3"], "old": KEYS["k1"], "k2": KEYS["k2"]}))
    assert needed(pooled) == {"old": 1, "k2": 1}


def test_renamed_key_still_opens_backups() -> None:
    envelope = Sealer(Keyring("k1", KEYS)).seal(b"message", b"index")
    merged = Keyring("k1", {"k1": KEYS["k2"], "old": KEYS["k1"]})
    assert Sealer(merged).unseal(envelope, b"index") == (b"message", "old")


async def test_damaged_record_does_not_stop_the_rotation_of_others(pooled: MiniCluster) -> None:
    use_keys(pooled, "k1")
    damaged = replace((await create(pooled)).data_key, ciphertext=bytes(40))
    await pooled.term.context.state.commit(
        FilesystemRecord(id=9, name="a", store="s3://b", prefix="a", partitions=(), data_key=damaged)
    )
    await rotate(pooled, "k1", "k2")
    assert needed(pooled) == {"k2": 1}
