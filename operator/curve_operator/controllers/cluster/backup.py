"""Report whether the cluster has a backup target, and whether its metadata backups succeed."""

from curve_operator.model.actions import ConditionUpdate
from curve_operator.model.observed import ObservedCluster
from curve_operator.model.settings import ClusterSettings
from curve_operator.names import NO_BACKUP_TARGET

CONDITION = "BackedUp"


def last_success(settings: ClusterSettings, observed: ObservedCluster) -> str:
    """Return the time of the newest metadata backup in the target, or "" if none is known."""
    if not settings.snapshotclone.location:
        return ""
    return observed.backups.last or observed.status.last_backup


def condition(settings: ClusterSettings, observed: ObservedCluster, *, is_outdated: bool) -> ConditionUpdate:
    """Return the BackedUp condition, which says whether the backups of the cluster's metadata succeed.

    `is_outdated` means that the snapshotclone service may still be using a previous backup target.
    """
    if not settings.snapshotclone.location:
        text = "neither data nor metadata is backed up, because the cluster has no backup target: set spec.backup"
        return ConditionUpdate(CONDITION, False, NO_BACKUP_TARGET, text)
    view = observed.backups
    last = last_success(settings, observed)
    since = f"the last successful backup was at {last}" if last else "there is no backup yet"
    # `unknown` says why the snapshotclone service could not be asked, and `error` why its latest attempts failed.
    if view.unknown:
        return ConditionUpdate(CONDITION, None, "ServiceUnavailable", f"{view.unknown}; {since}")
    if view.error:
        return ConditionUpdate(CONDITION, False, "BackupFailed", f"the metadata backup failed; {since}: {view.error}")
    if is_outdated:
        return ConditionUpdate(CONDITION, None, "Updating", "the snapshotclone service has the previous settings")
    if not view.last:
        return ConditionUpdate(CONDITION, None, "NoBackupYet", "the first backup has not finished yet")
    return ConditionUpdate(CONDITION, True, "Succeeded", since)
