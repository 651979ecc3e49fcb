"""Mutations that the whole-cluster simulations must detect from the clients' point of view."""

from typing import Any

import pytest

from curve_storage.block.chunkserver.copyset.allocations import AllocationTable
from curve_storage.block.chunkserver.copyset.state_machine import Copyset
from curve_storage.block.chunkserver.copyset.writer_table import WriteAdmission, WriterTable
from curve_storage.client.reachability import ReachabilityReporter
from curve_storage.consensus.host.raft_host import RaftHost
from curve_storage.consensus.host.relocator import Relocator
from curve_storage.consensus.raft.core import Raft
from curve_storage.consensus.raft.slow_disk import SlowDiskDetector
from curve_storage.consensus.wal.shared_log import SharedLog
from curve_storage.errors import CurveError, StoreReadOnly
from curve_storage.mds.restore import inventory as survey
from curve_storage.mds.topology import metadata_version
from curve_storage.model.cluster_clock import ClusterClock
from curve_storage.wire.messages import MessageType
from curve_storage.wire.server import Server
from curve_storage.wire.token import VOLUME
from tests.simulation.mutations.registry import CLUSTERS, FULL, HOSTILE, LASTING, apply_in_spite_of, mutation


@mutation("A volume's old writer continues after a takeover, because no chunkserver checks epochs", CLUSTERS)
def old_writers_are_not_fenced(patch: pytest.MonkeyPatch) -> None:
    apply_in_spite_of(patch, WriteAdmission.FENCED)
    patch.setattr(WriterTable, "is_fenced", lambda self, *request: False)
    patch.setattr(WriterTable, "epoch", lambda self, volume: 0)


@mutation("A volume can change the chunks that are allocated to another volume", HOSTILE, "race")
def foreign_chunks_can_be_changed(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(AllocationTable, "is_foreign", lambda self, chunk, volume: False)
    patch.setattr(AllocationTable, "permits", lambda self, chunk, volume: chunk in self.volumes)


@mutation("A volume can write chunks that are allocated to no volume", HOSTILE, "allocation")
def unallocated_chunks_can_be_written(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(AllocationTable, "permits", lambda self, chunk, volume: not self.is_foreign(chunk, volume))


@mutation("Checkpoints and Raft snapshots omit the chunk allocations", HOSTILE, "allocation")
def checkpoints_omit_allocations(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(AllocationTable, "dump", lambda self: {"chunks": b"", "volumes": b""})


@mutation("A volume's token can store facts in a copyset", HOSTILE, "facts")
def facts_can_be_forged(patch: pytest.MonkeyPatch) -> None:
    original = Server.handle

    def handle(self: Server, kind: int, handler: Any, **options: Any) -> None:
        original(self, kind, handler, **(options | {"scope": VOLUME} if kind == MessageType.FACTS else options))

    patch.setattr(Server, "handle", handle)


@mutation("A deposed leader serves reads", CLUSTERS)
def deposed_leaders_serve_reads(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Raft, "lease_valid", lambda self, now: self.applied >= self.leadership.replication.term_start)


@mutation("A session's repeated and late writes are applied again", CLUSTERS)
def sessions_are_not_deduplicated(patch: pytest.MonkeyPatch) -> None:
    apply_in_spite_of(patch, WriteAdmission.ALREADY_APPLIED, WriteAdmission.STALE)


@mutation(
    "A replica without space drops a committed write without checking that other replicas have stored it", CLUSTERS
)
def data_without_space_are_dropped(patch: pytest.MonkeyPatch) -> None:
    original = Copyset._try_write

    def put(self: Copyset, number: int, change: Any) -> bool:
        if not original(self, number, change) and not self.chunks.exists(number):
            self.chunks.mark_dropped(number, change.offset, change.length, self.applied, change.volume)
        return True

    patch.setattr(Copyset, "_try_write", put)


@mutation("Every machine checks token expiry against its own wall clock", CLUSTERS, "wrong clock")
def each_machine_trusts_its_own_clock(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(ClusterClock, "update", lambda self, wall: None)


@mutation("A chunkserver whose disk has failed hangs instead of exiting", LASTING, "disk error")
def chunkserver_survives_disk_failure(patch: pytest.MonkeyPatch) -> None:
    def fatal(self: RaftHost, error: CurveError) -> None:
        if self.fatal_error is None:
            self.fatal_error = error
            self._running = False
            self.engine.close(error)

    patch.setattr(RaftHost, "fatal", fatal)


@mutation("An MDS keeps serving after etcd was rolled back to a backup", CLUSTERS, "older metadata")
def etcd_rollback_is_ignored(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(metadata_version, "is_from_lost_history", lambda *_: False)


@mutation("A restore does not look for segments that the backup lacks", CLUSTERS, "restores")
def restore_skips_segment_discovery(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(survey, "_has_usable_record", lambda tables, part: True)


@mutation("A copyset without a majority pins the WAL that all other copysets share", CLUSTERS, "lost majority")
def wal_entries_are_never_relocated(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(SharedLog, "relocate", lambda self, log, entries: False)
    patch.setattr(Relocator, "_is_copy_worthwhile", lambda self, slow, total: False)


@mutation("A checkpoint that fails on a full file system counts as complete", FULL)
def checkpoint_ignores_enospc(patch: pytest.MonkeyPatch) -> None:
    original = Copyset.checkpoint

    async def checkpoint(self: Copyset) -> int:
        try:
            return await original(self)
        except StoreReadOnly:
            return int(self.applied)

    patch.setattr(Copyset, "checkpoint", checkpoint)


@mutation("A client does not report that it cannot reach a leader", LASTING, "link")
def unreachable_leader_is_not_reported(patch: pytest.MonkeyPatch) -> None:
    async def tell(self: ReachabilityReporter, copyset: Any, reached: Any, pool: Any) -> None: ...

    patch.setattr(ReachabilityReporter, "_report", tell)


@mutation("A leader whose disk hangs keeps its leadership", LASTING, "hung disk")
def leaders_stay_on_hanging_disks(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(SlowDiskDetector, "check_slow", lambda self: False)
