"""The `curve fs` commands, which manage shared file systems and their mounts on this node.

In the output, a *tree* is a quota directory. It is *throttled* while its writes wait for space to be freed, and *live*
data is what applications can read. The help of `usage` explains the other kinds of data. *Takeovers* counts how often a
mount's data process was replaced after it died.
"""

import asyncio
import os
from collections.abc import Awaitable, Callable
from contextlib import suppress
from pathlib import Path
from typing import Annotated, Any

import msgspec
import typer
from rich.text import Text

from curve_storage.cli.commands.attach import show_upgraded
from curve_storage.cli.commands.s3_options import (
    NO_S3_FLAGS,
    CaFileOption,
    RegionOption,
    S3Flags,
    S3Option,
    credentials,
    explicit_options,
    stored_options_only,
    with_s3_flags,
    without_empty,
)
from curve_storage.cli.commands.volume import short_time
from curve_storage.cli.connect import ConfigOption, HostOption, OutputOption, call_volume_host
from curve_storage.cli.lookup import find_mount
from curve_storage.cli.output import (
    Column,
    Format,
    message_to_dict,
    show_fields,
    show_rows,
    size,
    styled_state,
    table,
)
from curve_storage.cli.terminal import console, say
from curve_storage.client.cluster import Cluster
from curve_storage.client.config import load_client_config
from curve_storage.errors import FailedPrecondition, InvalidArgument
from curve_storage.fs.admin import eviction, lifecycle, quotas, space
from curve_storage.fs.admin.lifecycle import DEFAULT_RETENTION, MIN_RETENTION
from curve_storage.fs.admin.lock_holders import list_locks
from curve_storage.fs.protocol.model import MAX_INT64, MAX_PARTITIONS, QuotaUsage, SpaceUsage
from curve_storage.fs.protocol.requests.gc import DeletionBacklog
from curve_storage.fs.protocol.requests.quotas import SetQuota
from curve_storage.fs.protocol.store_table import StoreTable
from curve_storage.model import snapshot_space
from curve_storage.objectstore.location import server_of
from curve_storage.proto import filesystems_pb2 as pb
from curve_storage.proto import volumehost_pb2
from curve_storage.telemetry.claims import CLAIM_LABEL
from curve_storage.units import parse_size
from curve_storage.untrusted import shell_word

app = typer.Typer(help="Create, mount, inspect and delete shared file systems.", no_args_is_help=True)

HOST_TIMEOUT = 90.0
_MAX_SYMLINKS = 40
"""The maximum number of symbolic links followed when resolving a mount point, as in Linux."""
NameArgument = Annotated[str, typer.Argument(metavar="NAME", help="Name of the file system.")]
DirectoryArgument = Annotated[Path, typer.Argument(metavar="DIRECTORY", help="The mount point.")]
StoreOption = Annotated[
    str,
    typer.Option(
        help="Object store for the data: s3://BUCKET/PATH, curve://HOST:PORT or a directory. Default: the MDS "
        "setting `file_store`."
    ),
]
PoolOption = Annotated[str, typer.Option(help="Pool of the metaservers. Default: fs_meta.")]


def _format_path(row: dict[str, Any]) -> str:
    return f"{row['path']} (read-only)" if row["read_only"] else str(row["path"])


COLUMNS = (
    Column("NAME", lambda r: r["name"]),
    Column("STATUS", lambda r: r["status"]),
    Column("STORE", lambda r: ", ".join(r["stores"])),
    Column("ENCRYPTED", lambda r: "yes" if r["encrypted"] else "no"),
    Column("MOUNTS", lambda r: str(len(r["mounts"])), right=True),
    Column("CREATED", lambda r: short_time(r["created"])),
)
MOUNT_COLUMNS = (
    Column("ID", lambda r: r["id"]),
    Column("NODE", lambda r: r["node"] or "unknown"),
    Column("PATH", _format_path),
    Column("MOUNTED", lambda r: short_time(r["mounted"])),
)
LOCAL_COLUMNS = (
    Column("NAME", lambda r: r["filesystem"]),
    Column("PATH", _format_path),
    Column("HEALTH", lambda r: styled_state(r["health"])),
    Column("PID", lambda r: str(r["pid"] or "-"), right=True),
    Column("TAKEOVERS", lambda r: str(r["takeovers"]), right=True),
    Column("MESSAGE", lambda r: r["message"]),
)


