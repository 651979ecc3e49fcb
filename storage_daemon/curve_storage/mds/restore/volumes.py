"""Derive the records of volumes and snapshots from the facts in the copysets. This module performs no I/O.

This is part of a metadata restore, in which `tables` begins with the contents of a backup of etcd that may be outdated.
A volume's *facts* are the copy of its records that a few copysets, its *homes*, keep (see `mds.volumes.facts`). Its
*traces* are all that the copysets have reported about it (see `inventory`). `traces.found` has the segments that they
store, but that the restored metadata lacks or may place wrongly.

The facts take precedence over the backup, even over a later change that the backup has. Nothing can have relied on a
change that never reached the homes, and an earlier restore of another backup may have continued without it.

A copyset is *skipped* if it does not answer and the administrator has chosen to restore without it. A *cut* is the
versioned message that tells the copysets a volume's snapshots and the snapshot number `sn` that its writes must carry.

A volume's `cut_version` is the version of its current cut, and `sent_cut_version` the one that all its copysets are
known to have. While the first is higher, the MDS keeps sending the cut in the background. A copyset keeps only the cut
with the highest version. `traces.sn` and `traces.cut_version` are what the copysets have reported.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from itertools import starmap

from msgspec.structs import replace

from curve_storage.mds.restore.inventory import VolumeTraces
from curve_storage.mds.state import key_records
from curve_storage.mds.state.records import DELETING, ROOT_ID, EntryRecord, SnapshotRecord
from curve_storage.mds.state.tables import Tables
from curve_storage.mds.volumes.facts import VolumeFacts


def latest_facts(tables: Tables, volume: int, traces: VolumeTraces, *, has_skipped: bool) -> VolumeFacts | None:
    """Return the metadata (facts) from which to restore a volume, or None if nothing is left of the volume.

    The copy that the copysets store is preferred. If that is lost, the metadata backup is used. If the backup lacks the
    volume too, but its segments were found, the result has no path.
    """
    home = tables.homes.get(volume)
    # `home.version` is the version of the facts that a home had committed when the backup was taken. If that is above
    # the newest one found, a skipped copyset may have the newer facts, and the backup is used in their place.
    if traces.facts and not (has_skipped and home and home.version > traces.version):
        return VolumeFacts.decode(traces.facts)
    if volume in tables.entries:
        return VolumeFacts.of(tables, tables.entries[volume])
    # Only segments are left. The keys of `parts` are (pool ID, copyset number), so any of them reveals the pool. All
    # else gets default values.
    for parts in traces.found.values():
        pool = tables.pools[min(parts)[0]].name
        return VolumeFacts(EntryRecord(id=volume, parent=ROOT_ID, name="", pool=pool), "", [], [])
    return None


def must_have_traces(tables: Tables, entry: EntryRecord) -> bool:
    """Return whether the copysets must know a volume from the backup, so that it counts as deleted if none does.

    That is so if its facts were stored in homes that all still exist, or if it is an unfinished clone, because cloning
    begins by storing them. The deletion must be inferred in this way, because copysets remember a removal only until
    thousands of further volumes have been removed.
    """
    home = tables.homes.get(entry.id)
    return bool(entry.pending_clone or (home and home.version and all(key in tables.copysets for key in home.copysets)))


def settle_references(facts: VolumeFacts, volumes: Mapping[int, VolumeFacts]) -> None:
    """Drop a restored clone's references to source snapshots that no longer exist.

    The recovered metadata of its source volumes may be newer than its own. `pending_clone` names the snapshot from
    which the volume is still being cloned, and `sources` lists the (volume, `sn`) of all whose data it shares.
    """

    def find(volume: int, sn: int) -> SnapshotRecord | None:
        return next((each for each in volumes[volume].snapshots if each.sn == sn), None) if volume in volumes else None

    entry = facts.entry
    # The state of a source snapshot shows how far the clone had come:
    #
    #   The snapshot is...   That happens only after...           So the clone...
    #   not `readable`       all its clones are complete          is no longer pending
    #   gone                 no clone depends on it any more      is no longer pending, and shares no data with it
    if pending := entry.pending_clone:
        source = find(pending.volume, pending.sn)
        if not (source and source.readable):
            entry = entry.without_pending_clone()
    facts.entry = replace(entry, sources=tuple(each for each in entry.sources if find(*each)))


def hide_partial_groups(facts: VolumeFacts, volumes: Mapping[int, VolumeFacts]) -> None:
    """Mark a restored volume's snapshots as deleted if they belong to a group snapshot that was left incomplete.

    A group is incomplete if only some of its volumes have recorded it. No caller was told that it succeeded.
    """

    # The commit that records a snapshot also raises its volume's `sent_cut_version`. `group_cuts` lists that new value
    # for each volume of the group, so a volume with a lower one has not recorded its snapshot. A volume that was
    # deleted since proves nothing. A `hidden` snapshot is deleted as far as users are concerned.
    def is_missing(volume: int, cut_version: int) -> bool:
        entry = volumes[volume].entry if volume in volumes else None
        return entry is not None and entry.status != DELETING and entry.sent_cut_version < cut_version

    facts.snapshots = [
        replace(each, hidden=True) if any(starmap(is_missing, each.group_cuts)) else each for each in facts.snapshots
    ]


def with_latest_cut(entry: EntryRecord, traces: VolumeTraces, next_version: Callable[[int], int]) -> EntryRecord:
    """Return a restored volume, marked to resend its list of snapshots (cut) if a copyset may have a different list.

    There are two such cases. A snapshot was interrupted after its cut had reached a copyset, but before the facts
    recorded it. Or a segment was found whose allocation had failed before its copysets received the list.
    `next_version` returns a number that is greater than its argument.
    """
    sn = max(entry.sn, traces.sn)
    # The first test finds the interrupted snapshot. The second applies to a volume that has cuts at all (`sn` is not 0)
    # and has segments that the metadata lacked, any of which may be from a failed allocation.
    if traces.cut_version <= entry.cut_version and not (sn and traces.found):
        return entry
    # Raising `cut_version` has the cut sent again. The new version must exceed all that were issued, and a snapshot
    # issues two: say, 7 for the cut that includes it, and 8 for the cut that cancels it if it fails. The copysets may
    # have seen only 7, so the new version must be at least 9.
    return replace(entry, sn=sn, cut_version=next_version(max(entry.cut_version, traces.cut_version) + 1))


def with_latest_key(entry: EntryRecord, traces: VolumeTraces) -> EntryRecord:
    """Return a restored volume with the newest version of its encrypted data key that it or any copyset has.

    If a copyset has another version, the key rotation is marked as unfinished, so that this copy is replaced.
    """
    # A key record begins with its version, so the greatest bytes are the newest record.
    entry = key_records.merge(entry, max(traces.key_records, default=b""))
    outdated = traces.key_records - {key_records.encode(entry)}
    if entry.data_key is None or not outdated:
        return entry
    # `previous` is that mark: the fingerprint of the master key that a restore from the outdated copy would need.
    previous = key_records.decode(max(outdated)).fingerprint.hex()
    return replace(entry, data_key=replace(entry.data_key, previous=previous))


def with_new_epoch(entry: EntryRecord, epoch: int) -> EntryRecord:
    """Return the volume with a new epoch, which ends all sessions. Its nodes may open it again.

    The *epoch* is the number by which copysets fence writers: they reject those with a lower one. `generation` orders
    the writers within an epoch, and so starts again. `fenced_epoch` is the epoch that all copysets are known to have.
    """
    # A node opens the volume with the epoch that it got with its attachment, and knows nothing of the restore. So keep
    # that one in `attach_epoch`, where 0 means the current epoch. A shared volume has it in each of its attachments
    # instead. `fenced_epoch` is set in advance: the caller fences the copysets before it stores the record.
    attach_epoch = 0 if entry.shared else entry.attach_epoch or entry.epoch
    return replace(entry, attach_epoch=attach_epoch, epoch=epoch, fenced_epoch=epoch, generation=0)
