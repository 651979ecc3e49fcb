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
from curve_storage.fs.client.data.base_version import BaseVersion
from curve_storage.fs.client.data.object_io import SliceStore, gather_or_undo
from curve_storage.fs.client.data.staging import StagingFile
from curve_storage.fs.client.meta.client import MetadataClient
from curve_storage.fs.client.open_file import batches_of
from curve_storage.fs.client.write_behind.client import WriteBehindClient
from curve_storage.fs.client.write_behind.small_files import SmallFileUploader
from curve_storage.fs.protocol.model import INLINE_LIMIT, Slice
from curve_storage.fs.protocol.requests.slices import LateWrite, Write
from curve_storage.telemetry import logs
from curve_storage.units import MiB

_NAME: Final = re.compile(r"(\d+)\.(\d+)", re.ASCII)
_REASONS: Final = {
    errno.ESTALE: "the file was changed or removed since the writes were staged, or already contains them",
    errno.EIO: "the mount has lost its lock on the file",
    errno.ETIME: "the mount was out of contact beyond the time limit",
    errno.EBUSY: "another mount holds a lock on the file",
}
_DISK_ERRNOS: Final = (errno.EIO, errno.EUCLEAN, errno.EBADMSG)
"""The errors for a bad sector, and those with which ext4 and XFS report their own corruption."""

_log = logs.get("files")


class _RejectedError(Exception):
    """A staging file cannot be applied. The reason is logged, and recovery continues with the next file."""

    pass


async def recover_mount(directory: Path, metadata: WriteBehindClient, objects: SliceStore) -> None:
    """Commit or reject all journals and staged writes in a mount's state directory. Safe to repeat.

    Raises CurveError, or OSError if the directory cannot be accessed.
    """
    journals, staged = directory / "journals", directory / "staged"
    await metadata.recover(
        directory, SmallFileUploader(objects, metadata.clock), take_leases=False, exclude=_truncate_unreadable(journals)
    )
    await recover_staged_writes(staged, metadata, objects, exclude=_truncate_unreadable(staged))


def _truncate_unreadable(directory: Path) -> set[str]:
    """Truncate each file in a directory at its first unreadable byte, like any other corruption.

    Returns the names of the files that can be neither read nor truncated. They are treated as missing.
    """
    missing = set()
    for path in directory.iterdir() if directory.exists() else ():
        good = 0
        try:
            with path.open("rb", buffering=0) as file:
                # A read stops short before a bad sector, and the next read fails.
                while data := file.read(MiB):
                    good += len(data)
        except OSError as error:
            if error.errno not in _DISK_ERRNOS:
                raise
            try:
                os.truncate(path, good)
            except OSError as second:
                if second.errno not in _DISK_ERRNOS:
                    raise
                missing.add(path.name)
                good = 0
            _log.error(
                "disk error while reading a lost mount's unsynced writes; data from this offset on is lost",
                path=str(path), offset=good, reason=error.strerror,
            )  # fmt: skip
    return missing


async def recover_staged_writes(
    directory: Path, metadata: MetadataClient, objects: SliceStore, exclude: Container[str] = ()
) -> None:
    """Commit or reject each staging file that a lost mount has left in `directory`, then remove it.

    Call this after the mount's journals have been sent. Files whose names are in `exclude` are treated as missing.
    """
    numbers: defaultdict[int, list[int]] = defaultdict(list)
    for name in os.listdir(directory) if directory.exists() else ():
        if name not in exclude and (found := _NAME.fullmatch(name)):
            numbers[int(found[1])].append(int(found[2]))
    for ino in sorted(numbers):
        # Use one task per file. The metaserver caches the replies until the task ends, so a process that retries this
        # file after a crash continues where this one stopped.
        await asyncio.create_task(_FileRecovery(ino, metadata, objects).recover(directory, sorted(numbers[ino])))


