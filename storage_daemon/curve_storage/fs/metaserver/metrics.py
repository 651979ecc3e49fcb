"""A metaserver's Prometheus metrics for each partition."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import suppress

from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric
from prometheus_client.registry import Collector

from curve_storage.consensus.api import ConsensusHost, Role
from curve_storage.errors import CurveError
from curve_storage.fs.metadata.ops import gc
from curve_storage.fs.metaserver.inventory import iter_partitions
from curve_storage.fs.metaserver.state_machine import MetadataStateMachine

_GAUGES = {
    "objects": "Objects that the object store has refused to delete",
    "bytes": "Size of the objects that the object store has refused to delete",
    "age_seconds": "Time since the first failed deletion of an object that still exists",
}


class DeletionBacklogCollector(Collector):
    """Exports Prometheus gauges for the objects that the object store has refused to delete.

    It reports only the partitions that this metaserver leads, so that a sum over all metaservers counts each one once.
    """

    def __init__(self, host: ConsensusHost, replicas: Mapping[int, MetadataStateMachine]) -> None:
        self._host = host
        self._replicas = replicas

    def describe(self) -> Iterator[Metric]:
        return iter(())

    def collect(self) -> Iterator[Metric]:
        gauges = [
            GaugeMetricFamily(f"curve_metaserver_deletion_backlog_{name}", text, labels=("filesystem_id", "partition"))
            for name, text in _GAUGES.items()
        ]
        for group, replica in self._replicas.items():
            with suppress(CurveError):  # A replica that is starting or damaged must not fail the whole scrape.
                if self._host.status(group).role is not Role.LEADER:
                    continue
                for partition in iter_partitions(replica.kv_store):
                    backlog = gc.backlog(partition)
                    for gauge, value in zip(gauges, (backlog.objects, backlog.size, backlog.age_seconds), strict=True):
                        gauge.add_metric((str(partition.filesystem), str(partition.number)), value)
        return iter(gauges)


class RequestCollector(Collector):
    """Exports `MetaService.answered`, which is cheaper to update than a Prometheus counter."""

    def __init__(self, answered: Mapping[tuple[int, int, str], int]) -> None:
        self._answered = answered

    def describe(self) -> Iterator[Metric]:
        return iter(())

    def collect(self) -> Iterator[Metric]:
        counter = CounterMetricFamily(
            "curve_metaserver_requests_total", "Answered requests", labels=("filesystem_id", "partition", "kind")
        )
        for labels, count in self._answered.items():
            counter.add_metric([str(each) for each in labels], count)
        yield counter
