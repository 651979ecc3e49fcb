"""The `curve snapshot` commands.

A snapshot is *flushed* if the volume's node wrote back its cache first, or the volume had no writer. A *hidden* one has
been deleted, but is kept for its *dependants*, the volumes that share its data. `sn` is its sequence number in its
volume, and `written_after` the bytes per replica that were written between it and the next snapshot.
"""

from contextlib import aclosing
from typing import Annotated, Any

import typer
from rich.text import Text

from curve_storage.block.client.snapshot_reader import SnapshotReader
from curve_storage.cli.commands.filesystem import run_on_cluster
from curve_storage.cli.commands.volume import parse_labels, short_time
from curve_storage.cli.connect import ConfigOption, OutputOption, call_mds, snapshot_ref, volume_ref
from curve_storage.cli.output import Column, Format, message_to_dict, show_fields, show_rows, size
from curve_storage.cli.progress import progress_bar
from curve_storage.cli.terminal import say
from curve_storage.client.cluster import Cluster
from curve_storage.errors import AlreadyExists, InvalidArgument
from curve_storage.proto import snapshots_pb2 as pb
from curve_storage.rpc.mds_client import MdsClient

app = typer.Typer(help="Create, list, compare and delete snapshots of block volumes.", no_args_is_help=True)

SnapshotArgument = Annotated[str, typer.Argument(metavar="VOLUME@NAME", help="The snapshot, such as /db@monday.")]


def _state(row: dict[str, Any]) -> str:
    if row["hidden"]:
        return "hidden"
    return f"ready; volume {row['volume_id']} deleted" if row["volume_deleted"] else "ready"


_COLUMNS = (
    Column("SNAPSHOT", lambda r: Text(f"{r['volume_path']}@{r['name']}")),
    Column("SIZE", lambda r: size(r["size"]), right=True),
    Column("CREATED", lambda r: short_time(r["created"])),
    Column("FLUSHED", lambda r: "yes" if r["flushed"] else "no"),
    Column("STATE", _state),
    Column("GROUP", lambda r: Text(r["group"])),
    Column("USED BY", lambda r: Text(", ".join(r["dependants"]))),
)
_EXTENT_COLUMNS = (
    Column("OFFSET", lambda r: str(r["offset"]), right=True),
    Column("LENGTH", lambda r: str(r["length"]), right=True),
)


def _show_list(reply: pb.SnapshotList, output: Format) -> None:
    rows = [message_to_dict(each) for each in reply.snapshots]
    show_rows(rows, _COLUMNS, output, empty="No snapshots. To create one: curve snapshot create /VOLUME@NAME")


@app.command()
def create(
    snapshots: Annotated[
        list[str], typer.Argument(metavar="VOLUME@NAME...", help="The snapshots to take, all with the same name.")
    ],
    label: Annotated[list[str] | None, typer.Option("--label", help="A KEY=VALUE label; may be repeated.")] = None,
    skip_flush: Annotated[
        bool, typer.Option("--skip-flush", help="Do not ask the volume's node to write back its cache first.")
    ] = False,
    config: ConfigOption = None,
    output: OutputOption = Format.TABLE,
) -> None:
    """Take a snapshot. Snapshots of several volumes form a group, and are taken at the same instant."""
    refs = [snapshot_ref(each) for each in snapshots]
    if len({ref.name for ref in refs}) > 1:
        raise InvalidArgument(
            "the snapshots of a group must have the same name", todo="Use arguments such as /data@monday /wal@monday"
        )
    request = pb.CreateRequest(
        volumes=[ref.volume for ref in refs], name=refs[0].name, labels=parse_labels(label or []), skip_flush=skip_flush
    )

    async def work(client: MdsClient) -> None:
        # The MDS would take the request for a retry, and return the old snapshot.
        if (await client.snapshots.List(pb.ListRequest(volume=refs[0].volume, name=request.name))).snapshots:
            raise AlreadyExists(
                "a snapshot with this name exists, so no new one was taken",
                where=snapshots[0],
                todo="Choose another name, or delete that snapshot",
            )
        _show_list(await client.snapshots.Create(request), output)

    call_mds(config, work, timeout=30.0)


@app.command("list")
def list_(
    volume: Annotated[str, typer.Argument(metavar="VOLUME", help="List only the snapshots of this volume.")] = "",
    all_: Annotated[bool, typer.Option("--all", help="Include the hidden snapshots that clones still use.")] = False,
    config: ConfigOption = None,
    output: OutputOption = Format.TABLE,
) -> None:
    """List snapshots, with the volumes that use their data."""
    request = pb.ListRequest(volume=volume_ref(volume) if volume else None, include_hidden=all_)
    reply = call_mds(config, lambda mds: mds.snapshots.List(request))
    _show_list(reply, output)


@app.command("show")
def show_(snapshot: SnapshotArgument, config: ConfigOption = None, output: OutputOption = Format.TABLE) -> None:
    """Show the details of a snapshot."""
    ref = snapshot_ref(snapshot)
    reply = call_mds(config, lambda mds: mds.snapshots.Get(ref))
    data = message_to_dict(reply)
    fields = [
        *((column.title.lower(), str(column.cell(data))) for column in _COLUMNS),
        ("number", str(data["sn"])),
        ("written after", size(data["written_after"])),
        ("labels", ", ".join(f"{key}={value}" for key, value in sorted(data["labels"].items()))),
    ]
    show_fields(data, fields, output)


@app.command()
def delete(
    snapshot: SnapshotArgument,
    group: Annotated[bool, typer.Option("--group", help="Also delete the other snapshots of its group.")] = False,
    config: ConfigOption = None,
) -> None:
    """Permanently delete a snapshot. The data that no clone shares is freed in the background."""
    request = pb.DeleteRequest(snapshot=snapshot_ref(snapshot))

    async def work(client: MdsClient) -> None:
        if group:
            request.group = (await client.snapshots.Get(request.snapshot)).group
        await client.snapshots.Delete(request)

    call_mds(config, work)
    say(f"group {request.group} deleted" if request.group else f"{snapshot} deleted")


@app.command()
def diff(
    base: Annotated[str, typer.Argument(metavar="VOLUME@OLDER", help="The older snapshot.")],
    target: Annotated[str, typer.Argument(metavar="VOLUME@NEWER", help="A newer snapshot of the same volume.")],
    config: ConfigOption = None,
    output: OutputOption = Format.TABLE,
) -> None:
    """List the byte ranges that were written or discarded between two snapshots."""
    older = snapshot_ref(base)
    newer = snapshot_ref(target)

    async def work(cluster: Cluster) -> list[dict[str, Any]]:
        first = await cluster.mds.snapshots.Get(older)
        async with aclosing(await SnapshotReader.open(cluster, newer)) as reader:
            if first.volume_id != reader.snapshot.volume_id:
                raise InvalidArgument(
                    f"cannot compare {base} with {target}: they belong to different volumes",
                    todo="Name two snapshots of one volume",
                )
            rows = []
            with progress_bar("Comparing") as update:
                async for offset, length in reader.extents(first.sn):
                    rows.append({"offset": offset, "length": length})
                    update(offset, reader.size)
            return rows

    show_rows(run_on_cluster(config, work), _EXTENT_COLUMNS, output, empty="Nothing has changed.")
