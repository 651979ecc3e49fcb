"""Decide when the replicas of a new copyset may be created, and when it may get data. This module performs no I/O.

An empty replica that starts as a voter is safe only in a copyset without data. In any other, it could help to elect a
leader that lacks acknowledged writes. One stored flag, `CopysetRecord.established`, separates the two cases:

    established  A missing replica is                            The MDS places data in the copyset
    no           created as one of the initial voters            no
    yes          lost, and rebuilt by a change of the members    yes

The flag is set when every member has reported its replica. It is also set when a replica has a log entry, and each
member without a replica is offline, failed or lost.

The flag is never cleared, so only a backup can have an outdated one: the copyset may have got data, and other members,
after the backup was taken. A restore of the metadata therefore creates no voter, and does not end while a copyset is
unestablished. It sets the flag as soon as any replica has a log entry. If none has, and too few exist to elect a
leader, it gives the copyset up once every disk of its pool has reported or is lost (see `mds.rescue.survivors`). A
copyset with another ID then takes its place.
"""

from curve_storage.mds.state.records import CopysetRecord
from curve_storage.mds.state.tables import Tables
from curve_storage.mds.view import disks
from curve_storage.mds.view.reports import ClusterMonitor, OnlineState


def may_create_voters(tables: Tables, record: CopysetRecord) -> bool:
    """Return whether the members that lack a replica of a copyset may create an empty one that votes."""
    return not record.established and tables.restore is None


def may_establish(tables: Tables, monitor: ClusterMonitor, record: CopysetRecord, now: float) -> bool:
    """Return whether the creation of a copyset's initial replicas is over at the monotonic time `now`."""
    key = record.pool, record.id
    absent = set(record.members).difference(monitor.holders.get(key, ()))
    if not absent:
        return True
    if monitor.is_unused(key):
        return False
    if tables.restore is not None:
        return True
    # Wait for a member that is briefly down, because creating its replica is faster than rebuilding it.
    return all(
        member in tables.lost or disks.has_failed(monitor, member) or monitor.online(member, now) is OnlineState.OFFLINE
        for member in absent
    )