class _FileRecovery:
    """Recovers the staging files of one inode, in order."""

    def __init__(self, ino: int, metadata: MetadataClient, objects: SliceStore) -> None:
        self._ino = ino
        self._metadata = metadata
        self._objects = objects

    async def recover(self, directory: Path, numbers: list[int]) -> None:
        staging_files = [self._open_verified(directory, number) for number in numbers]
        after: dict[int, BaseVersion] = {}
        """The file version that each committed staging file has produced, by its `BaseVersion.tag`."""
        for staging_file in staging_files:
            try:
                base_version, kept_writes = staging_file.base_version, self._metadata.kept_writes
                if kept_writes is not None and kept_writes.has(staging_file.path):
                    raise _RejectedError("the writes were already rejected earlier")
                if base_version is None or base_version[:3] != (self._metadata.session, self._ino, staging_file.number):
                    raise _RejectedError("the file version on which the writes are based is unknown")
                if staging_file.partly_committed:
                    raise _RejectedError("the mount was lost while the writes were partly committed")
                after[base_version.tag(staging_file.written)] = await self._commit(
                    staging_file, after.get(base_version.follows, base_version)
                )
                _log.info("recovered the staged writes of a lost mount", ino=self._ino, bytes=staging_file.written)
            except (_RejectedError, NoSpace) as error:
                _log.error(
                    "rejected the staged writes of a lost mount; see `curve fs kept`",
                    ino=self._ino,
                    bytes=staging_file.written,
                    reason=str(error),
                )
                self._metadata.keep_for_export(staging_file.path)
        for staging_file in reversed(staging_files):
            staging_file.remove()

    def _open_verified(self, directory: Path, number: int) -> StagingFile:
        """Open a staging file and truncate it at its first corrupt write."""
        staging_file, good = StagingFile(directory, self._ino, number), 0
        try:
            for size in staging_file.verify():
                good += size
        except OSError as error:
            if error.errno != errno.EIO:
                raise
            _log.warning(
                "a lost mount's staging file is corrupt; the writes after the corruption are lost",
                ino=self._ino,
                bytes_left=staging_file.size - good,
            )
            staging_file.close()
            file = os.open(directory / f"{self._ino}.{number}", os.O_WRONLY | os.O_CLOEXEC)
            try:
                os.ftruncate(file, good)
            finally:
                os.close(file)
            return StagingFile(directory, self._ino, number)
        return staging_file

    async def _commit(self, staging_file: StagingFile, base_version: BaseVersion) -> BaseVersion:
        """Upload and commit a staging file's writes if the file still has `base_version`, and return its new version.

        Raises _RejectedError if the writes cannot be applied.
        """
        if not base_version.is_known:
            raise _RejectedError(
                "earlier writes are missing, or the file version on which the writes are based is unknown"
            )
        for ranges in batches_of(staging_file):
            slices = await gather_or_undo((self._create_slice(staging_file, *each) for each in ranges), self._undo)
            write = Write(self._ino, slices, staging_file.time)
            command = LateWrite(
                write,
                base_version.version,
                base_version.version_lease,
                base_version.mode,
                base_version.uid,
                base_version.gid,
            )
            try:
                inode = (await self._metadata.execute(self._ino, command, staging_file.request_id(ranges))).inode
            except OSError as error:
                with suppress(CurveError):
                    await self._undo(slices)
                raise _RejectedError(_REASONS.get(error.errno or 0, error.strerror)) from error
            # An unexpected version means that this is the cached reply to a commit that the mount itself had sent.
            if inode is None or not base_version.leads_to(inode, 1):
                raise _RejectedError(_REASONS[errno.ESTALE])
            base_version = base_version.with_inode(inode)
        return base_version

    async def _create_slice(self, staging_file: StagingFile, start: int, end: int) -> Slice:
        if end <= INLINE_LIMIT:
            return Slice(start, end - start, data=staging_file.read(start, end - start))
        return await self._objects.write(self._ino, start, end - start, staging_file.read)

    async def _undo(self, slices: list[Slice]) -> None:
        await self._objects.delete((self._ino, file_slice) for file_slice in slices)
