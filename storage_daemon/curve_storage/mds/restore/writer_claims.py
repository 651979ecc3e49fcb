"""Validate the claim that a client sends for its open volume after a restore.

The client's token proves only the volume ID, the epoch and the access rights. The rest is checked for plausibility.
"""

from __future__ import annotations

from curve_storage.errors import Fenced, InvalidArgument, PermissionDenied, Unauthenticated
from curve_storage.mds.context import Core
from curve_storage.mds.restore.volumes import Claim
from curve_storage.mds.state.records import ROOT_ID, Entry, Segment, pack_ids
from curve_storage.mds.volumes import chunk_ids
from curve_storage.mds.volumes.attachment import check_node
from curve_storage.mds.volumes.sessions import Sessions
from curve_storage.proto import mds_pb2 as pb
from curve_storage.units import CHUNKS_PER_SEGMENT, SEGMENT_SIZE
from curve_storage.wire.token import VOLUME


def proven(core: Core, sessions: Sessions, request: pb.ClaimVolumeRequest, node: str = "") -> Claim:
    """Validate a claim request and convert it to a `WriterClaim`. For `node`, see `check_node`.

    Raises:
        Fenced: The token cannot be verified, or the volume is not attached to the node.
        PermissionDenied: The token does not match the session.
        InvalidArgument: The session ID or a segment is malformed.
    """
    told = request.volume
    entry = Entry(
        id=told.id, parent=ROOT_ID, name=str(told.id), owner=told.owner, created_ms=told.created_ms,
        size=min(told.size, core.config.max_volume_size), poolset=told.poolset, attached_node=told.attached_node,
        read_only_attach=told.read_only_attach, labels=dict(told.labels), iops=told.throttle.iops,
        bytes_per_second=told.throttle.bytes_per_second, attach_epoch=request.attach_epoch,
        hosts=(request.host,) if request.host else (),
    )  # fmt: skip
    session = sessions.parse(entry, request.session)
    try:
        identity = core.signer.issued(request.token)
    # The client cannot obtain a better token, and it must not keep writing without the MDS knowing its segments.
    except Unauthenticated as error:
        raise Fenced(
            f"the metadata was restored, and the writer's token cannot be verified: {error.what}",
            where=told.path,
            todo="Reopen the volume on the node that should use it",
        ) from error
    identity.check(VOLUME, told.id, write=session.write)
    if identity.epoch != session.epoch:
        raise PermissionDenied("the epoch of the token does not match the epoch of the session", where=told.path)
    check_node(entry, node)
    known = core.tables.entries.get(told.id)
    if known is not None and known.epoch == session.epoch and known.generation:
        # The records name the holder of this epoch. An old token must not undo a release.
        check_node(known, node)
    if len({each.index for each in request.segments}) < len(request.segments):
        raise InvalidArgument("the claim names several segments at the same index", where=told.path)
    segments = []
    for each in request.segments if session.write else ():
        inside = each.index * SEGMENT_SIZE < core.config.max_volume_size
        ends = (each.first_chunk, each.first_chunk + CHUNKS_PER_SEGMENT - 1)
        placed = {chunk_ids.index_of(chunk) for chunk in ends} in ({None}, {each.index})
        if not (inside and placed and len(each.copyset_ids) == CHUNKS_PER_SEGMENT):
            raise InvalidArgument(
                f"the claimed segment {each.index} cannot have been allocated by an MDS", where=told.path
            )
        places = pack_ids(each.copyset_ids)
        segments.append(
            Segment(volume=told.id, index=each.index, pool=each.pool_id, first_chunk=each.first_chunk, copysets=places)
        )
    return Claim(session, entry, told.path, segments)
