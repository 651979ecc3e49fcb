"""The `curve volume` commands that use this node's volume host, such as attach, acquire, detach and extend.

Attaching has two steps: the MDS grants the volume to the node (its *holder*), and the volume host creates the device.
A *shared* volume is a block volume that is attached to several nodes, of which one at a time may write.

In the output, PID is that of the data process, and TAKEOVERS counts how often it was replaced after dying. STALL is
the pause of I/O during an upgrade.
"""

import contextlib
from enum import StrEnum
from typing import Annotated, Any

import typer

from curve_storage.cli.commands.volume import VolumeArgument, show_volume
from curve_storage.cli.connect import (
    ConfigOption,
    HostOption,
    OutputOption,
    call_mds,
    call_volume_host,
    connect_volume_host,
    volume_ref,
)
from curve_storage.cli.output import Column, Format, message_to_dict, show, show_rows, size, styled_state
from curve_storage.cli.terminal import say
from curve_storage.errors import CurveError, FailedPrecondition, NotFound, Unavailable
from curve_storage.proto import mds_pb2, volumehost_pb2, volumehost_pb2_grpc
from curve_storage.rpc import holder_messages
from curve_storage.rpc.mds_client import MdsClient
from curve_storage.units import format_size, parse_size
from curve_storage.untrusted import shell_word

ATTACH_TIMEOUT = 90.0
DETACH_TIMEOUT = 60.0
LOOKUP_TIMEOUT = 5.0
UPGRADE_TIMEOUT = 120.0

COLUMNS = (
    Column("PATH", lambda r: r["path"]),
    Column("ID", lambda r: str(r["volume_id"]), right=True),
    Column("DEVICE", lambda r: r["device"] or r["nbd_socket"]),
    Column("SIZE", lambda r: size(r["size"]), right=True),
    Column("HEALTH", lambda r: styled_state(r["health"])),
    Column("PID", lambda r: str(r["pid"] or "-"), right=True),
    Column("TAKEOVERS", lambda r: str(r["takeovers"]), right=True),
    Column("MESSAGE", lambda r: r["message"]),
)


class Ownership(StrEnum):
    """How a node becomes the writer of a shared volume."""

    AUTOMATIC = "automatic"
    EXPLICIT = "explicit"


_SHARING = {
    None: mds_pb2.SHARING_NONE,
    Ownership.AUTOMATIC: mds_pb2.SHARING_AUTOMATIC,
    Ownership.EXPLICIT: mds_pb2.SHARING_EXPLICIT,
}


def register(app: typer.Typer) -> None:
    """Add this module's commands to the `curve volume` group."""
    for command in (attach, acquire, detach, attachments, extend, upgrade):
        app.command()(command)


async def _node_name(host: volumehost_pb2_grpc.VolumeHostAsyncStub) -> str:
    return str((await host.Info(volumehost_pb2.InfoRequest())).node)


def attach(
    volume: VolumeArgument,
    read_only: Annotated[bool, typer.Option("--read-only", help="Attach the volume read-only.")] = False,
    nbd: Annotated[bool, typer.Option("--nbd", help="Serve NBD on a Unix socket instead of a loop device.")] = False,
    force: Annotated[
        bool, typer.Option("--force", help="Take the volume over from the node it is attached to, and fence that node.")
    ] = False,
    shared: Annotated[
        Ownership | None,
        typer.Option(
            "--shared",
            help="Share the volume with other nodes. With `explicit`, writes fail until `curve volume acquire`.",
        ),
    ] = None,
    config: ConfigOption = None,
    host_socket: HostOption = None,
    output: OutputOption = Format.TABLE,
) -> None:
    """Attach a volume to this node as a block device, and print the device path. Safe to repeat."""
    host = connect_volume_host(host_socket)

    async def work(client: MdsClient) -> dict[str, Any]:
        node = await _node_name(host)
        ref = volume_ref(volume)
        before = (await client.namespace.GetVolume(mds_pb2.GetVolumeRequest(volume=ref))).volume
        granted = await client.namespace.AttachVolume(
            mds_pb2.AttachVolumeRequest(
                volume=ref,
                holder=holder_messages.for_node(node),
                read_only=read_only,
                force=force,
                sharing=_SHARING[shared],
            ),
            timeout=ATTACH_TIMEOUT,
        )
        request = volumehost_pb2.AttachRequest(
            volume_id=granted.volume.id,
            path=granted.volume.path,
            epoch=granted.epoch,
            backend=volumehost_pb2.BACKEND_NBD if nbd else volumehost_pb2.BACKEND_LOOP,
            read_only=read_only,
            shared=shared is not None,
        )
        try:
            return message_to_dict((await host.Attach(request, timeout=ATTACH_TIMEOUT)).attachment)
        except CurveError:
            # Undo this command's own grant, so that another node can attach the volume immediately. If the node had
            # the volume before, an earlier device may still be using it.
            if node not in holder_messages.list_nodes(before):
                await _release(client, granted.volume.id, node)
            raise

    data = call_mds(config, work)
    show(data, output, lambda out: out.print(data["device"] or data["nbd_socket"]))


