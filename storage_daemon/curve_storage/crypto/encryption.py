"""The constructions that use the master keys, without I/O. See docs/development/formats.md.

`KeyWrapper` protects the data keys with which clients encrypt. `Sealer` encrypts and authenticates backups.

The *master keys* are the named keys of the administrator's keyring, of which the *active* one protects new data. They
are never used directly: a separate key is derived from them for each use. A *fingerprint* is a public value that
identifies a master key whatever its name is.

`Sealer` produces *envelopes*, which have this layout:

    magic, version, key name, fingerprint, salt | message | GCM tag | SHA-256 of all that precedes

The checksum needs no key and is verified first, so that a damaged header is reported as corruption and not as a wrong
key. The tag detects forgery.
"""

import hashlib
import secrets
import struct
from dataclasses import dataclass, replace
from typing import Final

import msgspec
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF
from cryptography.hazmat.primitives.keywrap import InvalidUnwrap, aes_key_unwrap, aes_key_wrap

from curve_storage.crypto.keyring import KEY_BYTES, MAX_NAME_LENGTH, Keyring, fingerprint_of
from curve_storage.errors import Corruption, FailedPrecondition, NewerVersion

VERSION: Final = 1
TAG_BYTES: Final = 16
CHECKSUM_BYTES: Final = 32
MAGIC: Final = b"CURVEENC"
_HEADER: Final = struct.Struct(f"<8sI{MAX_NAME_LENGTH}s8s32s")
_ZERO_NONCE: Final = bytes(12)
"""A fixed nonce is safe for envelopes, because each has its own key, which is derived from its random salt."""
_ADD_KEY: Final = (
    "Add that key with `curve key merge`, from your copy or from the other site's keyring. Never replace the keyring"
)


class WrongKey(FailedPrecondition):
    """The keyring does not allow reading the data. Unlike with `Corruption`, the data may be intact."""


class Cipher:
    """AES-256-GCM under one key."""

    def __init__(self, key: bytes) -> None:
        self._gcm = AESGCM(key)

    def seal(self, nonce: bytes, data: bytes, associated: bytes | memoryview = b"") -> bytes:
        """Return `data` encrypted, followed by a tag that authenticates it and `associated`.

        The nonce has 12 bytes, and must never be used again with this key.
        """
        return self._gcm.encrypt(nonce, data, associated)

    def unseal(self, nonce: bytes, sealed: bytes, associated: bytes | memoryview = b"") -> bytes:
        """Verify and decrypt the output of `seal`, and return the data. Raise Corruption if the tag is wrong."""
        try:
            return self._gcm.decrypt(nonce, sealed, associated)
        except InvalidTag:
            raise Corruption("the data fails authentication, so it was damaged, changed or exchanged") from None


@dataclass(frozen=True)
class Sealer:
    """Encrypts and authenticates backup data as envelopes that name their master key, and decrypts them."""

    keyring: Keyring

    @property
    def active_key(self) -> str:
        """The name of the master key that encrypts new backup data."""
        return self.keyring.active

    def with_active_key(self, name: str) -> Sealer:
        """Return a `Sealer` that encrypts with another key of the same keyring."""
        return self if name == self.active_key else Sealer(replace(self.keyring, active=name))

    def seal(self, message: bytes, purpose: bytes) -> bytes:
        """Encrypt and authenticate a message, and return it with a header that names the master key (an envelope).

        It opens only for the same `purpose`, such as the name of its object.
        """
        master = self.keyring.keys[self.active_key]
        salt = secrets.token_bytes(32)
        header = _HEADER.pack(MAGIC, VERSION, self.active_key.encode(), fingerprint_of(master), salt)
        cipher = Cipher(_derive(master, salt, b"curve envelope"))
        envelope = header + cipher.seal(_ZERO_NONCE, message, header + purpose)
        return envelope + hashlib.sha256(envelope).digest()

    def unseal(self, envelope: bytes, purpose: bytes) -> tuple[bytes, str]:
        """Verify and decrypt the output of `seal` (an envelope), and return the message and its key's present name.

        Raises:
            Corruption: The envelope is damaged or forged, or was made for another purpose.
            NewerVersion: It has a newer format.
            WrongKey: The keyring lacks its key.
        """
        body = envelope[:-CHECKSUM_BYTES]
        checksum = envelope[-CHECKSUM_BYTES:]
        if len(body) < _HEADER.size or not body.startswith(MAGIC) or hashlib.sha256(body).digest() != checksum:
            raise Corruption("the checksum does not match")
        _, version, padded, fingerprint, salt = _HEADER.unpack_from(body)
        if version > VERSION:
            raise NewerVersion(f"the data has format {version}, which is newer than this release", todo="Upgrade Curve")
        name = self._present_name(padded.rstrip(b"\0").decode(errors="replace"), fingerprint)
        master = self._find_key(name)
        if fingerprint != fingerprint_of(master):
            raise WrongKey(
                f"the data is encrypted with a key named {name!r} that differs from the one in the keyring",
                todo=_ADD_KEY,
            )
        cipher = Cipher(_derive(master, salt, b"curve envelope"))
        return cipher.unseal(_ZERO_NONCE, body[_HEADER.size :], body[: _HEADER.size] + purpose), name

    def _present_name(self, recorded_name: str, fingerprint: bytes) -> str:
        """Return the name that an envelope's key has now, because merging two keyrings may have renamed it.

        If no key has the fingerprint, this is the recorded name, under which the key is reported as missing or wrong.
        """
        names = [name for name, key in self.keyring.keys.items() if fingerprint_of(key) == fingerprint]
        return names[0] if names and recorded_name not in names else recorded_name

    def _find_key(self, name: str) -> bytes:
        if name not in self.keyring.keys:
            raise WrongKey(
                f"the data is encrypted with the key {name!r}, which is not in the keyring",
                todo=_ADD_KEY,
            )
        return self.keyring.keys[name]


