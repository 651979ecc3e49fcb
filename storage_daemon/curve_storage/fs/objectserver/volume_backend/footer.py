"""The footer that ends the blocks of each object, from which the index can be rebuilt. This module performs no I/O.

    | data | padding | description | addresses | tail |

The description holds the object's name and its entry in the index. It may begin in earlier blocks, which need not be
adjacent, so their addresses follow it. Addresses and tail are always in the last block. The tail is authenticated with
the store's key and bound to the address of that block: a tenant cannot imitate it with the content of a file.
"""

import hmac
import struct
from hashlib import blake2b
from typing import Final, NamedTuple

from curve_storage.fs.objectserver.volume_backend import extents
from curve_storage.fs.objectserver.volume_backend.index import IndexEntry
from curve_storage.units import BLOCK_SIZE

MAGIC: Final = b"CURVEFTR"
_FIELDS: Final = struct.Struct("<QQQQII")
"""The namespace, epoch, serial number, size, checksum and name length. The name and the extents follow."""
_SUMMARY: Final = struct.Struct("<I16s")
"""The length and digest of the object's description. The footer's tail consists of these, the MAC and MAGIC."""
_MAC_SIZE: Final = 16
_TAIL_SIZE: Final = _SUMMARY.size + _MAC_SIZE + len(MAGIC)
_ADDRESS_SIZE: Final = 8


class Footer(NamedTuple):
    """The description of an object that is stored in its last blocks.

    Attributes:
        namespace: The ID of the object's file system.
        order: The writer's epoch and a serial number. If two objects claim a block, the later one owns it.
    """

    namespace: int
    name: str
    order: tuple[int, int]
    entry: IndexEntry


def blocks_needed(size: int, name: str, extent_count: int) -> int:
    """Return how many blocks an object of `size` bytes occupies with its footer."""
    length = _FIELDS.size + len(name.encode()) + extents.ENCODED_SIZE * extent_count
    return -(-(size + length + _ADDRESS_SIZE * _earlier_blocks(length) + _TAIL_SIZE) // BLOCK_SIZE)


def address(entry: IndexEntry) -> int:
    """Return the address of an object's last block, in which its footer ends."""
    return extents.end_of(entry.extents[-1]) - 1


def append(key: bytes, data: bytes | memoryview, footer: Footer) -> bytes:
    """Return `data`, which is the end of the object's data, followed by the padding and the footer."""
    entry = footer.entry
    name = footer.name.encode()
    fields = _FIELDS.pack(footer.namespace, *footer.order, entry.size, entry.checksum, len(name))
    description = fields + name + extents.encode(entry.extents)
    count = sum(length for _, length in entry.extents)
    earlier = _earlier_blocks(len(description))
    runs = extents.slice_extents(entry.extents, count - 1 - earlier, earlier)
    addresses = struct.pack(f"<{earlier}Q", *(block for start, n in runs for block in range(start, start + n)))
    signed = addresses + _SUMMARY.pack(len(description), _digest(description))
    encoded = description + signed + _mac(key, address(entry), signed) + MAGIC
    return b"".join((data, bytes(count * BLOCK_SIZE - entry.size - len(encoded)), encoded))


def earlier_addresses(key: bytes, at: int, block: bytes) -> list[int] | None:
    """Return the addresses of the earlier blocks of a footer that ends in `block`, which was read from address `at`.

    The list is empty if the footer fits into that block. Returns None if the block does not end in an authentic footer.
    """
    if not block.endswith(MAGIC):
        return None
    description_length, _ = _SUMMARY.unpack_from(block, BLOCK_SIZE - _TAIL_SIZE)
    earlier = _earlier_blocks(description_length)
    addresses_start = BLOCK_SIZE - _TAIL_SIZE - _ADDRESS_SIZE * earlier
    mac_start = BLOCK_SIZE - _MAC_SIZE - len(MAGIC)
    if addresses_start < 0 or not _is_authentic(
        key, at, block[addresses_start:mac_start], block[mac_start : -len(MAGIC)]
    ):
        return None
    return list(struct.unpack_from(f"<{earlier}Q", block, addresses_start))


def decode(blocks: bytes) -> Footer | None:
    """Decode an object's footer from its concatenated blocks, or return None if some of them were overwritten.

    `blocks` holds the blocks that `earlier_addresses` has named, followed by the object's last block.
    """
    length, digest = _SUMMARY.unpack_from(blocks, len(blocks) - _TAIL_SIZE)
    end = len(blocks) - _TAIL_SIZE - _ADDRESS_SIZE * _earlier_blocks(length)
    description = blocks[end - length : end]
    if _digest(description) != digest:
        return None
    namespace, epoch, serial, size, checksum, name_length = _FIELDS.unpack_from(description)
    name = description[_FIELDS.size :][:name_length]
    runs = description[_FIELDS.size + name_length :]
    return Footer(namespace, name.decode(), (epoch, serial), IndexEntry(size, checksum, extents.decode(runs)))


def _earlier_blocks(description_length: int) -> int:
    """Return how many blocks before the last one a footer needs. Each also costs an address in the last block."""
    overflow = description_length + _TAIL_SIZE - BLOCK_SIZE
    gained_per_block = BLOCK_SIZE - _ADDRESS_SIZE
    return max(0, -(-overflow // gained_per_block))


def _digest(description: bytes) -> bytes:
    return blake2b(description, digest_size=16).digest()


def _mac(key: bytes, at: int, signed: bytes) -> bytes:
    return blake2b(at.to_bytes(_ADDRESS_SIZE, "little") + signed, key=key, digest_size=_MAC_SIZE).digest()


def _is_authentic(key: bytes, at: int, signed: bytes, mac: bytes) -> bool:
    return hmac.compare_digest(_mac(key, at, signed), mac)
