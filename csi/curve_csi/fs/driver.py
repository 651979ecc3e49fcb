"""Assemble the controller and node services of the file system driver."""

from curve_csi.fs.backend import FilesystemBackend
from curve_csi.fs.controller import ControllerService
from curve_csi.fs.mount_access import MountAccessPublisher
from curve_csi.fs.node import NodeService
from curve_csi.fs.node_mounts import NodeMounts
from curve_csi.host.volumehost_client import VolumeHostClient
from curve_csi.kube.deleted_volumes import read_persistent_volume
from curve_csi.kube.nodes import NodeDirectory
from curve_csi.options import Options
from curve_csi.services import BackgroundTask, Services
from curve_kube import credentials
from curve_kube.client import KubeClient
from curve_kube.direct import DirectConnection
from curve_storage.client.cluster import Cluster


def _controller(
    options: Options, cluster: Cluster, nodes: NodeDirectory
) -> tuple[ControllerService, list[BackgroundTask]]:
    backend = FilesystemBackend(cluster)
    background_tasks: list[BackgroundTask] = []
    # With --publish-to-nodes, tell the MDS which nodes may mount each file system: those with a pod that uses it.
    if options.publish:
        kube = KubeClient(DirectConnection(credentials.in_cluster(), short_lived=True))
        background_tasks.append(MountAccessPublisher(kube, cluster.mds, options.driver).run)
    return ControllerService(backend, options.driver, read_persistent_volume), background_tasks


def _node(options: Options, host: VolumeHostClient, nodes: NodeDirectory) -> tuple[NodeService, list[BackgroundTask]]:
    shared = NodeMounts(host, options.mounts, options.node)
    # `sweep` periodically releases mounts and volumes that were left behind unused.
    return NodeService(shared, options.node), [shared.sweep]


SERVICES = Services(_controller, _node, topology=False)
