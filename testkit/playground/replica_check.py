"""Check that all replicas of every chunk are identical by comparing their stored block checksums."""

import asyncio
from dataclasses import dataclass
from pathlib import Path

import msgspec

from curve_storage.clock import SystemClock
from curve_storage.errors import ChunkNotExist, CurveError
from curve_storage.proto import mds_pb2
from curve_storage.replica_server.cluster_token import ClusterToken
from curve_storage.rpc.mds_client import MdsClient
from curve_storage.units import SEGMENT_SIZE
from curve_storage.wire.channel import ChannelPool
from curve_storage.wire.messages import MessageType, group_id
from curve_storage.wire.token import Keyring

_RPC_TIMEOUT = 10.0


@dataclass
class Comparison:
    """The number of chunks compared, and a message for each chunk whose replicas differ."""

    chunks: int
    different: list[str]


async def compare(mds: MdsClient, keyring: Path, volumes: list[str], *, timeout: float) -> Comparison:
    """Compare the replicas of all chunks of the given volumes. No load may be running.

    Followers apply writes slightly later than the leader, so a differing chunk is rechecked until the timeout
    (seconds).
    """
    pool = ChannelPool(token=ClusterToken(Keyring.load(keyring), SystemClock()), client="chaos")
    try:
        reply = await mds.topology.ListChunkServers(mds_pb2.ListChunkServersRequest(), timeout=_RPC_TIMEOUT)
        addresses = {one.server: one.address for one in reply.chunkservers if one.kind == mds_pb2.POOL_KIND_BLOCK}
        chunks = [chunk for path in volumes for chunk in await chunks_of(mds, path)]
        deadline = asyncio.get_running_loop().time() + timeout
        open_ones, reasons = chunks, dict[tuple[int, int], str]()
        while True:
            reasons = {}
            for group, chunk in open_ones:
                difference = await _difference(pool, addresses, group, chunk)
                if difference:
                    reasons[(group, chunk)] = difference
            open_ones = list(reasons)
            if not open_ones or asyncio.get_running_loop().time() > deadline:
                break
            await asyncio.sleep(0.5)
        return Comparison(
            len(chunks), [f"chunk {chunk} of group {group:#x}: {why}" for (group, chunk), why in reasons.items()]
        )
    finally:
        await pool.close()


async def chunks_of(mds: MdsClient, path: str) -> list[tuple[int, int]]:
    """Return the (Raft group ID, chunk ID) of each allocated chunk of a volume, in offset order."""
    reference = mds_pb2.VolumeRef(path=path)
    volume = (await mds.namespace.GetVolume(mds_pb2.GetVolumeRequest(volume=reference), timeout=_RPC_TIMEOUT)).volume
    found = []
    for offset in range(0, volume.size, SEGMENT_SIZE):
        reply = await mds.namespace.GetSegment(
            mds_pb2.GetSegmentRequest(volume_id=volume.id, offset=offset), timeout=_RPC_TIMEOUT
        )
        if reply.allocated:
            pool = reply.segment.pool_id
            found += [(group_id(pool, chunk.copyset_id), chunk.id) for chunk in reply.segment.chunks]
    return found


async def _difference(pool: ChannelPool, addresses: dict[str, str], group: int, chunk: int) -> str:
    """Describe how a chunk's replicas differ, or return "" if they are identical or all absent."""
    tables: dict[str, bytes] = {}
    meta = msgspec.msgpack.encode({"group": group, "chunk": chunk})
    for server, address in addresses.items():
        try:
            reply = await pool.channel(address).call(MessageType.CHUNK_CHECKSUMS, meta, timeout=_RPC_TIMEOUT)
            tables[server] = bytes(reply.payload)
        except ChunkNotExist:
            tables[server] = b""
        except CurveError as error:
            return f"{server}: {error}"
    if len(set(tables.values())) == 1:
        return ""
    first = next(iter(tables.values()))
    parts = []
    for server, table in tables.items():
        blocks = sum(1 for n in range(0, len(table), 4) if table[n : n + 4] != first[n : n + 4])
        parts.append(f"{server} {len(table) // 4} blocks, {blocks} unlike the first")
    return "; ".join(parts)
