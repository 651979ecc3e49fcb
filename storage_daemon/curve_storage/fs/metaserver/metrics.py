"""A metaserver's Prometheus metrics."""

from collections import Counter
from collections.abc import Iterator, Mapping
from contextlib import suppress

from curve_storage.consensus.api import ConsensusHost, Role
from curve_storage.errors import CurveError
from curve_storage.fs.metadata.ops import garbage_slices
from curve_storage.fs.metaserver.inventory import iter_partitions
from curve_storage.fs.metaserver.replica_store import MetaStore
from curve_storage.fs.metaserver.state_machine import MetadataStateMachine
from curve_storage.telemetry import scraped
from curve_storage.telemetry.scraped import Sample, ScrapeCollector

_PARTITION = ("filesystem_id", "partition")
_BACKLOG_OBJECTS = scraped.gauge(
    "curve_metaserver_deletion_backlog_objects", "Objects that the object store has refused to delete", _PARTITION
)
_BACKLOG_BYTES = scraped.gauge(
    "curve_metaserver_deletion_backlog_bytes", "Size of the objects that the store has refused to delete", _PARTITION
)
_BACKLOG_AGE = scraped.gauge(
    "curve_metaserver_deletion_backlog_age_seconds",
    "Time since the first failed deletion of an object that still exists",
    _PARTITION,
)
_REQUESTS = scraped.counter("curve_metaserver_requests_total", "Answered commands and queries", (*_PARTITION, "kind"))
_INVALIDATIONS = scraped.counter(
    "curve_metaserver_invalidations_total",
    "Changes that waited for another mount's cache, by whether that mount `acknowledged` them or its cache `expired`",
    ("outcome",),
)
_DATABASE = scraped.gauge("curve_metaserver_database_bytes", "Size of the RocksDB tables of all replicas")
_FULL = scraped.gauge("curve_metaserver_disk_full", "1 while the disk is too full to accept more metadata")


class DeletionBacklogCollector(ScrapeCollector):
    """Exports Prometheus gauges for the objects that the object store has refused to delete.

    It reports only the partitions that this metaserver leads, so that a sum over all metaservers counts each one once.
    """

    def __init__(self, host: ConsensusHost, replicas: Mapping[int, MetadataStateMachine]) -> None:
        self._host = host
        self._replicas = replicas

    def samples(self) -> Iterator[Sample]:
        for group, replica in self._replicas.items():
            with suppress(CurveError):  # A replica that is starting or damaged must not fail the whole scrape.
                if self._host.status(group).role is not Role.LEADER:
                    continue
                for partition in iter_partitions(replica.kv_store):
                    backlog = garbage_slices.backlog(partition)
                    labels = partition.filesystem, partition.number
                    yield _BACKLOG_OBJECTS.sample(backlog.objects, *labels)
                    yield _BACKLOG_BYTES.sample(backlog.size, *labels)
                    yield _BACKLOG_AGE.sample(backlog.age_seconds, *labels)


class ServerCollector(ScrapeCollector):
    """Exports Prometheus metrics for the metaserver's disk, its answered requests and its cache invalidations.

    The counts are kept in dictionaries, which is cheaper than updating Prometheus counters. The keys of `answered` are
    (file system ID, partition, "command" or "query").
    """

    def __init__(
        self, store: MetaStore, answered: Mapping[tuple[int, int, str], int], invalidations: Counter[str]
    ) -> None:
        self._store = store
        self._invalidations = invalidations
        self._answered = answered

    def samples(self) -> Iterator[Sample]:
        for labels, count in self._answered.items():
            yield _REQUESTS.sample(count, *labels)
        for outcome in ("acknowledged", "expired"):
            yield _INVALIDATIONS.sample(self._invalidations[outcome], outcome)
        yield _DATABASE.sample(self._store.used)
        yield _FULL.sample(self._store.full)
