"""The format of backups, without I/O. docs/development/formats.md specifies it.

A backup is a tree of three levels. For a volume of 1 GiB that is completely written:

    1 *index*       One object, which has the backup's description (its *header*) and lists the pages.
    4 *pages*       Each covers 256 MiB. It lists 1,024 pieces, with the SHA-256 and the location of each.
    4,096 *pieces*  Each has 256 KiB of data.

Pieces and the lists of pages are not objects of their own. Each is compressed, sealed and appended to a large object,
a *pack*. The range that it takes there is a *blob*. The next backup uploads only the pieces that have changed, and
refers to the existing blobs of the others.

- A *series* is the set of backups of one volume. Only they share packs.
- An *attempt* is one try to upload a backup. It has a key of its own for the packs that it writes.
- A *checkpoint* is the index of an unfinished backup, from which a later attempt continues.
- To *seal* data is to encrypt and authenticate it.

The comments above the sections on IDs and on indexes show their layout.
"""

import hashlib
import re
import struct
import uuid
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from compression import zstd
from dataclasses import dataclass, field
from enum import IntEnum
from typing import Annotated, Final, Literal, Protocol

import msgspec
from msgspec import Meta
from msgspec.structs import replace

from curve_storage.crypto.encryption import CHECKSUM_BYTES, TAG_BYTES, Cipher, Sealer
from curve_storage.crypto.keyring import KEY_BYTES
from curve_storage.errors import Corruption
from curve_storage.fs.protocol.model import Number
from curve_storage.model import volume_properties
from curve_storage.model.backup_series import series_for
from curve_storage.model.backup_series import series_of as series_of
from curve_storage.model.lost_ranges import LostText
from curve_storage.model.volume_properties import VolumeProperties
from curve_storage.units import BLOCK_SIZE, CHUNK_SIZE, GiB, KiB, MiB
from curve_storage.wire.snapshots import PIECE_SIZE

PIECE_BYTES: Final = PIECE_SIZE
"""The size of a volume's pieces. A changed block causes the upload of one whole piece."""
MAX_PIECE_BYTES: Final = MiB
VOLUME_PAGE_BYTES: Final = 256 * MiB
"""The part of a volume that one page describes."""
MAX_PACK_BYTES: Final = 32 * MiB
MAX_HEADER_BYTES: Final = 64 * KiB
"""An index's header lies within this many bytes from its start."""
MAX_INDEX_BYTES: Final = GiB
RECORDS_PER_SECTION: Final = 512
"""An index is encoded in sections of this many records, because msgspec blocks all threads while it handles one."""
_MAX_SECTION_BYTES: Final = 128 * MiB
_MAX_PADDING_BYTES: Final = 64 * KiB
_MAX_CREATED_MS: Final = 253_000_000_000_000
"""A time in the year 9987. Python cannot represent dates after 9999."""
_LENGTH: Final = struct.Struct("<I")
_ID: Final = re.compile(r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}")
DATA_PACK: Final = b"p"
LIST_PACK: Final = b"l"
"""The kind of pack for what is stored twice: the lists of pieces, and file metadata."""

PackId = Annotated[bytes, Meta(min_length=17, max_length=17)]
"""DATA_PACK or LIST_PACK, 12 bytes that identify the attempt that wrote the pack, and its number in that attempt."""
Role = Literal["index", "checkpoint"]
"""What an index is stored as. A checkpoint lacks data, so it must not be readable as the index of its backup."""


class BackupHeader(msgspec.Struct, frozen=True, kw_only=True):
    """The description of a backup. The fields are those of `Backup` in backups.proto.

    `sn` is the number of the snapshot that was backed up. `filesystem` is empty unless the source is a quota directory.
    `key` names the keyring's key that seals the index.
    """

    id: str
    name: str = ""
    cluster_id: str = ""
    volume_id: Number = 0
    volume_path: str = ""
    owner: str = ""
    pool: str = ""
    size: Number = 0
    sn: Number = 0
    created_ms: Annotated[int, Meta(ge=0, le=_MAX_CREATED_MS)] = 0
    labels: dict[str, str] = {}
    volume_labels: dict[str, str] = {}
    stored_bytes: Number = 0
    uploaded_bytes: Number = 0
    filesystem: str = ""
    used_bytes: Number = 0
    files: Number = 0
    max_files: Number = 0
    key: str = ""
    source_encrypted: bool = False
    properties: VolumeProperties = volume_properties.DEFAULT
    lost_ranges: LostText = ""


