"""The `curve volume` commands that manage volumes and directories through the MDS."""

from typing import Annotated, Any

import msgspec
import typer

from curve_storage.cli.connect import ConfigOption, OutputOption, call_mds, volume_ref
from curve_storage.cli.output import Column, Format, message_to_dict, show_fields, show_rows, size
from curve_storage.cli.terminal import confirm, say
from curve_storage.errors import InvalidArgument
from curve_storage.model import volume_properties
from curve_storage.model.holder import Holder, describe_holder, get_node_name
from curve_storage.proto import mds_pb2
from curve_storage.rpc import holder_messages
from curve_storage.rpc.mds_client import MdsClient
from curve_storage.units import format_size, parse_size

app = typer.Typer(help="Create, list, attach, extend, clone, delete and recover block volumes.", no_args_is_help=True)

VolumeArgument = Annotated[str, typer.Argument(metavar="VOLUME", help="Path (/dir/name) or ID of the volume.")]
PathArgument = Annotated[str, typer.Argument(metavar="PATH", help="Absolute path, such as /team/volume.")]
EncryptedOption = Annotated[
    bool | None,
    typer.Option("--encrypted/--plain", help="Whether the new volume is encrypted. Default: like the source."),
]
PropertyOption = Annotated[
    list[str] | None,
    typer.Option(
        "--property",
        help=f"A NAME=VALUE property ({', '.join(volume_properties.PARAMETERS)}); may be repeated.",
    ),
]

COLUMNS = (
    Column("PATH", lambda r: r["path"] + ("/" if r["directory"] and r["path"] != "/" else "")),
    Column("ID", lambda r: str(r["id"]), right=True),
    Column("SIZE", lambda r: "" if r["directory"] else size(r["size"]), right=True),
    Column("ALLOCATED", lambda r: _space(r, "allocated"), right=True),
    Column("HELD", lambda r: _space(r, "held"), right=True),
    Column("POOL", lambda r: r["pool"]),
    Column("ATTACHED TO", lambda r: _describe_attachment(r)),
    Column("ENCRYPTED", lambda r: "yes" if r["encrypted"] else ""),
    Column("OWNER", lambda r: r["owner"]),
    Column("CREATED", lambda r: short_time(r["created"])),
)
TRASH_COLUMNS = (
    Column("ID", lambda r: str(r["id"]), right=True),
    Column("ORIGINAL PATH", lambda r: r["original_path"]),
    Column("SIZE", lambda r: size(r["size"]), right=True),
    Column("CHARGED", lambda r: _space(r, "charged"), right=True),
    Column("DELETED", lambda r: short_time(r["deleted"])),
)


def _space(data: dict[str, Any], figure: str) -> str:
    """Format one figure of a volume's space.

    "allocated" is stored for its present contents, and "held" only for its snapshots. From "held_limit" on, no further
    snapshot can be taken. "charged" is what counts against its pool.
    """
    if data["directory"]:
        return ""
    return size(data["space"][figure]) if data["space"]["measured"] else "unknown"


def short_time(text: str | None) -> str:
    """Shorten an ISO 8601 timestamp to the date, hours and minutes."""
    return text[:16].replace("T", " ") if text else ""


def _describe_attachment(data: dict[str, Any]) -> str:
    """Return the names of the nodes that a volume is attached to, or a description of a holder of another kind."""
    if data["shared"]:
        return ", ".join(each["node"] for each in data["shared"])
    if data["holder"] is None:
        return ""
    holder: Holder = msgspec.convert(data["holder"], Holder)
    return get_node_name(holder) or describe_holder(holder)


