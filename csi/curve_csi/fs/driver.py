"""Assemble the controller and node services of the file system driver."""

from __future__ import annotations

from curve_csi.fs.backend import FilesBackend
from curve_csi.fs.controller import ControllerService
from curve_csi.fs.mount_access import Publisher
from curve_csi.fs.node import NodeService
from curve_csi.fs.node_mounts import NodeMounts
from curve_csi.host.volumehost_client import VolumeHost
from curve_csi.kube import client, credentials
from curve_csi.kube.nodes import NodeDirectory
from curve_csi.options import Options
from curve_csi.services import Chore, Services
from curve_storage.client.cluster import Cluster


def _controller(options: Options, cluster: Cluster, nodes: NodeDirectory) -> tuple[ControllerService, list[Chore]]:
    backend = FilesBackend(cluster)
    chores: list[Chore] = [backend.collect]
    if options.publish and cluster.config.tls is not None:
        api = client.Api(credentials.in_pod(), seldom=True)
        chores.append(Publisher(api, cluster.mds, options.driver).run)
    return ControllerService(backend), chores


def _node(options: Options, host: VolumeHost, nodes: NodeDirectory) -> tuple[NodeService, list[Chore]]:
    shared = NodeMounts(host, options.mounts)
    return NodeService(shared, options.node), [shared.sweep]


SERVICES = Services(_controller, _node, topology=False)
