"""Recover the journals and staged writes of a mount that was lost, for example in a power failure.

None of these files were synced. A staging file may be truncated, have holes, be missing, or reappear although it was
already committed or dropped. Only the prefix that its checksums verify is used, and it is committed only if the file
still has exactly the version that the writes were based on (see `BaseVersion` and `LateWrite`).

This one rule prevents a write from being applied twice, after a gap in the file's staging files or in a journal, or on
top of another mount's writes. Rejected writes are logged and kept for export.
"""

from __future__ import annotations

import asyncio
import errno
import os
import re
from collections import defaultdict
from collections.abc import Container
from contextlib import suppress
from pathlib import Path
from typing import Final

from curve_storage.errors import CurveError, NoSpace
from curve_storage.fs.client.data.base_version import Basis
from curve_storage.fs.client.data.object_io import RecordObjects, all_or_undone
from curve_storage.fs.client.data.staging import Stage
from curve_storage.fs.client.meta.client import MetadataClient
from curve_storage.fs.client.open_file import batches_of
from curve_storage.fs.client.write_behind.client import WriteBehind
from curve_storage.fs.client.write_behind.small_files import Cargo
from curve_storage.fs.protocol.model import INLINE, Record
from curve_storage.fs.protocol.requests import LateWrite, Write
from curve_storage.telemetry import logs
from curve_storage.units import MiB

_NAME: Final = re.compile(r"(\d+)\.(\d+)", re.ASCII)
_REASONS: Final = {
    errno.ESTALE: "the file was changed or removed since the writes were staged, or already contains them",
    errno.EIO: "the mount has lost its lock on the file",
    errno.ETIME: "the mount was out of contact beyond the time limit",
    errno.EBUSY: "another mount holds a lock on the file",
}
_OF_THE_DISK: Final = (errno.EIO, errno.EUCLEAN, errno.EBADMSG)
"""The errors for a bad sector, and those with which ext4 and XFS report their own corruption."""

_log = logs.get("files")


class _Refused(Exception):
    """A staging file cannot be applied. The reason is logged, and recovery continues with the next file."""

    pass


async def save(folder: Path, partitions: WriteBehind, objects: RecordObjects) -> None:
    """Commit or reject all journals and staged writes in a mount's state directory. Safe to repeat.

    Raises CurveError, or OSError if the directory cannot be accessed.
    """
    journals, staged = folder / "journals", folder / "staged"
    await partitions.recover(folder, Cargo(objects, partitions.clock), take_leases=False, but=_cut_unreadable(journals))
    await staged_writes(staged, partitions, objects, but=_cut_unreadable(staged))


def _cut_unreadable(folder: Path) -> set[str]:
    """Truncate each file in a directory at its first unreadable byte, like any other corruption.

    Returns the names of the files that can be neither read nor truncated. They are treated as missing.
    """
    missing = set()
    for path in folder.iterdir() if folder.exists() else ():
        good = 0
        try:
            with path.open("rb", buffering=0) as file:
                # A read stops short before a bad sector, and the next read fails.
                while data := file.read(MiB):
                    good += len(data)
        except OSError as error:
            if error.errno not in _OF_THE_DISK:
                raise
            try:
                os.truncate(path, good)
            except OSError as second:
                if second.errno not in _OF_THE_DISK:
                    raise
                missing.add(path.name)
                good = 0
            _log.error(
                "disk error while reading a lost mount's unsynced writes; data from this offset on is lost",
                path=str(path), offset=good, reason=error.strerror,
            )  # fmt: skip
    return missing


