"""The reasons why a daemon's new pod could not start, so that a rollout must leave its present pod running."""

from dataclasses import dataclass
from enum import Enum


class ObstacleReason(Enum):
    """The kinds of obstacles, as reasons of the condition RolloutBlocked."""

    NODE_NOT_READY = "NodeNotReady"
    NODE_COMPROMISED = "NodeCompromised"
    NODE_CORDONED = "NodeCordoned"
    NODE_TAINTED = "NodeTainted"
    NODE_NOT_SELECTED = "NodeNotSelected"
    INSUFFICIENT_RESOURCES = "InsufficientResources"
    QUOTA_EXCEEDED = "QuotaExceeded"
    POD_REFUSED = "PodRefused"
    IMAGE_UNAVAILABLE = "ImageUnavailable"
    CHECKING_IMAGE = "CheckingImage"


@dataclass(frozen=True)
class Obstacle:
    """Why new pods could not start. `cause` is a clause, and `remedy` a sentence without its full stop."""

    reason: ObstacleReason
    cause: str
    remedy: str

    @property
    def is_transient(self) -> bool:
        """Whether this is a normal step of a rollout, which is waited for without setting the condition."""
        return self.reason is ObstacleReason.CHECKING_IMAGE
