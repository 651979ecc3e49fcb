"""The records that the MDS stores in etcd, and their encoding.

This module is a reference: it defines the fields, and each description names the module with the rules for changing
them. It has five sections:

    Volumes and snapshots      A volume is one `EntryRecord`, with a record for each segment, snapshot and session.
    Disks, pools and copysets  A segment names its copysets, and a copyset its chunkservers.
    File systems               A file system names the copysets of its partitions. Each mount has a record.
    The cluster                Its ID, counters and settings, and the state of a restore of the metadata.
    Encoding                   `encode` and `decode` convert a record to and from an etcd value.

Fields are stored by name and must never be renamed or removed. New fields need defaults. Fields written by a newer
version are preserved when a record is rewritten. Data that must stop an older version from leading goes into a new
table.

Many fields exist only for a *restore*, which rebuilds these records from a backup of etcd and from what the copysets
hold. The *instant restore* of one volume from its backup (`PendingRestore`) is unrelated. So is a *rescue*, in
which an administrator declares disks lost, and their copysets continue from a minority of replicas. The surviving
replica may lack acknowledged writes, so the administrator must later *accept* the rescue of each volume.
"""

import struct
from collections.abc import Sequence
from typing import Any

import crc32c
import msgspec

from curve_storage.crypto.encryption import WrappedKey
from curve_storage.errors import Corruption, NewerVersion
from curve_storage.model import volume_properties
from curve_storage.model.feature_level import OLDEST
from curve_storage.model.holder import Holder, NodeHolder, get_node_name
from curve_storage.model.pool_names import is_local_pool, machine_of
from curve_storage.model.volume_properties import VolumeProperties

ROOT_ID = 1
TRASH_ID = 2
FIRST_ENTRY_ID = 16
PREFIX = "state/"

_ENVELOPE = struct.Struct("<BBI")
_MAGIC = 0xC5
_VERSION = 1

# The values of `EntryRecord.status`.
CREATED = 0
DELETING = 1
"""The volume has been purged, and awaits its removal."""
CLONING = 2
"""The volume has a pending clone or rollback."""

# The kinds of pool: of chunkservers and of metaservers. They match `PoolKind` in mds.proto.
BLOCK = 0
META = 1

Place = tuple[int, str]
"""The (pool kind, pool name) of a daemon. Replicas move only between daemons that have both in common."""


class EtcdRecord(msgspec.Struct, frozen=True, kw_only=True):
    """The base class of all records. A record is immutable and is always replaced as a whole.

    Attributes:
        newer: Fields from a newer version that this version does not know.
    """

    newer: dict[str, Any] | msgspec.UnsetType = msgspec.UNSET

    @property
    def key(self) -> str:
        raise NotImplementedError


# ---- Volumes and snapshots
#
# A volume is allocated in *segments* of 1 GiB. A segment consists of *chunks* of 16 MiB, each stored by one copyset.
#
# Every write carries its volume's *snapshot number*, `sn`. Snapshot s consists of the writes with numbers up to s, so
# taking it raises the volume's number above s. The copysets learn the number and the list of snapshots from a versioned
# message, the *cut*.
#
# Every allocation of a segment gets a higher *serial number*, which is the leading part of its chunk IDs. A clone or
# rollback gives a volume new segments, all with one serial number. A segment is *born* at the volume's `sn` when it is
# allocated, and *dies* at the `sn` when it is replaced. The snapshots in between include it. For example (neither kind
# of number is consecutive):
#
#   Event                   `sn`  The volume's segment   Other records
#   A first write           0     serial 100, born 0
#   Snapshot 4 is taken     5     serial 100, born 0     snapshot 4
#   A rollback to it        9     serial 120, born 9     snapshot 4; segment 100 is held, and died at 9


class Origin(msgspec.Struct, frozen=True):
    """The source of a clone: a volume ID and a snapshot number, which is 0 if the volume itself was cloned."""

    volume: int
    sn: int
    name: str


class PendingClone(msgspec.Struct, frozen=True):
    """An unfinished clone of, or rollback to, snapshot number `sn` of `volume`.

    Attributes:
        serial: The serial number in the chunk IDs of all segments that it creates.
        generation: 0 unless a restore has interrupted the operation. Its chunks may then exist in two copysets, and
            those with the higher generation are valid. This is unrelated to `EntryRecord.generation`.
    """

    volume: int
    sn: int
    serial: int
    generation: int = 0


