"""The `curve fs check-store` and `rebuild-store` commands, for object servers that store objects on a volume.

The volume has an *index* of where each object is, and a *free map* of the unused space. Each file system also keeps a
*marker* there, an object that identifies the store as its own. Without it, the server refuses that file system's
requests, so a rebuild writes lost markers again.
"""

from dataclasses import asdict
from typing import TYPE_CHECKING, Annotated

import typer

from curve_storage.cli.commands.filesystem import run_on_cluster
from curve_storage.cli.connect import ConfigOption, OutputOption
from curve_storage.cli.output import Format, show_fields, size
from curve_storage.cli.terminal import say
from curve_storage.client.cluster import Cluster
from curve_storage.errors import FailedPrecondition
from curve_storage.fs.admin import lifecycle
from curve_storage.units import GiB
from curve_storage.untrusted import shell_word

if TYPE_CHECKING:
    from curve_storage.fs.objectserver.volume_backend.repair import Report

_EXIT_DAMAGED = 8
"""The exit status when damage is found, as for `curve fs fsck`."""
VolumeArgument = Annotated[str, typer.Argument(metavar="VOLUME", help="The path of the object servers' volume.")]


def _show(report: Report, output: Format) -> None:
    seconds = report.free_map_seconds
    fields = (
        ("objects", str(report.objects)),
        ("index", "; ".join(report.index_problems) or "consistent"),
        ("allocation unit", size(report.allocation_unit) if report.allocation_unit else ""),
        ("free map", "" if seconds is None else f"rebuilt and compared in {seconds:.3f} s"),
        ("damaged objects", ", ".join(report.damaged) or "none"),
        ("unreadable blocks", str(report.unreadable_blocks or "")),
    )
    show_fields(asdict(report), fields, output)


def check_store(
    volume: VolumeArgument,
    data: Annotated[bool, typer.Option("--data", help="Also read and verify every object.")] = False,
    config: ConfigOption = None,
    output: OutputOption = Format.TABLE,
) -> None:
    """Check the object index and the free map on the object servers' volume. File I/O is paused meanwhile.

    The exit status is 8 if damage was found.
    """
    # Import on use, so that other commands do not have to load SQLite.
    from curve_storage.fs.objectserver import maintenance
    from curve_storage.fs.objectserver.volume_backend import repair

    async def work(cluster: Cluster) -> Report:
        async with maintenance.open_exclusively(cluster, volume) as blocks:
            return await repair.check(blocks, volume, data=data)

    report = run_on_cluster(config, work)
    _show(report, output)
    if report.index_problems:
        say(f"The index is damaged. Run `curve fs rebuild-store {shell_word(volume)}`.", err=True)
    elif report.damaged:
        say("Some objects are damaged. `curve fs fsck NAME --data` names their files.", err=True)
    if report.index_problems or report.damaged:
        raise typer.Exit(_EXIT_DAMAGED)


def rebuild_store(
    volume: VolumeArgument,
    force: Annotated[bool, typer.Option("--force", help="Also replace an index that is consistent.")] = False,
    location: Annotated[
        str,
        typer.Option(help="curve://HOST:PORT of this store. Give it to restore the marker of every file system there."),
    ] = "",
    config: ConfigOption = None,
    output: OutputOption = Format.TABLE,
) -> None:
    """Rebuild the object index on the object servers' volume by scanning it. File I/O is paused meanwhile.

    Damaged objects are omitted. Afterwards, `curve fs fsck` lists the files that have lost data.
    """
    from curve_storage.fs.objectserver import maintenance
    from curve_storage.fs.objectserver.volume_backend import repair

    def progress(scanned: int) -> None:
        if scanned % GiB == 0:
            say(f"scanned {size(scanned)}", err=True)

    async def work(cluster: Cluster) -> Report:
        # The content of each file system's marker. It differs between its stores, so `location` says which this is.
        marks = await lifecycle.markers_on_object_servers(cluster, location)
        async with maintenance.open_exclusively(cluster, volume) as blocks:
            if not force and not (await repair.check(blocks, volume)).index_problems:
                raise FailedPrecondition(
                    "the store's index is consistent", where=volume, todo="To rebuild it anyway, add --force"
                )
            # With a location, every file system in `marks` is known to use this store, so it gets a marker even if none
            # of its objects is found (`mark_empty`).
            return await repair.rebuild(
                blocks, volume, epoch=blocks.epoch, marks=marks, mark_empty=bool(location), progress=progress
            )

    _show(run_on_cluster(config, work), output)
