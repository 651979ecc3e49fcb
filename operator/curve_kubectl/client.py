"""Act with the user's kubeconfig: read and change objects, run commands in pods, and find Curve's namespace and pods.

Objects are read and changed by the `KubeClient` of the daemons, through `kubectl proxy`. Their names therefore never
appear on a command line.
"""

import asyncio
import builtins
import json
import threading
import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import cached_property
from typing import Any

from curve_kube import selectors
from curve_kube.client import KubeClient
from curve_kube.objects.access import SelfSubjectReview
from curve_kube.objects.catalog import kind_of
from curve_kube.objects.core import Event, Namespace
from curve_kube.objects.custom import CurveCluster
from curve_kube.objects.decoding import from_manifest
from curve_kube.objects.meta import KubeObject, Manifest
from curve_kube.objects.pods import Pod, PodTemplate
from curve_kube.objects.workloads import Deployment
from curve_kube.selectors import EVERYTHING, Selector
from curve_kubectl import processes
from curve_kubectl.processes import Container, ProxyProcess
from curve_kubectl.proxy import ProxyConnection
from curve_operator import inventory, names, own_pods
from curve_storage.errors import (
    DeadlineExceeded,
    InvalidArgument,
    NotFound,
    PermissionDenied,
    Unavailable,
)
from curve_storage.telemetry.logs import CLAIMED_USER_VARIABLE

DEFAULT_NAMESPACE = "curve-system"

Curve = Callable[..., Any]
"""Runs a `curve` command with these arguments, and returns its JSON output. Pass values through `operand`."""
_DELETION_POLL_SECONDS = 0.2
_PROBE_SECONDS = 30.0


class _SharedProxy:
    """The proxy that the clients for all namespaces share, once one of them has needed it."""

    def __init__(self) -> None:
        self.lock = threading.Lock()
        self.process: ProxyProcess | None = None


