"""Samples of what is sent over the network or stored outside the cluster's disks."""

import asyncio
import io
import json
import tempfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import SimpleNamespace
from typing import Any

from curve_csi.block import volume_id as block_id
from curve_csi.block.snapshots import ids as block_snapshots
from curve_csi.fs import volume_id as fs_id
from curve_csi.fs.snapshots import ids as fs_snapshots
from curve_csi.snapshots import claims, handles
from curve_kube.objects.decoding import from_manifest
from curve_kube.objects.storage import PersistentVolumeClaim
from curve_kubectl import restore_sources
from curve_storage.block.chunkserver.copyset import commands, raft_snapshot_delta
from curve_storage.block.chunkserver.copyset.raft_snapshot_delta import ReceiverState, SnapshotDelta
from curve_storage.clock import ManualClock
from curve_storage.consensus.api import Membership, SnapshotPiece
from curve_storage.consensus.entry import COMMAND, CONFIG, LogEntry, pack_membership, unpack_membership
from curve_storage.consensus.host import codec
from curve_storage.consensus.raft.messages import APPEND, Message
from curve_storage.coordination import snapshot
from curve_storage.coordination.etcd import EtcdClient
from curve_storage.crypto import keyring
from curve_storage.crypto.encryption import Sealer
from curve_storage.diagnosis import bundle
from curve_storage.diagnosis.model import ClusterState, Volume
from curve_storage.errors import NotLeader
from curve_storage.fs.metaserver.kv_store import KvStore, shared_cache
from curve_storage.fs.metaserver.raft_snapshot import DATABASE, ReplicaSink, ReplicaSource
from curve_storage.mds.state import records
from curve_storage.snapshotclone.store.metadata_store import MetadataStore
from curve_storage.units import MiB
from curve_storage.wire import frame, messages, replica_reads, status, tickets, token, write_tickets
from curve_storage.wire.connection import FrameConnection
from curve_storage.wire.messages import ChunkMeta, MessageType
from tests.formats.clusters import MASTER_KEYS
from tests.formats.sample import Sample
from tests.support import frames
from tests.support.etcd_cluster import EtcdCluster
from tests.support.memory_bucket import MemoryBucket

CHUNK_META = {
    "group": 1, "chunk": 2, "volume": 3, "epoch": 4, "generation": 5, "offset": 4096, "length": 8192, "sn": 6, "seq": 7,
    "low": 8,
}  # fmt: skip
PAIRS = [(b"\1first", b"one"), (b"\1second", b"two")]


def attributes(value: Any, expected: dict[str, Any]) -> dict[str, Any]:
    """Return the attributes of `value` that `expected` names."""
    return {name: getattr(value, name) for name in expected}


class _Receiver(FrameConnection):
    def __init__(self) -> None:
        super().__init__(asyncio.get_running_loop())
        self.frames: list[tuple[Any, ...]] = []
        self.connection_made(SimpleNamespace(set_write_buffer_limits=lambda high: None))

    def admit(self, *_: int) -> bool:
        return True

    def deliver(self, kind: int, flags: int, status: int, request_id: int, meta: Any, payload: memoryview) -> None:
        self.frames.append((kind, flags, status, request_id, bytes(meta), bytes(payload)))


