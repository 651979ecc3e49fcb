"""The `curve fs partitions` command, which shows and adds the metadata partitions of a file system."""

import os
from typing import Annotated, Any

import typer

from curve_storage.cli.commands.filesystem import NameArgument, run_on_cluster
from curve_storage.cli.connect import ConfigOption, OutputOption
from curve_storage.cli.output import Column, Format, show_rows, size
from curve_storage.cli.terminal import say
from curve_storage.client.cluster import Cluster
from curve_storage.fs.admin import lifecycle, partitions, quotas
from curve_storage.fs.protocol.model import INO_BITS, MAX_PARTITIONS
from curve_storage.proto import filesystems_pb2 as pb
from curve_storage.untrusted import printable

_COLUMNS = (
    Column("PARTITION", lambda r: str(r["number"]), right=True),
    Column("COPYSET", lambda r: f"{r['pool_id']}/{r['copyset_id']}"),
    Column("LEADER", lambda r: str(r["leader"] or "-"), right=True),
    Column("MEMBERS", lambda r: ",".join(map(str, r["members"]))),
    Column("FILES", lambda r: str(r["files"]) if r["available"] else "-", right=True),
    Column("DATA", lambda r: size(r["bytes"]) if r["available"] else "-", right=True),
    Column("DIRECTORIES", lambda r: r["directories"] if r["available"] else "(no reply)"),
)


def show_partitions(
    name: NameArgument,
    add: Annotated[
        int, typer.Option(min=0, max=MAX_PARTITIONS, help="First add this many partitions. They cannot be removed.")
    ] = 0,
    recreate: Annotated[
        bool, typer.Option("--recreate", help="First replace the partitions that a rescue has lost with empty ones.")
    ] = False,
    config: ConfigOption = None,
    output: OutputOption = Format.TABLE,
) -> None:
    """Show or add the metadata partitions of a file system. Each quota directory is in one partition."""

    async def work(cluster: Cluster) -> list[dict[str, Any]]:
        if add or recreate:
            present = (await cluster.mds.filesystems.Get(pb.NameRequest(name=name))).partitions
            await partitions.grow(cluster, name, len(present) + add, recreate=recreate)
        return await _describe(cluster, name)

    rows = run_on_cluster(config, work)
    show_rows(rows, _COLUMNS, output, empty="")
    if len({(each["pool_id"], each["copyset_id"]) for each in rows}) < len(rows):
        say("note: some partitions share a copyset and its leader, because the pool has too few", err=True)


async def _describe(cluster: Cluster, name: str) -> list[dict[str, Any]]:
    """Return a row for each partition, with the server IDs of its copyset and the names of its quota directories.

    A partition is `available` if it has answered the query for its totals.
    """
    rows = []
    async with lifecycle.admin_access(cluster, name) as (grant, metadata):
        copysets = await partitions.locate(cluster, grant.filesystem)
        totals = await partitions.read_totals(metadata)
        for number, copyset in enumerate(copysets):
            row: dict[str, Any] = {
                "number": number,
                "pool_id": copyset.pool_id,
                "copyset_id": copyset.copyset_id,
                "leader": copyset.leader,
                "members": [each.chunkserver_id for each in copyset.members],
                "available": number in totals,
            }
            if number in totals:
                # A query is routed by an inode number, whose high bits are the number of its partition.
                found = await quotas.list_partition(metadata, number << INO_BITS)
                trees = sorted(printable(os.fsdecode(each.name)) for each in found)
                row |= {"files": totals[number].files, "bytes": totals[number].bytes, "directories": trees}
            rows.append(row)
    return rows
