"""The `curve fs` commands that free space and show how a file is stored: compact, gc and records.

A *chunk* here is a 64 MiB range of a file, not a piece of a volume. The *retention period* is the time for which
garbage is kept before it is deleted. A *dump* is an export of the metadata, which refers to objects without copying
them.
"""

import dataclasses
from typing import Annotated, Any

import typer
from rich.console import Console

from curve_storage.cli.commands.filesystem import NameArgument, run_on_cluster
from curve_storage.cli.connect import ConfigOption, OutputOption
from curve_storage.cli.output import Column, Format, show, show_rows, size
from curve_storage.cli.terminal import console, say
from curve_storage.client.cluster import Cluster
from curve_storage.client.token_bucket import TokenBucket
from curve_storage.errors import FailedPrecondition, InvalidArgument
from curve_storage.fs.admin import lifecycle, paths, space
from curve_storage.fs.maintenance import garbage
from curve_storage.fs.maintenance.compactor import CompactionTotals, Compactor, chunk_indexes, load_chunk
from curve_storage.fs.maintenance.policy import DEFAULT_THRESHOLD
from curve_storage.fs.maintenance.session import open_session
from curve_storage.fs.protocol.model import CHUNK_SIZE, MAX_INT64, Slice
from curve_storage.fs.snapshots import cleanup
from curve_storage.proto import filesystems_pb2
from curve_storage.units import parse_size

_RECORD_COLUMNS = (
    Column("CHUNK", lambda r: str(r["chunk"]), right=True),
    Column("SEQUENCE", lambda r: str(r["sequence"]), right=True),
    Column("OFFSET", lambda r: str(r["offset"]), right=True),
    Column("LENGTH", lambda r: str(r["length"]), right=True),
    Column("VERSION", lambda r: str(r["version"]), right=True),
    Column("STORED IN", lambda r: list(r["objects"]) or f"({r['kind']})"),
)


def register(app: typer.Typer) -> None:
    """Add these commands to the `curve fs` group."""
    for command in (compact, gc, records):
        app.command()(command)


def compact(
    name: NameArgument,
    path: Annotated[
        str, typer.Argument(metavar="PATH", help="A file or directory, relative to the file system root.")
    ] = "/",
    threshold: Annotated[
        int, typer.Option(min=1, help="Compact chunks that have more slices than this.")
    ] = DEFAULT_THRESHOLD,
    bandwidth: Annotated[str, typer.Option(help="Bytes to rewrite per second, such as 32Mi. Default: no limit.")] = "",
    config: ConfigOption = None,
    output: OutputOption = Format.TABLE,
) -> None:
    """Rewrite fragmented and partly overwritten files now, without waiting for the maintenance worker.

    The files may be in use. The old objects are deleted after the retention period, or by `curve fs gc --now`.
    """
    rate = parse_size(bandwidth) if bandwidth else 0

    async def work(cluster: Cluster) -> CompactionTotals:
        async with open_session(cluster, name) as session:
            root = await paths.resolve(session.metadata, path)
            compactor = Compactor(session, TokenBucket(rate, cluster.clock.monotonic()))
            with console(err=True).status("compacting") as status:
                return await compactor.compact_tree(root, threshold, lambda totals: status.update(_describe(totals)))

    totals = run_on_cluster(config, work)
    show(dataclasses.asdict(totals), output, lambda out: out.print(_describe(totals)))


def _describe(totals: CompactionTotals) -> str:
    text = (
        f"examined {totals.files} files, replaced {totals.removed_slices} slices with {totals.added_slices}, "
        f"and rewrote {size(totals.rewritten_bytes)}"
    )
    return text + (f"; skipped {totals.skipped_chunks} chunks that kept changing" if totals.skipped_chunks else "")