def show_volume(data: dict[str, Any], output: Format) -> None:
    # `data` is a `Volume` of mds.proto. A clone is `dependent` while it shares data with a snapshot, and `flattening`
    # copies that data to end this. `shared` lists the nodes of a volume that is attached to several. Only its `holder`
    # may write, and `sharing` says whether a node becomes that automatically or on request.
    limits = data["throttle"]
    restore = data["restore"]
    has_had_snapshot = bool(data["sn"])  # The snapshot number is 0 until the first one.
    limit_words = [f"{limits['iops']} IOPS"] if limits["iops"] else []
    if limits["bytes_per_second"]:
        limit_words.append(f"{format_size(limits['bytes_per_second'])}/s")
    properties = volume_properties.DEFAULT.to_all_parameters() | data["properties"]
    show_fields(
        data,
        (
            ("path", data["path"]),
            ("id", str(data["id"])),
            ("kind", "directory" if data["directory"] else "volume"),
            ("size", "" if data["directory"] else f"{size(data['size'])} ({data['size']} bytes)"),
            ("properties", "" if data["directory"] else ", ".join(f"{k}={v}" for k, v in properties.items())),
            ("allocated", _space(data, "allocated")),
            ("held", f"{_space(data, 'held')} of {_space(data, 'held_limit')}" if has_had_snapshot else ""),
            ("charged", _space(data, "charged")),
            ("status", data["status"]),
            ("encrypted", f"yes, needs the key {data['master_key']}" if data["encrypted"] else ""),
            ("snapshots", str(data["snapshots"] or "")),
            ("cloned from", data["origin"]["name"]),
            ("shares data", "yes, with a snapshot" if data["dependent"] else ""),
            ("restored", f"{restore['percent']} % of backup {restore['backup']}" if restore["task"] else ""),
            ("restore waits", restore["problem"]),
            ("flattening", f"{data['flatten_percent']} %" if data["flattening"] else ""),
            ("owner", data["owner"]),
            ("pool", data["pool"]),
            ("attached to", _describe_attachment(data) + (" read-only" if data["read_only_attach"] else "")),
            ("write ownership", data["shared"][0]["sharing"] if data["shared"] else ""),
            ("writing node", (data["holder"]["name"] if data["holder"] else "none") if data["shared"] else ""),
            ("open sessions", str(data["open_sessions"] or "")),
            ("limits", "" if data["directory"] else ", ".join(limit_words) or "none"),
            ("labels", ", ".join(f"{k}={v}" for k, v in sorted(data["labels"].items()))),
            ("created", short_time(data["created"])),
            ("original path", data["original_path"]),
            ("deleted", short_time(data["deleted"])),
        ),
        output,
    )


def parse_labels(labels: list[str]) -> dict[str, str]:
    """Parse KEY=VALUE arguments into a dict, or raise InvalidArgument."""
    found = {}
    for label in labels:
        key, equals, value = label.partition("=")
        if not equals or not key:
            raise InvalidArgument(f"{label!r} is not a label of the form KEY=VALUE", todo="Use --label KEY=VALUE")
        found[key] = value
    return found


def parse_properties(arguments: list[str]) -> dict[str, str]:
    """Parse NAME=VALUE arguments into a dict. Raise InvalidArgument unless each is a valid property of volumes."""
    parameters: dict[str, str] = {}
    for argument in arguments:
        name, _, value = argument.partition("=")
        if parameters.setdefault(name, value) != value:
            raise InvalidArgument(
                f"the property {name!r} is given as both {parameters[name]!r} and {value!r}", todo="Give it only once"
            )
    volume_properties.parse(parameters)
    return parameters


def _throttle(iops: int, rate: str) -> mds_pb2.Throttle:
    if iops < 0:
        raise InvalidArgument(
            f"{iops} is not a valid limit on operations per second", todo="Use a positive number, or 0 for no limit"
        )
    return mds_pb2.Throttle(iops=iops, bytes_per_second=parse_size(rate) if rate else 0)


@app.command()
def create(
    path: PathArgument,
    size: Annotated[str, typer.Option("--size", "-s", help="Size in whole MiB, such as 10Gi.")],
    owner: Annotated[str, typer.Option(help="Owner of the volume, as free text.")] = "",
    pool: Annotated[str, typer.Option(help="Pool that provides the space. Default: the default pool.")] = "",
    label: Annotated[list[str] | None, typer.Option("--label", help="A KEY=VALUE label; may be repeated.")] = None,
    iops: Annotated[int, typer.Option(help="Limit on I/O operations per second. 0 means no limit.")] = 0,
    bandwidth: Annotated[str, typer.Option(help="Limit on bytes per second, such as 100Mi.")] = "",
    encrypted: Annotated[bool, typer.Option("--encrypted", help="Encrypt its data. The MDS needs a keyring.")] = False,
    sector: Annotated[int | None, typer.Option("--sector-size", help="512 or 4096 bytes. Default: 4096.")] = None,
    properties: PropertyOption = None,
    parents: Annotated[bool, typer.Option("--parents", "-p", help="Create missing parent directories.")] = False,
    config: ConfigOption = None,
    output: OutputOption = Format.TABLE,
) -> None:
    """Create a thin-provisioned volume. Disk space is allocated when it is first written."""
    sector_property = [] if sector is None else [f"sectorSize={sector}"]
    parameters = parse_properties([*(properties or []), *sector_property])
    request = mds_pb2.CreateVolumeRequest(
        path=path,
        size=parse_size(size),
        owner=owner,
        pool=pool,
        labels=parse_labels(label or []),
        properties=parameters,
        throttle=_throttle(iops, bandwidth),
        create_parents=parents,
        encrypted=encrypted,
    )
    reply = call_mds(config, lambda mds: mds.namespace.CreateVolume(request))
    show_volume(message_to_dict(reply.volume), output)


