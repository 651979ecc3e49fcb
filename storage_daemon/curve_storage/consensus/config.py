"""Tunables of the Raft core, the write-ahead log (WAL) and the host. Times are in seconds, sizes in bytes."""

from dataclasses import dataclass
from typing import Final

from curve_storage.errors import ConfigError
from curve_storage.units import GiB, KiB, MiB

MAX_SEGMENT_SIZE: Final = 4 * GiB
"""Upper limit for a WAL segment in bytes, because an entry's offset is stored in 32 bits."""
MIN_SEGMENTS: Final = 3
MAX_APPLY_ENTRIES: Final = 1024


@dataclass(frozen=True, slots=True)
class RaftConfig:
    """Timing and flow control of one Raft member.

    A voter refuses to vote for `lease` seconds after it last received a message from the leader. The leader serves
    lease reads for `lease * (1 - drift)` seconds from the moment it sent a message that a quorum has acknowledged;
    `drift` allows for clocks that run at different rates (dissertation §6.4.1). A follower starts an election after a
    random time between `election_timeout` and `election_timeout * (1 + election_spread)` without a leader.
    """

    heartbeat: float = 0.12
    quiet_heartbeat: float = 0.0
    """A longer heartbeat interval for a group that has nothing to do but does not hibernate yet; 0 disables it."""
    election_timeout: float = 1.0
    election_spread: float = 0.3
    lease: float = 0.6
    former_lease: float = 0.0
    """Seconds of the leader lease as configured before this process restarted. Such a lease may still be running."""
    drift: float = 0.1
    pause: float = 0.5
    """If two timer ticks are more than this many seconds apart, the process is assumed to have been suspended.

    A leader then stops trusting its lease, and a follower postpones its election, because messages may be unread.
    """
    hibernate_after: float = 10.0
    """Seconds without requests after which a group hibernates (suspends its heartbeats); 0 disables hibernation."""
    max_append_bytes: int = MiB
    max_append_entries: int = 1024
    """With `max_append_bytes`, the limit for one append message. A single entry may be larger."""
    max_inflight_bytes: int = 8 * MiB
    max_inflight_messages: int = 256
    """With `max_inflight_bytes`, the limit for the appends that one follower has not acknowledged yet."""
    max_apply_bytes: int = 4 * MiB
    max_apply_entries: int = MAX_APPLY_ENTRIES
    """The maximum number of log entries in one batch to apply.

    A group applies up to two batches before other work gets a turn.
    """
    window_bytes: int = MiB
    """Bytes of entries per group that are kept in memory for lagging followers. Older entries are read from the WAL."""
    learner_lag: int = 256
    """A learner may be promoted to voter once it is at most this many entries behind the leader."""
    change_timeout: float = 60.0
    """Seconds without a response from a new member after which adding it fails, so that another can be tried."""

    def __post_init__(self) -> None:
        # A lease must survive one lost heartbeat. It must also end before the first follower campaigns, which votes for
        # itself and needs the votes of the others.
        if not 0 < self.heartbeat * 2 < self.lease <= self.election_timeout or self.quiet_heartbeat * 2 >= self.lease:
            raise ConfigError(
                "the raft timing needs 2 x heartbeat < lease <= election timeout",
                where="consensus",
                todo="Raise the election timeout or lower the heartbeat interval",
            )


def scaled_raft_config(
    election_timeout: float, former: float = 0.0, max_apply_entries: int = MAX_APPLY_ENTRIES
) -> RaftConfig:
    """Return the Raft configuration of a daemon, scaled to the given election timeout.

    Args:
        election_timeout: The election timeout in seconds.
        former: The election timeout before this process restarted, or 0 if there was none.
        max_apply_entries: See `RaftConfig`.
    """
    return RaftConfig(
        heartbeat=0.12 * election_timeout,
        quiet_heartbeat=0.24 * election_timeout,
        election_timeout=election_timeout,
        lease=0.6 * election_timeout,
        former_lease=0.6 * former,
        pause=0.5 * election_timeout,
        max_apply_entries=max_apply_entries,
    )


@dataclass(frozen=True, slots=True)
class LogConfig:
    """Size limits of the WAL.

    Attributes:
        segment_size: The size of each segment file.
        max_size: The limit for all segment files together.
        ready_segments: How many preallocated files are kept in addition to the live segments.
    """

    segment_size: int = 64 * MiB
    max_size: int = GiB
    ready_segments: int = 1

    def __post_init__(self) -> None:
        if self.segment_size % (4 * KiB) or self.segment_size < 32 * KiB:
            raise ConfigError("segment_size must be a multiple of 4 KiB, at least 32 KiB", where="log")
        if self.segment_size > MAX_SEGMENT_SIZE:
            raise ConfigError(f"segment_size must be at most {MAX_SEGMENT_SIZE} bytes", where="log")
        if self.max_size < MIN_SEGMENTS * self.segment_size:
            raise ConfigError("max_size must hold at least three segments", where="log", todo="Raise log.max_size")


@dataclass(frozen=True, slots=True)
class ConsensusConfig:
    """The complete configuration of the consensus host of one process."""

    raft: RaftConfig = RaftConfig()
    log: LogConfig = LogConfig()
    tick: float = 0.04
    """The minimum seconds between two runs of the host's timer, and so the resolution of all Raft timeouts."""
    max_queued_requests: int = 8192
    """Limit for unfinished proposals of all groups together. Further proposals fail with Overloaded."""
    max_queued_bytes: int = 128 * MiB
    max_frame_bytes: int = 4 * MiB
    """The limit for the payload of a frame of Raft messages. Larger ones would bypass the receiver's `BufferPool`."""
    checkpoint_bytes: int = 256 * MiB
    """A Raft group's state machine is checkpointed after it has applied this many bytes of commands."""
    checkpoint_interval: float = 60.0
    """A Raft group's state machine is checkpointed after this many seconds, if it has applied any command."""
    snapshot_piece: int = MiB
    snapshot_bytes_per_second: int = 200 * MiB
    snapshot_concurrency: int = 2
    snapshot_timeout: float = 20.0
    """Seconds allowed for sending one piece of a Raft snapshot, including retries. After that, the transfer restarts.
    """
