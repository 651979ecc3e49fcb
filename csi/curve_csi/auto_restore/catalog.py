"""Choose the backup of a former cluster from which a new PVC is filled. This performs no I/O.

A PVC is named as NAMESPACE/NAME. An *unreadable* backup is known only by its ID, because its description is corrupt or
needs a missing key or a newer version. The ID tells its *series*, which is the set of backups of one volume.

A PVC never gets an older backup or an empty volume because something is wrong with its newest backup. It waits until
the cause is removed, or until its annotation RESTORE_FROM names a backup or asks for an empty volume.

A namespace may have been deleted and created again for another tenant, who must not get the earlier tenant's data.
`NamespaceHistory` detects that from the namespace UIDs in the backups. `Recency` sorts backups from the oldest to the
newest, except that one with a time in the future comes first.
"""

from collections import defaultdict
from dataclasses import dataclass

import msgspec

from curve_csi.snapshots.claims import size_of
from curve_kube.restore_rules import Condition, NamespaceHistory, Recency, claim_of_backup, is_as_of
from curve_storage.client.backups import to_exception
from curve_storage.errors import FailedPrecondition
from curve_storage.model.backup_series import series_of
from curve_storage.proto import backups_pb2 as pb
from curve_storage.telemetry.claims import CLAIM_LABEL, MANIFEST_LABEL, NAMESPACE_UID_LABEL, NO_BACKUP, RESTORE_FROM
from curve_storage.units import format_time
from curve_storage.untrusted import shell_word

SETTING = "spec.backup.restoreFrom of the CurveCluster"
FOR_EMPTY_VOLUME = f"For an empty volume, annotate the PVC with {RESTORE_FROM}={NO_BACKUP}"
_MAX_NAMED_CLUSTERS = 5


@dataclass(frozen=True)
class FormerCluster:
    """The cluster whose backups are used. If `at_ms` is set, backups that were taken in a later second are ignored."""

    id: str
    at_ms: int | None = None

    def __str__(self) -> str:
        return self.id if self.at_ms is None else f"{self.id} as of {format_time(self.at_ms)}"


@dataclass(frozen=True, slots=True)
class ClaimBackup:
    """A completed backup of a PVC. If it `has_vanished` from the bucket since then, it cannot be restored.

    `volume_mode` and `namespace_uid` are empty unless the backup was made for a VolumeSnapshot.
    """

    id: str
    claim: str
    taken_ms: int
    size: int
    is_shared: bool
    is_encrypted: bool
    has_lost_blocks: bool
    has_vanished: bool
    volume_mode: str
    namespace_uid: str

    def __str__(self) -> str:
        return f"{self.id} of {format_time(self.taken_ms)}"


@dataclass(frozen=True)
class NewVolume:
    """The kind of volume that a PVC and its StorageClass ask for."""

    is_shared: bool
    is_encrypted: bool
    volume_mode: str


class _StoredSpec(msgspec.Struct, rename="camel"):
    volume_mode: str


class _StoredClaim(msgspec.Struct):
    spec: _StoredSpec


def _parse_volume_mode(manifest: str) -> str:
    try:
        return msgspec.json.decode(manifest, type=_StoredClaim).spec.volume_mode
    except msgspec.MsgspecError, RecursionError:
        return ""


