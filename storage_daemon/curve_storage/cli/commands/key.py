"""The `curve key` commands, which create the keyring that encrypts backups, and show which keys are needed."""

from __future__ import annotations

import secrets
import sys
from pathlib import Path
from typing import Annotated

import typer

from curve_storage import keyring
from curve_storage.cli.connect import ConfigOption, OutputOption, connect_mds, run
from curve_storage.cli.output import Column, Format, message_to_dict, show_rows
from curve_storage.client.backups import BackupClient
from curve_storage.client.config import load_client_config
from curve_storage.proto import backups_pb2 as pb
from curve_storage.proto import mds_pb2

app = typer.Typer(help="Create and rotate the keys that encrypt backups.", no_args_is_help=True)

COLUMNS = (
    Column("KEY", lambda r: r["key"] or "(not encrypted)"),
    Column("ACTIVE", lambda r: "yes" if r["active"] else ""),
    Column("BACKUPS", lambda r: str(r["backups"]), right=True),
    Column("METADATA BACKUPS", lambda r: str(r["metadata_backups"]), right=True),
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
    """Show how many backups need each key. An inactive key that none needs can be removed from the keyring."""

    async def work() -> pb.ListKeysReply:
        async with connect_mds(config) as mds:
            reply: pb.ListKeysReply = await BackupClient(mds, load_client_config(config).tls).rpc.ListKeys(
                mds_pb2.Empty()
            )
            return reply

    reply = run(work())
    show_rows(list(map(message_to_dict, reply.keys)), COLUMNS, output, empty="There are no keys and no backups.")
    if reply.unreadable:
        print(f"warning: {reply.unreadable} backup(s) cannot be read, and may need any key", file=sys.stderr)