@app.command()
def mkdir(
    path: PathArgument,
    owner: Annotated[str, typer.Option(help="Owner of the directory, as free text.")] = "",
    parents: Annotated[bool, typer.Option("--parents", "-p", help="Create missing parent directories.")] = False,
    config: ConfigOption = None,
    output: OutputOption = Format.TABLE,
) -> None:
    """Create a directory in the volume namespace."""
    request = mds_pb2.CreateDirectoryRequest(path=path, owner=owner, create_parents=parents)
    reply = call_mds(config, lambda mds: mds.namespace.CreateDirectory(request))
    show_volume(message_to_dict(reply.volume), output)


@app.command("list")
def list_(
    path: Annotated[str, typer.Argument(metavar="DIRECTORY", help="The directory to list.")] = "/",
    recursive: Annotated[bool, typer.Option("--recursive", "-r", help="Also list subdirectories.")] = False,
    deleted: Annotated[bool, typer.Option("--deleted", help="List the trash instead.")] = False,
    config: ConfigOption = None,
    output: OutputOption = Format.TABLE,
) -> None:
    """List volumes and directories."""

    async def work(client: MdsClient) -> list[dict[str, Any]]:
        if deleted:
            reply = await client.namespace.ListTrash(mds_pb2.ListTrashRequest())
            return [message_to_dict(entry) for entry in reply.entries]
        entries: list[dict[str, Any]] = []
        after = ""
        while True:
            request = mds_pb2.ListDirectoryRequest(path=path, recursive=recursive, limit=1000, start_after=after)
            reply = await client.namespace.ListDirectory(request)
            entries += [message_to_dict(entry) for entry in reply.entries]
            if not reply.more or not reply.entries:
                return entries
            after = reply.entries[-1].path

    rows = call_mds(config, work)
    if deleted:
        show_rows(rows, TRASH_COLUMNS, output, empty="The trash is empty.")
    else:
        show_rows(
            rows, COLUMNS, output, empty=f"Nothing in {path}. To create a volume: curve volume create /NAME --size 1Gi"
        )


@app.command("show")
def show_(volume: VolumeArgument, config: ConfigOption = None, output: OutputOption = Format.TABLE) -> None:
    """Show the details of a volume or directory."""
    reply = call_mds(config, lambda mds: mds.namespace.GetVolume(mds_pb2.GetVolumeRequest(volume=volume_ref(volume))))
    show_volume(message_to_dict(reply.volume), output)


@app.command()
def delete(
    volume: VolumeArgument,
    force: Annotated[bool, typer.Option("--force", help="Delete permanently, bypassing the trash.")] = False,
    keep_snapshots: Annotated[
        bool, typer.Option("--keep-snapshots", help="If it has snapshots, keep them instead of failing.")
    ] = False,
    config: ConfigOption = None,
) -> None:
    """Move a volume to the trash, where it can be recovered for a limited time, or delete an empty directory."""
    request = mds_pb2.DeleteVolumeRequest(volume=volume_ref(volume), force=force, keep_snapshots=keep_snapshots)
    call_mds(config, lambda mds: mds.namespace.DeleteVolume(request))
    say(f"{volume} deleted" + ("" if force else "; `curve volume recover` brings it back"))


