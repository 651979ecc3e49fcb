"""Run `kubectl curve restore` in the dashboard's pod, which has a ServiceAccount and `curve` instead of kubectl.

The dashboard starts `python -m curve_kubectl.in_cluster CURVE_NAMESPACE NAMESPACE ARGUMENTS...`. NAMESPACE is that of
the PVCs, and is empty with `--all-namespaces`.
"""

import asyncio
import json
import subprocess
import sys
from collections.abc import Awaitable, Callable
from typing import Any

import typer

from curve_kube.client import KubeClient
from curve_kubectl import restore
from curve_kubectl.client import Curve, Kubectl
from curve_operator.kube.connection import connect
from curve_storage.cli import exits
from curve_storage.errors import CurveError, DeadlineExceeded, Unavailable
from curve_storage.telemetry import logs

_COMMAND_SECONDS = 300


class InClusterAccess(Kubectl):
    """Reaches Kubernetes with the pod's ServiceAccount, and Curve with the pod's certificate."""

    def in_namespace(self, namespace: str) -> Kubectl:
        return InClusterAccess(namespace=namespace)

    def call[T](self, request: Callable[[KubeClient], Awaitable[T]]) -> T:
        async def connect_and_call() -> T:
            async with connect(count_requests=False) as kube:
                return await request(kube)

        return asyncio.run(connect_and_call())

    def connect_to_curve(self) -> Curve:
        # Without the names of the drivers, a search would overlook every volume and snapshot.
        if self.find_controller_template() is None:
            raise Unavailable(
                f"the namespace {self.namespace} has no CSI controller", todo="Check that the CSI drivers are installed"
            )
        return _run_curve


def _run_curve(*words: str) -> Any:
    command = ["curve", *words, "--output=json"]
    try:
        done = subprocess.run(command, capture_output=True, text=True, timeout=_COMMAND_SECONDS, check=False)
    except subprocess.TimeoutExpired:
        raise DeadlineExceeded(f"`curve {words[0]}` has not finished within {_COMMAND_SECONDS} seconds") from None
    if done.returncode:
        raise CurveError(" ".join(done.stderr.removeprefix("error: ").split()) or f"exit status {done.returncode}")
    return json.loads(done.stdout)


def main() -> None:
    curve_namespace, namespace, *arguments = sys.argv[1:]
    logs.configure("warning")
    app = typer.Typer(add_completion=False, pretty_exceptions_enable=False)
    app.command()(restore.restore_claims)
    exits.run_program(lambda: app(arguments, obj=InClusterAccess((), curve_namespace, namespace)))


if __name__ == "__main__":
    main()
