"""The labels with which both drivers mark the volumes, snapshots and backups that they create."""

CREATOR_LABEL = "csi.driver"
"""The name of the driver. A driver deletes nothing that lacks this label."""
SOURCE_LABEL = "csi.source"
"""The CSI ID of the volume or snapshot that provided the content."""
