"""What the MDS keeps in etcd: one record type per table, its key, and the envelope every value has.

Key: `state/<table>/<hex id>[/<hex id>]`, fixed width, so that ranges are ordered by id. Value: magic byte, envelope
version, CRC32C (little-endian) of key and body, body = MessagePack map. The key is under the CRC, so a value that was
copied to another key is found as well. Fields added later get defaults; those of a newer version are kept and written
back. Fields are never removed, and a record that an older version must not take part with goes into a table of its own.
"""

from __future__ import annotations

import struct
from collections.abc import Sequence
from typing import Any

import crc32c
import msgspec

from curve_storage.errors import Corruption, NewerVersion

ROOT_ID = 1
RECYCLE_ID = 2
FIRST_ENTRY_ID = 16
PREFIX = "state/"

_ENVELOPE = struct.Struct("<BBI")
_MAGIC = 0xC5
_VERSION = 1

CREATED = 0
DELETING = 1
BLOCK = 0
"""Of proto PoolKind: what a record is whose writer knew no kinds."""
META = 1


Place = tuple[int, str]
"""Kind and physical pool: replicas move only between daemons that have both in common."""


class Record(msgspec.Struct, frozen=True, kw_only=True):
    """Base of all records: immutable, replaced as a whole. newer: fields that this version does not know."""

    newer: dict[str, Any] | msgspec.UnsetType = msgspec.UNSET

    @property
    def key(self) -> str:
        raise NotImplementedError


class Entry(Record, frozen=True, kw_only=True):
    """A directory or a volume. `parent` and `name` are its place; paths are derived.

    epoch: attach epoch; fenced_epoch: the epoch that every copyset with a segment of the volume is known to have.
    generation: number of OpenVolume for writing in this epoch. previous_path: where the last rename took it from, so
    that a repeated rename is recognised. hosts: machines that wrote to it in this attachment, the present one last;
    attach_epoch: the epoch that the attachment began with, 0: the present one. Times in milliseconds since 1970, sizes
    in bytes.
    """

    id: int
    parent: int
    name: str
    directory: bool = False
    owner: str = ""
    created_ms: int = 0
    size: int = 0
    poolset: str = ""
    status: int = CREATED
    epoch: int = 1
    fenced_epoch: int = 1
    generation: int = 0
    attached_node: str = ""
    read_only_attach: bool = False
    hosts: tuple[str, ...] = ()
    attach_epoch: int = 0
    labels: dict[str, str] = {}
    iops: int = 0
    bytes_per_second: int = 0
    original_path: str = ""
    deleted_ms: int = 0
    previous_path: str = ""

    @property
    def key(self) -> str:
        return f"{PREFIX}entry/{self.id:016x}"


class Segment(Record, frozen=True, kw_only=True):
    """One allocated segment. Its chunks have the ids first_chunk, first_chunk + 1, …; `copysets` holds each one's
    copyset id as u32 little-endian."""

    volume: int
    index: int
    pool: int
    first_chunk: int
    copysets: bytes

    @property
    def key(self) -> str:
        return f"{PREFIX}segment/{self.volume:016x}/{self.index:08x}"

    def copyset_ids(self) -> tuple[int, ...]:
        return unpack_ids(self.copysets)

    def chunks(self) -> list[tuple[int, int]]:
        """(chunk id, copyset id) in order of offset."""
        return [(self.first_chunk + i, copyset) for i, copyset in enumerate(self.copyset_ids())]


def pack_ids(ids: Sequence[int]) -> bytes:
    return struct.pack(f"<{len(ids)}I", *ids)


def unpack_ids(packed: bytes) -> tuple[int, ...]:
    return struct.unpack(f"<{len(packed) // 4}I", packed)


class Freed(Record, frozen=True, kw_only=True):
    """A segment that its volume gave back. Its chunk ids are deleted on the chunkservers again when the volume goes."""

    volume: int
    first_chunk: int
    pool: int
    copysets: bytes

    @property
    def key(self) -> str:
        return f"{PREFIX}freed/{self.volume:016x}/{self.first_chunk:016x}"


class Session(Record, frozen=True, kw_only=True):
    id: str
    volume: int
    write: bool
    epoch: int
    generation: int
    client: str = ""
    opened_ms: int = 0
    opener: int = 0
    attempt: int = 0
    level: int = 0

    @property
    def key(self) -> str:
        return f"{PREFIX}session/{self.volume:016x}/{self.id}"


