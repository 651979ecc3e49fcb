"""Track a volume's sequence number and snapshots in one copyset. This is replicated state, and performs no I/O.

Every write carries the volume's snapshot sequence number, `sn`. A snapshot is identified by a number too, and contains
the writes whose `sn` is at most that number. The MDS takes it by sending a *cut* with a higher `sn` to each copyset of
the volume, which from then on refuses writes with a lower one. The cut does not reach all copysets at once, so a writer
may bring the new number to this copyset before the MDS does.

A cut lists all snapshots that should exist, so the same command also deletes snapshots. For a snapshot of a group of
volumes it includes a *hold*: the copyset delays its replies to the volume's writes until all volumes have been cut.

A chunk's *version* is the `sn` of its last change, and becomes *final* when a cut has raised the number above it.
Backups recognize unchanged chunks by their versions. After the disks are reverted to an earlier state, a version can
recur with other contents, so each cut also carries a random *stamp*. For example, with the stamps [(6, a), (9, b)],
versions up to 5 have the stamp a, versions 6 to 8 have b, and version 9 is not final yet.
"""

from bisect import bisect_left
from collections.abc import Iterable

import msgspec

from curve_storage.errors import Aborted, FailedPrecondition, OldSequence, SnapshotGone
from curve_storage.wire.snapshots import CutRequest


