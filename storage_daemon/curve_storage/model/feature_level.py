"""The feature level: one number that describes which features all daemons of a cluster support.

A release that adds something that other daemons must not ignore (a Raft command, a file format, a record or a message)
raises `LEVEL` by one. The MDS stores the cluster's level, and every participating daemon supports at least that level.
The addition may be used only once the cluster has reached its level (`Tables.level` in the MDS, `FeatureLevel.number`
in a chunkserver or metaserver), so a rollback to the previous release is possible until the level is raised.

`docs/development/formats.md` lists the version of each format.
"""

from typing import Final

OLDEST: Final = 1
"""The level at which every cluster starts."""
LEVEL: Final = 1
"""The highest level that this version supports."""


class FeatureLevel:
    """The cluster's feature level, as last reported to this process."""

    def __init__(self) -> None:
        self.number = OLDEST

    def update(self, number: int) -> None:
        """Record a level reported by the MDS. The level never decreases."""
        self.number = max(self.number, number)
