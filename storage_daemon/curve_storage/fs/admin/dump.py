"""Write a live file system's metadata to a `CURVEFS` dump file, and read such a file. `dump_importer` imports it.

A dump has the *pairs* (keys with their values) that the metaservers store, but not the objects with the contents of
files. The partitions are exported one after another, beginning with partition 0. Each is read from a point-in-time
*view*, so it is consistent in itself, but later partitions are newer.

`partition_ino` is any inode number in a partition, and routes a request to it.
"""

import errno
import os
import secrets
import tempfile
from collections.abc import AsyncIterator, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import IO

import msgspec

from curve_storage.client.cluster import Cluster
from curve_storage.errors import (
    Corruption,
    InvalidArgument,
    NewerVersion,
    NoSpace,
    Unavailable,
)
from curve_storage.fs.admin import lifecycle
from curve_storage.fs.client.meta.client import RemoteMetadataClient
from curve_storage.fs.metadata import keys
from curve_storage.fs.metadata.partition import Partition
from curve_storage.fs.metaserver.kv_store import KvStore, shared_cache
from curve_storage.fs.metaserver.state_machine import FORMAT
from curve_storage.fs.protocol import dump_format
from curve_storage.fs.protocol.model import INO_BITS
from curve_storage.fs.protocol.requests.partitions import ExportPage
from curve_storage.fs.protocol.requests.quotas import GetUsage
from curve_storage.fs.protocol.requests.space import HoldGarbage
from curve_storage.system import headroom
from curve_storage.system.atomic_file import fsync_directory
from curve_storage.units import MiB


async def export_pages(metadata: RemoteMetadataClient, filesystem: int) -> AsyncIterator[list[dump_format.Pair]]:
    """Yield pages of a file system's keys and values in sorted order, as the metaservers store them.

    Raises Unavailable if the metaserver loses its point-in-time view of the data meanwhile, or another CurveError.
    """
    for partition_ino in metadata.partition_inos:
        # This query raises an error if the partition does not exist, whereas an export would just be empty.
        await metadata.query(partition_ino, GetUsage())
        prefix = keys.prefix(filesystem, partition_ino >> INO_BITS)
        # The first request with this new ID creates the point-in-time view from which all pages are read.
        view = secrets.randbits(63)
        after = b""
        while True:
            reply = await metadata.query(partition_ino, ExportPage(view, after), expected=(errno.ESTALE, errno.EBUSY))
            if not reply.pairs:
                break
            yield [(prefix + key, value) for key, value in reply.pairs]
            after, _ = reply.pairs[-1]
        if reply.errno:
            why = (
                "too many exports are running"
                if reply.errno == errno.EBUSY
                else "the metaserver leader changed, or the export timed out"
            )
            raise Unavailable(f"failed to export the file system's metadata: {why}", todo="Retry the command")
        # Close the view.
        await metadata.query(partition_ino, ExportPage(view, None))


@contextmanager
def temporary_store() -> Iterator[KvStore]:
    """Provide an empty database in the temporary directory, because the metadata may not fit into memory."""
    with tempfile.TemporaryDirectory(prefix="curvefs-") as directory:
        kv_store = KvStore(Path(directory), shared_cache(64 * MiB), create=True)
        try:
            yield kv_store
        finally:
            kv_store.close()


def check_headroom(kv_store: KvStore) -> None:
    """Raise NoSpace if a temporary database is on a node's boot disk, and would leave too little of it free."""
    if headroom.is_node_disk(kv_store.path) and not headroom.room_for_database(kv_store.path, kv_store.size()):
        raise NoSpace(
            f"failed to copy the file system's metadata: less than {headroom.MIN_FREE:.0%} of the disk would stay free",
            where=str(kv_store.path.parent),
            todo="Free space on this node, or set TMPDIR to a directory on another disk",
        )


