"""The `curve scheduler` commands, which control the schedulers that move replicas and leaders."""

from typing import Annotated

import typer
from rich.console import Console

from curve_storage.cli.commands.volume import short_time
from curve_storage.cli.connect import ConfigOption, OutputOption, call_mds
from curve_storage.cli.lookup import find_pool
from curve_storage.cli.output import Column, Format, message_to_dict, show, table
from curve_storage.cli.terminal import say
from curve_storage.proto import mds_pb2
from curve_storage.rpc.mds_client import MdsClient

app = typer.Typer(help="Show, enable and disable the schedulers that move replicas and leaders.", no_args_is_help=True)

SCHEDULER_COLUMNS = (
    Column("SCHEDULER", lambda r: r["name"]),
    Column("STATE", lambda r: "on" if r["enabled"] else "off"),
)
OPERATION_COLUMNS = (
    Column("COPYSET", lambda r: f"{r['pool_id']}/{r['copyset_id']}"),
    Column("SCHEDULER", lambda r: r["scheduler"]),
    Column("STEP", lambda r: r["step"]),
    Column("SINCE", lambda r: short_time(r["started"])),
)


@app.command("status")
def scheduler_status(config: ConfigOption = None, output: OutputOption = Format.TABLE) -> None:
    """Show which schedulers are enabled, and the replica moves and leader transfers in progress."""
    reply = call_mds(config, lambda mds: mds.schedule.GetStatus(mds_pb2.Empty()))
    data = message_to_dict(reply)

    def render(out: Console) -> None:
        out.print(table(data["schedulers"], SCHEDULER_COLUMNS))
        out.print()
        # The MDS's API calls the replica moves and leader transfers in progress `operators`.
        if data["operators"]:
            out.print(table(data["operators"], OPERATION_COLUMNS))
        else:
            out.print("No copyset is being changed.")

    show(data, output, render)


def _set_enabled(config: ConfigOption, name: str, enabled: bool) -> None:
    call_mds(config, lambda mds: mds.schedule.SetScheduler(mds_pb2.SetSchedulerRequest(name=name, enabled=enabled)))
    say(f"scheduler {name} is {'on' if enabled else 'off'}")


NameArgument = Annotated[str, typer.Argument(metavar="NAME", help="A scheduler listed by `curve scheduler status`.")]


@app.command()
def enable(name: NameArgument, config: ConfigOption = None) -> None:
    """Enable a scheduler. The setting is persistent and overrides the MDS configuration."""
    _set_enabled(config, name, True)


@app.command()
def disable(name: NameArgument, config: ConfigOption = None) -> None:
    """Disable a scheduler. The setting is persistent and overrides the MDS configuration.

    `curve status` shows a notice until the scheduler is enabled again.
    """
    _set_enabled(config, name, False)


@app.command("rapid-leader")
def rapid_leader(
    pool: Annotated[str, typer.Option(help="Name or ID of the pool. Default: all pools.")] = "",
    config: ConfigOption = None,
) -> None:
    """Rebalance the Raft leaders over the chunkservers now, without the usual rate limit."""

    async def work(client: MdsClient) -> None:
        pool_id = (await find_pool(client, pool)).id if pool else 0
        await client.schedule.RapidLeader(mds_pb2.RapidLeaderRequest(pool_id=pool_id))

    call_mds(config, work)
    say("leaders are being rebalanced")