class Catalog:
    """The backups that a former cluster has made of its PVCs. Pass every backup in the bucket to `add` first."""

    def __init__(self, former: FormerCluster, now_ms: int) -> None:
        self._former = former
        self._now_ms = now_ms
        self._by_claim: dict[str, list[ClaimBackup]] = defaultdict(list)
        """The backups that `former` has made of each PVC, up to its time."""
        self._later: set[str] = set()
        """The PVCs that have backups after the time of `former`."""
        self._namespaces: dict[str, NamespaceHistory] = defaultdict(NamespaceHistory)
        self._clusters: dict[str, int] = {}
        """When each cluster took its newest backup."""
        self._backed_up: set[tuple[str, str]] = set()
        """Each cluster with each PVC of which it has a backup."""
        self._readable_series: set[str] = set()
        self._unreadable: dict[str, pb.Backup] = {}
        """An unreadable backup of each series that has any."""

    def add(self, backup: pb.Backup) -> None:
        condition = Condition.of(
            is_done=backup.state == pb.STATE_DONE,
            has_failed=backup.state == pb.STATE_FAILED,
            name=backup.name,
            error_code=backup.error.code,
        )
        if condition is Condition.UNREADABLE:
            self._unreadable[series_of(backup.id)] = pb.Backup(id=backup.id, error=backup.error)
        if condition not in (Condition.COMPLETE, Condition.VANISHED):
            return
        self._readable_series.add(series_of(backup.id))
        self._clusters[backup.cluster_id] = max(backup.created_ms, self._clusters.get(backup.cluster_id, 0))
        claim = claim_of_backup(backup.labels, backup.volume_labels)
        if claim:
            self._backed_up.add((backup.cluster_id, claim))
        if backup.cluster_id != self._former.id or not claim:
            return
        found = ClaimBackup(
            id=backup.id,
            claim=claim,
            taken_ms=backup.created_ms,
            size=size_of(backup),
            is_shared=bool(backup.filesystem),
            is_encrypted=backup.source_encrypted,
            has_lost_blocks=bool(backup.lost_ranges),
            has_vanished=condition is Condition.VANISHED,
            volume_mode=_parse_volume_mode(backup.labels.get(MANIFEST_LABEL, "")),
            namespace_uid=backup.labels.get(NAMESPACE_UID_LABEL, ""),
        )
        if is_as_of(backup.created_ms, self._former.at_ms):
            self._by_claim[claim].append(found)
        else:
            self._later.add(claim)
        # Backups after the time of `former` count here too, because they show which namespace had the name last.
        self._namespaces[claim.partition("/")[0]].add(found.namespace_uid, self._recency(found))

    def _recency(self, backup: ClaimBackup) -> Recency:
        return Recency.of(backup.taken_ms, self._now_ms)

    def choose(self, claim: str) -> ClaimBackup | None:
        """Return the newest backup of a PVC, or None if it certainly has none.

        Raises:
            FailedPrecondition: The PVC must wait, because that backup is unknown or must not be used.
        """
        history = self._list_history(claim)
        self._check_readable(claim, history)
        if not history:
            self._check_may_be_empty(claim)
            return None
        if history[-1].has_vanished:
            raise FailedPrecondition(
                f"its newest backup, {history[-1]}, has vanished from the bucket",
                todo=f"Put its index back, or accept the loss by deleting it. {describe_choices(claim)}",
            )
        if history[-1].has_lost_blocks:
            raise FailedPrecondition(
                f"its newest backup, {history[-1]}, lacks blocks that could not be read from the volume",
                todo=describe_choices(claim),
            )
        return history[-1]

    def find(self, claim: str, backup_id: str) -> ClaimBackup:
        """Return the backup that a tenant has chosen. Raises FailedPrecondition unless it is one of this PVC."""
        for each in self._list_history(claim):
            if each.id == backup_id and not each.has_vanished:
                return each
        raise FailedPrecondition(
            f"its annotation {RESTORE_FROM} names no readable backup that cluster {self._former} has made of it",
            todo=describe_choices(claim),
        )

    def check_not_superseded(self, claim: str, present_cluster: str) -> None:
        """Raise FailedPrecondition if the present cluster has backed up a PVC, so that the former's data is old."""
        if (present_cluster, claim) in self._backed_up:
            raise FailedPrecondition(
                "an earlier PVC of this name has newer backups in the present cluster",
                todo="An administrator can restore its newest data with `kubectl curve restore`. "
                f"{describe_choices(claim)}",
            )

    def _list_history(self, claim: str) -> list[ClaimBackup]:
        """Return the backups of a PVC, oldest first, without those of an earlier namespace of the same name."""
        history = sorted(self._by_claim.get(claim, ()), key=self._recency)
        namespaces = self._namespaces.get(claim.partition("/")[0])
        if namespaces is None or not namespaces.was_recreated:
            return history
        return [each for each in history if namespaces.is_of_latest(self._recency(each))]

    def _check_readable(self, claim: str, history: list[ClaimBackup]) -> None:
        """Raise FailedPrecondition if an unreadable backup may be the newest one of a PVC."""
        own_series = {series_of(each.id) for each in history}
        for series, backup in self._unreadable.items():
            error = to_exception(backup.error)
            # A series without any readable backup may belong to any PVC.
            is_owner_unknown = series not in self._readable_series
            if series in own_series or is_owner_unknown:
                raise FailedPrecondition(
                    f"the backup {backup.id} may be its newest one, but is unreadable: {error}",
                    todo=f"Make that backup readable, or delete it. {describe_choices(claim)}",
                )

    def _check_may_be_empty(self, claim: str) -> None:
        """Raise FailedPrecondition if a mistake may be the reason why a PVC has no backup to use."""
        # The PVC has backups, so `_list_history` must have left them all out.
        if claim in self._by_claim:
            raise FailedPrecondition(
                "its backups belong to an earlier namespace of the same name, which may have had another tenant",
                todo=f"An administrator can restore it with `kubectl curve restore`. {FOR_EMPTY_VOLUME}",
            )
        # The chosen time is before the first backup of this PVC, or before that of every PVC.
        if claim in self._later or (self._later and not self._by_claim):
            raise FailedPrecondition(
                f"cluster {self._former} has only later backups for it",
                todo=f"Set a later time in {SETTING}. {FOR_EMPTY_VOLUME}",
            )
        if not self._by_claim:
            newest_first = sorted(self._clusters, key=self._clusters.__getitem__, reverse=True)
            others = [f"{each} (newest: {format_time(self._clusters[each])})" for each in newest_first]
            raise FailedPrecondition(
                f"the bucket has no backup of any PVC of cluster {self._former.id}. The clusters with backups in it "
                f"are: {', '.join(others[:_MAX_NAMED_CLUSTERS]) or 'none'}",
                todo=f"Correct the bucket and its path, or correct or remove {SETTING}",
            )


