"""Derive the records of volumes and snapshots from what the copysets report. This module performs no I/O.

This is part of a metadata restore, in which `tables` begins with the contents of a backup of etcd that may be outdated.
A volume's *facts* are the copy of its records that a few copysets, its *homes*, keep. Its *traces* are all that the
copysets have reported about it, including those facts. `traces.found` has its segments that lack a trusted record.

The facts take precedence over the backup, even over a later change that the backup has. Nothing can have relied on a
change that never reached the homes, and an earlier restore of another backup may have continued without it. The
exception is a cluster with lost disks, which may have had that change (see `latest_facts`).

A volume's *entry* is its main record. Each snapshot has a number `sn`, and the entry's `sn` is higher than all of them.
A clone's `sources` are the (volume, `sn`) of the snapshots whose data it shares. A `hidden` snapshot is invisible to
users, and is `readable` only if the copysets still keep all its data. `volume_restorer` applies these rules in turn.
"""

from collections.abc import Callable, Mapping

from msgspec.structs import replace

from curve_storage.mds.restore.inventory import VolumeTraces
from curve_storage.mds.state import key_records
from curve_storage.mds.state.records import DELETING, ROOT_ID, EntryRecord, SnapshotRecord
from curve_storage.mds.state.tables import Tables
from curve_storage.mds.volumes.facts import VolumeFacts


def latest_facts(tables: Tables, volume: int, traces: VolumeTraces, *, trusts_absence: bool) -> VolumeFacts | None:
    """Return the metadata (facts) from which to restore a volume, or None if nothing is left of the volume.

    The copy that the copysets store is preferred. If that is lost, the metadata backup is used. If the backup lacks the
    volume too, but its segments were found, the result has no path.

    `trusts_absence` means that no disk has been lost, so that whatever no copyset reports does not exist.
    """
    home = tables.homes.get(volume)
    # If the backup knows of a higher version of the facts than was found, a lost disk may have had it.
    is_backup_newer = not trusts_absence and home is not None and home.version > traces.version
    if traces.facts and not is_backup_newer:
        return VolumeFacts.decode(traces.facts)
    if volume in tables.entries:
        return VolumeFacts.of(tables, tables.entries[volume])
    if not traces.found:
        return None
    # Only segments are left. Any copyset with a part of one reveals the pool. All else gets default values.
    parts_by_copyset = next(iter(traces.found.values()))
    pool_id, _ = min(parts_by_copyset)
    entry = EntryRecord(id=volume, parent=ROOT_ID, name="", pool=tables.pools[pool_id].name)
    return VolumeFacts(entry, path="", snapshots=[], writers=[])


def must_have_traces(tables: Tables, entry: EntryRecord) -> bool:
    """Return whether the copysets must know a volume from the backup, so that it counts as deleted if none does.

    That is so if its facts were stored in homes that all still exist, or if it is an unfinished clone, because cloning
    begins by storing them. The deletion must be inferred in this way, because copysets remember a removal only until
    thousands of further volumes have been removed.
    """
    home = tables.homes.get(entry.id)
    if entry.pending_clone is not None:
        return True
    if home is None or not home.version:
        return False
    return all(key in tables.copysets for key in home.copysets)


def keep_sources(facts: VolumeFacts, volumes: Mapping[int, VolumeFacts], traces_of: Mapping[int, VolumeTraces]) -> None:
    """Give a restored clone's sources a hidden snapshot in place of each one that only lost disks have recorded.

    The copysets keep the data that the clone reads. Without the snapshot's record, the clone could never be flattened
    (given its own copy of that data), and its source could never be removed.

    For example, the clone reads snapshot 4, which the source's facts do not list. If those facts have the `sn` 4 and
    the copysets report 5, the facts predate the snapshot, and it is added. If the facts have 5, it was deleted.
    """
    for volume, sn in facts.entry.sources:
        if (source := volumes.get(volume)) is None or traces_of[volume].deleted:
            continue
        if source.entry.sn <= sn < traces_of[volume].sn and all(each.sn != sn for each in source.snapshots):
            # Segments get increasing serial numbers as they are allocated, and a snapshot includes a range of those.
            # This one's range is unknown, so it ends where the ranges of the source's known snapshots end.
            first = source.entry.first_serial
            end = max([first, *(each.end_serial for each in source.snapshots)])
            missed = SnapshotRecord(volume=volume, name="", sn=sn, size=source.entry.size, hidden=True, readable=False)
            missed = replace(missed, first_serial=first, end_serial=end)
            source.snapshots = sorted([*source.snapshots, missed], key=lambda each: each.sn)


