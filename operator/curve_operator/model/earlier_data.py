"""The user's choice about the data of earlier clusters, and the results of the Jobs that look for such data."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from datetime import datetime


@dataclass(frozen=True)
class EarlierDataChoice:
    """The ID of the earlier cluster to adopt, or "", and the IDs of those whose data is to be erased."""

    adopt: str = ""
    erase: tuple[str, ...] = ()


NO_CHOICE = EarlierDataChoice()


@dataclass(frozen=True)
class NodeSurvey:
    """The result of one node's survey Job.

    Attributes:
        found: The host paths that hold data, by the ID of their cluster.
        erased: The IDs of the clusters whose data the Job has erased.
        error: Why the result is incomplete, or "".
        as_of: When the Job was created, or None if it has not ended yet.
    """

    found: Mapping[str, Sequence[str]] = field(default_factory=dict)
    erased: Sequence[str] = ()
    error: str = ""
    as_of: datetime | None = None

    @property
    def is_pending(self) -> bool:
        """Whether the Job is still running, and nothing is known to keep it from finishing."""
        return self.as_of is None and not self.error
