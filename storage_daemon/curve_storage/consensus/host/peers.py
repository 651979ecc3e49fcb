"""Track the liveness of the processes with which this one shares Raft groups.

Every frame proves that the sending process is alive, and an empty keepalive frame is sent when there is no other
traffic. Hibernating groups rely on this instead of heartbeats. When their leader's process times out, they are woken
with the time of its last frame, so their elections start as early as if they had never hibernated.

A group *hibernates* when it is idle: its members suspend their heartbeats and election timers. A frame also carries the
sender's *incarnation*, a number that rises with each restart, and its *notice*, a status word such as its free space.
The engine is told of three events:

- A peer has *restarted* if its incarnation has risen. Its leader leases are then void.
- A peer has *timed out* if its frames have stopped. The hibernating groups that it leads are woken.
- A peer is *suspected* if the connection to it is lost. The groups that it leads hold elections once its lease expires.

A *leader lease* is the time for which followers promise to elect no other leader. The notice of a peer that has timed
out is kept apart for a while, so that a chunkserver can estimate how many new chunks will fit on that peer's disk when
it returns.
"""

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final

from curve_storage.consensus.config import RaftConfig
from curve_storage.consensus.multiraft.engine import MultiRaftEngine

KEEPALIVE_FRACTION: Final = 0.45
"""The keepalive interval, as a fraction of the election timeout.

An idle host ticks its groups when it sends keepalives, so this must be shorter than `RaftConfig.pause`, the gap between
ticks from which a group concludes that its process was suspended.
"""
PEER_TIMEOUT_FRACTION: Final = 0.85
"""The time without frames after which a peer times out, as a fraction of the election timeout.

If frames resume before an election is due, the only cost is that the groups were woken.
"""
NOTICE_RETENTION_SECONDS: Final = 120.0
"""Seconds for which the last status word (`ConsensusHost.notice`) of an unresponsive peer stays valid.

Most restarts take less time.
"""


@dataclass(slots=True)
class Peer:
    """The liveness state of one peer process.

    Attributes:
        last_seen: When its last frame arrived, in monotonic seconds.
        sent: When a frame was last sent to it.
        timed_out: No frame has arrived within the peer timeout.
        connected: A connection to it was established and has not been declared lost.
        lost_ticks: For how many consecutive ticks that connection has been down.
    """

    member_id: int
    last_seen: float
    sent: float = 0.0
    incarnation: int = 0
    timed_out: bool = False
    connected: bool = False
    lost_ticks: int = 0


class Peers:
    """Detects peers that have restarted, timed out or disconnected, and reports them to the engine."""

    def __init__(
        self, config: RaftConfig, engine: MultiRaftEngine, notices: dict[int, int], last_notices: dict[int, int]
    ) -> None:
        """Create a tracker that knows no peers yet.

        `notices` and `last_notices` are the host's tables of the status words that live and timed-out peers last sent
        (see `ConsensusHost`). The tracker updates them in place.
        """
        self._engine = engine
        self._notices = notices
        self._last_notices = last_notices
        self.known: dict[int, Peer] = {}
        self._keepalive_interval = KEEPALIVE_FRACTION * config.election_timeout
        self._peer_timeout = PEER_TIMEOUT_FRACTION * config.election_timeout

    def retain(self, member_ids: Iterable[int], now: float) -> None:
        """Track the liveness of exactly the given members, and forget all other peers."""
        wanted = set(member_ids)
        for member_id in self.known:
            if member_id not in wanted:
                self._notices.pop(member_id, None)
                self._last_notices.pop(member_id, None)
        self.known = {
            member_id: self.known.get(member_id) or Peer(member_id, now)
            for member_id in sorted(wanted)
            if member_id != self._engine.member_id
        }

    def received(self, member_id: int, incarnation: int, now: float, notice: int = 0) -> bool:
        """Record that a frame has arrived from a peer, which proves that its process is alive.

        Returns False if the frame was sent before the peer's latest restart and must be dropped.
        """
        peer = self.known.get(member_id)
        if peer is None:
            peer = self.known[member_id] = Peer(member_id, now)
        if incarnation < peer.incarnation:
            return False
        if incarnation > peer.incarnation:
            # The first frame from a peer only reveals its incarnation, and is no sign of a restart.
            if peer.incarnation:
                self._engine.peer_restarted(member_id, now)
            peer.incarnation = incarnation
        peer.last_seen = now
        peer.timed_out = False
        if self._last_notices:
            self._last_notices.pop(member_id, None)
        if notice:
            self._notices[member_id] = notice
        elif self._notices:
            self._notices.pop(member_id, None)
        return True

    def tick(self, now: float) -> None:
        """Report the peers from which no frame has arrived for too long, and retire their status words."""
        for peer in self.known.values():
            if now - peer.last_seen > self._peer_timeout:
                peer.timed_out = True
                if peer.member_id in self._notices:
                    self._last_notices[peer.member_id] = self._notices.pop(peer.member_id)
                elif self._last_notices and now - peer.last_seen > NOTICE_RETENTION_SECONDS:
                    self._last_notices.pop(peer.member_id, None)
                # This is repeated at every tick, which is harmless: it affects only groups that still hibernate.
                self._engine.peer_timed_out(peer.member_id, peer.last_seen, now)

    def due(self, now: float) -> float:
        """Return when the next keepalive must be sent or the next peer would time out."""
        soonest = now + self._keepalive_interval
        for peer in self.known.values():
            if peer.lost_ticks and peer.connected:
                # The connection has just gone down, and `update_connection` needs a second tick to confirm that.
                return now
            soonest = min(soonest, peer.sent + self._keepalive_interval)
            if not peer.timed_out:
                soonest = min(soonest, peer.last_seen + self._peer_timeout)
        return soonest

    def is_keepalive_due(self, peer: Peer, now: float) -> bool:
        """Return whether to send the peer a keepalive frame now.

        It is sent up to half an interval early, so that one wakeup of this process can serve all peers.
        """
        return now - peer.sent >= self._keepalive_interval / 2

    def update_connection(self, peer: Peer, connected: bool, now: float) -> None:
        """Record whether the connection to a peer is up. After two ticks without it, report the peer as suspect.

        Such a report only makes the Raft groups that the peer leads start their elections earlier.
        """
        if connected:
            peer.connected = True
            peer.lost_ticks = 0
        elif peer.connected:
            peer.lost_ticks += 1
            if peer.lost_ticks >= 2:
                peer.connected = False
                self._engine.peer_suspected(peer.member_id, peer.last_seen, now)