def run_on_cluster[T](config: Path | None, work: Callable[[Cluster], Awaitable[T]]) -> T:
    """Connect to the cluster, run `work` with the connection, and return its result."""

    async def connected() -> T:
        cluster = Cluster(load_client_config(config))
        try:
            return await work(cluster)
        finally:
            await cluster.close()

    return asyncio.run(connected())


def _get(config: Path | None, name: str) -> pb.Filesystem:
    return run_on_cluster(config, lambda cluster: cluster.mds.filesystems.Get(pb.NameRequest(name=name)))


def _mount_to_dict(mount: pb.Mount | volumehost_pb2.Mount) -> dict[str, Any]:
    return {**message_to_dict(mount), "id": f"{mount.id:016x}"}


def _plain(filesystem: pb.Filesystem) -> dict[str, Any]:
    data = message_to_dict(filesystem)
    stores = StoreTable.decode(filesystem.store_table)
    data.pop("store_table", None)
    data["stores"] = [stores.locations(filesystem.store)[each] for each in stores.active]
    return {**data, "mounts": [_mount_to_dict(each) for each in filesystem.mounts]}


def _show(filesystem: pb.Filesystem, output: Format) -> None:
    data = _plain(filesystem)
    # An object server keeps the objects under the file system's ID, and other stores under its prefix.
    locations = [f"{each.rstrip('/')}/{data['id' if server_of(each) else 'prefix']}" for each in data["stores"]]
    fields = (
        ("name", data["name"]),
        ("status", data["status"]),
        ("objects", ", ".join(locations)),
        ("metadata", ", ".join(f"copyset {each['pool_id']}/{each['copyset_id']}" for each in data["partitions"])),
        ("encrypted", f"yes, with the key {data['master_key']}" if data["encrypted"] else "no"),
        ("mounts", ", ".join(f"{each['node']}:{each['path']}" for each in data["mounts"])),
        ("created", short_time(data["created"])),
    )
    show_fields(data, fields, output)


@app.command()
@with_s3_flags
def create(
    name: NameArgument,
    store: StoreOption = "",
    s3: S3Flags = NO_S3_FLAGS,
    pool: PoolOption = "",
    keep: Annotated[
        int,
        typer.Option(
            min=MIN_RETENTION, max=1 << 30, help="Seconds for which deleted data is kept for clients still reading it."
        ),
    ] = DEFAULT_RETENTION,
    partitions: Annotated[int, typer.Option(min=1, max=MAX_PARTITIONS, help="Number of metadata partitions.")] = 1,
    encrypted: Annotated[
        bool, typer.Option("--encrypted", help="Encrypt the contents of all files. This cannot be changed later.")
    ] = False,
    config: ConfigOption = None,
    output: OutputOption = Format.TABLE,
) -> None:
    """Create a file system. Safe to repeat.

    S3 credentials are read from AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY and AWS_SESSION_TOKEN, and are stored in the
    cluster for use by its mounts.
    """
    given = s3.to_options(store)

    async def work(cluster: Cluster) -> tuple[pb.Filesystem, dict[str, str]]:
        made = await lifecycle.create(
            cluster, name, store=store, options=given, pool=pool, retention=keep, partitions=partitions,
            encrypted=encrypted,
        )  # fmt: skip
        return made, await _stored_options(cluster, name)

    with stored_options_only():
        filesystem, stored = run_on_cluster(config, work)
    if ignored := sorted(key for key, value in given.items() if stored.get(key) != value):
        say(
            f"warning: {name} already exists with different store options, so these were ignored: "
            f"{', '.join(ignored)}. To change them, run `curve fs set-store {shell_word(name)}`",
            err=True,
        )
    elif filesystem.store.startswith("s3://") and "access_key_id" not in stored:
        say("note: no S3 key is stored, so every volume host needs its own identity for the bucket", err=True)
    _show(filesystem, output)


