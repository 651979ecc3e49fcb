"""Decide whether a CurveFilesystem must be rejected: its spec is invalid, its name is taken or its file system is lost.

A file system is *lost* if it once existed but the MDS no longer has it, for example after a restore of an older
metadata backup. It is not created again, because an empty one with the same name would hide the loss. If the restore
has found it on the metaservers, an administrator can *adopt* it, which registers it under its name again.

`observed.reported` is what the cluster says now, and its `record` is the MDS's file system of this name.
`observed.status` is what earlier reconciles have stored in the resource.
"""

from curve_operator.controllers.filesystem import adoption
from curve_operator.controllers.filesystem.observed import ObservedFilesystem
from curve_operator.controllers.filesystem.settings import FilesystemSettings
from curve_operator.controllers.filesystem.store_volume import recovery_advice
from curve_operator.model.actions import ConditionUpdate


def find_rejection(desired: FilesystemSettings, observed: ObservedFilesystem) -> ConditionUpdate | None:
    """Return the Accepted=False condition, or None if the resource is accepted."""
    record = observed.reported.record
    if desired.problems:
        return ConditionUpdate("Accepted", False, "BadSpec", "; ".join(desired.problems))
    # The remaining checks need the MDS. Without its answer, a missing record means nothing.
    if observed.reported.error:
        return None
    recreate_hint = "delete and recreate this resource to get an empty file system"
    if observed.is_from_other_cluster:
        text = (
            f"the file system was created in cluster {observed.status.cluster_id}, but the current cluster is "
            f"{observed.reported.cluster_id}: {recreate_hint}"
        )
        return ConditionUpdate("Accepted", False, "Lost", text)
    if record is not None and record.store != desired.store:
        text = (
            f"the cluster already has a file system with this name, in the object store {record.store}: use "
            "another name"
        )
        return ConditionUpdate("Accepted", False, "NameTaken", text)
    if record is not None and desired.spec.encrypted and not record.encrypted:
        text = "the cluster already has a file system with this name, which is not encrypted: use another name"
        return ConditionUpdate("Accepted", False, "NameTaken", text)
    # The status has an ID only if the file system once existed. The remaining cases differ in what is left of it: the
    # objects on its volume, only the metadata that a restore has found, or nothing.
    if observed.has_orphaned_data:
        text = (
            "the file system was deleted in the MDS, or etcd was restored from an older backup. Its "
            f"{observed.store_description} still has its objects: adopt it (curve metadata status), restore a newer "
            f"backup, or {recreate_hint}"
        )
        # The block volume of its object store has been renamed, so it is not where the object servers expect it.
        if observed.volume is None:
            text += f". Before it is adopted, {recovery_advice(desired, observed)}"
        return ConditionUpdate("Accepted", False, "Lost", text)
    if record is None and (filesystem_id := observed.status.id) in observed.reported.found_filesystems:
        return ConditionUpdate(
            "Accepted",
            False,
            "Lost",
            f"a restore has found this file system; adopt it: {adoption.adopt_command(desired, str(filesystem_id))}",
        )
    if (record is None and observed.status.id) or (record is not None and record.state == "deleting"):
        return ConditionUpdate("Accepted", False, "Lost", f"the file system was deleted in the MDS: {recreate_hint}")
    return None
