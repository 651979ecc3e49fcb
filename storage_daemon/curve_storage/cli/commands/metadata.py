"""The `curve metadata` commands, which back up and restore the metadata that the MDS stores in etcd."""

from __future__ import annotations

import mmap
import os
import sys
import time
from pathlib import Path
from typing import IO, Annotated

import typer
from rich.console import Console

from curve_storage.cli import backup_store
from curve_storage.cli.backup_store import BackupLocation
from curve_storage.cli.commands.filesystem import (
    EndpointOption,
    NameArgument,
    RegionOption,
    StoreOption,
    run_on_cluster,
)
from curve_storage.cli.commands.s3_options import CaFileOption, S3Option, store_options
from curve_storage.cli.commands.volume import parse_labels
from curve_storage.cli.connect import ConfigOption, OutputOption, connect_mds, run
from curve_storage.cli.output import Column, Format, message_to_dict, show, show_rows, size
from curve_storage.client import metadata_backup
from curve_storage.client.cluster import Cluster
from curve_storage.errors import Corruption, InvalidArgument, NotFound
from curve_storage.fs.admin import lifecycle
from curve_storage.proto import mds_pb2
from curve_storage.proto import metadata_pb2 as pb
from curve_storage.units import parse_size

app = typer.Typer(help="Back up and restore the cluster's metadata.", no_args_is_help=True)

_TIMEOUT = 60.0
"""Seconds to wait for each MDS call during a backup or restore."""
_LOCATION_HELP = "A file, - for standard input or output, or a directory or s3://BUCKET/PATH that holds backups."


def _location(
    text: str, endpoint: str, region: str, ca_file: Path | None, s3_option: list[str] | None
) -> BackupLocation:
    return BackupLocation(text, store_options(text, endpoint, region, ca_file, s3_option))


def _print_progress(text: str) -> None:
    print(text, file=sys.stderr, flush=True)


def _read_records(file: IO[bytes], prefix: str, where: str, *, checksum: bool = True) -> tuple[dict[str, bytes], str]:
    """Read and verify the MDS records in an etcd snapshot, and return them (without `prefix`) and the cluster ID."""
    # These modules are large, and no other command needs them.
    from curve_storage.coordination import snapshot
    from curve_storage.mds.restore import load_backup
    from curve_storage.mds.state.records import PREFIX

    if not os.fstat(file.fileno()).st_size:
        raise Corruption(
            "the backup is empty",
            where=where,
            todo="Use another backup. If it is piped through `kubectl exec`, add the option -i",
        )
    with mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) as data:
        found = snapshot.read(data, (prefix + PREFIX).encode(), where=where, checksum=checksum)
    pairs = {key.decode(errors="replace").removeprefix(prefix): value for key, value in found.items()}
    return pairs, load_backup.verify_backup(pairs, where).cluster_id


@app.command("backup")
def backup(
    file: Annotated[str, typer.Argument(metavar="FILE", help=_LOCATION_HELP)],
    keep: Annotated[int, typer.Option(min=0, help="Backups to retain in a directory. 0 retains all.")] = 0,
    endpoint: EndpointOption = "",
    region: RegionOption = "",
    ca_file: CaFileOption = None,
    s3_option: S3Option = None,
    config: ConfigOption = None,
) -> None:
    """Save and verify a snapshot of etcd. It contains disk secrets and object store credentials."""
    location = _location(file, endpoint, region, ca_file, s3_option)
    if keep and not location.is_directory:
        raise InvalidArgument(
            "--keep requires a directory of backups", where=file, todo="Specify an existing directory"
        )

    async def work() -> None:
        with location.scratch() as scratch:
            async with connect_mds(config, _TIMEOUT) as client:
                prefix = (await client.metadata.GetState(pb.Empty())).prefix
                await metadata_backup.fetch(client, scratch)
            pairs, cluster = _read_records(scratch, prefix, "the snapshot received from etcd")
            name = backup_store.backup_name(cluster, time.time())
            target = location.file(name) if location.is_directory else location
            async with location.pruned(name, keep):
                await target.write(scratch)
                _print_progress(f"{target.where}: {len(pairs)} records of cluster {cluster}, {size(scratch.tell())}")

    run(work())


@app.command("list")
def list_backups(
    folder: Annotated[str, typer.Argument(metavar="FOLDER", help="A directory, or s3://BUCKET/PATH.")],
    endpoint: EndpointOption = "",
    region: RegionOption = "",
    ca_file: CaFileOption = None,
    s3_option: S3Option = None,
    output: OutputOption = Format.TABLE,
) -> None:
    """List the backups in a directory or under an S3 prefix, oldest first."""
    found = run(_location(folder, endpoint, region, ca_file, s3_option).listing())
    rows = [{"name": name, "size": found[name]} for name in backup_store.list_backups(found)]
    columns = (Column("NAME", lambda r: r["name"]), Column("SIZE", lambda r: size(r["size"]), right=True))
    show_rows(rows, columns, output, empty="no backups")


