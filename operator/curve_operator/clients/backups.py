"""Ask a cluster's snapshotclone service about its metadata backups, and the MDS about its instances."""

from curve_operator.clients.mds import TIMEOUT, describe_error
from curve_operator.model.observed import BackupView
from curve_storage.client.backups import BackupClient, to_exception
from curve_storage.client.cluster import Cluster
from curve_storage.errors import CurveError
from curve_storage.proto import mds_pb2
from curve_storage.units import format_time


async def fetch_backup_view(cluster: Cluster) -> BackupView:
    """Return the state of the metadata backups. A failed call is reported in the result's `unknown` field."""
    try:
        status = await BackupClient(cluster.mds, cluster.config.tls, deadline=TIMEOUT).rpc.GetStatus(mds_pb2.Empty())
    except CurveError as error:
        return BackupView(unknown=describe_error(error))
    error_text = str(to_exception(status.metadata_error)) if status.HasField("metadata_error") else ""
    return BackupView(last=format_time(status.metadata_ms) if status.metadata_ms else "", error=error_text)


async def fetch_service_members(cluster: Cluster) -> frozenset[str] | None:
    """Return the names of the snapshotclone pods that take part in their leader election, or None if unknown."""
    try:
        reply = await cluster.mds.backup_locator.Locate(mds_pb2.Empty(), timeout=TIMEOUT)
    except CurveError:
        return None
    return frozenset(address.partition(".")[0] for address in reply.addresses)