@app.command()
def recover(
    volume: Annotated[str, typer.Argument(metavar="VOLUME", help="ID or original path of the deleted volume.")],
    to: Annotated[str, typer.Option("--to", help="Recover to this path instead of the original one.")] = "",
    config: ConfigOption = None,
    output: OutputOption = Format.TABLE,
) -> None:
    """Recover a deleted volume from the trash."""
    request = mds_pb2.RecoverVolumeRequest(volume=volume_ref(volume), target_path=to)
    reply = call_mds(config, lambda mds: mds.namespace.RecoverVolume(request))
    show_volume(message_to_dict(reply.volume), output)


@app.command()
def rename(
    volume: VolumeArgument,
    target: Annotated[str, typer.Argument(metavar="PATH", help="The new path.")],
    config: ConfigOption = None,
    output: OutputOption = Format.TABLE,
) -> None:
    """Rename or move a volume or directory."""
    request = mds_pb2.RenameVolumeRequest(volume=volume_ref(volume), target_path=target)
    reply = call_mds(config, lambda mds: mds.namespace.RenameVolume(request))
    show_volume(message_to_dict(reply.volume), output)


@app.command()
def throttle(
    volume: VolumeArgument,
    iops: Annotated[int | None, typer.Option(help="I/O operations per second. 0 removes the limit.")] = None,
    bandwidth: Annotated[str | None, typer.Option(help="Bytes per second, such as 100Mi. 0 removes the limit.")] = None,
    config: ConfigOption = None,
    output: OutputOption = Format.TABLE,
) -> None:
    """Set or show the IOPS and bandwidth limits of a volume. Limits that are not given stay unchanged.

    Clients that have the volume open apply new limits within seconds.
    """
    limits = _throttle(iops or 0, bandwidth or "")

    async def work(client: MdsClient) -> dict[str, Any]:
        found = (await client.namespace.GetVolume(mds_pb2.GetVolumeRequest(volume=volume_ref(volume)))).volume
        if iops is None and bandwidth is None:
            return message_to_dict(found)
        # The MDS replaces both limits at once.
        if iops is None:
            limits.iops = found.throttle.iops
        if bandwidth is None:
            limits.bytes_per_second = found.throttle.bytes_per_second
        request = mds_pb2.UpdateVolumeRequest(volume=mds_pb2.VolumeRef(id=found.id), throttle=limits)
        return message_to_dict((await client.namespace.UpdateVolume(request)).volume)

    show_volume(call_mds(config, work), output)


@app.command("label")
def label_(
    volume: VolumeArgument,
    labels: Annotated[list[str], typer.Argument(metavar="KEY=VALUE...", help="An empty value removes the label.")],
    config: ConfigOption = None,
    output: OutputOption = Format.TABLE,
) -> None:
    """Set or remove labels of a volume."""
    request = mds_pb2.UpdateVolumeRequest(volume=volume_ref(volume), labels=parse_labels(labels))
    show_volume(message_to_dict(call_mds(config, lambda mds: mds.namespace.UpdateVolume(request)).volume), output)


@app.command()
def release(
    volume: VolumeArgument,
    node: Annotated[str, typer.Option("--node", help="Release only if it is attached to this node.")] = "",
    config: ConfigOption = None,
    output: OutputOption = Format.TABLE,
) -> None:
    """Release a volume from a node that is permanently lost, so that another node can attach it.

    If the node is still running, use `curve volume detach` there instead. Otherwise it can keep writing until another
    node attaches the volume. Without `--node`, a shared volume is released from all its nodes.
    """
    holder = holder_messages.for_node(node) if node else None
    request = mds_pb2.ReleaseVolumeRequest(volume=volume_ref(volume), holder=holder)
    reply = call_mds(config, lambda mds: mds.namespace.ReleaseVolume(request))
    show_volume(message_to_dict(reply.volume), output)


@app.command()
def purge(
    older_than: Annotated[
        float, typer.Option("--older-than", min=0, help="Minimum hours in the trash. 0 purges all.")
    ] = 0.0,
    yes: Annotated[bool, typer.Option("--yes", "-y", help="Do not ask for confirmation.")] = False,
    config: ConfigOption = None,
) -> None:
    """Permanently delete the volumes in the trash."""
    if not yes:
        confirm("Permanently delete the volumes in the trash?")
    request = mds_pb2.PurgeTrashRequest(older_than_ms=int(older_than * 3_600_000))
    reply = call_mds(config, lambda mds: mds.namespace.PurgeTrash(request))
    say(f"{reply.purged} volumes purged")
