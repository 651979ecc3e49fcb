"""The `curve backup` commands, which back up block volumes through the snapshotclone service."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from datetime import UTC, datetime
from pathlib import Path
from typing import Annotated, Any

import typer
from rich.text import Text

from curve_storage.cli.commands.filesystem_tools import EXIT_DAMAGED
from curve_storage.cli.commands.volume import parse_labels, short_time
from curve_storage.cli.connect import ConfigOption, OutputOption, connect_mds, run, snapshot_ref, volume_ref
from curve_storage.cli.output import Column, Format, message_to_dict, percent, show, show_rows, size, styled_state
from curve_storage.cli.progress import progress_bar
from curve_storage.client.backups import BackupClient, to_exception
from curve_storage.client.config import load_client_config
from curve_storage.errors import AlreadyExists, Cancelled, Corruption
from curve_storage.proto import backups_pb2 as pb
from curve_storage.proto import mds_pb2
from curve_storage.units import parse_size

app = typer.Typer(help="Back up volumes to an object store, and restore them in any cluster.", no_args_is_help=True)

BackupArgument = Annotated[str, typer.Argument(metavar="BACKUP", help="The backup's ID, or /VOLUME@NAME.")]
LabelOption = Annotated[list[str] | None, typer.Option("--label", help="A KEY=VALUE label; may be repeated.")]
WaitOption = Annotated[bool, typer.Option("--wait/--no-wait", help="Wait until the task has ended.")]


BACKUP_COLUMNS = (
    Column("BACKUP", lambda r: Text(f"{r['volume_path']}@{r['name']}" if r["name"] else "-")),
    Column("STATE", lambda r: f"{r['percent']} %" if r["state"] == "running" else styled_state(r["state"])),
    Column("CREATED", lambda r: short_time(r["created"])),
    Column("SIZE", lambda r: size(r["size"]), right=True),
    Column("UPLOADED", lambda r: size(r["uploaded_bytes"]), right=True),
    Column("ID", lambda r: r["id"]),
)
TASK_COLUMNS = (
    Column("ID", lambda r: r["id"]),
    Column("KIND", lambda r: r["kind"]),
    Column("STATE", lambda r: styled_state(r["state"])),
    Column("PROGRESS", lambda r: percent(r["done_bytes"], r["total_bytes"]), right=True),
    Column("SOURCE", lambda r: Text(r["source"])),
    Column("TARGET", lambda r: Text(r["target"])),
)


@asynccontextmanager
async def _connect(config: Path | None) -> AsyncIterator[BackupClient]:
    async with connect_mds(config) as mds:
        yield BackupClient(mds, load_client_config(config).tls)


async def _follow(client: BackupClient, task_id: str, description: str, *, check: bool = True) -> pb.Task:
    """Wait for a task with a progress bar, and print why it waits whenever the reason changes."""
    shown = ""

    def report(task: pb.Task) -> None:
        nonlocal shown
        update(task.done_bytes, task.total_bytes)
        if task.state == pb.STATE_RUNNING and to_exception(task.error).retryable and task.error.what != shown:
            shown = task.error.what
            print(f"waiting: {to_exception(task.error)}", file=sys.stderr)

    try:
        with progress_bar(description) as update:
            return await client.wait(task_id, report, check=check)
    except asyncio.CancelledError:
        print(f"The task continues. To stop it, run: curve backup cancel {task_id}", file=sys.stderr)
        raise


def _show_result(result: pb.Task | pb.Backup, output: Format, text: str) -> None:
    if result.state == pb.STATE_RUNNING:
        text = f"Started task {result.id}. Follow it with `curve backup tasks`."
    show(message_to_dict(result), output, lambda out: out.print(Text(text)))


def _show_list(rows: list[dict[str, Any]], columns: tuple[Column, ...], output: Format, empty: str) -> None:
    show_rows(rows, columns, output, empty=empty)
    for row in rows:
        if output == Format.TABLE and row["error"]["code"]:
            print(f"{row['id']}: {to_exception(pb.Error(**row['error']))}")


@app.command()
def create(
    source: Annotated[str, typer.Argument(metavar="SOURCE", help="A volume, or a snapshot as /VOLUME@SNAPSHOT.")],
    name: Annotated[str, typer.Option(help="The backup's name. Default: the snapshot's name, or the time.")] = "",
    label: LabelOption = None,
    full: Annotated[bool, typer.Option("--full", help="Upload all data, sharing none with earlier backups.")] = False,
    wait: WaitOption = True,
    config: ConfigOption = None,
    output: OutputOption = Format.TABLE,
) -> None:
    """Back up a volume or a snapshot. Only the chunks that changed since its last backup are uploaded."""

    async def work() -> None:
        default_name, sn = f"{datetime.now(UTC):%Y%m%d-%H%M%S}", 0
        if "@" in source:
            async with connect_mds(config) as mds:
                snapshot = await mds.snapshots.Get(snapshot_ref(source))
            volume, default_name, sn = mds_pb2.VolumeRef(id=snapshot.volume_id), snapshot.name, snapshot.sn
        else:
            volume = volume_ref(source)
        request = pb.CreateBackupRequest(
            volume=volume, name=name or default_name, sn=sn, labels=parse_labels(label or []), full=full
        )
        async with _connect(config) as client:
            finished = {each.id for each in await client.list_backups(name=request.name) if each.state == pb.STATE_DONE}
            backup = await client.rpc.Create(request)
            if backup.id in finished and not sn:
                raise AlreadyExists(
                    "a backup with this name exists, so no new one was made",
                    where=f"{backup.volume_path}@{backup.name}",
                    todo="Choose another --name, or delete that backup",
                )
            if wait and backup.state == pb.STATE_RUNNING:
                if (await _follow(client, backup.id, f"Backing up {source}")).kind == "delete":
                    raise Cancelled("the backup was deleted before it finished", where=backup.id)
                backup = await client.rpc.Get(pb.BackupRef(backup=backup.id))
        sizes = f"uploaded {size(backup.uploaded_bytes)} of {size(backup.stored_bytes)}"
        _show_result(backup, output, f"Created backup {backup.volume_path}@{backup.name} ({sizes}).")

    run(work())


@app.command("list")
def list_backups(
    volume: Annotated[str, typer.Argument(help="List only the backups of the volume that had this path.")] = "",
    label: LabelOption = None,
    latest: Annotated[bool, typer.Option("--latest", help="List only each volume's newest finished backup.")] = False,
    config: ConfigOption = None,
    output: OutputOption = Format.TABLE,
) -> None:
    """List the backups in the store, including those that other clusters made."""

    async def work() -> list[pb.Backup]:
        async with _connect(config) as client:
            return await client.list_backups(volume_path=volume, labels=parse_labels(label or []))

    backups = run(work())
    if latest:
        for backup in backups:
            if not backup.name:
                print(f"warning: a newer backup may be unreadable: {to_exception(backup.error)}", file=sys.stderr)
        backups = list({each.volume_path: each for each in backups if each.state == pb.STATE_DONE}.values())
    _show_list(list(map(message_to_dict, backups)), BACKUP_COLUMNS, output, "There are no backups.")


@app.command()
def verify(backup: BackupArgument, config: ConfigOption = None, output: OutputOption = Format.TABLE) -> None:
    """Read a whole backup and name its missing or damaged objects. The exit status is 8 if there are any."""

    async def work() -> pb.Task:
        async with _connect(config) as client:
            task = await client.rpc.Verify(pb.BackupRef(backup=backup))
            return await _follow(client, task.id, f"Verifying {backup}", check=False)

    task = run(work())
    if task.state == pb.STATE_DONE:
        _show_result(task, output, f"Backup {task.source} is intact ({size(task.total_bytes)} of data).")
    elif isinstance(error := to_exception(task.error), Corruption):
        _show_result(task, output, "\n".join([*task.problems, str(error)]))
        raise typer.Exit(EXIT_DAMAGED)
    else:
        raise error


@app.command()
def restore(
    backup: BackupArgument,
    path: Annotated[str, typer.Argument(help="Path of the new volume. Missing directories are created.")],
    new_size: Annotated[str, typer.Option("--size", help="A larger size than the backup's, such as 20Gi.")] = "",
    poolset: Annotated[str, typer.Option(help="Poolset that provides the space. Default: the default poolset.")] = "",
    label: LabelOption = None,
    wait: WaitOption = True,
    config: ConfigOption = None,
    output: OutputOption = Format.TABLE,
) -> None:
    """Restore a backup as a new volume, which appears only when all its data has been checked and written."""
    target = pb.Target(path=path, size=parse_size(new_size or 0), poolset=poolset, labels=parse_labels(label or []))

    async def work() -> None:
        async with _connect(config) as client:
            found = await client.rpc.Get(pb.BackupRef(backup=backup))
            target.owner = found.owner
            recent = await client.rpc.ListTasks(mds_pb2.Empty())
            finished = {each.id for each in recent.tasks if each.state == pb.STATE_DONE}
            task = await client.rpc.Restore(pb.RestoreRequest(backup=found.id, target=target))
            if task.id in finished:
                raise AlreadyExists("the backup was already restored here", where=path, todo="Choose another path")
            if wait:
                task = await _follow(client, task.id, f"Restoring {backup}")
        _show_result(task, output, f"Restored {task.source} as {task.target}.")

    run(work())


@app.command()
def delete(
    backup: BackupArgument, wait: WaitOption = True, config: ConfigOption = None, output: OutputOption = Format.TABLE
) -> None:
    """Delete a backup and the data that no other backup uses. Backups can be deleted in any order."""

    async def work() -> None:
        async with _connect(config) as client:
            task = await client.rpc.Delete(pb.BackupRef(backup=backup))
            if wait:
                task = await _follow(client, task.id, f"Deleting {backup}")
        _show_result(task, output, f"Deleted backup {task.source}.")

    run(work())


@app.command()
def tasks(config: ConfigOption = None, output: OutputOption = Format.TABLE) -> None:
    """List running and recent backups, restores and copies, with the reason for any delay or failure."""

    async def work() -> None:
        async with _connect(config) as client:
            reply = await client.rpc.ListTasks(mds_pb2.Empty())
        _show_list(list(map(message_to_dict, reply.tasks)), TASK_COLUMNS, output, "There are no recent tasks.")

    run(work())


@app.command()
def cancel(task: Annotated[str, typer.Argument(help="The task's ID.")], config: ConfigOption = None) -> None:
    """Stop a task. What it has written so far is removed in the background."""

    async def work() -> None:
        async with _connect(config) as client:
            await client.rpc.CancelTask(pb.TaskRef(id=task))

    run(work())
    print(f"Cancelled task {task}.")


async def copy_volume(config: Path | None, volume: mds_pb2.VolumeRef, sn: int, target: pb.Target) -> pb.Task:
    """Copy a snapshot, or the volume itself if `sn` is 0, into a new volume of any poolset, and wait for it."""
    async with _connect(config) as client:
        task = await client.rpc.Copy(pb.CopyRequest(volume=volume, sn=sn, target=target))
        return await _follow(client, task.id, f"Copying to {target.path}")
