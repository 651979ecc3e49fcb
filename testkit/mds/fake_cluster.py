"""An in-process MDS with its real tables and schedulers, fed by synthetic chunkserver heartbeats."""

import random
import resource
import time
from collections.abc import AsyncIterator, Iterable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from curve_storage.clock import ManualClock
from curve_storage.mds.api.cluster_service import handle_heartbeat
from curve_storage.mds.config import MdsConfig
from curve_storage.mds.leader_term import LeaderTerm
from curve_storage.mds.state.records import ChunkServerRecord, CopysetRecord, PoolRecord
from curve_storage.mds.state.store import MemberCopy
from curve_storage.model.feature_level import LEVEL
from curve_storage.proto import mds_pb2 as pb
from curve_storage.startup.config import EtcdConfig
from curve_storage.units import TiB

REPLICAS = 3
POOL = 1
CAPACITY = 16 * TiB


class CountingStore:
    """A metadata store that counts commits and their bytes but stores nothing."""

    def __init__(self) -> None:
        self.commits = 0
        self.bytes = 0

    async def load(self, prefix: str) -> AsyncIterator[tuple[str, bytes]]:
        return
        yield prefix, b""

    async def commit(self, puts: Mapping[str, bytes], deletes: Iterable[str]) -> None:
        self.commits += 1
        self.bytes += sum(len(key) + len(value) for key, value in puts.items())

    async def copies(self, key: str) -> list[MemberCopy]:
        return []

    def switch_member(self) -> None:
        return None


class Signer:
    """A token signer that issues fixed-size dummy tokens."""

    def sign(self, scope: str, *, epoch: int, rights: str, expires: float) -> bytes:
        return b"x" * 120


class NullTransport:
    """A chunkserver transport that returns an empty reply to every call."""

    async def call(self, address: str, type: int, meta: bytes, timeout: float) -> bytes:
        return b""


@dataclass
class Cost:
    """An accumulator for this process's CPU seconds."""

    seconds: float = 0.0


@contextmanager
def cpu(cost: Cost) -> Iterator[None]:
    began = time.process_time()
    yield
    cost.seconds += time.process_time() - began


def resident() -> int:
    """Return the current resident memory of this process in bytes."""
    pages = int(Path("/proc/self/statm").read_text().split()[1])
    return pages * resource.getpagesize()


@dataclass
class Size:
    """The size of a cluster: `zones` zones, `per_zone` chunkservers in each, and `replicas` replicas on each."""

    zones: int
    per_zone: int
    replicas: int

    @property
    def chunkservers(self) -> int:
        return self.zones * self.per_zone

    @property
    def copysets(self) -> int:
        return self.chunkservers * self.replicas // REPLICAS