class PendingRestore(msgspec.Struct, frozen=True):
    """An unfinished instant restore, in which a volume is usable while it is being filled from a backup.

    `segments` is a little-endian bitmap of the segments that have data in the backup.
    """

    task: str
    backup: str
    segments: bytes

    def covers(self, index: int) -> bool:
        """Return whether the backup has data in the segment with this index."""
        byte, bit = divmod(index, 8)
        return byte < len(self.segments) and bool(self.segments[byte] & (1 << bit))


class SharedAttachment(msgspec.Struct, frozen=True):
    """The attachment of a shared volume to one of its nodes. See `volumes.sharing`.

    A shared volume is attached to several nodes, of which at most one, its *owner*, may write at a time.

    Attributes:
        epoch: The epoch at which the attachment began, which identifies it.
        explicit: Whether the node must ask for ownership before it writes.
        by: The component that requested the attachment.
        opened: Whether the node has opened the volume with this attachment.
    """

    epoch: int
    explicit: bool = False
    read_only: bool = False
    by: str = ""
    opened: bool = False


class EntryRecord(EtcdRecord, frozen=True, kw_only=True):
    """A volume or directory. Its path is derived from `parent` and `name`.

    Times are in milliseconds since 1970, and sizes are in bytes.

    Its name and state (see `volumes.namespace`):
        parent: The ID of its directory, or `TRASH_ID` if it is deleted.
        status: CREATED, CLONING, or DELETING once it has been *purged* from the trash, which cannot be undone.
        previous_path: The path before the last rename, which is used to recognize a retry of that rename.
        original_path: Its path before it was deleted. It is empty outside the trash.
        properties: Settings on which its data depends, such as the sector size. Every snapshot and copy has the same.

    Who may write to it (see `volumes.attachment`):
        holder: The only node or component that may write. For a shared volume, this is its current owner, if any.
        attached_by: The program that has attached the volume and will release it, if it has named itself.
        shared: The attachments of a shared volume, by node name. It is empty for all other volumes.
        epoch: Increases with each attachment or change of machine. Copysets reject clients with older ones.
        fenced_epoch: The epoch that every copyset with a segment of the volume is known to have committed.
        generation: Increases each time the volume is opened for writing. It is 0 at the start of an epoch.
        hosts: The machines that have written to the volume during this attachment, with the current one last.
        has_unnamed_writer: A client without a machine ID has opened the volume for writing after the last of `hosts`.
        attach_epoch: The epoch at which the attachment began, or 0 if that is the current epoch.
        lost_writer_until_ms: Until when a writer may still be writing whose session has expired or was replaced.

    For example, machines A and B have the same node name (real epochs and generations rise in larger steps):

        Event                                   epoch  attach_epoch  generation  hosts
        The volume is attached to that node.    5      0             0
        A opens it for writing.                 5      0             1           A
        A opens it for writing again.           5      0             2           A
        B opens it for writing.                 6      5             1           A, B

    Its snapshots (see `snapshots.taking`):
        sn: The snapshot number that writes must carry. It is 0 unless the volume is a clone or has had a snapshot.
        cut_version: The version of its cut, which increases when `sn` or the list of snapshots changes.
        sent_cut_version: The version whose contents all copysets of the volume are known to have.
        retired: The volume was purged, and the copysets have discarded the data that none of its snapshots includes.

    Where its data comes from (see `snapshots.pending_clones`):
        sources: The (volume ID, number) of each snapshot whose data the volume shares.
        flattening: The data that it shares with `sources` is being copied into it.
        origin: What it was cloned from. Unlike `sources`, this remains after flattening.
        pending_clone: The clone or rollback that must be completed before the volume can be used.
        first_serial: The serial number of its last completed clone or rollback. None of its segments has a lower one.
        last_source: The snapshot of that clone or rollback, as in `sources`. A rescue may have to repeat it.
        rollback_id: The ID of the last rollback request, which is used to recognize a retry.
        pending_restore: The instant restore that is filling the volume from a backup.

    Its encryption (see `key_records`):
        data_key: The key with which clients encrypt the volume, if they do. It is stored *wrapped*, which means
            encrypted with a master key. A clone has that of its source.
        key_version: Increases whenever `data_key` is wrapped again.

    After a rescue of one of its copysets (see `rescue.volumes`):
        needs_repair: Its copysets may lack its allocations, snapshots or key. It cannot be opened until they have them.
        rescued_sn: Its `sn` at the last rescue, at least 1. Older snapshots may have lost writes since they were read.
        rescued_ms: When that was, or 0 once an administrator has accepted that it may have lost writes.
        rescued_epoch: A number that tells the last rescue from earlier ones; usually the epoch that it began.
        accepted_sn: Its `sn` when a rescue was last accepted. Older snapshots may lack the administrator's repairs.
    """

    id: int
    parent: int
    name: str
    directory: bool = False
    owner: str = ""
    created_ms: int = 0
    size: int = 0
    pool: str = ""
    status: int = CREATED
    epoch: int = 1
    fenced_epoch: int = 1
    generation: int = 0
    holder: Holder | None = None
    attached_by: str = ""
    read_only_attach: bool = False
    shared: dict[str, SharedAttachment] = {}
    hosts: tuple[str, ...] = ()
    has_unnamed_writer: bool = False
    attach_epoch: int = 0
    lost_writer_until_ms: int = 0
    labels: dict[str, str] = {}
    iops: int = 0
    bytes_per_second: int = 0
    original_path: str = ""
    deleted_ms: int = 0
    previous_path: str = ""
    sn: int = 0
    cut_version: int = 0
    sent_cut_version: int = 0
    origin: Origin | None = None
    sources: tuple[tuple[int, int], ...] = ()
    pending_clone: PendingClone | None = None
    first_serial: int = 0
    flattening: bool = False
    retired: bool = False
    rollback_id: str = ""
    pending_restore: PendingRestore | None = None
    data_key: WrappedKey | None = None
    key_version: int = 0
    properties: VolumeProperties = volume_properties.DEFAULT
    last_source: tuple[int, int] | None = None
    needs_repair: bool = False
    rescued_sn: int = 0
    rescued_ms: int = 0
    rescued_epoch: int = 0
    accepted_sn: int = 0

    @property
    def is_deleted(self) -> bool:
        """Whether it is in the trash, or has been purged from it and awaits its removal."""
        return self.parent == TRASH_ID

    @property
    def holders(self) -> list[Holder]:
        """Everything that the volume is attached to: all nodes of a shared volume, and otherwise its one holder."""
        if self.shared:
            return [NodeHolder(node) for node in sorted(self.shared)]
        return [] if self.holder is None else [self.holder]

    @property
    def nodes(self) -> list[str]:
        """The nodes that the volume is attached to. Holders of other kinds are left out."""
        if self.shared:
            return sorted(self.shared)
        node = get_node_name(self.holder)
        return [node] if node else []

    def epoch_of(self, node: str) -> int:
        """Return the epoch at which the volume's attachment began. `node` selects one attachment of a shared volume."""
        if self.shared:
            return self.shared[node].epoch
        return self.attach_epoch or self.epoch

    def without_pending_clone(self) -> EntryRecord:
        """Return the volume as it is after its clone or rollback has reached all copysets."""
        status = CREATED if self.status == CLONING else self.status
        entry = msgspec.structs.replace(self, pending_clone=None, status=status)
        if (done := self.pending_clone) is None:
            return entry
        return msgspec.structs.replace(entry, first_serial=done.serial, last_source=(done.volume, done.sn))

    @property
    def key(self) -> str:
        return f"{PREFIX}entry/{self.id:016x}"