class VolumeCuts(msgspec.Struct):
    """What a copyset knows about the snapshots of one volume.

    A cut is the Raft command that takes or deletes snapshots. Taking one raises the volume's sequence number.

    Attributes:
        version: The number with which the MDS orders cuts, from the latest one. It is unrelated to chunk versions.
        sn: The sequence number that writes must carry.
        confirmed_sn: The highest sequence number that came from the MDS, and not only from a writer.
        live: The snapshots in ascending order. Those from `confirmed_sn` on are provisional (see `advance`).
        hold_ms: For how long the latest cut delays the replies to writes, or 0 once they have been released.
        older_chunks: The chunks that may have been written before the volume's first cut, or None until the leader has
            listed them. Only these have an ordinary chunk file below the files with later writes (see `layer_table`).
            Replicas cannot each consult their own files, because they free emptied ones at different times.
        stamps: The sequence number and the random identifier (stamp) of cuts, in ascending order. Each has made all
            lower numbers final.
    """

    version: int = 0
    sn: int = 0
    confirmed_sn: int = 0
    live: list[int] = []
    hold_ms: int = 0
    older_chunks: set[int] | None = None
    stamps: list[tuple[int, bytes]] = []

    @property
    def is_unannounced(self) -> bool:
        """Whether a writer has used a new snapshot sequence number that the MDS has not confirmed here yet."""
        return self.sn > self.confirmed_sn

    def advance(self, sn: int) -> None:
        """Adopt a higher snapshot sequence number from a writer, which learned of a new snapshot from another copyset.

        A provisional snapshot preserves the present contents until the CUT command arrives here too. It can take as
        much space as the volume, so the caller must refuse a further number while `is_unannounced`. The MDS issues a
        number only after all copysets have confirmed the previous one.
        """
        self.live = [*self.live, sn - 1]
        self.sn = sn

    def raise_sn(self, sn: int) -> None:
        """Adopt a number that comes from the MDS without a snapshot, as for a new clone, if it is higher."""
        if sn > self.sn:
            self.sn = self.confirmed_sn = sn

    def cut(self, request: CutRequest) -> FailedPrecondition | None:
        """Adopt the sequence number and snapshot list of a newer CUT command, or return the error if it is refused.

        In this example, a writer arrives before the cut that takes snapshot 5:

            Event                              sn   confirmed_sn   live
            Snapshot 4 exists.                 5    5              [4]
            A write with 6 calls `advance`.    6    5              [4, 5]   5 is provisional.
            A late cut (5, []) deletes 4.      6    5              [5]      5 is not listed, but stays.
            The cut (6, [5]) arrives.          6    6              [5]      With a hold, it would be refused.
        """
        takes_snapshot = any(self._is_unconfirmed(snapshot) for snapshot in request.live)
        if takes_snapshot and self._is_too_late(request):
            return FailedPrecondition(
                f"cannot take a consistent snapshot: a writer is already using the sequence number {self.sn}",
                where=f"volume {request.volume}",
                todo="Take the snapshot again",
            )
        # A deleted snapshot cannot come back, because its blocks may have been overwritten.
        known = set(self.live)
        listed = {snapshot for snapshot in request.live if snapshot in known or self._is_unconfirmed(snapshot)}
        self.sn = max(self.sn, request.sn)
        self.confirmed_sn = max(self.confirmed_sn, request.sn)
        # Provisional snapshots that this cut does not cover yet are kept.
        self.live = sorted(listed | {snapshot for snapshot in known if self._is_unconfirmed(snapshot)})
        self.version = request.version
        self.hold_ms = request.hold_ms
        # All chunk versions below `sn` are final now. If an earlier cut has stamped them, they keep that stamp.
        highest_final_version = self.sn - 1
        if not self.stamp_of(highest_final_version):
            self.stamps = [*self.stamps, (self.sn, request.stamp)]
        return None

    def _is_unconfirmed(self, snapshot: int) -> bool:
        """Return whether a snapshot is new or provisional, because the MDS has sent no higher number here yet."""
        return snapshot >= self.confirmed_sn

    def _is_too_late(self, request: CutRequest) -> bool:
        """Return whether a writer is so far ahead of a cut that its snapshot would be inconsistent."""
        if request.sn < self.sn:
            # The snapshot would lack writes that were acknowledged before it was taken.
            return True
        # A writer at exactly the cut's number is the usual race, and matters only with a hold: one of its writes may
        # have been acknowledged already, which is what the hold must prevent.
        return bool(request.hold_ms) and request.sn == self.sn

    def stamp_of(self, version: int) -> bytes:
        """Return the random identifier (stamp) of the snapshot command that made a chunk version final, or no bytes.

        That is the first command after which no write could carry the sequence number `version`.
        """
        # Find the first cut whose number is above `version`.
        position = bisect_left(self.stamps, (version + 1, b""))
        if position == len(self.stamps):
            return b""
        _, stamp = self.stamps[position]
        return stamp

    def keep_stamps(self, versions: Iterable[int]) -> None:
        """Forget the random IDs (stamps) of snapshot commands, except those that made these chunk versions final."""
        # A chunk that has not changed since the first cut has the version 0.
        needed = {self.stamp_of(version) for version in (0, *versions)}
        # `needed` has the empty stamp if a version is not final. That stands for "unknown", and is not worth an entry.
        self.stamps = [(sn, stamp) for sn, stamp in self.stamps if stamp and stamp in needed]


def decode_volumes(encoded: bytes) -> dict[int, VolumeCuts]:
    return msgspec.msgpack.decode(encoded, type=dict[int, VolumeCuts])


def old_sequence_error(volume: int, sn: int) -> OldSequence:
    """Build the error that tells a writer that a snapshot was taken, and the new sequence number for writes."""
    return OldSequence(
        f"a snapshot was taken, so writes must carry the sequence number {sn}",
        sn=sn,
        where=f"volume {volume}",
        todo="Upgrade this client if the error persists",
    )


def unannounced_sequence_error(volume: int, sn: int) -> Aborted:
    """Build the error that makes a writer retry until the MDS has sent its snapshot sequence number to this copyset."""
    return Aborted(
        f"cannot write with the snapshot sequence number {sn}: the MDS has not announced it yet",
        where=f"volume {volume}",
        todo="Retry",
    )


def snapshot_gone_error(volume: int, snapshot: int) -> SnapshotGone:
    """Build the error for a request that refers to a snapshot which the copyset does not have."""
    return SnapshotGone(
        f"snapshot {snapshot} has been deleted, or was never completed",
        where=f"volume {volume}",
        todo="Choose another one from `curve snapshot list`",
    )
