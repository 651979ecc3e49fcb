"""Decide whose scheduled snapshots must not expire, because they may be the last copy of what a rescue has lost.

In a *rescue*, an administrator declares disks lost, and their volumes continue from replicas that may lack writes. The
administrator *accepts* the rescue after checking the data.

A cluster has a *hold* from a rescue until its acceptance, and whenever its status may be too old to show a rescue. A
hold keeps all ready snapshots, and not only those from before the rescue. It thus depends on no clock, and also covers
further rescues.
"""

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field

from curve_kube.objects.custom import CurveCluster
from curve_kube.objects.snapshots import VolumeSnapshotClass
from curve_operator import names

PAUSED = "expiry is paused"
"""Begins the message of a schedule whose snapshots are held."""

IsStale = Callable[[CurveCluster], bool]
"""Returns whether a cluster's status may be too old to show a rescue."""


@dataclass(frozen=True)
class Holds:
    """The message that explains the hold on the snapshots of each CSI driver, or "" if there is no hold.

    Attributes:
        by_driver: The messages for the drivers whose cluster is known.
        otherwise: The message for the other drivers, which may belong to any cluster.
    """

    by_driver: Mapping[str, str] = field(default_factory=dict)
    otherwise: str = ""

    def get(self, driver: str) -> str:
        return self.by_driver.get(driver, self.otherwise)

    def has_ended(self, message: str) -> bool:
        """Return whether the message of a schedule reports a hold that no longer exists."""
        current = filter(None, (*self.by_driver.values(), self.otherwise))
        return message.startswith(PAUSED) and not message.startswith(tuple(current))


NONE = Holds()
UNKNOWN = Holds(otherwise=f"{PAUSED} because the CurveClusters cannot be read. See the log of the operator")


def find_holds(
    clusters: Iterable[CurveCluster], classes: Mapping[str, VolumeSnapshotClass], is_stale: IsStale | None
) -> Holds:
    """Return the holds of all drivers.

    The annotations of a backup class name its cluster and its *companion*, the class for Curve's other CSI driver. The
    drivers of both classes belong to that cluster.
    """
    messages = {f"{each.namespace}/{each.name}": _explain_hold(each, is_stale) for each in clusters}
    by_driver: dict[str, str] = {}
    for item in classes.values():
        annotations = item.metadata.annotations
        if (message := messages.get(annotations.get(names.ANNOTATION_DEFAULT_FOR, ""))) is not None:
            companion = classes.get(annotations.get(names.ANNOTATION_COMPANION, ""), item)
            for driver in (item.driver, companion.driver):
                by_driver[driver] = by_driver.get(driver) or message
    return Holds(by_driver, otherwise=next(filter(None, messages.values()), ""))


def _explain_hold(cluster: CurveCluster, is_stale: IsStale | None) -> str:
    """Return why a cluster has a hold and how that ends, or "" if it has none."""
    subject = f"the CurveCluster {cluster.namespace}/{cluster.name}"
    if cluster.status.get("rescueTime"):
        return f"{PAUSED} until the rescue of {subject} is accepted with `kubectl curve rescue --accept`"
    # A rescue ends an outage, and new snapshots can become ready before the status shows either.
    if cluster.status.get("health") == "Unavailable":
        return f"{PAUSED} while {subject} is unavailable. Run `kubectl curve doctor`"
    if is_stale and is_stale(cluster):
        return f"{PAUSED} until the operator has reconciled {subject}. If this lasts, see the status of that resource"
    return ""
