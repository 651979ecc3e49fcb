"""The `curve metadata` commands, which back up and restore the metadata that the MDS stores in etcd.

A restore compares the backup with what the servers hold. A *finding* here is one such difference, for example a volume
that the backup lacks (`volume_found`). It is listed until an administrator accepts it, or *adopts* what was found by
giving it a name. `State.prefix` is the prefix of this cluster's keys in etcd.
"""

import asyncio
import mmap
import os
from pathlib import Path
from typing import IO, TYPE_CHECKING, Annotated, Any

import typer
from rich.console import Console

from curve_storage.cli import backup_file
from curve_storage.cli.commands.filesystem import NameArgument, StoreOption, run_on_cluster
from curve_storage.cli.commands.s3_options import NO_S3_FLAGS, S3Flags, with_s3_flags
from curve_storage.cli.commands.volume import PropertyOption, parse_labels, parse_properties
from curve_storage.cli.connect import ConfigOption, OutputOption, call_mds, connect_mds
from curve_storage.cli.output import Column, Format, message_to_dict, show, show_rows, size
from curve_storage.cli.terminal import confirm, say
from curve_storage.client import metadata_backup
from curve_storage.client.backups import BackupClient
from curve_storage.client.cluster import Cluster
from curve_storage.client.config import ClientConfig, load_client_config
from curve_storage.errors import Corruption, CurveError, InvalidArgument, NotFound
from curve_storage.fs.admin import lifecycle
from curve_storage.proto import mds_pb2
from curve_storage.proto import metadata_pb2 as pb
from curve_storage.rpc.mds_client import MdsClient
from curve_storage.startup.config import load
from curve_storage.units import format_time, parse_size

if TYPE_CHECKING:
    from curve_storage.snapshotclone.store.metadata_store import MetadataStore

app = typer.Typer(help="Back up and restore the cluster's metadata.", no_args_is_help=True)

_TIMEOUT = 60.0
"""Seconds to wait for each MDS call during a backup or restore."""
_BACKUP_TIMEOUT = 3600.0
_SERVICE_CONFIG_HELP = (
    "Configuration file of the snapshotclone service, which names the backup target and its keys. "
    "The service need not be running."
)


def _open_service_config(path: Path) -> tuple[MetadataStore, ClientConfig]:
    """Return the store and the cluster that a configuration of the snapshotclone service names."""
    # These modules are large, and no other command needs them.
    from curve_storage.objectstore.location import open_store
    from curve_storage.snapshotclone.config import SnapshotCloneConfig
    from curve_storage.snapshotclone.steps.context import no_store_error
    from curve_storage.snapshotclone.store.metadata_store import PREFIX, MetadataStore

    # The service's pods get these two settings from their environment, and neither matters here.
    config = load(SnapshotCloneConfig, path, {"CURVE_NAME": "restore", "CURVE_ADVERTISE": "localhost:1"})
    if config.store is None:
        raise no_store_error()
    objects = open_store(config.store.location, PREFIX, config.store.read_options())
    # The sealer decrypts the backups.
    sealer = config.read_sealer()
    return MetadataStore(objects, config.store.timeout, lambda: sealer), ClientConfig(mds=config.mds, tls=config.tls)


def _print_progress(text: str) -> None:
    say(text, err=True)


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
    file: Annotated[
        str, typer.Argument(metavar="FILE", help="A file, or - for standard output. Default: the backup target.")
    ] = "",
    config: ConfigOption = None,
) -> None:
    """Save and verify a snapshot of etcd. It contains disk secrets and object store credentials."""

    async def work(client: MdsClient) -> None:
        if not file:
            service = BackupClient(client, load_client_config(config).tls)
            state = await service.rpc.BackUpMetadata(mds_pb2.Empty(), timeout=_BACKUP_TIMEOUT)
            _print_progress(f"{state.store}: the metadata of {format_time(state.metadata_ms)} is backed up")
            return
        with backup_file.scratch(file) as scratch:
            prefix = (await client.metadata.GetState(pb.Empty())).prefix
            await metadata_backup.fetch(client, scratch)
            pairs, cluster = _read_records(scratch, prefix, "the snapshot received from etcd")
            backup_file.write(file, scratch)
            _print_progress(f"{file}: {len(pairs)} records of cluster {cluster}, {size(scratch.tell())}")

    call_mds(config, work, _TIMEOUT)


