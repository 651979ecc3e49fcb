"""The format of backups: their IDs, indexes and data objects. See docs/development/formats.md."""

from __future__ import annotations

import hashlib
import re
import struct
import uuid
from collections.abc import Sequence
from enum import IntEnum
from typing import Annotated, TypeVar

import msgspec
import zstandard

from curve_storage.errors import Corruption, NewerVersion
from curve_storage.fs.protocol.model import Number, Uint32
from curve_storage.units import CHUNK_SIZE

T = TypeVar("T")
VERSION = 1
MAX_HEADER_BYTES = 64 * 1024
"""An index's header lies within this many bytes from its start."""
CHUNKS_PER_SECTION = 4096
"""The length of each section of an index's list but the last. msgspec blocks all threads while it handles one."""
_MAGIC = b"CURVEBAK"
_SECTION = struct.Struct("<8sII")
_DIGEST_BYTES = 32
_ID = re.compile(r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}")
_OBJECT = re.compile(r"data-[0-9a-f]{16}/([0-9a-f]{8})-([0-9a-f]{16})-([0-9a-f]{64})-[0-9a-f]+")


class BackupHeader(msgspec.Struct, frozen=True, kw_only=True):
    """The description of a backup. The fields are those of `Backup` in backups.proto."""

    id: str
    name: str = ""
    cluster_id: str = ""
    volume_id: Number = 0
    volume_path: str = ""
    owner: str = ""
    poolset: str = ""
    size: Number = 0
    sn: Number = 0
    created_ms: Number = 0
    labels: dict[str, str] = {}
    volume_labels: dict[str, str] = {}
    stored_bytes: Number = 0
    uploaded_bytes: Number = 0
    filesystem: str = ""
    used_bytes: Number = 0
    files: Number = 0
    max_files: Number = 0


class Content(IntEnum):
    """What a chunk holds."""

    VOLUME = 0
    FILE_METADATA = 1
    FILE_DATA = 2


class StoredChunk(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """One chunk of a backup.

    Attributes:
        index: The chunk's position in the volume. For a directory, its position in the backup that uploaded it.
        version: Equal in two snapshots only if the content is equal. For a volume, the chunk's ID and its version.
        data_bytes: The size of the chunk's written blocks.
        length: The size of its data object.
        uploader: The `uploader_of` the backup that uploaded the object.
        digest: The SHA-256 of the object.
    """

    index: Uint32
    version: tuple[int, int]
    data_bytes: Annotated[int, msgspec.Meta(ge=0, le=CHUNK_SIZE)]
    length: Annotated[int, msgspec.Meta(gt=0, le=2 * CHUNK_SIZE)]
    uploader: bytes
    digest: bytes
    content: Content = Content.VOLUME


def make_id(random: bytes, cluster_id: str, volume_id: int | str, volume_created_ms: int) -> str:
    """Return a backup ID that consists of eight random bytes and the volume's series.

    The creation time is part of the series because a rebuilt cluster may repeat both its own ID and its volumes' IDs.
    For a quota directory, pass its path and the creation time of its file system.
    """
    series = hashlib.sha256(f"{cluster_id}/{volume_id}/{volume_created_ms}".encode()).digest()[:8]
    return str(uuid.UUID(bytes=random + series))


def is_id(text: str) -> bool:
    return _ID.fullmatch(text) is not None


def series_of(backup_id: str) -> str:
    """Return the part of the ID that all backups of one volume have in common. Only those share data objects."""
    return backup_id[19:].replace("-", "")


def uploader_of(backup_id: str) -> bytes:
    """Return the random part of the ID, which is in the name of every data object that this backup uploads."""
    return uuid.UUID(backup_id).bytes[:8]


def data_prefix(backup_id: str) -> str:
    return f"data-{series_of(backup_id)}/"


def object_name(backup_id: str, chunk: StoredChunk) -> str:
    return f"{data_prefix(backup_id)}{chunk.index:08x}-{chunk.uploader.hex()}-{chunk.digest.hex()}-{chunk.length:x}"


def parse_object_name(name: str) -> tuple[int, bytes, bytes] | None:
    """Return the (chunk index, uploader, digest) of a data object, or None for any other name."""
    match = _OBJECT.fullmatch(name)
    return (int(match[1], 16), bytes.fromhex(match[2]), bytes.fromhex(match[3])) if match else None


def encode_chunk(data: bytes | bytearray) -> tuple[bytes, bytes]:
    """Return the data object for a chunk's content, and its digest."""
    encoded = zstandard.ZstdCompressor(level=1).compress(data)
    return encoded, hashlib.sha256(encoded).digest()


def decode_chunk(encoded: bytes, digest: bytes) -> bytes:
    """Return a chunk's content, which may omit zeros at the end. Raise Corruption if the object is damaged."""
    if hashlib.sha256(encoded).digest() != digest:
        raise Corruption("its checksum does not match")
    try:
        if not 0 <= zstandard.frame_content_size(encoded) <= CHUNK_SIZE:
            raise Corruption("it is larger than a chunk")
        return zstandard.ZstdDecompressor().decompress(encoded)
    except zstandard.ZstdError as error:
        raise Corruption(f"it cannot be decompressed ({error})") from error


def encode_index(header: BackupHeader, chunks: Sequence[StoredChunk]) -> bytes:
    starts = range(0, len(chunks) + 1, CHUNKS_PER_SECTION)
    sections = [_encode_section(chunks[start : start + CHUNKS_PER_SECTION]) for start in starts]
    return b"".join([_encode_section(header), *sections])


def decode_header(data: bytes) -> BackupHeader:
    """Decode the beginning of an index. Raise Corruption or NewerVersion."""
    return _decode_section(data, 0, BackupHeader)[0]


def decode_chunks(data: bytes) -> list[StoredChunk]:
    """Decode the list of chunks in a whole index. Raise Corruption or NewerVersion."""
    chunks: list[StoredChunk] = []
    _, start = _decode_section(data, 0, BackupHeader)
    while True:
        section, start = _decode_section(data, start, list[StoredChunk])
        chunks += section
        if len(section) != CHUNKS_PER_SECTION:
            return chunks


def _encode_section(value: object) -> bytes:
    body = msgspec.msgpack.encode(value, order="deterministic")
    section = _SECTION.pack(_MAGIC, VERSION, len(body)) + body
    return section + hashlib.sha256(section).digest()


def _decode_section(data: bytes, start: int, kind: type[T]) -> tuple[T, int]:
    """Return the value of the section at `start`, and the offset of the next section."""
    body = start + _SECTION.size
    if len(data) < body:
        raise Corruption("it is truncated")
    magic, version, length = _SECTION.unpack_from(data, start)
    end = body + length
    if magic != _MAGIC or hashlib.sha256(data[start:end]).digest() != data[end : end + _DIGEST_BYTES]:
        raise Corruption("its checksum does not match")
    if version > VERSION:
        raise NewerVersion(f"the backup has format {version}, which is newer than this release", todo="Upgrade Curve")
    try:
        return msgspec.msgpack.decode(data[body:end], type=kind), end + _DIGEST_BYTES
    except msgspec.MsgspecError as error:
        raise Corruption(f"it cannot be decoded ({error})") from error
