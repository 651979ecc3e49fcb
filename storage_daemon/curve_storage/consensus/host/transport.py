"""Exchange Raft messages with the other processes (*peers*), and keep track of which of them are alive.

The messages of all groups for one peer travel together in one-way *frames*, which may be lost. Every frame proves that
its sender is alive, so a *keepalive*, a frame without messages, is sent when there is no other traffic.

A frame's header carries the sender's *incarnation*, a number that rises with each restart, and its *notice*, a status
word in which a chunkserver reports its free space. `Peers` records these, and tells the engine about dead peers.
"""

from collections.abc import Callable
from typing import Final

from curve_storage.consensus.api import AddressResolver
from curve_storage.consensus.host.append_batcher import AppendBatcher
from curve_storage.consensus.host.codec import BatchHeader, decode, decode_header, encode
from curve_storage.consensus.host.metrics import HostMetrics
from curve_storage.consensus.host.peers import Peer, Peers
from curve_storage.consensus.host.ticker import Ticker
from curve_storage.consensus.multiraft.engine import MultiRaftEngine
from curve_storage.consensus.raft.messages import Message
from curve_storage.errors import Corruption
from curve_storage.telemetry import logs
from curve_storage.wire.channel import Channel, ChannelPool
from curve_storage.wire.messages import MessageType
from curve_storage.wire.server import Request

log: Final = logs.get("consensus.host")
RAFT_BATCH: Final = int(MessageType.RAFT_BATCH)


class RaftTransport:
    """Sends the engine's messages to the peers, and passes theirs to the engine.

    Args:
        ticker: The host's timer. Each tick calls `check_peers` and `send_keepalives`.
        notice: Given the current time, returns this process's notice.
    """

    def __init__(
        self,
        engine: MultiRaftEngine,
        peers: Peers,
        *,
        pool: ChannelPool,
        addresses: AddressResolver,
        ticker: Ticker,
        metrics: HostMetrics,
        incarnation: int,
        notice: Callable[[float], int],
        max_frame_bytes: int,
        monotonic: Callable[[], float],
    ) -> None:
        self.peers = peers
        self.have_members_changed = True
        """Whether a group or its members have changed since `check_peers` last determined the set of peers."""
        self.lost: frozenset[int] = frozenset()
        """The members that were declared lost. Their frames are dropped."""
        self.on_lost_peer: Callable[[int], None] = lambda _member_id: None
        """Called for each such frame."""
        self._engine = engine
        self._pool = pool
        self._addresses = addresses
        self._ticker = ticker
        self._metrics = metrics
        self._incarnation = incarnation
        self._notice = notice
        self._max_frame_bytes = max_frame_bytes
        self._batcher = AppendBatcher(engine, self._send, metrics, monotonic)

    def close(self) -> None:
        """Send the messages that are still held back for a batch."""
        self._batcher.close()

    def channel(self, member_id: int) -> Channel | None:
        """Return the channel to a peer, or None if its address is unknown."""
        address = self._addresses.address(member_id)
        return self._pool.channel(address) if address else None

    def send_outgoing(self, now: float) -> None:
        """Send the messages that the engine has produced, except those that `AppendBatcher` holds back briefly."""
        outgoing = self._engine.outgoing
        self._engine.outgoing = {}
        self._batcher.send(outgoing, now)

    def send_keepalives(self, now: float) -> None:
        """Send a keepalive to each peer that has not been sent a frame recently."""
        for peer in list(self.peers.known.values()):
            if self.peers.is_keepalive_due(peer, now):
                self._send(peer.member_id, [], now)

    def _send(self, member_id: int, messages: list[Message], now: float) -> None:
        peer = self.peers.known.get(member_id)
        channel = self.channel(member_id)
        if channel is None:
            return
        head = BatchHeader(self._engine.member_id, member_id, self._incarnation, self._notice(now))
        for meta, payload in encode(head, messages, self._max_frame_bytes):
            if channel.post(RAFT_BATCH, meta, payload):
                self._metrics.counted_sent += 1
                if peer is not None:
                    peer.sent = now
            else:
                self._metrics.counted_unsent += 1

    def receive(self, request: Request, now: float) -> bool:
        """Pass the messages of a peer's frame to the engine. Return False if the frame was dropped."""
        head = decode_header(request.meta)
        if head.destination != self._engine.member_id:
            log.warning(
                "dropping a Raft frame addressed to another member; the sender has a stale address",
                sender=head.source,
                destination=head.destination,
            )
            return False
        if head.source in self.lost:
            self.on_lost_peer(head.source)
            return False
        if not self.peers.received(head.source, head.incarnation, now, head.notice):
            # The peer has restarted since it sent this frame.
            return False
        try:
            messages = decode(request.meta, request.payload)
        except Corruption as error:
            log.warning("dropping a corrupt Raft frame", error=str(error))
            return False
        if not messages:
            self._answer_keepalive(self.peers.known[head.source], now)
        for message in messages:
            self._batcher.observe(message, now)
            self._engine.step(message, now)
        return True

    def _answer_keepalive(self, peer: Peer, now: float) -> None:
        """Run the next tick early if it would send the peer a keepalive, which saves an idle process a wakeup."""
        # `lost_ticks` counts the ticks for which our connection to the peer has been down. After two, the groups that
        # the peer leads start elections. An extra tick must not hasten that, because the peer is evidently alive.
        if not peer.lost_ticks and self.peers.is_keepalive_due(peer, now):
            self._ticker.tick_now()

    def check_peers(self, now: float) -> None:
        """Update the set of peers, and tell the engine about those that have disconnected or gone silent."""
        peers = self.peers
        if self.have_members_changed:
            self.have_members_changed = False
            members: set[int] = set()
            for group in self._engine.groups.values():
                members |= group.membership.members
            peers.retain(members, now)
            self._batcher.forget_choices()
        for peer in peers.known.values():
            channel = self.channel(peer.member_id)
            if channel is not None:
                peers.update_connection(peer, channel.connected, now)
        peers.tick(now)
