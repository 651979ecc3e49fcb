"""What the `key` commands of `curve` and `kubectl curve` share. This module needs no cluster.

Each command writes the resulting keyring to a new file, which is the administrator's copy.
"""

import os
import re
import secrets
from collections.abc import Sequence
from pathlib import Path
from typing import Annotated

import typer

from curve_storage.cli.terminal import say
from curve_storage.crypto import keyring
from curve_storage.crypto.keyring import Keyring
from curve_storage.errors import AlreadyExists, CurveError, InvalidArgument
from curve_storage.system.atomic_file import fsync_directory, open_private

FileArgument = Annotated[Path, typer.Argument(help="The file to create. An existing one is never overwritten.")]
AddOption = Annotated[Path, typer.Option("--add", metavar="FILE", help="The keyring whose keys to add.")]
LostOption = Annotated[
    list[str] | None,
    typer.Option(metavar="FINGERPRINT", help="Give up a key of which no copy is left. Repeatable."),
]


def generate(file: FileArgument) -> None:
    """Create a keyring with a new key. Keep a copy outside the cluster: encrypted data is lost without it."""
    save(file, keyring.with_new_key(None, secrets.token_bytes(keyring.KEY_BYTES)))


def add_active_key(current: Keyring, lost: Sequence[str]) -> Keyring:
    """Return a keyring with a new random active key, which declares the keys with the fingerprints `lost` as lost."""
    for each in lost:
        if not re.fullmatch(r"[0-9a-f]{16}", each) or each in current.fingerprints.values():
            raise InvalidArgument(
                f"cannot give up the key {each!r}: that is not the fingerprint of a missing key",
                todo="Copy the option --lost from the output of `curve status`",
            )
    return keyring.with_new_key(current, secrets.token_bytes(keyring.KEY_BYTES), lost)


def save(file: Path, new: Keyring) -> None:
    """Write a keyring to a new private file, and print the names of its keys."""
    try:
        _create_file(file, new.encode())
    except FileExistsError as error:
        raise AlreadyExists(
            "cannot create the keyring: the file exists, and may hold the only copy of a key",
            where=str(file),
            todo="Choose another name, or move the file away",
        ) from error
    except OSError as error:
        raise CurveError(
            f"cannot write the keyring: {error.strerror}",
            where=str(file),
            todo="Check the path, its permissions and the free space",
        ) from error
    others = ", ".join(name for name in new.keys if name != new.active)
    say(f"created {file} with the active key {new.active}" + (f", and with {others}" if others else ""))


def _create_file(file: Path, text: str) -> None:
    with open(file, "x", opener=open_private) as output:
        try:
            output.write(f"{text}\n")
            output.flush()
            os.fsync(output.fileno())
        except OSError:
            # An incomplete file would block the next attempt, or be mistaken for a keyring.
            file.unlink()
            raise
    fsync_directory(file.parent)
