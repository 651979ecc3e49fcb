"""The `curve feature-level` commands, which show and raise the cluster's feature level."""

from typing import Any

import typer

from curve_storage.cli.connect import ConfigOption, OutputOption, call_mds
from curve_storage.cli.output import Format, message_to_dict, show
from curve_storage.cli.terminal import say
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
    reply = call_mds(config, lambda mds: mds.admin.GetStatus(mds_pb2.Empty()))
    level = message_to_dict(reply.feature_level)
    show(level, output, lambda out: out.print(describe_level(level)))


@app.command("raise")
def raise_level(config: ConfigOption = None) -> None:
    """Raise the feature level now, if all daemons support it. This rules out a rollback to the previous release."""
    reply = call_mds(config, lambda mds: mds.admin.RaiseFeatureLevel(mds_pb2.Empty()))
    say(describe_level(message_to_dict(reply)))
