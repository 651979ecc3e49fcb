"""The `curve fs trash` commands, which recover deleted files and quota directories.

`name` is the file system, and `metadata` is a client of its metaservers. A request goes to the partition of the inode
that is passed with it: ROOT_INO selects partition 0, and `partition_inos` has one inode of each partition.
"""

from pathlib import PurePosixPath
from typing import Annotated, Any

import typer
from rich.console import Console
from rich.text import Text

from curve_storage.cli.commands.filesystem import NameArgument, run_on_cluster
from curve_storage.cli.commands.volume import short_time
from curve_storage.cli.connect import ConfigOption, OutputOption
from curve_storage.cli.output import Column, Format, format_timestamp, show, show_rows, size
from curve_storage.cli.progress import progress_bar
from curve_storage.cli.terminal import say
from curve_storage.client.cluster import Cluster
from curve_storage.errors import AlreadyExists, FailedPrecondition, InvalidArgument, NotFound
from curve_storage.fs.admin.lifecycle import admin_access
from curve_storage.fs.maintenance import deletions, trash, undelete
from curve_storage.fs.maintenance.session import open_session
from curve_storage.fs.protocol.model import ROOT_INO
from curve_storage.fs.protocol.requests.trash import ListTrash, SetTrashRetention
from curve_storage.untrusted import printable, shell_word

app = typer.Typer(help="List, restore and purge deleted files and quota directories.", no_args_is_help=True)

_SECONDS_PER_DAY = 24 * 3600
# The `time` of a trash entry is in nanoseconds since 1970.
_NS_PER_MILLISECOND = 1_000_000
_NS_PER_SECOND = 1e9
PathArgument = Annotated[
    str, typer.Argument(metavar="PATH", help="The former path of a file or directory, from the file system root.")
]
YesOption = Annotated[bool, typer.Option("--yes", help="Confirm the permanent deletion.")]
_COLUMNS = (
    Column("ID", lambda r: str(r["id"]), right=True),
    Column("DELETED", lambda r: short_time(r["deleted"])),
    Column("TYPE", lambda r: r["type"]),
    Column("SIZE", lambda r: size(r["size"]), right=True),
    Column("PATH", lambda r: Text(r["path"])),
)


def _absolute(path: str) -> PurePosixPath:
    if not path:
        raise InvalidArgument("the path is empty", todo="Name a file or directory, or / for the whole file system")
    return PurePosixPath("/", path.lstrip("/"))


