"""The Prometheus metrics of replications, which only the active instance exports."""

from collections.abc import Callable, Iterable, Iterator

from curve_storage.client.replications import phase_name, role_name
from curve_storage.proto import replications_pb2 as pb
from curve_storage.telemetry import metrics, scraped
from curve_storage.telemetry.scraped import Sample, ScrapeCollector

_NAME = ("replication",)
_INFO = scraped.gauge(
    "curve_replication_info", "1 for the role and the phase of a replication at this site", (*_NAME, "role", "phase")
)
_AGE = scraped.gauge(
    "curve_replication_point_age_seconds",
    "Age of the newest point that the standby has or, before the first point, of the replication",
    _NAME,
)
_INTERVAL = scraped.gauge("curve_replication_interval_seconds", "Configured time between two points", _NAME)
_UPLOADED = scraped.gauge("curve_replication_point_bytes", "Size of the newest point in the backup target", _NAME)
_DIVERGED = scraped.gauge(
    "curve_replication_diverged_snapshots", "Snapshots with writes that a forced demotion has abandoned", _NAME
)
transferred = metrics.counter(
    "curve_replication_transferred_bytes_total",
    "Compressed data that replications have `sent` to the backup target or `received` from it",
    ("direction",),
)
store_requests = metrics.counter(
    "curve_replication_store_requests_total",
    "Requests of replications to the backup target: `get`, `put`, `list` or `delete`",
    ("operation",),
)


class ReplicationMetrics(ScrapeCollector):
    """Exports the status of each replication. Roles and phases are capitalized, as in `Primary` and `Seeding`."""

    def __init__(self, list_replications: Callable[[], Iterable[pb.Replication]]) -> None:
        self._list_replications = list_replications

    def samples(self) -> Iterator[Sample]:
        for each in self._list_replications():
            yield _INFO.sample(1, each.name, role_name(each.role), phase_name(each.phase))
            yield _AGE.sample(each.age_seconds, each.name)
            yield _INTERVAL.sample(each.interval_seconds, each.name)
            yield _UPLOADED.sample(each.last_point.uploaded_bytes, each.name)
            yield _DIVERGED.sample(len(each.diverged), each.name)
