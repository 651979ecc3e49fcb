"""The on-disk format of one cached file of an encrypted file system. It extends that of `cached_file`.

A cached file consists of a data file and a *checksum file*. The latter says which version of the content is cached, and
has one entry for each *piece* of PIECE_SIZE bytes. After a power loss, the two files may disagree.

Here, each piece has a slot of a fixed size in the data file: its length as a little-endian u32, and then what
`FileCipher.seal` returns, which is a salt followed by the authenticated ciphertext. A piece gets a new salt whenever it
is written. A checksum would reveal something about the plaintext, so the entry is the first four bytes of that salt.
Decryption detects a damaged slot, and the entry detects an intact slot that belongs to another version.
"""

from array import array
from pathlib import Path
from typing import Final

from curve_storage.fs.client.cache.cached_file import CachedFile, CacheOwner, align_down, align_up
from curve_storage.fs.protocol.model import PIECE_SIZE, SALT_BYTES, encrypted_size
from curve_storage.fuse.ops import Buffer

_LENGTH_BYTES: Final = 4
_SLOT_BYTES: Final = _LENGTH_BYTES + SALT_BYTES + encrypted_size(PIECE_SIZE)


class EncryptedCachedFile(CachedFile):
    """A file in the disk cache whose content is encrypted with the cipher of its file system."""

    def __init__(self, path: Path, owner: CacheOwner, *, new: bool = False) -> None:
        assert owner.cipher is not None
        self._cipher = owner.cipher
        super().__init__(path, owner, new=new)

    def _purpose(self, offset: int, length: int) -> bytes:
        """Return the context for which a piece is encrypted, so that it cannot be decrypted in another place."""
        return f"curve cached piece {self._name} {offset} {length}".encode()

    def _position(self, offset: int) -> int:
        return offset // PIECE_SIZE * _SLOT_BYTES

    def _stored_size(self, size: int) -> int:
        return self._position(align_up(size))

    def _encode(self, offset: int, data: Buffer) -> tuple[Buffer, array[int]]:
        parts: list[Buffer] = []
        sums = array("I")
        for at in range(0, len(data), PIECE_SIZE):
            piece = memoryview(data)[at : at + PIECE_SIZE]
            sealed = self._cipher.seal(piece, self._purpose(offset + at, len(piece)))
            parts += len(piece).to_bytes(_LENGTH_BYTES, "little"), sealed
            sums.append(_salt_prefix(sealed))
        return b"".join(parts), sums

    def _verified_range(self, data: bytes | memoryview, start: int, end: int) -> bytes | None:
        """Return the plaintext from `start` to `end`, or None if a piece of it is absent, outdated or damaged.

        `data` begins with the slot of the piece that contains `start`.
        """
        first = align_down(start)
        parts: list[Buffer] = []
        for number, expected in enumerate(self._read_checksums(first, end)):
            slot = memoryview(data)[number * _SLOT_BYTES :]
            offset = first + number * PIECE_SIZE
            length = min(int.from_bytes(slot[:_LENGTH_BYTES], "little"), PIECE_SIZE)
            sealed = slot[_LENGTH_BYTES : _LENGTH_BYTES + SALT_BYTES + encrypted_size(length)]
            if not length or _salt_prefix(sealed) != expected:
                return None
            piece = self._cipher.unseal(sealed, self._purpose(offset, length))
            if piece is None or len(piece) != length:
                return None
            # A piece that was the last one continues with zeros if the file has grown.
            if length < min(PIECE_SIZE, end - offset):
                piece = memoryview(bytes(piece).ljust(PIECE_SIZE, b"\0"))
            parts.append(piece[max(0, start - offset) : end - offset])
        return b"".join(parts)


def _salt_prefix(sealed: memoryview) -> int:
    """Return the entry of a piece in the checksum file, where 0 stands for an absent piece."""
    return int.from_bytes(sealed[:4], "little") or 1
