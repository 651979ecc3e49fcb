"""Assemble the controller and node services of the block driver.

The CSI process calls the factories in `SERVICES`. `trim_gate` keeps fstrim away from a path that is being mounted or
unmounted, and `topology` means that the nodes report CSI topology segments.
"""

import os
from functools import partial

from grpc import aio

from curve_csi.block.backend import BlockBackend
from curve_csi.block.controller import ControllerService
from curve_csi.block.limits import volumes_per_node
from curve_csi.block.node import NodeService
from curve_csi.block.ownership_api import OwnershipApi
from curve_csi.block.snapshots.changed_blocks import SnapshotMetadataService
from curve_csi.block.snapshots.groups import GroupControllerService
from curve_csi.block.trim import Trimmer
from curve_csi.host.volumehost_client import VolumeHostClient
from curve_csi.kube.deleted_volumes import read_persistent_volume
from curve_csi.kube.nodes import NodeDirectory
from curve_csi.options import Options
from curve_csi.proto import csi_pb2_grpc
from curve_csi.services import BackgroundTask, Services
from curve_kube import credentials
from curve_kube.client import KubeClient
from curve_kube.direct import DirectConnection
from curve_storage.client.cluster import Cluster
from curve_storage.clock import SystemClock


def _controller(
    options: Options, cluster: Cluster, nodes: NodeDirectory
) -> tuple[ControllerService, list[BackgroundTask]]:
    backend = BlockBackend(cluster.mds, options.driver, cluster.config.tls)
    return ControllerService(backend, nodes, read_persistent_volume), []


def _add_snapshot_services(server: aio.Server, options: Options, cluster: Cluster) -> None:
    backend = BlockBackend(cluster.mds, options.driver, cluster.config.tls)
    csi_pb2_grpc.add_GroupControllerServicer_to_server(GroupControllerService(backend), server)
    csi_pb2_grpc.add_SnapshotMetadataServicer_to_server(SnapshotMetadataService(backend, cluster), server)


def _node(options: Options, host: VolumeHostClient, nodes: NodeDirectory) -> tuple[NodeService, list[BackgroundTask]]:
    max_volumes = options.max_volumes or volumes_per_node(os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE"))
    service = NodeService(
        host, nodes, options.node, options.driver, max_volumes=max_volumes, local_volumes=options.local_volumes
    )
    # After a restart of the driver, reopen the devices that are published to pods.
    tasks: list[BackgroundTask] = [partial(service.devices.resume, host)]
    # Run fstrim periodically on the node's mounted volumes.
    if options.trim_interval:
        tasks.append(Trimmer(host, service.trim_gate, options.trim_interval, options.trim_state, SystemClock()).run)
    # Serve the HTTP API through which a pod becomes the writer of a volume that several nodes have attached.
    if options.ownership_port:
        api = OwnershipApi(
            host, KubeClient(DirectConnection(credentials.in_cluster(), short_lived=True)), options.driver
        )
        tasks.append(partial(api.serve, options.ownership_port))
    return service, tasks


SERVICES = Services(_controller, _node, topology=True, add_snapshot_services=_add_snapshot_services)
