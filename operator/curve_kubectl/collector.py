"""Collect the state of a cluster from outside it."""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Sequence
from contextlib import suppress

import msgspec

from curve_kube.client import KubeClient
from curve_kube.objects.meta import KubeObject
from curve_kube.objects.pods import Pod
from curve_kubectl.client import Kubectl
from curve_kubectl.proxy import ProxyConnection
from curve_operator import inventory
from curve_storage.diagnosis import assemble, bundle, samples
from curve_storage.diagnosis.kube import Kubernetes
from curve_storage.diagnosis.model import ClusterState
from curve_storage.errors import CurveError

_MAX_AGE_SECONDS = 30
"""How long the objects and the MDS's answer are reused. Metrics are read every time."""


class Collector:
    """Collects the state of a cluster for diagnosis: its Kubernetes objects, the MDS's status and the metrics.

    Whatever it cannot read is recorded in the state instead of being raised.

    Attributes:
        objects: The Kubernetes objects behind the latest state.
        records: What the diagnosis needs of those objects, in its own model.
        failures: Why a kind could not be listed in all namespaces, by the name of the kind.
    """

    def __init__(self, kubectl: Kubectl) -> None:
        """Raise a CurveError if the API server is unreachable."""
        self.kubectl = kubectl
        self.namespace = kubectl.namespace
        self.socket = kubectl.start_proxy()
        self.objects: list[KubeObject] = []
        self.failures: dict[str, str] = {}
        self.records = Kubernetes()
        self._mds_state = ClusterState(time=0)
        self._expires = -math.inf

    @property
    def pods(self) -> list[Pod]:
        """Curve's own pods in the cluster's namespace."""
        return [each for each in self.objects if isinstance(each, Pod) and inventory.component_of(each, self.namespace)]

    def collect(self) -> ClusterState:
        """Return the cluster's state, with fresh metrics. Recent Kubernetes objects and MDS replies are reused."""
        if time.monotonic() >= self._expires:
            asyncio.run(self._list_objects())
            self._mds_state = self._ask_mds()
            self._expires = time.monotonic() + _MAX_AGE_SECONDS
        scrapes = asyncio.run(self._scrape_all())
        return assemble.assemble(msgspec.structs.replace(self._mds_state, time=time.time()), scrapes, self.records)

    def sample(self, seconds: float) -> list[ClusterState]:
        """Collect the cluster's state twice, `seconds` apart, so that rates can be computed.

        If no daemon's metrics can be read, return only the first state.
        """
        first = self.collect()
        if all(scrape.error for scrape in first.scrapes):
            return [first]
        time.sleep(seconds)
        return [first, self.collect()]

    async def _list_objects(self) -> None:
        failures: dict[str, str] = {}

        async def list_kind(kind: type[KubeObject]) -> Sequence[KubeObject]:
            try:
                return await kube.list_all(kind, missing_ok=True)
            except CurveError as error:
                failures[kind.resource.kind] = error.what
            # A user whose rights end at Curve's namespace can still diagnose the daemons.
            with suppress(CurveError):
                return await kube.list_all(kind, self.namespace)
            return []

        async with KubeClient(ProxyConnection(self.socket)) as kube:
            lists = await asyncio.gather(*map(list_kind, inventory.KINDS))
        self.objects = [each for found in lists for each in found]
        self.failures = failures
        self.records = inventory.convert(self.objects, self.namespace, failures)

    def _ask_mds(self) -> ClusterState:
        try:
            # Run the CLI in one of Curve's pods. `curve state` asks the MDS and prints the result as JSON.
            container = self.kubectl.choose_container(self.pods)
            return bundle.decode_state(self.kubectl.execute(container, ["curve", "state"]))
        except CurveError as error:
            return assemble.without_mds(time.time(), f"cannot run `curve state` in the cluster: {error}")

    async def _scrape_all(self) -> list[samples.Scrape]:
        async def scrape(target: samples.Target) -> samples.Scrape:
            try:
                text, received = await connection.scrape(
                    self.namespace, target.name, int(target.address.rpartition(":")[2])
                )
                return samples.Scrape(target=target, time=received, series=samples.parse(text))
            except (CurveError, ValueError) as error:
                return samples.Scrape(target=target, time=time.time(), error=str(error))

        async with ProxyConnection(self.socket) as connection:
            return await asyncio.gather(*map(scrape, inventory.find_targets(self.pods, self.namespace)))
