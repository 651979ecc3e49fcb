"""The status that etcd reports about itself at one point in time."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field

NOSPACE, CORRUPT = 1, 2
"""The values of etcd's AlarmType enum."""


@dataclass(frozen=True)
class ReportedMember:
    """A member in etcd's own member list.

    Attributes:
        name: The name of its StatefulSet.
        started: Whether it has ever run as this member, and so may have voted.
    """

    id: int
    name: str
    learner: bool = False
    started: bool = True


@dataclass(frozen=True)
class MemberStatus:
    """The status of a member that responds and knows a leader.

    Attributes:
        address: Its host:port.
        size: The size of its database in bytes.
        used: The bytes of the database that hold data.
    """

    address: str
    is_leader: bool = False
    size: int = 0
    used: int = 0


@dataclass(frozen=True)
class EtcdView:
    """The combined status of all etcd members.

    Attributes:
        error: Why the status is unknown. Empty if it is known.
        members: The membership, as confirmed by a quorum.
        statuses: The status of each responding member, by name.
        alarms: The active alarms, as (member ID, alarm type).
    """

    error: str = ""
    members: tuple[ReportedMember, ...] = ()
    statuses: Mapping[str, MemberStatus] = field(default_factory=dict)
    alarms: tuple[tuple[int, int], ...] = ()

    @property
    def known(self) -> bool:
        return not self.error


NO_ETCD = EtcdView(error="no etcd member is running")