async def _release(client: MdsClient, volume_id: int, node: str) -> None:
    try:
        await client.namespace.ReleaseVolume(
            mds_pb2.ReleaseVolumeRequest(volume=mds_pb2.VolumeRef(id=volume_id), holder=holder_messages.for_node(node))
        )
    except NotFound:
        # The volume no longer exists.
        return
    except CurveError as error:
        say(f"warning: failed to release the volume; it remains attached to node {node}: {error}", err=True)


def acquire(volume: VolumeArgument, config: ConfigOption = None, host_socket: HostOption = None) -> None:
    """Make this node the only writer of a volume that is attached with `--shared explicit`, and fence the previous one.

    The device must not be mounted on this node. Safe to repeat.
    """
    host = connect_volume_host(host_socket)

    async def work(client: MdsClient) -> None:
        found = await client.namespace.GetVolume(mds_pb2.GetVolumeRequest(volume=volume_ref(volume)))
        await host.Acquire(volumehost_pb2.AcquireRequest(volume_id=found.volume.id), timeout=ATTACH_TIMEOUT)

    call_mds(config, work)
    say(f"{volume} acquired")


def detach(
    volume: VolumeArgument,
    force: Annotated[
        bool, typer.Option("--force", help="Detach even if the device is mounted or open. Its I/O then fails.")
    ] = False,
    config: ConfigOption = None,
    host_socket: HostOption = None,
) -> None:
    """Remove a volume's block device from this node, and release the volume so that other nodes can attach it."""
    host = connect_volume_host(host_socket)
    call_mds(config, lambda mds: _detach(mds, host, volume, force=force))
    say(f"{volume} detached")


async def _detach(
    client: MdsClient, host: volumehost_pb2_grpc.VolumeHostAsyncStub, volume: str, *, force: bool
) -> None:
    node = await _node_name(host)
    lookup = mds_pb2.GetVolumeRequest(volume=volume_ref(volume))
    if lookup.volume.path:
        # Resolve the path to an ID. The volume host learns of a rename with a delay, so the path that it knows may now
        # belong to another volume.
        with contextlib.suppress(CurveError):
            volume = str((await client.namespace.GetVolume(lookup, timeout=LOOKUP_TIMEOUT)).volume.id)
    volume_id = await _find_attached_id(host, volume)
    if volume_id is None:
        # There is no device here, but the MDS may still record this node, for example after an interrupted detach.
        known = (await client.namespace.GetVolume(lookup)).volume
        nodes = holder_messages.list_nodes(known)
        if node not in nodes:
            raise NotFound(
                "the volume is not attached to this node",
                where=known.path,
                todo=f"It is attached to {nodes[0]}. On that node, run: curve volume detach {shell_word(known.path)}"
                if nodes
                else "See `curve volume attachments`",
            )
        volume_id = known.id
    await host.Detach(volumehost_pb2.DetachRequest(volume_id=volume_id, force=force), timeout=DETACH_TIMEOUT)
    await _release(client, volume_id, node)


