"""Encrypt and authenticate file contents with AES-256-GCM. See docs/development/formats.md.

Each slice, staged write, cached piece and saved FUSE request is one message. It has a random salt, from which HKDF
derives a key that encrypts nothing else. A message is cut into units of ENCRYPTION_UNIT bytes, each with its number as
the nonce and followed by its tag, so that a small read needs only one unit and the metadata holds only the salt.

A *staged* write is one that waits on the node's disk for its upload. A *saved* request is an unanswered one that a data
process leaves for its successor. A cached *piece* is a part of a file in the node's disk cache.
"""

import secrets
from collections.abc import Callable
from typing import TYPE_CHECKING, Final

from curve_storage.fs.protocol.model import ENCRYPTION_UNIT, SALT_BYTES, TAG_BYTES, encrypted_size

if TYPE_CHECKING:
    from cryptography.hazmat.primitives.ciphers.aead import AESGCM

KEY_BYTES: Final = 32
SLICE: Final = b"curve slice"
"""The purpose of the messages that are slices. It has no inode or offset, because clones and appends change those."""
_STORED_UNIT: Final = ENCRYPTION_UNIT + TAG_BYTES
_NONCE_BYTES: Final = 12


def decrypted_size(size: int) -> int:
    """Return the plaintext size of `size` encrypted bytes, without the tags. This inverts `encrypted_size`."""
    return max(0, size - TAG_BYTES * -(-size // _STORED_UNIT))


def enclosing_units(start: int, end: int, length: int) -> tuple[int, int]:
    """Widen a byte range to the boundaries of the units that are encrypted separately (ENCRYPTION_UNIT bytes).

    The range ends at most at `length`, the size of the message. All offsets are those in the plaintext.
    """
    return start - start % ENCRYPTION_UNIT, min(end + -end % ENCRYPTION_UNIT, length)


class MessageCipher:
    """Encrypts and decrypts one message, such as a slice or a staged write, with a key of its own.

    The message is encrypted in units of ENCRYPTION_UNIT bytes, and each `offset` is a multiple of that in its
    plaintext. A unit must not be encrypted twice with different data.
    """

    def __init__(self, salt: bytes, gcm: AESGCM, invalid_tag: type[Exception]) -> None:
        self.salt = salt
        self._gcm = gcm
        self._invalid_tag = invalid_tag

    def encrypt(self, data: bytes | memoryview, offset: int = 0) -> bytes:
        """Encrypt the part of the message that starts at `offset`, with an authentication tag after each unit."""
        view = memoryview(data)
        units = range(0, len(data), ENCRYPTION_UNIT)
        return b"".join([self._gcm.encrypt(_nonce(offset + at), view[at : at + ENCRYPTION_UNIT], None) for at in units])

    def encrypt_into(self, data: memoryview, offset: int, output: memoryview) -> None:
        """Encrypt the part of the message that starts at `offset` into `output`, which must fit it exactly.

        `encrypted_size` returns the required size.
        """
        position = 0
        for at in range(0, len(data), ENCRYPTION_UNIT):
            unit = output[position : position + _STORED_UNIT]
            self._gcm.encrypt_into(_nonce(offset + at), data[at : at + ENCRYPTION_UNIT], None, unit)
            position += _STORED_UNIT

    def decrypt(self, units: bytes | memoryview, offset: int, length: int) -> memoryview | None:
        """Decrypt `length` bytes of the message at `offset`. Return None if they are damaged, forged or incomplete."""
        output = memoryview(bytearray(length))
        return output if self.decrypt_into(memoryview(units), offset, output) else None

    def decrypt_in_place(self, units: memoryview, offset: int, length: int) -> memoryview | None:
        """Decrypt `units` within their own buffer, and return the plaintext, or None if they fail authentication.

        For a large buffer, that is cheaper than allocating another one, as `decrypt` does.
        """
        if len(units) != encrypted_size(length):
            return None
        position = 0
        try:
            for at in range(0, length, ENCRYPTION_UNIT):
                data = self._gcm.decrypt(_nonce(offset + at), units[position : position + _STORED_UNIT], None)
                units[at : at + len(data)] = data
                position += _STORED_UNIT
        except self._invalid_tag:
            return None
        return units[:length]

    def decrypt_into(self, units: memoryview, offset: int, output: memoryview) -> bool:
        """Decrypt `units` into `output`, and return whether they are intact. If not, `output` must not be used."""
        if len(units) != encrypted_size(len(output)):
            return False
        position = 0
        try:
            for at in range(0, len(output), ENCRYPTION_UNIT):
                unit = units[position : position + _STORED_UNIT]
                self._gcm.decrypt_into(_nonce(offset + at), unit, None, output[at : at + ENCRYPTION_UNIT])
                position += _STORED_UNIT
        except self._invalid_tag:
            return False
        return True


class FileCipher:
    """Holds the data key of one file system, and derives a cipher from it for each message to encrypt.

    A message is a unit of data such as a slice or a staged write. It can be decrypted only with the `purpose` for which
    it was encrypted. Any thread may use this object.
    """

    def __init__(self, key: bytes) -> None:
        # Each mount has a process of its own, and those of plain file systems should not pay for this library.
        from cryptography.exceptions import InvalidTag
        from cryptography.hazmat.primitives.ciphers.aead import AESGCM
        from cryptography.hazmat.primitives.hashes import SHA256
        from cryptography.hazmat.primitives.kdf.hkdf import HKDF

        digest = SHA256()
        self._derive: Callable[[bytes, bytes], MessageCipher] = lambda salt, purpose: MessageCipher(
            salt, AESGCM(HKDF(digest, KEY_BYTES, salt, purpose).derive(key)), InvalidTag
        )

    def new_message(self, purpose: bytes) -> MessageCipher:
        """Return a cipher for encrypting new data, with a key that is derived from a new random salt."""
        return self._derive(secrets.token_bytes(SALT_BYTES), purpose)

    def existing_message(self, salt: bytes, purpose: bytes) -> MessageCipher:
        """Return the cipher that decrypts the message with this salt."""
        return self._derive(salt, purpose)

    def seal(self, data: bytes | memoryview, purpose: bytes) -> memoryview:
        """Encrypt data with a key that is derived from a new random salt, and return the salt and the ciphertext."""
        message = self.new_message(purpose)
        sealed = memoryview(bytearray(SALT_BYTES + encrypted_size(len(data))))
        sealed[:SALT_BYTES] = message.salt
        message.encrypt_into(memoryview(data), 0, sealed[SALT_BYTES:])
        return sealed

    def unseal(self, sealed: bytes | memoryview, purpose: bytes) -> memoryview | None:
        """Decrypt a salt and ciphertext that `seal` has produced. Return None if they are damaged or forged.

        The caller must check the length of the result. Each unit is authenticated on its own, so the loss of whole
        units at the end goes unnoticed here.
        """
        units = memoryview(sealed)[SALT_BYTES:]
        return self._derive(bytes(sealed[:SALT_BYTES]), purpose).decrypt(units, 0, decrypted_size(len(units)))


def _nonce(offset: int) -> bytes:
    return (offset // ENCRYPTION_UNIT).to_bytes(_NONCE_BYTES, "big")
