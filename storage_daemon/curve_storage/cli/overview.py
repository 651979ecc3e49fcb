"""The help of the `curve` command itself: a short page of the common commands, and a complete one."""

from typing import Any

import typer
from typer.core import TyperGroup

from curve_storage.cli.terminal import say

COMMON_COMMANDS = {
    "status": "Show the health, capacity and I/O rates of the cluster",
    "doctor": "Name the causes of problems, each with its remedy",
    "explain": "Explain why a volume or file system is stuck or slow",
    "top": "Show the IOPS, throughput and latency of each volume",
    "dashboard": "Serve the web dashboard on this machine",
    "volume": "Create, attach, extend, delete and recover block volumes",
    "fs": "Create, mount and delete shared file systems",
    "snapshot": "Create, compare and delete snapshots of block volumes",
    "backup": "Back up volumes and shared files, and restore them",
    "replication": "Replicate volumes to a standby site, and fail over",
    "playground": "Run a complete cluster on this machine",
}
"""The commands on the short page, which must fit a terminal of 24 lines and 80 columns."""

_SHOW_ALL = "curve.show_all_commands"


class OverviewGroup(TyperGroup):
    """A group whose help lists only `COMMON_COMMANDS`, unless `--help-all` was given.

    The other commands are not marked as hidden, because the shell would then not complete them.
    """

    def format_help(self, ctx: Any, formatter: Any) -> None:
        if ctx.meta.get(_SHOW_ALL):
            super().format_help(ctx, formatter)
            return
        lines = [
            "Usage: curve COMMAND [ARGUMENTS]",
            "",
            "Manage Curve block volumes and shared file systems.",
            "",
            "Common commands:",
            *(f"  {name:<13}{summary}" for name, summary in COMMON_COMMANDS.items()),
            "",
            "Add --help to a command to see what it does.",
            "`curve --help-all` also lists the options, and the commands for disks, pools,",
            "keys and upgrades.",
        ]
        # Typer expects the help to be printed here, and ignores the formatter if there are no arguments.
        say(*lines)


def print_all_and_exit(context: typer.Context, requested: bool) -> None:
    """Handle `--help-all`."""
    if requested:
        context.meta[_SHOW_ALL] = True
        typer.echo(context.get_help())
        raise typer.Exit
