"""Keep a rename from publishing a file whose writes are still on this node, or have been dropped.

A program replaces a file or a directory safely by writing a new one and renaming it. The data must be stored before the
name, because a failure of this node would otherwise leave an incomplete file in place of the old one.

The metaserver refuses a new name for a file that has `Inode.write_error`. This module adds what only this node knows,
and covers the files below a directory. An inode does not record its paths, so those files are found by listing the
tree. That happens only if the quota directory has a file that may be mapped for writing, or that has lost writes.

Writes can be on this node in two forms: *staged* on its disk and already acknowledged, or in the kernel's dirty pages
of a memory *mapping*. They are *dropped*, or lost, if their upload or commit fails permanently. A *quota directory* is
a directory directly below the root that has its own quota, such as that of a PVC. Every inode records its own, so
*nearby* files, those in the same quota directory, are cheap to find. `ino >> INO_BITS` is the metadata partition of an
inode.
"""

import errno
import os
from typing import Final

from curve_storage.fs.admin import paths
from curve_storage.fs.client.filesystem import Filesystem
from curve_storage.fs.client.open_file import OpenFile
from curve_storage.fs.protocol.model import INO_BITS, Inode
from curve_storage.fs.protocol.requests.attributes import PeekInode
from curve_storage.fs.protocol.requests.directories import Lookup
from curve_storage.fs.protocol.requests.slices import HasWriteErrors
from curve_storage.telemetry import logs
from curve_storage.units import KiB

_MISSING: Final = (errno.ENOENT, errno.ESTALE)
_BYTES_PER_ENTRY: Final = 128 * KiB
"""Fetching this much of a file again costs at least as much as listing one entry of a tree."""
_MAX_LISTED_ENTRIES: Final = 4096
"""The most entries that are listed in order to spare the cached pages of files outside a directory."""

_log = logs.get("files")


class Publisher:
    """Prepares the renames of one mount."""

    def __init__(self, filesystem: Filesystem) -> None:
        self._files = filesystem
        self._metadata = filesystem.metadata
        self._quota_dirs: dict[int, int | None] = {}
        """The quota directory of each inode that has lost writes on this node, or None if it is no file any more."""

    async def prepare(self, parent: int, name: bytes, *, is_known_file: bool) -> None:
        """Commit the writes to the file with this name, or to the files below it. Raise OSError if any were dropped.

        `is_known_file` means that the name is not that of a directory.
        """
        files = self._files
        if is_known_file and not (files.write_errors.list_inodes() or files.may_have_unsent_writes()):
            return
        inode = (await self._metadata.query(parent, Lookup(parent, name), expected=_MISSING)).inode
        if inode is None:
            return
        if inode.is_file:
            await files.flush_for_new_name(inode.ino)
        # A quota directory cannot be renamed.
        elif inode.is_directory and inode.ino != inode.quota_dir:
            await self._flush_below(inode)
            if await self._has_write_errors_nearby(inode):
                await self._raise_write_errors_below(inode)

    async def _flush_below(self, directory: Inode) -> None:
        """Commit the mapped pages of the files that may be below a directory, and all nearby files' staged writes."""
        nearby = [file for file in self._files.files.values() if _may_be_in_quota_dir_of(file, directory)]
        mapped = [file for file in nearby if self._files.may_be_mapped(file.ino)]
        for ino in await self._select_below(directory, mapped):
            await self._files.flush_with_mappings(ino)
        for file in nearby:
            if file.staging_files:
                await self._files.flush(file.ino)

    async def _select_below(self, directory: Inode, files: list[OpenFile]) -> list[int]:
        """Return those of the files that are below a directory, or all if finding that out is not worthwhile.

        Writing back a mapping empties the file's page cache, which should not happen to a database elsewhere in the
        quota directory. But finding out means listing the tree. So the listing is given up when it has cost as much as
        fetching the files again would.
        """
        inos = {file.ino for file in files}
        # The size of a file is unknown if an earlier data process has opened it, and this one has not used it yet.
        known = [file.local_view(file.content.inode) for file in files if file.content.inode is not None]
        budget = min(sum(inode.size for inode in known) // _BYTES_PER_ENTRY, _MAX_LISTED_ENTRIES)
        if not budget:
            return sorted(inos)
        below = set()
        async for inode in paths.walk(self._metadata, directory):
            if inode.ino in inos:
                below.add(inode.ino)
            budget -= 1
            if budget < 0:
                return sorted(inos)
        return sorted(below)

    async def _has_write_errors_nearby(self, directory: Inode) -> bool:
        """Return whether a file in the same quota directory may have lost writes, on any node."""
        inos = self._files.write_errors.list_inodes()
        self._quota_dirs = {ino: quota_dir for ino, quota_dir in self._quota_dirs.items() if ino in inos}
        for ino in sorted(inos):
            if ino >> INO_BITS == directory.ino >> INO_BITS and await self._is_file_in(ino, directory.quota_dir):
                return True
        return (await self._metadata.query(directory.ino, HasWriteErrors(directory.quota_dir))).found

    async def _is_file_in(self, ino: int, quota_dir: int) -> bool:
        """Return whether an inode is an existing file of a quota directory."""
        # Skip an inode that is known to be elsewhere or gone. Otherwise one tenant's files with lost writes would cost
        # the other tenants a query for each rename.
        if self._quota_dirs.get(ino, quota_dir) != quota_dir:
            return False
        inode = (await self._metadata.query(ino, PeekInode(ino))).inode
        if inode is None or not inode.is_file or not (inode.links or ino in self._files.handles.by_inode):
            self._quota_dirs[ino] = None
            return False
        self._quota_dirs[ino] = inode.quota_dir
        return inode.quota_dir == quota_dir

    async def _raise_write_errors_below(self, directory: Inode) -> None:
        async for inode in paths.walk_files(self._metadata, directory):
            try:
                await self._files.write_errors.raise_for_new_name(inode.ino)
                if inode.write_error:
                    raise OSError(inode.write_error, os.strerror(inode.write_error))
            except OSError:
                _log.warning(
                    "refusing to rename a directory, because a file in it has lost writes; delete or rewrite that file",
                    directory=directory.ino, ino=inode.ino,
                )  # fmt: skip
                raise


def _may_be_in_quota_dir_of(file: OpenFile, directory: Inode) -> bool:
    inode = file.content.inode
    is_in_partition = file.ino >> INO_BITS == directory.ino >> INO_BITS
    return is_in_partition and (inode is None or inode.quota_dir == directory.quota_dir)
