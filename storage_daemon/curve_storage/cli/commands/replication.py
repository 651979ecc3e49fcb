"""The `curve replication` commands, which keep copies of volumes at a standby site and fail over to it.

A volume's `key` identifies it at both sites, whereas its `path` is local. `retained` lists the volumes that left the
replication while this site was the standby, and `diverged` the snapshots of what a forced demotion gave up. Both stay
until a user deletes them. `message` says what the replication is waiting for, or why it fails.
"""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from typing import Annotated

import typer
from rich.console import Console

from curve_storage.cli.commands.backup import call_service
from curve_storage.cli.commands.volume import short_time
from curve_storage.cli.connect import ConfigOption, OutputOption, volume_ref
from curve_storage.cli.output import Column, Format, format_timestamp, message_to_dict, show, show_rows, size
from curve_storage.cli.terminal import say
from curve_storage.client.backups import BackupClient
from curve_storage.client.replications import DEFAULT_INTERVAL_SECONDS, role_name
from curve_storage.errors import AlreadyExists, DeadlineExceeded, FailedPrecondition, InvalidArgument, NotFound
from curve_storage.proto import mds_pb2
from curve_storage.proto import replications_pb2 as pb

app = typer.Typer(help="Replicate groups of volumes to a standby site, fail over and fail back.", no_args_is_help=True)

NameArgument = Annotated[str, typer.Argument(metavar="NAME", help="The replication's name, which pairs the two sites.")]
TimeoutOption = Annotated[float, typer.Option(min=0, help="Seconds to wait. The request stays in effect afterwards.")]
_POLL_SECONDS = 0.25
_TIMEOUT_SECONDS = 600.0

COLUMNS = (
    Column("NAME", lambda r: r["name"]),
    Column("ROLE", lambda r: r["role"]),
    Column("PHASE", lambda r: r["phase"]),
    Column("VOLUMES", lambda r: str(len(r["volumes"])), right=True),
    Column("LAST POINT", lambda r: short_time(r["last_point"]["taken"])),
    Column("AGE", lambda r: f"{r['age_seconds']:.0f} s" if r["last_point"]["snapshot"] else "-", right=True),
    Column("UPLOADED", lambda r: size(r["last_point"]["uploaded_bytes"]), right=True),
)


def _list_notes(replication: pb.Replication) -> list[str]:
    return [
        *filter(None, [replication.message]),
        *(f"{each.path} is retained, because {each.key} has left the group" for each in replication.retained),
        *(
            f"{each.path}@{each.name} keeps the writes that a forced demotion has abandoned"
            for each in replication.diverged
        ),
    ]


def _show(replication: pb.Replication, output: Format) -> None:
    def render(out: Console) -> None:
        lines = [f"This site is the {role_name(replication.role).lower()} of {replication.name}."]
        if replication.HasField("last_point"):
            lines.append(f"The last point was taken at {format_timestamp(replication.last_point.taken_ms)}.")
        lines += [f"{each.key} is {each.path}" for each in replication.volumes if each.key != each.path]
        say(*lines, *_list_notes(replication))

    show(message_to_dict(replication), output, render)


async def _wait(
    client: BackupClient, name: str, timeout: float, is_done: Callable[[pb.Replication], bool]
) -> pb.Replication:
    """Poll a replication until `is_done`, and print what it waits for whenever that changes."""
    loop = asyncio.get_running_loop()
    shown = ""
    deadline = loop.time() + timeout
    while True:
        replication: pb.Replication = await client.replications.Get(pb.ReplicationRef(name=name))
        if is_done(replication):
            return replication
        if replication.message not in ("", shown):
            say(shown := replication.message, err=True)
        if loop.time() >= deadline:
            raise DeadlineExceeded(
                f"the change has not finished within {timeout:g} s, and continues",
                where=name,
                todo="Follow it with `curve replication list`",
            )
        await asyncio.sleep(_POLL_SECONDS)


async def _change_role(
    client: BackupClient, name: str, role: pb.Role.ValueType, timeout: float, *, force: bool
) -> pb.Replication:
    """Ask for this site to take `role`, and wait until it has."""

    def is_done(now: pb.Replication) -> bool:
        if now.role != role:
            return False
        if role == pb.ROLE_PRIMARY:
            # The phase does not matter, because a primary serves its applications even while replication fails.
            return True
        # Until the demotion has succeeded, nodes may still use the volumes, or the other site may lack the last writes.
        return now.phase not in (pb.PHASE_DEMOTING, pb.PHASE_FAILING)

    before = await client.replications.Get(pb.ReplicationRef(name=name))
    if force and role == pb.ROLE_PRIMARY and before.role != role and not before.volumes:
        raise FailedPrecondition(
            "cannot promote the replication: this site has no complete point",
            where=name,
            todo="Wait for the first copy if `curve replication list` shows progress. Otherwise restore backups",
        )
    # A force token works only once, so that a repeated request cannot force anything again.
    await client.replications.Apply(pb.ApplyRequest(name=name, role=role, force=before.force_token if force else ""))
    return await _wait(client, name, timeout, is_done)


