"""The labels that record which PVC a volume or quota directory belongs to, and their form in metrics."""

from collections.abc import Mapping

CLAIM_LABEL = "csi.claim"
"""The label of a volume, quota directory or backup that names its PVC, as NAMESPACE/NAME."""
PERSISTENT_VOLUME_LABEL = "csi.persistent-volume"
SPEC_LABEL = "csi.persistent-volume-spec"
"""The label of a deleted volume that holds the spec of its PersistentVolume, as JSON."""
RELEASED_LABEL = "csi.released"
"""The label of a deleted volume that holds the time at which it lost its PVC."""
REPLACED_LABEL = "csi.replaced"
"""The label of a deleted volume that a restore had taken from its PVC."""
NAMESPACE_LABEL = "csi.namespace"
"""The label of a backup that holds the namespace of its PVC."""
NAMESPACE_UID_LABEL = "csi.namespace-uid"
"""Tells the namespace of a backup or deleted volume from another of the same name, which may be another tenant's."""
MANIFEST_LABEL = "csi.claim-manifest"
"""The label of a backup or deleted volume that holds the record of its PVC; see `curve_kube.claim_record`."""

RESTORE_FROM = "csi.curve.io/restore-from"
"""The annotation of a PVC that holds the ID of the former cluster's backup that it should get, or NO_BACKUP."""
NO_BACKUP = "none"
SET_ANNOTATION = "csi.curve.io/snapshot-set"
"""Marks the VolumeSnapshots of one namespace that are to be taken at one instant, which form a *set*.

Its value is KEY/SIZE, where KEY identifies the set and SIZE is the number of its members.
"""
MAX_SET_SIZE = 32
WAITING_FOR_SET = "waiting for the other VolumeSnapshots that are taken at the same instant"
"""Kubernetes shows this as the error of a VolumeSnapshot until that is ready, although nothing has failed."""
BACKUP_FAILED = "the backup has failed"
"""Part of the error of a VolumeSnapshot that can never become ready. A schedule replaces such a one."""
LOST_ANNOTATION = "csi.curve.io/lost-bytes"
"""Marks the VolumeSnapshot of a damaged backup, with the byte ranges that could not be read from its PVC."""
NOT_PRIMARY = "this site is not the primary of"
"""Part of the error with which a standby site refuses to provision or attach a PVC, although nothing has failed."""
IN_USE_ON_NODE = "its access mode allows one node, and it is in use on node"
"""Part of the error with which a node refuses to mount a shared ReadWriteOnce PVC. The other node's name follows."""

METRIC_LABELS = ("namespace", "persistentvolumeclaim", "persistentvolume")
"""These are the names that Kubernetes uses in its own metrics, so joins need no relabeling."""
VOLUME_METRIC_LABELS = ("volume", "path", *METRIC_LABELS)


def labels_for(namespace: str, name: str, persistent_volume: str) -> dict[str, str]:
    """Return the labels that record the PVC and the PersistentVolume of a volume or quota directory.

    Without a `name`, the PVC's label is empty, which removes it in an update.
    """
    claim = f"{namespace}/{name}" if name else ""
    return {CLAIM_LABEL: claim, PERSISTENT_VOLUME_LABEL: persistent_volume}


def claim_of(labels: Mapping[str, str]) -> tuple[str, str, str]:
    """Return the namespace, PVC and PersistentVolume that a volume's or directory's labels name, or "" if unknown."""
    namespace, _, name = labels.get(CLAIM_LABEL, "").rpartition("/")
    return namespace, name, labels.get(PERSISTENT_VOLUME_LABEL, "")
