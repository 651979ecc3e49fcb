"""Check a file system, even while it is in use: a point-in-time view of its metadata, and its objects.

The check changes nothing. If the metadata or the object store is unavailable, it fails with that error instead of
reporting data as missing.
"""

from __future__ import annotations

import errno
import os
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Final

from curve_storage.aio.tasks import gather_or_cancel
from curve_storage.client.cluster import Cluster
from curve_storage.errors import Corruption, FailedPrecondition, NotFound
from curve_storage.fs.admin import dump
from curve_storage.fs.admin.lifecycle import administered, check_store, has_objects_without_marker, marker_content
from curve_storage.fs.client.data.object_io import checksums_of
from curve_storage.fs.client.meta.client import Partitions
from curve_storage.fs.metadata import consistency, keys
from curve_storage.fs.metadata.partition import Partition
from curve_storage.fs.metaserver.kv_store import Engine
from curve_storage.fs.protocol.model import BLOCK, CHUNK, NODE_BITS, PIECE, ROOT, Record
from curve_storage.fs.protocol.requests import GetRecords
from curve_storage.objectstore.api import MARK, RELEASED, ObjectStore

MOST_SHOWN: Final = 1000
_READERS: Final = 8
MAX_REPAIR_SAMPLES: Final = 16
_LISTED: Final = bytes(8) + b"object/"
"""The key prefix, in the temporary database, of listed objects that no slice has referred to yet."""


@dataclass(frozen=True)
class Finding:
    """One problem that the check has found. `path` is empty if the inode is not reachable from the root."""

    node: int
    path: str
    what: str


@dataclass
class Report:
    """The result of a check.

    Attributes:
        unnamed: The number of objects that no slice refers to. They are harmless: they are being written, or were when
            their process died.
        problems: The total number of problems.
        findings: The first MAX_FINDINGS problems.
    """

    files: int = 0
    objects: int = 0
    unnamed: int = 0
    unnamed_bytes: int = 0
    problems: int = 0
    findings: list[Finding] = field(default_factory=list)


async def run(cluster: Cluster, name: str, *, read_data: bool = False) -> Report:
    """Check a file system. With `read_data`, also read every object and verify its checksums. Raises CurveError."""
    async with administered(cluster, name) as (grant, partitions):
        store = grant.store(cluster)
        marker_missing = await has_objects_without_marker(store)
        if not marker_missing:
            await check_store(store, grant.filesystem)
        with dump.scratch() as engine:
            async for page in dump.exported(partitions, grant.filesystem.id):
                engine.write(dict(page))
            report = await _Run(engine, partitions, store, read_data).report(grant.filesystem.id)
    if marker_missing:
        report.problems += 1
        what = f"the marker object `{MARK}` is missing; run `curve fs repair-marker {name}`"
        report.findings.insert(0, Finding(ROOT, "/", what))
    return report


async def repair_marker(cluster: Cluster, name: str) -> bool:
    """Write a missing marker object again, after verifying that the store has this file system's data.

    Returns False if the marker is intact. Raises FailedPrecondition if the store is a different one, or CurveError.
    """
    async with administered(cluster, name) as (grant, partitions):
        store, filesystem = grant.store(cluster), grant.filesystem
        with suppress(NotFound):
            await store.get(MARK, 0, 1)
            await check_store(store, filesystem)
            return False
        with dump.scratch() as engine:
            async for page in dump.exported(partitions, filesystem.id):
                engine.write(dict(page))
            if not await _Run(engine, partitions, store, True).has_matching_data(filesystem.id):
                raise FailedPrecondition(
                    f"cannot repair the marker of {name}: the store has no object that matches its checksums",
                    where=store.where,
                    todo="Check that this machine sees the right store",
                )
        await store.put(MARK, marker_content(filesystem))
    return True


