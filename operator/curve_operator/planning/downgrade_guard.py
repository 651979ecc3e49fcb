"""What the operator of release 0.1.0 could not take over waits until the feature level has risen. Pure."""

from __future__ import annotations

from collections.abc import Sequence

from curve_operator.model.observed import Observed

LEVEL = 2
"""The first that release 0.1.0 does not know."""


def may_be_open(observed: Observed) -> bool:
    """Also while the MDS does not say. A new cluster begins at the oldest level too: ask only for one that is older."""
    return observed.mds.level < LEVEL


def notes(held: Sequence[str]) -> list[str]:
    until = "when the feature level has risen: till then the way back to release 0.1.0 stays open"
    return [f"{each} {until}. At once: curve feature-level raise" for each in held]
