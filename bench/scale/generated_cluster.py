"""The metadata of a large cluster, and simulated chunkservers and writers that behave as if it were real."""

import asyncio
import math
import random
from array import array
from collections import Counter
from collections.abc import Iterator
from contextlib import suppress
from functools import partial

import msgspec

from curve_storage.block.client.session import RENEW_TIMEOUT, VolumeSession
from curve_storage.errors import CurveError
from curve_storage.mds.state import records
from curve_storage.mds.volumes import chunk_ids
from curve_storage.model.feature_level import LEVEL
from curve_storage.model.holder import NodeHolder
from curve_storage.proto import mds_pb2 as pb
from curve_storage.rpc.mds_client import MdsClient
from curve_storage.units import CHUNKS_PER_SEGMENT, SEGMENT_SIZE, TiB
from curve_storage.wire.inventory import FactsRequest, Inventory, InventoryRequest, SegmentPart
from curve_storage.wire.messages import MessageType, split_group
from curve_storage.wire.server import Request, Server
from curve_storage.wire.snapshots import LayerStatus, VolumeRequest, VolumeUsage
from curve_storage.wire.token import CLUSTER_SCOPE, Keyring, TokenVerifier

POOL = 1
ZONES = 3
DISK_BYTES = 16 * TiB
COPYSETS_PER_DISK = 24
FIRST_VOLUME = 100
HEARTBEAT_SECONDS = 2.0


