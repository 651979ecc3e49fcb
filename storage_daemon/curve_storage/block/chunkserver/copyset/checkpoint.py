"""The `meta` file of a copyset's checkpoint, which is checksummed MessagePack and is replaced atomically.

It is written after the chunk files have been synced, so all effects up to its log index are on the disk. The chunk
files may also contain later effects, which the replay of the log from index + 1 applies again.

A replica can lack data, which it must then fetch from a peer: a whole *missing* chunk, or the *bad* blocks of a file.
*Dropped* blocks are bad ones that the replica gave up on a full disk, because its peers had them. The log index after
which such data has not changed is the one that a peer must have applied to supply it (see `missing_data`).
"""

from array import array
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import msgspec

from curve_storage.block.chunkserver.copyset.deferred_writes import ChunkChange
from curve_storage.errors import Corruption, NewerVersion
from curve_storage.system.atomic_file import add_checksum, verify_checksum

FILE = "meta"
MAGIC = b"CURVECPM"
VERSION = 4


@dataclass(slots=True)
class CopysetMeta:
    """The state of a copyset at a checkpoint, apart from the contents of its chunks.

    Attributes:
        index: The log index of the last applied entry.
        term: The term of that entry.
        chunks: The chunks that have a file.
        missing_chunks: The chunks without a file, which must be fetched from another replica.
        since: For each of `missing_chunks`, in the same order, the log index after which it has not changed, or 0 if
            unknown.
        owners: For each missing chunk, the volume that first wrote it, or 0 if unknown.
        incomplete_chunks: For each file with bad blocks, its chunk ID, the log index after which its dropped blocks
            have not changed, and a bitmap of those.
        deferred: The committed writes that wait for disk space, from `DeferredWrites.dump`.
        writers: The fencing epochs and applied requests of each volume, from `WriterTable.dump`.
        allocations: The volume to which each chunk is allocated, from `AllocationTable.dump`.
        layers: The snapshots and clones, and the files that hold their blocks, from `LayerTable.dump`.
        facts: The version and the contents of each volume description that the MDS keeps in this copyset.
        key_records: The wrapped data key of each encrypted volume that has chunks in this copyset.
    """

    group: int
    index: int = 0
    term: int = 0
    chunks: list[int] = field(default_factory=list)
    missing_chunks: list[int] = field(default_factory=list)
    since: list[int] = field(default_factory=list)
    owners: list[int] = field(default_factory=list)
    incomplete_chunks: list[tuple[int, int, bytes]] = field(default_factory=list)
    deferred: list[tuple[int, ChunkChange]] = field(default_factory=list)
    writers: dict[str, Any] = field(default_factory=lambda: {"fences": {}, "writers": {}})
    allocations: dict[str, Any] = field(default_factory=lambda: {"chunks": b"", "volumes": b""})
    layers: dict[str, Any] = field(default_factory=dict)
    facts: dict[int, tuple[int, bytes]] = field(default_factory=dict)
    key_records: dict[int, bytes] = field(default_factory=dict)


def encode(meta: CopysetMeta) -> bytes:
    body = {
        "version": VERSION,
        "group": meta.group,
        "index": meta.index,
        "term": meta.term,
        "chunks": array("Q", meta.chunks).tobytes(),
        "missing_chunks": meta.missing_chunks,
        "since": meta.since,
        "owners": meta.owners,
        "incomplete_chunks": meta.incomplete_chunks,
        "deferred": meta.deferred,
        "writers": meta.writers,
        "allocations": meta.allocations,
        "layers": meta.layers,
        "facts": meta.facts,
        "key_records": meta.key_records,
    }
    return add_checksum(MAGIC, msgspec.msgpack.encode(body))


def decode(data: bytes, *, where: str) -> CopysetMeta:
    """Parse a copyset's checkpoint file. Raise Corruption if it is corrupt, or NewerVersion for a newer format."""
    body = verify_checksum(MAGIC, data, where=where)
    try:
        state = msgspec.msgpack.decode(body, strict=False)
        if state["version"] != VERSION:
            raise NewerVersion(
                f"checkpoint format {state['version']} is not known to this version",
                where=where,
                todo="Upgrade this chunkserver; the replica then resumes automatically",
            )
        chunks = array("Q")
        chunks.frombytes(state["chunks"])
        return CopysetMeta(
            group=state["group"],
            index=state["index"],
            term=state["term"],
            chunks=list(chunks),
            missing_chunks=list(state["missing_chunks"]),
            since=list(state["since"]),
            owners=list(state["owners"]),
            incomplete_chunks=[(chunk, since, blocks) for chunk, since, blocks in state["incomplete_chunks"]],
            deferred=[(chunk, ChunkChange(*change)) for chunk, change in state["deferred"]],
            writers=state["writers"],
            allocations=state["allocations"],
            layers=state["layers"],
            facts=msgspec.convert(state["facts"], dict[int, tuple[int, bytes]]),
            key_records=msgspec.convert(state.get("key_records", {}), dict[int, bytes]),
        )
    except (KeyError, TypeError, ValueError, msgspec.MsgspecError) as error:
        raise Corruption(
            f"cannot decode the checkpoint file: {error}", where=where, todo="The replica must be rebuilt"
        ) from error


def load(directory: Path) -> CopysetMeta:
    """Read the checkpoint file (`meta`) in a copyset's directory.

    Raises:
        Corruption: The file is missing or corrupt.
        NewerVersion: A newer version wrote it in an unknown format.
    """
    path = directory / FILE
    try:
        data = path.read_bytes()
    except FileNotFoundError as error:
        raise Corruption(
            "the checkpoint file is missing", where=str(path), todo="The replica must be rebuilt"
        ) from error
    return decode(data, where=str(path))
