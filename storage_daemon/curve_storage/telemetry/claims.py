"""The labels that record which PVC a volume or quota directory belongs to, and their form in metrics."""

from __future__ import annotations

from collections.abc import Mapping

CLAIM_LABEL = "csi.claim"
"""The label of a volume, quota directory or backup that names its PVC, as NAMESPACE/NAME."""
PERSISTENT_VOLUME_LABEL = "csi.persistent-volume"
SPEC_LABEL = "csi.persistent-volume-spec"
"""The label of a deleted volume that holds the spec of its PersistentVolume, as JSON."""

METRIC_LABELS = ("namespace", "persistentvolumeclaim", "persistentvolume")
"""These are the names that Kubernetes uses in its own metrics, so joins need no relabeling."""
VOLUME_METRIC_LABELS = ("volume", "path", *METRIC_LABELS)


def labels_for(namespace: str, name: str, persistent_volume: str) -> dict[str, str]:
    """Return the labels to store. Without a `name`, the PVC's label is empty, which removes it in an update."""
    return {CLAIM_LABEL: name and f"{namespace}/{name}", PERSISTENT_VOLUME_LABEL: persistent_volume}


def claim_of(labels: Mapping[str, str]) -> tuple[str, str, str]:
    """Return the values of `METRIC_LABELS` from stored labels. Those that are unknown are empty."""
    namespace, _, name = labels.get(CLAIM_LABEL, "").rpartition("/")
    return namespace, name, labels.get(PERSISTENT_VOLUME_LABEL, "")
