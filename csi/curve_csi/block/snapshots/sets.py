"""Take the snapshots or backups of several block PVCs at one instant, as the runs of a schedule ask for.

Unlike the members of a VolumeGroupSnapshot, those of a set are independent afterwards, and can be backups.

Kubernetes sends a separate request for each member. They wait for each other at `backend.barrier`, and the one that
completes the set takes all the snapshots in one call to the MDS.
"""

import asyncio
from collections.abc import Mapping
from functools import partial

from curve_csi.block import volume_id
from curve_csi.block.backend import MDS_TIMEOUT, BlockBackend
from curve_csi.snapshots import claims
from curve_csi.spec.labels import CREATOR_LABEL
from curve_kube.objects.meta import ObjectMeta
from curve_storage.errors import CurveError, NotFound
from curve_storage.model.snapshot_space import RESERVED_LABEL
from curve_storage.proto import mds_pb2 as mds
from curve_storage.proto import snapshots_pb2 as pb
from curve_storage.telemetry import logs
from curve_storage.telemetry.claims import MAX_SET_SIZE, SET_ANNOTATION

_ATTEMPTS = 3
_RETRY_SECONDS = 2.0

log = logs.get("curve_csi.snapshots")


async def take_with_set(
    backend: BlockBackend, name: str, source: str, parameters: Mapping[str, str], *, for_backup: bool = False
) -> bool:
    """Take the snapshot `name` at the same instant as the others of its set, and return whether it is in a set.

    A set consists of VolumeSnapshots that a snapshot schedule has annotated to be taken together. The snapshot may
    still be missing afterwards. The caller then takes it alone, which reports the cause of a refusal. A snapshot at
    another instant is better than none, and the schedule reports the difference.

    Raises:
        Aborted: The requests for other members are still missing.
    """
    try:
        snapshot = await claims.read_volume_snapshot(parameters)
    except NotFound:
        snapshot = None
    metadata = snapshot.metadata if snapshot else ObjectMeta()
    # The annotation has the form KEY/SIZE. Without a valid size, the snapshot is taken alone.
    key, _, size = metadata.annotations.get(SET_ANNOTATION, "").rpartition("/")
    if size not in map(str, range(2, MAX_SET_SIZE + 1)):
        # An earlier attempt of this request may have joined a set to which the snapshot no longer belongs.
        backend.barrier.leave(name)
        return False
    reference = mds.VolumeRef(id=(await backend.get(source)).id)
    listed = await backend.client.snapshots.List(pb.ListRequest(volume=reference, name=name), timeout=MDS_TIMEOUT)
    # The snapshot exists if this request is a repetition, and another member has completed the set meanwhile.
    if not listed.snapshots:
        take = partial(_take, backend, for_backup)
        await backend.barrier.join((metadata.namespace, key, for_backup), int(size), name, source, take)
    return True


async def _take(backend: BlockBackend, for_backup: bool, members: Mapping[str, str]) -> None:
    """Take the snapshots of a set at one instant. `members` has the CSI ID of the volume for each snapshot's name.

    Failures are only logged, because each request then takes its snapshot alone.
    """
    names = {volume_id.parse(source).number: name for name, source in members.items()}
    # A snapshot for a backup is only reserved. The snapshotclone service deletes it if that backup never starts.
    labels = {RESERVED_LABEL: "true"} if for_backup else {CREATOR_LABEL: backend.driver}
    request = pb.CreateTogetherRequest(names=names, labels=labels, for_backup=for_backup)
    for attempt in range(1, _ATTEMPTS + 1):
        try:
            await backend.client.snapshots.CreateTogether(request, timeout=MDS_TIMEOUT)
            return
        except CurveError as error:
            log.warning(
                "failed to take the snapshots of several volumes at one instant",
                names=[*members],
                attempt=attempt,
                error=str(error),
            )
        if attempt < _ATTEMPTS:
            await asyncio.sleep(_RETRY_SECONDS)