class _Run:
    """Compares exported metadata with the contents of the object store."""

    def __init__(self, engine: Engine, partitions: Partitions, store: ObjectStore, read_data: bool) -> None:
        self._engine = engine
        self._partitions = partitions
        self._store = store
        self._read_data = read_data
        self._report = Report()
        self._found: list[consistency.Problem] = []

    async def report(self, filesystem: int) -> Report:
        report, after = self._report, ""
        # List the objects after exporting the metadata. Objects are uploaded before their slices are committed, so
        # every exported slice's objects are listed.
        while page := await self._store.listing(after):
            after = page[-1][0]
            sizes = {_key(name): size for name, size in page if name != MARK and not name.endswith(RELEASED)}
            self._engine.write({key: size.to_bytes(8) for key, size in sizes.items()})
            report.unnamed += len(sizes)
            report.unnamed_bytes += sum(sizes.values())
        for first in self._partitions.firsts:
            partition = Partition(self._engine, filesystem, first >> NODE_BITS)
            report.files += partition.state.usage.files
            for problem in consistency.problems(partition):
                self._note(problem)
            records = consistency.records(partition)
            await gather_or_cancel(self._look_at(records) for _ in range(_READERS))
            for node, _, record in consistency.records(partition, keys.GARBAGE):
                for name in record.objects.names(node, record.length) if record.objects else ():
                    self._claim(name)
            paths = consistency.paths(partition, {node for node, _ in self._found})
            report.findings += [Finding(node, os.fsdecode(paths.get(node, b"")), what) for node, what in self._found]
            self._found.clear()
        return report

    async def has_matching_data(self, filesystem: int) -> bool:
        """Return whether one of the first objects that exist matches its checksums, or no file has any object."""
        records, mismatches = 0, 0
        for first in self._partitions.firsts:
            for node, _, record in consistency.records(Partition(self._engine, filesystem, first >> NODE_BITS)):
                assert record.objects is not None
                records += 1
                name, length = record.objects.name(node, 0), min(BLOCK, record.length)
                fault = await self._fault(name, length, record.objects.checksums)
                if not fault:
                    return True
                mismatches += fault != "is missing"
                if mismatches >= MAX_REPAIR_SAMPLES:
                    return False
        return not records

    def _note(self, problem: consistency.Problem) -> None:
        self._report.problems += 1
        if self._report.problems <= MOST_SHOWN:
            self._found.append(problem)

    def _claim(self, name: str) -> int | None:
        """Mark an object as referenced, and return its size, or None if it was not listed."""
        found = self._engine.get(_key(name))
        if found is None:
            return None
        self._engine.write({_key(name): None})
        self._report.unnamed -= 1
        self._report.unnamed_bytes -= int.from_bytes(found)
        return int.from_bytes(found)

    async def _look_at(self, records: Iterator[tuple[int, int, Record]]) -> None:
        for node, order, record in records:
            assert record.objects is not None
            for block, name in enumerate(record.objects.names(node, record.length)):
                self._report.objects += 1
                length = min(BLOCK, record.length - block * BLOCK)
                if self._claim(name) == length and not self._read_data:
                    continue
                fault = await self._fault(name, length, record.objects.checksums[block * BLOCK // PIECE * 4 :])
                if fault and await self._is_still_there(node, order, record):
                    start = record.offset + block * BLOCK
                    self._note((node, f"the object {name} {fault}: {length} bytes at file offset {start}"))

    async def _fault(self, name: str, length: int, expected: bytes) -> str:
        """Read an object and return what is wrong with it, or an empty string if it is intact."""
        try:
            data = await self._store.get(name, 0, length)
        except NotFound:
            return "is missing"
        except Corruption as error:
            return f"is corrupt or unreadable ({error.what})"
        if len(data) != length:
            return "is too short"
        return "" if expected.startswith(checksums_of(data)) else "is corrupt"

    async def _is_still_there(self, node: int, order: int, record: Record) -> bool:
        """Return whether a slice still exists. If not, its objects were legitimately deleted during the check."""
        query = GetRecords(node, record.offset // CHUNK, max(0, order - 1))
        return (order, record) in (await self._partitions.ask(node, query, expected=(errno.ESTALE,))).records


def _key(name: str) -> bytes:
    return _LISTED + os.fsencode(name)