def gc(
    name: NameArgument,
    now: Annotated[
        bool, typer.Option("--now", help="Do not wait for the retention period, nor keep objects for dumps.")
    ] = False,
    dry_run: Annotated[bool, typer.Option("--dry-run", help="List the orphaned objects, and delete nothing.")] = False,
    config: ConfigOption = None,
    output: OutputOption = Format.TABLE,
) -> None:
    """Delete garbage and orphaned objects now, without waiting for the maintenance worker.

    Garbage is the data of deleted, overwritten and compacted files. An orphaned object belongs to no file, for example
    because its upload was interrupted. No orphan is deleted if slices or objects are found to be missing.
    """
    # This loads RocksDB, which would slow down every other command.
    from curve_storage.fs.maintenance import orphans

    async def work(cluster: Cluster) -> tuple[int, orphans.OrphanReport, int]:
        if not dry_run:
            await _require_accepted_rescue(cluster, name)
        async with open_session(cluster, name) as session:
            deleted = 0
            if not dry_run:
                await orphans.end_abandoned_sessions(cluster, session, session.metadata.partition_inos)
                # Remove abandoned snapshots and restores, so that the objects that only they kept become garbage.
                await cleanup.run(session.metadata)
                deleted = await garbage.collect(session, early=now)
            found = await orphans.collect(session, dry_run=dry_run)
        return deleted, found, (await space.report(cluster, name)).usage.pending

    deleted, found, pending = run_on_cluster(config, work)

    def render(out: Console) -> None:
        summary = f"{found.objects} orphaned objects ({size(found.bytes)})"
        if dry_run:
            say(*found.names, f"found {summary}")
        else:
            out.print(f"deleted {size(deleted)} of garbage and {summary}")
        if found.kept_objects:
            out.print(f"kept {found.kept_objects} objects ({size(found.kept_bytes)}) that may still be in use")
        if pending:
            out.print(f"{size(pending)} of garbage will be deleted later")

    show({"garbage_bytes": deleted, "pending_bytes": pending, "orphans": dataclasses.asdict(found)}, output, render)


def records(
    name: NameArgument,
    path: Annotated[str, typer.Argument(metavar="FILE", help="Path of the file, relative to the file system root.")],
    config: ConfigOption = None,
    output: OutputOption = Format.TABLE,
) -> None:
    """List the slices of a file, which record where each written range is stored.

    Where slices overlap, the one with the highest sequence number is visible. Compaction increments the version.
    """

    async def work(cluster: Cluster) -> list[dict[str, Any]]:
        rows = []
        async with lifecycle.admin_access(cluster, name) as (_, metadata):
            inode = await paths.resolve(metadata, path)
            if not inode.is_file:
                raise InvalidArgument("cannot list slices: this is not a regular file", where=path, todo="Name a file")
            async for index in chunk_indexes(metadata, inode.ino):
                if chunk := await load_chunk(metadata, inode.ino, index, MAX_INT64):
                    rows += [_record_fields(inode.ino, seq, each) for seq, each in chunk.slices]
        return rows

    show_rows(run_on_cluster(config, work), _RECORD_COLUMNS, output, empty="The file has no data.")


def _record_fields(ino: int, seq: int, file_slice: Slice) -> dict[str, Any]:
    objects = file_slice.objects
    return {
        "chunk": file_slice.offset // CHUNK_SIZE,
        "sequence": seq,
        "offset": file_slice.offset,
        "length": file_slice.length,
        "kind": "objects" if objects else "hole" if file_slice.is_hole else "inline",
        "version": objects.compaction if objects else 0,
        "objects": objects.names(ino, file_slice.length) if objects else [],
    }


async def _require_accepted_rescue(cluster: Cluster, name: str) -> None:
    """Raise FailedPrecondition if the file system has had a rescue that is not accepted yet."""
    if (await cluster.mds.filesystems.Get(filesystems_pb2.NameRequest(name=name), timeout=30)).rescued_ms:
        raise FailedPrecondition(
            "cannot delete garbage and orphaned objects: they may be the only copy of data that a rescue has lost",
            where=f"file system {name}",
            todo="Check the files, run `curve rescue --accept`, and try again",
        )
