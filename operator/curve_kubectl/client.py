"""Run kubectl with the user's connection options, and find Curve's namespace and pods."""

from __future__ import annotations

import json
import re
import subprocess
from collections.abc import Callable, Sequence
from functools import cached_property
from typing import Any

from curve_kube.objects.decoding import from_manifest
from curve_kube.objects.pods import Pod
from curve_operator import inventory, names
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


class Kubectl:
    """kubectl, bound to one Kubernetes cluster and one namespace."""

    def __init__(self, options: Sequence[str] = (), namespace: str = "", claim_namespace: str = "") -> None:
        """Pass `options`, such as --context, to every call. Without `namespace`, use that of the only Curve cluster."""
        self.options = options
        self._namespace = namespace
        self._claim_namespace = claim_namespace

    @cached_property
    def namespace(self) -> str:
        """The namespace of all calls. Raises InvalidArgument if none was given and several have a Curve cluster."""
        if self._namespace:
            return self._namespace
        try:
            clusters = Kubectl(self.options, DEFAULT_NAMESPACE).get(f"{names.PLURAL}.{names.GROUP}", "--all-namespaces")
        except (NotFound, PermissionDenied):
            return DEFAULT_NAMESPACE
        found: list[str] = sorted({each["metadata"]["namespace"] for each in clusters})
        if len(found) > 1:
            raise InvalidArgument(
                f"there are Curve clusters in the namespaces {names.abbreviate(found)}",
                todo="Choose one with --curve-namespace",
            )
        return found[0] if found else DEFAULT_NAMESPACE

    def for_claims(self) -> Kubectl:
        """Return a client for the user's own namespace, which by default is that of the kubeconfig context."""
        namespace = self._claim_namespace or self.run("config", "view", "--minify", "--output=jsonpath={..namespace}")
        return Kubectl(self.options, namespace or "default")

    def command(self, *arguments: str) -> list[str]:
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

    def get(self, *arguments: str) -> list[dict[str, Any]]:
        """Return the objects that `kubectl get` finds."""
        found = json.loads(self.run("get", *arguments, "--output=json"))
        return list(found.get("items", [found]))

    def find(self, kind: str, name: str) -> dict[str, Any] | None:
        """Return one object, or None if it does not exist."""
        text = self.run("get", kind, name, "--ignore-not-found", "--output=json")
        return json.loads(text) if text.strip() else None

    def list_driver_pods(self) -> list[dict[str, Any]]:
        """Return the pods of the CSI drivers, the volume hosts and the keepers."""
        return self.get("pods", f"--selector={names.LABEL_NAME}=curve-csi")

    def in_controller(self, pods: Sequence[dict[str, Any]]) -> Curve:
        """Return a function that runs `curve` in a CSI controller among `pods`. Raises Unavailable if none runs."""
        prefix = ("exec", *self.choose_container(pods), "--", "curve")
        return lambda *arguments: json.loads(self.run(*prefix, *arguments, "--output=json", timeout=300))

    def choose_container(self, pods: Sequence[dict[str, Any]], node: str = "") -> tuple[str, str]:
        """Return the arguments of `kubectl exec` for a running CSI controller, or for the volume host of `node`.

        Raises:
            Unavailable: `pods` contains no such pod.
        """
        component, container = ("volumehost", "volumehost") if node else ("controller", "driver")
        running = [
            pod
            for pod in pods
            if inventory.component_of(from_manifest(Pod, pod), self.namespace) == component
            and node in ("", pod["spec"].get("nodeName"))
            and any(
                each["name"] == container and "running" in each["state"]
                for each in pod["status"].get("containerStatuses", [])
            )
        ]
        if not running:
            wanted = f"volume host on the node {node}" if node else "CSI controller"
            raise Unavailable(
                f"the namespace {self.namespace} has no running {wanted}",
                todo="Check the namespace, and that the CSI drivers are installed and their pods can start",
            )
        # A pod on a failed node still counts as running, but is not ready.
        best = max(
            running, key=lambda pod: (from_manifest(Pod, pod).is_ready, "deletionTimestamp" not in pod["metadata"])
        )
        return best["metadata"]["name"], f"--container={container}"
