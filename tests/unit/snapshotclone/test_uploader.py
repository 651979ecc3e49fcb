"""Test what backups of volumes read, upload and share, and how they heal damage."""

import hashlib
import os

import pytest
from msgspec.structs import replace

from curve_storage.aio.pacing import ITEMS_PER_STEP
from curve_storage.crypto import keyring
from curve_storage.crypto.encryption import Sealer, WrongKey
from curve_storage.errors import Aborted, Corruption, DeadlineExceeded, Unavailable
from curve_storage.snapshotclone.state.site_keys import PeerKeys
from curve_storage.snapshotclone.steps import packs as pack_writing
from curve_storage.snapshotclone.steps import parent_check
from curve_storage.snapshotclone.store import format, repository
from curve_storage.snapshotclone.store.backup_reader import BackupReader
from curve_storage.snapshotclone.store.format import PIECE_BYTES, VOLUME_PAGE_BYTES, Index
from curve_storage.snapshotclone.tasks.manager import Manager
from curve_storage.units import BLOCK_SIZE, CHUNK_SIZE, KiB, MiB
from tests.support.loop_steps import count_per_step
from tests.unit.snapshotclone.rig import KEYRING, Service, Volume

PAGE = VOLUME_PAGE_BYTES // PIECE_BYTES
CHUNK = CHUNK_SIZE // PIECE_BYTES