def pack_ids(ids: Sequence[int]) -> bytes:
    return struct.pack(f"<{len(ids)}I", *ids)


def unpack_ids(packed: bytes) -> tuple[int, ...]:
    return struct.unpack(f"<{len(packed) // 4}I", packed)


class SegmentRecord(EtcdRecord, frozen=True, kw_only=True):
    """An allocated segment of a volume.

    Its chunks have consecutive IDs, starting at `first_chunk`. `copysets` holds the copyset ID of each chunk as a
    little-endian 32-bit integer. Snapshots with a number below `born` do not include the segment.
    """

    volume: int
    index: int
    pool: int
    first_chunk: int
    copysets: bytes
    born: int = 0

    @property
    def key(self) -> str:
        return f"{PREFIX}segment/{self.volume:016x}/{self.index:08x}"

    def copyset_ids(self) -> tuple[int, ...]:
        return unpack_ids(self.copysets)

    def chunks(self) -> list[tuple[int, int]]:
        """Return the (chunk ID, copyset ID) of each chunk, in order of offset."""
        return [(self.first_chunk + i, copyset) for i, copyset in enumerate(self.copyset_ids())]

    def as_freed(self) -> FreedSegmentRecord:
        return FreedSegmentRecord(
            volume=self.volume, first_chunk=self.first_chunk, pool=self.pool, copysets=self.copysets
        )


