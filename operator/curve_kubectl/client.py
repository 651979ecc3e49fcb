"""Act with the user's kubeconfig: read objects, run kubectl, and find Curve's namespace and pods.

Objects are read by the `KubeClient` of the daemons, through `kubectl proxy`. `exec` and most changes are kubectl
commands.
"""

from __future__ import annotations

import asyncio
import builtins
import json
import re
import subprocess
import threading
from collections.abc import Awaitable, Callable, Sequence
from functools import cached_property
from typing import Any, TypeVar

from curve_kube.client import KubeClient
from curve_kube.objects.core import Event
from curve_kube.objects.custom import CurveCluster
from curve_kube.objects.meta import KubeObject, Manifest
from curve_kube.objects.pods import Pod, PodTemplate
from curve_kube.objects.workloads import Deployment
from curve_kubectl.proxy import ProxyConnection, ProxyProcess
from curve_operator import inventory, names, own_pods
from curve_storage.errors import (
    Aborted,
    AlreadyExists,
    CurveError,
    DeadlineExceeded,
    InvalidArgument,
    NotFound,
    PermissionDenied,
    Unavailable,
)

T = TypeVar("T")
K = TypeVar("K", bound=KubeObject)

DEFAULT_NAMESPACE = "curve-system"

Curve = Callable[..., Any]
"""Runs a `curve` command with these arguments, and returns its JSON output."""

_ERRORS: dict[str, type[CurveError]] = {
    "(Forbidden)": PermissionDenied,
    "must be logged in": PermissionDenied,
    "(NotFound)": NotFound,
    "(AlreadyExists)": AlreadyExists,
    "(Conflict)": Aborted,
    "doesn't have a resource type": NotFound,
    "Unable to connect": Unavailable,
    "was refused": Unavailable,
}
"""The exception for each phrase in kubectl's error output. Its exit status does not tell errors apart."""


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
        except (NotFound, PermissionDenied):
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
        namespace = self._claim_namespace or self.run("config", "view", "--minify", "--output=jsonpath={..namespace}")
        return self.in_namespace(namespace or "default")

    def in_namespace(self, namespace: str) -> Kubectl:
        """Return a client for another namespace of the same cluster."""
        other = Kubectl(self.options, namespace)
        other._proxy = self._proxy
        return other

    def command(self, *arguments: str) -> builtins.list[str]:
        """Return the complete command line for a call."""
        return ["kubectl", *self.options, f"--namespace={self.namespace}", *arguments]

    def run(self, *arguments: str, stdin: str = "", timeout: float = 60.0) -> str:
        """Return the output of a call. Raises a CurveError if it fails or takes more than `timeout` seconds."""
        where = f"kubectl {arguments[0]}"
        command = self.command(*arguments)
        try:
            done = subprocess.run(command, input=stdin, capture_output=True, errors="replace", timeout=timeout)
        except FileNotFoundError:
            raise CurveError("cannot find kubectl", todo="Install it in a directory on PATH") from None
        except subprocess.TimeoutExpired:
            raise DeadlineExceeded(f"kubectl has not finished within {timeout:g} seconds", where=where) from None
        if done.returncode:
            kind = next((kind for phrase, kind in _ERRORS.items() if phrase in done.stderr), CurveError)
            # The cause is at the end, after kubectl's retries or a traceback.
            lines = [line for line in done.stderr.splitlines() if re.search(r"\w", line) and "exit code" not in line]
            raise kind(lines[-1].strip("│ ") if lines else f"exit status {done.returncode}", where=where)
        return done.stdout

    def start_proxy(self) -> str:
        """Start `kubectl proxy` unless it is running, and return its socket."""
        with self._proxy.lock:
            if self._proxy.process is None or not self._proxy.process.is_running:
                # The proxy starts even if the API server is unreachable, and would not tell why its requests fail.
                # Any namespace will do, and finding Curve's own needs the proxy.
                self.in_namespace(DEFAULT_NAMESPACE).run("get", "--raw=/version")
                self._proxy.process = ProxyProcess(["kubectl", *self.options])
            return self._proxy.process.socket

    def stop_proxy(self) -> None:
        if self._proxy.process is not None:
            self._proxy.process.stop()

    def call(self, request: Callable[[KubeClient], Awaitable[T]]) -> T:
        """Call a function with a client of the API, and wait for its result."""
        socket = self.start_proxy()

        async def connect_and_call() -> T:
            async with KubeClient(ProxyConnection(socket)) as kube:
                return await request(kube)

        return asyncio.run(connect_and_call())

    def get(self, kind: type[K], name: str) -> K | None:
        """Return an object, or None if it does not exist."""
        namespace = self.namespace
        return self.call(lambda kube: kube.get(kind, name, namespace))

    def require(self, kind: type[K], name: str) -> K:
        """Return an object that must exist."""
        namespace = self.namespace
        return self.call(lambda kube: kube.require(kind, name, namespace))

    def get_manifest(self, kind: type[KubeObject], name: str) -> Manifest | None:
        """Return an object with all its fields, or None if it does not exist."""
        namespace = self.namespace
        return self.call(lambda kube: kube.get_manifest(kind, name, namespace))

    def list(self, kind: type[K], *, labels: str = "") -> builtins.list[K]:
        """Return the objects of a kind. Raises MalformedObject, because commands act on what the objects lack."""
        namespace = self.namespace
        return self.call(lambda kube: kube.list_all(kind, namespace, labels=labels, strict=True))

    def list_events(self, fields: str) -> builtins.list[Event]:
        """Return the events that match a field selector, the one that happened last at the end."""
        namespace = self.namespace
        events = self.call(lambda kube: kube.list_all(Event, namespace, fields=fields))
        return sorted(events, key=lambda event: event.last_timestamp or event.event_time or "")

    def list_driver_pods(self) -> builtins.list[Pod]:
        """Return the pods of the CSI drivers, the volume hosts and the keepers."""
        namespace = self.namespace
        return self.call(lambda kube: own_pods.list_own(kube, namespace, f"{names.LABEL_NAME}=curve-csi"))

    def find_controller_template(self) -> PodTemplate | None:
        """Return the pod template of the CSI controller, or None if it is not installed.

        The installed image and drivers are taken from here instead of from a pod, because no node can write to it.
        """
        deployment = self.get(Deployment, "curve-csi-controller")
        return None if deployment is None else deployment.spec.template

    def in_controller(self, pods: Sequence[Pod]) -> Curve:
        """Return a function that runs `curve` in a CSI controller among `pods`. Raises Unavailable if none runs."""
        prefix = ("exec", *self.choose_container(pods), "--", "curve")
        return lambda *arguments: json.loads(self.run(*prefix, *arguments, "--output=json", timeout=300))

    def choose_container(self, pods: Sequence[Pod], node: str = "") -> tuple[str, str]:
        """Return the arguments of `kubectl exec` for a running CSI controller, or for the volume host of `node`.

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
            raise Unavailable(
                f"the namespace {self.namespace} has no running {wanted}",
                todo="Check the namespace, and that the CSI drivers are installed and their pods can start",
            )
        # A pod on a failed node still counts as running, but is not ready.
        best = max(running, key=lambda pod: (pod.is_ready, not pod.is_deleting))
        return best.name, f"--container={container}"