@app.command("list")
def list_backups(
    service_config: Annotated[Path, typer.Option(metavar="FILE", help=_SERVICE_CONFIG_HELP)],
    output: OutputOption = Format.TABLE,
) -> None:
    """List the metadata backups in the backup target, newest first."""

    async def work() -> list[dict[str, Any]]:
        store, _ = _open_service_config(service_config)
        rows: list[dict[str, Any]] = []
        async for name, found in store.read_manifests():
            if isinstance(found, CurveError):
                rows.append({"name": name, "cluster": "", "created": "", "size": 0, "error": found.what})
            else:
                created = format_time(found.created_ms)
                rows.append(
                    {"name": name, "cluster": found.cluster_id, "created": created, "size": found.size, "error": ""}
                )
        return rows

    columns = (
        Column("NAME", lambda r: r["name"]),
        Column("CLUSTER", lambda r: r["cluster"]),
        Column("CREATED", lambda r: r["created"]),
        Column("SIZE", lambda r: size(r["size"]), right=True),
        Column("ERROR", lambda r: r["error"]),
    )
    show_rows(asyncio.run(work()), columns, output, empty="no backups")


@app.command("restore")
def restore(
    file: Annotated[
        str,
        typer.Argument(
            metavar="FILE",
            help="A file, or - for standard input. With --service-config, the name of a backup; by default the newest.",
        ),
    ] = "",
    service_config: Annotated[Path | None, typer.Option(metavar="FILE", help=_SERVICE_CONFIG_HELP)] = None,
    in_place: Annotated[
        bool, typer.Option("--in-place", help="Use the outdated metadata in etcd, not a FILE.")
    ] = False,
    force: Annotated[bool, typer.Option("--force", help="Restore even if etcd appears to be up to date.")] = False,
    no_checksum: Annotated[
        bool, typer.Option("--no-checksum", help="FILE is an etcd member's `member/snap/db`, which has no checksum.")
    ] = False,
    whose: Annotated[
        str,
        typer.Option("--cluster-id", metavar="ID", help="The cluster that made the backup, if there are several."),
    ] = "",
    config: ConfigOption = None,
    output: OutputOption = Format.TABLE,
) -> None:
    """Restore a metadata backup and reconcile it with the data on the chunkservers.

    Attached volumes stay usable, unless a rescue has followed the backup.
    """
    if in_place == bool(file or service_config):
        raise InvalidArgument(
            "specify a FILE, --service-config or --in-place", todo="See `curve metadata restore --help`"
        )

    async def download(store: MetadataStore, scratch: IO[bytes]) -> str:
        if file:
            manifest = await store.read_manifest(file)
        else:
            manifest = await store.choose(whose, lambda error: _print_progress(f"warning: skipping a backup: {error}"))
        await store.download(manifest, scratch)
        return f"{store.where}/{manifest.name} of {format_time(manifest.created_ms)}"

    async def read(prefix: str, store: MetadataStore | None) -> dict[str, bytes]:
        with backup_file.scratch(where := file or "a temporary file") as scratch:
            if store is None:
                backup_file.read(file, scratch)
            else:
                where = await download(store, scratch)
            pairs, cluster = _read_records(scratch, prefix, where, checksum=not no_checksum)
        _print_progress(f"{where}: {len(pairs)} records of cluster {cluster}")
        return pairs

    async def work() -> pb.State:
        store, cluster = _open_service_config(service_config) if service_config else (None, config)
        async with connect_mds(cluster, _TIMEOUT) as client:
            pairs = {} if in_place else await read((await client.metadata.GetState(pb.Empty())).prefix, store)
            await metadata_backup.load(client, pairs, force=force)
            _print_progress(
                "The backup is loaded into etcd. The MDS continues the restore even if this command is interrupted"
            )
            return await metadata_backup.wait_until_restored(client, _print_progress)

    _show(asyncio.run(work()), output)


