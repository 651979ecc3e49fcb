"""The `curve key` commands, which create and change the keyring for encryption at rest, and show which keys are needed.

The STATE of a key is the first of these that applies:

    missing   Data needs it, but the keyring lacks it or has another key of that name.
    active    It is the key for new data.
    needed    Something that the other columns count still needs it.
    unknown   No use was found, but the counts may be too low.
    unused    Nothing needs it.
"""

import asyncio
from pathlib import Path
from typing import Annotated, Any

import typer

from curve_storage.cli import key_generation
from curve_storage.cli.connect import ConfigOption, OutputOption, connect_mds
from curve_storage.cli.key_generation import AddOption, FileArgument, LostOption
from curve_storage.cli.output import Column, Format, message_to_dict, show_rows
from curve_storage.cli.terminal import say
from curve_storage.client.backups import BackupClient
from curve_storage.client.config import load_client_config
from curve_storage.crypto import keyring
from curve_storage.errors import DeadlineExceeded, NoBackupStore, Unavailable
from curve_storage.proto import backups_pb2 as pb
from curve_storage.proto import mds_pb2

app = typer.Typer(
    help="Create and rotate the keys that encrypt volumes, file systems and backups.", no_args_is_help=True
)
app.command()(key_generation.generate)

_COUNTS = ("volumes", "deleted_volumes", "snapshots", "filesystems", "backups", "metadata_backups", "replications")

CurrentOption = Annotated[Path, typer.Option("--from", metavar="FILE", help="The cluster's current keyring.")]


@app.command()
def rotate(file: FileArgument, current: CurrentOption, lost: LostOption = None) -> None:
    """Write a keyring with the current keys and a new active one."""
    key_generation.save(file, key_generation.add_active_key(keyring.load(current), lost or ()))


@app.command()
def merge(file: FileArgument, current: CurrentOption, other: AddOption) -> None:
    """Write a keyring with the current keys and those of another keyring, such as the other site's or an old copy.

    The active key changes only if the other keyring is the result of rotating the current one.
    """
    key_generation.save(file, keyring.merge(keyring.load(current), keyring.load(other)))


@app.command()
def prune(file: FileArgument, current: CurrentOption, config: ConfigOption = None) -> None:
    """Write a keyring without the keys that `curve key list` shows as unused."""
    rows, doubts = asyncio.run(_collect(config))
    unused = [row["key"] for row in rows if row["state"] == "unused"]
    key_generation.save(file, keyring.without_keys(keyring.load(current), unused))
    _warn(doubts)


def _count_column(name: str) -> Column:
    return Column(name.replace("_", " ").upper(), lambda r: "unknown" if r[name] is None else str(r[name]), right=True)


COLUMNS = (
    Column("KEY", lambda r: r["key"]),
    Column("STATE", lambda r: r["state"]),
    *map(_count_column, _COUNTS),
)


@app.command("list")
def list_keys(config: ConfigOption = None, output: OutputOption = Format.TABLE) -> None:
    """List the encryption keys, with the number of volumes, file systems, backups and replications that need each.

    Only a key whose state is `unused` can be removed from the keyring.
    """
    rows, doubts = asyncio.run(_collect(config))
    show_rows(rows, COLUMNS, output, empty="There are no keys and no backups.")
    _warn(doubts)


def _warn(doubts: list[str]) -> None:
    for doubt in doubts:
        say(f"warning: {doubt}", err=True)


async def _collect(config: Path | None) -> tuple[list[dict[str, Any]], list[str]]:
    """Return a row for each key, and the reasons why the counts may be too low."""
    doubts = []
    # A cluster without a backup target has no backups, so the reply stays empty. None means that they are unknown.
    backups: pb.ListKeysReply | None = pb.ListKeysReply()
    async with connect_mds(config) as mds:
        # Ask the MDS first. Between the calls, a metadata backup may record a key whose last volume is then removed.
        # In the opposite order, neither reply would have that key.
        live = await mds.admin.ListKeys(mds_pb2.Empty())
        try:
            backups = await BackupClient(mds, load_client_config(config).tls).rpc.ListKeys(mds_pb2.Empty())
        except NoBackupStore:
            pass
        except (Unavailable, DeadlineExceeded) as error:
            backups = None
            doubts.append(f"cannot count the backups, which may need any key: {error}")
    if backups and backups.unreadable:
        doubts.append(f"{backups.unreadable} backup(s) cannot be read, and may need any key")
    if live.doubt:
        doubts.append(live.doubt)
    in_cluster = {each.key: each for each in live.keys}
    in_store = {each.key: each for each in backups.keys} if backups else {}
    rows = []
    for name in sorted({*in_cluster, *in_store}):
        use = in_cluster.get(name, mds_pb2.KeyUse(key=name))
        stored = in_store.get(name, pb.KeyUse())
        row = message_to_dict(use) | {
            "active": use.active or stored.active,
            "backups": stored.backups if backups else None,
            "metadata_backups": stored.metadata_backups if backups else None,
            "replications": stored.replications if backups else None,
        }
        rows.append(row | {"state": _state(row, is_certain=not doubts)})
    return rows, doubts


def _state(row: dict[str, Any], *, is_certain: bool) -> str:
    """Return the STATE column of a key. `is_certain` says whether all uses of keys could be counted."""
    if row["missing"]:
        return "missing"
    if row["active"]:
        return "active"
    if any(row[name] for name in _COUNTS):
        return "needed"
    return "unused" if is_certain else "unknown"
