"""The entry point of the `curve` command, which manages volumes, file systems, the cluster and the playground.

Exit statuses:

- 0: success.
- 1: any other failure.
- 2: wrong usage or an invalid argument.
- 3: not found.
- 4: the cluster or the volume host is unreachable, or did not become ready in time.
- 5: not possible in the current state (in use, fenced, already exists).
- 6: permission denied.
- 7: out of space.
- 8: a check found damage or a critical problem.
- 9: a diagnosis found a problem that is not critical.
- 10: a diagnosis found only problems of single PVCs.
"""

from typing import Annotated

import typer

from curve_storage.cli import exits, overview
from curve_storage.cli.commands import (
    attach,
    backup,
    backup_export,
    chunk,
    clone,
    dashboard,
    diagnose,
    feature_level,
    filesystem,
    filesystem_partitions,
    filesystem_snapshot,
    filesystem_space,
    filesystem_stores,
    filesystem_tools,
    filesystem_trash,
    key,
    metadata,
    playground,
    replication,
    rescue,
    scheduler,
    snapshot,
    status,
    topology,
    version,
    volume,
    warmup,
)
from curve_storage.startup.programs import raise_open_file_limit
from curve_storage.telemetry import logs

app = typer.Typer(
    name="curve",
    cls=overview.OverviewGroup,
    help="Manage Curve block volumes and shared file systems. `curve playground up` starts a local cluster.",
    no_args_is_help=True,
    pretty_exceptions_enable=False,
    context_settings={"help_option_names": ["-h", "--help"], "max_content_width": 120},
)
attach.register(volume.app)
clone.register(volume.app)
app.add_typer(volume.app, name="volume")
filesystem.app.command("partitions")(filesystem_partitions.show_partitions)
filesystem_space.register(filesystem.app)
app.add_typer(snapshot.app, name="snapshot")
backup.app.command("export")(backup_export.export)
app.add_typer(backup.app, name="backup")
app.add_typer(replication.app, name="replication")
app.add_typer(key.app, name="key")
filesystem_tools.register(filesystem.app)
filesystem.app.command("warmup")(warmup.warmup)
filesystem.app.add_typer(filesystem_stores.app, name="store")
filesystem.app.add_typer(filesystem_trash.app, name="trash")
filesystem.app.add_typer(filesystem_snapshot.app, name="snapshot")
filesystem.app.command("clone")(filesystem_snapshot.clone)
app.add_typer(filesystem.app, name="fs")
app.add_typer(topology.servers, name="server")
app.add_typer(topology.chunkservers, name="chunkserver")
app.add_typer(topology.pools, name="pool")
app.add_typer(topology.copysets, name="copyset")
app.add_typer(chunk.app, name="chunk")
app.add_typer(scheduler.app, name="scheduler")
app.add_typer(feature_level.app, name="feature-level")
app.add_typer(metadata.app, name="metadata")
app.add_typer(playground.app, name="playground")
app.command("status")(status.status)
diagnose.register(app)
app.command("rescue")(rescue.rescue)
app.command("dashboard")(dashboard.dashboard)
app.command("version")(version.version)


@app.callback()
def _global_options(
    _version: Annotated[
        bool,
        typer.Option(
            "--version", callback=version.print_and_exit, is_eager=True, help="Print this program's version and exit."
        ),
    ] = False,
    _help_all: Annotated[
        bool,
        typer.Option(
            "--help-all", callback=overview.print_all_and_exit, is_eager=True, help="List all commands and exit."
        ),
    ] = False,
) -> None:
    """Declare the options that come before the command."""


def main() -> None:
    """Run the command and exit with its status. Typer itself reports wrong usage, with status 2."""
    # By default, the client libraries would log to standard output and corrupt JSON results and backups.
    logs.configure("warning")
    raise_open_file_limit()
    exits.run_program(app)


if __name__ == "__main__":
    main()
