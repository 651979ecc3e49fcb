"""Find files by their paths without mounting the file system."""

from __future__ import annotations

import errno
import os
from collections.abc import AsyncIterator
from typing import Final

from curve_storage.errors import NotFound
from curve_storage.fs.client.meta.client import MetadataClient
from curve_storage.fs.protocol.model import ROOT_INO, Inode
from curve_storage.fs.protocol.requests.attributes import GetInode
from curve_storage.fs.protocol.requests.base import MAX_PAGE_ITEMS
from curve_storage.fs.protocol.requests.directories import ListDirectory, Lookup

_UNRESOLVED: Final = (errno.ENOENT, errno.ENOTDIR, errno.ESTALE, errno.ENAMETOOLONG, errno.EINVAL)


async def resolve(metadata: MetadataClient, path: str) -> Inode:
    """Return the inode at a path that starts at the root of the file system. Symbolic links are not followed.

    Raises NotFound if it does not exist, and CurveError if the metaservers do not answer.
    """
    inode = (await metadata.query(ROOT_INO, GetInode(ROOT_INO))).inode
    for part in filter(None, os.fsencode(path).split(b"/")):
        if inode is not None:
            inode = (await metadata.query(inode.ino, Lookup(inode.ino, part), expected=_UNRESOLVED)).inode
    if inode is None:
        raise NotFound(
            "the file does not exist",
            where=path,
            todo="Give the path from the root of the file system, without the mount point",
        )
    return inode


async def walk_files(metadata: MetadataClient, root: Inode) -> AsyncIterator[Inode]:
    """Yield `root` if it is a regular file, and all regular files below it if it is a directory."""
    if root.is_file:
        yield root
    pages = [ListDirectory(root.ino, 0, MAX_PAGE_ITEMS)] if root.is_directory else []
    while pages:
        page = pages.pop()
        if entries := (await metadata.query(page.ino, page, expected=(errno.ESTALE,))).entries:
            pages.append(ListDirectory(page.ino, entries[-1].position, MAX_PAGE_ITEMS))
        for entry in entries:
            if entry.inode.is_directory:
                pages.append(ListDirectory(entry.inode.ino, 0, MAX_PAGE_ITEMS))
            elif entry.inode.is_file:
                yield entry.inode
