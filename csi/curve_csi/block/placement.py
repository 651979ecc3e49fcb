"""Choose among the pools that the MDS lists, and check where a local volume is used. This module performs no I/O.

A StorageClass names a local pool without a node. The MDS never has a replicated pool of the same name, so its list
tells whether the class is local.

A local pool keeps the only copy of each volume on the disks of one node. The MDS lists it once for each node, under a
name that includes the node (see `model.pool_names`). A copyset is a Raft group that stores a part of a pool.
"""

from collections.abc import Iterable, Mapping

from curve_csi.block.capabilities import SHARED_MODES
from curve_csi.proto import csi_pb2 as csi
from curve_csi.spec import topology
from curve_storage.errors import FailedPrecondition, InvalidArgument, PoolFull
from curve_storage.model.pool_names import local_pool_name, short_node_name, split_pool_name
from curve_storage.proto import mds_pb2 as mds

Pools = Mapping[str, mds.Pool]
"""The block pools by name."""


def is_local(pools: Pools, name: str) -> bool:
    """Return whether the pool that a StorageClass names is local."""
    return name not in pools and any(split_pool_name(each)[0] == name for each in pools)


def usable_pools(pools: Pools, name: str, node: str) -> list[mds.Pool]:
    """Return the pools in which a StorageClass can create volumes for a node, or for any node if `node` is empty.

    Raises InvalidArgument if there is no such pool and no node is given. For a node, an error would leave the
    capacity of a deleted pool published.
    """
    # Only a replicated pool is listed under the name that the class gives. The rest concerns local pools.
    if name in pools:
        return [pools[name]]
    if node:
        found = [pools[full]] if (full := local_pool_name(name, node)) in pools else []
    elif not (found := [each for each in pools.values() if split_pool_name(each.name)[0] == name]):
        raise InvalidArgument(
            f"there is no pool {name!r} for volumes",
            where="parameters.pool",
            todo="List the existing pools with `curve pool list`",
        )
    # A disk that is down counts as capacity for some minutes, but a volume without another replica would hang.
    return [each for each in found if 0 < each.copysets_healthy == each.copysets]


def selected_node(requirement: csi.TopologyRequirement, driver: str) -> str:
    """Return the short name of the node that the scheduler has selected, or raise InvalidArgument."""
    first = next(iter(requirement.preferred or requirement.requisite), csi.Topology())
    if node := first.segments.get(topology.node_key(driver)):
        return node
    raise InvalidArgument(
        "cannot create a local volume: the request does not name the node of its pod",
        where="StorageClass",
        todo="Use `volumeBindingMode: WaitForFirstConsumer` and no allowedTopologies. If the chart does not manage "
        "the CurveCluster, also set its value csi.localVolumes",
    )


def require_usable(pools: Pools, name: str, node: str) -> None:
    """Raise PoolFull, which makes the scheduler select another node, unless the node's local pool works."""
    if not usable_pools(pools, name, node):
        raise PoolFull(
            f"cannot create a local volume: node {node} has no disk in pool {name}, or one of them is down",
            where=f"pool {local_pool_name(name, node)}",
            todo="The scheduler tries another node. Check `curve pool list`",
        )


def refuse_sharing(capabilities: Iterable[csi.VolumeCapability]) -> None:
    """Raise InvalidArgument if an access mode for several nodes is requested, which a local volume cannot support."""
    if any(each.access_mode.mode in SHARED_MODES for each in capabilities):
        raise InvalidArgument(
            "a local volume cannot be shared between nodes",
            where="volume_capabilities",
            todo="Use ReadWriteOnce or ReadWriteOncePod, or a StorageClass of a replicated pool",
        )


def check_attachment(volume: mds.Volume, node: str, capability: csi.VolumeCapability) -> None:
    """Raise an error if the volume is local, and would be shared or attached to another node than its own."""
    if home := split_pool_name(volume.pool)[1]:
        refuse_sharing([capability])
        if home != short_node_name(node):
            raise FailedPrecondition(
                f"cannot attach the volume to node {node}: it is local to node {home}",
                where=volume.path,
                todo="Run the pod on that node, or clone the PVC",
            )
