"""Tests of the backup format, the envelopes and the keyring."""

import hashlib
import json
import random
import tracemalloc
from typing import Any

import msgspec
import pytest
from msgspec.structs import replace

from curve_storage.crypto import encryption, keyring
from curve_storage.crypto.encryption import Cipher, Sealer, WrongKey
from curve_storage.crypto.keyring import Keyring
from curve_storage.errors import ConfigError, Corruption, NewerVersion
from curve_storage.snapshotclone.replication import format as replication
from curve_storage.snapshotclone.steps.volume_steps import nonzero_ranges
from curve_storage.snapshotclone.store import format
from curve_storage.snapshotclone.store.format import PIECE_BYTES, Blob, Content, Index, Page, Piece
from curve_storage.units import GiB, KiB, MiB, TiB
from tests.unit.snapshotclone.rig import KEYRING

HEADER = format.BackupHeader(id=format.make_id(b"12345678", "cluster", 7, 1), name="a", size=GiB, labels={"c": "db"})
PACK = format.LIST_PACK + bytes(16)
PAGE = Page(Content.VOLUME, 0, 0, Piece(0, 9, bytes(32), (Blob(PACK, 0, 20),), b""), {})
SEALER = Sealer(KEYRING)


def index_of(*pages: Page, **header: Any) -> Index:
    return Index(replace(HEADER, **header), {format.attempt_of(PACK): bytes(32)}, {PACK: 20}, list(pages))


def with_checksum(envelope: bytes) -> bytes:
    return envelope[:-32] + hashlib.sha256(envelope[:-32]).digest()


def test_damage_or_truncation_at_any_byte_of_an_index_is_detected() -> None:
    sealer = SEALER
    data = format.encode_index(index_of(PAGE), sealer)
    assert format.decode_index(data, HEADER.id, sealer) == index_of(PAGE, key=sealer.active_key)
    for offset, byte in enumerate(data):
        for damaged in (data[:offset], data[:offset] + bytes([byte ^ 2]) + data[offset + 1 :]):
            with pytest.raises(Corruption):
                format.decode_index(damaged, HEADER.id, sealer)


@pytest.mark.parametrize("count", [0, 2 * format.RECORDS_PER_SECTION - 1, 2 * format.RECORDS_PER_SECTION])
def test_index_is_encoded_in_sections_and_none_can_go_missing_or_be_exchanged(count: int) -> None:
    index = index_of(*(replace(PAGE, key=key) for key in range(count)), key="k1")
    sealer = Sealer(KEYRING)
    data, other = (format.encode_index(index, sealer) for _ in range(2))
    assert format.decode_index(data, HEADER.id, sealer) == index
    assert data.count(encryption.MAGIC) == 2 + (count + 1) // format.RECORDS_PER_SECTION
    last = data.rindex(encryption.MAGIC) - 4
    for changed in (data[:last], data[:last] + other[last:]):
        with pytest.raises(Corruption):
            format.decode_index(changed, HEADER.id, sealer)
    with pytest.raises(Corruption, match="authentication"):
        format.decode_header(data, format.make_id(bytes(8), "cluster", 7, 1), sealer)


def test_index_of_a_newer_release_is_not_reported_as_damaged(monkeypatch: pytest.MonkeyPatch) -> None:
    with monkeypatch.context() as newer:
        newer.setattr(encryption, "VERSION", encryption.VERSION + 1)
        data = format.encode_index(index_of(), SEALER)
    with pytest.raises(NewerVersion):
        format.decode_header(data, HEADER.id, SEALER)


def test_forger_who_repairs_the_checksum_fails_at_any_byte() -> None:
    sealer = Sealer(KEYRING)
    envelope = sealer.seal(b"secret", b"purpose")
    assert b"secret" not in envelope and sealer.unseal(envelope, b"purpose") == (b"secret", "k1")
    for offset, byte in enumerate(envelope[:-32]):
        with pytest.raises((Corruption, WrongKey, NewerVersion)):
            sealer.unseal(with_checksum(envelope[:offset] + bytes([byte ^ 1]) + envelope[offset + 1 :]), b"purpose")


