"""Serve the web dashboard of one cluster."""

import argparse
import asyncio
import signal
import sys
from collections.abc import Sequence
from contextlib import AsyncExitStack
from dataclasses import replace
from functools import partial

from aiohttp import web

from curve_operator import names
from curve_operator.dashboard.access import ClusterReference, KubernetesAccess
from curve_operator.dashboard.actions import KubernetesActions
from curve_operator.dashboard.recovery import CommandRecovery, run_command
from curve_operator.dashboard.source import StateSource
from curve_operator.kube.connection import connect
from curve_storage.client.config import load_client_config
from curve_storage.dashboard.backend import Backend
from curve_storage.dashboard.server import create_app, serving
from curve_storage.errors import CurveError
from curve_storage.telemetry import logs


async def build_app(cluster: ClusterReference, *, actions: bool) -> web.Application:
    """Connect to Kubernetes and to the cluster, and return the dashboard. Its cleanup closes the connections."""
    config = load_client_config()
    stack = AsyncExitStack()
    kube = await stack.enter_async_context(connect())
    source = StateSource(kube, cluster.namespace, config)
    access = KubernetesAccess(kube, cluster)
    stack.push_async_callback(source.close)
    backend = Backend(cluster.name, source.collect, access)
    # Even the search for deleted PVCs needs the administrator's certificate, to read the trash of a file system.
    if actions:
        recovery = CommandRecovery(partial(run_command, cluster.namespace))
        stack.push_async_callback(recovery.close)
        backend = replace(backend, actions=KubernetesActions(kube, access, cluster, recovery), recovery=recovery)
    app = create_app(backend)
    app.on_cleanup.append(lambda _: stack.aclose())
    return app


async def _serve(cluster: ClusterReference, host: str, port: int, *, actions: bool) -> None:
    """Serve the dashboard until SIGTERM or SIGINT."""
    ended = asyncio.Event()
    for number in (signal.SIGTERM, signal.SIGINT):
        asyncio.get_running_loop().add_signal_handler(number, ended.set)
    async with serving(await build_app(cluster, actions=actions), host, port):
        await ended.wait()


def main(argv: Sequence[str]) -> int:
    parser = argparse.ArgumentParser(prog="curve-operator dashboard", description=__doc__)
    parser.add_argument("--namespace", required=True)
    parser.add_argument("--cluster", required=True)
    parser.add_argument("--actions", action="store_true", help="let authorized users make changes")
    parser.add_argument("--host", default="", help="address to listen on; the default is all IPv4 and IPv6 addresses")
    parser.add_argument("--port", type=int, default=names.DASHBOARD_PORT)
    parser.add_argument("--log-level", default="info", choices=("debug", "info", "warning", "error"))
    given = parser.parse_args(argv)
    logs.configure(given.log_level, names.DASHBOARD, given.cluster)
    cluster = ClusterReference(given.namespace, given.cluster)
    try:
        asyncio.run(_serve(cluster, given.host, given.port, actions=given.actions))
    except (CurveError, OSError) as error:
        print(f"cannot start the dashboard: {error}", file=sys.stderr)
        return 1
    return 0