class Frames(Sample):
    """The bytes of a connection with a write, a vectored read, an error and a batch of Raft messages."""

    covers = ("wire.frame", "wire.messages", "consensus.host.codec")
    _VECTOR = {"group": 1, "volume": 2, "epoch": 3, "generation": 4, "sn": 5, "low": 6}
    _BATCH = {"source": 1, "destination": 2, "incarnation": 3, "notice": 4}
    _APPEND = {
        "kind": APPEND, "group": 5, "src": 1, "dst": 2, "term": 6, "index": 7, "log_term": 8, "commit": 9, "stamp": 10,
        "reject": True, "hint": 11,
    }  # fmt: skip
    _MEMBERS = Membership(voters=(1, 2, 3), outgoing=(4, 5), learners=(6,), epoch=7)

    def write(self, directory: Path) -> None:
        vector = messages.VECTOR.pack(*self._VECTOR.values()) + messages.EXTENT.pack(7, 8, 9, 10)
        error = NotLeader("not the leader", leader="other:8200")
        entries = [LogEntry(8, 5, COMMAND, b"header", b"data"), LogEntry(9, 6, CONFIG, pack_membership(self._MEMBERS))]
        (batch,) = codec.encode(codec.BatchHeader(**self._BATCH), [Message(**self._APPEND, entries=entries)], MiB)
        encoded = (
            frames.encode(MessageType.CHUNK_WRITE, ChunkMeta(**CHUNK_META).pack(), b"data", request_id=1),
            frames.encode(MessageType.CHUNK_READV, vector, request_id=2),
            frames.encode(
                MessageType.CHUNK_READ, status.encode_error(error), flags=frame.REPLY, status=status.status_of(error)
            ),
            frames.encode(MessageType.RAFT_BATCH, *batch, flags=frame.ONEWAY),
        )
        (directory / "stream").write_bytes(b"".join(encoded))

    def check(self, directory: Path) -> None:
        write, read, reply, batch = asyncio.run(self._receive((directory / "stream").read_bytes()))
        assert (write[:4], write[5]) == ((MessageType.CHUNK_WRITE, 0, 0, 1), b"data")
        assert attributes(messages.unpack_chunk(write[4]), CHUNK_META) == CHUNK_META
        vector, extents = messages.unpack_vector(read[4])
        assert (attributes(vector, self._VECTOR), extents) == (self._VECTOR, [(7, 8, 9, 10)])
        error = status.decode_error(reply[2], reply[4])
        assert (reply[1], type(error), error.leader) == (frame.REPLY, NotLeader, "other:8200")

        assert batch[:2] == (MessageType.RAFT_BATCH, frame.ONEWAY)
        assert attributes(codec.decode_header(batch[4]), self._BATCH) == self._BATCH
        (message,) = codec.decode(batch[4], memoryview(batch[5]))
        assert attributes(message, self._APPEND) == self._APPEND
        command, config = message.entries
        assert (command.index, command.term, command.header, bytes(command.payload)) == (8, 5, b"header", b"data")
        assert (config.kind, unpack_membership(config.header)) == (CONFIG, self._MEMBERS)

    async def _receive(self, data: bytes) -> list[tuple[Any, ...]]:
        receiver = _Receiver()
        receiver.get_buffer(len(data))[: len(data)] = data
        receiver.buffer_updated(len(data))
        return receiver.frames


class ChunkserverCommands(Sample):
    """The commands with binary headers, some of which are too rare for the WAL of a cluster's sample."""

    covers = ("block.chunkserver.copyset.commands",)

    def write(self, directory: Path) -> None:
        encoded = [
            *commands.allocate([(1, 2)], unrestored=True, generation=3),
            *commands.delete_volume(4, [5, 6], [7]),
            commands.fence(8, 9),
            commands.fill(10, 11, 12, 13),
            commands.incomplete(commands.WRITE_PREFIX + ChunkMeta(**CHUNK_META).pack(), 0b101),
        ]
        (directory / "commands").write_text("\n".join(each.hex() for each in encoded))

    def check(self, directory: Path) -> None:
        *parts, fence, fill, incomplete = map(bytes.fromhex, (directory / "commands").read_text().split())
        assert [commands.operation(each) for each in (parts[0], parts[2], fence, fill, incomplete)] == [
            commands.ALLOCATE_UNRESTORED, commands.DELETE_VOLUME, commands.FENCE, commands.FILL,
            commands.INCOMPLETE_WRITE,
        ]  # fmt: skip
        assert commands.parse_allocate(*parts[:2]) == (3, [(1, 2)])
        volume, chunks, expired = commands.parse_delete_volume(*parts[2:])
        assert (volume, list(chunks), list(expired)) == (4, [5, 6], [7])
        assert (commands.parse_fence(fence), commands.parse_fill(fill)) == ((8, 9), (10, 11, 12, 13))
        assert attributes(commands.parse_chunk_meta(incomplete), CHUNK_META) == CHUNK_META
        assert commands.parse_missing_blocks(incomplete) == 0b101
        assert commands.incomplete(fill, 0b101) == bytes([commands.INCOMPLETE_FILL]) + fill[1:] + incomplete[-512:]


class RaftSnapshots(Sample):
    """A metaserver's Raft snapshot, and what a chunkserver's has in addition to its checkpoint and chunk files."""

    covers = ("fs.metaserver.raft_snapshot",)
    _RECEIVER = ReceiverState(7, frozenset({1, 2}))
    _DELTA = SnapshotDelta(frozenset({3}), frozenset({4, 5}), b"changes")

    def write(self, directory: Path) -> None:
        async def send() -> list[SnapshotPiece]:
            return [each async for each in ReplicaSource(9, lambda start, size: PAIRS, []).pieces()]

        (piece,) = asyncio.run(send())
        (directory / piece.name).write_bytes(piece.data)
        (directory / "receiver").write_bytes(self._RECEIVER.encode())
        (directory / raft_snapshot_delta.FILE).write_bytes(self._DELTA.encode())

    def check(self, directory: Path) -> None:
        installed = []

        async def install(path: Path) -> None:
            store = KvStore(path / DATABASE, shared_cache(MiB))
            installed.extend(store.scan(b"\1", b"\2", 10))
            store.close()

        async def receive() -> None:
            with ThreadPoolExecutor(1) as threads:
                sink = ReplicaSink(directory / "replica", shared_cache(MiB), threads, install)
                await sink.piece(SnapshotPiece("batches", 0, (directory / "batches").read_bytes()))
                await sink.commit(9)

        asyncio.run(receive())
        assert installed == PAIRS
        assert raft_snapshot_delta.decode_receiver_state((directory / "receiver").read_bytes()) == self._RECEIVER
        delta = (directory / raft_snapshot_delta.FILE).read_bytes()
        assert raft_snapshot_delta.decode_delta(delta, where="sample") == self._DELTA


