"""Mutations of the rules that protect the payloads which go straight to chunk files."""

from typing import Any

import pytest

from curve_storage.block.chunkserver.copyset import commands, entry_effects, external_payloads
from curve_storage.block.chunkserver.copyset.chunk_directory import ChunkDirectory
from curve_storage.block.chunkserver.copyset.external_payloads import ExternalPayloads
from curve_storage.block.chunkserver.copyset.layer_table import LayerTable
from curve_storage.block.chunkserver.copyset.raft_snapshot_space import ReceiverSpace
from curve_storage.block.chunkserver.copyset.replicated_state import ReplicatedState
from curve_storage.block.chunkserver.copyset.state_machine import Copyset
from curve_storage.block.chunkserver.disk import payload_write
from curve_storage.block.chunkserver.disk.chunk_file import ChunkFile
from curve_storage.consensus.host.payload_loader import PayloadLoader
from curve_storage.consensus.multiraft.overwrite_gate import OverwriteGate
from curve_storage.consensus.wal.appender import WalBatch
from tests.simulation.mutations.registry import LAYERED_PAYLOADS, PAYLOAD_SCENARIOS, PAYLOADS, mutation


async def _nothing(*_: Any) -> None:
    pass


@mutation("An external payload is not synced", PAYLOADS)
def payloads_are_not_synced(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(payload_write.ChunkPayloadWrite, "sync", lambda self: None)


@mutation("The name of a new chunk file is not synced with its first external payload", PAYLOADS)
def names_of_payload_files_are_not_synced(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(payload_write, "fsync_directory", lambda path: None)


@mutation("A WAL record is written before its external payload", PAYLOADS)
def records_precede_their_payloads(patch: pytest.MonkeyPatch) -> None:
    def write(self: WalBatch) -> None:
        for file, offset, buffers in self.parts:
            file.write_synced(offset, buffers)
        self.write_payloads()

    patch.setattr(WalBatch, "write", write)


@mutation("An external payload overwrites written blocks", PAYLOADS)
def payloads_overwrite_data(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(ExternalPayloads, "_is_unwritten", lambda self, meta: True)


@mutation("Discarded blocks take an external payload before the next checkpoint", PAYLOADS)
def discarded_blocks_are_reused_too_early(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(ExternalPayloads, "on_discard", lambda *_: None)


@mutation("An external payload goes to blocks that an unapplied entry changes", PAYLOADS)
def unapplied_entries_are_ignored(patch: pytest.MonkeyPatch) -> None:
    original = ExternalPayloads.place
    patch.setattr(ExternalPayloads, "place", lambda self, entry, unapplied: original(self, entry, ()))


@mutation("The blocks of a truncated entry take another external payload before the truncation is durable", PAYLOADS)
def blocks_of_truncated_entries_are_reused(patch: pytest.MonkeyPatch) -> None:
    def is_reserved(self: ExternalPayloads, meta: Any) -> bool:
        ranges = self._discarded.get(meta.chunk, ())
        return any(external_payloads._overlaps(each.offset, each.length, meta) for each in ranges)

    patch.setattr(ExternalPayloads, "_is_reserved", is_reserved)


@mutation("The file of a refused write is recycled before a checkpoint has passed its entry", PAYLOADS)
def files_of_refused_writes_are_recycled(patch: pytest.MonkeyPatch) -> None:
    original = ReplicatedState._mutate

    def mutate(
        self: ReplicatedState, files: Copyset, index: int, term: int, header: bytes, meta: Any, payload: Any
    ) -> Any:
        result = original(self, files, index, term, header, meta, payload)
        if files.payloads.checksums(meta.chunk, index, term):
            files.payloads.on_applied(meta.chunk, index, term)
        return result

    patch.setattr(ReplicatedState, "_mutate", mutate)


@mutation("A restart recycles the files that are newer than the checkpoint, with their external payloads", PAYLOADS)
def restarts_recycle_payload_files(patch: pytest.MonkeyPatch) -> None:
    original = ExternalPayloads.recover

    def recover(self: ExternalPayloads, entries: Any) -> None:
        original(self, [])
        original(self, entries)

    patch.setattr(ExternalPayloads, "recover", recover)


@mutation("An external payload goes to a chunk file that a snapshot has frozen", PAYLOAD_SCENARIOS, "applied cut")
def payloads_ignore_snapshots(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(LayerTable, "writes_to_base", lambda *_: True)


@mutation("An external payload ignores a snapshot that an unapplied write brings", PAYLOAD_SCENARIOS, "unapplied write")
def payloads_ignore_unapplied_snapshots(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(entry_effects, "_brings_snapshot", lambda *_: False)


@mutation("An external payload ignores a snapshot that an unapplied cut takes", PAYLOAD_SCENARIOS, "unapplied cut")
def payloads_ignore_unapplied_cuts(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(entry_effects, "_HARMLESS", entry_effects._HARMLESS | {commands.CUT})


@mutation("A write that brings a snapshot gets an external payload", PAYLOAD_SCENARIOS, "own write")
def payloads_precede_their_own_snapshot(patch: pytest.MonkeyPatch) -> None:
    original = ExternalPayloads._is_current

    def is_current(self: ExternalPayloads, header: bytes, *arguments: Any) -> bool:
        return commands.operation(header) == commands.WRITE or original(self, header, *arguments)

    patch.setattr(ExternalPayloads, "_is_current", is_current)


@mutation("A fill of blocks that are restored already gets an external payload", LAYERED_PAYLOADS)
def external_fills_cover_restored_blocks(patch: pytest.MonkeyPatch) -> None:
    original = ExternalPayloads._is_current

    def is_current(self: ExternalPayloads, header: bytes, *arguments: Any) -> bool:
        return commands.operation(header) == commands.FILL or original(self, header, *arguments)

    patch.setattr(ExternalPayloads, "_is_current", is_current)


@mutation("A write with an external payload is not entered in the layer table", LAYERED_PAYLOADS)
def payloads_bypass_the_layer_table(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(ReplicatedState, "_record_base_write", lambda self, files, write: self.layers.sn_of(write.volume))


@mutation("An incomplete write or fill is not entered in the layer table", PAYLOAD_SCENARIOS, "incomplete")
def incomplete_writes_bypass_the_layer_table(patch: pytest.MonkeyPatch) -> None:
    def write_incomplete(self: ReplicatedState, files: Copyset, write: Any, header: bytes, payload: Any) -> None:
        files.write_incomplete(write, 0, commands.parse_missing_blocks(header), payload)

    patch.setattr(ReplicatedState, "_write_incomplete", write_incomplete)


@mutation("The file of an emptied chunk is recycled with an unapplied external payload", PAYLOAD_SCENARIOS, "emptied")
def emptied_chunks_lose_their_payloads(patch: pytest.MonkeyPatch) -> None:
    original = ChunkDirectory.delete

    def delete(self: ChunkDirectory, chunks: Any) -> None:
        pinned = self.pinned
        self.pinned = set()
        original(self, chunks)
        self.pinned = pinned

    patch.setattr(ChunkDirectory, "delete", delete)


@mutation("A Raft snapshot replaces a file with an unapplied external payload early", PAYLOAD_SCENARIOS, "replaced")
def snapshots_replace_payload_files(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(ReceiverSpace, "_can_replace_early", lambda self, chunk: not self._copyset.chunks.lacks_file(chunk))


@mutation("A chunk takes external payloads while a checkpoint has deferred writes to it", PAYLOAD_SCENARIOS, "deferred")
def deferred_writes_are_replayed_over_payloads(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Copyset, "_reserve_deferred", lambda self, meta: None)


@mutation("A leader sends a damaged external payload without repairing it first", PAYLOAD_SCENARIOS, "repair")
def damaged_payloads_are_not_repaired(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Copyset, "try_repair", _nothing)


@mutation("The blocks that an incomplete write omits count as unwritten", PAYLOAD_SCENARIOS, "missing")
def omitted_blocks_read_as_zeros(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(ChunkFile, "mark_bad", lambda self, blocks: None)


@mutation("A leader commits a write whose only copy is damaged", PAYLOAD_SCENARIOS, "only copy")
def unreadable_writes_are_committed(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(PayloadLoader, "_check_superseded", _nothing)


@mutation("A command that overwrites the payload of an uncommitted entry is appended", PAYLOAD_SCENARIOS, "retry")
def overwrites_do_not_wait_for_the_commit(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(OverwriteGate, "admit", lambda *_: True)


@mutation("A new leader appends commands before its inherited entries are committed", PAYLOAD_SCENARIOS, "inherited")
def new_leaders_overwrite_inherited_payloads(patch: pytest.MonkeyPatch) -> None:
    original = OverwriteGate.open
    patch.setattr(OverwriteGate, "open", lambda self, raft: original(self, raft) or True)
