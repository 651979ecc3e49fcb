"""The `curve backup` commands, which back up volumes and shared files through the snapshotclone service.

The service runs each operation as a *task*, and a backup has the same ID as its task. A repeated request gets
the earlier result. `create` and `restore` therefore note what had finished before they ask, to tell old from new.

SIZE is that of the volume or, if that is 0, the quota that a restore of the directory needs. UPLOADED is the compressed
data that this backup has added to the store. KEY names the keyring's key that is needed to read it. `sn` is the number
of a volume's snapshot. After an *instant* restore, the volume is usable before its data has been copied.
"""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from dataclasses import asdict
from datetime import UTC, datetime
from pathlib import Path
from typing import Annotated, Any

import typer
from rich.text import Text

from curve_storage.cli.commands.filesystem import run_on_cluster
from curve_storage.cli.commands.filesystem_tools import EXIT_DAMAGED
from curve_storage.cli.commands.s3_options import NO_S3_FLAGS, S3Flags, with_s3_flags
from curve_storage.cli.commands.volume import EncryptedOption, parse_labels, short_time
from curve_storage.cli.connect import ConfigOption, OutputOption, call_mds, connect_mds, snapshot_ref, volume_ref
from curve_storage.cli.output import Column, Format, message_to_dict, percent, show, show_rows, size, styled_state
from curve_storage.cli.progress import progress_bar
from curve_storage.cli.terminal import say
from curve_storage.client.backups import BackupClient, to_exception
from curve_storage.client.cluster import Cluster
from curve_storage.client.config import load_client_config
from curve_storage.errors import AlreadyExists, Cancelled, Corruption, InvalidArgument, NotFound, Unavailable
from curve_storage.fs.admin.lifecycle import admin_access
from curve_storage.fs.protocol.model import MAX_INT64
from curve_storage.fs.snapshots import catalog
from curve_storage.proto import backups_pb2 as pb
from curve_storage.proto import mds_pb2
from curve_storage.units import parse_size
from curve_storage.untrusted import shell_word

app = typer.Typer(
    help="Back up volumes and shared files to an object store, and restore them in any cluster.", no_args_is_help=True
)

BackupArgument = Annotated[
    str, typer.Argument(metavar="BACKUP", help="The backup's ID, /VOLUME@NAME or FILESYSTEM/DIRECTORY@NAME.")
]
LabelOption = Annotated[list[str] | None, typer.Option("--label", help="A KEY=VALUE label; may be repeated.")]
WaitOption = Annotated[bool, typer.Option("--wait/--no-wait", help="Wait until the task has ended.")]


def _describe_state(row: dict[str, Any]) -> str:
    return "damaged" if row["state"] == "done" and row["lost_ranges"] else str(row["state"])


