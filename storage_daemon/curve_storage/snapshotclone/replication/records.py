"""The record of a replication at one site, and how requests change it. This module performs no I/O.

The record is in etcd, but not in the backups of the metadata. Each volume therefore has a copy of the essential part in
a label, which a restore of the metadata recovers from the chunkservers. The labels are written before anything relies
on a change. The backup store is never trusted with what a site is, or which volumes it may write to.

A *point* is a snapshot of all volumes at one instant (see `decide`). It is *incomplete* if some of those snapshots are
missing. A *member* is a volume's entry in the record. Its *key* is the name that the user gives it, and its *UID*
identifies it at both sites.

A *forced* change of role does not wait for the other site or for the applications, and may lose writes. A request asks
for it by quoting the current *force token*, which then changes, so that repeating the request forces nothing.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress

import msgspec
from msgspec.structs import replace

from curve_storage.client.replications import (
    DEFAULT_INTERVAL_SECONDS,
    MAX_DESCRIPTION_BYTES,
    MAX_GROUP_DESCRIPTION_BYTES,
    MAX_VOLUMES,
)
from curve_storage.errors import InvalidArgument
from curve_storage.model.standby_content import PointId
from curve_storage.proto import mds_pb2
from curve_storage.proto import replications_pb2 as pb
from curve_storage.snapshotclone.replication.format import MAX_INTERVAL_SECONDS, MAX_KEY_LENGTH, Role
from curve_storage.units import KiB

PREFIX = "replication/"
"""The start of the names of the records among the service's states in etcd."""
VOLUME_LABEL = "snapshotclone.replication"
ROLES: dict[int, Role] = {pb.ROLE_PRIMARY: "primary", pb.ROLE_STANDBY: "standby"}
_NAME = re.compile(r"[a-z0-9][a-z0-9.-]{0,62}")
_REMEMBERED_POINTS = 8
_MAX_STANDBY_BYTES = 4 * KiB


