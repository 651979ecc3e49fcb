"""`curve metadata …`: backup and restore of what the MDS keeps in etcd, see docs/backup.md."""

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
from curve_storage.cli.backup_store import Place
from curve_storage.cli.commands.filesystem import EndpointOption, NameArgument, RegionOption, StoreOption, on_cluster
from curve_storage.cli.commands.s3_options import CaFileOption, S3Option, store_options
from curve_storage.cli.commands.volume import parse_labels
from curve_storage.cli.connect import ConfigOption, OutputOption, mds, run
from curve_storage.cli.output import Column, Format, plain, show, show_rows, size
from curve_storage.client import metadata_backup
from curve_storage.client.cluster import Cluster
from curve_storage.errors import Corruption, InvalidArgument, NotFound
from curve_storage.fs.admin import lifecycle
from curve_storage.proto import mds_pb2
from curve_storage.proto import metadata_pb2 as pb
from curve_storage.units import parse_size

app = typer.Typer(help="Backup and restore of the cluster's metadata.", no_args_is_help=True)

_PATIENCE = 60.0
_PLACES = "A file, - for the standard stream, or a folder of backups: a directory or s3://BUCKET/PATH."


def _place(text: str, endpoint: str, region: str, ca_file: Path | None, s3_option: list[str] | None) -> Place:
    return Place(text, store_options(text, endpoint, region, ca_file, s3_option))


def _say(text: str) -> None:
    print(text, file=sys.stderr, flush=True)


def _records(file: IO[bytes], prefix: str, where: str, *, checksum: bool = True) -> tuple[dict[str, bytes], str]:
    """The cluster's keys without its prefix, all checked, and its id. Raises as `loading.check`."""
    from curve_storage.coordination import snapshot  # large, and no other command needs them
    from curve_storage.mds.restore import load_backup
    from curve_storage.mds.state.records import PREFIX

    if not os.fstat(file.fileno()).st_size:
        raise Corruption("it is empty", where=where, todo="Take another backup; give `kubectl exec` the option -i")
    with mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) as data:
        found = snapshot.read(data, (prefix + PREFIX).encode(), where=where, checksum=checksum)
    pairs = {key.decode(errors="replace").removeprefix(prefix): value for key, value in found.items()}
    return pairs, load_backup.check(pairs, where).cluster_id


@app.command("backup")
def backup(
    file: Annotated[str, typer.Argument(metavar="FILE", help=_PLACES)],
    keep: Annotated[int, typer.Option(min=0, help="In a folder: so many of this cluster stay; 0: all.")] = 0,
    endpoint: EndpointOption = "",
    region: RegionOption = "",
    ca_file: CaFileOption = None,
    s3_option: S3Option = None,
    config: ConfigOption = None,
) -> None:
    """Write a snapshot of etcd, and check it. It holds secrets of disks and stores."""
    place = _place(file, endpoint, region, ca_file, s3_option)
    if keep and not place.folder:
        raise InvalidArgument("--keep is for a folder of backups", where=file, todo="Name a directory that exists")

    async def work() -> None:
        with place.scratch() as scratch:
            async with mds(config, _PATIENCE) as client:
                prefix = (await client.metadata.GetState(pb.Empty())).prefix
                await metadata_backup.fetch(client, scratch)
            pairs, cluster = _records(scratch, prefix, "the snapshot that etcd has sent")
            name = backup_store.name_of(cluster, time.time())
            target = place.file(name) if place.folder else place
            async with place.pruned(name, keep):
                await target.write(scratch)
                _say(f"{target.where}: {len(pairs)} records of cluster {cluster}, {size(scratch.tell())}")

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
    """List the backups in a folder, the newest last."""
    found = run(_place(folder, endpoint, region, ca_file, s3_option).listing())
    rows = [{"name": name, "size": found[name]} for name in backup_store.backups(found)]
    columns = (Column("NAME", lambda r: r["name"]), Column("SIZE", lambda r: size(r["size"]), right=True))
    show_rows(rows, columns, output, empty="no backups")


