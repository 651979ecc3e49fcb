"""List the locks of a file without mounting its file system."""

from __future__ import annotations

import errno
import os

from curve_storage.client.cluster import Cluster
from curve_storage.errors import NotFound
from curve_storage.fs.admin.lifecycle import admin_access
from curve_storage.fs.protocol.model import ROOT_INO, FileLock
from curve_storage.fs.protocol.requests import ListLocks, Lookup
from curve_storage.proto import filesystems_pb2 as pb

_UNRESOLVED = (errno.ENOENT, errno.ENOTDIR, errno.ESTALE, errno.ENAMETOOLONG, errno.EINVAL)


async def list_locks(cluster: Cluster, name: str, path: str) -> list[tuple[str, FileLock]]:
    """Return each lock on a file with the name of the node that holds it.

    The path starts at the root of the file system, and symbolic links are not followed. Raises NotFound if the file
    does not exist, and CurveError if the cluster does not answer.
    """
    async with admin_access(cluster, name) as (_, metadata):
        ino = ROOT_INO
        for part in filter(None, os.fsencode(path).split(b"/")):
            found = (await metadata.query(ino, Lookup(ino, part), expected=_UNRESOLVED)).inode
            if found is None:
                raise NotFound(
                    f"cannot list the locks of {path}: the file does not exist",
                    where=name,
                    todo="Give the path from the root of the file system, without the mount point",
                )
            ino = found.ino
        locks = (await metadata.query(ino, ListLocks(ino))).locks
    mounts = (await cluster.mds.filesystems.Get(pb.NameRequest(name=name))).mounts
    node_names = {mount.id: mount.node for mount in mounts}
    return [(node_names.get(lock.session, ""), lock) for lock in locks]