def _fields(item: trash.TrashItem) -> dict[str, Any]:
    entry = item.entry
    return {
        "id": entry.id,
        "deleted": format_timestamp(entry.time // _NS_PER_MILLISECOND),
        "type": "quota-directory" if entry.is_quota_dir else "directory" if entry.is_directory else "file",
        "size": entry.size,
        "path": printable(str(item.path)),
    }


@app.command("list")
def list_(
    name: NameArgument,
    path: PathArgument = "/",
    only_quota_directories: Annotated[
        bool, typer.Option("--quota-directories", help="List only these, in JSON with their quotas and labels.")
    ] = False,
    config: ConfigOption = None,
    output: OutputOption = Format.TABLE,
) -> None:
    """List what was deleted at or below a path. A deleted PVC has the type `quota-directory`."""

    async def list_quota_directories(cluster: Cluster) -> list[dict[str, Any]]:
        async with admin_access(cluster, name) as (_, metadata):
            return [
                _fields(item) | {"quota": record.usage.max_bytes, "labels": record.labels}
                for item, record in await trash.list_quota_directories(metadata)
                if item.path.is_relative_to(_absolute(path))
            ]

    if only_quota_directories:
        rows = run_on_cluster(config, list_quota_directories)
        show_rows(rows, _COLUMNS, output, empty="The trash has no quota directory at this path.")
        return

    async def work(cluster: Cluster) -> tuple[list[trash.TrashItem], int]:
        async with admin_access(cluster, name) as (_, metadata):
            return await trash.list_items(metadata), (await metadata.query(ROOT_INO, ListTrash())).retention_seconds

    items, retention = run_on_cluster(config, work)
    rows = [_fields(each) for each in trash.select(items, _absolute(path))]
    hint = "" if retention else f" Deleted files are kept only after `curve fs trash enable {shell_word(name)}`."
    show_rows(rows, _COLUMNS, output, empty=f"The trash has nothing at this path.{hint}")


@app.command()
def restore(
    name: NameArgument,
    path: PathArgument,
    to: Annotated[str, typer.Option(metavar="PATH", help="Restore it under this path instead.")] = "",
    first_id: Annotated[
        int | None, typer.Option(help="The entry with which the deletion began. Required if the files were in use.")
    ] = None,
    last_id: Annotated[
        int | None, typer.Option("--id", help="Undo the deletion that ended with this entry instead of the last one.")
    ] = None,
    max_gap: Annotated[
        float, typer.Option(min=0, help="Removals at most this many seconds apart count as one deletion.")
    ] = deletions.DEFAULT_MAX_GAP,
    skip_existing: Annotated[
        bool, typer.Option("--skip-existing", help="If some paths exist again, restore the other files next to them.")
    ] = False,
    config: ConfigOption = None,
    output: OutputOption = Format.TABLE,
) -> None:
    """Undo the last deletion at or below a path, such as one `rm -r`. Existing files are never overwritten.

    If a part of the deletion may have been purged, the rest is restored and the command fails.
    """
    source = _absolute(path)

    async def work(cluster: Cluster) -> tuple[undelete.RestoreReport, list[trash.TrashItem]]:
        async with open_session(cluster, name) as session:
            listed = await trash.list_items(session.metadata)
            items = deletions.find_deletion(listed, source, first_id, last_id, max_gap)
            if not items:
                raise NotFound(
                    "the trash has nothing at this path",
                    where=path,
                    todo=f"See `curve fs trash list {shell_word(name)}`",
                )
            purged = await deletions.find_purged(session.metadata, listed, source, first_id, last_id, max_gap)
            with progress_bar("restoring") as update:
                report = await undelete.restore(
                    session.metadata, items, source, _absolute(to or path), update, skip_existing=skip_existing
                )
            return report, purged

    report, purged = run_on_cluster(config, work)

    def render(_: Console) -> None:
        say(f"restored {report.restored} entries")
        for item in report.skipped:
            say(f"not restored: {printable(str(item.path))} (ID {item.entry.id})")

    show({"restored": report.restored, "skipped": [_fields(each) for each in report.skipped]}, output, render)
    if purged:
        raise FailedPrecondition(
            "the restore may be incomplete: entries that were deleted at about the same time or later have been purged "
            f"from the trash, such as {printable(str(purged[0].path))}",
            where=name,
            todo="Check the restored files, and get missing ones from a snapshot or a backup",
        )
    if report.skipped:
        raise AlreadyExists(
            f"{len(report.skipped)} entries stay in the trash, because their paths exist",
            where=name,
            todo="Restore them under other paths with --to",
        )


@app.command()
def purge(name: NameArgument, path: PathArgument = "/", yes: YesOption = False, config: ConfigOption = None) -> None:
    """Permanently delete what the trash has at or below a path."""

    async def work(cluster: Cluster) -> int:
        async with admin_access(cluster, name) as (_, metadata):
            items = trash.select(await trash.list_items(metadata), _absolute(path))
            _require_confirmation(items, name, yes)
            await trash.purge(metadata, items)
        return len(items)

    say(f"purged {run_on_cluster(config, work)} entries")


@app.command()
def enable(
    name: NameArgument,
    days: Annotated[int, typer.Option(min=1, max=3650, help="Days for which deleted files are kept.")] = 7,
    yes: YesOption = False,
    config: ConfigOption = None,
) -> None:
    """Keep deleted files in the trash, or change for how long. The time also applies to those already there."""
    run_on_cluster(config, lambda cluster: _set_retention(cluster, name, days * _SECONDS_PER_DAY, yes))
    say(f"{name} keeps deleted files for {days} days")


@app.command()
def disable(name: NameArgument, yes: YesOption = False, config: ConfigOption = None) -> None:
    """Stop keeping deleted files, and purge those in the trash. Deleted quota directories are still kept for a day."""
    run_on_cluster(config, lambda cluster: _set_retention(cluster, name, 0, yes))
    say(f"{name} does not keep deleted files")


async def _set_retention(cluster: Cluster, name: str, seconds: int, confirmed: bool) -> None:
    """Set how long deleted files are kept (0 disables the trash). Refuse to purge any unless `confirmed`."""
    async with admin_access(cluster, name) as (_, metadata):
        if seconds < (await metadata.query(ROOT_INO, ListTrash())).retention_seconds:
            files = [each for each in await trash.list_items(metadata) if not each.entry.is_quota_dir]
            oldest_kept = (cluster.clock.wall() - seconds) * _NS_PER_SECOND
            expiring = [each for each in files if not seconds or each.entry.time < oldest_kept]
            _require_confirmation(expiring, name, confirmed)
        # The setting is read from partition 0. That comes last, so that an interrupted change is not reported as done.
        for partition_ino in reversed(metadata.partition_inos):
            await metadata.execute(partition_ino, SetTrashRetention(seconds))


def _require_confirmation(items: list[trash.TrashItem], name: str, confirmed: bool) -> None:
    if items and not confirmed:
        total = size(sum(each.entry.size for each in items))
        raise FailedPrecondition(
            f"nothing was changed, because this permanently deletes {len(items)} trash entries ({total})",
            where=name,
            todo="To delete them, add --yes",
        )