async def save(cluster: Cluster, name: str, path: Path, keep_seconds: int = 0) -> int:
    """Write a dump of a file system to `path`, atomically and durably, and return the number of pairs.

    The objects that the dump refers to are kept for `keep_seconds`, unless the store runs short of space. Raises
    CurveError or OSError.
    """
    try:
        return await _save(cluster, name, path, keep_seconds)
    except OSError as error:
        if error.filename is not None and Path(error.filename).resolve().parent == path.parent.resolve():
            # Report the path that the user gave, not that of a temporary file.
            raise OSError(error.errno, error.strerror, str(path)) from error
        raise


async def _save(cluster: Cluster, name: str, path: Path, keep_seconds: int) -> int:
    # The dump's header has the number of pairs, which is known only at the end. So the pairs go to a spool file first.
    with tempfile.TemporaryFile(dir=path.parent) as spool:
        # The first pair records the version of the metadata format.
        count = 1
        spool.write(dump_format.encode([(keys.FORMAT, bytes((FORMAT,)))]))
        # `grant` is the MDS's reply to the request for access, which describes the file system.
        async with lifecycle.admin_access(cluster, name) as (grant, metadata):
            # Suspend garbage collection first, because it could delete exported objects while the export runs.
            if keep_seconds:
                for partition_ino in metadata.partition_inos:
                    await metadata.execute(partition_ino, HoldGarbage(keep_seconds))
            async for page in export_pages(metadata, grant.filesystem.id):
                count += len(page)
                spool.write(dump_format.encode(page))
        spool.seek(0)
        _write_atomically(path, count, spool)
    fsync_directory(path.parent)
    return count


def _write_atomically(path: Path, count: int, spool: IO[bytes]) -> None:
    """Write and sync a dump with the `count` encoded pairs in `spool`, and only then give it its name."""
    writer = dump_format.DumpWriter()
    descriptor, temporary_path = tempfile.mkstemp(dir=path.parent, prefix=".curvefs-")
    try:
        with open(descriptor, "wb") as file:
            file.write(writer.begin(count))
            while data := spool.read(MiB):
                file.write(writer.encoded(data))
            file.write(writer.end())
            file.flush()
            os.fsync(descriptor)
        os.rename(temporary_path, path)
    except BaseException:
        os.unlink(temporary_path)
        raise


def read(path: Path, kv_store: KvStore) -> list[Partition]:
    """Load a dump into an empty database and return its partitions in order.

    Raises Corruption, NewerVersion, InvalidArgument or OSError.
    """
    reader = dump_format.DumpReader(str(path))
    prefixes = set[bytes]()
    where = str(path)
    with open(path, "rb") as file:
        while data := file.read(MiB):
            pairs = reader.feed(data)
            kv_store.write(dict(pairs))
            # A key starts with the file system ID and the partition number, 4 bytes each. Each partition has one state.
            prefixes |= {key[:8] for key, _ in pairs if key[8:] == keys.STATE}
    reader.finish()
    if (format_version := kv_store.get(keys.FORMAT)) and format_version[0] > FORMAT:
        raise NewerVersion(
            f"the dump uses metadata format {format_version[0]}, which this version does not support",
            where=where,
            todo="Run a newer version",
        )
    try:
        found = [Partition(kv_store, int.from_bytes(each[:4]), int.from_bytes(each[4:])) for each in sorted(prefixes)]
    except msgspec.DecodeError as error:
        raise Corruption(f"the state of a partition is unreadable: {error}", where=where) from error
    # A deleted partition leaves its state behind, marked as dropped.
    found = [each for each in found if not each.state.dropped]
    # The partitions must belong to one file system, and be numbered from 0 without gaps.
    if len({each.filesystem for each in found}) != 1 or found[-1].number != len(found) - 1:
        raise InvalidArgument(
            f"cannot import the dump: its {len(found)} partitions are not those of exactly one file system",
            where=where,
            todo="Use a file that `curve fs dump` has written",
        )
    return found
