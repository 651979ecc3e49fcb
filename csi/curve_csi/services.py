"""What a driver gives to the process that serves it."""

from __future__ import annotations

from collections.abc import Callable, Coroutine
from dataclasses import dataclass
from typing import Any

from curve_csi.host.volumehost_client import VolumeHost
from curve_csi.kube.nodes import NodeDirectory
from curve_csi.options import Options
from curve_csi.proto import csi_pb2_grpc
from curve_storage.client.cluster import Cluster

Chore = Callable[[], Coroutine[Any, Any, None]]
"""Runs beside the calls until it is cancelled."""


@dataclass(frozen=True)
class Services:
    """topology: whether its nodes name segments."""

    controller: Callable[[Options, Cluster, NodeDirectory], tuple[csi_pb2_grpc.ControllerServicer, list[Chore]]]
    node: Callable[[Options, VolumeHost, NodeDirectory], tuple[csi_pb2_grpc.NodeServicer, list[Chore]]]
    topology: bool
