"""The `curve server`, `chunkserver`, `pool` and `copyset` commands, which manage the cluster's topology."""

import time
from datetime import datetime
from enum import StrEnum
from typing import Annotated, Any

import typer

from curve_storage.cli.commands.status import POOL_COLUMNS
from curve_storage.cli.connect import ConfigOption, OutputOption, call_mds
from curve_storage.cli.lookup import daemon_kind, find_chunkserver, find_pool
from curve_storage.cli.output import Column, Format, message_to_dict, percent, show_rows, size, styled_state
from curve_storage.cli.terminal import say
from curve_storage.proto import mds_pb2
from curve_storage.rpc.mds_client import MdsClient

servers = typer.Typer(help="List the machines on which chunkservers and metaservers run.", no_args_is_help=True)
chunkservers = typer.Typer(
    help="List, drain and retire chunkservers (one per disk) and metaservers.", no_args_is_help=True
)
pools = typer.Typer(help="Create, list and delete pools.", no_args_is_help=True)
copysets = typer.Typer(help="List copysets, the Raft groups that store chunks.", no_args_is_help=True)

POOL_CREATE_TIMEOUT = 60.0

SERVER_COLUMNS = (
    Column("SERVER", lambda r: r["name"]),
    Column("ZONE", lambda r: r["zone"]),
    Column("POOLS", lambda r: ", ".join(sorted(r["pools"]))),
    Column("CHUNKSERVERS", lambda r: _online(r["online"], r["chunkservers"]), right=True),
    Column("METASERVERS", lambda r: _online(r["metaservers_online"], r["metaservers"]), right=True),
)
CHUNKSERVER_COLUMNS = (
    Column("ID", lambda r: str(r["id"]), right=True),
    Column("KIND", lambda r: "metaserver" if r["kind"] == "meta" else "chunkserver"),
    Column("POOL", lambda r: r["pool"]),
    Column("ADDRESS", lambda r: r["address"]),
    Column("SERVER", lambda r: r["server"]),
    Column("ZONE", lambda r: r["zone"]),
    Column("STATE", lambda r: styled_state("lost" if r["lost"] else r["online"])),
    Column(
        "DISK", lambda r: styled_state(r["disk"] + (f" {r['format_percent']} %" if r["disk"] == "formatting" else ""))
    ),
    # The state that `drain`, `activate` and `retire` set. The protocol's name for draining is "pending".
    Column("ADMIN", lambda r: "draining" if r["admin"] == "pending" else r["admin"]),
    Column("USED", lambda r: f"{size(r['used'])} of {size(r['capacity'])}", right=True),
    Column("", lambda r: percent(r["used"], r["capacity"]), right=True),
    Column("COPYSETS", lambda r: str(r["copysets"]), right=True),
    Column("LEADERS", lambda r: str(r["leaders"]), right=True),
    Column("SCATTER", lambda r: str(r["scatter_width"]), right=True),
    Column("LAST HEARTBEAT", lambda r: _ago(r["last_heartbeat"])),
)
COPYSET_COLUMNS = (
    Column("COPYSET", lambda r: f"{r['pool_id']}/{r['copyset_id']}"),
    Column("STATE", lambda r: styled_state("healthy" if r["healthy"] else "degraded")),
    Column("LEADER", lambda r: str(r["leader"] or "-"), right=True),
    Column("MEMBERS", lambda r: " ".join(str(m["chunkserver_id"]) for m in r["members"])),
    Column("LEARNERS", lambda r: " ".join(map(str, r["learners"]))),
)


def _online(online: int, total: int) -> str:
    return f"{online} of {total} online" if total else "-"


def _ago(text: str | None) -> str:
    if not text:
        return "never"
    seconds = max(0.0, time.time() - datetime.fromisoformat(text).timestamp())
    return f"{seconds:.0f} s ago" if seconds < 120 else f"{seconds / 60:.0f} min ago"


class PoolKind(StrEnum):
    """The kinds of pool: chunkservers for volumes, or metaservers for file systems."""

    BLOCK = "block"
    META = "meta"


@servers.command("list")
def list_servers(config: ConfigOption = None, output: OutputOption = Format.TABLE) -> None:
    """List servers with their zone and how many of their chunkservers and metaservers are online."""
    reply = call_mds(config, lambda mds: mds.topology.ListServers(mds_pb2.Empty()))
    rows = [message_to_dict(one) for one in reply.servers]
    show_rows(rows, SERVER_COLUMNS, output, empty="No chunkserver has registered yet.")


@chunkservers.command("list")
def list_chunkservers(
    pool: Annotated[str, typer.Option(help="List only the disks of this pool.")] = "",
    config: ConfigOption = None,
    output: OutputOption = Format.TABLE,
) -> None:
    """List chunkservers and metaservers with their state, space and load.

    SCATTER is the scatter width: the number of other disks that share a copyset with this one.
    """
    reply = call_mds(config, lambda mds: mds.topology.ListChunkServers(mds_pb2.ListChunkServersRequest(pool=pool)))
    rows = [message_to_dict(one) for one in reply.chunkservers]
    show_rows(rows, CHUNKSERVER_COLUMNS, output, empty="No chunkserver has registered yet.")