@pytest.fixture
def no_sample(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(parent_check, "SAMPLE_BYTES", 0)


async def test_small_write_reads_and_uploads_one_piece() -> None:
    service = Service()
    volume = Volume()
    volume.fill(*range(8), CHUNK, PAGE, length=PIECE_BYTES)
    first = await service.back_up(volume)
    before = volume.pieces()
    volume.write(3 * PIECE_BYTES + 8 * KiB, os.urandom(8 * KiB))
    volume.read_bytes, size = 0, service.bucket.size()
    second = await service.back_up(volume)
    padding = PIECE_BYTES // 16
    assert service.bucket.size() - size < PIECE_BYTES + padding + 8 * KiB and volume.read_bytes == PIECE_BYTES
    assert (second.uploaded_bytes // PIECE_BYTES, second.stored_bytes // PIECE_BYTES) == (1, 10)
    assert await service.restores_to(first, before) and await service.restores_to(second, volume.pieces())


async def test_rewriting_equal_data_or_zeros_uploads_nothing() -> None:
    """This is what a discard of unused blocks and a rollback to a snapshot look like."""
    service = Service()
    volume = Volume()
    volume.fill(0, 1, PAGE)
    await service.back_up(volume)
    volume.stamps = {index: os.urandom(16) for index in volume.stamps}
    volume.tags = {number: os.urandom(len(tag)) for number, tag in volume.tags.items()}
    volume.write(2 * PIECE_BYTES, bytes(MiB))
    second = await service.back_up(volume)
    assert not second.uploaded_bytes and await service.restores_to(second, volume.pieces())


async def test_cost_of_an_unchanged_volume_does_not_depend_on_its_pages(no_sample: None) -> None:
    service = Service()
    volume = Volume()
    volume.fill(*range(0, 40 * PAGE, PAGE))
    await service.back_up(volume)
    service.bucket.requests.clear()
    volume.described_chunks = 0
    await service.back_up(volume)
    assert not volume.described_chunks
    assert service.bucket.requests["put"] == 2 and service.bucket.requests.total() <= 13


async def test_adjacent_pieces_are_read_with_one_request() -> None:
    service = Service()
    volume = Volume()
    volume.fill(PAGE - 3, PAGE - 2, PAGE - 1, PAGE, PAGE + 2, length=PIECE_BYTES)
    backup = await service.back_up(volume)
    assert await service.restores_to(backup, volume.pieces())
    reader = await BackupReader.open(service.repository, backup.id)
    page = reader.index.pages[0]
    pieces = [piece for piece in await reader.list_pieces(page) if piece.number in (PAGE - 3, PAGE - 2)]
    expected = await volume.read((PAGE - 3) * PIECE_BYTES, 2 * PIECE_BYTES)
    service.bucket.requests.clear()
    service.bucket.downloaded = 0
    assert b"".join(await reader.read_pieces(page, pieces)) == expected
    assert service.bucket.requests == {"get": 1} and service.bucket.downloaded < 2.01 * PIECE_BYTES


@pytest.mark.parametrize("data", [os.urandom(BLOCK_SIZE), b"x" * BLOCK_SIZE], ids=["random", "compressible"])
async def test_encryption_hides_everything_and_follows_compression(data: bytes) -> None:
    volume = Volume()
    service = Service()
    for number in range(30):
        volume.write(number * (PIECE_BYTES + BLOCK_SIZE), data)
    stored = (await service.back_up(volume)).stored_bytes
    assert stored < 30 * (len(format.compress(data)) + 100)
    encrypted = b"".join(service.bucket.objects.values())
    frame = format.compress(volume.pieces()[0])[:32]
    assert frame not in encrypted and frame[:4] not in encrypted


async def test_rotation_uploads_nothing_and_frees_the_old_key() -> None:
    service = Service()
    volume = Volume()
    volume.fill(0, PAGE)
    old = await service.back_up(volume)
    service.repository.sealer = Sealer(rotated := keyring.with_new_key(KEYRING, b"2" * 32))
    new = await service.back_up(volume)
    assert (old.key, new.key, new.uploaded_bytes) == ("k1", rotated.active, 0)
    service.repository.sealer = Sealer(keyring.without_keys(rotated, ["k1"]))
    assert await service.restores_to(new, volume.pieces())
    with pytest.raises(WrongKey, match=f"{old.id}.*'k1'"):
        await service.repository.read_header(old.id)
    assert not service.bucket.names("damaged")


async def test_backup_uses_a_new_key_only_when_every_standby_site_has_it() -> None:
    service = Service(sealer=Sealer(rotated := keyring.with_new_key(KEYRING, b"2" * 32)))
    new, old = rotated.fingerprints.values()

    async def back_up_and_count() -> tuple[str, dict[str, int]]:
        service.restart()
        backup = await service.back_up(Volume())
        return backup.key, {each.key: each.replications for each in (await Manager(service.context).list_keys()).keys}

    await service.context.site_keys.note("shop", PeerKeys((new, old), in_use=new))
    await service.context.site_keys.note("wiki", PeerKeys((old,), in_use=old))
    assert await back_up_and_count() == ("k1", {"k1": 1, new: 1})
    await service.context.site_keys.note("wiki", PeerKeys((new, old), in_use=old))
    assert await back_up_and_count() == (new, {"k1": 1, new: 2})
    await service.context.site_keys.keep_only(["shop"])
    assert await back_up_and_count() == (new, {"k1": 0, new: 1})


async def test_forged_backup_does_not_poison_the_next_one() -> None:
    service = Service()
    volume = Volume()
    volume.fill(0)
    index = await service.repository.read_index((await service.back_up(volume)).id)
    (page,), pack = index.pages, next(iter(index.packs))[:-1] + b"\xff"
    builder = format.PackBuilder(pack, index.cipher(pack))

    def forge(genuine: format.Piece, data: bytes) -> format.Piece:
        blobs = (builder.add(format.compress(data)),)
        return replace(genuine, size=len(data), digest=hashlib.sha256(data).digest(), blobs=blobs)

    pieces = [forge((await service.repository.read_page(index, page))[0], b"!" * PIECE_BYTES)]
    page = replace(page, listing=forge(page.listing, format.encode_pieces(pieces)), uses=format.uses_of(pieces))
    await service.repository.write_pack(format.series_of(index.header.id), pack, builder.finish().data)
    await service.repository.write_index(
        Index(index.header, index.keys, {pack: len(builder.data)}, [page]), service.sealer
    )
    assert await service.restores_to(index.header, {0: b"!" * PIECE_BYTES})
    assert await service.restores_to(await service.back_up(volume), volume.pieces())


@pytest.mark.parametrize("damage", ["bit", "gone", "cut"])
async def test_next_backup_finds_damage_and_heals_itself_and_older_backups(damage: str) -> None:
    service = Service()
    volume = Volume()
    volume.fill(0, 1, PAGE)
    first = await service.back_up(volume)
    objects = service.bucket.objects
    (name,) = service.bucket.names("/pack-")
    if damage == "bit":
        service.bucket.flip(name, 100)
    elif damage == "cut":
        objects[name] = objects[name][:100]
    else:
        del objects[name]
    second = await service.back_up(volume)
    assert second.uploaded_bytes == second.stored_bytes and len(service.bucket.names("damaged")) == 1
    assert await service.restores_to(second, volume.pieces()) and await service.restores_to(first, volume.pieces())
    await service.repository.delete_index(second.id)
    with pytest.raises(Corruption, match=name):
        await service.restores_to(first, volume.pieces())


async def test_repeated_restore_of_a_damaged_backup_fails_without_downloading_it(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(pack_writing, "PACK_BYTES", 1)
    service = Service()
    volume = Volume()
    volume.fill(*range(10), length=PIECE_BYTES)
    backup = await service.back_up(volume)
    service.bucket.flip(name := service.bucket.names("/pack-")[-1], 100)
    with pytest.raises(Corruption, match=name):
        await service.restores_to(backup, volume.pieces())
    service.bucket.downloaded = 0
    with pytest.raises(Corruption, match=name):
        await (await BackupReader.open(service.repository, backup.id)).check_known_damage()
    assert service.bucket.downloaded < 3 * PIECE_BYTES


async def test_loss_of_one_list_pack_loses_nothing() -> None:
    service = Service()
    volume = Volume()
    volume.fill(0, PAGE)
    backup = await service.back_up(volume)
    for name in service.bucket.names("/list-"):
        intact = service.bucket.objects.pop(name)
        assert await service.restores_to(backup, volume.pieces())
        service.bucket.objects[name] = intact


async def test_wrong_listing_neither_causes_an_upload_nor_counts_as_damage() -> None:
    service = Service()
    volume = Volume()
    volume.fill(0)
    await service.back_up(volume)
    service.bucket.hidden = ("",)
    assert not (await service.back_up(volume)).uploaded_bytes and not service.bucket.names("damaged")


async def test_backup_fails_if_the_store_keeps_losing_its_uploads(monkeypatch: pytest.MonkeyPatch) -> None:
    service = Service()
    volume = Volume()
    volume.fill(0)
    put = service.bucket.put
    run = service.begin(volume)
    monkeypatch.setattr(service.bucket, "put", lambda name, data: put(name, b"" if "/pack-" in name else data))
    for error in (Aborted, Aborted, Corruption):
        with pytest.raises(error, match="has lost"):
            await service.finish(run)
    assert not service.bucket.names("index/")


async def test_interrupted_backup_continues_where_it_was(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(format.in_batches, "__defaults__", (PIECE_BYTES,))
    service = Service(parallel_chunks=1)
    volume = Volume()
    volume.fill(0, PAGE, PAGE + 1, PAGE + 2, 2 * PAGE)
    read = volume.read
    run = service.begin(volume)

    async def fail_at_the_fourth(offset: int, length: int) -> bytes:
        if volume.read_bytes == 3 * BLOCK_SIZE:
            raise DeadlineExceeded("the volume does not answer")
        return await read(offset, length)

    volume.read = fail_at_the_fourth
    for _ in range(2):
        with pytest.raises(DeadlineExceeded):
            await service.finish(run)
    volume.read = read
    service.restart()
    backup = await service.finish(service.resume(volume, run.task.id))
    assert volume.read_bytes == 5 * BLOCK_SIZE and backup.uploaded_bytes == backup.stored_bytes
    assert await service.restores_to(backup, volume.pieces())


async def test_overwritten_volume_does_not_keep_mostly_unused_packs(
    monkeypatch: pytest.MonkeyPatch, no_sample: None
) -> None:
    """Each round leaves one more piece alone, which would pin that round's whole pack."""
    monkeypatch.setattr(pack_writing, "PACK_BYTES", 16 * BLOCK_SIZE)
    service = Service()
    volume = Volume()
    for first in range(14):
        volume.fill(*range(first, 16))
        backup = await service.back_up(volume)
        assert backup.uploaded_bytes <= 2.1 * (16 - first) * BLOCK_SIZE
    packs = (await service.repository.read_index(backup.id)).packs
    assert sum(size for pack, size in packs.items() if pack.startswith(format.DATA_PACK)) < 3 * backup.stored_bytes
    assert await service.restores_to(backup, volume.pieces())


async def test_mostly_unused_pack_is_kept_if_it_has_the_only_intact_copy_of_a_block() -> None:
    service = Service()
    volume = Volume()
    volume.fill(*range(0, 8 * CHUNK, CHUNK))
    await service.back_up(volume)
    volume.fill(*range(CHUNK, 8 * CHUNK, CHUNK))
    volume.bad_blocks = {0}
    backup = await service.back_up(volume)
    assert not backup.lost_ranges and await service.restores_to(backup, volume.pieces())


async def test_many_packs_are_compared_in_steps(monkeypatch: pytest.MonkeyPatch) -> None:
    """The event loop must stay free to renew the service's lease."""
    packs = {format.DATA_PACK + number.to_bytes(16): 1 for number in range(6 * ITEMS_PER_STEP)}
    index = Index(format.BackupHeader(id=""), {}, packs)
    objects = dict.fromkeys(map(repository.pack_name, packs), 1)
    with count_per_step(monkeypatch, repository, "pack_name") as calls:
        assert not await Service().repository.find_unusable(index, objects)
    assert sum(calls) >= len(packs) and max(calls) <= 2 * ITEMS_PER_STEP


async def test_probe_notices_a_store_that_does_not_keep_list_or_return_objects(monkeypatch: pytest.MonkeyPatch) -> None:
    service = Service()
    bucket = service.bucket
    probe = service.repository.probe
    assert await probe() is None and not bucket.objects
    bucket.refused = {"delete"}
    assert await probe() is None
    bucket.refused = {"put"}
    assert "AccessDenied" in (await probe()).what
    bucket.refused = set()
    bucket.hidden = ("",)
    with pytest.raises(Unavailable, match="does not list"):
        await probe()
    bucket.hidden, get = (), bucket.get
    monkeypatch.setattr(bucket, "get", lambda name, offset, length: get(name, 0, 1000))
    with pytest.raises(Unavailable, match="requested range"):
        await probe()


async def test_checkpoint_does_not_pass_for_the_index_of_its_backup() -> None:
    """Test that a checkpoint is rejected if it was copied over the index of its backup.

    Otherwise, anyone with write access to the store could make the backup restore as an empty volume.
    """
    service = Service()
    volume = Volume()
    volume.fill(0)
    backup = await service.back_up(volume)
    objects = service.bucket.objects
    objects[f"index/{backup.id}"] = objects[service.bucket.names("/checkpoint-")[0]]
    for read in (service.repository.read_header, service.repository.read_index):
        with pytest.raises(Corruption, match=f"index/{backup.id}"):
            await read(backup.id)
