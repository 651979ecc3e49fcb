"""Tests for metadata written by a newer MDS: unknown fields are kept, and unknown records prevent leading."""

import crc32c
import msgspec
import pytest

from curve_storage.errors import Corruption, NewerVersion
from curve_storage.mds.state import records
from curve_storage.mds.state.cluster_state import ClusterState
from curve_storage.mds.state.records import ChunkServerRecord, EntryRecord, decode, encode
from tests.support.builds import previous_module
from tests.support.memory_store import MemoryStore

ENTRY = EntryRecord(id=16, parent=1, name="v", size=1 << 30)


def encoded(key: str, body: bytes, version: int = 1) -> bytes:
    seed = crc32c.crc32c(key.encode(), crc32c.crc32c(bytes((version,))))
    return bytes((0xC5, version)) + crc32c.crc32c(body, seed).to_bytes(4, "little") + body


def newer_entry(**more: object) -> bytes:
    fields = msgspec.msgpack.decode(encode(ENTRY)[6:])
    return encoded(ENTRY.key, msgspec.msgpack.encode({**fields, **more}))


async def test_unknown_fields_are_preserved_when_record_is_updated() -> None:
    pairs = {ENTRY.key: newer_entry(mirrors=[3, 4], frozen=True)}
    state = ClusterState(MemoryStore(pairs), lambda _: None)
    await state.load()
    await state.commit(msgspec.structs.replace(state.tables.entries[16], size=2 << 30))
    fields = msgspec.msgpack.decode(pairs[ENTRY.key][6:])
    assert (fields["size"], fields["mirrors"], fields["frozen"]) == (2 << 30, [3, 4], True)
    assert "newer" not in fields
    assert decode(ENTRY.key, pairs[ENTRY.key]) == state.tables.entries[16]


async def test_unknown_record_type_or_format_prevents_loading_state() -> None:
    body = msgspec.msgpack.encode({"id": 1})
    for key, value in (("state/mirror/1", encoded("state/mirror/1", body)), (ENTRY.key, encoded(ENTRY.key, body, 2))):
        state = ClusterState(MemoryStore({key: value}), lambda _: None)
        with pytest.raises(NewerVersion, match="does not support") as caught:
            await state.load()
        assert caught.value.where == key
        assert "Run the version" in caught.value.todo
    with pytest.raises(Corruption):
        decode("state/mirror/1", encoded("state/mirror/2", body))


@pytest.mark.medium
def test_records_are_compatible_with_the_previous_build() -> None:
    old = previous_module("mds.state.records")
    server = ChunkServerRecord(id=3, uuid="u", secret="s", address="h:1", server="s1", zone="z", pool="p")
    for record in (ENTRY, server):
        assert decode(record.key, old.encode(old.decode(record.key, encode(record)))) == record


def test_field_count_table_matches_record_definitions() -> None:
    """The decoder uses the count to detect unknown fields cheaply."""
    for name, cls in records.TABLES.items():
        assert records._FIELDS[name] == len(cls.__struct_fields__) - 1
        assert cls.__struct_fields__[0] == "newer" or "newer" in cls.__struct_fields__
