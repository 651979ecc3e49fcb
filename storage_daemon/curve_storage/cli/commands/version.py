"""The `curve version` command and the `--version` option."""

from typing import Any

import typer

from curve_storage import __version__
from curve_storage.cli.connect import ConfigOption, OutputOption, TimeoutOption, call_mds
from curve_storage.cli.output import Format, show_fields
from curve_storage.cli.terminal import say
from curve_storage.proto import mds_pb2


def print_and_exit(is_requested: bool) -> None:
    """Handle `--version`, which needs no cluster."""
    if is_requested:
        say(f"curve {__version__}")
        raise typer.Exit


def version(config: ConfigOption = None, output: OutputOption = Format.TABLE, timeout: TimeoutOption = 5.0) -> None:
    """Show the versions of this program and of the cluster's daemons, and the cluster's feature level.

    If the cluster cannot be reached, only this program's version is shown, and the command fails. `curve --version`
    does not contact the cluster.
    """
    data: dict[str, Any] = {"client": __version__}
    fields = [("client", __version__)]
    try:
        status = call_mds(config, lambda mds: mds.admin.GetStatus(mds_pb2.Empty()), timeout)
        level = status.feature_level.level
        data |= {"mds": status.mds_version, "storage_daemons": list(status.versions), "feature_level": level}
        fields += [
            ("mds leader", status.mds_version),
            ("storage daemons", ", ".join(status.versions)),
            ("feature level", str(level)),
        ]
    finally:
        show_fields(data, fields, output)