class WrappedKey(msgspec.Struct, frozen=True):
    """A data key that is encrypted with a master key. It is not secret.

    Attributes:
        master: The name that the master key had. `fingerprint` identifies that key.
        previous: The hexadecimal fingerprint of the master key before the last rotation. It is set until the copies of
            this record in the copysets have been replaced, because a restore from them would still need that key.
    """

    master: str
    fingerprint: bytes
    ciphertext: bytes
    previous: str = ""


class KeyWrapper:
    """Wraps and unwraps data keys with AES key wrap (RFC 3394).

    A master key is found by its fingerprint, so two keyrings that use the same names can be merged under new names.
    """

    def __init__(self, keyring: Keyring | None) -> None:
        keys = keyring.keys if keyring else {}
        self.active = keyring.active if keyring else ""
        self._fingerprints = {name: fingerprint_of(key) for name, key in keys.items()}
        # If a key has several names, the active one comes last and prevails.
        self._names = {self._fingerprints[name]: name for name in sorted(keys, key=self.active.__eq__)}
        self._wrapping_keys = {name: _derive(key, b"", b"curve key wrap") for name, key in keys.items()}

    @property
    def names(self) -> list[str]:
        return sorted(self._fingerprints)

    def fingerprint(self, name: str) -> str:
        """Return the public value that identifies a master key of the keyring under any name, in hexadecimal."""
        return self._fingerprints[name].hex()

    def find_master(self, wrapped: WrappedKey) -> str:
        """Return the name under which the keyring has the master key of `wrapped`, or "" if it lacks that key."""
        return self._names.get(wrapped.fingerprint, "")

    def wrap(self, data_key: bytes) -> WrappedKey:
        """Encrypt a data key with the active master key, which must exist."""
        ciphertext = aes_key_wrap(self._wrapping_keys[self.active], data_key)
        return WrappedKey(self.active, self._fingerprints[self.active], ciphertext)

    def unwrap(self, wrapped: WrappedKey, where: str) -> bytes:
        """Return the data key of the object `where`. Raise WrongKey, which names the master key, if that is missing."""
        if not (name := self.find_master(wrapped)):
            is_replaced = wrapped.master in self._fingerprints
            raise WrongKey(
                f"cannot decrypt it: it needs the key {wrapped.master!r}, "
                + ("but the keyring has a different key of that name" if is_replaced else "which is not in the keyring")
                + ". Its data is intact",
                where=where,
                todo=_ADD_KEY,
            )
        try:
            return aes_key_unwrap(self._wrapping_keys[name], wrapped.ciphertext)
        except InvalidUnwrap:
            raise Corruption(
                f"its data key fails authentication with the key {name!r}",
                where=where,
                todo="Check who can write to etcd, and restore the metadata: curve metadata restore",
            ) from None


def _derive(master: bytes, salt: bytes, use: bytes) -> bytes:
    return HKDF(SHA256(), KEY_BYTES, salt, use).derive(master)
