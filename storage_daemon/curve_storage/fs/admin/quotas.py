"""Trees: directories directly below a file system's root with a quota of their own, exact for all mounts together.

No mount is needed, and all may be repeated. Limits are bytes of data and numbers of files and directories, the tree's
own too; 0 is none. All raise NotFound without the file system, InvalidArgument for a name or limit that cannot be,
and CurveError while the cluster does not answer.
"""

from __future__ import annotations

import asyncio
import errno
import os
from contextlib import suppress
from typing import Final

from curve_storage.client.cluster import Cluster
from curve_storage.errors import AlreadyExists, CurveError, InvalidArgument, NoSpace, NotFound
from curve_storage.fs.admin.lifecycle import administered, collect
from curve_storage.fs.protocol.model import LARGEST, LONGEST_NAME, ROOT, Tree, Usage
from curve_storage.fs.protocol.requests import DeleteTree, GetTree, ListTrees, MakeTree, SetQuota

_COLLECT: Final = 1.0
"""Seconds that a deletion spends on what the tree held."""
_ABSENT: Final = (errno.ENOENT,)


async def create(
    cluster: Cluster, filesystem: str, name: str, *, most_bytes: int, most_files: int = 0, mode: int = 0o777
) -> Usage:
    """It belongs to root. One that exists is left as it is. Raises AlreadyExists where something else has the name,
    NoSpace when the file system may hold no more files."""
    _check_limits(most_bytes, most_files)
    command = MakeTree(_encoded(name), mode & 0o7777, _now(cluster), most_bytes, most_files)
    async with administered(cluster, filesystem) as (_, partitions):
        reply = await partitions.change(ROOT, command, expected=(errno.EEXIST, errno.ENOSPC))
    where = f"{filesystem}/{name}"
    if reply.errno == errno.EEXIST:
        raise AlreadyExists(
            "this exists, and is no tree", where=where, todo="Rename it, make the tree, and move its content there"
        )
    if reply.usage is None:
        raise NoSpace("the file system may hold no more files", where=where, todo=f"See `curve fs quota {filesystem}`")
    return reply.usage


async def usage(cluster: Cluster, filesystem: str, name: str) -> Usage:
    """Raises NotFound."""
    async with administered(cluster, filesystem) as (_, partitions):
        found = (await partitions.ask(ROOT, GetTree(_encoded(name)), expected=_ABSENT)).trees
    if not found:
        raise _missing(filesystem, name)
    return found[0].usage


async def set_quota(
    cluster: Cluster, filesystem: str, name: str, *, most_bytes: int | None, most_files: int | None = None
) -> Usage:
    """None: stays as it is. It may be less than the tree holds. Raises NotFound."""
    _check_limits(most_bytes or 0, most_files or 0)
    async with administered(cluster, filesystem) as (_, partitions):
        reply = await partitions.change(ROOT, SetQuota(most_bytes, most_files, _encoded(name)), expected=_ABSENT)
    if reply.usage is None:
        raise _missing(filesystem, name)
    return reply.usage


async def delete(cluster: Cluster, filesystem: str, name: str) -> None:
    """For good, even while it is in use; a tree that is absent is fine. Its name and its share of the file system's
    quota are free at once. What a second does not suffice for is removed by mounts, or by `administration.collect`."""
    async with administered(cluster, filesystem) as (_, partitions):
        for tree in (await partitions.ask(ROOT, GetTree(_encoded(name)), expected=_ABSENT)).trees:
            await partitions.change(ROOT, DeleteTree(tree.node, _now(cluster)))
    with suppress(CurveError, TimeoutError):  # the store may be out of reach from here: the garbage stays known
        async with asyncio.timeout(3 * _COLLECT):
            await collect(cluster, filesystem, seconds=_COLLECT)


async def usages(cluster: Cluster, filesystem: str) -> dict[str, Usage]:
    """Of all trees, in the order of their names."""
    found: list[Tree] = []
    async with administered(cluster, filesystem) as (_, partitions):
        while page := (await partitions.ask(ROOT, ListTrees(found[-1].node if found else 0))).trees:
            found += page
    return {os.fsdecode(tree.name): tree.usage for tree in sorted(found, key=lambda tree: tree.name)}


async def names(cluster: Cluster, filesystem: str) -> list[str]:
    """Sorted."""
    return list(await usages(cluster, filesystem))


def _encoded(name: str) -> bytes:
    encoded = os.fsencode(name)
    if encoded in (b"", b".", b"..") or b"/" in encoded or b"\0" in encoded or len(encoded) > LONGEST_NAME:
        raise InvalidArgument(
            f"{name!r} is no name of a tree", todo=f"Name a directory directly below the root, in {LONGEST_NAME} bytes"
        )
    return encoded


def _check_limits(*limits: int) -> None:
    for limit in limits:
        if not 0 <= limit <= LARGEST:
            raise InvalidArgument(f"{limit} is no limit", todo=f"Say 0 for none, or a number up to {LARGEST}")


def _now(cluster: Cluster) -> int:
    return int(cluster.clock.wall() * 1e9)


def _missing(filesystem: str, name: str) -> NotFound:
    return NotFound("there is no such tree", where=f"{filesystem}/{name}", todo=f"See `curve fs usage {filesystem}`")