@app.command()
def create(
    name: NameArgument,
    volumes: Annotated[
        list[str] | None,
        typer.Argument(metavar="VOLUME", help="The paths or IDs of the volumes, at the primary site."),
    ] = None,
    standby: Annotated[bool, typer.Option("--standby", help="Receive the volumes from the other site.")] = False,
    interval: Annotated[
        int | None,
        typer.Option(
            min=1, max=2**31, help=f"The target age of the last point, in seconds. Default: {DEFAULT_INTERVAL_SECONDS}."
        ),
    ] = None,
    pool: Annotated[str, typer.Option(help="The pool of standby volumes. Default: that of their sources.")] = "",
    owner: Annotated[str, typer.Option(help="The owner of standby volumes.")] = "",
    config: ConfigOption = None,
    output: OutputOption = Format.TABLE,
) -> None:
    """Create this site's side of a replication, or change its volumes and settings."""
    if standby == bool(volumes):
        raise InvalidArgument(
            "cannot create the replication: it needs either volumes or --standby",
            where=name,
            todo="Name the volumes at the primary site, and use --standby at the other one",
        )
    role = pb.ROLE_STANDBY if standby else pb.ROLE_PRIMARY

    async def work(client: BackupClient) -> pb.Replication:
        before = pb.Replication(desired_role=role)
        with suppress(NotFound):
            before = await client.replications.Get(pb.ReplicationRef(name=name))
        if before.desired_role != role:
            raise AlreadyExists(
                "cannot create the replication: it exists with the other role",
                where=name,
                todo="To change the role, use `curve replication promote` or `curve replication demote`",
            )
        # A volume keeps its key after a rename or a failover, because a new key would cause a full copy.
        keys = {text: each.key for each in before.volumes for text in (each.path, str(each.volume_id))}
        request = pb.ApplyRequest(
            name=name,
            role=role,
            interval_seconds=interval or 0,
            volumes=[pb.VolumeSpec(key=keys.get(each, each), volume=volume_ref(each)) for each in volumes or ()],
            standby=pb.StandbySpec(pool=pool, owner=owner),
        )
        created: pb.Replication = await client.replications.Apply(request)
        return created

    _show(call_service(config, work), output)


@app.command("list")
def list_replications(config: ConfigOption = None, output: OutputOption = Format.TABLE) -> None:
    """List the replications, each with the newest copy of its volumes (point) that has reached the standby site."""
    replications = call_service(config, lambda client: client.replications.List(mds_pb2.Empty())).replications
    show_rows([message_to_dict(each) for each in replications], COLUMNS, output, empty="There are no replications.")
    for each in replications if output == Format.TABLE else ():
        for note in _list_notes(each):
            say(f"{each.name}: {note}")


@app.command()
def promote(
    name: NameArgument,
    force: Annotated[
        bool,
        typer.Option("--force", help="Continue from the newest complete point, without the other site's later writes."),
    ] = False,
    timeout: TimeoutOption = _TIMEOUT_SECONDS,
    config: ConfigOption = None,
    output: OutputOption = Format.TABLE,
) -> None:
    """Make this site the primary of a replication, once the other site is demoted and its last writes have arrived."""
    changed = call_service(config, lambda client: _change_role(client, name, pb.ROLE_PRIMARY, timeout, force=force))
    _show(changed, output)
    if locked := [f"{each.key}: {each.problem}" for each in changed.volumes if each.is_key_missing]:
        raise FailedPrecondition(
            f"this site is the primary, but not all volumes can be used: {'; '.join(locked)}", where=name
        )


@app.command()
def demote(
    name: NameArgument,
    force: Annotated[
        bool,
        typer.Option("--force", help="Fence the nodes, take diverged snapshots, and follow the other site."),
    ] = False,
    timeout: TimeoutOption = _TIMEOUT_SECONDS,
    config: ConfigOption = None,
    output: OutputOption = Format.TABLE,
) -> None:
    """Make this site the standby once no node uses the volumes, and send their last writes to the other site."""
    changed = call_service(config, lambda client: _change_role(client, name, pb.ROLE_STANDBY, timeout, force=force))
    _show(changed, output)


@app.command()
def delete(name: NameArgument, timeout: TimeoutOption = _TIMEOUT_SECONDS, config: ConfigOption = None) -> None:
    """End a replication at this site, and delete its points (the snapshots that it has taken of its volumes).

    The volumes are kept. At a standby site, they have the contents of the last point.
    """

    async def work(client: BackupClient) -> None:
        # This raises NotFound for an unknown name, which Delete would accept.
        await client.replications.Get(pb.ReplicationRef(name=name))
        await client.replications.Delete(pb.ReplicationRef(name=name))
        with suppress(NotFound):
            await _wait(client, name, timeout, lambda now: now.phase != pb.PHASE_DELETING)

    call_service(config, work)
    say(f"Deleted replication {name} at this site.")