class HeldSegmentRecord(EtcdRecord, frozen=True, kw_only=True):
    """A segment that a rollback has replaced. It is kept for the snapshots that include it.

    It is first `retired`, and becomes a `FreedSegmentRecord` when the last of those snapshots is gone.

    Attributes:
        died: The volume's snapshot number when the segment was replaced.
        retired: The copysets have discarded the data that no snapshot includes.
    """

    segment: SegmentRecord
    died: int
    retired: bool = False

    @property
    def key(self) -> str:
        return f"{PREFIX}held/{self.segment.volume:016x}/{self.segment.first_chunk:016x}"

    def belongs_to(self, sn: int) -> bool:
        """Return whether the snapshot with this number includes the segment."""
        return self.segment.born <= sn < self.died


class FreedSegmentRecord(EtcdRecord, frozen=True, kw_only=True):
    """A segment that is out of use. Its chunks are deleted when the volume is removed."""

    volume: int
    first_chunk: int
    pool: int
    copysets: bytes

    @property
    def key(self) -> str:
        return f"{PREFIX}freed/{self.volume:016x}/{self.first_chunk:016x}"


class SnapshotRecord(EtcdRecord, frozen=True, kw_only=True):
    """A snapshot of a volume. It is stored only after every copyset has taken it.

    A snapshot that is deleted while clones share its data goes through these states:

        hidden  readable  Users see it  The copysets keep
        no      yes       yes           all of its data
        yes     yes       no            all of its data, because a clone of it is still being created
        yes     no        no            only the data that its clones read

    Attributes:
        group: The name of the group of snapshots of several volumes with which it was taken, or "".
        flushed: No write from before the snapshot can have remained in a node's cache.
        first_serial, end_serial: For a restore: it includes the segments with first_serial <= serial < end_serial.
        group_cuts: For a restore: the (volume ID, `sent_cut_version`) of each volume of its group, just after the group
            was taken. With (17, 8), a volume 17 that is restored at version 6 lacks its part of the group.
    """

    volume: int
    name: str
    sn: int = 0
    size: int = 0
    created_ms: int = 0
    group: str = ""
    flushed: bool = False
    labels: dict[str, str] = {}
    hidden: bool = False
    readable: bool = True
    first_serial: int = 0
    end_serial: int = 0
    group_cuts: tuple[tuple[int, int], ...] = ()

    @property
    def key(self) -> str:
        return f"{PREFIX}snapshot/{self.volume:016x}/{self.sn:08x}"


class HomeRecord(EtcdRecord, frozen=True, kw_only=True):
    """Lists the copysets (homes) that keep a copy of a volume's metadata (its facts) in case etcd is lost.

    The record outlives the volume while one of these copysets is down. See `volumes.facts`.

    Attributes:
        copysets: The (pool ID, copyset ID) of every copyset that may have a version of them.
        version: The version that was last recorded.
        digest: The hash of that version.
    """

    volume: int
    copysets: tuple[tuple[int, int], ...] = ()
    version: int = 0
    digest: bytes = b""

    @property
    def key(self) -> str:
        return f"{PREFIX}home/{self.volume:016x}"


