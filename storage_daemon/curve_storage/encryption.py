"""Encrypt and authenticate what Curve stores outside the cluster, without I/O. See docs/development/formats.md.

Without a keyring, data takes the same form and size, but stays readable, and its tags only detect accidental damage.
"""

from __future__ import annotations

import hashlib
import secrets
import struct
from dataclasses import dataclass
from typing import Final

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from curve_storage.errors import Corruption, FailedPrecondition, NewerVersion
from curve_storage.keyring import KEY_BYTES, MAX_NAME_LENGTH, Keyring

VERSION: Final = 1
TAG_BYTES: Final = 16
CHECKSUM_BYTES: Final = 32
MAGIC: Final = b"CURVEENC"
_HEADER: Final = struct.Struct(f"<8sI{MAX_NAME_LENGTH}s8s32s")
_ZERO_NONCE: Final = bytes(12)
_PLAIN_KEY: Final = bytes(KEY_BYTES)


class WrongKey(FailedPrecondition):
    """The keyring does not allow reading the data. Unlike with `Corruption`, the data may be intact."""


class Cipher:
    """AES-256-GCM under one key. If `encrypts` is false, it leaves data as it is and only appends a tag (GMAC)."""

    def __init__(self, key: bytes, *, encrypts: bool) -> None:
        self._gcm = AESGCM(key)
        self._encrypts = encrypts

    def seal(self, nonce: bytes, data: bytes, associated: bytes = b"") -> bytes:
        """Return `data` and its tag. The nonce has 12 bytes, and must never be used again with this key."""
        if self._encrypts:
            return self._gcm.encrypt(nonce, data, associated)
        return data + self._gcm.encrypt(nonce, b"", associated + data)

    def unseal(self, nonce: bytes, sealed: bytes, associated: bytes = b"") -> bytes:
        """Return what `seal` was given. Raise Corruption if anything differs."""
        try:
            if self._encrypts:
                return self._gcm.decrypt(nonce, sealed, associated)
            data = sealed[:-TAG_BYTES]
            self._gcm.decrypt(nonce, sealed[-TAG_BYTES:], associated + data)
        except InvalidTag:
            raise Corruption("it fails authentication, so it was damaged, changed or exchanged") from None
        return data


@dataclass(frozen=True)
class Sealer:
    """Puts messages into envelopes that name their master key, and opens them.

    Attributes:
        allow_plain: Whether to open plain envelopes although there is a keyring. Anybody can forge those.
    """

    keyring: Keyring | None = None
    allow_plain: bool = False

    @property
    def active_key(self) -> str:
        """The name of the key for new envelopes, or an empty string if they are plain."""
        return self.keyring.active if self.keyring else ""

    def seal(self, message: bytes, purpose: bytes) -> bytes:
        """Return an envelope that opens only for the same `purpose`, such as the name of its object."""
        master = self.keyring.keys[self.active_key] if self.keyring else _PLAIN_KEY
        salt = secrets.token_bytes(32)
        header = _HEADER.pack(MAGIC, VERSION, self.active_key.encode(), _fingerprint(master), salt)
        cipher = Cipher(_derive(master, salt, b"curve envelope"), encrypts=self.keyring is not None)
        envelope = header + cipher.seal(_ZERO_NONCE, message, header + purpose)
        return envelope + hashlib.sha256(envelope).digest()

    def unseal(self, envelope: bytes, purpose: bytes) -> tuple[bytes, str]:
        """Return the message in an envelope, and the name of its key, which is empty if it is plain.

        Raises:
            Corruption: The envelope is damaged or forged, or was made for another purpose.
            NewerVersion: It has a newer format.
            WrongKey: The keyring lacks its key, or it is plain and that is not allowed.
        """
        body, checksum = envelope[:-CHECKSUM_BYTES], envelope[-CHECKSUM_BYTES:]
        if len(body) < _HEADER.size or not body.startswith(MAGIC) or hashlib.sha256(body).digest() != checksum:
            raise Corruption("its checksum does not match")
        _, version, padded, fingerprint, salt = _HEADER.unpack_from(body)
        if version > VERSION:
            raise NewerVersion(f"it has format {version}, which is newer than this release", todo="Upgrade Curve")
        name = padded.rstrip(b"\0").decode(errors="replace")
        master = self._find_key(name)
        if name and fingerprint != _fingerprint(master):
            raise WrongKey(
                f"it is encrypted with a key named {name!r} that differs from the one in the keyring",
                todo="Use the keyring of the cluster that wrote it",
            )
        cipher = Cipher(_derive(master, salt, b"curve envelope"), encrypts=bool(name))
        return cipher.unseal(_ZERO_NONCE, body[_HEADER.size :], body[: _HEADER.size] + purpose), name

    def _find_key(self, name: str) -> bytes:
        if not name and self.keyring and not self.allow_plain:
            raise WrongKey(
                "it is not encrypted, so anybody who can write to the store may have forged it",
                todo="If you trust it, set spec.encryption.allowPlainBackups of the CurveCluster, or "
                "`allow_plain_backups` in the service's configuration",
            )
        if not name:
            return _PLAIN_KEY
        if self.keyring is None or name not in self.keyring.keys:
            raise WrongKey(
                f"it is encrypted with the key {name!r}, which is not in the keyring",
                todo="Add that key to the keyring; on Kubernetes, that is the Secret in spec.encryption.secretName",
            )
        return self.keyring.keys[name]


def _derive(master: bytes, salt: bytes, use: bytes) -> bytes:
    return HKDF(SHA256(), KEY_BYTES, salt, use).derive(master)


def _fingerprint(master: bytes) -> bytes:
    """Return a public value that tells a wrong key from damaged data."""
    return _derive(master, b"", b"curve key fingerprint")[:8]