async def _stored_options(cluster: Cluster, name: str) -> dict[str, str]:
    """Return the store options that the MDS has for a file system, including its credentials."""
    return dict((await cluster.mds.filesystems.Administer(pb.NameRequest(name=name))).store_options)


@app.command("set-store")
def set_store(
    name: NameArgument,
    endpoint: Annotated[str, typer.Option(help="The new URL of the S3 server.")] = "",
    region: RegionOption = "",
    ca_file: CaFileOption = None,
    s3_option: S3Option = None,
    new_credentials: Annotated[
        bool, typer.Option("--credentials", help="Replace the credentials with those in the AWS variables, if any.")
    ] = False,
    store_id: Annotated[int, typer.Option(min=0, help="The store, as `curve fs store list` shows it.")] = 0,
    config: ConfigOption = None,
) -> None:
    """Change the S3 options or credentials of a file system. Mounts use them within half a minute.

    Options that are not named keep their values; `--s3-option KEY=` removes one. The new options are tested first.
    """
    changes = explicit_options(endpoint, region, ca_file, s3_option) | (credentials() if new_credentials else {})
    if not changes:
        raise InvalidArgument("no change was specified", where=name, todo="Add --credentials or an S3 option")

    async def work(cluster: Cluster) -> None:
        access = await cluster.mds.filesystems.Administer(pb.NameRequest(name=name))
        # The first store has no location in the table, and its options are kept separately.
        added = StoreTable.decode(access.filesystem.store_table).entry(store_id).location
        if not (added or access.filesystem.store).startswith("s3://"):
            raise FailedPrecondition(
                f"cannot set S3 options: the file system does not use an S3 store as store {store_id}", where=name
            )
        stored = access.added_store_options[added].options if added else access.store_options
        await lifecycle.set_store_options(cluster, name, without_empty(dict(stored) | changes), store_id)

    with stored_options_only():
        run_on_cluster(config, work)
    say(f"the store options of {name} were changed")


def _refuse_unless_empty(used: QuotaUsage, where: str) -> None:
    # The count includes the top directory itself.
    if used.files > 1:
        raise FailedPrecondition(
            f"nothing was deleted, because it holds {used.files - 1} files and directories ({size(used.bytes)})",
            where=where,
            todo="To delete them, add --yes",
        )


@app.command()
def delete(
    name: NameArgument,
    yes: Annotated[
        bool, typer.Option("--yes", help="Delete even if it contains files. This cannot be undone.")
    ] = False,
    leave_objects: Annotated[
        bool, typer.Option("--leave-objects", help="Do not delete its objects from the object store.")
    ] = False,
    leave_metadata: Annotated[
        bool,
        typer.Option("--leave-metadata", help="Do not contact its metaservers. Use this if they are permanently lost."),
    ] = False,
    with_snapshots: Annotated[bool, typer.Option("--with-snapshots", help="Delete its snapshots too.")] = False,
    config: ConfigOption = None,
) -> None:
    """Delete a file system and its objects. It must not be mounted on any node."""

    async def work(cluster: Cluster) -> None:
        known = await cluster.mds.filesystems.Get(pb.NameRequest(name=name))
        if not yes and known.status == pb.FILESYSTEM_STATUS_READY:
            if leave_metadata:
                raise FailedPrecondition(
                    "cannot check whether the file system holds files without contacting its metaservers",
                    where=name,
                    todo="To delete it anyway, add --yes",
                )
            _refuse_unless_empty(await lifecycle.usage(cluster, name), name)
        await lifecycle.delete(
            cluster, name, leave_objects=leave_objects, leave_metadata=leave_metadata, with_snapshots=with_snapshots
        )

    run_on_cluster(config, work)
    say(f"{name} deleted")


