"""Mutations of the WAL, checkpoints, chunk files, writer table and Raft snapshots, which crash sweeps must detect."""

from typing import Any

import pytest

from curve_storage.block.chunkserver.copyset import file_opener, raft_snapshot_sink, raft_snapshot_space, state_machine
from curve_storage.block.chunkserver.copyset.change_index import ChangedBlocks, ChangeIndex
from curve_storage.block.chunkserver.copyset.chunk_directory import ChunkDirectory
from curve_storage.block.chunkserver.copyset.file_opener import FileOpener
from curve_storage.block.chunkserver.copyset.file_supply import FileSupply
from curve_storage.block.chunkserver.copyset.writer_table import WriteAdmission, WriterTable
from curve_storage.block.chunkserver.disk import chunk_file, writeback
from curve_storage.block.chunkserver.disk.chunk_file import ChunkFile
from curve_storage.block.chunkserver.disk.released_files import ReleasedFiles
from curve_storage.consensus.host.raft_host import RaftHost
from curve_storage.consensus.wal.appender import WalBatch
from curve_storage.consensus.wal.group_index import GroupLog
from curve_storage.consensus.wal.record import STATE, TRUNCATE, segment_of
from curve_storage.consensus.wal.segment import release_copied
from curve_storage.consensus.wal.segment_reader import SegmentReader
from curve_storage.consensus.wal.shared_log import SharedLog
from curve_storage.replica_server import snapshot_install
from curve_storage.system import atomic_file
from tests.simulation.mutations.registry import COPYSET, LOG, OPEN_FILES, apply_in_spite_of, mutation


