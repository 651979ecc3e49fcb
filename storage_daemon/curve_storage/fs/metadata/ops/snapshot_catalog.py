"""The list of a file system's snapshots, which partition 0 keeps.

A snapshot has a name only while it is complete. Before that, and after its deletion, it is unnamed. An unnamed snapshot
that no session uses is abandoned. That is final, and the maintenance worker then removes its pages and its record.

A *session* is a maintenance worker or command that is connected to the file system. It uses a snapshot while it is
taking it or has *pinned* it, and stops when it unpins it or ends. The *pages* hold the snapshot's metadata (see
`snapshot_pages`).
"""

import errno
from typing import Final

import msgspec

from curve_storage.fs.metadata import keys, sessions
from curve_storage.fs.metadata.partition import Partition, fail
from curve_storage.fs.protocol.requests.base import Reply, encode
from curve_storage.fs.protocol.requests.snapshots import (
    BeginSnapshot,
    CommitSnapshot,
    DeleteSnapshot,
    ForgetSnapshot,
    ListSnapshots,
    PinSnapshot,
    SnapshotReply,
    SnapshotsReply,
    UnpinSnapshot,
)
from curve_storage.fs.protocol.snapshots import Snapshot
from curve_storage.units import MiB

_SNAPSHOTS_PER_PAGE: Final = 100
_MAX_REPLY_BYTES: Final = MiB

decode: Final = msgspec.msgpack.Decoder(Snapshot).decode


def begin(partition: Partition, session: int, request: BeginSnapshot) -> Reply:
    """Add a snapshot that the session is about to take to the catalog. It has no name until it is complete."""
    snapshot = msgspec.structs.replace(request.snapshot, sessions=[session])
    partition.put(_unnamed_key(snapshot.id), encode(snapshot))
    return Reply()


def commit(partition: Partition, session: int, request: CommitSnapshot) -> SnapshotReply:
    """Give a complete snapshot its name, unless that is taken. Reply with the snapshot that has the name."""
    snapshot = request.snapshot
    # This is no error, because the caller compares the existing snapshot with what it wanted, and may accept it.
    if (existing := find(partition, snapshot.name)) is not None:
        return SnapshotReply(snapshot=existing)
    begun = _load(partition, _unnamed_key(snapshot.id))
    # Unless this session is still taking the snapshot, it may be abandoned, and its pages partly removed.
    if begun is None or session not in begun.sessions:
        fail(errno.ESTALE)
    partition.delete(_unnamed_key(snapshot.id))
    partition.put(_named_key(snapshot.name), encode(snapshot))
    return SnapshotReply(snapshot=snapshot)


def delete(partition: Partition, request: DeleteSnapshot) -> Reply:
    """Delete a snapshot by removing its name. The maintenance worker removes the rest once no session uses it."""
    if (snapshot := find(partition, request.name)) is not None and snapshot.id == request.id:
        partition.delete(_named_key(snapshot.name))
        partition.put(_unnamed_key(snapshot.id), encode(snapshot))
    return Reply()


def pin(partition: Partition, session: int, request: PinSnapshot) -> SnapshotReply:
    """Keep a snapshot from being removed while the session uses it, even if it is deleted, and reply with it."""
    if (snapshot := find(partition, request.name)) is not None:
        snapshot.sessions = [*_open_sessions(partition, snapshot), session]
        partition.put(_named_key(snapshot.name), encode(snapshot))
    return SnapshotReply(snapshot=snapshot)


def unpin(partition: Partition, session: int, request: UnpinSnapshot) -> Reply:
    """Record that the session has stopped reading or taking a snapshot, which undoes one `pin` or `begin`."""
    for key in (_named_key(request.name), _unnamed_key(request.id)):
        snapshot = _load(partition, key)
        if snapshot is not None and snapshot.id == request.id and session in snapshot.sessions:
            snapshot.sessions.remove(session)
            partition.put(key, encode(snapshot))
    return Reply()


def forget(partition: Partition, request: ForgetSnapshot) -> Reply:
    """Remove the catalog record of a deleted or unfinished snapshot, after its stored metadata has been removed."""
    partition.delete(_unnamed_key(request.id))
    return Reply()


def find(partition: Partition, name: str) -> Snapshot | None:
    """Return the snapshot with this name, or None."""
    return _load(partition, _named_key(name))


def list_page(partition: Partition, query: ListSnapshots) -> SnapshotsReply:
    """Return one page of the complete snapshots or, with `unnamed`, of the unfinished and deleted ones.

    Sessions that have ended are left out of each snapshot's list of sessions.
    """
    kind = keys.UNNAMED_SNAPSHOT if query.unnamed else keys.SNAPSHOT
    reply = SnapshotsReply()
    size = 0
    for key, value in partition.scan(kind + query.after + b"\0", keys.prefix_end(kind), _SNAPSHOTS_PER_PAGE):
        snapshot = decode(value)
        snapshot.sessions = _open_sessions(partition, snapshot)
        reply.snapshots.append(snapshot)
        reply.next_after = key[1:]
        if (size := size + len(value)) > _MAX_REPLY_BYTES:
            break
    return reply


def _open_sessions(partition: Partition, snapshot: Snapshot) -> list[int]:
    return [each for each in snapshot.sessions if sessions.is_open(partition, each)]


def _load(partition: Partition, key: bytes) -> Snapshot | None:
    found = partition.get(key)
    return None if found is None else decode(found)


def _named_key(name: str) -> bytes:
    return keys.SNAPSHOT + name.encode()


def _unnamed_key(snapshot_id: int) -> bytes:
    return keys.key(keys.UNNAMED_SNAPSHOT, snapshot_id)