@app.command("list")
def list_(config: ConfigOption = None, output: OutputOption = Format.TABLE) -> None:
    """List the file systems."""
    reply = run_on_cluster(config, lambda cluster: cluster.mds.filesystems.List(pb.ListRequest()))
    rows = [_plain(each) for each in reply.filesystems]
    show_rows(rows, COLUMNS, output, empty="There is no file system. To create one: curve fs create NAME")


@app.command()
def show(name: NameArgument, config: ConfigOption = None, output: OutputOption = Format.TABLE) -> None:
    """Show a file system's status, object store, metadata location and mounts."""
    _show(_get(config, name), output)


@app.command()
def mount(
    name: NameArgument,
    directory: DirectoryArgument,
    read_only: Annotated[bool, typer.Option("--read-only", help="Mount read-only.")] = False,
    host_socket: HostOption = None,
) -> None:
    """Mount a file system on this node, creating the directory if necessary. Safe to repeat."""
    missing = [each for each in (directory, *directory.parents) if not os.path.lexists(each)]
    try:
        directory.mkdir(parents=True, exist_ok=True)
    except OSError as error:
        raise InvalidArgument(
            f"cannot use this path as a mount point: {error.strerror}",
            where=str(directory),
            todo="Choose another directory. If a crash left a mount there, run `curve fs umount` first",
        ) from error
    request = volumehost_pb2.MountRequest(filesystem=name, path=str(directory.resolve()), read_only=read_only)
    try:
        mounted = call_volume_host(host_socket, lambda host: host.MountFilesystem(request), HOST_TIMEOUT)
    except Exception:
        with suppress(OSError):
            for each in missing:
                each.rmdir()
        raise
    say(f"{name} is mounted at {mounted.path}")


def _mount_point(directory: str) -> Path:
    """Resolve symbolic links in the path of a mount point without calling stat on it, which could hang."""
    path = Path(os.path.abspath(directory))
    # `readlink` fails once the path is not a symbolic link.
    with suppress(OSError):
        for _ in range(_MAX_SYMLINKS):
            path = Path(os.path.abspath(path.parent.resolve() / path.readlink()))
    return path.parent.resolve() / path.name


@app.command()
def umount(
    # This is not a Path, because the argument parser would call stat on it, which hangs on a broken mount.
    directory: Annotated[str, typer.Argument(metavar="DIRECTORY", help="The mount point.")],
    force: Annotated[
        bool, typer.Option("--force", help="Unmount even if it is in use. Data that was not synced is lost.")
    ] = False,
    host_socket: HostOption = None,
) -> None:
    """Unmount a file system, and wait until all written data is stored."""
    request = volumehost_pb2.UnmountRequest(path=str(_mount_point(directory)), force=force)
    call_volume_host(host_socket, lambda host: host.UnmountFilesystem(request), HOST_TIMEOUT)
    say(f"{request.path} unmounted")


@app.command()
def mounts(
    name: Annotated[
        str | None, typer.Argument(metavar="NAME", help="A file system whose mounts on all nodes to list.")
    ] = None,
    config: ConfigOption = None,
    host_socket: HostOption = None,
    output: OutputOption = Format.TABLE,
) -> None:
    """List the mounts on this node with their health, or the mounts of one file system on all nodes."""
    if name is not None:
        show_rows(
            _plain(_get(config, name))["mounts"], MOUNT_COLUMNS, output, empty=f"{name} is not mounted on any node."
        )
        return
    reply = call_volume_host(host_socket, lambda host: host.ListMounts(volumehost_pb2.ListRequest()), HOST_TIMEOUT)
    rows = [_mount_to_dict(each) for each in reply.mounts]
    show_rows(rows, LOCAL_COLUMNS, output, empty="No file system is mounted on this node.")


