"""The command `key generate`, which `curve` and `kubectl curve` share. It needs no cluster."""

from __future__ import annotations

import os
import secrets
import sys
from pathlib import Path
from typing import Annotated

import typer

from curve_storage import keyring
from curve_storage.errors import AlreadyExists, CurveError


def generate(
    file: Annotated[Path, typer.Argument(help="The file to create. An existing one is never overwritten.")],
    source: Annotated[
        str | None,
        typer.Option("--from", metavar="FILE", help="A keyring whose keys to keep, or - for the standard input."),
    ] = None,
) -> None:
    """Create a keyring with a new active key. Keep a copy outside the cluster: encrypted data is lost without it."""
    old = None
    if source == "-":
        old = keyring.parse(sys.stdin.buffer.read(), "the standard input")
    elif source is not None:
        old = keyring.load(Path(source))
    new = keyring.with_new_key(old, secrets.token_bytes(keyring.KEY_BYTES))
    try:
        with open(file, "x", opener=lambda name, flags: os.open(name, flags, 0o600)) as output:
            print(new.encode(), file=output, flush=True)
            os.fsync(output.fileno())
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
    print(f"created {file} with the keys {', '.join(new.keys)}; {new.active} is active")
