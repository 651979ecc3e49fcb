"""Mutations of compaction, of file system snapshots, and of the collection of garbage and orphaned objects."""

import asyncio
from typing import Any

import pytest
from msgspec.structs import replace

from curve_storage.fs.client.background import BackgroundTasks
from curve_storage.fs.client.data.object_io import SliceStore
from curve_storage.fs.client.data.reader import ContentReader
from curve_storage.fs.maintenance import plans, policy
from curve_storage.fs.maintenance.compactor import Chunk, Compactor
from curve_storage.fs.metadata import sessions
from curve_storage.fs.metadata.ops import captured_slices, compaction, sharing, slices, snapshot_pages
from curve_storage.fs.metadata.partition import Partition
from curve_storage.fs.metaserver import service
from curve_storage.fs.protocol.model import MAX_INT64, Inode, Slice
from curve_storage.fs.protocol.requests.base import META_OP, Reply
from curve_storage.fs.protocol.requests.codec import decode_command
from curve_storage.fs.protocol.requests.compaction import Compact
from curve_storage.fs.protocol.requests.privileged import MaintenanceCommand
from curve_storage.fs.protocol.requests.sessions import RenewSession
from curve_storage.fs.snapshots import capture
from tests.simulation.mutations.registry import FILES, mutation

_RACES = "maintenance races"


@mutation("A compaction is committed although the file was truncated meanwhile", FILES, _RACES)
def compaction_ignores_truncation(patch: pytest.MonkeyPatch) -> None:
    original = compaction.compact

    def compact(partition: Partition, request: Compact) -> Reply:
        inode = partition.peek(request.ino)
        return original(partition, replace(request, truncations=inode.truncations) if inode else request)

    patch.setattr(compaction, "compact", compact)


@mutation("A compaction is committed although another one has changed the chunk meanwhile", FILES, _RACES)
def compaction_ignores_the_layout(patch: pytest.MonkeyPatch) -> None:
    original = compaction.compact

    def compact(partition: Partition, request: Compact) -> Reply:
        if inode := partition.peek(request.ino):
            request = replace(request, layout=compaction.chunk_layout(partition, inode, request.chunk))
        return original(partition, request)

    patch.setattr(compaction, "compact", compact)


@mutation("Compacted slices take the lowest sequence numbers of those that they replace", FILES, _RACES)
def compaction_takes_the_lowest_numbers(patch: pytest.MonkeyPatch) -> None:
    original = compaction.compact
    patch.setattr(compaction, "_is_valid", lambda *_: True)
    patch.setattr(compaction, "compact", lambda state, sent: original(state, replace(sent, removed=sent.removed[::-1])))


@mutation("A compaction removes a hole but not the older data that it hides", FILES, _RACES)
def compaction_drops_a_needed_hole(patch: pytest.MonkeyPatch) -> None:
    original = policy._worthwhile_window
    patch.setattr(policy, "_worthwhile_window", lambda chunk, *sizes: chunk[-len(original(chunk, *sizes)) - 1 :])


@mutation("A reader keeps its cached slices after a compaction", FILES, _RACES)
def readers_ignore_the_layout(patch: pytest.MonkeyPatch) -> None:
    original = ContentReader.update_inode
    patch.setattr(ContentReader, "update_inode", lambda self, inode: original(self, inode and replace(inode, layout=0)))


@mutation("A compactor deletes its new objects although its command may have been applied", FILES, _RACES)
def objects_are_deleted_after_an_unknown_outcome(patch: pytest.MonkeyPatch) -> None:
    original = Compactor.execute
    copy_all = Compactor._copy_all
    uploaded = list[Slice]()

    def record(self: Compactor, chunk: Chunk, plan: plans.Plan, targets: list[Slice]) -> Any:
        uploaded[:] = targets
        return copy_all(self, chunk, plan, targets)

    async def execute(self: Compactor, chunk: Chunk, plan: plans.Plan, *, cold: bool = False) -> bool:
        try:
            return await original(self, chunk, plan, cold=cold)
        except asyncio.CancelledError:
            await self._objects.delete((chunk.inode.ino, each) for each in uploaded)
            raise

    patch.setattr(Compactor, "_copy_all", record)
    patch.setattr(Compactor, "execute", execute)


