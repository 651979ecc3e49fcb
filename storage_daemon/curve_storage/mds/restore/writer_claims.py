"""Validate claims: the descriptions of their open volumes that clients send after a metadata restore.

The client's token proves only the volume ID, the epoch and the access rights. The rest is checked for plausibility.
"""

from __future__ import annotations

from curve_storage.errors import Fenced, InvalidArgument, PermissionDenied, Unauthenticated
from curve_storage.mds.context import MdsContext
from curve_storage.mds.restore.volumes import WriterClaim
from curve_storage.mds.state.records import ROOT_ID, EntryRecord, SegmentRecord, SharedAttachment, pack_ids
from curve_storage.mds.volumes import chunk_ids
from curve_storage.mds.volumes.attachment import check_node
from curve_storage.mds.volumes.sessions import Sessions
from curve_storage.proto import mds_pb2 as pb
from curve_storage.telemetry.claims import SPEC_LABEL
from curve_storage.units import CHUNKS_PER_SEGMENT, SEGMENT_SIZE
from curve_storage.wire.token import VOLUME


def validate_claim(
    context: MdsContext, sessions: Sessions, request: pb.ClaimVolumeRequest, node: str = ""
) -> WriterClaim:
    """Validate a client's description of its open volume, and convert it to a `WriterClaim`.

    `node` is the node named in the caller's certificate, or "" for an administrator.

    Raises:
        Fenced: The token cannot be verified, the volume is not attached to the node, or a reader claims a shared one.
        PermissionDenied: The token does not match the session.
        InvalidArgument: The session ID or a segment is malformed.
    """
    claimed = request.volume
    shared = {
        each.node: SharedAttachment(
            each.epoch, each.sharing != pb.SHARING_AUTOMATIC, each.read_only, each.by, each.opened
        )
        for each in claimed.shared
    }
    # An administrator creates a PersistentVolume from this label, which could name any volume or a host's directory.
    labels = {name: value for name, value in claimed.labels.items() if name != SPEC_LABEL}
    entry = EntryRecord(
        id=claimed.id, parent=ROOT_ID, name=str(claimed.id), owner=claimed.owner, created_ms=claimed.created_ms,
        size=min(claimed.size, context.config.max_volume_size), poolset=claimed.poolset,
        attached_node=claimed.attached_node, shared=shared,
        read_only_attach=claimed.read_only_attach, labels=labels, iops=claimed.throttle.iops,
        bytes_per_second=claimed.throttle.bytes_per_second, attach_epoch=request.attach_epoch,
        hosts=(request.host,) if request.host else (),
    )  # fmt: skip
    session = sessions.parse(entry, request.session)
    try:
        identity = context.signer.read_claims(request.token)
    # The client cannot obtain a better token, and it must not keep writing without the MDS knowing its segments.
    except Unauthenticated as error:
        raise Fenced(
            f"the metadata was restored, and the writer's token cannot be verified: {error.what}",
            where=claimed.path,
            todo="Reopen the volume on the node that should use it",
        ) from error
    identity.check(VOLUME, claimed.id, write=session.write)
    if identity.epoch != session.epoch:
        raise PermissionDenied("the epoch of the token does not match the epoch of the session", where=claimed.path)
    check_node(entry, node)
    known = context.tables.entries.get(claimed.id)
    # A restore accepts a reader's claim if it has a read-only attachment, and so is the volume's only user.
    if entry.read_only_attach and (shared or (known is not None and known.shared)):
        raise Fenced(
            "the metadata was restored, and only the owner of a shared volume may report its attachments",
            where=claimed.path,
            todo="Attach the volume again",
        )
    if known is not None and known.epoch == session.epoch and known.generation:
        # The metadata shows which node holds this epoch. A node that has released the volume must not regain it with an
        # old token.
        check_node(known, node)
    if len({segment.index for segment in request.segments}) < len(request.segments):
        raise InvalidArgument(
            "the client reported two segments at one index while reclaiming its volume after a metadata restore",
            where=claimed.path,
        )
    segments = []
    for segment in request.segments if session.write else ():
        inside = segment.index * SEGMENT_SIZE < context.config.max_volume_size
        ends = (segment.first_chunk, segment.first_chunk + CHUNKS_PER_SEGMENT - 1)
        placed = {chunk_ids.index_of(chunk) for chunk in ends} == {segment.index}
        if not (inside and placed and len(segment.copyset_ids) == CHUNKS_PER_SEGMENT):
            raise InvalidArgument(
                f"the client reported an invalid segment {segment.index} while reclaiming its volume after a metadata "
                "restore: no MDS can have allocated it",
                where=claimed.path,
            )
        places = pack_ids(segment.copyset_ids)
        segments.append(
            SegmentRecord(
                volume=claimed.id,
                index=segment.index,
                pool=segment.pool_id,
                first_chunk=segment.first_chunk,
                copysets=places,
            )
        )
    return WriterClaim(session, entry, claimed.path, segments)