def _set_state(
    config: ConfigOption, chunkserver: str, admin: mds_pb2.AdminState.ValueType, *, require_destination: bool = False
) -> str:
    """Change the state of a chunkserver or metaserver, and return its kind and ID for a message."""

    async def work(client: MdsClient) -> str:
        found = await find_chunkserver(client, chunkserver)
        request = mds_pb2.SetChunkServerStateRequest(
            chunkserver_id=found.id, admin=admin, require_destination=require_destination
        )
        await client.topology.SetChunkServerState(request)
        return f"{daemon_kind(found)} {found.id}"

    return call_mds(config, work)


ChunkServerArgument = Annotated[
    str,
    typer.Argument(
        metavar="CHUNKSERVER", help="ID, address or server name, from `curve chunkserver list`. It must match only one."
    ),
]


@chunkservers.command()
def drain(
    chunkserver: ChunkServerArgument,
    force: Annotated[
        bool, typer.Option("--force", help="Start even if nothing can take the replicas. The drain then waits.")
    ] = False,
    config: ConfigOption = None,
) -> None:
    """Move all replicas off a chunkserver. It is retired automatically once it is empty.

    The drain is refused if no other chunkserver can take the replicas, as in a cluster with three disks.
    """
    name = _set_state(config, chunkserver, mds_pb2.ADMIN_STATE_PENDING, require_destination=not force)
    say(f"{name} is being drained; watch it with `curve chunkserver list`")


@chunkservers.command()
def activate(chunkserver: ChunkServerArgument, config: ConfigOption = None) -> None:
    """Cancel the drain of a chunkserver, and clear the failure history of its disk."""
    say(f"{_set_state(config, chunkserver, mds_pb2.ADMIN_STATE_READWRITE)} accepts new data again")


@chunkservers.command()
def retire(chunkserver: ChunkServerArgument, config: ConfigOption = None) -> None:
    """Permanently remove a chunkserver from the cluster. It must have been drained."""
    say(f"{_set_state(config, chunkserver, mds_pb2.ADMIN_STATE_RETIRED)} is retired")


@pools.command("list")
def list_pools(config: ConfigOption = None, output: OutputOption = Format.TABLE) -> None:
    """List pools with their capacity and usage."""
    reply = call_mds(config, lambda mds: mds.topology.ListPools(mds_pb2.Empty()))
    rows = [message_to_dict(one) for one in reply.pools]
    show_rows(rows, POOL_COLUMNS, output, empty="There is no pool. To create one: curve pool create default")


@pools.command("create")
def create_pool(
    name: Annotated[str, typer.Argument(help="Name of the pool.")],
    replicas: Annotated[
        int, typer.Option(min=0, help="Number of replicas of each chunk. 0 means 3, or 1 in a local pool.")
    ] = 0,
    copysets: Annotated[
        int, typer.Option(min=0, help="Fixed number of copysets. With 0, it grows with the number of chunkservers.")
    ] = 0,
    scatter_width: Annotated[
        int, typer.Option(min=0, help="Minimum number of other disks with which each disk shares copysets.")
    ] = 0,
    zones: Annotated[int, typer.Option(min=0, help="Zones that each copyset must span. 0 means one per replica.")] = 0,
    kind: Annotated[
        PoolKind, typer.Option(help="block for volumes, or meta for file system metadata.")
    ] = PoolKind.BLOCK,
    config: ConfigOption = None,
    output: OutputOption = Format.TABLE,
) -> None:
    """Create a pool from the online daemons whose configuration has this name in `pool`. Safe to repeat."""
    request = mds_pb2.CreatePoolRequest(
        name=name,
        replicas=replicas,
        copysets=copysets,
        scatter_width=scatter_width,
        zones=zones,
        kind=mds_pb2.POOL_KIND_META if kind is PoolKind.META else mds_pb2.POOL_KIND_BLOCK,
    )
    reply = call_mds(config, lambda mds: mds.topology.CreatePool(request), POOL_CREATE_TIMEOUT)
    show_rows([message_to_dict(reply.pool)], POOL_COLUMNS, output, empty="")


@pools.command("delete")
def delete_pool(name: Annotated[str, typer.Argument(help="Name of the pool.")], config: ConfigOption = None) -> None:
    """Delete a pool that has no volumes or file systems. Safe to repeat."""
    call_mds(config, lambda mds: mds.topology.DeletePool(mds_pb2.DeletePoolRequest(name=name)), POOL_CREATE_TIMEOUT)
    say(f"pool {name} deleted")


@copysets.command("list")
def list_copysets(
    pool: Annotated[str, typer.Option(help="List only the pool with this name or ID.")] = "",
    chunkserver: Annotated[
        str, typer.Option(help="List only copysets on the chunkserver with this ID, address or server name.")
    ] = "",
    unhealthy: Annotated[bool, typer.Option("--unhealthy", help="List only unhealthy copysets.")] = False,
    config: ConfigOption = None,
    output: OutputOption = Format.TABLE,
) -> None:
    """List copysets with their health, leader and members."""

    async def work(client: MdsClient) -> list[dict[str, Any]]:
        request = mds_pb2.ListCopysetsRequest(
            pool_id=(await find_pool(client, pool)).id if pool else 0,
            chunkserver_id=(await find_chunkserver(client, chunkserver)).id if chunkserver else 0,
            only_unhealthy=unhealthy,
        )
        return [message_to_dict(one) for one in (await client.topology.ListCopysets(request)).copysets]

    show_rows(
        call_mds(config, work),
        COPYSET_COLUMNS,
        output,
        empty="All copysets are healthy." if unhealthy else "There are no copysets.",
    )
