"""The options that `curve rescue` and `kubectl curve rescue` share. The plugin cannot import the command itself."""

from typing import Annotated

import typer

LostArgument = Annotated[
    list[str] | None,
    typer.Argument(
        metavar="DISK_OR_NODE",
        help="IDs, addresses or names of disks, or names of nodes. A name selects only disks that are down.",
    ),
]
DryRunOption = Annotated[bool, typer.Option("--dry-run", help="Only show what would happen. Needs a working etcd.")]
YesOption = Annotated[bool, typer.Option("--yes", "-y", help="Do not ask for confirmation.")]
AcceptOption = Annotated[
    bool, typer.Option("--accept", help="Stop reporting the rescued data, after you have checked it.")
]
AcceptLossOption = Annotated[
    str, typer.Option(metavar="VOLUME", help="Replace the lost data of this volume and its snapshots with zeros.")
]