class Settings(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A replication's settings and role at this site, which are stored in etcd and also in a label of each volume.

    Attributes:
        id: Chosen at random when the replication is created at this site.
        desired_role: The role that the user has requested. `role` follows when the promotion or demotion is done.
        version: Raised by every change, so that `recover` can tell which label has the newest copy.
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
        new_path: The path of a standby volume that is being created and is not a member yet.
    """

    settings: Settings
    members: tuple[Member, ...] = ()
    description: str = ""
    last_number: int = 0
    last_point: LastPoint | None = None
    sent_points: tuple[PointId, ...] = ()
    new_path: str = ""

    @property
    def active(self) -> dict[str, Member]:
        """The volumes that are still being replicated, by UID."""
        return {each.uid: each for each in self.members if not each.has_left}

    @property
    def shared_points(self) -> set[PointId]:
        """The points that this site's data continues from, and that the other site may have.

        This site reports them even after deleting their snapshots. The report tells the other site: "My volumes include
        the writes of this point, so you may overwrite your copy." The set must therefore never contain a point whose
        writes the volumes here lack. The other site would give up the only copy of those writes.
        """
        return {*self.sent_points, *([self.last_point.id] if self.last_point else [])}

    def returned_to(self, point: LastPoint) -> Record:
        """Return the record for volumes that were reverted to the recovery point `point`.

        The volumes now lack the writes of all later points, so those must leave `shared_points`.
        """
        last = point if self.last_point and self.last_point.id > point.id else self.last_point
        return replace(self, last_point=last, sent_points=tuple(each for each in self.sent_points if each <= point.id))

    def with_sent_point(self, point: PointId) -> Record:
        if point in self.sent_points:
            return self
        return replace(self, sent_points=(*self.sent_points, point)[-_REMEMBERED_POINTS:])

    def with_preserved_point(self, point: PointId) -> Record:
        # Two entries suffice, because `decide` asks about only two points of a standby: its newest complete one and its
        # incomplete one. The list is kept short because every volume's label has a copy of it.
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


def label_of(record: Record, member: Member) -> str:
    """Return the label value with which a volume carries a copy of the replication's settings and of its own entry."""
    return msgspec.json.encode((record.settings, replace(member, description="")), order="sorted").decode()


def recover(stored: Mapping[str, Record], volumes: Iterable[mds_pb2.Volume]) -> dict[str, Record]:
    """Rebuild the records of all replications from the labels of their volumes, and return them by name.

    `stored` has the records in etcd, which may be outdated after a restore of the metadata.
    """
    labels = defaultdict[str, list[tuple[Settings, Member]]](list)
    for volume in volumes:
        with suppress(msgspec.DecodeError):
            settings, member = msgspec.json.decode(volume.labels[VOLUME_LABEL], type=tuple[Settings, Member])
            # Ignore a label that was copied from another volume.
            if member.volume_id == volume.id:
                labels[settings.name].append((settings, member))
    # The labels take precedence, because a stored record may be outdated. Only a replication without active members
    # has no labels to rely on, so only its stored record is kept as it is.
    records = {name: replace(each, new_path="") for name, each in stored.items() if not each.active}
    for name, found in labels.items():
        newest = max((settings for settings, _ in found), key=lambda each: (each.created_ms, each.version))
        # The stored record may belong to an earlier replication of the same name.
        old = stored[name] if name in stored and stored[name].settings.id == newest.id else Record(settings=newest)
        descriptions = {each.volume_id: each.description for each in old.members}
        members = [
            replace(member, description=descriptions.get(member.volume_id, ""))
            for settings, member in found
            if settings.id == newest.id
        ]
        former_members = tuple(each for each in old.members if each.has_left)
        # The volumes may be older than the record, and so may lack the writes of the points that it names. Forget those
        # (see `Record.shared_points`). The runner finds the points that still exist.
        old = replace(old, last_point=None, sent_points=())
        records[name] = replace(old, settings=newest, members=former_members, new_path="").with_members(*members)
    return records


def check_request(request: pb.ApplyRequest) -> None:
    """Raise InvalidArgument if a request is malformed."""
    keys = [each.key for each in request.volumes]
    # Whether the request meets each requirement, by the text that describes it.
    requirements = {
        "its name must have 1 to 63 lowercase letters, digits, hyphens and dots": bool(_NAME.fullmatch(request.name)),
        "its role must be primary or standby": request.role in (pb.ROLE_UNSPECIFIED, *ROLES),
        f"its interval must be at most {MAX_INTERVAL_SECONDS} seconds": request.interval_seconds
        <= MAX_INTERVAL_SECONDS,
        "each volume must have a different key": len(set(keys)) == len(keys),
        f"a key must have 1 to {MAX_KEY_LENGTH} printable characters": all(
            0 < len(key) <= MAX_KEY_LENGTH and key.isprintable() for key in keys
        ),
        f"its description must have at most {MAX_GROUP_DESCRIPTION_BYTES} bytes": len(request.description.encode())
        <= MAX_GROUP_DESCRIPTION_BYTES,
        f"a volume's description must have at most {MAX_DESCRIPTION_BYTES} bytes": all(
            len(each.description.encode()) <= MAX_DESCRIPTION_BYTES for each in request.volumes
        ),
        "the standby's directory must start with /": request.standby.directory[:1] in ("", "/"),
        f"the standby's settings must fit into {_MAX_STANDBY_BYTES} bytes": request.standby.ByteSize()
        <= _MAX_STANDBY_BYTES,
    }
    for requirement, is_met in requirements.items():
        if not is_met:
            raise InvalidArgument(
                f"cannot configure the replication: {requirement}", where=request.name[:80], todo="Correct the request"
            )
    _check_count(request.name, len(keys))


def _check_count(name: str, count: int) -> None:
    if count > MAX_VOLUMES:
        raise InvalidArgument(
            f"cannot replicate {count} volumes as one group: the limit is {MAX_VOLUMES}",
            where=name,
            todo="Use one replication for each application",
        )


def with_request(record: Record, request: pb.ApplyRequest, listed: Sequence[Member]) -> Record:
    """Return a replication's record with the role, settings and volumes of a configuration request applied.

    `listed` has a new member for each of the request's volumes. A request without volumes leaves the members unchanged,
    just as a setting that it omits keeps its value.
    """
    settings = record.settings
    standby = request.standby
    role = ROLES.get(request.role, settings.desired_role)
    # The token contains `turn`, which rises when force is granted, so a repeated request cannot force twice.
    grants_force = request.force == settings.force_token
    record = record.with_settings(
        desired_role=role,
        # Force that is still pending lapses if the request asks for another role.
        is_forced=grants_force or (settings.is_forced and role == settings.desired_role),
        turn=settings.turn + 1 if grants_force else settings.turn,
        interval_seconds=request.interval_seconds or settings.interval_seconds,
        pool=standby.pool or settings.pool,
        directory=standby.directory or settings.directory,
        owner=standby.owner or settings.owner,
        labels=dict(standby.labels) or settings.labels,
    )
    # A standby learns its volumes and their descriptions from the primary.
    if settings.role == "standby":
        return record
    record = replace(record, description=request.description or record.description)
    if listed:
        present = {(each.key, each.volume_id): each for each in record.active.values()}
        keys = {each.key for each in listed}
        # An active member's fate depends on what the request says about its key:
        #
        #     the key, with the same volume   It stays, and keeps its UID.
        #     the key, with another volume    It leaves, and a new member takes the key.
        #     nothing                         It leaves if `is_listed`, and otherwise stays.
        #
        # The next line marks all that may leave. The loop adds the request's volumes, and the later entry wins.
        changed = [replace(each, has_left=True) for each in present.values() if each.is_listed or each.key in keys]
        for new in listed:
            old = present.get((new.key, new.volume_id), new)
            changed.append(replace(old, description=new.description or old.description, is_listed=True))
        record = record.with_members(*changed)
        _check_count(settings.name, len(record.active))
    return record
