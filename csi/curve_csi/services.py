"""The interface between a driver and the process that runs it."""

from collections.abc import Callable, Coroutine
from dataclasses import dataclass
from typing import Any

from grpc import aio

from curve_csi.host.volumehost_client import VolumeHostClient
from curve_csi.kube.nodes import NodeDirectory
from curve_csi.options import Options
from curve_csi.proto import csi_pb2_grpc
from curve_storage.client.cluster import Cluster

BackgroundTask = Callable[[], Coroutine[Any, Any, None]]
"""A coroutine function that runs alongside the gRPC server until it is cancelled."""


@dataclass(frozen=True)
class Services:
    """The factories for a driver's controller and node services, each of which also returns background tasks.

    `topology` says whether the driver's nodes report topology segments. If the driver has group snapshots,
    `add_snapshot_services` adds its group controller and snapshot metadata services to a server.
    """

    controller: Callable[
        [Options, Cluster, NodeDirectory], tuple[csi_pb2_grpc.ControllerServicer, list[BackgroundTask]]
    ]
    node: Callable[[Options, VolumeHostClient, NodeDirectory], tuple[csi_pb2_grpc.NodeServicer, list[BackgroundTask]]]
    topology: bool
    add_snapshot_services: Callable[[aio.Server, Options, Cluster], None] | None = None
