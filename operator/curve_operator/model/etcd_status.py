"""The status that etcd reports about itself at one point in time."""

from collections.abc import Mapping
from dataclasses import dataclass, field

NOSPACE, CORRUPT = 1, 2
"""The values of etcd's AlarmType enum."""
FORCE_FLAG = "force-new-cluster"
FORCED_PORT = 2382
"""The client port of a member that runs with `FORCE_FLAG`; see `curve_operator.etcd.rescue`."""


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
        applied: Without a quorum, the last Raft index that each responding member has applied, by name.
        is_marked: Whether a forced member has no leases, and has the key that asks for a restore of the metadata.
    """

    error: str = ""
    members: tuple[ReportedMember, ...] = ()
    statuses: Mapping[str, MemberStatus] = field(default_factory=dict)
    alarms: tuple[tuple[int, int], ...] = ()
    applied: Mapping[str, int] = field(default_factory=dict)
    is_marked: bool = False

    @property
    def known(self) -> bool:
        return not self.error


NO_ETCD = EtcdView(error="no etcd member is running")