class Credentials(Sample):
    """Both kinds of keyring, a token and a ticket."""

    covers = ("wire.tickets",)
    _MASTER_KEYS = keyring.Keyring("k2", {"k1": b"1" * 32, "k2": b"2" * 32}, ("0123456789abcdef",))
    _CLAIMS = token.TokenClaims("volume", 7, 3, "rw", 1e11)
    _TICKET = {
        "group": 1, "chunk": 2, "volume": 3, "epoch": 4, "generation": 5, "next_seq": 6, "offset": 7, "length": 8,
        "expires": 9.5,
    }  # fmt: skip

    def write(self, directory: Path) -> None:
        ring = token.Keyring("k2", {"k1": b"a" * 32, "k2": b"b" * 32})
        ring.save(directory / "keyring")
        (directory / "token").write_bytes(ring.sign("volume:7", epoch=3, rights="rw", expires=self._CLAIMS.expires))
        (directory / "ticket").write_bytes(tickets.sign(tickets.Ticket(**self._TICKET), ring, self._CLAIMS))
        (directory / "master-keys").write_text(self._MASTER_KEYS.encode())

    def check(self, directory: Path) -> None:
        ring = token.Keyring.load(directory / "keyring")
        ticket = (directory / "ticket").read_bytes()
        clock = ManualClock(start=0)
        clock.advance(self._CLAIMS.expires - 60 - clock.wall())
        assert token.TokenVerifier(ring, clock).verify((directory / "token").read_bytes()) == self._CLAIMS
        assert attributes(tickets.verify(ticket, ring, self._CLAIMS), self._TICKET) == self._TICKET
        assert keyring.load(directory / "master-keys") == self._MASTER_KEYS


class WriteTickets(Sample):
    """A write ticket, and the receipt for its write."""

    covers = ("wire.write_tickets",)
    _KEYRING = token.Keyring("k1", {"k1": b"a" * 32})
    _MOUNT = token.TokenClaims("filesystem", 7, 3, "rw", 1e11)
    _TICKET = write_tickets.WriteTicket(messages.ChunkMeta(1, 2, 3, 4, 5, 6, 7, 8, 9, 10), 11.5)
    _RECEIPT = write_tickets.Receipt(_TICKET.write, 12, 13)

    def write(self, directory: Path) -> None:
        (directory / "ticket").write_bytes(write_tickets.sign_ticket(self._TICKET, self._KEYRING, self._MOUNT))
        (directory / "receipt").write_bytes(write_tickets.sign_receipt(self._RECEIPT, self._KEYRING, self._MOUNT))

    def check(self, directory: Path) -> None:
        ticket, receipt = (directory / "ticket").read_bytes(), (directory / "receipt").read_bytes()
        assert write_tickets.verify_ticket(ticket, self._KEYRING, self._MOUNT) == self._TICKET
        assert write_tickets.verify_receipt(receipt, self._KEYRING, self._MOUNT) == self._RECEIPT


class MetadataBackups(Sample):
    """A backup of a real etcd."""

    _RECORD = records.CounterRecord(name="entry", reserved=1000)
    _SEALER = Sealer(MASTER_KEYS)

    def write(self, directory: Path) -> None:
        async def back_up(etcd: EtcdCluster) -> None:
            client = EtcdClient(etcd.config())
            await client.put(self._RECORD.key.encode(), records.encode(self._RECORD))
            database = b"".join([each async for each in snapshot.take(client)])
            await client.close()
            bucket = MemoryBucket()
            await MetadataStore(bucket, 60, lambda: self._SEALER).upload(io.BytesIO(database), self._SEALER, "c", 4, 5)
            for key, data in bucket.objects.items():
                (directory / key).write_bytes(data)

        with tempfile.TemporaryDirectory() as scratch, EtcdCluster(Path(scratch)) as etcd:
            asyncio.run(back_up(etcd))

    def check(self, directory: Path) -> None:
        async def restore() -> None:
            bucket = MemoryBucket()
            file = io.BytesIO()
            bucket.objects = {each.name: each.read_bytes() for each in directory.iterdir()}
            store = MetadataStore(bucket, 60, lambda: self._SEALER)
            (manifest,) = await store.read_newest("c", 2)
            assert (manifest.serial, manifest.created_ms) == (4, 5)
            await store.download(manifest, file)
            pairs = snapshot.read(file.getvalue(), records.PREFIX.encode(), where="sample")
            assert [records.decode(key.decode(), value) for key, value in pairs.items()] == [self._RECORD]

        asyncio.run(restore())


