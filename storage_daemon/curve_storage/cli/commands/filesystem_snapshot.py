"""The `curve fs snapshot` commands and `curve fs clone`."""

import os
from collections.abc import Awaitable, Callable
from contextlib import nullcontext
from typing import Annotated, Any

import typer
from rich.text import Text

from curve_storage.cli.commands.filesystem import NameArgument, run_on_cluster
from curve_storage.cli.commands.volume import short_time
from curve_storage.cli.connect import ConfigOption, OutputOption
from curve_storage.cli.output import Column, Format, format_timestamp, show, show_rows, size, table
from curve_storage.cli.terminal import say
from curve_storage.client.cluster import Cluster
from curve_storage.fs.admin import snapshot_list
from curve_storage.fs.admin.lifecycle import admin_access
from curve_storage.fs.maintenance.session import MaintenanceSession, open_session
from curve_storage.fs.protocol.model import MAX_INT64
from curve_storage.fs.protocol.snapshots import Snapshot
from curve_storage.fs.snapshots import capture, catalog, restore
from curve_storage.units import parse_size
from curve_storage.untrusted import printable

app = typer.Typer(help="Take, list, restore and delete snapshots of quota directories.", no_args_is_help=True)

SnapshotArgument = Annotated[str, typer.Argument(metavar="SNAPSHOT", help="Name of the snapshot.")]
TargetArgument = Annotated[str, typer.Argument(metavar="TARGET", help="Name of the new quota directory.")]
DirectoryOption = Annotated[
    str | None,
    typer.Option("--directory", metavar="DIR", help="Use only this quota directory, not the whole file system."),
]
IntoOption = Annotated[
    str | None, typer.Option(metavar="NAME", help="Create it in another file system. This copies the data.")
]
SizeOption = Annotated[
    str | None, typer.Option("--size", "-s", help="Size limit, such as 10Gi, or 0 for none. Default: the source's.")
]
FilesOption = Annotated[
    int | None, typer.Option(min=0, max=MAX_INT64, help="Limit on files, or 0 for none. Default: the source's.")
]
_NANOSECONDS_PER_MILLISECOND = 1_000_000
_COLUMNS = (
    Column("NAME", lambda r: Text(r["name"])),
    Column("SOURCE", lambda r: Text(r["source"])),
    Column("CREATED", lambda r: short_time(r["created"])),
    Column("SIZE", lambda r: size(r["size"]), right=True),
    Column("FILES", lambda r: str(r["files"]), right=True),
)


def _fields(snapshot: Snapshot) -> dict[str, Any]:
    return {
        "name": snapshot.name,
        "source": printable("/" + os.fsdecode(snapshot.source)),
        "created": format_timestamp(snapshot.time // _NANOSECONDS_PER_MILLISECOND),
        "size": snapshot.size,
        "files": snapshot.files,
        # The quota directories in the snapshot.
        "directories": [printable(os.fsdecode(tree.name)) for tree in snapshot.trees if tree.name],
        "labels": snapshot.labels,
    }


def _parse_source(path: str | None) -> str | None:
    """Return the name of a quota directory, or None for the whole file system."""
    return None if path is None or path == "/" else path.strip("/")


def _parse_target(name: str, max_size: str | None, files: int | None) -> restore.Target:
    max_bytes = None if max_size is None else parse_size(max_size)
    return restore.Target(name.strip("/"), max_bytes, files)


@app.command()
def create(
    name: NameArgument,
    snapshot: SnapshotArgument,
    source: DirectoryOption = None,
    config: ConfigOption = None,
    output: OutputOption = Format.TABLE,
) -> None:
    """Take a snapshot of a file system or of one quota directory. It copies no objects, and writers continue."""

    async def work(cluster: Cluster) -> Snapshot:
        async with open_session(cluster, name) as session:
            # `capture.create` would return the old snapshot, which the user could mistake for a new one.
            if await catalog.find(session.metadata, snapshot) is not None:
                raise restore.exists_error(name, snapshot)
            return await capture.create(session, snapshot, _parse_source(source))

    row = _fields(run_on_cluster(config, work))
    show(row, output, lambda out: out.print(table([row], _COLUMNS)))


@app.command("list")
def list_(name: NameArgument, config: ConfigOption = None, output: OutputOption = Format.TABLE) -> None:
    """List the snapshots, oldest first. The size is that of a restored copy."""

    async def work(cluster: Cluster) -> list[Snapshot]:
        async with admin_access(cluster, name) as (_, metadata):
            return await snapshot_list.list_all(metadata)

    rows = [_fields(each) for each in run_on_cluster(config, work)]
    show_rows(rows, _COLUMNS, output, empty="The file system has no snapshots.")


@app.command("restore")
def restore_(
    name: NameArgument,
    snapshot: SnapshotArgument,
    directory: TargetArgument,
    source: DirectoryOption = None,
    into: IntoOption = None,
    max_size: SizeOption = None,
    files: FilesOption = None,
    config: ConfigOption = None,
) -> None:
    """Restore a snapshot as a new quota directory.

    From a snapshot of a whole file system, each quota directory DIR becomes TARGET-DIR, and the other files TARGET.
    """
    target = _parse_target(directory, max_size, files)
    _create_directories(
        config,
        name,
        into,
        target,
        lambda session, other: restore.restore(session, snapshot, target, tree=_parse_source(source), into=other),
    )


@app.command()
def delete(name: NameArgument, snapshot: SnapshotArgument, config: ConfigOption = None) -> None:
    """Delete a snapshot permanently. Directories that were restored from it are not affected."""

    async def work(cluster: Cluster) -> None:
        async with admin_access(cluster, name) as (_, metadata):
            if await catalog.find(metadata, snapshot) is None:
                raise catalog.not_found_error(name, snapshot)
            await catalog.delete(metadata, snapshot)

    run_on_cluster(config, work)
    say(f"{snapshot} deleted")


def clone(
    name: NameArgument,
    source: Annotated[str, typer.Argument(metavar="DIR", help="A quota directory, or / for the whole file system.")],
    directory: TargetArgument,
    into: IntoOption = None,
    max_size: SizeOption = None,
    files: FilesOption = None,
    config: ConfigOption = None,
) -> None:
    """Create an independent, point-in-time copy of a quota directory that shares its unchanged data."""
    target = _parse_target(directory, max_size, files)
    _create_directories(
        config,
        name,
        into,
        target,
        lambda session, other: restore.clone(session, _parse_source(source), target, into=other),
    )


def _create_directories(
    config: ConfigOption,
    name: str,
    into: str | None,
    target: restore.Target,
    operation: Callable[[MaintenanceSession, MaintenanceSession | None], Awaitable[list[str]]],
) -> None:
    async def work(cluster: Cluster) -> list[str]:
        async with (
            open_session(cluster, name) as session,
            nullcontext() if into is None else open_session(cluster, into) as other,
        ):
            return await operation(session, other)

    # The operations are idempotent, and create nothing if the target was already made from the same source. The user
    # could mistake that old directory for a new copy.
    if not (created := run_on_cluster(config, work)):
        raise restore.exists_error(into or name, target.name)
    for each in created:
        say(f"{printable(each)} created")
