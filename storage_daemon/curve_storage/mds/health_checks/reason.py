"""The result of a health check, and how its message names objects.

A `ChunkServerRecord` also describes a metaserver, and an `EntryRecord` here is a volume.
"""

from collections.abc import Iterable
from dataclasses import dataclass, replace

from curve_storage.mds.context import MdsContext
from curve_storage.mds.state.records import BLOCK, ChunkServerRecord, EntryRecord
from curve_storage.mds.state.tables import CopysetKey, Tables
from curve_storage.mds.view.store_users import find_store_users
from curve_storage.telemetry.claims import CLAIM_LABEL

MAX_LISTED = 5
"""The maximum number of objects that a message lists by name."""


@dataclass(frozen=True, slots=True)
class HealthReason:
    """One reason why the cluster is not healthy. A critical reason makes it unavailable instead of degraded.

    `code` is stable, so that programs can act on it. The IDs and the names in `filesystems` identify the affected
    objects, and are 0 or empty if the reason does not concern particular ones.
    """

    code: str
    message: str
    critical: bool = False
    chunkserver_id: int = 0
    pool_id: int = 0
    volume_ids: tuple[int, ...] = ()
    filesystems: tuple[str, ...] = ()


def with_store_users(tables: Tables, reason: HealthReason) -> HealthReason:
    """Add to a reason the file systems whose object stores are among its volumes."""
    names = set(reason.filesystems)
    for volume in filter(None, map(tables.entries.get, reason.volume_ids)):
        names |= find_store_users(tables.filesystems.values(), volume)
    return replace(reason, filesystems=tuple(sorted(names)))


def merge_by_disk(context: MdsContext, reasons: Iterable[HealthReason]) -> list[HealthReason]:
    """Attribute each reason to a disk instead of a process, and keep one if several of its processes have the same."""
    merged = []
    reporters: dict[tuple[int, str, tuple[int, ...]], int] = {}
    for reason in reasons:
        disk = context.tables.disk_of(reason.chunkserver_id)
        reporter = reporters.setdefault((disk, reason.code, reason.volume_ids), reason.chunkserver_id)
        if reporter == reason.chunkserver_id:
            merged.append(replace(reason, chunkserver_id=disk))
    return merged


def local_pool_id(context: MdsContext, chunkserver: int) -> int:
    """Return the ID of a chunkserver's pool if that exists and is local, and otherwise 0."""
    pool = context.tables.pool_named(context.tables.chunkservers[chunkserver].pool)
    return pool.id if pool is not None and pool.is_local else 0


def describe_server(record: ChunkServerRecord) -> str:
    """Describe a chunkserver or metaserver for a message, with its ID, server and address."""
    kind = "chunkserver" if record.kind == BLOCK else "metaserver"
    return f"{kind} {record.disk_id} (server {record.server}, {record.address or 'address unknown'})"


def join_truncated(items: list[str]) -> str:
    """Join the first few items with commas, and append how many were omitted."""
    more = len(items) - MAX_LISTED
    return ", ".join(items[:MAX_LISTED]) + (f" and {more} more" if more > 0 else "")


def name_volume(context: MdsContext, entry: EntryRecord) -> str:
    """Name a volume by its PVC, or by its path if it has none."""
    claim = entry.labels.get(CLAIM_LABEL)
    name = f"PVC {claim}" if claim else entry.original_path or context.tables.path(entry)
    return f"the deleted {name}" if entry.is_deleted else name


def list_volumes(context: MdsContext, volumes: Iterable[EntryRecord]) -> str:
    """Name the first few volumes."""
    return join_truncated([name_volume(context, each) for each in volumes])


def list_copysets(keys: list[CopysetKey]) -> str:
    """Name the first few copysets as POOL/NUMBER."""
    return join_truncated([f"{pool}/{number}" for pool, number in keys])