@app.command()
def locks(
    name: NameArgument,
    path: Annotated[str, typer.Argument(metavar="PATH", help="Path of the file, relative to the file system root.")],
    config: ConfigOption = None,
    output: OutputOption = Format.TABLE,
) -> None:
    """List the processes that hold locks on a file, on all nodes."""
    rows = [
        {
            "node": node,
            "mount": f"{lock.session:016x}",
            "pid": lock.pid,
            "type": "flock" if lock.is_flock else "fcntl",
            "mode": "write" if lock.exclusive else "read",
            "range": f"{lock.start}-{'end' if lock.last == MAX_INT64 else lock.last}",
        }
        for node, lock in run_on_cluster(config, lambda cluster: list_locks(cluster, name, path))
    ]

    def column(key: str) -> Column:
        return Column(key.upper(), lambda row: Text(str(row[key])))

    columns = [column(key) for key in ("node", "mount", "pid", "type", "mode", "range")]
    show_rows(rows, columns, output, empty="The file has no locks.")


@app.command()
def release(
    name: NameArgument,
    mount: Annotated[
        str, typer.Argument(metavar="MOUNT", help="ID, NODE or NODE:PATH of one mount, from `curve fs mounts NAME`.")
    ],
    config: ConfigOption = None,
) -> None:
    """Revoke the mount of a node that is lost or compromised. Metaservers and object servers then reject it."""

    async def work(cluster: Cluster) -> int:
        known: pb.Filesystem = await cluster.mds.filesystems.Get(pb.NameRequest(name=name))
        mount_id = find_mount(known, mount).id
        await eviction.release(cluster, name, mount_id)
        return mount_id

    say(f"mount {run_on_cluster(config, work):016x} released")


@app.command()
def publish(
    name: NameArgument,
    nodes: Annotated[
        list[str] | None,
        typer.Argument(metavar="NODE", help="Node names. If omitted, only list the allowed nodes."),
    ] = None,
    remove: Annotated[
        bool, typer.Option("--remove", help="Revoke the permission. Existing mounts keep working.")
    ] = False,
    config: ConfigOption = None,
) -> None:
    """Allow nodes to mount a file system with their node certificates.

    On Kubernetes the CSI driver manages this list, and removes nodes that were added by hand.
    """
    request = pb.PublishRequest(name=name, remove=nodes) if remove else pb.PublishRequest(name=name, add=nodes)
    known = run_on_cluster(config, lambda cluster: cluster.mds.filesystems.Publish(request))
    say(f"{name} is published to {', '.join(known.nodes) or 'no node'}")


@app.command()
def upgrade(host_socket: HostOption = None, output: OutputOption = Format.TABLE) -> None:
    """Restart the data processes of this node's mounts with the installed version, without failing I/O."""
    reply = call_volume_host(host_socket, lambda host: host.UpgradeMounts(volumehost_pb2.Empty()), HOST_TIMEOUT)
    rows = [message_to_dict(each) for each in reply.upgraded]
    show_upgraded(rows, Column("PATH", lambda r: r["path"]), output, empty="No file system is mounted on this node.")


def _format_bytes(row: dict[str, Any]) -> str:
    return size(row["bytes"]) + (f" of {size(row['max_bytes'])}" if row["max_bytes"] else "")


def _format_files(row: dict[str, Any]) -> str:
    return str(row["files"]) + (f" of {row['max_files']}" if row["max_files"] else "")


def _usage_fields(usage: QuotaUsage) -> dict[str, Any]:
    return {"bytes": usage.bytes, "files": usage.files, "max_bytes": usage.max_bytes, "max_files": usage.max_files}


def _show_usage(used: QuotaUsage, output: Format) -> None:
    data = _usage_fields(used)
    show_fields(data, (("data", _format_bytes(data)), ("files", _format_files(data))), output)


def _space_fields(used: SpaceUsage, files: int) -> dict[str, int]:
    kinds = {f"{kind}_bytes": getattr(used, kind) for kind in ("live", "hidden", "pending", "trash", "inline")}
    return {**kinds, "allocated_bytes": used.allocated_bytes(files), "held_bytes": used.held_bytes}