class ChunkServerRecord(Record, frozen=True, kw_only=True):
    """secret: what the disk's identity file must present. confirmed: it has presented it once, so that a registration
    without the secret is refused from then on. admin: proto AdminState. level: the feature level it knows.
    disk_failures: when the disk failed lately, in milliseconds since 1970, and what it last said; forgiven_ms: failures
    up to then do not count any more. kind: proto PoolKind, of the pools it can serve. kept_ms: an age that was
    on the disk, see `set_back`."""

    id: int
    uuid: str
    secret: str
    address: str
    server: str
    zone: str
    physical_pool: str
    poolset: str
    disk_type: str = ""
    disk_path: str = ""
    capacity: int = 0
    version: str = ""
    admin: int = 0
    confirmed: bool = False
    disk_failures: tuple[int, ...] = ()
    disk_failure: str = ""
    forgiven_ms: int = 0
    level: int = 0
    kind: int = BLOCK
    kept_ms: int = 0

    @property
    def place(self) -> Place:
        return self.kind, self.physical_pool

    @property
    def machine(self) -> str:
        """A server has one zone: a machine that stands in for several is `<machine>-zone1` in `zone1` and so on."""
        pretended = self.zone.startswith("zone") and self.zone[4:].isdecimal()
        return self.server.removesuffix(f"-{self.zone}") if pretended else self.server

    @property
    def key(self) -> str:
        return f"{PREFIX}chunkserver/{self.id:08x}"


class PoolRecord(Record, frozen=True, kw_only=True):
    """A logical pool. complete: all its copysets are stored (a creation that was cut short is taken up again). kind:
    proto PoolKind."""

    id: int
    name: str
    physical_pool: str
    poolset: str
    replicas: int
    copysets: int
    scatter_width: int
    zones: int
    complete: bool = False
    requested_copysets: int = 0
    requested_scatter: int = 0
    kind: int = BLOCK
    deleting: bool = False
    deleted: bool = False
    """The record is only a tombstone; see `pool_deletion`."""

    @property
    def place(self) -> Place:
        return self.kind, self.physical_pool

    @property
    def key(self) -> str:
        return f"{PREFIX}pool/{self.id:08x}"


class CopysetRecord(Record, frozen=True, kw_only=True):
    """epoch, members: the newest configuration a leader has reported. established: every first member has reported its
    replica once; from then on a missing replica is a lost one and is never made again with the voters it had."""

    pool: int
    id: int
    members: tuple[int, ...]
    epoch: int = 1
    established: bool = False

    @property
    def key(self) -> str:
        return f"{PREFIX}copyset/{self.pool:08x}/{self.id:08x}"


class FilesystemRecord(Record, frozen=True, kw_only=True):
    """store, store_options, prefix: where its objects are, see `objectstore.location`. partitions: (pool, copyset) of
    each, by its number. status: proto FilesystemStatus. nodes: those whose certificates may mount it."""

    id: int
    name: str
    store: str
    prefix: str
    partitions: tuple[tuple[int, int], ...]
    store_options: dict[str, str] = {}
    status: int = 0
    created_ms: int = 0
    nodes: tuple[str, ...] = ()

    @property
    def key(self) -> str:
        return f"{PREFIX}filesystem/{self.id:08x}"


class MountRecord(Record, frozen=True, kw_only=True):
    id: int
    filesystem: int
    node: str
    path: str
    read_only: bool = False
    mounted_ms: int = 0

    @property
    def key(self) -> str:
        return f"{PREFIX}mount/{self.id:016x}"


class Counter(Record, frozen=True, kw_only=True):
    """Ids below `reserved` may have been given out."""

    name: str
    reserved: int

    @property
    def key(self) -> str:
        return f"{PREFIX}counter/{self.name}"


class ClusterRecord(Record, frozen=True, kw_only=True):
    """terms: the newest terms of leadership, (random id, first stamp) each; settled: what chunkservers have seen up to
    this stamp and these metadata lack was given up. See mds.lineage. restored_ms: when a restore last ended."""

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


class LevelRecord(Record, frozen=True, kw_only=True):
    """The cluster's feature level, once it is above the oldest. Release 0.1 refuses to lead where there is one."""

    level: int

    @property
    def key(self) -> str:
        return f"{PREFIX}level/cluster"


class SchedulerRecord(Record, frozen=True, kw_only=True):
    """A scheduler switched by hand; without one the configuration decides."""

    name: str
    enabled: bool

    @property
    def key(self) -> str:
        return f"{PREFIX}scheduler/{self.name}"