class BigCluster:
    """An MDS leader whose tables are populated as if they had been loaded from etcd."""

    def __init__(self, size: Size, seed: int = 1) -> None:
        self.size = size
        self.rng = random.Random(seed)
        self.clock = ManualClock()
        self.store = CountingStore()
        config = MdsConfig(
            name="m1",
            advertise="127.0.0.1:6700",
            etcd=EtcdConfig(endpoints=["127.0.0.1:2379"]),
            keyring=Path("/nonexistent"),
        )
        self.term = LeaderTerm(config, self.clock, self.store, Signer(), NullTransport(), rng=self.rng)
        self.leader: dict[tuple[int, int], int] = {}
        self.epoch: dict[tuple[int, int], int] = {}

    async def start(self) -> None:
        await self.term.start(background=False)
        tables = self.term.context.tables
        for number in range(self.size.chunkservers):
            zone = number % self.size.zones
            tables.put(
                ChunkServerRecord(
                    id=number + 1, uuid=f"00000000-0000-0000-0000-{number:012d}", secret=f"{number:032x}",
                    address=self.address(number + 1), server=f"server-{number}", zone=f"zone-{zone}",
                    pool="default", capacity=CAPACITY, version="1.2.3", confirmed=True,
                )
            )  # fmt: skip
        tables.put(
            PoolRecord(
                id=POOL, name="default", replicas=REPLICAS, copysets=self.size.copysets, scatter_width=0,
                zones=REPLICAS, complete=True,
            )
        )  # fmt: skip
        for number, members in enumerate(self._places(), start=1):
            tables.put(CopysetRecord(pool=POOL, id=number, members=members, established=True))

    def _places(self) -> Iterator[tuple[int, ...]]:
        """Yield the members of each copyset, from three different zones, with replicas and leaders spread evenly."""
        zones = list(range(self.size.zones))
        led = [0] * (self.size.chunkservers + 1)
        order = [list(range(self.size.per_zone)) for _ in zones]
        made = 0
        for turn in range(self.size.per_zone * self.size.replicas):
            self.rng.shuffle(zones)
            if turn % self.size.per_zone == 0:
                for places in order:
                    self.rng.shuffle(places)
            place = turn % self.size.per_zone
            for start in range(0, len(zones) - REPLICAS + 1, REPLICAS):
                members = sorted(
                    order[zone][place] * self.size.zones + zone + 1 for zone in zones[start : start + REPLICAS]
                )
                leader = min(members, key=lambda member: led[member])
                led[leader] += 1
                self.leader[POOL, made + 1] = leader
                made += 1
                yield tuple(members)

    @staticmethod
    def address(chunkserver: int) -> str:
        return f"10.{chunkserver >> 16}.{chunkserver >> 8 & 255}.{chunkserver & 255}:8200"

    # Simulated heartbeats

    def report(self, chunkserver: int, *, full: bool, changed: int = 0) -> bytes:
        """Return a serialized heartbeat. An incremental heartbeat reports `changed` random copysets."""
        tables = self.term.context.tables
        keys = sorted(tables.copysets_of.get(chunkserver, ()))
        if not full:
            keys = self.rng.sample(keys, min(changed, len(keys)))
        return pb.HeartbeatRequest(
            chunkserver_id=chunkserver,
            secret=tables.chunkservers[chunkserver].secret,
            address=self.address(chunkserver),
            full=full,
            level=LEVEL,
            copysets=[
                pb.CopysetReport(
                    pool_id=key[0],
                    copyset_id=key[1],
                    leader=self.leader[key] == chunkserver,
                    term=5,
                    epoch=tables.copysets[key].epoch,
                    voters=tables.copysets[key].members,
                    applied=1_000_000 + key[1],
                )
                for key in keys
            ],
            capacity=CAPACITY,
            used=CAPACITY // 3,
            format_percent=100,
            version="1.2.3",
        ).SerializeToString()

    async def process_heartbeat(self, data: bytes) -> pb.HeartbeatReply:
        """Process a heartbeat as the gRPC service would, including parsing and serializing the reply."""
        reply = await handle_heartbeat(self.term, pb.HeartbeatRequest.FromString(data))
        reply.SerializeToString()
        return reply

    async def pass_time(self, seconds: float, silent: frozenset[int] = frozenset()) -> None:
        """Advance the clock, while all chunkservers except those in `silent` keep sending heartbeats."""
        for _ in range(int(seconds // 4)):
            self.clock.advance(4)
            for number, state in self.term.context.monitor.servers.items():
                if number not in silent:
                    state.last_seen = self.clock.monotonic()

    async def heartbeat_round(
        self, *, full: bool, changed: int = 0, silent: frozenset[int] = frozenset(), number: int = 0
    ) -> tuple[Cost, int]:
        """Process a heartbeat from the first `number` chunkservers (default: all).

        Return the cost and the reply bytes.
        """
        cost = Cost()
        sent = 0
        end = (number or self.size.chunkservers) + 1
        for start in range(1, end, 100):
            block = [n for n in range(start, min(start + 100, end)) if n not in silent]
            data = [self.report(n, full=full, changed=changed) for n in block]
            with cpu(cost):
                for one in data:
                    reply = await self.process_heartbeat(one)
                    sent += reply.ByteSize()
        return cost, sent
