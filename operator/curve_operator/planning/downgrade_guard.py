"""Postpone changes that the 0.1.0 operator could not handle until a raised feature level rules out a downgrade."""

from __future__ import annotations

from collections.abc import Sequence

from curve_operator.model.observed import ObservedCluster

NO_DOWNGRADE_LEVEL = 2
"""The first feature level that release 0.1.0 does not support."""


def is_downgrade_possible(observed: ObservedCluster) -> bool:
    """Return whether the cluster can still be rolled back to release 0.1.0, judging by its feature level.

    This is assumed while the MDS is unreachable. A new cluster also starts at the lowest level, so call this only for a
    cluster that an older release created.
    """
    return observed.mds.level < NO_DOWNGRADE_LEVEL


def notes(postponed: Sequence[str]) -> list[str]:
    """Return a status note for each change that is postponed to keep a rollback to release 0.1.0 possible."""
    until = "when the feature level is raised; until then a rollback to release 0.1.0 remains possible"
    return [f"{each} {until}. To proceed now: curve feature-level raise" for each in postponed]
