"""Find files by their paths without mounting the file system."""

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


async def path_of(metadata: MetadataClient, directory: Inode) -> bytes | None:
    """Return a directory's path from the root of the file system, or None if it has just been moved or removed.

    This lists each of its ancestors. Raises OSError if one of them no longer exists.
    """
    path = b""
    while directory.ino != ROOT_INO:
        # A quota directory can be in another partition than its name.
        parent = ROOT_INO if directory.ino == directory.quota_dir else directory.parent
        after = 0
        names: list[bytes] = []
        while not names:
            page = await metadata.query(parent, ListDirectory(parent, after, MAX_PAGE_ITEMS))
            names = [each.name for each in page.entries if each.inode.ino == directory.ino]
            if not names and (page.is_last or not page.entries):
                return None
            after = page.entries[-1].position
        assert page.inode is not None
        path = b"/" + names[0] + path
        directory = page.inode
    return path


async def walk(metadata: MetadataClient, directory: Inode) -> AsyncIterator[Inode]:
    """Yield the inode of each name below a directory."""
    pages = [ListDirectory(directory.ino, 0, MAX_PAGE_ITEMS)]
    while pages:
        page = pages.pop()
        reply = await metadata.query(page.ino, page, expected=(errno.ESTALE,))
        if reply.entries and not reply.is_last:
            pages.append(ListDirectory(page.ino, reply.entries[-1].position, MAX_PAGE_ITEMS))
        for entry in reply.entries:
            if entry.inode.is_directory:
                pages.append(ListDirectory(entry.inode.ino, 0, MAX_PAGE_ITEMS))
            yield entry.inode


async def walk_files(metadata: MetadataClient, root: Inode) -> AsyncIterator[Inode]:
    """Yield `root` if it is a regular file, and all regular files below it if it is a directory."""
    if root.is_file:
        yield root
    elif root.is_directory:
        async for inode in walk(metadata, root):
            if inode.is_file:
                yield inode
