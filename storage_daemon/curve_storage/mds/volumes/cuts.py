"""Send cuts: a volume's snapshot number and the complete list of its snapshots.

A copyset keeps the cut with the highest version, so one cut makes up for all earlier ones that were lost. In the
volume's record, `cut_version` rises with each change of the cut, and `sent_cut_version` is the version that all its
copysets are known to have.

The *facts* of a volume are a copy of its metadata in the copysets, from which a restore of the metadata recovers it.
In a *rescue*, a copyset that has lost its quorum continues from one replica, the *survivor*, which may have missed
snapshots and clones. The MDS then *repairs* the affected volumes by sending those again.
"""

from collections.abc import Iterable
from dataclasses import dataclass

from msgspec.structs import replace

from curve_storage.mds.context import MdsContext
from curve_storage.mds.copyset_rpc import CopysetCaller, Precondition
from curve_storage.mds.state import restore_findings
from curve_storage.mds.state.records import EntryRecord
from curve_storage.mds.state.tables import CopysetKey
from curve_storage.mds.volumes.attachment import require_repaired
from curve_storage.mds.volumes.facts import FactRecorder
from curve_storage.wire.messages import MessageType, group_id
from curve_storage.wire.snapshots import CutRequest, ReleaseRequest


@dataclass(frozen=True, slots=True)
class Cut:
    """A volume's current snapshot number and its list of snapshots, as a versioned message for its copysets.

    Copysets take and delete snapshots by applying it. See `wire.snapshots.CutRequest`.

    Attributes:
        sn: The snapshot number that writes must carry from now on. It is greater than all in `live`.
        live: The numbers of the snapshots that must exist. A copyset deletes all others.
    """

    volume: int
    version: int
    sn: int
    live: list[int]


class Cuts:
    """Sends each volume's list of snapshots (its cut) to its copysets, which take or delete snapshots to match.

    Methods raise Unavailable if a copyset does not answer in time.
    """

    def __init__(self, context: MdsContext, caller: CopysetCaller, facts: FactRecorder) -> None:
        self._context = context
        self._caller = caller
        self._facts = facts

    def current(self, entry: EntryRecord) -> Cut:
        """Return a volume's snapshot number and list of snapshots (its cut), according to the metadata of the MDS.

        The caller must hold the volume's lock.
        """
        tables = self._context.tables
        # `readable` means that the copysets must keep all the snapshot's data, whether or not users still see it. Any
        # other snapshot stays listed while one of its clones `needs_repair`: the survivor of a rescue may have missed
        # the creation of that clone, and needs the snapshot to create it again.
        live = [
            each.sn
            for each in tables.snapshots_of(entry.id)
            if each.readable or any(clone.needs_repair for clone in tables.dependants_of(each))
        ]
        return Cut(entry.id, entry.cut_version, entry.sn, live)

    async def send(
        self,
        cut: Cut,
        copysets: Iterable[CopysetKey],
        timeout: float,
        hold_ms: int = 0,
        check: Precondition | None = None,
    ) -> None:
        """Send a volume's list of snapshots (its cut) to the given copysets, which take or delete snapshots to match.

        If a snapshot was deleted, the caller must first have copied the volume's metadata to the copysets with
        `FactRecorder`. For a snapshot of a group of volumes, `hold_ms` makes the copysets delay their replies to the
        volume's writes for that long, or until `release`. `check` is called before every attempt.
        """
        # If the metadata was restored without some lost disks, it may lack snapshots that the copysets still have. The
        # cut would not list those, and would thereby delete them.
        restore_findings.check_nothing_missing(self._context.tables, "change the snapshots of a volume")
        requests = {
            key: CutRequest(group_id(*key), cut.volume, cut.version, cut.sn, cut.live, hold_ms) for key in copysets
        }
        await self._caller.request_all(MessageType.CUT, requests, timeout, check)

    async def release(self, cut: Cut, copysets: Iterable[CopysetKey], timeout: float) -> None:
        """Tell the copysets to resume the writes to a volume that they have delayed during a group snapshot."""
        requests = {key: ReleaseRequest(group_id(*key), cut.volume, cut.version) for key in copysets}
        await self._caller.request_all(MessageType.RELEASE, requests, timeout)

    async def synchronize(self, volume: int, timeout: float) -> None:
        """Send a volume's current list of snapshots (its cut) to its copysets, if any of them may lack it.

        The caller must not hold the volume's lock.
        """
        context = self._context
        tables = self._context.tables
        async with context.locks.hold(volume):
            entry = tables.entries.get(volume)
            if entry is None or entry.sent_cut_version == entry.cut_version:
                return
            cut = self.current(entry)
        # The lock is not held while waiting, so that an unreachable copyset does not block the volume's sessions.
        await self._facts.record(volume, timeout)
        # These are all the copysets that hold a segment of the volume or of one of its snapshots. `require_repaired`
        # refuses each attempt while the volume is waiting for its repair after a rescue.
        await self.send(cut, tables.copysets_with_layers(volume), timeout, check=require_repaired(tables, volume))
        async with context.locks.hold(volume):
            entry = tables.entries.get(volume)
            if entry is not None and entry.sent_cut_version < cut.version:
                await context.state.commit(replace(entry, sent_cut_version=cut.version))
