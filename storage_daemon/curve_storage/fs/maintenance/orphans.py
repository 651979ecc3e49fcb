"""Delete orphaned objects, which were uploaded by a process that died before it committed them.

The age of an object proves nothing, because a node that was away may still commit its journal. An object is deleted
only if one point-in-time view of the metadata shows that no slice refers to it, and that its session can no longer
commit it. The objects of a session whose journal was rejected stay for as long as a node keeps that journal by default.
"""

from __future__ import annotations

import re
from dataclasses import dataclass
from typing import Final

from curve_storage.client.cluster import Cluster
from curve_storage.errors import Corruption
from curve_storage.fs.admin import fsck
from curve_storage.fs.maintenance.session import MaintenanceSession
from curve_storage.fs.metadata import sessions
from curve_storage.fs.metadata.partition import Partition
from curve_storage.fs.protocol.model import INO_BITS
from curve_storage.fs.protocol.requests.sessions import EvictSession, ListSessions
from curve_storage.fs.protocol.requests.space import RecordOrphanScan
from curve_storage.proto import filesystems_pb2 as pb

_OBJECT_NAME: Final = re.compile(r"(?P<session>[0-9a-f]{16})/(?P<ino>[0-9]+)_(?P<number>[0-9]+)_[0-9]+_[0-9]+")
"""The format of `SliceObjects.name`. Objects with other names are never deleted."""
MAX_LISTED_NAMES: Final = 1000


@dataclass
class OrphanReport:
    """The objects that no slice refers to.

    Attributes:
        names: The first MAX_LISTED_NAMES orphaned objects.
        objects, bytes: The number and size of all orphaned objects.
        kept_objects, kept_bytes: The same for objects that may still be needed, or that Curve did not write.
    """

    names: list[str]
    objects: int = 0
    bytes: int = 0
    kept_objects: int = 0
    kept_bytes: int = 0


async def end_abandoned_sessions(cluster: Cluster, session: MaintenanceSession, partition_inos: list[int]) -> None:
    """End the sessions that have gone silent and are not mounts at the MDS, such as those of crashed workers.

    Raises CurveError.
    """
    name = session.filesystem.name
    for partition_ino in partition_inos:
        listed = (await session.metadata.query(partition_ino, ListSessions())).sessions
        if not (silent := {each.session for each in listed if not each.alive}):
            continue
        # A mount registers with the MDS before it starts its session, so this later reply includes every valid one.
        known = await cluster.mds.filesystems.Get(pb.NameRequest(name=name))
        for session_id in sorted(silent - {mount.id for mount in known.mounts}):
            await session.metadata.execute(partition_ino, EvictSession(session_id))


async def collect(session: MaintenanceSession, *, dry_run: bool = False) -> OrphanReport:
    """Check the file system, and then delete its orphaned objects unless `dry_run` is set.

    Deletion begins only after all metadata has been read and all stores have been listed.

    Raises:
        Corruption: The check has found a problem. An unreferenced object may then be the only copy of a file's data.
        CurveError: The metaservers or one of the object stores are unavailable.
    """
    report, name = OrphanReport([]), session.filesystem.name
    async with fsck.open_check(session.metadata, session.stores) as check:
        await session.stores.check_all()
        if problems := (await check.run()).problems:
            raise Corruption(
                f"orphaned objects were not deleted, because the file system check found {problems} problems",
                where=name,
                todo=f"Run `curve fs fsck {name}`, restore or delete the files that it lists, then retry",
            )
        for store_id, page in check.unreferenced_objects():
            orphans = {each: size for each, size in page.items() if _is_orphaned(check.partitions, each)}
            if orphans and not dry_run:
                await session.stores.client(store_id).delete(list(orphans))
            report.names = [*report.names, *orphans][:MAX_LISTED_NAMES]
            report.objects += len(orphans)
            report.bytes += sum(orphans.values())
            report.kept_objects += len(page) - len(orphans)
            report.kept_bytes += sum(page.values()) - sum(orphans.values())
    for partition_ino in () if dry_run else session.metadata.partition_inos:
        await session.metadata.execute(partition_ino, RecordOrphanScan())
    return report


def _is_orphaned(partitions: dict[int, Partition], name: str) -> bool:
    """Return whether an unreferenced object is of no further use. An unknown session may have just started."""
    parts = _OBJECT_NAME.fullmatch(name)
    if parts is None or (partition := partitions.get(int(parts["ino"]) >> INO_BITS)) is None:
        return False
    session = sessions.load(partition, int(parts["session"], 16))
    return not session.may_commit(int(parts["number"])) and partition.state.clock >= session.keep_objects_until