@mutation("A compaction clears an expired lease, so that its late journal is rejected", FILES, _RACES)
def compaction_clears_expired_leases(patch: pytest.MonkeyPatch) -> None:
    original = compaction.compact

    def compact(partition: Partition, request: Compact) -> Reply:
        reply = original(partition, request)
        partition.inodes[request.ino].lease = 0
        return reply

    patch.setattr(compaction, "compact", compact)


@mutation("The key of a removed slice lacks the layout, so that it can replace another one", FILES, _RACES)
def garbage_keys_lack_the_layout(patch: pytest.MonkeyPatch) -> None:
    original = slices.remove_slice

    def remove_slice(partition: Partition, inode: Inode, key: bytes, file_slice: Slice) -> None:
        layout = inode.layout
        inode.layout = 0
        original(partition, inode, key, file_slice)
        inode.layout = layout

    patch.setattr(slices, "remove_slice", remove_slice)


@mutation("An unreferenced object is deleted although its session can still commit it", FILES, _RACES)
def objects_of_live_sessions_are_deleted(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(sessions.MountSession, "may_commit", lambda *_: False)


@mutation("A mount declares objects finished while they are still being uploaded", FILES, _RACES)
def uploads_in_progress_are_given_up(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(SliceStore, "oldest_uncommitted", property(lambda self: self._last_number + 1))


@mutation("A mount declares objects finished although its journal still refers to them", FILES, _RACES)
def journaled_objects_are_given_up(patch: pytest.MonkeyPatch) -> None:
    async def report(self: BackgroundTasks, partition_ino: int) -> None:
        oldest = self._filesystem.objects.oldest_uncommitted
        await self._metadata.execute(partition_ino, RenewSession(oldest_object=oldest))

    patch.setattr(BackgroundTasks, "_report_oldest_object", report)


@mutation("Early collection removes a deleted file before every mount has reported its open files", FILES, _RACES)
def open_files_are_removed_early(patch: pytest.MonkeyPatch) -> None:
    original = sessions.list_open

    def list_open(partition: Partition) -> dict[int, sessions.OpenSession]:
        return {session: replace(each, reported_until=MAX_INT64) for session, each in original(partition).items()}

    patch.setattr(sessions, "list_open", list_open)


@mutation("Orphaned objects are never deleted", FILES, "takeover")
def orphaned_objects_stay(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(sessions.MountSession, "may_commit", lambda *_: True)


@mutation("A metaserver accepts maintenance commands with a mount's token", FILES, "quotas")
def mounts_may_send_maintenance_commands(patch: pytest.MonkeyPatch) -> None:
    original = service._mount_of

    def mount_of(request: Any) -> int:
        is_maintenance = request.type == META_OP and isinstance(decode_command(request.payload), MaintenanceCommand)
        return 0 if is_maintenance else original(request)

    patch.setattr(service, "_mount_of", mount_of)


@mutation("A file system snapshot is taken without recalling leases", FILES, "snapshots")
def snapshot_ignores_leases(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(snapshot_pages, "quiesce", lambda *_: Reply())
    patch.setattr(capture._Attempt, "_is_quiescent", lambda *_: True)


@mutation("Slices that are removed while a snapshot is being taken become garbage", FILES, "snapshots")
def capture_forgets_removed_slices(patch: pytest.MonkeyPatch) -> None:
    original = captured_slices.hold_before_removal

    def hold_before_removal(partition: Partition, inode: Inode, seq: int, file_slice: Slice) -> None:
        if file_slice.data or sharing.is_shared(partition, inode.ino, file_slice):
            original(partition, inode, seq, file_slice)

    patch.setattr(captured_slices, "hold_before_removal", hold_before_removal)


@mutation("A small file's data is lost to its snapshots when the file is overwritten", FILES, "snapshots")
def snapshots_lose_small_files(patch: pytest.MonkeyPatch) -> None:
    original = sharing.remove_from_file
    hold = captured_slices.hold_before_removal

    def remove_from_file(partition: Partition, inode: Inode, seq: int, file_slice: Slice) -> bool:
        return not file_slice.data and original(partition, inode, seq, file_slice)

    def hold_before_removal(partition: Partition, inode: Inode, seq: int, file_slice: Slice) -> None:
        if not file_slice.data:
            hold(partition, inode, seq, file_slice)

    patch.setattr(sharing, "remove_from_file", remove_from_file)
    patch.setattr(captured_slices, "hold_before_removal", hold_before_removal)


@mutation("A restored file is not counted as a user of its objects", FILES, "snapshots")
def restore_adds_no_references(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(sharing, "borrow", lambda *_: None)
