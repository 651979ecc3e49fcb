"""Metas of the data port's rarer requests, as msgpack maps."""

from __future__ import annotations

from typing import TypeVar

import msgspec

from curve_storage.consensus.api import Buffer

StructT = TypeVar("StructT", bound=msgspec.Struct)


class GroupMeta(msgspec.Struct):
    group: int


class ChunkOfGroup(msgspec.Struct):
    group: int
    chunk: int


class FenceMeta(msgspec.Struct):
    group: int
    volume: int
    epoch: int


class DeleteVolumeMeta(msgspec.Struct):
    group: int
    volume: int
    chunks: list[int]


class AllocateMeta(msgspec.Struct):
    """chunks: (chunk, volume) pairs. complete: see `AllocationTable`."""

    group: int
    chunks: list[tuple[int, int]]
    complete: bool


def decode(kind: type[StructT], meta: Buffer) -> StructT:
    return msgspec.msgpack.decode(meta, type=kind)