def test_missing_or_wrong_key_is_named_and_is_not_corruption() -> None:
    encrypted = Sealer(KEYRING).seal(b"x", b"")
    for sealer in (Sealer(Keyring("k2", {"k2": bytes(32)})), Sealer(Keyring("k1", {"k1": bytes(32)}))):
        with pytest.raises(WrongKey, match="'k1'"):
            sealer.unseal(encrypted, b"")
    assert Sealer(keyring.with_new_key(KEYRING, bytes(32))).unseal(encrypted, b"") == (b"x", "k1")


def test_stored_envelope_format_does_not_change(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(encryption.secrets, "token_bytes", bytes)
    assert Sealer(KEYRING).seal(b"message", b"purpose")[-32:-24].hex() == "e9650bba6aabdcb4"


def test_keyring_keeps_old_keys_and_errors_quote_none() -> None:
    rotated = keyring.parse(keyring.with_new_key(KEYRING, b"2" * 32).encode().encode(), "file")
    name = keyring.fingerprint_of(b"2" * 32).hex()
    assert rotated == Keyring(name, KEYRING.keys | {name: b"2" * 32}) and "2222" not in repr(rotated)
    key = json.loads(KEYRING.encode())["keys"]["k1"]
    for active, keys in (("k2", {"k1": key}), ("k1", {"k1": key[:8]}), ("k1", {key: "k1"}), ("k1", key)):
        with pytest.raises(ConfigError) as raised:
            keyring.parse(json.dumps({"active": active, "keys": keys}).encode(), "file")
        assert key[:8] not in str(raised.value)


@pytest.mark.parametrize(
    "change",
    [
        {"created_ms": 2**62},
        {"files": -1},
        {"name": ""},
        {"id": format.make_id(bytes(8), "cluster", 7, 1)},
        {"labels": {"csi.claim": "a/b\n---\nkind: ClusterRoleBinding"}},
        {"volume_path": "/\x1b[2J"},
        {"owner": msgspec.Raw(b"\xa2\xff\xfe")},
    ],
)
def test_forged_description_counts_as_damaged(change: dict[str, Any]) -> None:
    body = format.compress(msgspec.msgpack.encode(msgspec.structs.asdict(HEADER) | change))
    envelope = SEALER.seal(body, f"index/{HEADER.id}".encode())
    with pytest.raises(Corruption, match=r"invalid|decoded"):
        format.decode_header(len(envelope).to_bytes(4, "little") + envelope, HEADER.id, SEALER)


def test_label_that_cannot_be_printed_does_not_make_a_backup_unreadable() -> None:
    data = format.encode_index(index_of(volume_labels={"note": "a\nb"}), SEALER)
    assert format.decode_header(data, HEADER.id, SEALER).volume_labels == {"note": "a\ufffdb"}


@pytest.mark.parametrize(
    "pages",
    [
        [replace(PAGE, uses={format.DATA_PACK + bytes(16): 1})],
        [replace(PAGE, content=Content.FILE_DATA)],
        [replace(PAGE, listing=replace(PAGE.listing, size=GiB))],
        [PAGE, PAGE],
    ],
)
def test_forged_list_of_pages_counts_as_damaged(pages: list[Page]) -> None:
    with pytest.raises(Corruption):
        format.decode_index(format.encode_index(index_of(*pages), SEALER), HEADER.id, SEALER)


def test_page_cannot_place_a_piece_elsewhere_or_hide_one() -> None:
    zeros = Piece(5, PIECE_BYTES, hashlib.sha256(bytes(PIECE_BYTES)).digest(), (), b"")

    def decode(*pieces: Piece, key: int = 0) -> list[Piece]:
        page = replace(PAGE, key=key, size=PIECE_BYTES * len(pieces))
        return format.decode_pieces(index_of(), page, format.encode_pieces(pieces))

    assert decode(zeros) == [zeros]
    for pieces, key in (
        ([zeros], 1),
        ([replace(zeros, number=4096)], 4),
        ([zeros, zeros], 0),
        ([replace(zeros, digest=bytes(32))], 0),
        ([replace(zeros, blobs=PAGE.listing.blobs)], 0),
    ):
        with pytest.raises(Corruption):
            decode(*pieces, key=key)


def test_blob_must_be_at_its_place_and_have_its_size_and_hash() -> None:
    builder = format.PackBuilder(PACK, cipher := Cipher(bytes(32)))
    first, second = (builder.add(format.compress(b"data")) for _ in range(2))
    piece = Piece(0, 4, hashlib.sha256(b"data").digest(), (first,), b"")
    pack = bytes(builder.finish().data)
    assert format.decode_blob(cipher, piece, first, pack[: first.length]) == b"data"
    assert b"data" not in pack
    for wrong, blob in ((piece, second), (replace(piece, size=3), first), (replace(piece, digest=bytes(32)), first)):
        with pytest.raises(Corruption):
            format.decode_blob(cipher, wrong, blob, pack[: first.length])
    format.check_pack(cipher, PACK, len(pack), pack)
    for offset, byte in enumerate(pack):
        with pytest.raises(Corruption):
            format.check_pack(cipher, PACK, len(pack), pack[:offset] + bytes([byte ^ 1]) + pack[offset + 1 :])


def test_pack_does_not_reveal_the_lengths_of_its_pieces() -> None:
    def build(*lengths: int) -> bytes:
        builder = format.PackBuilder(PACK, Cipher(bytes(32)))
        for length in lengths:
            builder.add(bytes(length))
        return bytes(builder.finish().data)

    packs = [build(80_000, 70_000, 60_000), build(60_100, 80_300, 70_200), build(209_000)]
    assert len({len(pack) for pack in packs}) == 1
    # A length field or padding in the clear would contain zeros.
    assert all(bytes(3) not in pack and not pack.startswith(bytes(1), 3) for pack in packs)
    assert len(build(16 * MiB)) == 16 * MiB + 64 * KiB


def test_replicated_changes_are_padded() -> None:
    def seal(length: int) -> bytes:
        data = random.Random(0).randbytes(length).ljust(PIECE_BYTES, b"\0")
        changes = replication.Changes(GiB, [replication.Extent(0, PIECE_BYTES, data)])
        stored = replication.seal(changes, "path", SEALER)
        assert replication.unseal(stored, "path", SEALER, replication.Changes) == changes
        return stored

    assert len(seal(100_000)) == len(seal(101_000))


def test_rebuilt_cluster_that_repeats_ids_shares_no_objects_with_the_old_one() -> None:
    assert format.series_of(format.make_id(bytes(8), "cluster", 7, 1)) == format.series_of(HEADER.id)
    assert format.series_of(format.make_id(bytes(8), "cluster", 7, 2)) != format.series_of(HEADER.id)


def test_restore_skips_only_runs_of_zeros() -> None:
    unit = 64 * KiB
    data = bytes(2 * unit - 1) + b"ab" + bytes(2 * unit) + b"c"
    assert list(nonzero_ranges(data)) == [(unit, 3 * unit), (4 * unit, len(data))]


def test_index_takes_the_documented_memory() -> None:
    index = index_of()
    size = 128 * GiB
    for key in range(size // format.VOLUME_PAGE_BYTES):
        uses = {format.DATA_PACK + (16 * key + step).to_bytes(16): 16 * MiB for step in range(17)}
        index.packs |= uses
        index.pages.append(replace(PAGE, key=key, uses=uses))
    data = format.encode_index(index, SEALER)
    tracemalloc.start()
    try:
        index, used = format.decode_index(data, HEADER.id, SEALER), tracemalloc.get_traced_memory()[0]
    finally:
        tracemalloc.stop()
    assert used * TiB / size < 24 * MiB
