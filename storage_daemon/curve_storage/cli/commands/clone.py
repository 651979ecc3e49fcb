"""The `curve volume` commands that clone, flatten and roll back volumes."""

import asyncio
import secrets
from pathlib import Path
from typing import Annotated

import typer

from curve_storage.cli.commands.backup import copy_volume
from curve_storage.cli.commands.snapshot import SnapshotArgument
from curve_storage.cli.commands.volume import EncryptedOption, PathArgument, VolumeArgument, parse_labels, show_volume
from curve_storage.cli.connect import ConfigOption, OutputOption, call_mds, snapshot_ref, volume_ref
from curve_storage.cli.output import Format, message_to_dict
from curve_storage.cli.progress import progress_bar
from curve_storage.cli.terminal import confirm, say
from curve_storage.errors import FullCopyRequired, NotFound
from curve_storage.proto import backups_pb2, mds_pb2, snapshots_pb2
from curve_storage.rpc.mds_client import MdsClient
from curve_storage.units import parse_size

_POLL_SECONDS = 0.5
_TIMEOUT_SECONDS = 60.0

NoWaitOption = Annotated[bool, typer.Option("--no-wait", help="Return while the data is still being copied.")]


def register(app: typer.Typer) -> None:
    """Add the commands to `curve volume`."""
    app.command()(clone)
    app.command()(flatten)
    app.command()(rollback)


async def _wait_until_independent(client: MdsClient, volume: mds_pb2.Volume) -> mds_pb2.Volume:
    request = mds_pb2.GetVolumeRequest(volume=mds_pb2.VolumeRef(id=volume.id))
    with progress_bar("Copying") as update:
        while volume.flattening or volume.status == mds_pb2.VOLUME_STATUS_CLONING:
            update(volume.flatten_percent, 100)
            await asyncio.sleep(_POLL_SECONDS)
            volume = (await client.namespace.GetVolume(request)).volume
    return volume


async def _check_directory(client: MdsClient, path: str) -> None:
    try:
        await client.namespace.ListDirectory(mds_pb2.ListDirectoryRequest(path=path, limit=1))
    except NotFound as error:
        raise NotFound("the directory does not exist", where=path, todo="To create it, add --parents") from error


async def _copy(
    config: Path | None, client: MdsClient, source: snapshots_pb2.SnapshotRef, wanted: mds_pb2.CreateVolumeRequest
) -> mds_pb2.Volume:
    """Make a full copy through the snapshotclone service, by default in the source's pool, and return the volume."""
    parent = wanted.path.rpartition("/")[0]
    # The service always creates missing directories.
    if parent and not wanted.create_parents:
        await _check_directory(client, parent)
    volume = source.volume
    # The sequence number of the snapshot to copy. With 0, the volume itself is copied.
    sn = 0
    if source.name:
        snapshot = await client.snapshots.Get(source)
        volume = mds_pb2.VolumeRef(id=snapshot.volume_id)
        sn = snapshot.sn
        pool = snapshot.pool
    else:
        pool = (await client.namespace.GetVolume(mds_pb2.GetVolumeRequest(volume=volume))).volume.pool
    target = backups_pb2.Target(
        path=wanted.path, size=wanted.size, pool=wanted.pool or pool, owner=wanted.owner, labels=wanted.labels
    )
    if wanted.HasField("encrypted"):
        target.encrypted = wanted.encrypted
    task = await copy_volume(config, volume, sn, target)
    request = mds_pb2.GetVolumeRequest(volume=mds_pb2.VolumeRef(id=task.volume_id))
    reply: mds_pb2.VolumeReply = await client.namespace.GetVolume(request)
    return reply.volume


def clone(
    source: Annotated[str, typer.Argument(metavar="SOURCE", help="A snapshot (/db@monday) or a volume (/db).")],
    path: PathArgument,
    size: Annotated[str, typer.Option("--size", "-s", help="Size in whole MiB. Default: that of the source.")] = "",
    pool: Annotated[str, typer.Option(help="Make a full copy in this pool instead.")] = "",
    encrypted: EncryptedOption = None,
    owner: Annotated[str, typer.Option(help="Owner of the volume, as free text.")] = "",
    label: Annotated[list[str] | None, typer.Option("--label", help="A KEY=VALUE label; may be repeated.")] = None,
    parents: Annotated[bool, typer.Option("--parents", "-p", help="Create missing parent directories.")] = False,
    config: ConfigOption = None,
    output: OutputOption = Format.TABLE,
) -> None:
    """Create a volume from a snapshot or from another volume. It is usable at once, and shares the source's data.

    If the source's disks cannot hold the clone, or only one of the two is encrypted, it becomes a full copy.
    """
    target = mds_pb2.CreateVolumeRequest(
        path=path,
        size=parse_size(size) if size else 0,
        owner=owner,
        pool=pool,
        labels=parse_labels(label or []),
        create_parents=parents,
        encrypted=encrypted,
    )
    ref = snapshot_ref(source) if "@" in source else snapshots_pb2.SnapshotRef(volume=volume_ref(source))

    async def work(client: MdsClient) -> mds_pb2.Volume:
        if not pool:
            try:
                reply: mds_pb2.VolumeReply = await client.snapshots.Clone(
                    snapshots_pb2.CloneRequest(source=ref, target=target)
                )
            except FullCopyRequired as error:
                say(f"Making a full copy, because {error.what}.", err=True)
            else:
                return reply.volume
        return await _copy(config, client, ref, target)

    show_volume(message_to_dict(call_mds(config, work, _TIMEOUT_SECONDS)), output)


def flatten(
    volume: VolumeArgument,
    no_wait: NoWaitOption = False,
    config: ConfigOption = None,
    output: OutputOption = Format.TABLE,
) -> None:
    """Copy the data that a clone shares with its source, so that a deleted source can be freed.

    The clone stays usable. The copying continues if this command is interrupted.
    """

    async def work(client: MdsClient) -> mds_pb2.Volume:
        found: mds_pb2.Volume = (await client.snapshots.Flatten(volume_ref(volume))).volume
        return found if no_wait else await _wait_until_independent(client, found)

    show_volume(message_to_dict(call_mds(config, work, _TIMEOUT_SECONDS)), output)


def rollback(
    snapshot: SnapshotArgument,
    yes: Annotated[bool, typer.Option("--yes", "-y", help="Do not ask for confirmation.")] = False,
    config: ConfigOption = None,
    output: OutputOption = Format.TABLE,
) -> None:
    """Replace the contents of a detached volume with those of one of its snapshots. All snapshots are kept."""
    request = snapshots_pb2.RollbackRequest(snapshot=snapshot_ref(snapshot), request_id=secrets.token_hex(8))
    if not yes:
        confirm(f"Permanently replace the volume's present contents with {snapshot}?")
    reply = call_mds(config, lambda mds: mds.snapshots.Rollback(request), _TIMEOUT_SECONDS)
    show_volume(message_to_dict(reply.volume), output)
