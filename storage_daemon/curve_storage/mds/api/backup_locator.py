"""The gRPC service that tells clients where the snapshotclone service runs."""

from typing import Any

from curve_storage.coordination.election import SNAPSHOTCLONE_ELECTION, read_candidates
from curve_storage.coordination.etcd import EtcdClient
from curve_storage.mds.api.base import Context
from curve_storage.proto import backups_pb2, backups_pb2_grpc, mds_pb2


class BackupLocatorService(backups_pb2_grpc.BackupLocatorServicer):
    """Tells clients where the snapshotclone service runs, by reading the candidates of its election in etcd.

    It implements `BackupLocator` of backups.proto.
    """

    def __init__(self, etcd: EtcdClient) -> None:
        self._etcd = etcd

    async def Locate(self, request: mds_pb2.Empty, context: Context[Any, Any]) -> backups_pb2.LocateReply:
        candidates = await read_candidates(self._etcd, SNAPSHOTCLONE_ELECTION)
        return backups_pb2.LocateReply(addresses=[candidate.value for candidate in candidates])
