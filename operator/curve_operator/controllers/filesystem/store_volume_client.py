"""Query and change a file system's object store volume through the MDS.

Unless a file system uses S3, its object servers keep its file contents on a block volume, whose path follows from the
file system's name. The `with_` functions add what they read to a `ReportedState`, from which the operator plans.
"""

from contextlib import suppress
from dataclasses import replace

from curve_operator import names
from curve_operator.controllers.filesystem.actions import (
    CreateVolume,
    DeleteVolume,
    ExtendVolume,
    LabelVolume,
    VolumeCall,
)
from curve_operator.controllers.filesystem.observed import ReportedState, StoreVolume
from curve_storage.errors import CurveError, NotFound, PoolFull
from curve_storage.model.holder import OperatorHolder
from curve_storage.objectstore.api import VOLUME_LABEL
from curve_storage.proto import mds_pb2 as pb
from curve_storage.proto import metadata_pb2
from curve_storage.rpc import holder_messages
from curve_storage.rpc.mds_client import MdsClient

DATA_LABEL = "filesystem-id"
"""The label with the ID of the file system whose data a volume holds, or "deleted" or "unknown" (see `LabelVolume`).

`VOLUME_LABEL` has that file system's name.
"""


async def with_volume(mds: MdsClient, reported: ReportedState, name: str, known: int) -> ReportedState:
    """Look up the block volume of a file system's object store, and return `reported` with it.

    If the volume that the file system used before has been renamed or deleted, it is returned in `stray`, so that the
    operator can tell the user how to get it back. A volume that is being purged is beyond recovery, and is left out.
    `volume` is whatever is at the path now, even if that is another volume.

    Args:
        name: The name of the file system.
        known: The ID that its volume had, or 0.
    """
    path = names.store_volume(name)
    if volume := await _get(mds, pb.VolumeRef(path=path)):
        reported = replace(reported, volume=_volume(volume))
        if known in (0, volume.id):
            return reported
    if known:
        stray = await _get(mds, pb.VolumeRef(id=known))
    else:
        # Without a known ID, take the volume that was deleted from this path last.
        trashed = (await mds.namespace.ListTrash(pb.ListTrashRequest())).entries
        stray = max((each for each in trashed if each.original_path == path), key=lambda e: e.deleted_ms, default=None)
    return replace(reported, stray=_volume(stray) if stray and stray.status != pb.VOLUME_STATUS_DELETING else None)


async def with_added_volumes(mds: MdsClient, reported: ReportedState, name: str) -> ReportedState:
    """Look up the block volumes of a file system's additional object stores, and return `reported` with them."""
    volumes = {}
    with suppress(NotFound):
        for entry in (await mds.namespace.ListDirectory(pb.ListDirectoryRequest(path=names.STORE_DIRECTORY))).entries:
            path, number = names.parse_added_store(entry.path)
            if number and path == names.store_volume(name):
                volumes[number] = _volume(entry)
    return replace(reported, added_volumes=volumes)


async def with_findings(mds: MdsClient, reported: ReportedState) -> ReportedState:
    """Return `reported` with the IDs of the volumes and file systems that a metadata restore has found.

    These exist on the storage daemons but were not in the backup, and wait for an administrator to adopt them.
    """
    findings = (await mds.metadata.GetState(metadata_pb2.Empty())).findings
    return replace(
        reported,
        found_volumes=tuple(each.id for each in findings if each.kind == "volume_found"),
        found_filesystems=tuple(each.id for each in findings if each.kind == "filesystem_found"),
    )


async def apply_volume_call(mds: MdsClient, call: VolumeCall) -> None:
    """Create, extend, label or delete an object store's block volume through the MDS."""
    service = mds.namespace
    labels = {VOLUME_LABEL: call.name}
    match call:
        case CreateVolume():
            path = names.store_volume(call.name)
            request = pb.CreateVolumeRequest(
                path=path, size=call.size, pool=call.pool, labels=labels, create_parents=True
            )
            try:
                await service.CreateVolume(request)
            except PoolFull as error:
                todo = "Lower objectServer.size of the CurveFilesystem, or add disks"
                raise PoolFull(error.what, where=error.where, todo=todo) from error
        case ExtendVolume():
            await service.ExtendVolume(pb.ExtendVolumeRequest(volume=pb.VolumeRef(id=call.id), size=call.size))
        case LabelVolume():
            labels[DATA_LABEL] = call.data
            await service.UpdateVolume(pb.UpdateVolumeRequest(volume=pb.VolumeRef(id=call.id), labels=labels))
        case DeleteVolume():
            volume = pb.VolumeRef(id=call.id)
            # A volume cannot be deleted while it is attached, and an object server that was killed or cut off leaves
            # its session behind. A forced attach takes the volume from it, so that it can be released. That fails if no
            # chunkserver is reachable, and the session then has to expire.
            holder = holder_messages.encode(OperatorHolder())
            with suppress(CurveError):
                await service.AttachVolume(pb.AttachVolumeRequest(volume=volume, holder=holder, force=True))
            await service.ReleaseVolume(pb.ReleaseVolumeRequest(volume=volume))
            await service.DeleteVolume(pb.DeleteVolumeRequest(volume=volume))


async def _get(mds: MdsClient, reference: pb.VolumeRef) -> pb.Volume | None:
    try:
        volume: pb.Volume = (await mds.namespace.GetVolume(pb.GetVolumeRequest(volume=reference))).volume
    except NotFound:
        return None
    return volume


def _volume(item: pb.Volume) -> StoreVolume:
    store_of, data = (item.labels.get(key, "") for key in (VOLUME_LABEL, DATA_LABEL))
    return StoreVolume(
        item.id,
        item.path,
        item.size,
        store_of,
        data,
        holder_messages.decode(item.holder),
        bool(item.deleted_ms),
        item.pool,
    )