class SessionRecord(EtcdRecord, frozen=True, kw_only=True):
    """A client's session on an open volume. See `volumes.sessions`.

    Attributes:
        epoch, generation: Those of the volume when it was opened.
        opener, attempt: Identify the client and number its attempts to open, so that a retry is recognized.
    """

    id: str
    volume: int
    write: bool
    epoch: int
    generation: int
    client: str = ""
    opener: int = 0
    attempt: int = 0

    @property
    def key(self) -> str:
        return f"{PREFIX}session/{self.volume:016x}/{self.id}"


# ---- Disks, pools and copysets


class ChunkServerRecord(EtcdRecord, frozen=True, kw_only=True):
    """A registered chunkserver or metaserver.

    It corresponds to one disk, unless several processes serve that disk. Each then has a record, and they agree in
    their server, zone, pool, administrative state and disk failures.

    Attributes:
        secret: The secret in the disk's identity file.
        admin: Whether it is in use, being drained or retired, as an `AdminState` of mds.proto.
        confirmed: The daemon has presented the secret once, so registrations without it are rejected.
        disk_failures: The times of recent disk failures, in milliseconds since 1970.
        disk_failure: The error message of the latest failure.
        forgiven_ms: Failures up to this time are ignored, because an administrator has reactivated the disk.
        level: The highest feature level that the daemon supports.
        server: The server name in its registration, from which `machine` is derived.
        pool: The name of its pool, which need not exist yet. It never changes.
        kind: The kind of that pool, BLOCK or META.
        kept_ms: A recent value of the age counter on the disk, by which a disk that was reverted to an older copy of
            itself is recognized; see `topology.disk_rollback`.
        process: Its number among the processes of its disk.
        first_process_id: The ID of the first of those, or 0 if it is the first.
        name: The daemon's configured name. An empty disk in the place of this one registers with the same.
        lost: An administrator has declared the disk lost, which cannot be undone. It is also retired; see `rescue`.
        is_loss_handled: No copyset has needed a rescue any more since that declaration, so it permits no further one.
    """

    id: int
    uuid: str
    secret: str
    address: str
    server: str
    zone: str
    pool: str
    disk_type: str = ""
    disk_path: str = ""
    capacity: int = 0
    version: str = ""
    admin: int = 0
    confirmed: bool = False
    disk_failures: tuple[int, ...] = ()
    disk_failure: str = ""
    forgiven_ms: int = 0
    level: int = OLDEST
    kind: int = BLOCK
    kept_ms: int = 0
    process: int = 1
    first_process_id: int = 0
    name: str = ""
    lost: bool = False
    is_loss_handled: bool = False

    @property
    def disk_id(self) -> int:
        """The ID under which administrators see its disk."""
        return self.first_process_id or self.id

    @property
    def is_first_process(self) -> bool:
        """Whether it is the first or only process of its disk."""
        return not self.first_process_id

    @property
    def place(self) -> Place:
        return self.kind, self.pool

    @property
    def is_local(self) -> bool:
        return is_local_pool(self.pool)

    @property
    def machine(self) -> str:
        """The name of the physical machine."""
        return machine_of(self.server, self.zone)

    @property
    def key(self) -> str:
        return f"{PREFIX}chunkserver/{self.id:08x}"


class PoolRecord(EtcdRecord, frozen=True, kw_only=True):
    """A pool: copysets with the same number of replicas, on the daemons that have registered with its name.

    Attributes:
        complete: All of its copysets are stored. Otherwise a repeated creation request resumes the work.
        kind: BLOCK or META.
        scatter_width: The lowest scatter width among its chunkservers when it was created. A chunkserver's scatter
            width is the number of others with which it shares a copyset.
        grows: It gets more copysets as chunkservers are added; see `pool_growth`.
        zones: The number of zones that each of its copysets must span.
        requested_scatter: The scatter width that was asked for, or 0.
        deleting: Its deletion has begun, and nothing new is placed in it.
    """

    id: int
    name: str
    replicas: int
    copysets: int
    scatter_width: int
    zones: int
    complete: bool = False
    requested_scatter: int = 0
    grows: bool = False
    kind: int = BLOCK
    deleting: bool = False
    deleted: bool = False
    """The pool has been deleted, and this record is only a tombstone; see `pool_deletion`."""

    @property
    def place(self) -> Place:
        return self.kind, self.name

    @property
    def is_local(self) -> bool:
        return is_local_pool(self.name)

    @property
    def key(self) -> str:
        return f"{PREFIX}pool/{self.id:08x}"