class RestoreRecord(Record, frozen=True, kw_only=True):
    """The other records are from a backup, and not fit to be served yet, see `mds.restore`. id: of the request.
    loading: not all of them are there."""

    id: int
    loading: bool = False
    skip_unreachable: bool = False

    @property
    def key(self) -> str:
        return f"{PREFIX}restore/cluster"


class Finding(Record, frozen=True, kw_only=True):
    """See `mds.restore.findings`. id: of what it is about. partitions: of a file system without a record."""

    kind: str
    id: int
    message: str
    partitions: tuple[tuple[int, int], ...] = ()

    @property
    def key(self) -> str:
        return f"{PREFIX}finding/{self.kind}/{self.id:016x}"


TABLES: dict[str, type[Record]] = {
    "entry": Entry,
    "segment": Segment,
    "freed": Freed,
    "session": Session,
    "chunkserver": ChunkServerRecord,
    "pool": PoolRecord,
    "copyset": CopysetRecord,
    "filesystem": FilesystemRecord,
    "mount": MountRecord,
    "counter": Counter,
    "cluster": ClusterRecord,
    "level": LevelRecord,
    "scheduler": SchedulerRecord,
    "restore": RestoreRecord,
    "finding": Finding,
}

_encoder = msgspec.msgpack.Encoder()
_decoders: dict[str, msgspec.msgpack.Decoder[Any]] = {
    name: msgspec.msgpack.Decoder(cls) for name, cls in TABLES.items()
}
_FIELDS = {name: len(cls.__struct_fields__) - 1 for name, cls in TABLES.items()}


def _fields(body: memoryview) -> int:
    """How many fields a MessagePack map has."""
    return body[0] & 0x0F if body[0] >> 4 == 8 else int.from_bytes(body[1:3], "big")


def _checksum(version: int, key: str, body: bytes | memoryview) -> int:
    """From version 2 on it covers the version, too: so a newer one is told from a flipped bit."""
    seed = 0 if version == 1 else crc32c.crc32c(bytes((version,)))
    return int(crc32c.crc32c(body, crc32c.crc32c(key.encode(), seed)))


def encode(record: Record) -> bytes:
    if isinstance(record.newer, dict):
        fields = msgspec.structs.asdict(record)
        body = _encoder.encode({**fields.pop("newer"), **fields})
    else:
        body = _encoder.encode(record)
    crc = _checksum(_VERSION, record.key, body)
    return _ENVELOPE.pack(_MAGIC, _VERSION, crc) + body


def decode(key: str, value: bytes) -> Record:
    """Raises Corruption naming the key when anything about the value is not as it was written, NewerVersion when it is,
    but by a version with records that are not known here."""

    def corrupt(why: str) -> Corruption:
        return Corruption(
            f"a metadata record in etcd is damaged: {why}",
            where=key,
            todo="Start members of etcd that are down, one may have an intact copy. The MDS does not serve on damaged "
            "metadata. Do not delete the key. Else start etcd empty, and restore a backup: curve metadata restore FILE",
        )

    def newer(what: str) -> NewerVersion:
        return NewerVersion(
            f"the metadata in etcd hold {what}, which this version of the MDS does not know",
            where=key,
            todo="Run the version of the MDS that wrote it, or a newer one. Leave the key as it is",
        )

    table = key.removeprefix(PREFIX).split("/", 1)[0]
    if len(value) < _ENVELOPE.size:
        raise corrupt(f"{len(value)} bytes are too few")
    magic, version, crc = _ENVELOPE.unpack_from(value)
    if magic != _MAGIC:
        raise corrupt("it does not start as a record does")
    body = memoryview(value)[_ENVELOPE.size :]
    if _checksum(version, key, body) != crc:
        raise corrupt("the checksum does not match")
    if version != _VERSION:
        raise newer(f"a record of format {version}")
    if table not in _decoders:
        raise newer(f"a table {table!r}")
    try:
        record: Record = _decoders[table].decode(body)
        if _fields(body) > _FIELDS[table]:
            known = record.__struct_fields__
            every = msgspec.msgpack.decode(body)
            record = msgspec.structs.replace(record, newer={k: v for k, v in every.items() if k not in known})
    except msgspec.MsgspecError as error:
        raise corrupt(str(error)) from error
    if record.key != key:
        raise corrupt(f"it says it belongs to {record.key}")
    return record