def _format_store(report: space.SpaceReport) -> str:
    if report.capacity is None:
        text = "size unknown"
    else:
        text = f"{size(report.free or 0)} free of {size(report.capacity)}"
        if report.limit and report.limit > report.capacity:
            text += f", grows up to {size(report.limit)}"
    return text + (" (nearly full)" if report.nearly_full else "")


def _format_throttling(row: dict[str, Any]) -> str:
    if row["refused"]:
        return "refused"
    return "yes" if row["throttled"] else "no"


_TREE_COLUMNS = (
    Column("TREE", lambda r: Text(r["name"])),
    Column("USED", _format_bytes),
    Column("ALLOCATED", lambda r: size(r["allocated_bytes"])),
    Column("HELD", lambda r: size(r["held_bytes"])),
    Column("FILES", _format_files),
    Column("HIDDEN", lambda r: size(r["hidden_bytes"])),
    Column("PENDING", lambda r: size(r["pending_bytes"])),
    Column("TRASH", lambda r: size(r["trash_bytes"])),
    Column("THROTTLED", _format_throttling),
)
_DELETED_TREE_COLUMNS = (
    Column("DELETED TREE", lambda r: Text(r["name"])),
    Column("PVC", lambda r: Text(r["claim"] or "-")),
    Column("ALLOCATED", lambda r: size(r["allocated_bytes"])),
    Column("HELD", lambda r: size(r["held_bytes"])),
)


@app.command()
def usage(name: NameArgument, config: ConfigOption = None, output: OutputOption = Format.TABLE) -> None:
    """Show the usage and quota of a file system and of each quota directory, and what occupies the object store.

    Used is what counts towards the quota. Held is what only snapshots keep. Allocated is everything else that is stored
    for a directory, without what it shares with the source of a clone. That includes hidden data, which has been
    overwritten and awaits compaction, and pending data, which awaits deletion. Directories count as files.
    """

    async def work(cluster: Cluster) -> tuple[QuotaUsage, dict[str, QuotaUsage], DeletionBacklog, space.SpaceReport]:
        whole = await lifecycle.usage(cluster, name)
        trees = await quotas.usages(cluster, name)
        return whole, trees, await lifecycle.backlog(cluster, name), await space.report(cluster, name)

    whole, trees, backlog, report = run_on_cluster(config, work)
    rows = []
    for tree, used in trees.items():
        found = report.directories.get(tree)
        stored = _space_fields(found.usage if found else SpaceUsage(), used.files)
        writes = {"throttled": bool(found and found.throttled), "refused": bool(found and found.refused)}
        rows.append({"name": tree, "claim": report.claims.get(tree, ""), **_usage_fields(used), **stored, **writes})
    deleted = [
        {
            "name": os.fsdecode(each.name),
            "claim": each.labels.get(CLAIM_LABEL, ""),
            **_space_fields(kept, each.usage.files),
        }
        for each, kept in report.deleted
    ]
    # The stored bytes are split into allocated and held ones by an estimate. The report's estimate is made for each
    # quota directory, and is better than the one that `report.usage` makes from the totals, so split them again.
    stored_bytes = report.usage.allocated_bytes(whole.files) + report.usage.held_bytes
    data = {
        **_usage_fields(whole),
        **_space_fields(report.usage, whole.files),
        "held_bytes": report.held_bytes,
        "allocated_bytes": stored_bytes - report.held_bytes,
        "store": {field: getattr(report, field) for field in ("capacity", "free", "limit", "nearly_full")},
        "worker_active": report.worker_active,
        "directories": rows,
        "deleted_trees": deleted,
        "deletion_backlog": msgspec.structs.asdict(backlog),
    }
    fields = (
        ("data", _format_bytes(data)),
        ("files", _format_files(data)),
        ("store", _format_store(report)),
        *((kind, size(data[f"{kind}_bytes"])) for kind in ("live", "hidden", "pending", "trash", "held")),
        ("worker", "active" if report.worker_active else "not active; no space is freed until curve-fs-worker runs"),
    )
    show_fields(data, fields, output)
    if output is Format.TABLE:
        _print_usage_details(backlog, directories=rows, deleted=deleted)