EPOCH_JUMP = 1000
"""How far a rescue raises a membership's epoch, to exceed any that the lost members can reach on their own."""


class PendingRescue(msgspec.Struct, frozen=True):
    """The decision that `survivor` becomes the only voter of a copyset, with this membership epoch and Raft term.

    `is_fenced` is set once the copyset's volumes have new epochs, and the mounts of its file systems are ended.
    `survivor` and `epoch` are 0 if the takeover has already happened, and a restore of the metadata has found that out.
    """

    survivor: int
    epoch: int
    term: int
    is_fenced: bool = False


class CopysetRecord(EtcdRecord, frozen=True, kw_only=True):
    """A copyset: one Raft group in a pool.

    Attributes:
        members: The voters in the newest configuration that a leader has reported.
        epoch: The epoch of that configuration.
        established: Its creation is over, and it may get data. From then on a missing replica counts
            as lost, and is never recreated as a voter. See `topology.new_copysets`.
        rescue: Its unfinished rescue. The survivor has taken over once `epoch` has reached that of the rescue.
    """

    pool: int
    id: int
    members: tuple[int, ...]
    epoch: int = 1
    established: bool = False
    rescue: PendingRescue | None = None

    @property
    def key(self) -> str:
        return f"{PREFIX}copyset/{self.pool:08x}/{self.id:08x}"


class LostCopysetRecord(EtcdRecord, frozen=True, kw_only=True):
    """What remains of a copyset that had no surviving replica, until its pool is deleted. See `lost_copysets`.

    Attributes:
        successor: The ID of the empty copyset that has taken its place in the pool, or 0 if there is none yet.
        has_unknown_contents: It was given up during a restore of the metadata, which has yet to report that it may have
            had segments that the records lack.
    """

    pool: int
    id: int
    successor: int = 0
    has_unknown_contents: bool = False

    @property
    def key(self) -> str:
        return f"{PREFIX}lost/{self.pool:08x}/{self.id:08x}"


# ---- File systems


class FilesystemRecord(EtcdRecord, frozen=True, kw_only=True):
    """A file system.

    Attributes:
        store: Its first object store; see `objectstore.location`.
        prefix: The common prefix of its object names.
        partitions: The (pool ID, copyset ID) of each metadata partition, by partition number.
        pending_partitions: How many of the last `partitions` are only reserved, and perhaps not formatted yet.
        status: The `FilesystemStatus` of filesystems.proto.
        nodes: The nodes whose certificates may mount it.
        store_table: A copy of the encoded list of all its object stores (`StoreTable`).
        added_store_options: The options of the stores other than the first, by location.
        data_key: The key with which clients encrypt the contents of files, if they do.
        key_version: Increases whenever `data_key` is wrapped again; see `key_records`.
        ended_mounts: The mounts that its last rescue has ended.
        rescued_ms: As in `EntryRecord`.
        history: A random number from the last rescue of it or its object stores, or from a later restore. It makes
            nodes discard their disk caches, and the worker check the copies that a drain has made.
    """

    id: int
    name: str
    store: str
    prefix: str
    partitions: tuple[tuple[int, int], ...]
    pending_partitions: int = 0
    store_options: dict[str, str] = {}
    status: int = 0
    created_ms: int = 0
    nodes: tuple[str, ...] = ()
    store_table: bytes = b""
    added_store_options: dict[str, dict[str, str]] = {}
    data_key: WrappedKey | None = None
    key_version: int = 0
    ended_mounts: tuple[int, ...] = ()
    rescued_ms: int = 0
    history: int = 0

    @property
    def key(self) -> str:
        return f"{PREFIX}filesystem/{self.id:08x}"


class MountRecord(EtcdRecord, frozen=True, kw_only=True):
    """One mount of a file system on a node. The client chooses the ID.

    Attributes:
        node: It is empty if a restore has recreated the record, and the mount has not contacted the MDS since.
        unverified: The mount does not get the data key, because its node may be an impostor. After a restore, any node
            can claim a mount by its ID, which is not secret. The flag is set until `node` is listed in
            `FilesystemRecord.nodes`, the nodes that may mount the file system.
    """

    id: int
    filesystem: int
    node: str
    path: str
    read_only: bool = False
    mounted_ms: int = 0
    unverified: bool = False

    @property
    def key(self) -> str:
        return f"{PREFIX}mount/{self.id:016x}"