@mutation("WAL records are accepted without verifying their checksum", LOG)
def torn_records_are_trusted(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(SegmentReader, "intact", lambda self, offset, record: True)


@mutation("A truncation of the log is not recorded", LOG)
def truncations_are_not_recorded(patch: pytest.MonkeyPatch) -> None:
    original = SharedLog._append_record

    def put(self: SharedLog, log: Any, kind: int, **fields: Any) -> bool:
        return True if kind == TRUNCATE else original(self, log, kind, **fields)

    patch.setattr(SharedLog, "_append_record", put)


@mutation("WAL recovery accepts old records in a reused segment, because it ignores their segment number and salt", LOG)
def stale_records_in_reused_segments_are_accepted(patch: pytest.MonkeyPatch) -> None:
    original = SegmentReader.header
    patch.setattr(SegmentReader, "header", lambda self, offset, owner: original(self, offset, None))


@mutation("A new WAL segment does not repeat the state of each group", LOG)
def new_segments_omit_group_state(patch: pytest.MonkeyPatch) -> None:
    original = SharedLog._encode_record

    def write(self: SharedLog, kind: int, **fields: Any) -> None:
        if kind != STATE:
            original(self, kind, **fields)

    patch.setattr(SharedLog, "_encode_record", write)


@mutation("Relocated WAL entries take effect before they are durable", LOG)
def relocation_takes_effect_before_it_is_durable(patch: pytest.MonkeyPatch) -> None:
    original = SharedLog.relocate

    def relocate(self: SharedLog, *arguments: Any) -> bool:
        done = original(self, *arguments)
        if done:
            entries, truncation, end = self._batch.parts[-3:]
            self._batch.parts[-3:] = truncation, entries, end
        return done

    patch.setattr(SharedLog, "relocate", relocate)


@mutation("A multi-step relocation of WAL entries takes effect before its last step", LOG)
def relocation_takes_effect_before_its_last_step(patch: pytest.MonkeyPatch) -> None:
    original = SharedLog.copy

    def copy(self: SharedLog, copying: Any, entries: Any) -> int:
        done = original(self, copying, entries)
        if copying.moves:
            begin = segment_of(copying.moves[0].new_position)
            release_copied(self.segments, copying.log.group, copying.first, copying.next - 1, begin)
        return done

    patch.setattr(SharedLog, "copy", copy)


@mutation("A Raft snapshot for a lagging member omits chunks that have changed", COPYSET)
def changed_chunks_are_not_sent(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(ChangeIndex, "unchanged", lambda self, chunks, after: set(chunks))


@mutation("A member's second Raft snapshot omits blocks that changed after the first", COPYSET)
def changed_blocks_are_not_sent(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(ChangedBlocks, "record", lambda self, chunk, offset, length: None)


@mutation("The chunks that a member keeps are not synced before a Raft snapshot replaces its log", COPYSET)
def retained_chunks_are_not_synced(patch: pytest.MonkeyPatch) -> None:
    original = raft_snapshot_sink.CopysetSink.commit

    async def commit(self: raft_snapshot_sink.CopysetSink, index: int) -> None:
        async def nothing() -> None: ...

        self._copyset.checkpoint = self._copyset.save_chunks = nothing
        try:
            await original(self, index)
        finally:
            del self._copyset.checkpoint, self._copyset.save_chunks

    patch.setattr(raft_snapshot_sink.CopysetSink, "commit", commit)


@mutation("The log is written but not synced before the acknowledgement", COPYSET)
def the_log_is_not_synced(patch: pytest.MonkeyPatch) -> None:
    def write(self: WalBatch) -> None:
        self.write_payloads()
        for file, offset, buffers in self.parts:
            file.write(offset, buffers)

    patch.setattr(WalBatch, "write", write)


@mutation("A log segment is released before the checkpoint has passed it", COPYSET)
def segments_are_released_too_early(patch: pytest.MonkeyPatch) -> None:
    original = SharedLog.reclaim_segments
    patch.setattr(SharedLog, "_groups_needing", lambda self, segment: [])
    patch.setattr(SharedLog, "reclaim_segments", lambda self, keep=0: original(self))


@mutation("A checkpoint covers data that has not been synced", COPYSET)
def checkpoints_claim_what_is_not_synced(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(writeback, "_sync_in_waves", lambda files: None)


@mutation("Only the last file of a wave of writeback is synced", COPYSET)
def waves_are_synced_as_one_file(patch: pytest.MonkeyPatch) -> None:
    original = writeback._sync_together
    patch.setattr(writeback, "THREADS", 1)
    patch.setattr(writeback, "_sync_together", lambda handles: original(handles[-1:]))


@mutation("A checkpoint omits a changed page of a chunk's checksum table", COPYSET)
def changed_checksums_are_not_flushed(patch: pytest.MonkeyPatch) -> None:
    original = ChunkFile._set_entries

    def set_entries(self: ChunkFile, block: int, entries: bytes) -> None:
        before = self._changed_pages
        original(self, block, entries)
        self._changed_pages = before

    patch.setattr(ChunkFile, "_set_entries", set_entries)


@mutation("A dirty chunk file is closed without a sync when too many are open", COPYSET)
def dirty_files_are_closed_unsynced(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(ChunkDirectory, "sync_now", lambda self, chunk: bool(chunk.flush()))


@mutation("Entries are applied without waiting for their chunk files to be opened", OPEN_FILES, "loop")
def entries_open_their_files_on_the_loop(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(FileOpener, "count_ready", lambda self, entries: len(entries))


@mutation("The entries for a lagging follower are read on the event loop", OPEN_FILES, "lagging")
def lagging_followers_block_the_loop(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(GroupLog, "placeholders", GroupLog.read)


@mutation("Entries create files without waiting for descriptors and staged files", OPEN_FILES, "burst")
def entries_do_not_wait_for_the_file_supply(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(FileSupply, "can_create", lambda *_: True)


@mutation("A copyset that applies no entries takes no checkpoint after a repair", OPEN_FILES, "repairs")
def repairs_get_no_checkpoint(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(RaftHost, "request_checkpoint", lambda *_: None)


@mutation("A leader whose disk does not open a chunk file keeps its leadership", OPEN_FILES, "hang")
def leaders_wait_for_hung_opens(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(file_opener, "SLOW_OPEN_SECONDS", 1e6)


@mutation("A checkpoint's writer table is newer than its index", COPYSET)
def checkpoints_hold_newer_writers(patch: pytest.MonkeyPatch) -> None:
    original = state_machine.Copyset._save

    async def save(self: state_machine.Copyset, meta: Any, changes: bytes, dirty: Any) -> None:
        ahead = self.context.io.ahead
        self.context.io.ahead = None
        if ahead is not None:
            ahead()
        meta.writers = self.writers.dump()
        await original(self, meta, changes, dirty)

    patch.setattr(state_machine.Copyset, "_save", save)


@mutation("The parent directory is not synced after a file was replaced", COPYSET)
def replaced_files_without_a_sync_of_the_directory(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(atomic_file, "fsync_directory", lambda path: None)
    patch.setattr(state_machine, "fsync_directory", lambda path: None)


@mutation("The parent directory is not synced after a snapshot took a replica's place", COPYSET)
def installed_snapshots_without_a_sync_of_the_directory(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(raft_snapshot_space, "fsync_directory", lambda path: None)
    patch.setattr(snapshot_install, "fsync_directory", lambda path: None)


@mutation("A chunk's header has no backup that survives a torn write", OPEN_FILES, "torn header")
def headers_have_no_backup(patch: pytest.MonkeyPatch) -> None:
    original = chunk_file._header_page
    patch.setattr(chunk_file, "_header_page", lambda header: original(header)[:1024].ljust(4096, b"\0"))


@mutation("A snapshot's chunk files are not synced before it takes the replica's place", COPYSET)
def installed_snapshots_without_a_sync_of_their_files(patch: pytest.MonkeyPatch) -> None:
    original = raft_snapshot_sink.make_ready
    patch.setattr(raft_snapshot_sink, "make_ready", lambda target, handles, files: original(target, [], files))


@mutation("A checkpoint's file is overwritten in place", COPYSET)
def checkpoints_are_not_atomic(patch: pytest.MonkeyPatch) -> None:
    def write_in_place(path: Any, data: bytes, *, mode: int = 0o600) -> None:
        os: Any = atomic_file.os
        descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, mode)
        os.write(descriptor, data)
        os.fsync(descriptor)
        os.close(descriptor)

    patch.setattr(state_machine, "write_atomic", write_in_place)


@mutation("A repeated write is applied again", COPYSET)
def repeated_requests_are_applied_again(patch: pytest.MonkeyPatch) -> None:
    apply_in_spite_of(patch, WriteAdmission.ALREADY_APPLIED)


@mutation("The writers' table is forgotten by a restart", COPYSET)
def restarts_forget_the_writers(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(WriterTable, "restore", lambda self, state: None)


@mutation("The epoch of a writer is not compared", COPYSET)
def epochs_are_not_compared(patch: pytest.MonkeyPatch) -> None:
    apply_in_spite_of(patch, WriteAdmission.FENCED)


@mutation("A delayed write below the writer's acknowledged sequence number is applied", COPYSET)
def late_requests_are_applied(patch: pytest.MonkeyPatch) -> None:
    apply_in_spite_of(patch, WriteAdmission.STALE)


@mutation("Checksums are not compared when a block is read", COPYSET)
def checksums_are_not_compared(patch: pytest.MonkeyPatch) -> None:
    original = ChunkFile.find_bad_blocks

    def check(self: ChunkFile, offset: int, data: Any) -> list[int]:
        original(self, offset, data)
        return []

    patch.setattr(ChunkFile, "find_bad_blocks", check)


@mutation("A lost sector of the checksum table counts as unwritten blocks", COPYSET)
def lost_checksums_read_as_zeros(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(ChunkFile, "_inconsistent_blocks", lambda self: [])


@mutation("A deleted chunk's file is moved away after a new chunk has taken its name", COPYSET)
def names_of_deleted_chunks_are_not_freed(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(ReleasedFiles, "free_name", lambda self, path: None)
