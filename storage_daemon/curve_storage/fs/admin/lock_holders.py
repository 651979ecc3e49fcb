"""List the locks of a file without mounting its file system."""

from curve_storage.client.cluster import Cluster
from curve_storage.fs.admin import paths
from curve_storage.fs.admin.lifecycle import admin_access
from curve_storage.fs.protocol.model import FileLock
from curve_storage.fs.protocol.requests.locks import ListLocks
from curve_storage.proto import filesystems_pb2 as pb


async def list_locks(cluster: Cluster, name: str, path: str) -> list[tuple[str, FileLock]]:
    """Return each lock on a file with the name of the node that holds it.

    The path starts at the root of the file system, and symbolic links are not followed. Raises NotFound if the file
    does not exist, and CurveError if the cluster does not answer.
    """
    async with admin_access(cluster, name) as (_, metadata):
        ino = (await paths.resolve(metadata, path)).ino
        locks = (await metadata.query(ino, ListLocks(ino))).locks
    mounts = (await cluster.mds.filesystems.Get(pb.NameRequest(name=name))).mounts
    node_names = {mount.id: mount.node for mount in mounts}
    return [(node_names.get(lock.session, ""), lock) for lock in locks]