def describe_choices(claim: str) -> str:
    """Return the remedy for a PVC that cannot get its newest backup."""
    label = f"{CLAIM_LABEL}={claim}"
    return (
        f"To choose a backup from `kubectl curve backup list --label {shell_word(label)}`, annotate the PVC with "
        f"{RESTORE_FROM}=ID. {FOR_EMPTY_VOLUME}"
    )


def check_compatible(backup: ClaimBackup, volume: NewVolume, *, is_chosen_by_user: bool) -> None:
    """Raise FailedPrecondition if a backup must not be restored into a volume of this kind."""
    if backup.is_shared != volume.is_shared:
        kind = "shared" if backup.is_shared else "block"
        raise FailedPrecondition(
            f"its backup {backup} holds a {kind} volume",
            todo=f"Create the PVC again with a StorageClass for {kind} volumes. {FOR_EMPTY_VOLUME}",
        )
    if backup.volume_mode not in ("", volume.volume_mode):
        raise FailedPrecondition(
            f"its volumeMode is {volume.volume_mode}, unlike that of its backup {backup}",
            todo=f"Create the PVC again with the other volumeMode. {FOR_EMPTY_VOLUME}",
        )
    if backup.is_encrypted and not volume.is_encrypted and not is_chosen_by_user:
        raise FailedPrecondition(
            f"its backup {backup} is of an encrypted volume, but its StorageClass does not encrypt",
            todo=f"Use a StorageClass that does, or accept this with the annotation {RESTORE_FROM}={backup.id}",
        )