class Content(IntEnum):
    """The kind of data that a page of a backup holds: volume blocks, file metadata or file data."""

    VOLUME = 0
    FILE_METADATA = 1
    FILE_DATA = 2


class Blob(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The location of one stored copy of a piece of backup data: a byte range of a pack (an object in the store)."""

    pack: PackId
    offset: Annotated[int, Meta(ge=0, le=MAX_PACK_BYTES)]
    length: Annotated[int, Meta(gt=0, le=2 * MAX_PIECE_BYTES)]


class Piece(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A unit of a backup's content, which can be read and verified on its own.

    Attributes:
        number: In a volume, the piece's offset divided by PIECE_BYTES. Otherwise 0.
        digest: The SHA-256 of its content.
        blobs: Its stored copies. Zeros have none, data has one, and pages and file metadata have two.
        hint: Lets the next backup recognize unchanged content without reading it (see `source_pages`).
        lost: A little-endian bitmap of the blocks that could not be read from the volume. The content has zeros there.
    """

    number: Number
    size: Annotated[int, Meta(gt=0, le=MAX_PIECE_BYTES)]
    digest: bytes
    blobs: Annotated[tuple[Blob, ...], Meta(max_length=2)]
    hint: bytes
    lost: Annotated[bytes, Meta(max_length=PIECE_BYTES // BLOCK_SIZE // 8)] = b""

    def list_lost(self) -> list[range]:
        """Return the offsets in the volume of each block that the piece lacks."""
        bitmap = int.from_bytes(self.lost, "little")
        blocks = (block for block in range(bitmap.bit_length()) if bitmap >> block & 1)
        starts = (self.number * PIECE_BYTES + block * BLOCK_SIZE for block in blocks)
        return [range(start, start + BLOCK_SIZE) for start in starts]


class Page(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=2):
    """An entry of a backup's index, which describes a group of consecutive pieces of its content.

    Attributes:
        key: In a volume, the page's offset divided by VOLUME_PAGE_BYTES. In a directory, a hash of where it starts.
        size: The total size of its pieces.
        listing: The piece that holds the list of these pieces.
        uses: The bytes that its pieces, without `listing`, take in each pack.
    """

    content: Content
    key: Number
    size: Annotated[int, Meta(ge=0, le=8 * GiB)]
    listing: Piece
    uses: dict[PackId, Number]

    def packs(self) -> list[bytes]:
        return [*self.uses, *(blob.pack for blob in self.listing.blobs)]


class _Packs(msgspec.Struct, array_like=True, tag=1):
    """The record of an index that has the key of one attempt, and the lengths of some of its packs."""

    key: Annotated[bytes, Meta(min_length=KEY_BYTES, max_length=KEY_BYTES)]
    lengths: dict[PackId, Annotated[int, Meta(gt=0, le=MAX_PACK_BYTES)]]


@dataclass
class Index:
    """Everything that is needed to read a backup.

    Attributes:
        keys: The key of the packs of each attempt, by `attempt_of`. The oldest attempt comes first.
        packs: The length of each pack that the backup uses.
    """

    header: BackupHeader
    keys: dict[bytes, bytes] = field(default_factory=dict, repr=False)
    packs: dict[bytes, int] = field(default_factory=dict)
    pages: list[Page] = field(default_factory=list)

    def cipher(self, pack: bytes) -> Cipher:
        return Cipher(self.keys[attempt_of(pack)])

    def used_bytes(self) -> Counter[bytes]:
        """Return how many bytes the backup uses in each pack, which is an object that holds many pieces of data.

        A blob counts once within a page, but again for each other page that uses it.
        """
        used = Counter[bytes]()
        for page in self.pages:
            used.update(page.uses)
            used.update(uses_of([page.listing]))
        return used


def uses_of(pieces: Iterable[Piece]) -> dict[bytes, int]:
    """Return how many bytes these pieces of backup data occupy in each pack (object in the backup target)."""
    uses = Counter[bytes]()
    # Equal pieces share a blob, which counts once. Unlike a set, a dictionary keeps the order.
    for blob in {blob: None for piece in pieces for blob in piece.blobs}:
        uses[blob.pack] += blob.length
    return dict(uses)


class _HasSize(Protocol):
    @property
    def size(self) -> int: ...


def in_batches[P: _HasSize](pieces: Iterable[P], limit: int = CHUNK_SIZE) -> Iterator[list[P]]:
    """Yield the pieces in lists of at most `limit` bytes, which are transferred together."""
    batch: list[P] = []
    size = 0
    for piece in pieces:
        if batch and size + piece.size > limit:
            yield batch
            batch = []
            size = 0
        batch.append(piece)
        size += piece.size
    if batch:
        yield batch


# ---- IDs
#
# They consist of these parts, with their lengths in bytes:
#
#     backup, written as a UUID:  uploader (8, random)  series (8)
#     attempt:                    uploader (8)          random (4)
#     pack:                       kind (1)              attempt (12)   number (4)


def make_id(random: bytes, cluster_id: str, volume_id: int | str, volume_created_ms: int) -> str:
    """Return a backup ID that consists of eight random bytes and a part that all backups of the volume share.

    If the backup's name has a tag, which is a short hash of it, the random bytes must end with that tag (see
    `client.backups.name_tag`).
    """
    return str(uuid.UUID(bytes=random + bytes.fromhex(series_for(cluster_id, volume_id, volume_created_ms))))


def is_id(text: str) -> bool:
    return _ID.fullmatch(text) is not None


def uploader_of(backup_id: str) -> bytes:
    """Return the random part of the ID, with which the ID of each attempt to upload this backup begins."""
    return uuid.UUID(backup_id).bytes[:8]


def with_tag(backup_ids: Iterable[str], tag: bytes) -> set[str]:
    """Return the backup IDs that contain `tag`, the short hash of a backup name, and so may belong to that name."""
    # The tag is in the second and third groups of the UUID, which start at its character 9.
    text = tag.hex("-", 2)
    return {each for each in backup_ids if each.startswith(text, 9)}


def attempt_of(pack: bytes) -> bytes:
    """Return the ID of the upload attempt that wrote a pack. Each attempt has its own key."""
    return pack[1:13]


# ---- Packs
#
#     blob | blob | ... | padding | tag
#
# The compressed lengths of a file's pieces would identify the file, so only the encrypted pages say where a blob ends.
# Without the key, the padding looks like another blob. The tag lets the pack be verified without reading any page.


class PackBuilder:
    """Concatenates compressed and sealed pieces of backup data into a pack, which is uploaded as one object."""

    def __init__(self, pack: bytes, cipher: Cipher) -> None:
        self.id = pack
        self.data = bytearray()
        self._cipher = cipher

    def add(self, compressed: bytes) -> Blob:
        offset = len(self.data)
        self.data += self._cipher.seal(_nonce(self.id, offset), compressed)
        return Blob(self.id, offset, len(self.data) - offset)

    def finish(self) -> PackBuilder:
        """Append the padding and the tag, after which nothing may be added, and return the pack."""
        length = _padding_for(len(self.data) + TAG_BYTES)
        self.data += self._cipher.seal(_nonce(self.id, len(self.data)), bytes(length))[:length]
        with memoryview(self.data) as body:
            tag = self._cipher.seal(_nonce(self.id, len(body)), b"", body)
        self.data += tag
        return self


def _padding_for(length: int) -> int:
    """Return how many bytes round a length up to its five leading bits, in steps of at most _MAX_PADDING_BYTES."""
    return -length % min(_MAX_PADDING_BYTES, 1 << max(0, length.bit_length() - 5))


def _nonce(pack: bytes, offset: int) -> bytes:
    """Return a nonce that is unique for an attempt's key: the pack's number in the attempt, and the offset."""
    return pack[13:] + offset.to_bytes(8, "little")


def compress(data: bytes) -> bytes:
    return zstd.compress(data, level=1)


def pad(compressed: bytes) -> bytes:
    """Append zeros to a Zstandard frame, to hide its exact length once it is encrypted. `decompress` ignores them."""
    return compressed + bytes(_padding_for(len(compressed)))


def decompress(compressed: bytes, limit: int) -> bytes:
    """Return the content of a Zstandard frame. Raise Corruption if it is invalid or exceeds `limit` bytes."""
    try:
        size = zstd.get_frame_info(compressed).decompressed_size
        if size is None or size > limit:
            raise Corruption("the decompressed data is larger than its limit")
        decompressor = zstd.ZstdDecompressor()
        # The extra byte reveals a frame whose header understates its size.
        data = decompressor.decompress(compressed, max_length=size + 1)
    except zstd.ZstdError as error:
        raise Corruption(f"the stored data cannot be decompressed ({error})") from error
    if len(data) != size or not decompressor.eof:
        raise Corruption("the stored data cannot be decompressed (the frame does not end where its header says)")
    return data


def decode_blob(cipher: Cipher, piece: Piece, blob: Blob, stored: bytes) -> bytes:
    """Decrypt, decompress and verify a stored copy of a piece of backup data. Raise Corruption if it is damaged."""
    data = decompress(cipher.unseal(_nonce(blob.pack, blob.offset), stored), piece.size)
    if len(data) != piece.size or hashlib.sha256(data).digest() != piece.digest:
        raise Corruption("the stored content does not match its hash")
    return data


def check_pack(cipher: Cipher, pack: bytes, length: int, data: bytes) -> None:
    """Verify the length of a pack (an object with backup data), and authenticate all of it. Raise Corruption."""
    if len(data) != length:
        raise Corruption(f"the object has {len(data)} bytes instead of {length}")
    body = memoryview(data)[:-TAG_BYTES]
    cipher.unseal(_nonce(pack, len(body)), data[-TAG_BYTES:], body)


# ---- Pages


def encode_pieces(pieces: Sequence[Piece]) -> bytes:
    return msgspec.msgpack.encode(pieces)


def decode_pieces(index: Index, page: Page, data: bytes) -> list[Piece]:
    """Decode the stored list of the pieces in a backup's page. Raise Corruption unless it agrees with the index."""
    pieces = decode(data, list[Piece])
    if sum(piece.size for piece in pieces) != page.size or uses_of(pieces) != page.uses:
        raise Corruption("a page of the backup does not match its entry in the index")
    zeros = {(piece.size, piece.digest) for piece in pieces if not piece.blobs}
    if any(hashlib.sha256(bytes(size)).digest() != digest for size, digest in zeros):
        raise Corruption("a piece of the backup has content other than zeros, but no stored copy")
    if page.content is Content.VOLUME:
        _check_positions(pieces, page, volume_size=index.header.size)
    return pieces


def _check_positions(pieces: Iterable[Piece], page: Page, *, volume_size: int) -> None:
    """Raise Corruption unless the pieces of a volume are in ascending order, and lie within their page."""
    lowest_offset = page.key * VOLUME_PAGE_BYTES
    page_end = min(lowest_offset + VOLUME_PAGE_BYTES, volume_size)
    for piece in pieces:
        offset = piece.number * PIECE_BYTES
        if piece.size > PIECE_BYTES or offset < lowest_offset or offset + piece.size > page_end:
            raise Corruption("a piece of the backup lies outside its page or overlaps another")
        lowest_offset = offset + PIECE_BYTES


# ---- Indexes
#
# An index is stored as a sequence of *sections*, each of which is compressed and sealed separately:
#
#     header | RECORDS_PER_SECTION records | ... | fewer records, possibly none
#
# A record is a `_Packs` or a `Page`, and all of the former come first. The short section marks the end.
#
# A sealed section is an *envelope*. It names its key, and can be opened only with the *purpose* for which it was
# sealed. The first purpose names the backup. Each later one is the checksum at the end of the previous envelope, so
# that no section can be left out, moved or replaced.


def encode_index(index: Index, sealer: Sealer, role: Role = "index") -> bytes:
    """Serialize an index. Characters of its description that cannot be printed are replaced."""
    # The name of the key is not stored here, because `decode_header` takes it from the envelope.
    header = replace(_printable(index.header), key="")
    records: list[_Packs | Page] = [*_make_pack_records(index), *index.pages]
    # If the records fill their last section exactly, the `+ 1` adds an empty one to mark the end.
    starts = range(0, len(records) + 1, RECORDS_PER_SECTION)
    sections = [header, *(records[start : start + RECORDS_PER_SECTION] for start in starts)]
    return _seal_sections(sections, _purpose(role, header.id), sealer)


def _make_pack_records(index: Index) -> list[_Packs]:
    """Group the packs by the attempt that wrote them. An attempt with very many packs gets several records."""
    records_by_attempt: dict[bytes, list[_Packs]] = {attempt: [] for attempt in index.keys}
    for pack, length in index.packs.items():
        attempt = attempt_of(pack)
        records = records_by_attempt[attempt]
        if not records or len(records[-1].lengths) == RECORDS_PER_SECTION:
            records.append(_Packs(index.keys[attempt], lengths={}))
        records[-1].lengths[pack] = length
    return [record for records in records_by_attempt.values() for record in records]


def _seal_sections(sections: Iterable[object], purpose: bytes, sealer: Sealer) -> bytes:
    """Return the envelopes of the sections, each behind its length. `purpose` is that of the first one."""
    parts = []
    for section in sections:
        envelope = sealer.seal(compress(msgspec.msgpack.encode(section)), purpose)
        parts += [_LENGTH.pack(len(envelope)), envelope]
        purpose = envelope[-CHECKSUM_BYTES:]
    return b"".join(parts)


def header_length(data: bytes) -> int:
    """Return how many bytes `decode_header` needs of an index that begins with `data`."""
    return min(MAX_HEADER_BYTES, _LENGTH.size + int.from_bytes(data[: _LENGTH.size], "little"))


def decode_header(data: bytes, backup_id: str, sealer: Sealer, role: Role = "index") -> BackupHeader:
    """Decode and validate the beginning of an index. Raise Corruption, NewerVersion or WrongKey."""
    body, key = next(_unseal_sections(data, _purpose(role, backup_id), sealer))
    header = decode(decompress(body, MAX_HEADER_BYTES), BackupHeader)
    if header.id != backup_id or not header.name or header != _printable(header):
        raise Corruption("the backup's description is invalid")
    return replace(header, key=key)


def decode_index(data: bytes, backup_id: str, sealer: Sealer, role: Role = "index") -> Index:
    """Decode and validate a whole index. Raise Corruption, NewerVersion or WrongKey."""
    index = Index(decode_header(data, backup_id, sealer, role))
    allowed_bytes = MAX_INDEX_BYTES
    sections = _unseal_sections(data, _purpose(role, backup_id), sealer)
    next(sections)  # The header has been decoded above.
    for body, key in sections:
        if key != index.header.key:
            raise Corruption("the sections of the index have different keys")
        section = decompress(body, min(allowed_bytes, _MAX_SECTION_BYTES))
        allowed_bytes -= len(section)
        records = decode(section, list[_Packs | Page])
        for record in records:
            if isinstance(record, Page):
                _check_page(index, record)
                index.pages.append(record)
            else:
                index.packs |= record.lengths
                index.keys |= dict.fromkeys(map(attempt_of, record.lengths), record.key)
        if len(records) != RECORDS_PER_SECTION:
            break
    return index


def _check_page(index: Index, page: Page) -> None:
    """Raise Corruption unless a page can follow what has been decoded of an index."""
    if not (page.listing.blobs and all(pack in index.packs for pack in page.packs())):
        raise Corruption("the backup uses a data object (pack) that the index does not list")
    is_backup_of_volume = not index.header.filesystem
    if (page.content is Content.VOLUME) != is_backup_of_volume:
        raise Corruption("the index mixes a volume and files")
    if page.content is Content.VOLUME and index.pages and page.key <= index.pages[-1].key:
        raise Corruption("the index's pages are out of order")


def _purpose(role: Role, backup_id: str) -> bytes:
    return f"{role}/{backup_id}".encode()


def _unseal_sections(data: bytes, purpose: bytes, sealer: Sealer) -> Iterator[tuple[bytes, str]]:
    """Yield the compressed content of each section and the name of its key. This reverses `_seal_sections`."""
    start = 0
    while True:
        body_start = start + _LENGTH.size
        end = body_start + int.from_bytes(data[start:body_start], "little")
        if len(data) < end:
            raise Corruption("the stored data is truncated or damaged")
        yield sealer.unseal(data[body_start:end], purpose)
        purpose = data[end - CHECKSUM_BYTES : end]
        start = end


def decode[T](data: bytes, kind: type[T]) -> T:
    """Decode MessagePack from the store. Raise Corruption or NewerVersion unless it is a valid `kind`."""
    try:
        return msgspec.msgpack.decode(data, type=kind)
    except (msgspec.MsgspecError, UnicodeError, RecursionError) as error:
        volume_properties.raise_if_newer(error)
        raise Corruption(f"the stored data cannot be decoded ({printable(str(error))[:200]})") from error


def printable(text: str) -> str:
    """Replace the characters with which stored text could start a new line or control a terminal."""
    return text if text.isprintable() else "".join(each if each.isprintable() else "\ufffd" for each in text)


def _printable(header: BackupHeader) -> BackupHeader:
    changes: dict[str, object] = {}
    for name, value in msgspec.structs.asdict(header).items():
        if isinstance(value, str):
            changes[name] = printable(value)
        elif isinstance(value, dict):
            changes[name] = {printable(label): printable(text) for label, text in value.items()}
    return replace(header, **changes)