class GeneratedCluster:
    """Generated MDS metadata for one pool, in which fully allocated volumes take at most 80% of the capacity.

    The first volume has 1/64 of the data, which is 16 TiB of a PiB, and is not attached. The next `sessions` are.
    """

    def __init__(self, allocated: int, volumes: int, sessions: int) -> None:
        self.per_zone = math.ceil(allocated * 5 / 4 / DISK_BYTES)
        self.disks = range(1, ZONES * self.per_zone + 1)
        self.copysets = range(1, self.per_zone * COPYSETS_PER_DISK + 1)
        total = allocated // SEGMENT_SIZE
        large = total // 64
        starts = [0, *(large + (total - large) * number // volumes for number in range(volumes + 1))]
        self.segments = {FIRST_VOLUME + at: range(starts[at], starts[at + 1]) for at in range(volumes + 1)}
        """The segments of each volume. They are numbered through the whole cluster."""
        self.attached = range(FIRST_VOLUME + 1, FIRST_VOLUME + 1 + min(sessions, volumes))
        self.addresses: dict[int, str] = {}
        self.facts: dict[int, dict[int, tuple[int, bytes]]] = {each: {} for each in self.copysets}
        """What the MDS has recorded in each copyset."""
        self._owners = array("I", (volume for volume, numbers in self.segments.items() for _ in numbers))

    def members(self, copyset: int) -> tuple[int, ...]:
        shift, place = divmod(copyset - 1, self.per_zone)
        return tuple(zone * self.per_zone + (place + zone * shift) % self.per_zone + 1 for zone in range(ZONES))

    def leader(self, copyset: int) -> int:
        return self.members(copyset)[(copyset - 1) // self.per_zone % ZONES]

    def place(self, number: int) -> tuple[int, int, int]:
        """Return a segment's index in its volume, its first chunk and its copyset."""
        index = number - self.segments[self._owners[number]].start
        return index, chunk_ids.first_chunk(number + 1, index), number % len(self.copysets) + 1

    def records(self) -> Iterator[records.EtcdRecord]:
        for disk in self.disks:
            yield records.ChunkServerRecord(
                id=disk, uuid=f"disk-{disk}", secret=secret_of(disk), address=self.addresses[disk],
                server=f"server-{disk}", zone=f"zone-{(disk - 1) // self.per_zone}", pool="default",
                capacity=DISK_BYTES, version="1", level=LEVEL, confirmed=True,
            )  # fmt: skip
        yield records.PoolRecord(
            id=POOL, name="default", replicas=ZONES,
            copysets=len(self.copysets), scatter_width=0, zones=ZONES, complete=True,
        )  # fmt: skip
        for copyset in self.copysets:
            yield records.CopysetRecord(pool=POOL, id=copyset, members=self.members(copyset), established=True)
        yield records.CounterRecord(name="entry", reserved=FIRST_VOLUME + len(self.segments))
        yield records.CounterRecord(name=chunk_ids.SERIAL, reserved=len(self._owners) + 1)
        for volume, numbers in self.segments.items():
            yield records.EntryRecord(
                id=volume, parent=records.ROOT_ID, name=f"pvc-{volume:036}", size=len(numbers) * SEGMENT_SIZE,
                pool="default", generation=1,
                holder=NodeHolder(f"node-{volume % 500}") if volume in self.attached else None,
                labels={"namespace": "production", "claim": f"data-{volume}"},
            )  # fmt: skip
            if volume in self.attached:
                yield records.SessionRecord(id=session_of(volume), volume=volume, write=True, epoch=1, generation=1)
            for index, first, copyset in map(self.place, numbers):
                copysets = records.pack_ids([copyset]) * CHUNKS_PER_SEGMENT
                yield records.SegmentRecord(volume=volume, index=index, pool=POOL, first_chunk=first, copysets=copysets)

    def usage(self, copyset: int) -> dict[int, VolumeUsage]:
        segments = Counter(self._owners[copyset - 1 :: len(self.copysets)])
        sizes = {volume: count * SEGMENT_SIZE for volume, count in segments.items()}
        return {volume: VolumeUsage(size, size, size) for volume, size in sizes.items()}

    def inventory(self, copyset: int) -> Inventory:
        every = (1 << CHUNKS_PER_SEGMENT) - 1
        numbers = range(copyset - 1, len(self._owners), len(self.copysets))
        parts = [SegmentPart(self._owners[number], self.place(number)[1], every, every) for number in numbers]
        return Inventory(facts=self.facts[copyset], fences={part.volume: 1 for part in parts}, segments=parts)


def secret_of(disk: int) -> str:
    return f"{disk:032x}"


def session_of(volume: int) -> str:
    return f"w.1.1.{volume:016x}"


class SimulatedChunkserver:
    """Sends heartbeats, reports the inventory of its copysets, and confirms every other request of the MDS."""

    def __init__(self, cluster: GeneratedCluster, disk: int, keyring: Keyring) -> None:
        self._cluster = cluster
        self._disk = disk
        self._asked = asyncio.Event()
        self.server = Server(verifier=TokenVerifier(keyring))
        handle = partial(self.server.handle, scope=CLUSTER_SCOPE)
        for kind in ("FENCE", "ALLOCATE", "CUT", "CLONE", "RETIRE", "DELETE_VOLUME"):
            handle(MessageType[kind], lambda request: request.reply())
        for kind in ("LAYER_STATUS", "FLATTEN"):
            handle(MessageType[kind], lambda request: request.reply(b"", msgspec.msgpack.encode(LayerStatus())))
        handle(MessageType.FACTS, self._store_facts)
        handle(MessageType.USAGE, self._send_usage)
        handle(MessageType.INVENTORY, self._send_inventory)
        handle(MessageType.REPORT, self._report_now)

    def _store_facts(self, request: Request) -> None:
        sent = msgspec.msgpack.decode(request.meta, type=FactsRequest)
        self._cluster.facts[split_group(sent.group)[1]][sent.volume] = sent.version, sent.facts
        request.reply()

    def _send_inventory(self, request: Request) -> None:
        _, copyset = split_group(msgspec.msgpack.decode(request.meta, type=InventoryRequest).group)
        request.reply(b"", msgspec.msgpack.encode(self._cluster.inventory(copyset)))

    def _send_usage(self, request: Request) -> None:
        _, copyset = split_group(msgspec.msgpack.decode(request.meta, type=VolumeRequest).group)
        request.reply(b"", msgspec.msgpack.encode(self._cluster.usage(copyset)))

    def _report_now(self, request: Request) -> None:
        self._asked.set()
        request.reply()

    async def send_heartbeats(self, mds: MdsClient) -> None:
        cluster = self._cluster
        disk = self._disk
        replicas = [
            pb.CopysetReport(
                pool_id=POOL, copyset_id=each, leader=cluster.leader(each) == disk, term=1, epoch=1, voters=members
            )
            for each in cluster.copysets
            if disk in (members := cluster.members(each))
        ]
        full = True
        mark = pb.MetadataMark()
        await asyncio.sleep(random.random() * HEARTBEAT_SECONDS)
        while True:
            self._asked.clear()
            request = pb.HeartbeatRequest(
                chunkserver_id=disk, secret=secret_of(disk), address=cluster.addresses[disk], full=full, mark=mark,
                copysets=replicas if full else [], capacity=DISK_BYTES, used=DISK_BYTES * 4 // 5, format_percent=100,
                version="1", level=LEVEL,
            )  # fmt: skip
            try:
                reply = await mds.heartbeat.Report(request, timeout=5)
            except CurveError:
                full = True
            else:
                full = reply.want_full
                mark = reply.mark if reply.mark.term else mark
                if full:
                    continue
            with suppress(TimeoutError):
                await asyncio.wait_for(self._asked.wait(), HEARTBEAT_SECONDS)


class SimulatedWriter(VolumeSession):
    """The real client's session, for a generated volume. Each successful renewal adds the volume to `renewed`."""

    def __init__(self, volume: int, mds: MdsClient, renewed: set[int]) -> None:
        super().__init__(mds, path="", volume_id=volume, epoch=1, read_only=False)
        self._id = session_of(volume)
        self.generation = 1
        self._renewed = renewed

    async def renew(self, timeout: float = RENEW_TIMEOUT, *, wait_for_ready: bool = True) -> None:
        await super().renew(timeout, wait_for_ready=wait_for_ready)
        self._renewed.add(self.volume_id)

    async def run(self) -> None:
        """Renew the session until cancelled. The writers are spread evenly over the interval of the renewals."""
        await asyncio.sleep(random.uniform(0, self._ttl / 3))
        await self._renew_forever()
        raise SystemExit(f"bench: the writer of volume {self.volume_id} was fenced")
