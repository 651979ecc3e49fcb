"""The command `key generate`, which `curve` and `kubectl curve` share. It needs no cluster."""

from __future__ import annotations

import secrets
from pathlib import Path
from typing import Annotated

import typer

from curve_storage import keyring
from curve_storage.errors import CurveError
from curve_storage.system.atomic_file import write_atomic


def generate(
    file: Annotated[Path, typer.Argument(help="The keyring. It is created if it does not exist, and keeps its keys.")],
) -> None:
    """Add a new active key to a keyring. Keep a copy outside the cluster: encrypted data is lost without it."""
    try:
        path = file.resolve()
        old = keyring.load(path) if path.exists() else None
        new = keyring.with_new_key(old, secrets.token_bytes(keyring.KEY_BYTES))
        write_atomic(path, f"{new.encode()}\n".encode())
    except OSError as error:
        raise CurveError(
            f"cannot write the keyring: {error.strerror}",
            where=str(file),
            todo="Check the path, its permissions and the free space",
        ) from error
    print(f"added the key {new.active} to {file}" if old else f"created {file} with the key {new.active}")
