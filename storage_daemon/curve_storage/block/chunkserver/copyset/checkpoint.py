"""`meta` of a copyset: what a checkpoint says beside the chunk files. Sealed msgpack, replaced atomically.

Written after the chunk files are on the disk, so everything up to `index` is there when it says so. The chunk files may
hold later effects: replay of the log from index + 1 repeats them.
"""

from __future__ import annotations

from array import array
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import msgspec

from curve_storage.block.chunkserver.copyset.deferred_writes import Change
from curve_storage.errors import Corruption, NewerVersion
from curve_storage.system.atomic_file import seal, unseal

FILE = "meta"
MAGIC = b"CURVECPM"
VERSION = 1
WITH_DEFERRED = 2
"""Only while there is something deferred: a chunkserver that does not know of it must not take the rest for all."""


@dataclass(slots=True)
class CopysetMeta:
    """index, term: of the last applied entry. chunks: those that existed. hollow: those whose content is still to be
    fetched from another replica; since, owners: for each of them, the index after which it has not changed, and the
    volume that wrote it first (0: not known).
    unfilled: chunks with a file that lacks content, each with its since and a `block_set` of what is to be fetched.
    deferred: Deferred.dump(). writers: WriterTable.dump(). allocations: AllocationTable.dump()."""

    group: int
    index: int = 0
    term: int = 0
    chunks: list[int] = field(default_factory=list)
    hollow: list[int] = field(default_factory=list)
    since: list[int] = field(default_factory=list)
    owners: list[int] = field(default_factory=list)
    unfilled: list[tuple[int, int, bytes]] = field(default_factory=list)
    deferred: list[tuple[int, Change]] = field(default_factory=list)
    writers: dict[str, Any] = field(default_factory=lambda: {"fences": {}, "writers": {}})
    allocations: dict[str, Any] = field(default_factory=dict)


def encode(meta: CopysetMeta) -> bytes:
    body = {
        "version": WITH_DEFERRED if meta.deferred else VERSION,
        "group": meta.group,
        "index": meta.index,
        "term": meta.term,
        "chunks": array("Q", meta.chunks).tobytes(),
        "hollow": meta.hollow,
        "since": meta.since,
        "owners": meta.owners,
        "unfilled": meta.unfilled,
        "deferred": meta.deferred,
        "writers": meta.writers,
    }
    if meta.allocations:
        body["allocations"] = meta.allocations
    return seal(MAGIC, msgspec.msgpack.encode(body))


def decode(data: bytes, *, where: str) -> CopysetMeta:
    """Raises Corruption, NewerVersion."""
    body = unseal(MAGIC, data, where=where)
    try:
        state = msgspec.msgpack.decode(body, strict=False)
        if state["version"] not in (VERSION, WITH_DEFERRED):
            raise NewerVersion(
                f"format {state['version']} of the file is not known to this version",
                where=where,
                todo="Run a newer chunkserver here: the replica goes on by itself",
            )
        chunks = array("Q")
        chunks.frombytes(state["chunks"])
        return CopysetMeta(
            group=state["group"],
            index=state["index"],
            term=state["term"],
            chunks=list(chunks),
            hollow=list(state["hollow"]),
            since=list(state.get("since", ())),
            owners=list(state.get("owners", ())),
            unfilled=[(chunk, since, blocks) for chunk, since, blocks in state.get("unfilled", ())],
            deferred=[(chunk, Change(*change)) for chunk, change in state.get("deferred", ())],
            writers=state["writers"],
            allocations=state.get("allocations", {}),
        )
    except (KeyError, TypeError, ValueError, msgspec.MsgspecError) as error:
        raise Corruption(f"not readable: {error}", where=where, todo="The replica must be rebuilt") from error


def load(directory: Path) -> CopysetMeta:
    """Raises Corruption, also when the file is absent, and NewerVersion."""
    path = directory / FILE
    try:
        data = path.read_bytes()
    except FileNotFoundError as error:
        raise Corruption("the file is missing", where=str(path), todo="The replica must be rebuilt") from error
    return decode(data, where=str(path))
