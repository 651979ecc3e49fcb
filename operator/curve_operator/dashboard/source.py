"""Collect the state that the dashboard shows from Kubernetes, the MDS and the daemons' metrics.

A *target* is a daemon's metrics endpoint, and a *scrape* is one reading of it. `records` are the Kubernetes objects in
the form that the diagnosis uses. Their `databases` are those that Curve's Helm charts have installed.
"""

import asyncio
import time

import msgspec

from curve_kube.client import KubeClient
from curve_kube.objects.core import LimitRange
from curve_kube.objects.custom import CurveCluster, CurveFilesystem, CurveReplication
from curve_kube.objects.meta import KubeObject, ObjectMeta
from curve_kube.objects.pods import Container, Pod, PodSpec
from curve_kube.objects.snapshots import VolumeSnapshot
from curve_operator import inventory, node_leases
from curve_operator.dashboard.databases import fetch_databases
from curve_storage.aio.tasks import TaskSet
from curve_storage.client.config import ClientConfig
from curve_storage.diagnosis.collect import collect_state
from curve_storage.diagnosis.kube import Kubernetes
from curve_storage.diagnosis.model import ClusterState
from curve_storage.diagnosis.samples import Target
from curve_storage.errors import CurveError
from curve_storage.rpc.mds_client import MdsClient

MIN_PAUSE_SECONDS = 5.0
MAX_PAUSE_SECONDS = 60.0
PAUSE_FACTOR = 10
"""Between two listings, the API server is left alone for this many times as long as the first one took."""
_LISTING_WAIT_SECONDS = 2.0
_OWN_KINDS = (CurveCluster, CurveFilesystem, CurveReplication, LimitRange)


class StateSource:
    """Collects the cluster's state for the dashboard from the MDS, the daemons' metrics and Kubernetes.

    Kubernetes objects are listed in the background, so that a slow API server does not interrupt the charts.
    """

    def __init__(self, kube: KubeClient, namespace: str, config: ClientConfig) -> None:
        self._kube = kube
        self._namespace = namespace
        self._tls = config.tls
        self._mds = MdsClient(config.mds, tls=config.tls)
        self._tasks = TaskSet(self._on_listing_done)
        self._next_listing = 0.0
        self._records: Kubernetes | None = None
        self._targets: list[Target] = []
        self._state: ClusterState | None = None

    async def close(self) -> None:
        await self._tasks.cancel_and_wait()
        await self._mds.close()

    async def collect(self) -> ClusterState:
        # Refresh the Kubernetes objects in the background when that is due, and go on with the previous ones.
        if self._records is not None and not self._tasks and time.monotonic() >= self._next_listing:
            listing = self._tasks.spawn(self._read_kubernetes())
            # The listing is overdue, so nobody has collected for a while. The objects and the daemons' addresses may
            # then be too old to show, which justifies a short wait for the new ones.
            if time.monotonic() >= self._next_listing + MIN_PAUSE_SECONDS:
                await asyncio.wait([listing], timeout=_LISTING_WAIT_SECONDS)
        # There are no objects to go on with: this is the first collection, or the last listing has failed.
        if self._records is None:
            await self._read_kubernetes()
        self._state = await collect_state(self._mds, self._tls, self._targets, self._records, previous=self._state)
        # If a daemon is silent, its node may be down. The listed objects are too old to show that, so read the nodes'
        # Leases now, to see which kubelets still renew them.
        if self._state.kubernetes and any(scrape.error for scrape in self._state.scrapes):
            self._state.kubernetes = await node_leases.with_renewals(self._kube, self._state.kubernetes)
        for scrape in self._state.scrapes:
            if scrape.target.component == "operator":
                # The operator reports the phases and certificates of all its clusters.
                own = f"{self._namespace}/"
                scrape.series = [each for each in scrape.series if each.labels.get("curve_cluster", "").startswith(own)]
        return self._state

    def _on_listing_done(self, task: asyncio.Task[None]) -> None:
        if not task.cancelled() and task.exception():
            # The next collection lists again and reports the error, instead of showing old objects as current.
            self._records = None

    async def _read_kubernetes(self) -> None:
        objects: list[KubeObject] = []
        failures: dict[str, str] = {}

        async def list_kind(kind: type[KubeObject]) -> None:
            namespace = self._namespace if kind in _OWN_KINDS else ""
            try:
                # A list that fails halfway must not contribute a part of its objects.
                found = [
                    kept async for item in self._kube.list(kind, namespace, missing_ok=True) if (kept := _reduce(item))
                ]
                objects.extend(found)
            except CurveError as error:
                failures[kind.resource.kind] = error.what

        started = time.monotonic()
        await asyncio.gather(*map(list_kind, inventory.KINDS))
        pause = min(max(PAUSE_FACTOR * (time.monotonic() - started), MIN_PAUSE_SECONDS), MAX_PAUSE_SECONDS)
        self._next_listing = time.monotonic() + pause
        records = await asyncio.to_thread(inventory.convert, objects, self._namespace, failures)
        if "Pod" in failures:
            # Keep `_targets`, because the daemons most likely still run at their last addresses.
            records.unknown["databases"] = failures["Pod"]
        else:
            pods = [each for each in objects if isinstance(each, Pod)]
            self._targets = inventory.find_targets(pods, self._namespace)
            # `records.pods` has only Curve's own pods and those that use its PVCs, so no other database is queried.
            users = {(each.namespace, each.name) for each in records.pods}
            records.databases = await fetch_databases(pod for pod in pods if (pod.namespace, pod.name) in users)
        self._records = records


def _reduce(item: KubeObject) -> KubeObject | None:
    """Strip the largest unused fields, and return None for a pod that has nothing to do with storage."""
    if isinstance(item, VolumeSnapshot):
        # Schedules keep several of these for every claim.
        metadata = ObjectMeta(
            name=item.name, namespace=item.namespace, uid=item.uid, creation_timestamp=item.metadata.creation_timestamp
        )
        return msgspec.structs.replace(item, metadata=metadata)
    if isinstance(item, Pod):
        if not (item.claim_names or inventory.component_of(item, item.namespace)):
            return None
        containers = tuple(Container(name=each.name, args=each.args, ports=each.ports) for each in item.spec.containers)
        spec = PodSpec(node_name=item.spec.node_name, volumes=item.spec.volumes, containers=containers)
        # For one of Curve's own pods that is not scheduled, the diagnosis needs these fields to find the cause.
        if not spec.node_name and not item.claim_names:
            spec = msgspec.structs.replace(spec, affinity=item.spec.affinity, tolerations=item.spec.tolerations)
        return msgspec.structs.replace(item, spec=spec)
    return item