async def staged_writes(
    folder: Path, partitions: MetadataClient, objects: RecordObjects, but: Container[str] = ()
) -> None:
    """Commit or reject each staging file, then remove it. Call this after the journals have been sent."""
    numbers: defaultdict[int, list[int]] = defaultdict(list)
    for name in os.listdir(folder) if folder.exists() else ():
        if name not in but and (found := _NAME.fullmatch(name)):
            numbers[int(found[1])].append(int(found[2]))
    for node in sorted(numbers):
        # Use one task per file. The metaserver caches the replies until the task ends, so a process that retries this
        # file after a crash continues where this one stopped.
        await asyncio.create_task(_File(node, partitions, objects).save(folder, sorted(numbers[node])))


class _File:
    """Recovers the staging files of one inode, in order."""

    def __init__(self, node: int, partitions: MetadataClient, objects: RecordObjects) -> None:
        self._node = node
        self._partitions = partitions
        self._objects = objects

    async def save(self, folder: Path, numbers: list[int]) -> None:
        stages = [self._proven(folder, number) for number in numbers]
        after: dict[int, Basis] = {}
        """By the tag of each stage that was stored: the content then."""
        for stage in stages:
            try:
                basis, aside = stage.basis, self._partitions.aside
                if aside is not None and aside.has(stage.path):
                    raise _Refused("the writes were already rejected earlier")
                if basis is None or basis[:3] != (self._partitions.session, self._node, stage.number):
                    raise _Refused("the file version on which the writes are based is unknown")
                if stage.stored_in_part:
                    raise _Refused("the mount was lost while the writes were partly committed")
                after[basis.tag(stage.written)] = await self._store(stage, after.get(basis.follows, basis))
                _log.info("recovered the staged writes of a lost mount", ino=self._node, bytes=stage.written)
            except (_Refused, NoSpace) as error:
                _log.error(
                    "rejected the staged writes of a lost mount; see `curve fs kept`",
                    ino=self._node,
                    bytes=stage.written,
                    reason=str(error),
                )
                self._partitions.keep_aside(stage.path)
        for stage in reversed(stages):
            stage.remove()

    def _proven(self, folder: Path, number: int) -> Stage:
        """Open a staging file and truncate it at its first corrupt write."""
        stage, good = Stage(folder, self._node, number), 0
        try:
            for size in stage.check():
                good += size
        except OSError as error:
            if error.errno != errno.EIO:
                raise
            _log.warning(
                "a lost mount's staging file is corrupt; the writes after the corruption are lost",
                ino=self._node,
                bytes_left=stage.size - good,
            )
            stage.close()
            file = os.open(folder / f"{self._node}.{number}", os.O_WRONLY | os.O_CLOEXEC)
            try:
                os.ftruncate(file, good)
            finally:
                os.close(file)
            return Stage(folder, self._node, number)
        return stage

    async def _store(self, stage: Stage, basis: Basis) -> Basis:
        """Commit a staging file on top of `basis`, and return the file's resulting version."""
        if not basis.known:
            raise _Refused("earlier writes are missing, or the file version on which the writes are based is unknown")
        for ranges in batches_of(stage):
            records = await all_or_undone((self._record(stage, *each) for each in ranges), self._undo)
            write = Write(self._node, records, stage.time)
            command = LateWrite(write, basis.version, basis.origin, basis.mode, basis.uid, basis.gid)
            try:
                inode = (await self._partitions.change(self._node, command, stage.name(ranges))).inode
            except OSError as error:
                with suppress(CurveError):
                    await self._undo(records)
                raise _Refused(_REASONS.get(error.errno or 0, error.strerror)) from error
            # An unexpected version means that this is the cached reply to a commit that the mount itself had sent.
            if inode is None or not basis.gives(inode, 1):
                raise _Refused(_REASONS[errno.ESTALE])
            basis = basis.on(inode)
        return basis

    async def _record(self, stage: Stage, start: int, end: int) -> Record:
        if end <= INLINE:
            return Record(start, end - start, data=stage.read(start, end - start))
        return await self._objects.write(self._node, start, end - start, stage.read)

    async def _undo(self, records: list[Record]) -> None:
        await self._objects.delete((self._node, record) for record in records)