# ---- The cluster


class CounterRecord(EtcdRecord, frozen=True, kw_only=True):
    """A persistent counter. IDs below `reserved` may already have been issued."""

    name: str
    reserved: int

    @property
    def key(self) -> str:
        return f"{PREFIX}counter/{self.name}"


class ClusterRecord(EtcdRecord, frozen=True, kw_only=True):
    """The identity of the cluster and the version history of its metadata. See `topology.metadata_version`.

    The version (*stamp*) is a counter that grows as the metadata changes. Chunkservers remember the last one that they
    saw. If one reports a version that is not in this history, etcd has lost changes, and the MDS refuses to serve.

    Attributes:
        terms: The history: the most recent MDS leadership terms, each as its random ID and its first version.
        settled: The loss of versions up to this one has been accepted, for example by a restore. A chunkserver that
            reports such a version no longer stops the MDS.
        restored_ms: When the last restore finished, in milliseconds since 1970.
    """

    cluster_id: str
    created_ms: int = 0
    segment_size: int = 0
    chunk_size: int = 0
    terms: tuple[tuple[int, int], ...] = ()
    settled: int = 0
    restored_ms: int = 0

    @property
    def key(self) -> str:
        return f"{PREFIX}cluster/id"


class LevelRecord(EtcdRecord, frozen=True, kw_only=True):
    """The cluster's feature level, which is stored only once it has been raised."""

    level: int

    @property
    def key(self) -> str:
        return f"{PREFIX}level/cluster"


class SchedulerRecord(EtcdRecord, frozen=True, kw_only=True):
    """An administrator's override that enables or disables a scheduler, regardless of the configuration."""

    name: str
    enabled: bool

    @property
    def key(self) -> str:
        return f"{PREFIX}scheduler/{self.name}"


class RestoreRecord(EtcdRecord, frozen=True, kw_only=True):
    """Marks the other records as coming from a backup and not yet safe to serve. See `mds.restore`.

    Attributes:
        id: The ID of the restore request.
        loading: The records of the backup have not all been written yet.
    """

    id: int
    loading: bool = False

    @property
    def key(self) -> str:
        return f"{PREFIX}restore/cluster"


class FindingRecord(EtcdRecord, frozen=True, kw_only=True):
    """Something that a restore has found and an administrator must review. See `restore_findings`.

    Attributes:
        id: The ID of the affected volume, pool, chunkserver or file system.
        partitions, store_table, key_record: The partitions, the object stores and the wrapped data key that the
            metaservers have for a file system without a record.
        lacks_key: The file system is encrypted, but partition 0, which has its key record, is lost.
        ended_mounts: As in `FilesystemRecord`.
    """

    kind: str
    id: int
    message: str
    partitions: tuple[tuple[int, int], ...] = ()
    store_table: bytes = b""
    key_record: bytes = b""
    lacks_key: bool = False
    ended_mounts: tuple[int, ...] = ()

    @property
    def key(self) -> str:
        return f"{PREFIX}finding/{self.kind}/{self.id:016x}"


# ---- Encoding
#
# A key has the form `state/<table>/<hex id>[/<hex id>]`. IDs have a fixed width, so that keys sort by ID. A value is:
#
#   magic (1 byte) | envelope version (1 byte) | CRC32C (4 bytes, little-endian) | the fields as a MessagePack map
#
# The checksum also covers the version and the key, so a value that is stored under the wrong key is detected too.

TABLES: dict[str, type[EtcdRecord]] = {
    "entry": EntryRecord,
    "segment": SegmentRecord,
    "freed": FreedSegmentRecord,
    "held": HeldSegmentRecord,
    "snapshot": SnapshotRecord,
    "home": HomeRecord,
    "session": SessionRecord,
    "chunkserver": ChunkServerRecord,
    "pool": PoolRecord,
    "copyset": CopysetRecord,
    "lost": LostCopysetRecord,
    "filesystem": FilesystemRecord,
    "mount": MountRecord,
    "counter": CounterRecord,
    "cluster": ClusterRecord,
    "level": LevelRecord,
    "scheduler": SchedulerRecord,
    "restore": RestoreRecord,
    "finding": FindingRecord,
}

