"""What is known about one PVC of a replication when its state is assessed.

A replication copies PVCs from a primary site to a standby. Its status has an *entry* for each PVC, and is rebuilt in
every *round*. The *source* of a PVC is the volume or directory that the primary replicates under its name.
"""

from dataclasses import dataclass
from enum import Enum, auto

from curve_csi.replication.claims import (
    Observed,
)
from curve_kube.replication import ClaimState, ClaimStatus, SiteStatus


class Standing(Enum):
    """This site's role now, and what it was in the previous round."""

    STANDBY = auto()
    NEW_PRIMARY = auto()
    """It is the primary, but the resource is new, as in a rebuilt Kubernetes cluster. Earlier rounds are unknown."""
    JUST_PROMOTED = auto()
    """This is its first round as the primary."""
    SERVING = auto()
    """It has been the primary before this round, and is going to stay so."""
    STEPPING_DOWN = auto()
    """It is still the primary, but is being demoted, or the other site has been promoted since."""

    @classmethod
    def of(cls, before: SiteStatus, *, is_primary: bool) -> Standing:
        if not is_primary:
            return cls.STANDBY
        if not before.role:
            return cls.NEW_PRIMARY
        if before.role == "Standby":
            return cls.JUST_PROMOTED
        return cls.SERVING if before.is_serving else cls.STEPPING_DOWN


@dataclass(frozen=True)
class ClaimCase:
    """One name of a PVC in one round. The PVC itself need not exist.

    Attributes:
        entry: The PVC's source and the PersistentVolume to which it is bound. The source is the CSI ID of a block
            volume (`volume`), or the cluster and path of a quota directory (`shared`).
        last: Its entry in the previous round, if it had one.
    """

    entry: ClaimStatus
    last: ClaimStatus | None
    standing: Standing
    observed: Observed

    @property
    def has_source(self) -> bool:
        """Whether the replication has data for this name."""
        return bool(self.entry.volume or self.entry.shared)

    @property
    def is_bound_to_source(self) -> bool:
        entry = self.entry
        if entry.volume:
            return entry.volume == self.observed.find_block_volume(entry.name)
        directory = (self.observed.cluster, self.observed.find_directory(entry.name))
        return entry.shared is not None and (entry.shared.cluster, entry.shared.path) == directory

    def with_state(self, state: ClaimState, message: str = "") -> ClaimStatus:
        return self.entry.model_copy(update={"state": state, "message": message})
