"""The keyring, which holds the master keys of all encryption at rest. `curve_storage.crypto.encryption` uses them.

It is unrelated to `wire.token.Keyring`, whose keys sign access tokens.
"""

from __future__ import annotations

import base64
import json
import re
from dataclasses import dataclass, field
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

    Attributes:
        lost: The hexadecimal fingerprints of keys that the administrator cannot put back. Normally the MDS considers a
            keyring outdated if it lacks a key that is needed, and does not use its active key. These keys are exempt.
    """

    active: str
    keys: dict[str, bytes] = field(repr=False)
    lost: tuple[str, ...] = ()

    def encode(self) -> str:
        keys = {name: base64.b64encode(key).decode() for name, key in self.keys.items()}
        return json.dumps({"active": self.active, "keys": keys} | ({"lost": self.lost} if self.lost else {}), indent=2)


def with_new_key(keyring: Keyring | None, key: bytes) -> Keyring:
    """Return a keyring in which `key` is active, and which keeps all keys of `keyring`."""
    keys = keyring.keys if keyring else {}
    number = max((int(name[1:]) for name in keys if re.fullmatch(r"k[0-9]+", name)), default=0) + 1
    return Keyring(f"k{number}", keys | {f"k{number}": key}, keyring.lost if keyring else ())


def parse(data: bytes, where: str) -> Keyring:
    """Decode a keyring. Raise ConfigError, which never quotes a key, if it is invalid."""
    try:
        file = msgspec.json.decode(data, type=_File)
    except (msgspec.MsgspecError, UnicodeError):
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