def _print_usage_details(
    backlog: DeletionBacklog, *, directories: list[dict[str, Any]], deleted: list[dict[str, Any]]
) -> None:
    """Print what follows the summary of `curve fs usage`."""
    if backlog.objects:
        say("", f"{backlog.objects} objects ({size(backlog.size)}) could not be deleted for {backlog.age_seconds} s")
    if directories:
        console().print("", table(directories, _TREE_COLUMNS))
    if any(each["refused"] for each in directories):
        say(
            "",
            "The store is nearly full, so writes are refused where a directory and its snapshots take more than "
            "its size.",
            "Delete some of those snapshots, or enlarge the store.",
        )
    if deleted:
        console().print("", table(deleted, _DELETED_TREE_COLUMNS))


@app.command()
def quota(
    name: NameArgument,
    size_limit: Annotated[
        str | None, typer.Option("--size", "-s", help="Size limit, such as 10Gi. 0 removes the limit.")
    ] = None,
    files: Annotated[
        int | None, typer.Option(min=0, max=MAX_INT64, help="Limit on files and directories. 0: none.")
    ] = None,
    directory: Annotated[
        str | None,
        typer.Option(metavar="DIR", help="Use this quota directory. Setting a limit creates it if necessary."),
    ] = None,
    partition: Annotated[
        int | None, typer.Option(min=0, help="Metadata partition for a new directory. Default: the least used one.")
    ] = None,
    snapshot_space_percent: Annotated[
        int | None,
        typer.Option(min=0, max=999_999, help="What the directory's snapshots may hold, in percent of its size limit."),
    ] = None,
    config: ConfigOption = None,
    output: OutputOption = Format.TABLE,
) -> None:
    """Set or show the quota of a file system or of a quota directory. Limits that are not given stay unchanged."""
    wanted = SetQuota(None if size_limit is None else min(parse_size(size_limit), MAX_INT64), files)
    if directory is None and snapshot_space_percent is not None:
        raise InvalidArgument("--snapshot-space-percent applies only to a quota directory", todo="Add --directory")

    async def work(cluster: Cluster) -> QuotaUsage:
        if directory is None:
            # This sets the given limits before it reads the usage.
            return await lifecycle.usage(cluster, name, quota=wanted)
        entry = directory.strip("/")
        if size_limit is not None or files is not None:
            # `create` leaves an existing directory unchanged, so `set_quota` follows.
            await quotas.create(
                cluster, name, entry, max_bytes=wanted.max_bytes or 0, max_files=files or 0, partition=partition
            )
            await quotas.set_quota(cluster, name, entry, max_bytes=wanted.max_bytes, max_files=files)
        async with lifecycle.admin_access(cluster, name) as (_, metadata):
            found = await quotas.get(metadata, name, entry)
            if snapshot_space_percent is not None:
                await quotas.set_labels(metadata, found, {snapshot_space.PARAMETER: str(snapshot_space_percent)})
        return found.usage

    _show_usage(run_on_cluster(config, work), output)


@app.command("delete-directory")
def delete_directory(
    name: NameArgument,
    directory: Annotated[str, typer.Argument(metavar="DIR", help="A quota directory, as listed by `curve fs usage`.")],
    yes: Annotated[bool, typer.Option("--yes", help="Delete even if it contains files.")] = False,
    purge: Annotated[bool, typer.Option("--purge", help="Bypass the trash. This cannot be undone.")] = False,
    config: ConfigOption = None,
) -> None:
    """Delete a quota directory with its contents, even if it is in use. It stays in the trash for a day."""

    async def work(cluster: Cluster) -> None:
        used = await quotas.usage(cluster, name, directory.strip("/"))
        if not yes:
            _refuse_unless_empty(used, f"{name}/{directory}")
        await quotas.delete(cluster, name, directory.strip("/"), to_trash=not purge)

    run_on_cluster(config, work)
    say(f"{directory} deleted")
