"""The `curve fs` commands for maintenance: dump, import, fsck and repair-marker.

Each command imports its implementation when it runs, because loading RocksDB would slow down every other command.
"""

import dataclasses
from collections.abc import Iterator
from contextlib import AsyncExitStack, contextmanager
from pathlib import Path
from typing import Annotated

import typer
from rich.console import Console
from rich.text import Text

from curve_storage.cli.commands import object_store
from curve_storage.cli.commands.filesystem import NameArgument, PoolOption, StoreOption, run_on_cluster
from curve_storage.cli.commands.s3_options import NO_S3_FLAGS, S3Flags, stored_options_only, with_s3_flags
from curve_storage.cli.connect import ConfigOption, OutputOption
from curve_storage.cli.output import Format, show, size
from curve_storage.cli.terminal import say
from curve_storage.client.cluster import Cluster
from curve_storage.errors import CurveError, InvalidArgument
from curve_storage.fs.admin import lifecycle
from curve_storage.objectstore.location import open_store

EXIT_DAMAGED = 8
"""The exit status when damage is found."""
DumpArgument = Annotated[Path, typer.Argument(metavar="FILE", help="Path of the dump file.", dir_okay=False)]


def register(app: typer.Typer) -> None:
    """Add the maintenance commands to the `curve fs` group."""
    for name, command in (("dump", dump), ("import", import_), ("fsck", fsck)):
        app.command(name)(command)
    app.command("check-store")(object_store.check_store)
    app.command("rebuild-store")(object_store.rebuild_store)
    app.command("repair-marker")(repair_marker)


@contextmanager
def _local_files(path: Path) -> Iterator[None]:
    """Convert an OSError about a local file into a CurveError."""
    try:
        yield
    except BrokenPipeError:
        # The reader of the command's output has gone, which is no fault of the file.
        raise
    except OSError as error:
        raise CurveError(
            error.strerror or str(error),
            where=str(error.filename or path),
            todo="Check the path, and the free space there and in TMPDIR",
        ) from error


def dump(
    name: NameArgument,
    file: DumpArgument,
    keep_hours: Annotated[
        int,
        typer.Option(min=0, max=24 * 365, help="Hours to keep the objects that the dump refers to, if space allows."),
    ] = 24,
    config: ConfigOption = None,
) -> None:
    """Write a consistent snapshot of a file system's metadata to a dump file. File data is not included."""
    from curve_storage.fs.admin import dump as dumps

    with _local_files(file):
        # The number of key-value pairs of metadata in the dump.
        pairs = run_on_cluster(config, lambda cluster: dumps.save(cluster, name, file, keep_hours * 3600))
        say(f"{file}: {pairs} pairs, {size(file.stat().st_size)}")


@with_s3_flags
def import_(
    name: NameArgument,
    file: DumpArgument,
    objects_of: Annotated[
        str, typer.Option(metavar="NAME", help="Copy the objects from this file system, which was dumped.")
    ] = "",
    objects: Annotated[
        list[str] | None,
        typer.Option(help="Copy the objects from s3://BUCKET/PATH or a directory. Repeat it for each store."),
    ] = None,
    store: StoreOption = "",
    s3: S3Flags = NO_S3_FLAGS,
    pool: PoolOption = "",
    config: ConfigOption = None,
) -> None:
    """Create a new file system from a dump file, and copy the objects that the dump refers to.

    Files whose objects no longer exist are listed, and the exit status is then 8.
    """
    from curve_storage.fs.admin import dump_importer

    if objects and objects_of:
        raise InvalidArgument("--objects-of and --objects cannot be used together", todo="Specify only one of them")

    async def work(cluster: Cluster) -> list[str]:
        async with AsyncExitStack() as closing:
            sources = []
            if objects_of:
                grant, _ = await closing.enter_async_context(lifecycle.admin_access(cluster, objects_of))
                stores = grant.stores(cluster)
                sources = [stores.client(store_id) for store_id in stores.table.active]
            for each in objects or ():
                location, _, prefix = each.rstrip("/").rpartition("/")
                if not location and each.startswith("/"):
                    # The directory is directly below the root.
                    location = "/"
                sources.append(open_store(location, prefix, s3.to_options(each)))
            # Mounts will have only the options that are stored with the file system. So take those from the environment
            # first, and then hide its S3 variables, to use the new store as a mount would.
            options_to_store = s3.to_options(store)
            with stored_options_only():
                return await dump_importer.restore(
                    cluster, name, file, sources=sources, store=store, options=options_to_store, pool=pool
                )

    with _local_files(file):
        lacking = run_on_cluster(config, work)
    for path in lacking:
        say(f"{path}: some of its objects are missing")
    say(f"{name} imported")
    if lacking:
        raise typer.Exit(EXIT_DAMAGED)


def repair_marker(name: NameArgument, config: ConfigOption = None) -> None:
    """Recreate the marker object that identifies a file system in its object store, after verifying the data."""
    from curve_storage.fs.admin import marker_repair

    repaired = run_on_cluster(config, lambda cluster: marker_repair.repair_marker(cluster, name))
    say(f"the marker of {name} {'was restored' if repaired else 'is intact'}")


def fsck(
    name: NameArgument,
    data: Annotated[bool, typer.Option("--data", help="Also read all objects and verify their checksums.")] = False,
    config: ConfigOption = None,
    output: OutputOption = Format.TABLE,
) -> None:
    """Check a file system's directory entries, link counts, usage and objects. It may be in use, and is not modified.

    The exit status is 0 if it is consistent, 8 if damage was found, and anything else if the check failed.
    """
    from curve_storage.fs.admin import fsck as checking

    report = run_on_cluster(config, lambda cluster: checking.run(cluster, name, read_data=data))

    def render(out: Console) -> None:
        for each in report.findings:
            out.print(Text(f"{each.path or '(no path)'}, inode {each.ino}: {each.what}"))
        if report.unnamed:
            out.print(
                f"{report.unnamed} objects ({size(report.unnamed_bytes)}) belong to no file; they may be garbage "
                "or still being written"
            )
        out.print(f"{report.files} files, {report.objects} objects, {report.problems} problems")

    show(dataclasses.asdict(report), output, render)
    if report.problems:
        raise typer.Exit(EXIT_DAMAGED)