BACKUP_COLUMNS = (
    Column("BACKUP", lambda r: Text(f"{r['volume_path']}@{r['name']}" if r["name"] else "-")),
    Column("STATE", lambda r: f"{r['percent']} %" if r["state"] == "running" else styled_state(_describe_state(r))),
    Column("CREATED", lambda r: short_time(r["created"])),
    Column("SIZE", lambda r: size(r["size"] or r["used_bytes"]), right=True),
    Column("UPLOADED", lambda r: size(r["uploaded_bytes"]), right=True),
    Column("KEY", lambda r: r["key"] or "-"),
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
async def connect_service(config: Path | None) -> AsyncIterator[BackupClient]:
    async with connect_mds(config) as mds:
        yield BackupClient(mds, load_client_config(config).tls)


def call_service[T](config: Path | None, call: Callable[[BackupClient], Awaitable[T]]) -> T:
    """Run `call` with a client for the snapshotclone service, and return its result."""
    return call_mds(config, lambda mds: call(BackupClient(mds, load_client_config(config).tls)))


async def _follow(client: BackupClient, task_id: str, description: str, *, check: bool = True) -> pb.Task:
    """Wait for a task with a progress bar, and print why it waits whenever the reason changes."""
    shown = ""

    def report(task: pb.Task) -> None:
        nonlocal shown
        update(task.done_bytes, task.total_bytes)
        if task.state == pb.STATE_RUNNING and to_exception(task.error).retryable and task.error.what != shown:
            shown = task.error.what
            say(f"waiting: {to_exception(task.error)}", err=True)

    try:
        with progress_bar(description) as update:
            return await client.wait(task_id, report, check=check)
    except asyncio.CancelledError:
        say(f"The task continues. To stop it, run: curve backup cancel {shell_word(task_id)}", err=True)
        raise


def _show_result(result: pb.Task | pb.Backup, output: Format, *lines: str) -> None:
    if result.state == pb.STATE_RUNNING:
        lines = (f"Started task {result.id}. Follow it with `curve backup tasks`.",)
    show(message_to_dict(result), output, lambda _: say(*lines))


def _list_problems(task: pb.Task) -> list[str]:
    more = task.problem_count - len(task.problems)
    return [*task.problems, *([f"... and {more} more, which the service's log lists"] if more > 0 else [])]


def _show_list(rows: list[dict[str, Any]], columns: tuple[Column, ...], output: Format, empty: str) -> None:
    show_rows(rows, columns, output, empty=empty)
    for row in rows:
        if output == Format.TABLE and row["error"]["code"]:
            say(f"{row['id']}: {to_exception(pb.Error(**row['error']))}")


@app.command()
def create(
    source: Annotated[
        str,
        typer.Argument(
            metavar="SOURCE",
            help="/VOLUME or FILESYSTEM/DIRECTORY, optionally followed by @SNAPSHOT. FILESYSTEM@SNAPSHOT makes one "
            "backup for each quota directory in that snapshot, and one for all other files.",
        ),
    ],
    name: Annotated[str, typer.Option(help="The backup's name. Default: the snapshot's name, or the time.")] = "",
    label: LabelOption = None,
    full: Annotated[bool, typer.Option("--full", help="Upload all data, sharing none with earlier backups.")] = False,
    wait: WaitOption = True,
    config: ConfigOption = None,
    output: OutputOption = Format.TABLE,
) -> None:
    """Back up a volume, a quota directory or a snapshot. Only what changed since its last backup is uploaded."""

    async def work(cluster: Cluster) -> list[pb.Backup]:
        is_snapshot = "@" in source
        default_name = source.rpartition("@")[2] if is_snapshot else f"{datetime.now(UTC):%Y%m%d-%H%M%S}"
        settings = pb.CreateBackupRequest(name=name or default_name, labels=parse_labels(label or []), full=full)
        requests = await _resolve_source(cluster, source)
        made = []
        async with connect_service(config) as client:
            listed = await client.list_backups(name=settings.name)
            finished = {each.id for each in listed if each.state == pb.STATE_DONE}
            for request in requests:
                request.MergeFrom(settings)
                backup = await _start_backup(client, request)
                # An old backup will do for a snapshot, which cannot change. A live source may have newer data.
                if backup.id in finished and not is_snapshot:
                    raise AlreadyExists(
                        "a backup with this name exists, so no new one was made",
                        where=f"{backup.volume_path}@{backup.name}",
                        todo="Choose another --name, or delete that backup",
                    )
                made.append(await _finish_backup(client, backup) if wait else backup)
        return made

    backups = run_on_cluster(config, work)
    if _is_filesystem_snapshot(source):
        _show_list(list(map(message_to_dict, backups)), BACKUP_COLUMNS, output, "")
    else:
        (backup,) = backups
        sizes = f"uploaded {size(backup.uploaded_bytes)} of {size(backup.stored_bytes)}"
        _show_result(backup, output, f"Created backup {backup.volume_path}@{backup.name} ({sizes}).")
        if backup.lost_ranges:
            say(f"The backup is damaged: bytes {backup.lost_ranges} of the volume cannot be read.", err=True)
            raise typer.Exit(EXIT_DAMAGED)


def _is_filesystem_snapshot(source: str) -> bool:
    """Return whether `source` is FILESYSTEM@SNAPSHOT, and not a snapshot of a volume or of one directory."""
    path = source.rpartition("@")[0]
    is_volume_id = path.isdecimal()
    return bool(path) and "/" not in path and not is_volume_id


async def _resolve_source(cluster: Cluster, source: str) -> list[pb.CreateBackupRequest]:
    """Return a request, with only its source set, for each backup that the argument of `create` asks for."""
    path, snapshot_name = source.rsplit("@", 1) if "@" in source else (source, "")
    if source.endswith("@"):
        raise InvalidArgument(f"{source!r} does not name a snapshot", todo="Add the snapshot's name after the @")
    if _is_filesystem_snapshot(source):
        async with admin_access(cluster, path) as (_, metadata):
            if (found := await catalog.find(metadata, snapshot_name)) is None:
                raise catalog.not_found_error(path, snapshot_name)
        directories = (f"{path}/{tree.name.decode(errors='replace')}" for tree in found.trees)
        return [pb.CreateBackupRequest(directory=each, snapshot=snapshot_name) for each in directories]
    if "/" in path and not path.startswith("/"):
        return [pb.CreateBackupRequest(directory=path, snapshot=snapshot_name)]
    if not snapshot_name:
        return [pb.CreateBackupRequest(volume=volume_ref(source))]
    snapshot = await cluster.mds.snapshots.Get(snapshot_ref(source))
    return [pb.CreateBackupRequest(volume=mds_pb2.VolumeRef(id=snapshot.volume_id), sn=snapshot.sn)]


async def _start_backup(client: BackupClient, request: pb.CreateBackupRequest) -> pb.Backup:
    try:
        backup: pb.Backup = await client.rpc.Create(request)
    except Unavailable:
        # The snapshot of a directory with many files can take longer than the service lets a call wait.
        if not request.directory or request.snapshot:
            raise
        listed = await client.list_backups(volume_path=request.directory, name=request.name)
        if not (running := [each for each in listed if each.state == pb.STATE_RUNNING]):
            raise
        backup = running[0]
    return backup


async def _finish_backup(client: BackupClient, backup: pb.Backup) -> pb.Backup:
    if backup.state != pb.STATE_DONE:
        task = await _follow(client, backup.id, f"Backing up {backup.volume_path}")
        # Deleting a running backup turns its task into a deletion, which then ends successfully.
        if task.kind == "delete":
            raise Cancelled("the backup was deleted before it finished", where=backup.id)
        backup = await client.rpc.Get(pb.BackupRef(backup=backup.id))
    return backup


@app.command("list")
def list_backups(
    volume: Annotated[str, typer.Argument(help="List only the backups of this /VOLUME or FILESYSTEM/DIRECTORY.")] = "",
    label: LabelOption = None,
    latest: Annotated[bool, typer.Option("--latest", help="List only each volume's newest finished backup.")] = False,
    config: ConfigOption = None,
    output: OutputOption = Format.TABLE,
) -> None:
    """List the backups in the store, including those that other clusters made."""
    labels = parse_labels(label or [])
    backups = call_service(config, lambda client: client.list_backups(volume_path=volume, labels=labels))
    if latest:
        for backup in backups:
            # A backup has no name if its description in the store cannot be read.
            if not backup.name:
                say(f"warning: a newer backup may be unreadable: {to_exception(backup.error)}", err=True)
        # The dict keeps the last finished backup of each volume, which is the newest.
        backups = list({each.volume_path: each for each in backups if each.state == pb.STATE_DONE}.values())
    _show_list(list(map(message_to_dict, backups)), BACKUP_COLUMNS, output, "There are no backups.")


@app.command()
def verify(backup: BackupArgument, config: ConfigOption = None, output: OutputOption = Format.TABLE) -> None:
    """Read a whole backup and name its missing or damaged objects. The exit status is 8 if there are any."""

    async def work(client: BackupClient) -> pb.Task:
        task = await client.rpc.Verify(pb.BackupRef(backup=backup))
        return await _follow(client, task.id, f"Verifying {backup}", check=False)

    task = call_service(config, work)
    if task.state == pb.STATE_DONE:
        _show_result(task, output, f"Backup {task.source} is intact ({size(task.total_bytes)} of data).")
    elif isinstance(error := to_exception(task.error), Corruption):
        _show_result(task, output, *_list_problems(task), str(error))
        raise typer.Exit(EXIT_DAMAGED)
    else:
        raise error


async def _find_backup_to_restore(client: BackupClient, reference: str, *, partial: bool) -> pb.Backup:
    """Look up a backup. With `partial`, a missing one is left for the service to judge.

    An instant restore cannot finish if its backup vanishes. The user then repeats the command with --partial and the
    backup's ID, which tells the running restore to fill the rest of its volume with zeros.
    """
    try:
        found: pb.Backup = await client.rpc.Get(pb.BackupRef(backup=reference))
    except NotFound:
        if not partial:
            raise
        return pb.Backup(id=reference)
    return found


@app.command()
def restore(
    backup: BackupArgument,
    path: Annotated[str, typer.Argument(help="Path of the new volume, or FILESYSTEM/DIRECTORY for shared files.")],
    new_size: Annotated[str, typer.Option("--size", help="The new size or quota, such as 20Gi.")] = "",
    files: Annotated[
        int | None, typer.Option(min=0, max=MAX_INT64, help="The new directory's limit on files; 0 for none.")
    ] = None,
    pool: Annotated[str, typer.Option(help="Pool that provides the space. Default: the default pool.")] = "",
    partial: Annotated[
        bool,
        typer.Option(
            "--partial",
            help="If the backup is damaged, restore zeros for what is lost, list it, and exit with status 8.",
        ),
    ] = False,
    instant: Annotated[
        bool, typer.Option("--instant", help="Return a usable block volume at once, and copy its data afterwards.")
    ] = False,
    encrypted: EncryptedOption = None,
    label: LabelOption = None,
    wait: WaitOption = True,
    config: ConfigOption = None,
    output: OutputOption = Format.TABLE,
) -> None:
    """Restore a backup as a new volume or quota directory. Without --instant, it appears only when it is complete."""
    target = pb.Target(
        path=path,
        size=parse_size(new_size or 0),
        max_files=files,
        pool=pool,
        labels=parse_labels(label or []),
        encrypted=encrypted,
    )

    async def work(client: BackupClient) -> None:
        found = await _find_backup_to_restore(client, backup, partial=partial)
        target.owner = found.owner
        recent = await client.rpc.ListTasks(mds_pb2.Empty())
        finished = {each.id for each in recent.tasks if each.state == pb.STATE_DONE}
        task = await client.rpc.Restore(
            pb.RestoreRequest(backup=found.id, target=target, partial=partial, instant=instant)
        )
        if task.id in finished:
            raise AlreadyExists("the backup was already restored here", where=path, todo="Choose another path")
        if instant:
            text = f"Volume {path} is ready for use. Its data is being restored: curve volume show {shell_word(path)}"
            return show(message_to_dict(task), output, lambda out: out.print(Text(text)))
        if wait:
            task = await _follow(client, task.id, f"Restoring {backup}")
        if not task.problems:
            return _show_result(task, output, f"Restored {task.source} as {task.target}.")
        summary = f"Restored {task.source} as {task.target} in part. What is listed above is lost and reads as zeros."
        _show_result(task, output, *_list_problems(task), summary)
        raise typer.Exit(EXIT_DAMAGED)

    call_service(config, work)


@app.command()
def delete(
    backup: BackupArgument, wait: WaitOption = True, config: ConfigOption = None, output: OutputOption = Format.TABLE
) -> None:
    """Delete a backup. Others stay valid, and the data that none of them uses is deleted one to two days later."""

    async def work(client: BackupClient) -> None:
        task = await client.rpc.Delete(pb.BackupRef(backup=backup))
        if wait:
            task = await _follow(client, task.id, f"Deleting {backup}")
        _show_result(task, output, f"Deleted backup {task.source}.")

    call_service(config, work)


@app.command()
@with_s3_flags
def recover(
    location: Annotated[str, typer.Argument(help="The backup target, as s3://BUCKET/PATH.")],
    at: Annotated[str, typer.Option(metavar="TIME", help="A time before the damage, such as 2027-01-31T12:00Z.")],
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Only count what would be recovered.")] = False,
    s3: S3Flags = NO_S3_FLAGS,
    output: OutputOption = Format.TABLE,
) -> None:
    """Bring back the backups that a versioned bucket had at an earlier time, as after an attack. It deletes nothing.

    It needs no cluster and no keyring. The credentials come from the AWS variables of the environment.
    """
    # Only this command needs an HTTP client.
    from curve_storage.cli import bucket_recovery

    options = s3.to_options(location)
    with progress_bar("Recovering objects") as update:
        work = bucket_recovery.recover(
            location, options, _parse_time(at), dry_run=dry_run, report=lambda done: update(done.objects, 0)
        )
        result = asyncio.run(work)
    text = (
        f"{'Would recover' if dry_run else 'Recovered'} {result.recovered_objects} of the {result.objects} objects "
        f"that existed then, including the indexes of {result.recovered_indexes} backups."
    )
    show(asdict(result), output, lambda _: say(text))
    if result.undated_objects:
        raise Corruption(
            f"the server reports impossible times for the versions of {result.undated_objects} objects",
            where=location,
            todo="Verify the backups, and recover what is still missing with the server's own tools",
        )


def _parse_time(text: str) -> datetime:
    with suppress(ValueError):
        if (time := datetime.fromisoformat(text)).tzinfo is not None:
            return time
    raise InvalidArgument(f"{text!r} is not a time with a time zone", todo="Write it like 2027-01-31T12:00Z")


@app.command()
def tasks(config: ConfigOption = None, output: OutputOption = Format.TABLE) -> None:
    """List running and recent backups, restores and copies, with the reason for any delay or failure."""
    reply = call_service(config, lambda client: client.rpc.ListTasks(mds_pb2.Empty()))
    _show_list(list(map(message_to_dict, reply.tasks)), TASK_COLUMNS, output, "There are no recent tasks.")


@app.command()
def cancel(task: Annotated[str, typer.Argument(help="The task's ID.")], config: ConfigOption = None) -> None:
    """Stop a task. What it has written so far is removed in the background."""
    call_service(config, lambda client: client.rpc.CancelTask(pb.TaskRef(id=task)))
    say(f"Cancelled task {task}.")


async def copy_volume(config: Path | None, volume: mds_pb2.VolumeRef, sn: int, target: pb.Target) -> pb.Task:
    """Copy a snapshot, or the volume itself if `sn` is 0, into a new volume of any pool, and wait for it."""
    async with connect_service(config) as client:
        task = await client.rpc.Copy(pb.CopyRequest(volume=volume, sn=sn, target=target))
        task = await _follow(client, task.id, f"Copying to {target.path}")
    if task.problems:
        say(*_list_problems(task), "What is listed above is lost and reads as zeros in the copy.", err=True)
    return task
