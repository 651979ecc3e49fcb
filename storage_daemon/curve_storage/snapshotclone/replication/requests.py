"""Validate a request to configure a replication, and apply it to the replication's record. This module performs no I/O.

The *record* has the settings, and a *member* for each volume. A volume's *key* is the name that the user gives it.
`record.active` has the members that have not left. `request.standby` has the settings of the standby site's volumes.

A *forced* change of role does not wait for the other site or for the applications, and may lose writes. A request asks
for it by quoting the current *force token*, which then changes, so that repeating the request forces nothing.
"""

import re
from collections.abc import Sequence

from msgspec.structs import replace

from curve_storage.client.replications import (
    MAX_DESCRIPTION_BYTES,
    MAX_GROUP_DESCRIPTION_BYTES,
    MAX_VOLUMES,
)
from curve_storage.errors import InvalidArgument
from curve_storage.proto import replications_pb2 as pb
from curve_storage.snapshotclone.replication.format import MAX_INTERVAL_SECONDS, MAX_KEY_LENGTH
from curve_storage.snapshotclone.replication.records import ROLES, Member, Record
from curve_storage.units import KiB

_NAME = re.compile(r"[a-z0-9][a-z0-9.-]{0,62}")
_MAX_STANDBY_BYTES = 4 * KiB


def check_request(request: pb.ApplyRequest) -> None:
    """Raise InvalidArgument if a request is malformed."""
    if requirement := _find_unmet_requirement(request):
        raise InvalidArgument(
            f"cannot configure the replication: {requirement}", where=request.name[:80], todo="Correct the request"
        )
    _check_count(request.name, len(request.volumes))


def _find_unmet_requirement(request: pb.ApplyRequest) -> str:
    keys = [each.key for each in request.volumes]
    if not _NAME.fullmatch(request.name):
        return "its name must have 1 to 63 lowercase letters, digits, hyphens and dots"
    if request.role not in (pb.ROLE_UNSPECIFIED, *ROLES):
        return "its role must be primary or standby"
    if request.interval_seconds > MAX_INTERVAL_SECONDS:
        return f"its interval must be at most {MAX_INTERVAL_SECONDS} seconds"
    if len(set(keys)) < len(keys):
        return "each volume must have a different key"
    if not all(0 < len(key) <= MAX_KEY_LENGTH and key.isprintable() for key in keys):
        return f"a key must have 1 to {MAX_KEY_LENGTH} printable characters"
    if len(request.description.encode()) > MAX_GROUP_DESCRIPTION_BYTES:
        return f"its description must have at most {MAX_GROUP_DESCRIPTION_BYTES} bytes"
    if any(len(each.description.encode()) > MAX_DESCRIPTION_BYTES for each in request.volumes):
        return f"a volume's description must have at most {MAX_DESCRIPTION_BYTES} bytes"
    if request.standby.directory and not request.standby.directory.startswith("/"):
        return "the standby's directory must start with /"
    if request.standby.ByteSize() > _MAX_STANDBY_BYTES:
        return f"the standby's settings must fit into {_MAX_STANDBY_BYTES} bytes"
    return ""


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
        record = _with_listed_members(record, listed)
        _check_count(settings.name, len(record.active))
    return record


def _with_listed_members(record: Record, listed: Sequence[Member]) -> Record:
    """Return the record with the volumes that a request lists, and with the members that it drops marked as left."""
    replicated = {(each.key, each.volume_id): each for each in record.active.values()}
    staying = []
    for new in listed:
        # A member that has the same key and volume keeps its identity, so that the standby keeps its copy.
        member = replicated.pop((new.key, new.volume_id), new)
        staying.append(replace(member, description=new.description or member.description, is_listed=True))
    # Of the other members, one leaves if its key has passed to another volume, or if an earlier request has listed it.
    # One that came with a promotion and was never listed stays, so that a caller can list the volumes one by one.
    keys = {each.key for each in listed}
    leaving = [replace(each, has_left=True) for each in replicated.values() if each.key in keys or each.is_listed]
    return record.with_members(*leaving, *staying)
