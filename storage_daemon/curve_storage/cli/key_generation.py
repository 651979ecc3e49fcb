"""The command `key generate`, which `curve` and `kubectl curve` share. It needs no cluster."""

from __future__ import annotations

import os
import secrets
import sys
from pathlib import Path
from typing import Annotated

import typer

from curve_storage.cli.terminal import say
from curve_storage.crypto import keyring
from curve_storage.errors import AlreadyExists, CurveError
from curve_storage.system.atomic_file import fsync_directory, open_private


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
    kept = f", and kept {', '.join(old.keys)}" if old else ""
    say(f"created {file} with the active key {new.active}{kept}")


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
