"""Take a volume away from its object servers, in order to check or rebuild its index."""

from __future__ import annotations

import secrets
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Final

from curve_storage.block.client.volume import BlockVolume
from curve_storage.client.cluster import Cluster
from curve_storage.errors import FailedPrecondition, InUse
from curve_storage.objectstore.api import VOLUME_LABEL
from curve_storage.objectstore.protocol import address_of
from curve_storage.proto import mds_pb2 as pb

_NODE_PREFIX: Final = "store-maintenance-"
"""The prefix of the node name under which a maintenance command attaches the volume."""
_FENCE_TIMEOUT: Final = 30.0


@asynccontextmanager
async def open_exclusively(cluster: Cluster, path: str) -> AsyncIterator[BlockVolume]:
    """Take a volume away from the active object server by fencing it, and open the volume for maintenance.

    Object servers and their clients wait until the context exits.

    Raises:
        FailedPrecondition: The volume is not an object store.
        InUse: The volume is attached to a node.
    """
    namespace = cluster.mds.namespace
    known = (await namespace.GetVolume(pb.GetVolumeRequest(volume=pb.VolumeRef(path=path)))).volume
    if VOLUME_LABEL not in known.labels:
        raise FailedPrecondition(
            f"the volume is not an object store: it lacks the label {VOLUME_LABEL}",
            where=path,
            todo="Look up the store's volume with `curve volume list`",
        )
    if known.attached_node and not address_of(known.attached_node) and not known.attached_node.startswith(_NODE_PREFIX):
        raise InUse(
            f"the volume is attached to node {known.attached_node}",
            where=path,
            todo=f"Detach it there: curve volume detach {path}",
        )
    reference = pb.VolumeRef(id=known.id)
    node = _NODE_PREFIX + secrets.token_hex(4)
    try:
        request = pb.AttachVolumeRequest(volume=reference, node=node, force=True)
        attached = await namespace.AttachVolume(request, timeout=_FENCE_TIMEOUT)
        volume = await BlockVolume.open(cluster, volume_id=known.id, epoch=attached.epoch)
        try:
            yield volume
        finally:
            await volume.close(grace=0.0)
    finally:
        await namespace.ReleaseVolume(pb.ReleaseVolumeRequest(volume=reference, node=node), timeout=_FENCE_TIMEOUT)