class KubernetesNames(Sample):
    """The handles in PersistentVolumes and snapshot contents, and the description of a PVC in its backup."""

    # A repeated request must find what the first one has created, so the names that are derived must not change.
    _LONG_NAME = "snapshot/" + "x" * 100
    _CLAIM = {
        "metadata": {"name": "orders", "namespace": "shop", "labels": {"app": "shop"}},
        "spec": {"accessModes": ["ReadWriteOnce"], "volumeMode": "Block", "storageClassName": "fast"},
    }

    def _derived_names(self) -> list[str]:
        name = self._LONG_NAME
        return [
            block_id.path_for("pvc-1"),
            block_id.path_for(name),
            handles.BACKUP_BY_NAME + handles.stored_name(name),
            handles.BACKUP_BY_UUID,
            str(fs_id.create("c", "shared", name)),
            str(fs_snapshots.create("c", "shared", name)),
        ]

    def write(self, directory: Path) -> None:
        volume = block_id.create("c", "ssd", 0x1F)
        names = {
            "volume": str(volume),
            "snapshot": str(block_snapshots.SnapshotId(volume, 0x2A)),
            "group": block_snapshots.group_id("c", "nightly"),
            "shared volume": str(fs_id.create("c", "shared", "pvc-1")),
            "static volume": str(fs_id.VolumeId("", "shared", "data/set")),
            "shared snapshot": str(fs_snapshots.create("c", "shared", "snapshot-1")),
            "derived": self._derived_names(),
            "labels": claims.labels_of(from_manifest(PersistentVolumeClaim, self._CLAIM)),
        }
        (directory / "names.json").write_text(json.dumps(names, indent=1))

    def check(self, directory: Path) -> None:
        names = json.loads((directory / "names.json").read_text())
        assert block_id.parse(names["volume"]) == ("c", "ssd", 0x1F)
        assert block_snapshots.parse_snapshot(names["snapshot"], "c") == (("c", "ssd", 0x1F), 0x2A)
        assert block_snapshots.parse_group(names["group"], "c") == "nightly"
        assert fs_id.parse(names["shared volume"]) == ("c", "shared", "pvc-1")
        assert fs_id.parse(names["static volume"]) == ("", "shared", "data/set")
        assert fs_snapshots.parse(names["shared snapshot"], "c") == ("c", "shared", "snapshot-1")
        assert names["derived"] == self._derived_names()

        row = {"id": "b", "cluster_id": "c", "created": "2026-01-01T00:00:00Z", "volume_path": "/v", "filesystem": ""}
        row |= {"name": "nightly", "state": "done"}
        row |= {"size": 1, "used_bytes": 1, "source_encrypted": False, "labels": names["labels"]}
        (backup,), warnings = restore_sources.parse_backups([row])
        assert (backup.namespace, backup.name, backup.storage_class, warnings) == ("shop", "orders", "fast", [])


class SupportBundle(Sample):
    """The archive around the states of a cluster. Their fields have samples among the records."""

    _STATES = [ClusterState(time=time, volumes=[Volume(path="/v", placement=b"\5")]) for time in (1.0, 2.0)]

    def write(self, directory: Path) -> None:
        with (directory / "bundle.tar.gz").open("wb") as file:
            bundle.write_bundle(file, self._STATES)

    def check(self, directory: Path) -> None:
        assert bundle.read_bundle(directory / "bundle.tar.gz") == self._STATES


class ReplicaReads(Sample):
    """The start of a read from the nearest replica, and the reply with that replica's stamp."""

    covers = ("wire.replica_reads",)

    def write(self, directory: Path) -> None:
        (directory / "request").write_bytes(replica_reads.REPLICA_READ_PREFIX.pack(1, 2))
        (directory / "reply").write_bytes(replica_reads.STAMP.pack(3))

    def check(self, directory: Path) -> None:
        assert replica_reads.REPLICA_READ_PREFIX.unpack((directory / "request").read_bytes()) == (1, 2)
        assert replica_reads.STAMP.unpack((directory / "reply").read_bytes()) == (3,)


SAMPLES = (
    Frames(), ChunkserverCommands(), RaftSnapshots(), Credentials(), WriteTickets(), ReplicaReads(), MetadataBackups(),
    KubernetesNames(), SupportBundle(),
)  # fmt: skip
