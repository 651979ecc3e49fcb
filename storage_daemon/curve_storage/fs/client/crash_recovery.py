"""The journals and staged writes of a mount whose programs are gone, perhaps with the power of their machine.

Nothing of them was synced: a stage may be cut short, have holes, be missing, or be back although it was stored or
given up. So of each only the beginning counts that its checksums prove, and that is committed only on top of exactly
the content that it was written on (`basis`, `LateWrite`). That one rule keeps a write from landing twice, behind a gap
in the file's stages or in a journal, or on what another mount has written. What is refused is logged and kept aside.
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
from curve_storage.fs.client.meta.client import Partitions
from curve_storage.fs.client.open_file import batches_of
from curve_storage.fs.client.write_behind.client import WriteBehind
from curve_storage.fs.client.write_behind.small_files import Cargo
from curve_storage.fs.protocol.model import INLINE, Record
from curve_storage.fs.protocol.requests import LateWrite, Write
from curve_storage.telemetry import logs
from curve_storage.units import MiB

_NAME: Final = re.compile(r"(\d+)\.(\d+)", re.ASCII)
_REASONS: Final = {
    errno.ESTALE: "the file is not as they were written on: it was changed or removed since, or has them already",
    errno.EIO: "the mount has lost its lock of the file",
    errno.ETIME: "the mount was silent beyond the time limit",
    errno.EBUSY: "another mount has a lock of the file",
}
_OF_THE_DISK: Final = (errno.EIO, errno.EUCLEAN, errno.EBADMSG)
"""A bad sector, and what ext4 and XFS say of their own damaged structures."""

_log = logs.get("files")


class _Refused(Exception):  # no error: it is said in the log
    pass


async def save(folder: Path, partitions: WriteBehind, objects: RecordObjects) -> None:
    """All in the mount's folder is taken or refused. Raises CurveError, OSError of the folder; it may be repeated."""
    journals, staged = folder / "journals", folder / "staged"
    await partitions.recover(folder, Cargo(objects, partitions.clock), take_leases=False, but=_cut_unreadable(journals))
    await staged_writes(staged, partitions, objects, but=_cut_unreadable(staged))


def _cut_unreadable(folder: Path) -> set[str]:
    """What the disk cannot read is damage like any other: each file ends before it. The names of those that cannot be
    opened or cut; they count as missing."""
    missing = set()
    for path in folder.iterdir() if folder.exists() else ():
        good = 0
        try:
            with path.open("rb", buffering=0) as file:
                while data := file.read(MiB):  # a read ends before a bad sector, and the next one fails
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
                "the disk cannot read what a lost mount has left; from there on it is lost",
                path=str(path), offset=good, reason=error.strerror,
            )  # fmt: skip
    return missing


async def staged_writes(folder: Path, partitions: Partitions, objects: RecordObjects, but: Container[str] = ()) -> None:
    """After the journals. Each stage is committed or refused, and removed. Raises CurveError, OSError of the folder."""
    numbers: defaultdict[int, list[int]] = defaultdict(list)
    for name in os.listdir(folder) if folder.exists() else ():
        if name not in but and (found := _NAME.fullmatch(name)):
            numbers[int(found[1])].append(int(found[2]))
    for node in sorted(numbers):
        # Its answers are kept for as long as their task lives: a successor that begins the file again goes on.
        await asyncio.create_task(_File(node, partitions, objects).save(folder, sorted(numbers[node])))


class _File:
    def __init__(self, node: int, partitions: Partitions, objects: RecordObjects) -> None:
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
                    raise _Refused("they were refused before")
                if basis is None or basis[:3] != (self._partitions.session, self._node, stage.number):
                    raise _Refused("it is not known what they were written on")
                if stage.stored_in_part:
                    raise _Refused("they were being stored in parts")
                after[basis.tag(stage.written)] = await self._store(stage, after.get(basis.follows, basis))
                _log.info("staged writes of a lost mount are stored", node=self._node, bytes=stage.written)
            except (_Refused, NoSpace) as error:
                _log.error(
                    "staged writes of a lost mount are refused", node=self._node, bytes=stage.written, reason=str(error)
                )
                self._partitions.keep_aside(stage.path)
        for stage in reversed(stages):
            stage.remove()

    def _proven(self, folder: Path, number: int) -> Stage:
        stage, good = Stage(folder, self._node, number), 0
        try:
            for size in stage.check():
                good += size
        except OSError as error:
            if error.errno != errno.EIO:
                raise
            _log.warning(
                "staged writes are damaged; from there on they are lost", node=self._node, bytes_left=stage.size - good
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
        """The content afterwards."""
        if not basis.known:
            raise _Refused("writes before them are missing, or it is not known what they were written on")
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
            if inode is None or not basis.gives(inode, 1):  # the answer to the mount's own last commit
                raise _Refused(_REASONS[errno.ESTALE])
            basis = basis.on(inode)
        return basis

    async def _record(self, stage: Stage, start: int, end: int) -> Record:
        if end <= INLINE:
            return Record(start, end - start, data=stage.read(start, end - start))
        return await self._objects.write(self._node, start, end - start, stage.read)

    async def _undo(self, records: list[Record]) -> None:
        await self._objects.delete((self._node, record) for record in records)