def settle_references(facts: VolumeFacts, volumes: Mapping[int, VolumeFacts]) -> None:
    """Drop a restored clone's references to source snapshots that no longer exist.

    The recovered metadata of its source volumes may be newer than its own. `pending_clone` names the snapshot from
    which the volume is still being cloned.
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

    The commit that records a snapshot also raises its volume's `sent_cut_version`, say from 5 to 8. Each snapshot of
    the group then lists (volume ID, 8) in `group_cuts`. If that volume is restored with 5, it lacks its snapshot.
    """

    def lacks_snapshot(volume: int, needed_version: int) -> bool:
        entry = volumes[volume].entry if volume in volumes else None
        # A volume that was purged since proves nothing.
        return entry is not None and entry.status != DELETING and entry.sent_cut_version < needed_version

    def is_partial(snapshot: SnapshotRecord) -> bool:
        return any(lacks_snapshot(volume, version) for volume, version in snapshot.group_cuts)

    facts.snapshots = [replace(each, hidden=True) if is_partial(each) else each for each in facts.snapshots]


def with_latest_cut(entry: EntryRecord, traces: VolumeTraces, next_version: Callable[[int], int]) -> EntryRecord:
    """Return a restored volume, marked to send its cut again if a copyset may have a different one.

    A *cut* is the message that tells the copysets a volume's list of snapshots, and the snapshot number `sn` that its
    writes must carry. A copyset keeps the cut with the highest version. Raising `cut_version` makes the MDS send it.

    `next_version` returns a number that is greater than its argument.
    """
    sn = max(entry.sn, traces.sn)
    # The cut of a new snapshot has reached a copyset, but the facts do not have that snapshot.
    has_interrupted_snapshot = traces.cut_version > entry.cut_version
    # The allocation of a segment that the backup lacks may have failed before its copysets received the cut. A volume
    # whose `sn` is 0 has never had one.
    may_have_missed_cut = sn > 0 and bool(traces.found)
    if not (has_interrupted_snapshot or may_have_missed_cut):
        return entry
    # Taking a snapshot issues two versions: say, 7 for the cut that includes it, and 8 for the cut that cancels it if
    # it fails. The copysets may have seen only the first.
    highest_issued = max(entry.cut_version, traces.cut_version) + 1
    return replace(entry, sn=sn, cut_version=next_version(highest_issued))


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
    # It has room for only one, even if the copysets have several outdated versions.
    newest_outdated = max(outdated)
    previous = key_records.decode(newest_outdated).fingerprint.hex()
    return replace(entry, data_key=replace(entry.data_key, previous=previous))


def with_new_epoch(entry: EntryRecord, epoch: int) -> EntryRecord:
    """Return the volume with a new epoch, which ends all sessions. Its nodes may open it again.

    The *epoch* is the number by which copysets fence writers: they reject those with a lower one. `generation` orders
    the writers within an epoch, and so starts again. `fenced_epoch` is the epoch that all copysets are known to have.
    """
    # A node knows nothing of the restore, and opens the volume with the epoch at which its attachment began. That epoch
    # must therefore be saved, unless it is already. A shared volume has it in each of its attachments instead.
    attach_epoch = 0 if entry.shared else (entry.attach_epoch or entry.epoch)
    # `fenced_epoch` is set in advance, because the caller fences the copysets before it stores the record.
    return replace(entry, attach_epoch=attach_epoch, epoch=epoch, fenced_epoch=epoch, generation=0)
