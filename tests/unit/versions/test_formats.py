"""Test that data formats are compatible with the previous build in both directions.

Until the feature level is raised, the previous build must read what a daemon writes, so that a rollback is possible.
"""

from pathlib import Path
from types import ModuleType
from typing import Any

import pytest

from curve_storage.block.chunkserver.copyset import checkpoint
from curve_storage.block.chunkserver.copyset.checkpoint import CopysetMeta
from curve_storage.block.chunkserver.copyset.deferred_writes import ChunkChange
from curve_storage.block.chunkserver.disk import chunk_file
from curve_storage.consensus.api import Membership
from curve_storage.consensus.config import LogConfig
from curve_storage.consensus.entry import CONFIG, HardState, LogEntry, pack_membership
from curve_storage.consensus.host import codec
from curve_storage.consensus.raft import messages
from curve_storage.consensus.wal import shared_log
from curve_storage.consensus.wal.disk import RealDisk
from curve_storage.replica_server.disk import identity
from curve_storage.replica_server.disk.identity import DiskIdentity
from tests.support.builds import previous_module

pytestmark = pytest.mark.medium

KiB = 1024
GROUP = 5
OTHER = 6
MEMBERS = Membership(voters=(1, 2, 3))


def old(module: ModuleType) -> Any:
    """Return the previous build's version of a module."""
    return previous_module(module.__name__.removeprefix("curve_storage."))


@pytest.mark.parametrize("deferred", [[], [(3, ChunkChange(5, 0, 4096, 4096, b"x" * 4096))]], ids=["plain", "deferred"])
def test_copyset_metadata_is_compatible_with_the_previous_build(deferred: Any) -> None:
    meta = CopysetMeta(GROUP, 9, 2, chunks=[1, 2, 3], missing_chunks=[4], since=[7], deferred=deferred)
    read = old(checkpoint).decode(checkpoint.encode(meta), where="x")
    assert (read.index, read.chunks, read.missing_chunks, len(read.deferred)) == (9, [1, 2, 3], [4], len(deferred))
    again = checkpoint.decode(old(checkpoint).encode(read), where="x")
    assert (again.index, again.chunks, len(again.deferred)) == (9, [1, 2, 3], len(deferred))


def test_disk_identity_is_compatible_with_the_previous_build(tmp_path: Path) -> None:
    mine = DiskIdentity("u", 3, "secret", "cluster")
    identity.save(tmp_path, mine)
    read = old(identity).load(tmp_path)
    assert (read.uuid, read.chunkserver_id, read.secret) == ("u", 3, "secret")
    old(identity).save(tmp_path, read)
    assert identity.load(tmp_path) == mine


def test_chunk_file_is_compatible_with_the_previous_build(tmp_path: Path) -> None:
    path = tmp_path / "chunk"
    path.write_bytes(bytes(chunk_file.FILE_SIZE))
    written = chunk_file.ChunkFile(path, GROUP, 7, 5, 0)
    written.write(8192, b"d" * 4096)
    written.flush()
    read = old(chunk_file).ChunkFile.open(path, GROUP, 7)
    assert not read.bad and read.written_mask.bit_count() == 1 and read.volume == 5
    read.write(0, b"e" * 4096)
    read.flush()
    again = chunk_file.ChunkFile.open(path, GROUP, 7)
    assert not again.bad and again.written_mask.bit_count() == 2


def _commit(shared: Any) -> None:
    while shared.pool.needs_more_files():
        shared.pool.prepare()
    shared.resume()
    batch = shared.take_batch()
    assert batch is not None
    batch.write()
    shared.finish(batch)


def test_wal_with_relocated_entries_is_compatible_with_the_previous_build(tmp_path: Path) -> None:
    """The WAL is shared by several groups and spans several segments."""
    config = LogConfig(segment_size=32 * KiB, max_size=8 * 32 * KiB)
    shared = shared_log.SharedLog(RealDisk(tmp_path), config)
    shared.open()
    waits = shared.create_group(GROUP, MEMBERS)
    busy = shared.create_group(OTHER, MEMBERS)
    entries = [
        LogEntry(1, 2, 0, b"a", b"1" * 100),
        LogEntry(2, 2, CONFIG, pack_membership(MEMBERS)),
        LogEntry(3, 2, 0, b"c"),
    ]
    shared.save(waits, HardState(2, 1), entries, None)
    for index in range(1, 120):
        shared.save(busy, None, [LogEntry(index, 1, 0, b"x", bytes(800))], None)
        _commit(shared)
    busy.released = 119
    assert shared.relocate(waits, entries)
    _commit(shared)
    files, _ = shared.reclaim_segments()
    for file in files:
        shared.pool.recycle(file)
    assert files, "the first segment must have been reclaimed"
    shared.close()

    before = old(shared_log).SharedLog(
        previous_module("consensus.wal.disk").RealDisk(tmp_path),
        previous_module("consensus.config").LogConfig(segment_size=32 * KiB, max_size=8 * 32 * KiB),
    )
    before.open()
    assert not before.damage
    found = before.groups[GROUP]
    assert not found.corrupt and (found.term, found.vote, found.last_index) == (2, 1, 3)
    assert [entry.header for entry in found.read(1, 3, 1 << 20)] == [entry.header for entry in entries]
    before.save(found, None, [previous_module("consensus.entry").LogEntry(4, 3, 0, b"of the previous build")], None)
    _commit(before)
    before.close()

    again = shared_log.SharedLog(RealDisk(tmp_path), config)
    again.open()
    assert not again.damage and not again.groups[GROUP].corrupt
    assert again.groups[GROUP].read(4, 4, 1 << 20)[0].header == b"of the previous build"


def test_raft_messages_are_compatible_with_the_previous_build() -> None:
    message = messages.Message(messages.APPEND, GROUP, 1, 2, 3, index=4, entries=[LogEntry(5, 3, 0, b"h", b"p")])
    head = codec.BatchHeader(1, 2, 9, 17)
    ((meta, payload),) = codec.encode(head, [message], 1 << 20)
    sender = old(codec).decode_header(meta)
    assert (sender.source, sender.destination, sender.incarnation, sender.notice) == (1, 2, 9, 17)
    (read,) = old(codec).decode(meta, memoryview(b"".join(payload)))
    assert (read.kind, read.group, read.index, read.entries[0].header) == (message.kind, GROUP, 4, b"h")