@app.command("restore")
def restore(
    file: Annotated[
        str, typer.Argument(metavar="FILE", help=f"{_LOCATION_HELP} From a directory, the newest backup is used.")
    ] = "",
    in_place: Annotated[
        bool, typer.Option("--in-place", help="Use the outdated metadata in etcd, not a FILE.")
    ] = False,
    force: Annotated[bool, typer.Option("--force", help="Restore even if etcd appears to be up to date.")] = False,
    skip_unreachable: Annotated[
        bool, typer.Option("--skip-unreachable", help="Do not wait for copysets that are permanently lost.")
    ] = False,
    no_checksum: Annotated[
        bool, typer.Option("--no-checksum", help="FILE is an etcd member's `member/snap/db`, which has no checksum.")
    ] = False,
    whose: Annotated[
        str,
        typer.Option(
            "--cluster", metavar="ID", help="The cluster to restore, if the directory has backups of several."
        ),
    ] = "",
    endpoint: EndpointOption = "",
    region: RegionOption = "",
    ca_file: CaFileOption = None,
    s3_option: S3Option = None,
    config: ConfigOption = None,
    output: OutputOption = Format.TABLE,
) -> None:
    """Restore a metadata backup and reconcile it with the data on the chunkservers. Attached volumes stay usable."""
    if in_place == bool(file):
        raise InvalidArgument("specify either a FILE or --in-place", todo="See `curve metadata restore --help`")

    async def read(prefix: str) -> dict[str, bytes]:
        location = _location(file, endpoint, region, ca_file, s3_option)
        if location.is_directory:
            location = location.file(backup_store.newest_of(await location.listing(), whose, file))
        with location.scratch() as scratch:
            await location.read(scratch)
            pairs, cluster = _read_records(scratch, prefix, location.where, checksum=not no_checksum)
        _print_progress(f"{location.where}: {len(pairs)} records of cluster {cluster}")
        return pairs

    async def work() -> pb.State:
        async with connect_mds(config, _TIMEOUT) as client:
            pairs = await read((await client.metadata.GetState(pb.Empty())).prefix) if file else {}
            await metadata_backup.load(client, pairs, force=force, skip_unreachable=skip_unreachable)
            _print_progress(
                "The backup is loaded into etcd. The MDS continues the restore even if this command is interrupted"
            )
            return await metadata_backup.wait_until_restored(client, _print_progress)

    _show(run(work()), output)


def _show(state: pb.State, output: Format) -> None:
    data = message_to_dict(state)

    def render(out: Console) -> None:
        last = f"restored at {data['restored']}" if data["restored"] else "never restored"
        out.print(f"being restored: {state.restoring}" if state.restoring else last, markup=False)
        for finding in state.findings:
            out.print(f"{finding.kind} {finding.id}: {finding.message}", markup=False)

    show(data, output, render)


@app.command("status")
def status(config: ConfigOption = None, output: OutputOption = Format.TABLE) -> None:
    """Show the progress of a restore, and the findings that need review."""
    _show(run_on_cluster(config, lambda cluster: cluster.mds.metadata.GetState(pb.Empty())), output)


@app.command("accept")
def accept(
    ids: Annotated[list[int] | None, typer.Argument(metavar="ID", help="Default: all except file systems.")] = None,
    config: ConfigOption = None,
) -> None:
    """Accept the findings of a restore. They are no longer reported, and held volumes can leave the trash."""
    run_on_cluster(config, lambda cluster: cluster.mds.metadata.Accept(pb.AcceptRequest(ids=ids or ())))


@app.command("adopt")
def adopt(
    number: Annotated[int, typer.Argument(metavar="ID", min=1, help="ID of a volume that the restore found.")],
    path: Annotated[str, typer.Argument(metavar="PATH", help="The path to give the volume.")],
    volume_size: Annotated[str, typer.Option("--size", help="Its original size. Default: up to its last data.")] = "",
    label: Annotated[list[str] | None, typer.Option("--label", help="A KEY=VALUE label; may be repeated.")] = None,
    config: ConfigOption = None,
) -> None:
    """Set the path, size and labels of a volume that a restore has found."""
    volume, wanted = mds_pb2.VolumeRef(id=number), parse_size(volume_size) if volume_size else 0
    labels = parse_labels(label or [])

    async def work(cluster: Cluster) -> None:
        namespace = cluster.mds.namespace
        found = (await cluster.mds.metadata.GetState(pb.Empty())).findings
        if not any(each.kind == "volume_found" and each.id == number for each in found):
            raise NotFound(
                "the restore found no volume with this ID", where=str(number), todo="See `curve metadata status`"
            )
        if directory := path.rpartition("/")[0]:
            await namespace.CreateDirectory(mds_pb2.CreateDirectoryRequest(path=directory, create_parents=True))
        await namespace.RenameVolume(mds_pb2.RenameVolumeRequest(volume=volume, target_path=path))
        extended = (await namespace.ExtendVolume(mds_pb2.ExtendVolumeRequest(volume=volume, size=wanted))).volume
        if 0 < wanted < extended.size:
            _print_progress(f"note: the volume is already larger than --size, and keeps its {size(extended.size)}")
        await namespace.UpdateVolume(mds_pb2.UpdateVolumeRequest(volume=volume, labels=labels))
        await cluster.mds.metadata.Accept(pb.AcceptRequest(ids=[number], kind="volume_found"))

    run_on_cluster(config, work)


@app.command("adopt-fs")
def adopt_filesystem(
    number: Annotated[int, typer.Argument(metavar="ID", min=1, help="ID of a file system that the restore found.")],
    name: NameArgument,
    store: StoreOption = "",
    prefix: Annotated[str, typer.Option(help="Its object prefix, NAME-<16 digits>. Not needed for curve://.")] = "",
    endpoint: EndpointOption = "",
    region: RegionOption = "",
    ca_file: CaFileOption = None,
    s3_option: S3Option = None,
    config: ConfigOption = None,
) -> None:
    """Set the name and object store of a file system that a restore has found. Both are verified against the store."""
    request = pb.AdoptRequest(
        id=number,
        name=name,
        store=store,
        prefix=prefix or name,
        store_options=store_options(store, endpoint, region, ca_file, s3_option),
    )
    run_on_cluster(config, lambda cluster: lifecycle.adopt(cluster, request))
