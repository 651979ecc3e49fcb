"""Assemble the controller and node services of the block driver."""

from __future__ import annotations

import os

from curve_csi.block.backend import BlockBackend
from curve_csi.block.controller import ControllerService
from curve_csi.block.limits import volumes_per_node
from curve_csi.block.node import NodeService
from curve_csi.host.volumehost_client import VolumeHostClient
from curve_csi.kube.nodes import NodeDirectory
from curve_csi.options import Options
from curve_csi.services import BackgroundTask, Services
from curve_storage.client.cluster import Cluster


def _controller(
    options: Options, cluster: Cluster, nodes: NodeDirectory
) -> tuple[ControllerService, list[BackgroundTask]]:
    return ControllerService(BlockBackend(cluster.mds, options.driver), nodes, options.driver), []


def _node(options: Options, host: VolumeHostClient, nodes: NodeDirectory) -> tuple[NodeService, list[BackgroundTask]]:
    max_volumes = options.max_volumes or volumes_per_node(os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE"))
    return NodeService(host, nodes, options.node, options.driver, max_volumes=max_volumes), []


SERVICES = Services(_controller, _node, topology=True)
