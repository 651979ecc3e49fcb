"""What etcd says of itself at one moment. Plain data."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field

NOSPACE, CORRUPT = 1, 2
"""etcd's alarms."""


@dataclass(frozen=True)
class Listed:
    """name: of its StatefulSet. started: it has run as this member, so that it may have voted."""

    id: int
    name: str
    learner: bool = False
    started: bool = True


@dataclass(frozen=True)
class Answer:
    """Of a member that follows a leader. address: host:port. size: bytes of its database, of which `used` hold data."""

    address: str
    leads: bool = False
    size: int = 0
    used: int = 0


@dataclass(frozen=True)
class EtcdView:
    """members: as a majority has confirmed them; `error` says why there are none. alarms: (member's id, kind)."""

    error: str = ""
    members: tuple[Listed, ...] = ()
    answers: Mapping[str, Answer] = field(default_factory=dict)
    alarms: tuple[tuple[int, int], ...] = ()

    @property
    def known(self) -> bool:
        return not self.error


NO_ETCD = EtcdView(error="no member runs")
