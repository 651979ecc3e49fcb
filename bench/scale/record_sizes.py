"""Measure the size of etcd records, and the memory that a client needs for a volume's segment map."""

import random
import subprocess
import sys
import uuid

from curve_storage.block.client.segment_map import SegmentMap
from curve_storage.clock import ManualClock
from curve_storage.mds.state.records import (
    ChunkServerRecord,
    CopysetRecord,
    EntryRecord,
    EtcdRecord,
    PoolRecord,
    SegmentRecord,
    SessionRecord,
    encode,
    pack_ids,
)
from curve_storage.model.holder import NodeHolder
from curve_storage.proto import mds_pb2 as pb
from curve_storage.units import CHUNK_SIZE, CHUNKS_PER_SEGMENT, SEGMENT_SIZE, GiB, TiB
from testkit.mds.fake_cluster import resident

COPYSETS = 100_000


def stored(record: EtcdRecord) -> int:
    return len(record.key) + len(encode(record))


def record_bytes() -> dict[str, int]:
    """Return the key and value bytes of typical records in a large, long-lived cluster.

    This excludes etcd's own overhead per revision and page, and the old revisions that it keeps until compaction.
    """
    rng = random.Random(1)
    number = 1_000_000
    copysets = [rng.randrange(1, COPYSETS) for _ in range(CHUNKS_PER_SEGMENT)]
    volume = EntryRecord(
        id=number, parent=40_000, name=f"pvc-{uuid.UUID(int=rng.getrandbits(128))}", owner="csi", size=100 * GiB,
        created_ms=1_800_000_000_000, pool="default", epoch=3, fenced_epoch=3, generation=2,
        holder=NodeHolder("worker-0123"), labels={"namespace": "production", "claim": "data-postgres-0"},
    )  # fmt: skip
    session = SessionRecord(
        id=f"{rng.getrandbits(128):032x}", volume=number, write=True, epoch=3, generation=2,
        client="worker-0123",
    )  # fmt: skip
    segment = SegmentRecord(
        volume=number, index=99_999, pool=3, first_chunk=number * CHUNKS_PER_SEGMENT, copysets=pack_ids(copysets)
    )
    copyset = CopysetRecord(pool=3, id=99_999, members=(9_001, 9_500, 10_000), epoch=12, established=True)
    chunkserver = ChunkServerRecord(
        id=10_000, uuid=str(uuid.UUID(int=rng.getrandbits(128))), secret=f"{rng.getrandbits(128):032x}",
        address="10.20.30.40:8200", server="worker-0123", zone="rack-17", pool="default",
        disk_type="ssd", disk_path="/dev/disk/by-id/nvme-data", capacity=16 * TiB, version="1.2.3", confirmed=True,
    )  # fmt: skip
    pool = PoolRecord(
        id=3, name="pool-3", replicas=3, copysets=COPYSETS,
        scatter_width=200, zones=3, complete=True,
    )  # fmt: skip
    return {
        "a volume": stored(volume),
        "a session (while the volume is open)": stored(session),
        "a segment (1 GiB allocated)": stored(segment),
        "a copyset": stored(copyset),
        "a chunkserver": stored(chunkserver),
        "a pool": stored(pool),
    }


def client_memory(allocated: int) -> int:
    """Return the resident bytes of a segment map for `allocated` bytes, measured in a separate process."""
    command = [sys.executable, "-m", "bench.scale.record_sizes", str(allocated)]
    return int(subprocess.run(command, stdout=subprocess.PIPE, check=True).stdout)


def fill(allocated: int) -> int:
    rng = random.Random(1)
    segments = SegmentMap(ManualClock(), exclusive=True)
    before = 0
    for index in range(allocated // SEGMENT_SIZE):
        # Start measuring after the first reply, which triggers one-time allocations.
        if index == 1:
            before = resident()
        first = (index + 1) * CHUNKS_PER_SEGMENT
        reply = pb.GetSegmentReply(
            allocated=True,
            segment=pb.Segment(
                volume_id=1, offset=index * SEGMENT_SIZE, pool_id=3, chunk_size=CHUNK_SIZE,
                chunks=[
                    pb.Chunk(id=first + number, copyset_id=rng.randrange(1, COPYSETS))
                    for number in range(CHUNKS_PER_SEGMENT)
                ],
            ),
        )  # fmt: skip
        segments.store(index, reply)
    return resident() - before


if __name__ == "__main__":
    print(fill(int(sys.argv[1])))
