"""The feature level: one number that describes which features all daemons of a cluster support.

A release that adds something that other daemons must not ignore (a Raft command, a file format, a record or a message)
raises `LEVEL` by one and lists the addition in `Feature`. The MDS stores the cluster's level, and every participating
daemon supports at least that level. A feature is used only if `FeatureLevel.allows` it, so a rollback to the previous
release is possible until the level is raised.

`docs/development/formats.md` lists the version of each format.
"""

from __future__ import annotations

from enum import Enum
from typing import Final

from curve_storage.errors import FailedPrecondition

OLDEST: Final = 1
"""The level of release 0.1, which predates feature levels."""
LEVEL: Final = 2
"""The highest level that this version supports."""


class Feature(Enum):
    """A feature that is gated by the feature level. Its value is the required level and a description for users."""

    STOP_AT_UNKNOWN = (2, "daemons that stop at data from a newer version and preserve it")

    FORGET_DELETED = (2, "copysets that remember only the most recently deleted volumes")
    LOG_COPIES = (2, "incremental relocation of write-ahead log entries")
    POOL_KINDS = (2, "pools for services other than block volumes")
    CHUNK_ALLOCATIONS = (2, "copysets that record which volume each chunk is allocated to")
    FILE_SYSTEMS = (2, "file systems")
    POOL_DELETION = (2, "the deletion of pools")
    SNAPSHOTS = (2, "snapshots and clones of volumes")
    SHARED_VOLUMES = (2, "block volumes that are attached to several nodes")

    def __init__(self, level: int, text: str) -> None:
        self.level = level
        self.text = text


class FeatureLevel:
    """The cluster's feature level, as last reported to this process."""

    def __init__(self, number: int = OLDEST) -> None:
        self.number = number

    def update(self, number: int) -> None:
        """Record a level reported by the MDS. The level never decreases; an MDS that predates levels reports 0."""
        self.number = max(self.number, number)

    def allows(self, feature: Feature) -> bool:
        return self.number >= feature.level

    def require(self, feature: Feature) -> None:
        """Raise FailedPrecondition unless the cluster's level allows `feature`."""
        if not self.allows(feature):
            raise FailedPrecondition(
                f"feature level {feature.level} is required for {feature.text}, but the cluster is at level "
                f"{self.number}",
                todo="Upgrade all daemons, then run `curve feature-level raise`",
            )


def supported_level(reported: int) -> int:
    """Return the level that a daemon supports, given the level it reported. Release 0.1 reports 0."""
    return max(reported, OLDEST)
