"""The `curve fs store` commands, which add and drain the object stores of a file system.

A drain takes a store through these phases:

    OPEN       It accepts new objects. A cancelled drain returns it to this phase.
    DRAINING   The maintenance worker copies its objects to the store `target`.
    MOVED      The target has all objects, and the worker deletes the originals.
    REMOVED    Only its entry in the table of stores remains.

Before each of its steps, the worker waits for the *lagging* sessions, such as mounts, that may not know the phase yet.
"""

import asyncio
import math
from typing import Annotated, Any

import typer
from rich.text import Text

from curve_storage.cli.commands.filesystem import NameArgument, run_on_cluster
from curve_storage.cli.commands.s3_options import NO_S3_FLAGS, S3Flags, stored_options_only, with_s3_flags
from curve_storage.cli.connect import ConfigOption, OutputOption
from curve_storage.cli.output import Column, Format, show_rows, size
from curve_storage.cli.terminal import say
from curve_storage.client.cluster import Cluster
from curve_storage.errors import Aborted, CurveError, InvalidArgument
from curve_storage.fs.admin import stores
from curve_storage.fs.protocol.store_table import StorePhase, StoreTable

app = typer.Typer(help="Add, list and drain the object stores of a file system.", no_args_is_help=True)

_SECONDS_PER_DAY = 24 * 3600
_MAX_DAYS = 36500
_POLL_SECONDS = 1.0
StoreArgument = Annotated[int, typer.Argument(metavar="ID", min=0, help="The ID that `curve fs store list` shows.")]
_COLUMNS = (
    Column("ID", lambda r: str(r["id"]), right=True),
    Column("LOCATION", lambda r: Text(r["location"])),
    Column("PHASE", lambda r: r["phase"]),
    Column("CAPACITY", lambda r: "-" if r["capacity"] is None else size(r["capacity"]), right=True),
    Column("FREE", lambda r: "-" if r["free"] is None else size(r["free"]), right=True),
    Column("MESSAGE", lambda r: Text(r["error"] or r["message"])),
)


async def _describe(admin: stores.StoreAdmin, table: StoreTable, store_id: int) -> str:
    """Return what a store is used for, or what its drain is waiting for."""
    entry = table.entries[store_id]
    if entry.phase is StorePhase.OPEN:
        return f"for files unchanged for {entry.cold_after / _SECONDS_PER_DAY:g} days" if entry.cold_after else ""
    if entry.phase is StorePhase.REMOVED:
        return f"its objects are in store {table.resolve(store_id)}"
    try:
        lagging = await admin.find_lagging_sessions(table)
    except CurveError as error:
        return f"waiting for the metaservers: {error.what}"
    if lagging:
        return f"waiting for the sessions {', '.join(f'{each:016x}' for each in lagging)}; see `curve fs mounts`"
    is_copying = entry.phase is StorePhase.DRAINING
    work = f"copy the objects to store {entry.target}" if is_copying else "delete the originals"
    return f"waiting for the maintenance worker to {work}"


@app.command("list")
def list_(name: NameArgument, config: ConfigOption = None, output: OutputOption = Format.TABLE) -> None:
    """List the stores of a file system, with their space and the state of any drain."""

    async def work(cluster: Cluster) -> list[dict[str, Any]]:
        async with stores.administer(cluster, name) as admin:
            table = await admin.load()
            rows = []
            statuses = await stores.read_status(admin.stores)
            for store_id, entry in enumerate(table.entries):
                status = statuses.get(store_id, stores.StoreStatus())
                rows.append(
                    {
                        "id": store_id,
                        "location": admin.stores.location(store_id),
                        "phase": entry.phase.value,
                        "cold_after_seconds": entry.cold_after or None,
                        "capacity": status.space.total if status.space else None,
                        "free": status.space.free if status.space else None,
                        "error": status.error,
                        "message": await _describe(admin, table, store_id),
                    }
                )
            return rows

    show_rows(run_on_cluster(config, work), _COLUMNS, output, empty="The file system has no stores.")


@app.command()
@with_s3_flags
def add(
    name: NameArgument,
    location: Annotated[str, typer.Argument(help="curve://HOST:PORT, s3://BUCKET/PATH or a directory.")],
    cold_after_days: Annotated[
        float | None, typer.Option(help="Use the store only for files that have not changed for this many days.")
    ] = None,
    s3: S3Flags = NO_S3_FLAGS,
    config: ConfigOption = None,
) -> None:
    """Add a store to a file system, which may be in use. Repeating the command replaces the store's settings.

    S3 credentials are read from the AWS variables, as for `curve fs create`.
    """
    if cold_after_days is not None and not 0 < cold_after_days <= _MAX_DAYS:
        raise InvalidArgument("--cold-after-days is out of range", todo=f"Use a number above 0 and up to {_MAX_DAYS}")
    cold_after = math.ceil((cold_after_days or 0) * _SECONDS_PER_DAY)
    options = s3.to_options(location)
    with stored_options_only():
        store_id = run_on_cluster(config, lambda cluster: stores.add(cluster, name, location, options, cold_after))
    say(f"{location} is store {store_id} of {name}")


@app.command()
def drain(
    name: NameArgument,
    store_id: StoreArgument,
    to: Annotated[
        int | None, typer.Option(min=0, metavar="ID", help="The receiving store. Default: the one with the most room.")
    ] = None,
    wait: Annotated[bool, typer.Option("--wait", help="Return only when the store has been removed.")] = False,
    config: ConfigOption = None,
) -> None:
    """Move all objects of a store to another one in the background, and then remove the store. Safe to repeat."""

    async def work(cluster: Cluster) -> StorePhase:
        async with stores.administer(cluster, name) as admin:
            await admin.start_drain(store_id, to)
            shown = ""
            while (phase := (await admin.load()).entries[store_id].phase) is not StorePhase.REMOVED and wait:
                if phase is StorePhase.OPEN:
                    raise Aborted(f"the drain of store {store_id} was cancelled", where=name)
                progress = await _describe(admin, admin.stores.table, store_id)
                if progress != shown:
                    say(progress, err=True)
                    shown = progress
                await asyncio.sleep(_POLL_SECONDS)
            return phase

    say(f"store {store_id} of {name} is {run_on_cluster(config, work)}")


@app.command()
def reopen(name: NameArgument, store_id: StoreArgument, config: ConfigOption = None) -> None:
    """Cancel the drain of a store, so that it accepts new data again."""

    async def work(cluster: Cluster) -> None:
        async with stores.administer(cluster, name) as admin:
            await admin.cancel_drain(store_id)

    run_on_cluster(config, work)
    say(f"store {store_id} of {name} is open")
