"""Derive the state of the replications to a standby site from the metrics of the snapshotclone service."""

from msgspec import Struct

from curve_storage.diagnosis.catalog import threshold
from curve_storage.diagnosis.model import ClusterState


class Replication(Struct, kw_only=True):
    """The role, phase and lag of a replication at this site.

    `age` is the age of the newest data at the standby site, and `interval` the time between copies, both in seconds.
    """

    name: str
    role: str
    phase: str
    age: float
    interval: float

    @property
    def is_lagging(self) -> bool:
        return self.age > threshold("replication_lagging", "intervals") * self.interval


def list_replications(state: ClusterState) -> list[Replication]:
    """Return the replications in order of name."""

    def by_name(metric: str) -> dict[str, float]:
        return {series.labels["replication"]: value for _, series, value in state.select(metric)}

    ages = by_name("curve_replication_point_age_seconds")
    intervals = by_name("curve_replication_interval_seconds")
    found = {series.labels["replication"]: series.labels for _, series, _ in state.select("curve_replication_info")}
    return [
        Replication(name=name, role=labels["role"], phase=labels["phase"], age=ages[name], interval=intervals[name])
        for name, labels in sorted(found.items())
        if name in ages and name in intervals
    ]
