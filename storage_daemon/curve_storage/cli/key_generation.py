"""The command `key generate`, which `curve` and `kubectl curve` share. It needs no cluster."""

from __future__ import annotations

import secrets
import sys
from pathlib import Path
from typing import Annotated

import typer

from curve_storage import keyring


def generate(
    file: Annotated[
        str, typer.Argument(help="A keyring whose keys to keep, or - for the standard input. It is not changed.")
    ] = "",
) -> None:
    """Print a keyring with a new active key. Keep a copy outside the cluster: encrypted data is lost without it."""
    old = None
    if file == "-":
        old = keyring.parse(sys.stdin.buffer.read(), "the standard input")
    elif file:
        old = keyring.load(Path(file))
    print(keyring.with_new_key(old, secrets.token_bytes(keyring.KEY_BYTES)).encode())
