"""The `curve feature-level` commands, which show and raise the cluster's feature level."""

from __future__ import annotations

from typing import Any

import typer

from curve_storage.cli.connect import ConfigOption, OutputOption, connect_mds, run
from curve_storage.cli.output import Format, message_to_dict, show
from curve_storage.proto import mds_pb2

app = typer.Typer(
    help="Show or raise the feature level, which enables new features after an upgrade.", no_args_is_help=True
)


def describe_level(level: dict[str, Any]) -> str:
    """Describe the current feature level, and what the next one is waiting for."""
    text = f"the cluster is at feature level {level['level']}"
    return f"{text}. Next is {level['next']}: {level['note']}" if level["next"] else text


@app.command("show")
def show_level(config: ConfigOption = None, output: OutputOption = Format.TABLE) -> None:
    """Show the cluster's feature level, and what the next level is waiting for."""

    async def work() -> dict[str, Any]:
        async with connect_mds(config) as client:
            return message_to_dict((await client.admin.GetStatus(mds_pb2.Empty())).feature_level)

    level = run(work())
    show(level, output, lambda out: out.print(describe_level(level)))


@app.command("raise")
def raise_level(config: ConfigOption = None) -> None:
    """Raise the feature level now, if all daemons support it. This rules out a rollback to the previous release."""

    async def work() -> dict[str, Any]:
        async with connect_mds(config) as client:
            return message_to_dict(await client.admin.RaiseFeatureLevel(mds_pb2.Empty()))

    print(describe_level(run(work())))
