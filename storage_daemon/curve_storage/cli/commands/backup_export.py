"""The command `curve backup export`, which reads backups without a cluster."""

import asyncio
import signal
import sys
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer
from rich.console import Console

from curve_storage.cli.commands.filesystem_tools import EXIT_DAMAGED
from curve_storage.cli.commands.s3_options import NO_S3_FLAGS, S3Flags, with_s3_flags
from curve_storage.cli.commands.volume import short_time
from curve_storage.cli.connect import OutputOption
from curve_storage.cli.output import Column, Format, format_timestamp, print_trimmed, show, size, table
from curve_storage.cli.progress import progress_bar
from curve_storage.cli.terminal import say
from curve_storage.crypto import keyring
from curve_storage.errors import InvalidArgument
from curve_storage.objectstore.location import open_store

if TYPE_CHECKING:
    from curve_storage.snapshotclone.export.bucket import Bucket
    from curve_storage.snapshotclone.store.format import BackupHeader

_COLUMNS = (
    Column("NAMESPACE", lambda r: r["namespace"] or "-"),
    Column("PVC", lambda r: r["pvc"] or r["volume_path"]),
    Column("KIND", lambda r: r["kind"]),
    Column("CLUSTER", lambda r: r["cluster_id"][:8]),
    Column("CREATED (UTC)", lambda r: short_time(r["created"])),
    Column("SIZE", lambda r: size(r["size"]), right=True),
    Column("ID", lambda r: r["id"] + (" (damaged)" if r["lost_ranges"] else "")),
)


@with_s3_flags
def export(
    location: Annotated[str, typer.Argument(help="The backup target, as s3://BUCKET/PATH or an absolute path.")],
    keyring_file: Annotated[Path, typer.Option("--keyring", metavar="FILE", help="Your copy of the keyring.")],
    backup: Annotated[
        str,
        typer.Argument(
            help="A backup's ID, or NAMESPACE/PVC, /VOLUME or FILESYSTEM/DIRECTORY for its newest one.",
            show_default=False,
        ),
    ] = "",
    file: Annotated[Path | None, typer.Argument(help="The new file. Without it, the backups are listed.")] = None,
    allow_loss: Annotated[
        bool,
        typer.Option(
            "--partial", help="If the backup is damaged, write zeros for what is lost, list it, and exit with status 8."
        ),
    ] = False,
    s3: S3Flags = NO_S3_FLAGS,
    output: OutputOption = Format.TABLE,
) -> None:
    """List the backups in a bucket, or write one to a disk image (block volume) or a tar file (shared files).

    It needs no cluster, and only reads the bucket. The credentials come from the AWS variables of the environment.
    The file is not encrypted.
    """
    # Only this command needs the libraries that decrypt and decompress backups.
    from curve_storage.crypto.encryption import Sealer
    from curve_storage.snapshotclone.export.bucket import Bucket
    from curve_storage.snapshotclone.store.repository import PREFIX

    if file is not None and (not backup or str(file) == "-"):
        raise InvalidArgument("an export needs a backup and a regular file", todo="Give the names of both")
    store = open_store(location, PREFIX, s3.to_options(location))
    bucket = Bucket(store, Sealer(keyring.load(keyring_file)), _warn)
    if file is None:
        rows = asyncio.run(_list_backups(bucket, backup))
        show(rows, output, partial(_print_table, rows))
        return

    # The incomplete file must also be removed when the command is terminated. Under nohup, SIGHUP stays ignored.
    for number in (signal.SIGTERM, signal.SIGHUP):
        if signal.getsignal(number) == signal.SIG_DFL:
            signal.signal(number, signal.default_int_handler)
    result = asyncio.run(_write_file(bucket, backup, file, allow_loss=allow_loss))
    show(result, output, lambda _: say(*_summarize(result)))
    if result["damaged"]:
        raise typer.Exit(EXIT_DAMAGED)


async def _list_backups(bucket: Bucket, reference: str) -> list[dict[str, Any]]:
    from curve_storage.snapshotclone.export.selection import select

    await bucket.check_access()
    with progress_bar("Listing backups") as update:
        return [_describe(header) for header in select(await bucket.list_backups(update), reference)]


async def _write_file(bucket: Bucket, reference: str, path: Path, *, allow_loss: bool) -> dict[str, Any]:
    from curve_storage.snapshotclone.export import output_file
    from curve_storage.snapshotclone.export.exporter import Exporter

    with output_file.create(path) as output:
        await bucket.check_access()
        with progress_bar("Finding the backup") as update:
            backup = await bucket.open_backup(reference, update)
        with progress_bar(f"Writing {path}") as update:
            exporter = Exporter(backup, bucket, partial=allow_loss, report=update, warn=_warn)
            await exporter.write(output)
    return _describe(backup.index.header) | {"file": str(path), "damaged": exporter.is_damaged}


def _describe(header: BackupHeader) -> dict[str, Any]:
    from curve_storage.snapshotclone.export.selection import claim_in

    namespace, name = claim_in(header)
    return {
        "id": header.id,
        "name": header.name,
        "namespace": namespace,
        "pvc": name,
        "volume_path": header.volume_path,
        "kind": "shared" if header.filesystem else "block",
        "cluster_id": header.cluster_id,
        "created": format_timestamp(header.created_ms),
        "size": header.used_bytes if header.filesystem else header.size,
        "sector_size": None if header.filesystem else header.properties.sector_size,
        "source_encrypted": header.source_encrypted,
        "lost_ranges": header.lost_ranges,
    }


def _print_table(rows: list[dict[str, Any]], out: Console) -> None:
    # A narrow terminal must not truncate the IDs, which the user copies.
    out.width = sys.maxsize
    print_trimmed(out, table(rows, _COLUMNS))


def _summarize(result: dict[str, Any]) -> list[str]:
    source = f"{result['namespace']}/{result['pvc']}" if result["pvc"] else result["volume_path"]
    kind = f"a disk image with sectors of {result['sector_size']} bytes" if result["sector_size"] else "a tar file"
    lines = [f"Exported {source} as of {short_time(result['created'])} UTC to {result['file']}, {kind}."]
    if result["source_encrypted"]:
        lines.append("The source was encrypted, but the file is not.")
    if result["damaged"]:
        lines.append("The file is incomplete: it lacks what is listed above.")
    return lines


def _warn(line: str) -> None:
    say(f"warning: {line}", err=True)
