"""Record an event on a shared PVC when a node cannot open a database in it, because another node has it open.

Only one mount at a time can use a database of SQLite in WAL mode or of LMDB. The program gets a lock error, which names
neither the file nor the other node. Its mount reports both to the MDS.
"""

from __future__ import annotations

from contextlib import suppress

from curve_csi.fs import volume_id
from curve_csi.recovery.kube_objects import KubeObjects
from curve_csi.recovery.node_inventory import MDS_TIMEOUT
from curve_kube.objects.storage import PersistentVolume
from curve_storage.client.cluster import Cluster
from curve_storage.errors import NotFound
from curve_storage.proto import filesystems_pb2 as pb
from curve_storage.untrusted import shell_word

EVENT = "CurveDatabaseInUse"


class DatabaseEvents:
    """Turns the reports of refused databases into Kubernetes events.

    `driver` is the name of the CSI driver for shared volumes.
    """

    def __init__(self, cluster: Cluster, objects: KubeObjects, driver: str) -> None:
        self._cluster = cluster
        self._objects = objects
        self._driver = driver

    async def reconcile(self) -> None:
        """Record an event on each PVC that contains a recently refused database. Raises CurveError."""
        reply = await self._cluster.mds.filesystems.ListRefusedDatabases(pb.Empty(), timeout=MDS_TIMEOUT)
        if not reply.databases:
            return
        for volume in await self._objects.persistent_volumes():
            claim = volume.spec.claim_ref
            handle = self._parse_handle(volume, reply.cluster_id)
            if handle is None or not (claim and claim.uid):
                continue
            prefix = f"/{handle.directory}/" if handle.directory else "/"
            for database in reply.databases:
                if database.filesystem == handle.filesystem and database.path.startswith(prefix):
                    message = _describe(database, database.path.removeprefix(prefix))
                    await self._objects.record_event(claim, EVENT, message)

    def _parse_handle(self, volume: PersistentVolume, cluster_id: str) -> volume_id.VolumeId | None:
        """Return the ID of a bound shared volume of this cluster, or None for any other PersistentVolume."""
        if volume.driver == self._driver and volume.status.phase == "Bound":
            # The handle of a manually created PersistentVolume names no cluster, and may be malformed.
            with suppress(NotFound):
                if (handle := volume_id.parse(volume.handle)).cluster in ("", cluster_id):
                    return handle
        return None


def _describe(database: pb.RefusedDatabase, path: str) -> str:
    mount = f"{database.holder_id:016x}"
    holder = f"node {database.holder_node}" if database.holder_node else f"the mount {mount}"
    return (
        f"Node {database.node} cannot open the database with the lock file {path}, because {holder} has it open. "
        "SQLite in WAL mode and LMDB work on only one node at a time. Run their pods on one node, and update them with "
        "the strategy Recreate. If the other node has failed and is not fenced, run "
        f"`kubectl curve fs release {shell_word(database.filesystem)} {shell_word(mount)}`"
    )