class Kubectl:
    """The user's access to one Kubernetes cluster, bound to one namespace. Its methods block, and raise CurveError."""

    def __init__(self, options: Sequence[str] = (), namespace: str = "", claim_namespace: str = "") -> None:
        """Pass `options`, such as --context, to every call. Without `namespace`, use that of the only Curve cluster."""
        self.options = options
        self._namespace = namespace
        self._claim_namespace = claim_namespace
        self._proxy = _SharedProxy()

    @cached_property
    def namespace(self) -> str:
        """The namespace of all calls. Raises InvalidArgument if none was given and several have a Curve cluster."""
        if self._namespace:
            return self._namespace
        try:
            clusters = self.call(lambda kube: kube.list_all(CurveCluster, only_metadata=True))
        except NotFound, PermissionDenied:
            return DEFAULT_NAMESPACE
        found = sorted({each.namespace for each in clusters})
        if len(found) > 1:
            raise InvalidArgument(
                f"there are Curve clusters in the namespaces {names.abbreviate(found)}",
                todo="Choose one with --curve-namespace",
            )
        return found[0] if found else DEFAULT_NAMESPACE

    def for_claims(self) -> Kubectl:
        """Return a client for the user's own namespace, which by default is that of the kubeconfig context."""
        namespace = self._claim_namespace or processes.read_default_namespace(self.options)
        return self.in_namespace(namespace or "default")

    def in_namespace(self, namespace: str) -> Kubectl:
        """Return a client for another namespace of the same cluster."""
        other = Kubectl(self.options, namespace)
        other._proxy = self._proxy
        return other

    def execute(self, container: Container, command: Sequence[str], *, stdin: str = "", timeout: float = 60.0) -> str:
        """Run a command in a container, and return its output. It must end within `timeout` seconds."""
        return processes.execute(self.options, container, command, stdin, timeout)

    def start_proxy(self) -> str:
        """Start `kubectl proxy` unless it is running, and return its socket."""
        with self._proxy.lock:
            if self._proxy.process is None or not self._proxy.process.is_running:
                self._proxy.process = ProxyProcess(self.options)
            return self._proxy.process.socket

    def stop_proxy(self) -> None:
        if self._proxy.process is not None:
            self._proxy.process.stop()

    def call[T](self, request: Callable[[KubeClient], Awaitable[T]]) -> T:
        """Call a function with a client of the API, and wait for its result."""
        socket = self.start_proxy()

        async def connect_and_call() -> T:
            async with KubeClient(ProxyConnection(socket)) as kube:
                return await request(kube)

        return asyncio.run(connect_and_call())

    def get[K: KubeObject](self, kind: type[K], name: str) -> K | None:
        """Return an object, or None if it does not exist."""
        namespace = self.namespace
        return self.call(lambda kube: kube.get(kind, name, namespace))

    def require[K: KubeObject](self, kind: type[K], name: str) -> K:
        """Return an object that must exist."""
        namespace = self.namespace
        return self.call(lambda kube: kube.require(kind, name, namespace))

    def get_manifest(self, kind: type[KubeObject], name: str) -> Manifest | None:
        """Return an object with all its fields, or None if it does not exist."""
        namespace = self.namespace
        return self.call(lambda kube: kube.get_manifest(kind, name, namespace))

    def list[K: KubeObject](self, kind: type[K], *, labels: Selector = EVERYTHING) -> builtins.list[K]:
        """Return the objects of a kind. Raises MalformedObject, because commands act on what the objects lack."""
        namespace = self.namespace
        return self.call(lambda kube: kube.list_all(kind, namespace, labels=labels, strict=True))

    def list_optional[K: KubeObject](
        self, kind: type[K], namespace: str, *, labels: Selector = EVERYTHING
    ) -> builtins.list[K]:
        """Return the objects of a kind whose CRD may be missing, in a namespace or in all for ""."""
        return self.call(lambda kube: kube.list_all(kind, namespace, labels=labels, strict=True, missing_ok=True))

    def list_events(self, fields: Mapping[str, str]) -> builtins.list[Event]:
        """Return the events whose fields have these values, the one that happened last at the end."""
        namespace = self.namespace
        events = self.call(lambda kube: kube.list_all(Event, namespace, fields=selectors.match_fields(fields)))
        return sorted(events, key=lambda event: event.last_timestamp or event.event_time or "")

    def read_log(self, pod: str, container: str, *, lines: int) -> str:
        """Return the last lines of a container's log."""
        namespace = self.namespace
        socket = self.start_proxy()

        async def read() -> str:
            async with ProxyConnection(socket) as connection:
                return await connection.read_log(namespace, pod, container, previous=False, lines=lines)

        return asyncio.run(read())

    def create(self, manifest: Manifest, *, dry_run: bool = False, manager: str = "") -> None:
        """Create an object. If its kind has namespaces, it goes into this client's, whatever the manifest says."""
        kind = kind_of(manifest)
        if kind.resource.is_namespaced:
            manifest = manifest | {"metadata": manifest["metadata"] | {"namespace": self.namespace}}
        self.call(lambda kube: kube.create(kind, manifest, dry_run=dry_run, manager=manager))

    def ensure_namespace(self) -> None:
        """Create this client's namespace unless it exists."""
        if self.get(Namespace, self.namespace) is None:
            self.create({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": self.namespace}})

    def patch(self, kind: type[KubeObject], name: str, changes: Manifest) -> None:
        """Apply a JSON merge patch to an object."""
        namespace = self.namespace
        self.call(lambda kube: kube.patch(kind, name, namespace, changes))

    def annotate(self, item: KubeObject, annotations: Mapping[str, str]) -> None:
        """Add annotations to an object, or replace their values."""
        self.patch(type(item), item.name, {"metadata": {"annotations": dict(annotations)}})

    def delete(self, kind: type[KubeObject], name: str) -> None:
        """Begin to delete an object, if it exists."""
        namespace = self.namespace
        self.call(lambda kube: kube.delete(kind, name, namespace))

    def wait_until_deleted(self, kind: type[KubeObject], name: str, seconds: float) -> None:
        """Wait until the deletion of an object has finished. Raises DeadlineExceeded."""
        deadline = time.monotonic() + seconds
        # An object that is not being deleted is a new one of the same name.
        while (found := self.get(kind, name)) and found.is_deleting:
            if time.monotonic() >= deadline:
                raise DeadlineExceeded(
                    f"the deletion of the {kind.resource.kind} {name} has not finished within {seconds:g} seconds",
                    todo="Check its finalizers, and repeat the command",
                )
            time.sleep(_DELETION_POLL_SECONDS)

    def list_driver_pods(self) -> builtins.list[Pod]:
        """Return the pods of the CSI drivers, the volume hosts and the keepers."""
        namespace = self.namespace
        labels = selectors.match_labels({names.LABEL_NAME: "curve-csi"})
        return self.call(lambda kube: own_pods.list_own(kube, namespace, labels))

    def find_controller_template(self) -> PodTemplate | None:
        """Return the pod template of the CSI controller, or None if it is not installed.

        The installed image and drivers are taken from here instead of from a pod, because no node can write to it.
        """
        deployment = self.get(Deployment, "curve-csi-controller")
        return None if deployment is None else deployment.spec.template

    def connect_to_curve(self) -> Curve:
        """Return a function that runs `curve` as an administrator. Raises Unavailable if no CSI controller runs."""
        return self.in_controller(self.list_driver_pods())

    def in_controller(self, pods: Sequence[Pod]) -> Curve:
        """Return a function that runs `curve` in a CSI controller among `pods`. Raises Unavailable if none runs."""
        container = self.choose_container(pods)
        curve = self.build_curve_command()
        return lambda *words: json.loads(self.execute(container, [*curve, *words, "--output=json"], timeout=300))

    def build_curve_command(self) -> builtins.list[str]:
        """Return the start of a command that runs `curve` in a pod, and names the user for the audit log."""
        question = {"apiVersion": SelfSubjectReview.resource.api_version, "kind": SelfSubjectReview.resource.kind}
        try:
            answer = self.call(lambda kube: kube.create(SelfSubjectReview, question))
        # By default every user may ask this. The name is only a hint, so the command also runs without it.
        except NotFound, PermissionDenied:
            return ["curve"]
        user = from_manifest(SelfSubjectReview, answer).status.user_info.username
        return ["env", f"{CLAIMED_USER_VARIABLE}={user}", "curve"]

    def choose_container(self, pods: Sequence[Pod], node: str = "", *, grace_period: float = 2.0) -> Container:
        """Return the container of a running CSI controller, or of the volume host of `node`.

        Of several, it is one that has just answered, because the pods of a failed node remain ready for a while.
        If a pod that is not ready answers first, the ready ones have `grace_period` more seconds.

        Raises:
            CurveError: `pods` contains no such pod, or none of several answers.
        """
        containers = self.list_containers(pods, node)
        if len(containers) == 1:
            return containers[0]
        preferred = {pod.name for pod in pods if pod.is_ready and not pod.is_deleting} & {
            each.pod for each in containers
        }
        answer = processes.execute_in_any(
            self.options,
            containers,
            # This does nothing, with a program that every forwarded command needs too.
            ["env", "-i"],
            is_good=lambda answer: not preferred or answer.container.pod in preferred,
            timeout=_PROBE_SECONDS,
            grace_period=grace_period,
        )
        return answer.container

    def list_containers(self, pods: Sequence[Pod], node: str = "") -> builtins.list[Container]:
        """Return the containers of the running CSI controllers, or of the volume hosts of `node`.

        Raises:
            Unavailable: `pods` contains no such pod.
        """
        component, container = ("volumehost", "volumehost") if node else ("controller", "driver")
        running = [
            pod
            for pod in pods
            if inventory.component_of(pod, self.namespace) == component
            and node in ("", pod.spec.node_name)
            and any(each.name == container and each.state.running is not None for each in pod.status.container_statuses)
        ]
        if not running:
            wanted = f"volume host on the node {node}" if node else "CSI controller"
            todo = "Check the namespace, and that the CSI drivers are installed and their pods can start"
            if not pods and self.namespace == self._claim_namespace:
                todo = "For this command, --namespace is Curve's namespace and not that of a PVC. Omit it"
            raise Unavailable(f"the namespace {self.namespace} has no running {wanted}", todo=todo)
        return [Container(pod.name, container, self.namespace) for pod in running]