@app.command("restore")
def restore(
    file: Annotated[str, typer.Argument(metavar="FILE", help=f"{_PLACES} Of a folder the newest is taken.")] = "",
    in_place: Annotated[bool, typer.Option("--in-place", help="No FILE: etcd holds the older metadata.")] = False,
    force: Annotated[bool, typer.Option("--force", help="Also in place of metadata that are in service.")] = False,
    skip_unreachable: Annotated[
        bool, typer.Option("--skip-unreachable", help="Do not wait for copysets that are lost for good.")
    ] = False,
    no_checksum: Annotated[
        bool, typer.Option("--no-checksum", help="FILE is `member/snap/db` of a member of etcd, which has none.")
    ] = False,
    whose: Annotated[
        str, typer.Option("--cluster", metavar="ID", help="Of a folder that several clusters share: whose backup.")
    ] = "",
    endpoint: EndpointOption = "",
    region: RegionOption = "",
    ca_file: CaFileOption = None,
    s3_option: S3Option = None,
    config: ConfigOption = None,
    output: OutputOption = Format.TABLE,
) -> None:
    """Load a backup, and bring it up to what the chunkservers hold. Volumes that are in use go on."""
    if in_place == bool(file):
        raise InvalidArgument("name either a FILE or --in-place", todo="See `curve metadata restore --help`")

    async def read(prefix: str) -> dict[str, bytes]:
        place = _place(file, endpoint, region, ca_file, s3_option)
        if place.folder:
            place = place.file(backup_store.newest_of(await place.listing(), whose, file))
        with place.scratch() as scratch:
            await place.read(scratch)
            pairs, cluster = _records(scratch, prefix, place.where, checksum=not no_checksum)
        _say(f"{place.where}: {len(pairs)} records of cluster {cluster}")
        return pairs

    async def work() -> pb.State:
        async with mds(config, _PATIENCE) as client:
            pairs = await read((await client.metadata.GetState(pb.Empty())).prefix) if file else {}
            await metadata_backup.load(client, pairs, force=force, skip_unreachable=skip_unreachable)
            _say("etcd has the backup. The MDS goes on, also when this command is ended")
            return await metadata_backup.restored(client, _say)

    _show(run(work()), output)


def _show(state: pb.State, output: Format) -> None:
    data = plain(state)

    def render(out: Console) -> None:
        last = f"restored at {data['restored']}" if data["restored"] else "never restored"
        out.print(f"being restored: {state.restoring}" if state.restoring else last, markup=False)
        for finding in state.findings:
            out.print(f"{finding.kind} {finding.id}: {finding.message}", markup=False)

    show(data, output, render)


@app.command("status")
def status(config: ConfigOption = None, output: OutputOption = Format.TABLE) -> None:
    """Show how far a restore is, and what it has found."""
    _show(on_cluster(config, lambda cluster: cluster.mds.metadata.GetState(pb.Empty())), output)


@app.command("accept")
def accept(
    ids: Annotated[list[int] | None, typer.Argument(metavar="[ID]...", help="None: all but file systems.")] = None,
    config: ConfigOption = None,
) -> None:
    """Take note of what a restore has found: it is shown no more, and the recycle bin empties itself again."""
    on_cluster(config, lambda cluster: cluster.mds.metadata.Accept(pb.AcceptRequest(ids=ids or ())))


@app.command("adopt")
def adopt(
    number: Annotated[int, typer.Argument(metavar="ID", min=1, help="Of a volume that was found.")],
    path: Annotated[str, typer.Argument(metavar="PATH", help="That it is to have.")],
    volume_size: Annotated[str, typer.Option("--size", help="That it had; empty: up to its last data.")] = "",
    label: Annotated[list[str] | None, typer.Option("--label", help="That it had: KEY=VALUE, repeatable.")] = None,
    config: ConfigOption = None,
) -> None:
    """Give a volume that a restore has found its path, size and labels."""
    volume, wanted = mds_pb2.VolumeRef(id=number), parse_size(volume_size) if volume_size else 0
    labels = parse_labels(label or [])

    async def work(cluster: Cluster) -> None:
        namespace = cluster.mds.namespace
        found = (await cluster.mds.metadata.GetState(pb.Empty())).findings
        if not any(each.kind == "volume_found" and each.id == number for each in found):
            raise NotFound("no such volume was found", where=str(number), todo="See `curve metadata status`")
        if folder := path.rpartition("/")[0]:
            await namespace.CreateDirectory(mds_pb2.CreateDirectoryRequest(path=folder, create_parents=True))
        await namespace.RenameVolume(mds_pb2.RenameVolumeRequest(volume=volume, target_path=path))
        await namespace.ExtendVolume(mds_pb2.ExtendVolumeRequest(volume=volume, size=wanted))
        await namespace.UpdateVolume(mds_pb2.UpdateVolumeRequest(volume=volume, labels=labels))
        await cluster.mds.metadata.Accept(pb.AcceptRequest(ids=[number], kind="volume_found"))

    on_cluster(config, work)


@app.command("adopt-fs")
def adopt_filesystem(
    number: Annotated[int, typer.Argument(metavar="ID", min=1, help="Of a file system that was found.")],
    name: NameArgument,
    store: StoreOption = "",
    prefix: Annotated[str, typer.Option(help="Its folder in the store, NAME-<16 digits>; not for curve://.")] = "",
    endpoint: EndpointOption = "",
    region: RegionOption = "",
    ca_file: CaFileOption = None,
    s3_option: S3Option = None,
    config: ConfigOption = None,
) -> None:
    """Tell name and store of a file system that a restore has found. They are checked against the store."""
    request = pb.AdoptRequest(
        id=number,
        name=name,
        store=store,
        prefix=prefix or name,
        store_options=store_options(store, endpoint, region, ca_file, s3_option),
    )
    on_cluster(config, lambda cluster: lifecycle.adopt(cluster, request))
