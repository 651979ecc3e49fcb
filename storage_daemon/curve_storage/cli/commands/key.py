"""The `curve key` commands, which create the keyring that encrypts backups, and show which keys are needed."""

from __future__ import annotations

import secrets
import sys
from collections import Counter
from pathlib import Path
from typing import Annotated

import typer

from curve_storage import keyring
from curve_storage.cli.connect import ConfigOption, OutputOption, connect_mds, run
from curve_storage.cli.output import Column, Format, show_rows
from curve_storage.client.backups import BackupClient
from curve_storage.client.config import load_client_config
from curve_storage.proto import backups_pb2 as pb

app = typer.Typer(help="Create and rotate the keys that encrypt backups.", no_args_is_help=True)

COLUMNS = (
    Column("KEY", lambda r: r["key"] or "(not encrypted)"),
    Column("BACKUPS", lambda r: str(r["backups"]), right=True),
)


@app.command()
def generate(
    file: Annotated[
        str, typer.Argument(help="A keyring whose keys to keep, or - for the standard input. It is not changed.")
    ] = "",
) -> None:
    """Print a keyring with a new active key. Keep a copy outside the cluster: no backup can be read without it."""
    old = None
    if file == "-":
        old = keyring.parse(sys.stdin.buffer.read(), "the standard input")
    elif file:
        old = keyring.load(Path(file))
    print(keyring.with_new_key(old, secrets.token_bytes(keyring.KEY_BYTES)).encode())


@app.command("list")
def list_keys(config: ConfigOption = None, output: OutputOption = Format.TABLE) -> None:
    """Show how many backups need each key. A key that is not active and not listed can be removed from the keyring."""

    async def work() -> list[pb.Backup]:
        async with connect_mds(config) as mds:
            return await BackupClient(mds, load_client_config(config).tls).list_backups()

    backups = run(work())
    counts = Counter(each.key for each in backups if each.state == pb.STATE_DONE)
    rows = [{"key": key, "backups": count} for key, count in sorted(counts.items())]
    show_rows(rows, COLUMNS, output, empty="There are no backups.")
    if unreadable := sum(not each.name for each in backups):
        print(f"warning: {unreadable} backup(s) cannot be read; see `curve backup list`", file=sys.stderr)
