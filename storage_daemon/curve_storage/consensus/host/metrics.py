"""Prometheus metrics of the consensus host.

The *host* (`RaftHost`) runs all Raft groups of one chunkserver or metaserver. A damaged replica has no `raft`.
"""

from curve_storage.consensus.api import Role
from curve_storage.consensus.multiraft.engine import MultiRaftEngine
from curve_storage.telemetry import metrics
from curve_storage.telemetry.latencies import latency

_syncs = latency("curve_raft_log_sync_seconds", "Time to write and sync one batch of the Raft write-ahead log")


class HostMetrics:
    """The Prometheus metrics of Raft and its WAL. They are process-wide, so several hosts in one test share them."""

    def __init__(self) -> None:
        self.syncs = _syncs
        self.log_bytes = metrics.counter("curve_raft_log_written_bytes", "Bytes written to the Raft write-ahead log")
        self.external_bytes = metrics.counter(
            "curve_raft_external_written_bytes",
            "Bytes of large writes that went straight to chunk files, and not through the write-ahead log",
        )
        self.segments = metrics.gauge("curve_raft_log_segments", "Write-ahead log segments in use")
        self.ready_segments = metrics.gauge(
            "curve_raft_log_ready_segments", "Preallocated write-ahead log segments that are ready for use"
        )
        self.stalled = metrics.gauge(
            "curve_raft_log_stalled", "1 while writes are blocked because the write-ahead log is full"
        )
        self.blocking_group = metrics.gauge(
            "curve_raft_log_blocking_group",
            "ID of the Raft group that needs the oldest segment while the write-ahead log is full, otherwise 0",
        )
        self.groups = metrics.gauge("curve_raft_groups", "Raft groups with a replica on this server")
        self.leaders = metrics.gauge("curve_raft_leaders", "Raft groups that this server leads")
        self.corrupt = metrics.gauge("curve_raft_corrupt_groups", "Raft groups whose replica on this server is damaged")
        self.hibernating = metrics.gauge(
            "curve_raft_hibernating_groups", "Idle Raft groups on this server that have suspended their heartbeats"
        )
        self.proposals = metrics.counter("curve_raft_proposals", "Raft commands proposed on this server")
        self.overloaded = metrics.counter(
            "curve_raft_overloaded",
            "Raft commands rejected because too many were pending or the write-ahead log was full",
        )
        self.applied = metrics.counter("curve_raft_applied_entries", "Raft log entries applied to state machines")
        self.inflight = metrics.gauge(
            "curve_raft_inflight_bytes", "Bytes of proposed Raft commands that have not completed yet"
        )
        self.leaderships = metrics.counter("curve_raft_leaderships", "Raft elections won by replicas on this server")
        self.frames = metrics.counter(
            "curve_raft_frames", "Frames of Raft messages to peers, by result (sent or unsent)", ["result"]
        )
        self.batched = metrics.counter(
            "curve_raft_batched_appends", "Small writes that were sent to the slower follower later, in a batch"
        )
        self.checkpoints = metrics.histogram("curve_raft_checkpoint_seconds", "Duration of state machine checkpoints")
        self.snapshot_bytes_sent = metrics.counter(
            "curve_rebuild_sent_bytes", "Bytes of Raft snapshots sent to rebuild or move replicas"
        )
        self.snapshot_bytes_received = metrics.counter(
            "curve_rebuild_bytes", "Bytes of Raft snapshots received to rebuild or move replicas"
        )
        self.snapshots = metrics.counter(
            "curve_raft_snapshots", "Raft snapshot transfers, by direction and result", ["direction", "result"]
        )
        # The data path increments these plain integers, and `publish` adds them to the registry a few times per second.
        # That is much cheaper than updating the registry for each event.
        self.counted_proposals = 0
        self.counted_sent = 0
        self.counted_unsent = 0
        self.counted_batched = 0
        self.counted_log_bytes = 0
        self.counted_external_bytes = 0

    def publish(self, engine: MultiRaftEngine) -> None:
        """Update the Raft gauges, and add the counts accumulated since the previous call to the Prometheus counters."""
        self.segments.set(len(engine.log.segments))
        self.ready_segments.set(engine.log.pool.free)
        self.groups.set(len(engine.groups))
        rafts = [group.raft for group in engine.groups.values() if group.raft is not None]
        self.corrupt.set(len(engine.groups) - len(rafts))
        self.leaders.set(sum(raft.role is Role.LEADER for raft in rafts))
        self.hibernating.set(sum(raft.hibernating for raft in rafts))
        self.applied.inc(engine.applied_entries)
        self.leaderships.inc(engine.leaderships)
        engine.applied_entries = engine.leaderships = 0
        self.proposals.inc(self.counted_proposals)
        self.frames.labels("sent").inc(self.counted_sent)
        self.frames.labels("unsent").inc(self.counted_unsent)
        self.log_bytes.inc(self.counted_log_bytes)
        self.counted_proposals = self.counted_sent = self.counted_unsent = self.counted_log_bytes = 0
        self.batched.inc(self.counted_batched)
        self.counted_batched = 0
        self.external_bytes.inc(self.counted_external_bytes)
        self.counted_external_bytes = 0
