"""Tests for the operator's view of the MDS."""

from curve_operator.clients.mds import view
from curve_storage.proto import mds_pb2 as pb


def test_retired_chunkserver_is_excluded_from_view() -> None:
    """The MDS lists it as offline forever, which would block every rollout."""
    away = pb.ChunkServer(id=1, online=pb.ONLINE_STATE_OFFLINE, last_heartbeat_ms=1)
    retired = pb.ChunkServer(id=2, online=pb.ONLINE_STATE_OFFLINE, last_heartbeat_ms=1, admin=pb.ADMIN_STATE_RETIRED)
    found = view(pb.StatusReply(), pb.ListChunkServersReply(chunkservers=[away, retired]))
    assert [(item.id, item.online) for item in found.chunkservers] == [(1, False)]
