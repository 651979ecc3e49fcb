"""Take a volume away from its object servers, in order to check or rebuild its index of objects.

A volume's *holder* is the node or component to which it is attached, and which alone may write to it. Attaching it to
another holder raises its *epoch*, which fences the previous one.
"""

import secrets
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Final, assert_never

from curve_storage.block.client.volume import BlockVolume
from curve_storage.client.cluster import Cluster
from curve_storage.errors import FailedPrecondition, InUse
from curve_storage.model.holder import (
    Holder,
    MaintenanceHolder,
    NodeHolder,
    ObjectServerHolder,
    OperatorHolder,
    ReplicationHolder,
    TaskHolder,
    describe_holder,
)
from curve_storage.objectstore.api import VOLUME_LABEL
from curve_storage.proto import mds_pb2 as pb
from curve_storage.rpc import holder_messages
from curve_storage.untrusted import shell_word

_FENCE_TIMEOUT: Final = 30.0


def _may_replace(holder: Holder) -> bool:
    """Return whether a maintenance command may take a store's volume away from this holder."""
    match holder:
        # An earlier maintenance command may have been killed before it could release the volume.
        case ObjectServerHolder() | MaintenanceHolder():
            return True
        case NodeHolder() | ReplicationHolder() | TaskHolder() | OperatorHolder():
            return False
        case _:
            assert_never(holder)


@asynccontextmanager
async def open_exclusively(cluster: Cluster, path: str) -> AsyncIterator[BlockVolume]:
    """Take a volume away from the active object server by fencing it, and open the volume for maintenance.

    Object servers and their clients wait until the context exits.

    Raises:
        FailedPrecondition: The volume is not an object store.
        InUse: The volume has a holder other than an object server or another maintenance command.
    """
    namespace = cluster.mds.namespace
    known = (await namespace.GetVolume(pb.GetVolumeRequest(volume=pb.VolumeRef(path=path)))).volume
    if VOLUME_LABEL not in known.labels:
        raise FailedPrecondition(
            f"the volume is not an object store: it lacks the label {VOLUME_LABEL}",
            where=path,
            todo="Look up the store's volume with `curve volume list`",
        )
    previous = holder_messages.decode(known.holder)
    if previous is not None and not _may_replace(previous):
        raise InUse(
            f"the volume is attached to {describe_holder(previous)}",
            where=path,
            todo=f"Detach it there: curve volume detach {shell_word(path)}",
        )
    reference = pb.VolumeRef(id=known.id)
    holder = holder_messages.encode(MaintenanceHolder(secrets.token_hex(4)))
    try:
        request = pb.AttachVolumeRequest(volume=reference, holder=holder, force=True)
        attached = await namespace.AttachVolume(request, timeout=_FENCE_TIMEOUT)
        volume = await BlockVolume.open(cluster, volume_id=known.id, epoch=attached.epoch)
        try:
            yield volume
        finally:
            await volume.close(grace=0.0)
    finally:
        await namespace.ReleaseVolume(pb.ReleaseVolumeRequest(volume=reference, holder=holder), timeout=_FENCE_TIMEOUT)