async def _find_attached_id(host: volumehost_pb2_grpc.VolumeHostAsyncStub, volume: str) -> int | None:
    """Return the ID of a volume if it is attached to this node, or None.

    This queries only the volume host, so that a volume which the MDS no longer knows can still be detached.
    """
    ref = volume_ref(volume)
    for attachment in (await host.List(volumehost_pb2.ListRequest())).attachments:
        if attachment.volume_id == ref.id or (ref.path and attachment.path == ref.path):
            return int(attachment.volume_id)
    return None


def attachments(host_socket: HostOption = None, output: OutputOption = Format.TABLE) -> None:
    """List the volumes attached to this node, with their devices and health."""
    reply = call_volume_host(host_socket, lambda host: host.List(volumehost_pb2.ListRequest()))
    rows = [message_to_dict(attachment) for attachment in reply.attachments]
    show_rows(rows, COLUMNS, output, empty="No volume is attached to this node.")


def extend(
    volume: VolumeArgument,
    new_size: Annotated[str, typer.Option("--size", "-s", help="The new size, such as 20Gi. Volumes cannot shrink.")],
    config: ConfigOption = None,
    host_socket: HostOption = None,
    output: OutputOption = Format.TABLE,
) -> None:
    """Increase the size of a volume. If it is attached to this node, its device grows online. Safe to repeat."""
    wanted = parse_size(new_size)

    async def work(client: MdsClient) -> dict[str, Any]:
        request = mds_pb2.ExtendVolumeRequest(volume=volume_ref(volume), size=wanted)
        extended = (await client.namespace.ExtendVolume(request)).volume
        data = message_to_dict(extended)
        if data["size"] > wanted:
            raise FailedPrecondition(
                f"cannot extend the volume to {format_size(wanted)}: it is already larger, at "
                f"{format_size(data['size'])}, and volumes cannot shrink",
                where=data["path"],
                todo="Specify the new total size, not the amount to add",
            )
        if nodes := holder_messages.list_nodes(extended):
            await _resize_here(data, nodes)
        return data

    async def _resize_here(data: dict[str, Any], nodes: list[str]) -> None:
        try:
            host = connect_volume_host(host_socket)
            if await _node_name(host) in nodes:
                request = volumehost_pb2.ResizeRequest(volume_id=data["id"], size=data["size"])
                await host.Resize(request, timeout=DETACH_TIMEOUT)
        except (Unavailable, NotFound) as error:
            say(
                f"note: could not resize the device on node {', '.join(nodes)} from this machine: {error}",
                err=True,
            )

    show_volume(call_mds(config, work), output)


def upgrade(
    volume: Annotated[
        str | None, typer.Argument(metavar="VOLUME", help="Path or ID of the volume. Default: all attached volumes.")
    ] = None,
    host_socket: HostOption = None,
    output: OutputOption = Format.TABLE,
) -> None:
    """Restart the data processes of attached volumes with the installed version, without failing I/O."""

    async def work(host: volumehost_pb2_grpc.VolumeHostAsyncStub) -> list[dict[str, Any]]:
        volume_id = 0
        if volume is not None:
            found = await _find_attached_id(host, volume)
            if found is None:
                raise NotFound(
                    "the volume is not attached to this node", where=volume, todo="See `curve volume attachments`"
                )
            volume_id = found
        request = volumehost_pb2.UpgradeRequest(volume_id=volume_id)
        reply = await host.Upgrade(request, timeout=UPGRADE_TIMEOUT)
        return [message_to_dict(attachment) for attachment in reply.upgraded]

    first = Column("ID", lambda r: str(r["volume_id"]), right=True)
    show_upgraded(call_volume_host(host_socket, work), first, output, empty="No volume is attached to this node.")


def show_upgraded(rows: list[dict[str, Any]], first: Column, output: Format, *, empty: str) -> None:
    """Print the results of an upgrade, and exit with status 1 if any of them is an error."""
    columns = (
        first,
        Column("OLD PID", lambda r: str(r["old_pid"]), right=True),
        Column("NEW PID", lambda r: str(r["new_pid"]), right=True),
        Column("STALL", lambda r: f"{r['stall_ms']} ms", right=True),
        Column("ERROR", lambda r: r["error"]),
    )
    show_rows(rows, columns, output, empty=empty)
    if any(row["error"] for row in rows):
        raise typer.Exit(1)