def _describe_finding(finding: pb.Finding) -> str:
    return f"{finding.kind} {finding.id}: {finding.message}"


def _show(state: pb.State, output: Format) -> None:
    data = message_to_dict(state)

    def render(out: Console) -> None:
        last = f"restored at {data['restored']}" if data["restored"] else "never restored"
        out.print(f"being restored: {state.restoring}" if state.restoring else last)
        for finding in state.findings:
            out.print(_describe_finding(finding))

    show(data, output, render)


@app.command("status")
def status(config: ConfigOption = None, output: OutputOption = Format.TABLE) -> None:
    """Show the progress of a restore, and the differences from the backup that need review."""
    _show(run_on_cluster(config, lambda cluster: cluster.mds.metadata.GetState(pb.Empty())), output)


@app.command("accept")
def accept(
    ids: Annotated[list[int] | None, typer.Argument(metavar="ID", help="Default: all except file systems.")] = None,
    yes: Annotated[bool, typer.Option("--yes", "-y", help="Do not ask before giving up data.")] = False,
    config: ConfigOption = None,
) -> None:
    """Accept the differences that a restore found. What it may have missed on lost disks then reads as zeros."""
    findings = call_mds(config, lambda mds: mds.metadata.GetState(pb.Empty())).findings
    if not yes and any(each.kind == "data_missing" and (not ids or each.id in ids) for each in findings):
        confirm("Permanently give up what only the lost disks had? A newer metadata backup may know more of it.")
    call_mds(config, lambda mds: mds.metadata.Accept(pb.AcceptRequest(ids=ids or ())))
    remaining = call_mds(config, lambda mds: mds.metadata.GetState(pb.Empty())).findings
    say(f"accepted {sum(each not in remaining for each in findings)} difference(s)")
    if remaining:
        say("These remain:", *map(_describe_finding, remaining))


@app.command("adopt")
def adopt(
    number: Annotated[int, typer.Argument(metavar="ID", min=1, help="ID of a volume that the restore found.")],
    path: Annotated[str, typer.Argument(metavar="PATH", help="The path to give the volume.")],
    volume_size: Annotated[str, typer.Option("--size", help="Its original size. Default: up to its last data.")] = "",
    label: Annotated[list[str] | None, typer.Option("--label", help="A KEY=VALUE label; may be repeated.")] = None,
    properties: PropertyOption = None,
    config: ConfigOption = None,
) -> None:
    """Set the path, size, labels and properties of a volume that a restore has found."""
    volume = mds_pb2.VolumeRef(id=number)
    wanted = parse_size(volume_size) if volume_size else 0
    labels = parse_labels(label or [])
    parameters = parse_properties(properties or [])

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
        await namespace.UpdateVolume(mds_pb2.UpdateVolumeRequest(volume=volume, labels=labels, properties=parameters))
        await cluster.mds.metadata.Accept(pb.AcceptRequest(ids=[number], kind="volume_found"))

    run_on_cluster(config, work)


@app.command("adopt-fs")
@with_s3_flags
def adopt_filesystem(
    number: Annotated[int, typer.Argument(metavar="ID", min=1, help="ID of a file system that the restore found.")],
    name: NameArgument,
    store: StoreOption = "",
    prefix: Annotated[str, typer.Option(help="Its object prefix, NAME-<16 digits>. Not needed for curve://.")] = "",
    s3: S3Flags = NO_S3_FLAGS,
    config: ConfigOption = None,
) -> None:
    """Set the name and object store of a file system that a restore has found. Both are verified against the store."""
    request = pb.AdoptRequest(
        id=number,
        name=name,
        store=store,
        prefix=prefix or name,
        store_options=s3.to_options(store),
    )
    run_on_cluster(config, lambda cluster: lifecycle.adopt(cluster, request))
