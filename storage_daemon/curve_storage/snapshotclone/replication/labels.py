"""Copy a replication's record into the labels of its volumes, and rebuild it from them. This module performs no I/O.

The *record* has the replication's settings, and a *member* for each volume. It is in etcd, but not in the backups of
the metadata. A restore of the metadata does recover the labels of volumes, from the chunkservers, so each volume has a
copy of the settings and of its own member there. The labels are written before anything relies on a change.
"""

from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from curve_storage.proto import mds_pb2
from curve_storage.snapshotclone.replication.records import VOLUME_LABEL, Member, Record, Settings


class _Label(NamedTuple):
    settings: Settings
    member: Member


def label_of(record: Record, member: Member) -> str:
    """Return the label value with which a volume carries a copy of the replication's settings and of its own member.

    The member's `description` is left out, so only the stored record can supply it after a restore.
    """
    return msgspec.json.encode((record.settings, replace(member, description="")), order="sorted").decode()


def recover(stored: Mapping[str, Record], volumes: Iterable[mds_pb2.Volume]) -> dict[str, Record]:
    """Rebuild the records of all replications from the labels of their volumes, and return them by name.

    `stored` has the records in etcd, which may be outdated after a restore of the metadata. Their `new_path`, the
    path of a standby volume that was being created, is cleared.
    """
    labels = defaultdict[str, list[_Label]](list)
    for volume in volumes:
        with suppress(msgspec.DecodeError):
            settings, member = msgspec.json.decode(volume.labels[VOLUME_LABEL], type=tuple[Settings, Member])
            # Ignore a label that was copied from another volume.
            if member.volume_id == volume.id:
                labels[settings.name].append(_Label(settings, member))
    # A replication that replicates no volumes has no labels, so its stored record is all that there is.
    without_volumes = {name: replace(each, new_path="") for name, each in stored.items() if len(each.active) == 0}
    return without_volumes | {name: _rebuild(found, stored.get(name)) for name, found in labels.items()}


def _rebuild(labels: Sequence[_Label], stored: Record | None) -> Record:
    """Return the record that the labels describe. `stored` supplies only what labels do not contain."""
    settings = max((each.settings for each in labels), key=lambda each: (each.created_ms, each.version))
    # A label or record with another ID belongs to an earlier replication of the same name.
    if stored is None or stored.settings.id != settings.id:
        stored = Record(settings=settings)
    descriptions = {each.volume_id: each.description for each in stored.members}
    members = [
        replace(each.member, description=descriptions.get(each.member.volume_id, ""))
        for each in labels
        if each.settings.id == settings.id
    ]
    former_members = tuple(each for each in stored.members if each.has_left)
    # The volumes may be older than the stored record, and lack the writes of the recovery points that it names. The
    # other site would take those names as proof that it may overwrite its copy of the writes, so they are forgotten.
    record = replace(stored, settings=settings, members=former_members, new_path="", last_point=None, sent_points=())
    return record.with_members(*members)
