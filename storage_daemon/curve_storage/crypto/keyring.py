"""The keyring, which holds the master keys of all encryption at rest. `curve_storage.crypto.encryption` uses them.

It is unrelated to `wire.token.Keyring`, whose keys sign access tokens.

A *fingerprint* is a public value that identifies a key. A new key is named by it, so that keys which two clusters have
created never have the same name.
"""

import base64
import hmac
import json
import re
from collections.abc import Collection, Iterable
from dataclasses import dataclass, field
from functools import cached_property
from pathlib import Path
from typing import Final

import msgspec

from curve_storage.errors import ConfigError

KEY_BYTES: Final = 32
MAX_NAME_LENGTH: Final = 32
SECRET_KEY: Final = "keys.json"
"""The key under which a Kubernetes Secret holds the keyring."""
_NAME: Final = re.compile(rf"[A-Za-z0-9._-]{{1,{MAX_NAME_LENGTH}}}")


class _File(msgspec.Struct):
    active: str
    keys: dict[str, bytes]
    lost: tuple[str, ...] = ()


@dataclass(frozen=True)
class Keyring:
    """Master keys by name. New data is encrypted with the key `active`, and all keys decrypt.

    `keys` is ordered from the oldest to the newest.

    Attributes:
        lost: The hexadecimal fingerprints of keys that the administrator cannot put back. Normally the MDS considers a
            keyring outdated if it lacks a key that is needed, and does not use its active key. These keys are exempt.
    """

    active: str
    keys: dict[str, bytes] = field(repr=False)
    lost: tuple[str, ...] = ()

    @cached_property
    def fingerprints(self) -> dict[str, str]:
        """The hexadecimal fingerprint of each key by its name: first the active key, then the others, newest first."""
        return {name: fingerprint_of(self.keys[name]).hex() for name in (self.active, *reversed(self.keys))}

    def encode(self) -> str:
        keys = {name: base64.b64encode(key).decode() for name, key in self.keys.items()}
        return json.dumps({"active": self.active, "keys": keys} | ({"lost": self.lost} if self.lost else {}), indent=2)


def fingerprint_of(key: bytes) -> bytes:
    """Return the fingerprint of a key, which is the start of its HKDF-SHA256 (RFC 5869) without a salt."""
    # The kubectl plugin needs this, and starts faster without the package `cryptography`.
    extracted = hmac.digest(bytes(32), key, "sha256")
    return hmac.digest(extracted, b"curve key fingerprint\x01", "sha256")[:8]


def with_new_key(keyring: Keyring | None, key: bytes, lost: Iterable[str] = ()) -> Keyring:
    """Return a keyring in which `key` is active, and which keeps all keys of `keyring`. `lost` is added to its list."""
    name = fingerprint_of(key).hex()
    if keyring is None:
        return Keyring(name, {name: key}, tuple(lost))
    return Keyring(name, keyring.keys | {name: key}, tuple(dict.fromkeys((*keyring.lost, *lost))))


def merge(own: Keyring, other: Keyring) -> Keyring:
    """Return a keyring with the keys of both.

    The active key of `other` takes over only if `other` is the result of rotating `own`. Merging an old copy in order
    to get a key back therefore never makes that key active again.
    """
    present = set(own.fingerprints.values())
    # These are the keys that `own` lacks. If it uses the name of one for another key, the fingerprint becomes the name.
    added = {
        other.fingerprints[name] if name in own.keys else name: key
        for name, key in other.keys.items()
        if other.fingerprints[name] not in present
    }
    lost = tuple(each for each in own.lost if each not in other.fingerprints.values())
    new_active = next((name for name, key in added.items() if key == other.keys[other.active]), None)
    # A rotation adds a new active key, and keeps the former one.
    if new_active and own.keys[own.active] in other.keys.values():
        return Keyring(new_active, own.keys | added, lost)
    # The added keys come first, so that they count as the oldest.
    return Keyring(own.active, added | own.keys, lost)


def without_keys(keyring: Keyring, names: Collection[str]) -> Keyring:
    """Return a keyring without the named keys. The active key always stays."""
    kept = {name: key for name, key in keyring.keys.items() if name == keyring.active or name not in names}
    return Keyring(keyring.active, kept, keyring.lost)


def find_shared_key(keyring: Keyring, others: Collection[Collection[str]]) -> str:
    """Return the name of the key for data that other clusters must read, given the fingerprints that each of them has.

    That is the active key if they all have it, or else the newest key that they all have. If there is none, it is the
    active key after all, so that they report which key they need.
    """
    shared = (name for name, each in keyring.fingerprints.items() if all(each in other for other in others))
    return next(shared, keyring.active)


def parse(data: bytes, where: str) -> Keyring:
    """Decode a keyring. Raise ConfigError, which never quotes a key, if it is invalid."""
    try:
        file = msgspec.json.decode(data, type=_File)
    except msgspec.MsgspecError, UnicodeError:
        cause = 'it does not have the form {"active": NAME, "keys": {NAME: BASE64}}, with an optional list "lost"'
    else:
        if not all(map(_NAME.fullmatch, file.keys)):
            cause = f"a key's name must have 1 to {MAX_NAME_LENGTH} letters, digits, dots, dashes or underscores"
        elif wrong := [name for name, key in file.keys.items() if len(key) != KEY_BYTES]:
            cause = f"the key {wrong[0]} does not have {KEY_BYTES} bytes"
        elif file.active not in file.keys:
            cause = "it does not contain its active key"
        else:
            return Keyring(file.active, file.keys, file.lost)
    raise ConfigError(
        f"cannot use the keyring: {cause}",
        where=where,
        todo="Replace it with your copy. Only if no data needs its keys, create a new one with `curve key generate`",
    )


def load(path: Path) -> Keyring:
    """Read a keyring from a file. Raise ConfigError if it is missing or invalid."""
    try:
        return parse(path.read_bytes(), str(path))
    except OSError as error:
        raise ConfigError(
            f"cannot read the keyring: {error.strerror}",
            where=str(path),
            todo=f"Provide this file; on Kubernetes, it is {SECRET_KEY} of the Secret in spec.encryption.secretName",
        ) from error