_encoder = msgspec.msgpack.Encoder()
_decoders: dict[str, msgspec.msgpack.Decoder[Any]] = {
    name: msgspec.msgpack.Decoder(cls) for name, cls in TABLES.items()
}
# The number of fields that this version stores for each table. `newer` is not stored as a field of its own.
_FIELDS = {name: len(cls.__struct_fields__) - 1 for name, cls in TABLES.items()}


def _count_fields(body: memoryview) -> int:
    """Return the number of entries in an encoded MessagePack map."""
    # A small map has the count in its first byte (0x80 to 0x8F). A larger one has it in the next two.
    return body[0] & 0x0F if body[0] >> 4 == 8 else int.from_bytes(body[1:3], "big")


def _checksum(version: int, key: str, body: bytes | memoryview) -> int:
    """Return a record's CRC32C. It covers the version, so that a newer format can be told from corruption."""
    return int(crc32c.crc32c(body, crc32c.crc32c(bytes((version,)) + key.encode())))


def encode(record: EtcdRecord) -> bytes:
    """Encode a record as an etcd value, including any fields that a newer version has added."""
    if isinstance(record.newer, dict):
        fields = msgspec.structs.asdict(record)
        body = _encoder.encode({**fields.pop("newer"), **fields})
    else:
        body = _encoder.encode(record)
    crc = _checksum(_VERSION, record.key, body)
    return _ENVELOPE.pack(_MAGIC, _VERSION, crc) + body


def decode(key: str, value: bytes) -> EtcdRecord:
    """Decode and verify an etcd value.

    Raises:
        Corruption: The value is damaged or belongs to another key.
        NewerVersion: The value is intact, but this version does not know its format or its table.
    """
    body = _open_envelope(key, value)
    table = key.removeprefix(PREFIX).split("/", 1)[0]
    if table not in _decoders:
        raise _newer_error(key, f"a table {table!r}")
    try:
        record: EtcdRecord = _decoders[table].decode(body)
        # Fields are never removed, so only a record with more of them can have unknown ones. This test spares all
        # others a second decoding.
        if _count_fields(body) > _FIELDS[table]:
            known = record.__struct_fields__
            every = msgspec.msgpack.decode(body)
            record = msgspec.structs.replace(record, newer={k: v for k, v in every.items() if k not in known})
    except msgspec.MsgspecError as error:
        # A volume property that only a newer version knows also fails to decode, but is not corruption.
        volume_properties.raise_if_newer(error, key)
        raise _corrupt_error(key, str(error)) from error
    if record.key != key:
        raise _corrupt_error(key, f"the record is stored under the wrong etcd key; it belongs to the key {record.key}")
    return record


def _open_envelope(key: str, value: bytes) -> memoryview:
    """Verify the header of an etcd value, and return the encoded fields that follow it."""
    if len(value) < _ENVELOPE.size:
        raise _corrupt_error(key, f"the value is only {len(value)} bytes long, shorter than a record header")
    magic, version, crc = _ENVELOPE.unpack_from(value)
    if magic != _MAGIC:
        raise _corrupt_error(key, "the magic byte is wrong")
    body = memoryview(value)[_ENVELOPE.size :]
    if _checksum(version, key, body) != crc:
        raise _corrupt_error(key, "the checksum does not match")
    if version != _VERSION:
        raise _newer_error(key, f"a record of format {version}")
    return body


def _corrupt_error(key: str, why: str) -> Corruption:
    return Corruption(
        f"a metadata record in etcd is corrupt: {why}",
        where=key,
        todo="The MDS does not serve corrupt metadata. Do not delete the key. Start any etcd members that "
        "are down, because one may have an intact copy. Otherwise start an empty etcd and restore a "
        "backup: curve metadata restore FILE",
    )


def _newer_error(key: str, what: str) -> NewerVersion:
    return NewerVersion(
        f"the metadata in etcd contains {what}, which this version of the MDS does not support",
        where=key,
        todo="Run the version of the MDS that wrote it, or a newer one. Do not modify the key",
    )
