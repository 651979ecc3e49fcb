"""What this process knows of the processes it shares groups with.

Every frame counts as a sign of life of the whole process; when there is nothing to say for a `PULSE`, an empty frame
says that. Sleeping groups rely on this alone: when their leader's process has been silent for `SILENCE`, they are woken
with the moment it was last heard, and their elections begin as early as if they had watched all the time.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final

from curve_storage.consensus.config import RaftConfig
from curve_storage.consensus.multiraft.engine import Engine

PULSE: Final = 0.45
SILENCE: Final = 0.85
"""Both as parts of the election timeout. An idle host looks at its groups with its pulses: they come more often than
`RaftConfig.pause`. A silence that ends before an election is due costs nothing but the waking."""
REMEMBERED: Final = 120.0
"""Seconds for which the last notice of a silent process counts: most restarts take less."""


@dataclass(slots=True)
class Peer:
    node: int
    heard: float
    sent: float = 0.0
    incarnation: int = 0
    silent: bool = False
    connected: bool = False
    lost_ticks: int = 0


class Peers:
    def __init__(
        self, config: RaftConfig, engine: Engine, notices: dict[int, int], last_notices: dict[int, int]
    ) -> None:
        """Both kept up to date, see `ConsensusHost`."""
        self._config = config
        self._engine = engine
        self._notices = notices
        self._last_notices = last_notices
        self.known: dict[int, Peer] = {}
        self._pulse = PULSE * config.election_timeout
        self._silence = SILENCE * config.election_timeout

    def retain(self, nodes: Iterable[int], now: float) -> list[Peer]:
        """Keeps exactly these peers; returns the ones that went."""
        wanted = set(nodes)
        gone = [peer for node, peer in self.known.items() if node not in wanted]
        for peer in gone:
            peer.silent = False
            self._notices.pop(peer.node, None)
            self._last_notices.pop(peer.node, None)
        self.known = {
            node: self.known.get(node) or Peer(node, now) for node in sorted(wanted) if node != self._engine.node
        }
        return gone

    def received(self, node: int, incarnation: int, now: float, notice: int = 0) -> bool:
        """A frame of this process arrived; False when it comes from a process that has been replaced since."""
        peer = self.known.get(node)
        if peer is None:
            peer = self.known[node] = Peer(node, now)
        if incarnation < peer.incarnation:
            return False
        if incarnation > peer.incarnation:
            if peer.incarnation:
                self._engine.peer_restarted(node, now)
            peer.incarnation = incarnation
        peer.heard = now
        peer.silent = False
        if self._last_notices:
            self._last_notices.pop(node, None)
        if notice:
            self._notices[node] = notice
        elif self._notices:
            self._notices.pop(node, None)
        return True

    def tick(self, now: float) -> None:
        for peer in self.known.values():
            if now - peer.heard > self._silence:
                peer.silent = True
                if peer.node in self._notices:
                    self._last_notices[peer.node] = self._notices.pop(peer.node)
                elif self._last_notices and now - peer.heard > REMEMBERED:
                    self._last_notices.pop(peer.node, None)
                self._engine.peer_silent(peer.node, peer.heard, now)

    def due(self, now: float) -> float:
        """When to look again: for a sign of life that has to be sent, or one that does not come."""
        soonest = now + self._pulse
        for peer in self.known.values():
            if peer.lost_ticks and peer.connected:
                return now
            soonest = min(soonest, peer.sent + self._pulse)
            if not peer.silent:
                soonest = min(soonest, peer.heard + self._silence)
        return soonest

    def wants_pulse(self, peer: Peer, now: float) -> bool:
        """Also when it is nearly due: one waking of this process serves all peers."""
        return now - peer.sent >= self._pulse / 2

    def link(self, peer: Peer, connected: bool, now: float) -> None:
        """A connection that worked and is gone hints that the process is; it only makes elections start earlier."""
        if connected:
            peer.connected = True
            peer.lost_ticks = 0
        elif peer.connected:
            peer.lost_ticks += 1
            if peer.lost_ticks >= 2:
                peer.connected = False
                self._engine.peer_suspected(peer.node, peer.heard, now)
