"""The `curve status` command, which summarizes the health and capacity of the cluster."""

import asyncio
import time
from typing import Annotated, Any

import typer
from rich.console import Group
from rich.live import Live
from rich.table import Table
from rich.text import Text

from curve_storage.cli.connect import ConfigOption, OutputOption, TimeoutOption, connect_mds
from curve_storage.cli.output import (
    Column,
    Format,
    message_to_dict,
    percent,
    print_trimmed,
    show,
    size,
    styled_state,
    table,
)
from curve_storage.cli.terminal import console
from curve_storage.client.backups import BackupClient
from curve_storage.client.config import ClientConfig, load_client_config
from curve_storage.errors import CurveError, Unavailable
from curve_storage.model.pool_names import split_pool_name
from curve_storage.proto import mds_pb2
from curve_storage.rpc.mds_client import MdsClient
from curve_storage.units import format_size, format_time

_SERVICE_SECONDS = 2.0
# COPYSETS is healthy/all. ALLOCATED is the size of the segments that volumes have, whether written or not.
# All sizes are after replication.
POOL_COLUMNS = (
    Column("POOL", lambda r: r["name"]),
    Column("ID", lambda r: str(r["id"]), right=True),
    Column("KIND", lambda r: r["kind"]),
    Column("REPLICAS", lambda r: str(r["replicas"]), right=True),
    Column("COPYSETS", lambda r: f"{r['copysets_healthy']}/{r['copysets']}", right=True),
    Column("CAPACITY", lambda r: size(r["capacity"]), right=True),
    Column("ALLOCATED", lambda r: _share(r, "allocated"), right=True),
    Column("USED", lambda r: size(None) if r["used"] is None else _share(r, "used"), right=True),
)


def _share(pool: dict[str, Any], key: str) -> str:
    return f"{size(pool[key])} ({percent(pool[key], pool['capacity'])})"


def status(
    config: ConfigOption = None,
    output: OutputOption = Format.TABLE,
    wait: Annotated[
        float, typer.Option("--wait", help="Seconds to wait for the cluster to become healthy; exit with 4 otherwise.")
    ] = 0.0,
    watch: Annotated[bool, typer.Option("--watch", "-w", help="Refresh every two seconds until interrupted.")] = False,
    timeout: TimeoutOption = 5.0,
) -> None:
    """Show the cluster's health, the reasons for any problems, and its daemons, pools, capacity and I/O rates."""
    if watch:
        asyncio.run(_watch(load_client_config(config), timeout))
        return
    data = asyncio.run(_fetch(load_client_config(config), timeout, wait))
    show(data, output, lambda out: print_trimmed(out, render_status(data)))
    if wait and data["health"] != "healthy":
        raise typer.Exit(4)


async def _fetch(config: ClientConfig, timeout: float, wait: float = 0.0) -> dict[str, Any]:
    """Return the status, polling for up to `wait` seconds until it is healthy. `timeout` limits each call."""
    deadline = time.monotonic() + wait
    async with connect_mds(config, timeout) as client:
        while True:
            try:
                data = message_to_dict(await client.admin.GetStatus(mds_pb2.Empty(), timeout=timeout))
                if data["health"] == "healthy" or time.monotonic() >= deadline:
                    return data | {"backups": await _fetch_backups(client, config)}
            except Unavailable:
                if time.monotonic() >= deadline:
                    raise
            await asyncio.sleep(0.2)


async def _fetch_backups(client: MdsClient, config: ClientConfig) -> dict[str, Any]:
    """Ask the snapshotclone service about the backups. `store` is None if it does not answer."""
    service = BackupClient(client, config.tls, deadline=_SERVICE_SECONDS)
    try:
        reply = await service.rpc.GetStatus(mds_pb2.Empty())
    except CurveError as error:
        return {"store": None, "metadata": None, "error": error.what, "damaged": 0}
    last = format_time(reply.metadata_ms) if reply.metadata_ms else None
    return {
        "store": reply.store,
        "metadata": last,
        "error": reply.metadata_error.what,
        "damaged": reply.damaged_backups,
    }


def _describe_backups(backups: dict[str, Any]) -> Text:
    error = backups["error"]
    if backups["store"] is None:
        return Text(f"unknown: {error}", style="yellow")
    if not backups["store"]:
        return Text("none: there is no backup target for data or metadata", style="yellow")
    last = f"the metadata was backed up at {backups['metadata']}" if backups["metadata"] else "no metadata backup yet"
    damage = f"; missing or damaged backups: {backups['damaged']} (see `curve doctor`)" if backups["damaged"] else ""
    return Text.assemble(
        f"{backups['store']}; {last}", (f"; failing: {error}" if error else "", "yellow"), (damage, "red")
    )


