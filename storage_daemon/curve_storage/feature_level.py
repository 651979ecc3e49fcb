"""What all daemons of a cluster understand, as one number.

A release that adds something which others must not ignore (a log command, a file format, a record, a message) raises
LEVEL by one and names it in `Feature`. The MDS keeps the cluster's level: no daemon that takes part knows less. So a
feature is used only where `FeatureLevel.allows` it, and the release before can come back as long as the level has not
risen.
Which format has its version where: docs/versions.md.
"""

from __future__ import annotations

from enum import Enum
from typing import Final

from curve_storage.errors import FailedPrecondition

OLDEST: Final = 1
"""Release 0.1, which knows of no levels."""
LEVEL: Final = 2
"""The newest that this version knows."""


class Feature(Enum):
    """The level that allows it, and what it is, for people."""

    STOP_AT_UNKNOWN = (2, "daemons that keep what a newer version has written, and stop there")

    FORGET_DELETED = (2, "copysets that remember only the last deleted volumes")
    LOG_COPIES = (2, "logs in which entries are copied in steps")
    POOL_KINDS = (2, "pools of other services than volumes")
    CHUNK_ALLOCATIONS = (2, "copysets that know to which volume each chunk is allocated")
    FILE_SYSTEMS = (2, "file systems")
    POOL_DELETION = (2, "the deletion of pools")

    def __init__(self, level: int, text: str) -> None:
        self.level = level
        self.text = text


class FeatureLevel:
    """The cluster's level, as far as this process has heard."""

    def __init__(self, number: int = OLDEST) -> None:
        self.number = number

    def hear(self, number: int) -> None:
        """It never falls; 0: an MDS that knows of no levels."""
        self.number = max(self.number, number)

    def allows(self, feature: Feature) -> bool:
        return self.number >= feature.level

    def require(self, feature: Feature) -> None:
        """Raises FailedPrecondition."""
        if not self.allows(feature):
            raise FailedPrecondition(
                f"this needs {feature.text}: feature level {feature.level}, the cluster is at {self.number}",
                todo="Upgrade all daemons, then: curve feature-level raise",
            )


def known(sent: int) -> int:
    """What a daemon knows that has sent this number."""
    return max(sent, OLDEST)
