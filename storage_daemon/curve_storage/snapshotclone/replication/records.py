"""What a site stores in etcd about a replication. This module performs no I/O.

A replication copies volumes from a primary site to a standby through the backup target. Only this record decides a
site's role and which volumes the replication may write to. The contents of the backup target are not trusted for that.

A *point* is a snapshot of all volumes at one instant, and newer points sort last. A *member* is a volume's entry in the
record. Its *key* is the name that the user gives it, and its *UID* identifies it at both sites.

A *forced* change of role does not wait for the other site or for the applications, and may lose writes. A request asks
for it by quoting the current *force token*, which then changes, so that repeating the request forces nothing.
"""

import msgspec
from msgspec.structs import replace

from curve_storage.client.replications import (
    DEFAULT_INTERVAL_SECONDS,
)
from curve_storage.model.lost_ranges import REPLICATION_LABEL, LostText
from curve_storage.model.standby_content import PointId
from curve_storage.proto import replications_pb2 as pb
from curve_storage.snapshotclone.replication.format import Role

PREFIX = "replication/"
"""The start of the names of the records among the service's states in etcd."""
VOLUME_LABEL = REPLICATION_LABEL
"""The label that marks a volume as a member of a replication."""
ROLES: dict[int, Role] = {pb.ROLE_PRIMARY: "primary", pb.ROLE_STANDBY: "standby"}
_REMEMBERED_POINTS = 8


class Settings(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A replication's settings and role at this site, which are stored in etcd and also in a label of each volume.

    Attributes:
        id: Chosen at random when the replication is created at this site.
        desired_role: The role that the user has requested. `role` follows when the promotion or demotion is done.
        version: Raised by every change, so that the newest of the copies in the labels can be found.
        term: Raised by each promotion, so that two primaries can tell which one was promoted last.
        turn: Raised when the role changes and when force is granted, which makes the force token invalid.
        is_forced: A forced promotion or demotion is pending.
        preserved: The last two points whose content a change of role has kept in snapshots that only a user deletes.
            Overwriting such a point loses nothing.
        pool: Like `directory`, `owner` and `labels`, a setting of the volumes that a standby creates.
    """

    name: str
    id: str
    created_ms: int
    role: Role
    desired_role: Role
    version: int = 0
    term: int = 0
    turn: int = 0
    is_forced: bool = False
    is_deleting: bool = False
    preserved: tuple[PointId, ...] = ()
    interval_seconds: int = DEFAULT_INTERVAL_SECONDS
    pool: str = ""
    directory: str = ""
    owner: str = ""
    labels: dict[str, str] = {}

    @property
    def force_token(self) -> str:
        return f"{self.role}-{self.id[:8]}-{self.turn}"


class Member(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A local volume of a replication.

    Attributes:
        description: Text from the caller, which is passed to the other site as it is.
        is_listed: A request has named it since the last change of role. Only such a member leaves when a request omits
            it. After a promotion, the caller can thus name the volumes one by one, as their PVCs become bound.
        has_left: It is no longer replicated, and is remembered until its points are deleted.
        is_retained: It has left at a standby, where it remains as an ordinary volume. The status lists it until a user
            deletes it.
    """

    uid: str
    key: str
    volume_id: int
    description: str = ""
    is_listed: bool = False
    has_left: bool = False
    is_retained: bool = False


class LastPoint(msgspec.Struct, frozen=True):
    """The newest point that has reached the standby. See `Point` in replications.proto."""

    id: PointId
    taken_ms: int
    changed_bytes: int = 0
    uploaded_bytes: int = 0


class Record(msgspec.Struct, frozen=True, kw_only=True):
    """The settings, volumes and progress of one replication, as this site stores them in etcd.

    Attributes:
        last_number: The highest number that this site has given to a point.
        sent_points: The last points that this site has offered to the other one, or from which it was promoted.
        new_path: The path of the next standby volume, from the first attempt to create it until it is a member.
        received_lost: For each standby volume, by UID, the byte ranges that the primary could not read from any
            replica. They refer to the point that the volume is receiving or has received last.
    """

    settings: Settings
    members: tuple[Member, ...] = ()
    description: str = ""
    last_number: int = 0
    last_point: LastPoint | None = None
    sent_points: tuple[PointId, ...] = ()
    new_path: str = ""
    received_lost: dict[str, LostText] = {}

    @property
    def active(self) -> dict[str, Member]:
        """The volumes that are still being replicated, by UID."""
        return {each.uid: each for each in self.members if not each.has_left}

    @property
    def shared_points(self) -> set[PointId]:
        """The points whose writes this site's volumes include, and that the other site may have.

        This site publishes them even after deleting their snapshots. If the other site finds its newest point among
        them, it lets its volumes be overwritten. Naming a point whose writes are missing here would thus lose data.
        """
        return {*self.sent_points, *([self.last_point.id] if self.last_point else [])}

    def returned_to(self, point: LastPoint) -> Record:
        """Return the record for volumes that were reverted to the recovery point `point`.

        The volumes now lack the writes of all later points, so those must leave `shared_points`.
        """
        # `last_point` only moves back. If it is None or not newer than `point`, it stays.
        last = point if self.last_point and self.last_point.id > point.id else self.last_point
        return replace(self, last_point=last, sent_points=tuple(each for each in self.sent_points if each <= point.id))

    def with_sent_point(self, point: PointId) -> Record:
        if point in self.sent_points:
            return self
        return replace(self, sent_points=(*self.sent_points, point)[-_REMEMBERED_POINTS:])

    def with_preserved_point(self, point: PointId) -> Record:
        # A change of role preserves at most two points: the newest complete one, and a newer one that has lost some of
        # its snapshots. Earlier entries are dropped, because every volume's label has a copy of the list.
        return self.with_settings(preserved=(*self.settings.preserved[-1:], point))

    def with_settings(self, **changes: object) -> Record:
        """Return the record with changed settings, whose version is raised if they differ."""
        settings = replace(self.settings, **changes)
        if settings == self.settings:
            return self
        return replace(self, settings=replace(settings, version=settings.version + 1))

    def with_role(self, role: Role) -> Record:
        """Return the record after a promotion or demotion, which also invalidates the force token."""
        members = tuple(replace(each, is_listed=False) for each in self.members)
        return replace(self, members=members).with_settings(role=role, turn=self.settings.turn + 1)

    def with_members(self, *members: Member) -> Record:
        """Return a copy of the record with these volume entries added, replacing any that have the same volume ID."""
        return replace(self, members=tuple({each.volume_id: each for each in (*self.members, *members)}.values()))
