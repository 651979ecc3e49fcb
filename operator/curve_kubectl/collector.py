"""Collect the state of a cluster from outside it."""

import asyncio
import math
import time
from collections.abc import Sequence
from contextlib import suppress

import msgspec

from curve_kube.client import KubeClient
from curve_kube.objects.custom import CurveCluster
from curve_kube.objects.meta import KubeObject
from curve_kube.objects.pods import Pod
from curve_kubectl import processes
from curve_kubectl.client import Kubectl
from curve_kubectl.processes import Answer, Container
from curve_kubectl.proxy import SCRAPE_TIMEOUT_SECONDS, KubeletUnreachable, ProxyConnection
from curve_operator import inventory, names, node_leases
from curve_storage.diagnosis import assemble, bundle, samples
from curve_storage.diagnosis.kube import Kubernetes
from curve_storage.diagnosis.model import ClusterState
from curve_storage.errors import CurveError, InvalidArgument

_MAX_AGE_SECONDS = 30
"""How long the objects and the MDS's answer are reused. Metrics are read every time."""
# The time limits for a node that is probably down.
_SUSPECT_COMMAND_SECONDS = 6.0
_SUSPECT_CONNECT_SECONDS = 1.5


class Collector:
    """Collects the state of a cluster for diagnosis: its Kubernetes objects, the MDS's status and the metrics.

    Whatever it cannot read is recorded in the state instead of being raised.

    Args:
        timeout: Seconds to wait for a CSI controller to return the MDS's status.
        grace_period: Seconds to wait for the other CSI controllers, when one has found no MDS.

    Attributes:
        objects: The Kubernetes objects behind the latest state.
        records: What the diagnosis needs of those objects, in its own model.
        failures: Why a kind could not be listed in all namespaces, by the name of the kind.
    """

    def __init__(self, kubectl: Kubectl, *, timeout: float = 60.0, grace_period: float = 3.0) -> None:
        """Raise a CurveError if the API server is unreachable."""
        self.kubectl = kubectl
        self.namespace = kubectl.namespace
        self.socket = kubectl.start_proxy()
        self.objects: list[KubeObject] = []
        self.failures: dict[str, str] = {}
        self.records = Kubernetes()
        self._timeout = timeout
        self._grace_period = grace_period
        self._mds_state = ClusterState(time=0)
        self._expires = -math.inf
        self._unreached: set[str] = set()

    @property
    def pods(self) -> list[Pod]:
        """Curve's own pods in the cluster's namespace."""
        return [each for each in self.objects if isinstance(each, Pod) and inventory.component_of(each, self.namespace)]

    def collect(self) -> ClusterState:
        """Return the cluster's state, with fresh metrics. Recent Kubernetes objects and MDS replies are reused.

        Raises InvalidArgument if Curve is installed in another namespace.
        """
        if time.monotonic() >= self._expires:
            asyncio.run(self._list_objects())
            self._check_namespace()
            asyncio.run(self._read_leases())
            self._mds_state = self._ask_mds()
            self._expires = time.monotonic() + _MAX_AGE_SECONDS
        suspect = self._suspect_nodes
        scrapes = asyncio.run(self._scrape_all())
        self._unreached = {scrape.target.node for scrape in scrapes if scrape.kubelet_unreachable}
        # A node has just failed, so the next collection must not reuse what was known before that.
        if self._unreached - suspect:
            self._expires = -math.inf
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

    def _check_namespace(self) -> None:
        """Raise InvalidArgument if `objects` has Curve only in other namespaces, which would look like an outage."""
        found = sorted({each.namespace for each in self.objects if isinstance(each, CurveCluster)})
        if found and self.namespace not in found and not self.pods and Pod.resource.kind not in self.failures:
            raise InvalidArgument(
                f"cannot diagnose the namespace {self.namespace}: Curve is installed in {names.abbreviate(found)}",
                todo="For this command, --namespace is Curve's namespace and not that of a PVC. Omit it, or correct "
                "--curve-namespace. For one PVC, use `kubectl curve explain`",
            )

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

    async def _read_leases(self) -> None:
        async with KubeClient(ProxyConnection(self.socket)) as kube:
            self.records = await node_leases.with_renewals(kube, self.records)

    @property
    def _suspect_nodes(self) -> set[str]:
        """The nodes that are probably down. They are still asked, but not waited for long."""
        return self._unreached | {node.name for node in self.records.nodes if node.is_suspect}

    def _ask_mds(self) -> ClusterState:
        """Run `curve state`, which asks the MDS, in all CSI controllers at once, because any of them may be down."""
        states: dict[Container, ClusterState] = {}

        def has_status(answer: Answer) -> bool:
            states[answer.container] = bundle.decode_state(answer.output)
            return states[answer.container].status is not None

        try:
            containers = self.kubectl.list_containers(self.pods)
            asked = {each.pod for each in containers}
            are_all_suspect = {pod.spec.node_name for pod in self.pods if pod.name in asked} <= self._suspect_nodes
            answer = processes.execute_in_any(
                self.kubectl.options,
                containers,
                ["curve", "state"],
                is_good=has_status,
                timeout=_SUSPECT_COMMAND_SECONDS if are_all_suspect else self._timeout,
                grace_period=self._grace_period,
            )
        except CurveError as error:
            state = assemble.without_mds(time.time(), f"cannot run `curve state` in the cluster: {error}")
            return msgspec.structs.replace(state, is_mds_asked=False)
        return states[answer.container]

    async def _scrape_all(self) -> list[samples.Scrape]:
        suspect = self._suspect_nodes

        async def scrape(target: samples.Target) -> samples.Scrape:
            port = int(target.address.rpartition(":")[2])
            seconds = _SUSPECT_CONNECT_SECONDS if target.node in suspect else SCRAPE_TIMEOUT_SECONDS
            try:
                text, received = await connection.scrape(self.namespace, target.name, port, connect_seconds=seconds)
                return samples.Scrape(target=target, time=received, series=samples.parse(text))
            except (CurveError, ValueError) as error:
                is_unreached = isinstance(error, KubeletUnreachable)
                return samples.Scrape(
                    target=target, time=time.time(), error=str(error), kubelet_unreachable=is_unreached
                )

        async with ProxyConnection(self.socket) as connection:
            return await asyncio.gather(*map(scrape, inventory.find_targets(self.pods, self.namespace)))