async def _watch(config: ClientConfig, timeout: float) -> None:
    with Live(Text("connecting to the MDS …"), console=console(), auto_refresh=False) as live:
        async with connect_mds(config, timeout) as client:
            while True:
                try:
                    data = message_to_dict(await client.admin.GetStatus(mds_pb2.Empty(), timeout=timeout))
                    data["backups"] = await _fetch_backups(client, config)
                    live.update(render_status(data), refresh=True)
                except CurveError as error:
                    live.update(Text.assemble(("unavailable", "bold red"), f"  {error}"), refresh=True)
                await asyncio.sleep(2)


def _online(online: int, total: int) -> Text:
    return Text(f"{online} of {total} online", style="" if online == total else "yellow")


def _merge_local_pools(pools: list[dict[str, Any]]) -> list[dict[str, Any]]:
    """Return the rows of the pools, with one row for all nodes of a local pool."""
    groups: dict[str, list[dict[str, Any]]] = {}
    for pool in pools:
        groups.setdefault(split_pool_name(pool["name"])[0], []).append(pool)
    rows = []
    for name, group in groups.items():
        if len(group) == 1:
            rows.append(group[0])
            continue
        keys = "copysets", "copysets_healthy", "capacity", "allocated", "used"
        values = {key: [each[key] for each in group] for key in keys}
        sums = {key: None if None in parts else sum(parts) for key, parts in values.items()}
        rows.append({**group[0], **sums, "name": f"{name} ({len(group)} nodes)", "id": "-"})
    return rows


def render_status(data: dict[str, Any]) -> Group:
    """Render the status reply for the terminal.

    `reasons` explain the health, and `notices` are deliberate settings that do not affect it. `operators_running`
    counts the schedulers' changes of copysets in progress, and is unrelated to the Kubernetes operator.
    """
    head = Text.assemble(styled_state(data["health"]), "  cluster ", data["cluster_id"] or "without an id")
    parts: list[Any] = [head]
    for reason in data["reasons"]:
        mark = ("  ! ", "bold red") if reason["critical"] else ("  - ", "yellow")
        parts.append(Text.assemble(mark, reason["message"]))
    parts += [Text.assemble(("  notice: ", "yellow"), notice["message"]) for notice in data["notices"]]
    facts = Table(box=None, pad_edge=False, show_header=False, show_edge=False)
    facts.add_column(style="bold", no_wrap=True)
    facts.add_column()
    leaders = [m for m in data["mds"] if m["leader"]]
    members = ", ".join(f"{m['name']} {m['address']}{' (leader)' if m['leader'] else ''}" for m in data["mds"])
    facts.add_row("mds", members if leaders else Text(f"{members}  no leader", style="red"))
    facts.add_row("chunkservers", _online(data["chunkservers_online"], data["chunkservers"]))
    if data["metaservers"]:
        facts.add_row("metaservers", _online(data["metaservers_online"], data["metaservers"]))
    copysets = f"{data['copysets_healthy']} of {data['copysets']} healthy"
    if data["copysets_available"] != data["copysets"]:
        copysets += f", {data['copysets'] - data['copysets_available']} without a quorum"
    if data["operators_running"]:
        copysets += f", {data['operators_running']} being changed"
    facts.add_row("copysets", copysets)
    facts.add_row(
        "volumes", f"{data['volumes']} with a total size of {size(data['volume_bytes'])}" if data["volumes"] else "none"
    )
    io = data["io"]
    facts.add_row("volume reads", f"{io['read_iops']} IOPS, {format_size(io['read_bytes_per_second'])}/s")
    facts.add_row("volume writes", f"{io['write_iops']} IOPS, {format_size(io['write_bytes_per_second'])}/s")
    if backups := data.get("backups"):
        facts.add_row("backups", _describe_backups(backups))
    if len(data["versions"]) > 1:
        facts.add_row("versions", Text(", ".join(data["versions"]), style="yellow"))
    elif data["versions"]:
        facts.add_row("version", data["versions"][0])
    feature = data["feature_level"]
    if feature and feature["next"]:
        facts.add_row("feature level", f"{feature['level']} (next is {feature['next']}: {feature['note']})")
    elif feature:
        facts.add_row("feature level", str(feature["level"]))
    parts += [Text(), facts]
    if data["pools"]:
        parts += [Text(), table(_merge_local_pools(data["pools"]), POOL_COLUMNS)]
    return Group(*parts)
