"""Decode the kernel's FUSE requests, pass them to the file system client, and encode the replies.

FUSE node IDs are the file system's own inode numbers, and a handle encodes all that it needs. A new data process
therefore needs no translation table for either.

The kernel *resends* an unanswered request to the next data process, with the same request ID. Every command is
therefore sent with that ID, by which a repeated one gets its original reply instead of running twice.

A handler whose reply has names or attributes first calls `KernelCache.begin`. The result, called `answer` here, records
when the request began, and later determines how long the kernel may cache the reply. It must be taken before the
metadata is requested, so that a change by another mount in between is noticed.

The other helpers are `RecentListings`, which repeats a directory's last listing and must forget it before this mount
changes the directory, and `MovedDirectories`, which tells the kernel about directories that other mounts have moved.
*Staged* writes are those that are still only on the node's disk, and `local_view` adds their effect to an inode.

The kernel also caches the pages of files, and judges them by the size and mtime in replies. That is not always enough
after another mount has written to an open file, so `invalidate_stale_pages` drops them before such a reply is sent.

A mount that may have cached an inode delays the changes of other mounts until it has dropped it. `uncached=True` tells
the metaserver that the kernel will not cache this reply, so that nobody waits on its account.
"""

from __future__ import annotations

import errno
import fcntl
import os
import stat
from collections.abc import Awaitable, Callable
from typing import Any, Final

from msgspec.structs import replace

from curve_storage.fs.client.cache.warmer import CacheWarmer
from curve_storage.fs.client.filesystem import Filesystem, bypasses_cache, may_write
from curve_storage.fs.client.locks import LockManager, run_uninterrupted
from curve_storage.fs.mount import privileges, replies
from curve_storage.fs.mount.directory_statistics import DirectoryStatistics
from curve_storage.fs.mount.kernel_cache import KernelCache
from curve_storage.fs.mount.moved_directories import MovedDirectories
from curve_storage.fs.mount.pending_replies import KernelReply
from curve_storage.fs.mount.recent_listings import RecentListings
from curve_storage.fs.protocol.model import FIRST_POSITION, MAX_INT64, FileLock, Inode
from curve_storage.fs.protocol.requests.attributes import GetInode, SetAttributes, SetXattr
from curve_storage.fs.protocol.requests.base import MAX_PAGE_ITEMS
from curve_storage.fs.protocol.requests.directories import CreateInode, Link, ListDirectory, Lookup, Remove, Rename
from curve_storage.fs.protocol.requests.leases import LEASE_TTL
from curve_storage.fs.protocol.requests.quotas import GetUsage
from curve_storage.fs.protocol.requests.slices import Allocate
from curve_storage.fs.protocol.warmup import XATTR_PREFIX as WARMUP_PREFIX
from curve_storage.fuse import abi, handshake
from curve_storage.fuse.abi import Init, Opcode, SetAttr
from curve_storage.fuse.ops import Buffer, Operations
from curve_storage.fuse.request import Request
from curve_storage.fuse.statistics import SessionStatistics

_DOT, _DOT_DOT = 1, 2
"""The positions of "." and ".." in a directory listing."""
_END_OF_LISTING: Final = FIRST_POSITION
"""A position that no entry follows.

Positions are assigned downwards, so FIRST_POSITION is the highest. If the files a, b and c are created in this order,
they get FIRST_POSITION and the two positions below it. A listing proceeds upwards, and returns c, b and a.
"""
_SHORT_ENTRY: Final = abi.DIRENT.size + 16
"""The bytes that an entry with a name of up to 16 bytes takes in a reply to READDIR."""
_CLEARING: Final = abi.Fallocate.PUNCH_HOLE | abi.Fallocate.ZERO_RANGE
_NAMESPACES: Final = (b"user.", b"trusted.", b"security.", b"system.posix_acl_")
_SECOND_COMMAND: Final = 1 << 61
"""Set in the request ID of a request's second command, which would otherwise get the cached reply to the first.

The result is above the kernel's IDs, and below the IDs with which staged writes are committed.
"""
_SELINUX_LABEL: Final = b"security.selinux"
"""Not supported, because a FUSE mount has one label for all files. `ls -l` then stops requesting it per file."""
_ACL_PREFIX: Final = b"system.posix_acl_"
_MISSING: Final = (errno.ENOENT, errno.ESTALE)
# Use plain integers, because every operation on an enum flag creates a new object.
_MODE: Final = int(SetAttr.MODE)
_UID: Final = int(SetAttr.UID)
_GID: Final = int(SetAttr.GID)
_SIZE: Final = int(SetAttr.SIZE)
_ATIME: Final = int(SetAttr.ATIME)
_MTIME: Final = int(SetAttr.MTIME)
_ATIME_NOW: Final = int(SetAttr.ATIME_NOW)
_MTIME_NOW: Final = int(SetAttr.MTIME_NOW)
_EXPIRE_ONLY: Final = int(Init.HAS_EXPIRE_ONLY)
_KILLPRIV: Final = int(Init.HANDLE_KILLPRIV_V2)
_KEEP_CACHE: Final = int(abi.Open.KEEP_CACHE)
_DIRECT_IO: Final = int(abi.Open.DIRECT_IO)


def _error(number: int) -> OSError:
    return OSError(number, os.strerror(number))


def _names(body: memoryview, start: int = 0) -> list[bytes]:
    """Return the zero-terminated names that begin at `start` in a request. An empty string follows the last one."""
    return bytes(body[start:]).split(b"\0")


def _time(seconds: int, nanoseconds: int) -> int:
    """Return a timestamp in nanoseconds, limited to what an inode can store."""
    return max(-MAX_INT64, min(seconds * 10**9 + nanoseconds, MAX_INT64))


class FilesystemOperations(Operations):
    """The FUSE request handlers of a file system mount. `granted` holds the flags that FUSE_INIT has negotiated."""

    # AUTO_INVAL_DATA makes the kernel drop the pages of a file when its mtime changes, as other mounts can cause.
    init_flags = (handshake.DEFAULT_INIT_FLAGS & ~Init.EXPLICIT_INVAL_DATA) | (
        Init.AUTO_INVAL_DATA | Init.POSIX_LOCKS | Init.FLOCK_LOCKS | Init.POSIX_ACL | Init.DONT_MASK | Init.SETXATTR_EXT
        | Init.DO_READDIRPLUS | Init.CACHE_SYMLINKS | Init.DIRECT_IO_ALLOW_MMAP
        | Init.HANDLE_KILLPRIV_V2 | Init.NO_EXPORT_SUPPORT | Init.HAS_EXPIRE_ONLY
    )  # fmt: skip
    # A handler starts without an asyncio task, which one that never waits does not need.
    run_eagerly = True
    # A slab is a buffer for requests. Writes to an unavailable partition can hold them all, which must not block the
    # other partitions.
    max_extra_slabs = 64
    expected_errnos = frozenset(errno.errorcode) - {errno.EIO}
    # A signal cancels a request only after this many seconds, because programs do not expect EINTR from stat(2). In a
    # healthy cluster, the longest wait is for a dead mount's lease, its right to change a subtree locally, to expire.
    interrupt_delay = LEASE_TTL + 5

    def __init__(
        self, filesystem: Filesystem, cache: KernelCache | None = None, mount_point: str | None = None
    ) -> None:
        self._moved = MovedDirectories(filesystem, mount_point)
        self._cache = cache or KernelCache(filesystem, inherited=False)
        self._listings = RecentListings(filesystem.clock.monotonic, self._cache.is_current)
        self.handlers = HANDLERS
        self.granted = 0
        self.directories = DirectoryStatistics(filesystem)
        disk_cache = filesystem.cache
        self._warmer = None if disk_cache is None else CacheWarmer(disk_cache, filesystem.metadata, filesystem.objects)
        self._files = filesystem
        self._metadata = filesystem.metadata
        self._locks = LockManager(filesystem, self._cache.is_current)

    def on_negotiated(self, flags: int) -> None:
        """Record the flags that FUSE_INIT has negotiated."""
        self.granted = flags
        self._cache.can_expire_names = bool(flags & _EXPIRE_ONLY)

    def statistics_for(self, inode: int) -> SessionStatistics | None:
        return self.directories.find(inode)

    def forget(self, inode: int, lookups: int) -> None:
        self._moved.parents.pop(inode, None)
        self._files.on_forgotten(inode)
        self.directories.on_forgotten(inode)

    def _entry(self, parent: int, name: bytes, inode: Inode, answer: KernelReply) -> bytes:
        """Encode the FUSE reply for a name and its inode.

        `with_mapped_data` raises the block count of a file whose holes may have been filled through mmap(2).
        """
        self.directories.on_sent(inode)
        if inode.is_directory:
            self._moved.parents[inode.ino] = parent
        name_timeout = self._cache.cache_name(parent, name, inode.ino, answer)
        return replies.entry(
            self._files.with_mapped_data(inode), name_timeout, self._cache.cache_attributes(inode, answer)
        )

    def _attributes(self, inode: Inode, answer: KernelReply, *, is_getattr: bool) -> bytes:
        self.directories.on_sent(inode)
        # The kernel must ask again, because such a request is the chance to tell it the new location.
        if inode.is_directory and self._moved.may_have_moved(inode):
            answer.is_cacheable = False
        timeout = self._cache.cache_attributes(inode, answer, is_getattr=is_getattr)
        return replies.attributes(self._files.with_mapped_data(inode), timeout)

    # ---- Names

    async def _lookup(self, request: Request, ino: int, body: memoryview) -> bytes | int:
        name = _names(body)[0]
        answer = self._cache.begin(request)
        if self._listings.lacks(ino, name):
            return errno.ENOENT
        reply = await self._metadata.query(ino, Lookup(ino, name), expected=_MISSING)
        if reply.errno:
            return errno.ENOENT
        inode = self._files.local_view(reply.inode)
        await self._files.invalidate_stale_pages(inode)
        if inode.is_directory:
            await self._moved.before_entry(request.pid, inode)
        return self._entry(ino, name, inode, answer)

    async def _create_inode(
        self, request: Request, parent: int, name: bytes | None, mode: int, umask: int,
        *, device: int = 0, target: bytes = b"", or_open: bool = False,
    ) -> Inode:  # fmt: skip
        now = self._files.now()
        command = CreateInode(parent, name, mode, umask, request.uid, request.gid, now, device, target, or_open)
        self._listings.forget(parent)
        return await self._files.change_inode(parent, command, request.fuse_request_id)

    async def _mknod(self, request: Request, ino: int, body: memoryview) -> bytes:
        mode, device, umask, _ = abi.MKNOD_IN.unpack_from(body)
        name = _names(body, abi.MKNOD_IN.size)[0]
        answer = self._cache.begin(request)
        return self._entry(ino, name, await self._create_inode(request, ino, name, mode, umask, device=device), answer)

    async def _mkdir(self, request: Request, ino: int, body: memoryview) -> bytes:
        mode, umask = abi.MKDIR_IN.unpack_from(body)
        name = _names(body, abi.MKDIR_IN.size)[0]
        answer = self._cache.begin(request)
        inode = await self._create_inode(request, ino, name, stat.S_IFDIR | stat.S_IMODE(mode), umask)
        return self._entry(ino, name, inode, answer)

    async def _symlink(self, request: Request, ino: int, body: memoryview) -> bytes:
        name, target = _names(body)[:2]
        answer = self._cache.begin(request)
        inode = await self._create_inode(request, ino, name, stat.S_IFLNK | 0o777, 0, target=target)
        return self._entry(ino, name, inode, answer)

    async def _create(self, request: Request, ino: int, body: memoryview) -> bytes:
        """Create and open a file.

        Another mount may have created it since the kernel's lookup. Unless it can be opened directly, ESTALE makes the
        kernel look it up again.
        """
        flags, mode, umask, open_flags = abi.CREATE_IN.unpack_from(body)
        name = _names(body, abi.CREATE_IN.size)[0]
        or_open = not flags & os.O_EXCL
        answer = self._cache.begin(request)
        try:
            inode = await self._create_inode(request, ino, name, mode, umask, or_open=or_open)
        except FileExistsError:
            if not or_open:
                raise
            raise _error(errno.ESTALE) from None
        # Only an existing file, which another mount has just created, can have a size here.
        if inode.size and flags & os.O_TRUNC:
            await privileges.before_write(self._files, inode.ino, keeps_setid=not open_flags & abi.OPEN_KILL_SUIDGID)
            cut = SetAttributes(inode.ino, self._files.now(), size=0)
            inode = await self._files.flush_and_execute(request.fuse_request_id | _SECOND_COMMAND, cut)
        opened = self._open_new(request, inode, flags)
        return self._entry(ino, name, inode, answer) + opened

    async def _tmpfile(self, request: Request, ino: int, body: memoryview) -> bytes:
        flags, mode, umask, _ = abi.CREATE_IN.unpack_from(body)
        inode = await self._create_inode(request, ino, None, mode, umask)
        opened = self._open_new(request, inode, flags)
        # Report one link, because the kernel decrements the link count of a temporary file.
        return replies.entry(inode, 0.0, 0.0, links=1) + opened

    def _open_new(self, request: Request, inode: Inode, flags: int) -> bytes:
        handle = self._files.add_handle(request.fuse_request_id, inode, flags)
        return _encode_open_reply(handle, flags, keep=False)

    async def _link(self, request: Request, ino: int, body: memoryview) -> bytes:
        linked = abi.LINK_IN.unpack_from(body)[0]
        name = _names(body, abi.LINK_IN.size)[0]
        answer = self._cache.begin(request)
        self._listings.forget(ino)
        inode = await self._files.change_inode(ino, Link(linked, ino, name, self._files.now()), request.fuse_request_id)
        return self._entry(ino, name, inode, answer)

    async def _unlink(self, request: Request, ino: int, body: memoryview, directory: bool = False) -> bytes:
        command = Remove(ino, _names(body)[0], directory, self._files.now())
        self._listings.forget(ino)
        reply = await self._metadata.execute(ino, command, request.fuse_request_id)
        self._cache.forget((ino, command.name))
        await self._files.on_unlinked(reply.unlinked)
        return b""

    async def _rmdir(self, request: Request, ino: int, body: memoryview) -> bytes:
        return await self._unlink(request, ino, body, directory=True)

    async def _rename(self, request: Request, ino: int, body: memoryview) -> bytes:
        return await self._move(request, ino, abi.LINK_IN.unpack_from(body)[0], _names(body, abi.LINK_IN.size), 0)

    async def _rename2(self, request: Request, ino: int, body: memoryview) -> bytes:
        target, flags, _ = abi.RENAME2_IN.unpack_from(body)
        return await self._move(request, ino, target, _names(body, abi.RENAME2_IN.size), flags)

    async def _move(self, request: Request, source: int, target: int, names: list[bytes], flags: int) -> bytes:
        if flags & ~(abi.RENAME_NOREPLACE | abi.RENAME_EXCHANGE):
            raise _error(errno.EINVAL)
        old_name = names[0]
        new_name = names[1]
        no_replace = bool(flags & abi.RENAME_NOREPLACE)
        exchange = bool(flags & abi.RENAME_EXCHANGE)
        command = Rename(source, old_name, target, new_name, self._files.now(), no_replace, exchange)
        self._listings.forget(source)
        self._listings.forget(target)
        reply = await self._metadata.execute(source, command, request.fuse_request_id)
        moved = self._cache.on_renamed((source, old_name), (target, new_name), exchange=exchange)
        if moved in self._moved.parents:
            self._moved.parents[moved] = target
        await self._files.on_unlinked(reply.unlinked)
        return b""

    async def _readlink(self, request: Request, ino: int, body: memoryview) -> bytes:
        return (await self._files.query_inode(ino, GetInode(ino, uncached=True))).target

    async def _opendir(self, request: Request, ino: int, body: memoryview) -> bytes:
        return abi.OPEN_OUT.pack(0, 0, 0)

    async def _readdir(self, request: Request, ino: int, body: memoryview, plus: bool = False) -> bytes:
        _, after, size = abi.IO_IN_START.unpack_from(body)
        if after >= _END_OF_LISTING:
            return b""
        # Ask for as many entries as fit into the kernel's buffer if their names are short.
        entry_size = _SHORT_ENTRY + (replies.ENTRY_SIZE if plus else 0)
        limit = max(1, min(size // entry_size, MAX_PAGE_ITEMS))
        answer = self._cache.begin(request)
        # `size // abi.DIRENT.size` is the most entries that could fit. A repeated listing omits the attributes
        # (`encode=None`), which the kernel still has.
        if (known := self._listings.find(ino, after, size // abi.DIRENT.size)) is not None:
            page, _ = replies.listing(known, size, plus=plus, encode=None)
            return page
        reply = await self._metadata.query(ino, ListDirectory(ino, after, limit))
        assert reply.inode is not None
        # "." and ".." have the first two positions, so a later page leaves them out.
        dots = [(b".", _DOT, ino, None), (b"..", _DOT_DOT, reply.inode.parent, None)][after:]
        found = [
            (each.name, each.position, each.inode.ino, self._files.local_view(each.inode)) for each in reply.entries
        ]
        if reply.is_last and found:
            # The kernel always asks for the page after the last entry's position. Reporting _END_OF_LISTING as that
            # position lets the check above answer without a query.
            last_name, _, last_ino, last_inode = found[-1]
            found[-1] = (last_name, _END_OF_LISTING, last_ino, last_inode)
        if plus:
            # The kernel adopts these attributes, as after a lookup.
            for _, _, _, inode in found:
                if inode.ino in self._files.files:
                    await self._files.invalidate_stale_pages(inode)
        entries: list[replies.ListingEntry] = [*dots, *found]
        page, count = replies.listing(
            entries, size, plus=plus, encode=lambda name, inode: self._entry(ino, name, inode, answer)
        )
        if answer.is_cacheable:
            self._listings.add(
                ino, answer.since, after, entries[:count], is_last=reply.is_last and count == len(entries)
            )
        return page

    async def _readdirplus(self, request: Request, ino: int, body: memoryview) -> bytes:
        return await self._readdir(request, ino, body, plus=True)

    # ---- Attributes

    async def _getattr(self, request: Request, ino: int, body: memoryview) -> bytes:
        answer = self._cache.begin(request)
        # This is false for a while after an invalidation, so that a mount that keeps changing the inode need not wait
        # for this one each time.
        cached = self._cache.may_cache_getattr(ino)
        inode = await self._files.query_inode(ino, GetInode(ino, uncached=not cached))
        if inode.is_directory:
            await self._moved.before_attributes(request.pid, inode)
        await self._files.invalidate_stale_pages(inode)
        # `announce_version` is true if another mount has changed a file that is open here. The kernel must then adopt
        # this reply, or it would read on with its old size and pages. But it discards the reply if an invalidation of
        # the inode arrives first. The reply is made uncacheable, so that it gives no cause for an invalidation.
        if self._files.announce_version(inode) or not cached:
            answer.is_cacheable = False
        return self._attributes(inode, answer, is_getattr=True)

    async def _setattr(self, request: Request, ino: int, body: memoryview) -> bytes:
        fields = abi.SETATTR_IN.unpack_from(body)
        # `valid` has a bit for each attribute that is to be changed.
        valid, _, _, size, _, atime_s, mtime_s, _, atime_ns, mtime_ns, _, mode, _, uid, gid, _ = fields
        answer = self._cache.begin(request)
        if self.granted & _KILLPRIV:
            # With this flag, the kernel leaves it to the mount to clear the setuid and setgid bits.
            await privileges.before_setattr(self._files, ino, valid, request.uid)
        now = self._files.now()
        atime = _time(atime_s, atime_ns) if valid & _ATIME else None
        mtime = _time(mtime_s, mtime_ns) if valid & _MTIME else None
        command = SetAttributes(
            ino,
            now,
            mode if valid & _MODE else None,
            uid if valid & _UID else None,
            gid if valid & _GID else None,
            size if valid & _SIZE else None,
            now if valid & _ATIME_NOW else atime,
            now if valid & _MTIME_NOW else mtime,
        )
        inode = await self._files.flush_and_execute(request.fuse_request_id, command)
        if self._files.announce_version(inode):
            # Another mount has written to the file. The kernel drops its pages when it sees the mtime change, but from
            # this reply it would adopt the new mtime and keep them. Report a slightly wrong mtime that it may not
            # cache. It then asks again before the next read, sees a change, and drops the pages.
            inode = replace(inode, mtime=inode.mtime - 1)
            answer.is_cacheable = False
        return self._attributes(inode, answer, is_getattr=False)

    async def _getxattr(self, request: Request, ino: int, body: memoryview) -> bytes | int:
        name = _xattr_name(body, abi.XATTR_SIZE.size)
        if self._warmer is not None and name.startswith(WARMUP_PREFIX):
            return _xattr_reply(await self._warmer.serve(ino, name), body)
        if self._cache.has_no_xattrs(ino):
            return errno.ENODATA
        # The kernel caches an ACL, or its absence. Record that before the query too, so that an invalidation that
        # arrives meanwhile is passed on to the kernel.
        if is_acl := name.startswith(_ACL_PREFIX):
            self._cache.on_acl_requested(ino, exists=False)
        value = await self._files.get_xattr(ino, name)
        if is_acl:
            self._cache.on_acl_requested(ino, exists=value is not None)
        return errno.ENODATA if value is None else _xattr_reply(value, body)

    async def _listxattr(self, request: Request, ino: int, body: memoryview) -> bytes:
        if self._cache.has_no_xattrs(ino):
            return _xattr_reply(b"", body)
        listed = await self._files.get_xattr(ino, None) or b""
        # Each name ends with a zero byte, and only root may see the namespace "trusted".
        names = listed.split(b"\0")[:-1]
        visible = [name + b"\0" for name in names if request.uid == 0 or not name.startswith(b"trusted.")]
        return _xattr_reply(b"".join(visible), body)

    async def _setxattr(self, request: Request, ino: int, body: memoryview) -> bytes:
        # The body has a header, an extension if that was negotiated, the name and the value.
        size, flags = abi.SETXATTR_IN.unpack_from(body)
        name_start = abi.SETXATTR_IN.size
        extended_flags = 0
        if self.granted & Init.SETXATTR_EXT:
            extended_flags = abi.SETXATTR_IN_EXT.unpack_from(body, name_start)[0]
            name_start += abi.SETXATTR_IN_EXT.size
        value = bytes(body[len(body) - size :])
        drop_setgid = bool(extended_flags & abi.SETXATTR_ACL_KILL_SGID)
        command = SetXattr(ino, _xattr_name(body, name_start), value, self._files.now(), flags, drop_setgid)
        if command.name.startswith(WARMUP_PREFIX):
            raise _error(errno.EPERM)
        try:
            await self._files.change_inode(ino, command, request.fuse_request_id)
        finally:
            self._cache.on_xattr_set(ino)
        return b""

    async def _removexattr(self, request: Request, ino: int, body: memoryview) -> bytes:
        command = SetXattr(ino, _xattr_name(body, 0), None, self._files.now())
        await self._files.change_inode(ino, command, request.fuse_request_id)
        return b""

    async def _statfs(self, request: Request, ino: int, body: memoryview) -> bytes:
        reply = await self._metadata.query(ino, GetUsage(ino))
        assert reply.usage is not None
        return replies.statfs(reply.usage, reply.store_free)

    # ---- File content

    async def _open(self, request: Request, ino: int, body: memoryview) -> bytes:
        flags = abi.OPEN_IN.unpack_from(body)[0]
        # `keep` says that the file is unchanged since the kernel cached its pages. The size is only a hint for
        # prefetching.
        handle, keep = await self._files.open(request.fuse_request_id, ino, flags, self._cache.recent_size(ino))
        return _encode_open_reply(handle, flags, keep=keep)

    async def read(self, request: Request, inode: int, handle: int, offset: int, size: int) -> Buffer:
        return await self._files.read(inode, offset, size, request.flags)

    async def write(self, request: Request, inode: int, handle: int, offset: int, data: memoryview) -> int:
        # A resent write must be committed at once, which adding O_DIRECT achieves. The previous process may already
        # have staged a copy of it. If this copy were committed later, another mount could see the first and change the
        # data, and this copy would then undo that change.
        flags = request.flags | os.O_DIRECT if request.resent else request.flags
        # WRITE_CACHE marks the writeback of a memory mapping's dirty pages, as opposed to a write(2).
        if request.write_flags & abi.WRITE_CACHE:
            await self._files.write_back(request.fuse_request_id, inode, offset, data, flags)
        else:
            keeps_setid = not request.write_flags & abi.WRITE_KILL_SUIDGID
            await privileges.before_write(self._files, inode, keeps_setid=keeps_setid)
            try:
                await self._files.write(request.fuse_request_id, inode, offset, data, flags, handle)
            except Exception:
                # The kernel has already copied the rejected data into its cached pages.
                self._files.discard_pages(inode)
                raise
            # If the handle bypasses the page cache, the pages that other handles have cached are now outdated.
            await self._files.invalidate_after_write(inode, handle, offset + len(data))
        return len(data)

    async def _flush(self, request: Request, ino: int, body: memoryview) -> bytes:
        handle, _, _, owner = abi.FLUSH_IN.unpack_from(body)
        # close(2) releases the locks even if the flush fails. Compiled code cannot await that in a `finally` block.
        failure: Exception | None = None
        try:
            if may_write(handle):
                await self._files.close(ino, handle)
        except Exception as error:
            failure = error
        await self._locks.on_close(ino, owner)
        if failure is not None:
            raise failure
        return b""

    async def fsync(self, request: Request, inode: int, handle: int, data_only: bool) -> None:
        await self._files.sync(inode, handle)

    async def _fsyncdir(self, request: Request, ino: int, body: memoryview) -> bytes:
        await self._files.sync(ino)
        return b""

    async def release(self, request: Request, inode: int, handle: int) -> None:
        with self._files.using(inode) as file:
            # The mutex ensures that exactly one release is the last, and that no new file lock overtakes it.
            async with file.releasing:
                await self._locks.on_release(inode, handle)
                await self._files.release(inode, handle)
                if inode not in self._files.handles.by_inode:
                    self._locks.on_closed(inode)

    async def fallocate(
        self, request: Request, inode: int, handle: int, offset: int, length: int, mode: abi.Fallocate
    ) -> None:
        if int(mode) & ~int(_CLEARING | abi.Fallocate.KEEP_SIZE):
            raise _error(errno.EOPNOTSUPP)
        clear = bool(mode & _CLEARING)
        keep_size = bool(mode & abi.Fallocate.KEEP_SIZE)
        preallocate = not mode & abi.Fallocate.PUNCH_HOLE
        # Only root keeps the setuid and setgid bits.
        await privileges.before_write(self._files, inode, keeps_setid=not request.uid)
        command = Allocate(inode, offset, length, clear, keep_size, self._files.now(), preallocate)
        await self._files.flush_and_execute(request.fuse_request_id, command)

    async def _lseek(self, request: Request, ino: int, body: memoryview) -> bytes:
        _, offset, whence, _ = abi.LSEEK_IN.unpack_from(body)
        return abi.LSEEK_OUT.pack(await self._files.seek(ino, offset, data=whence == os.SEEK_DATA))

    # ---- Locks

    def _decode_lock(self, body: memoryview) -> tuple[int, int, FileLock]:
        """Decode a lock request into the handle, the lock type and the lock."""
        handle, owner, start, last, kind, pid, flags, _ = abi.LK_IN.unpack_from(body)
        whole = bool(flags & abi.LK_FLOCK)
        return handle, kind, FileLock(self._locks.session, owner, start, last, kind == fcntl.F_WRLCK, whole, pid)

    async def _getlk(self, request: Request, ino: int, body: memoryview) -> bytes:
        _, _, wanted = self._decode_lock(body)
        found = await self._locks.find_conflict(ino, wanted)
        if found is None:
            return abi.LK_OUT.pack(0, 0, fcntl.F_UNLCK, 0)
        # The PID of a process on another node would mean nothing here.
        pid = found.pid if found.session == self._locks.session else 0
        return abi.LK_OUT.pack(found.start, found.last, fcntl.F_WRLCK if found.exclusive else fcntl.F_RDLCK, pid)

    async def _setlk(self, request: Request, ino: int, body: memoryview, wait: bool = False) -> bytes:
        handle, kind, lock = self._decode_lock(body)
        if kind == fcntl.F_UNLCK:
            # An unlock must not be abandoned halfway. Only a SETLKW request can be interrupted, so only that needs
            # protection.
            unlock = self._locks.unlock(ino, lock)
            await (run_uninterrupted(unlock) if wait else unlock)
        elif wait:
            await self._locks.acquire_blocking(ino, handle, lock)
        else:
            await self._locks.acquire_nonblocking(ino, handle, lock)
        return b""

    async def _setlkw(self, request: Request, ino: int, body: memoryview) -> bytes:
        return await self._setlk(request, ino, body, wait=True)


HANDLERS: Final[dict[int, Callable[[Any, Request, int, memoryview], Awaitable[bytes | int]]]] = {
    Opcode.LOOKUP: FilesystemOperations._lookup,
    Opcode.MKNOD: FilesystemOperations._mknod,
    Opcode.MKDIR: FilesystemOperations._mkdir,
    Opcode.SYMLINK: FilesystemOperations._symlink,
    Opcode.CREATE: FilesystemOperations._create,
    Opcode.TMPFILE: FilesystemOperations._tmpfile,
    Opcode.LINK: FilesystemOperations._link,
    Opcode.UNLINK: FilesystemOperations._unlink,
    Opcode.RMDIR: FilesystemOperations._rmdir,
    Opcode.RENAME: FilesystemOperations._rename,
    Opcode.RENAME2: FilesystemOperations._rename2,
    Opcode.READLINK: FilesystemOperations._readlink,
    Opcode.OPENDIR: FilesystemOperations._opendir,
    Opcode.READDIR: FilesystemOperations._readdir,
    Opcode.READDIRPLUS: FilesystemOperations._readdirplus,
    Opcode.GETATTR: FilesystemOperations._getattr,
    Opcode.SETATTR: FilesystemOperations._setattr,
    Opcode.GETXATTR: FilesystemOperations._getxattr,
    Opcode.LISTXATTR: FilesystemOperations._listxattr,
    Opcode.SETXATTR: FilesystemOperations._setxattr,
    Opcode.REMOVEXATTR: FilesystemOperations._removexattr,
    Opcode.STATFS: FilesystemOperations._statfs,
    Opcode.OPEN: FilesystemOperations._open,
    Opcode.FLUSH: FilesystemOperations._flush,
    Opcode.LSEEK: FilesystemOperations._lseek,
    Opcode.GETLK: FilesystemOperations._getlk,
    Opcode.SETLK: FilesystemOperations._setlk,
    Opcode.SETLKW: FilesystemOperations._setlkw,
    Opcode.FSYNCDIR: FilesystemOperations._fsyncdir,
}


def _encode_open_reply(handle: int, flags: int, *, keep: bool) -> bytes:
    """Build the reply to an open, which tells the kernel whether the handle bypasses the page cache.

    Appends bypass it because only the metaserver knows where they land. O_DIRECT handles are marked too: otherwise,
    after a failed extending write, the kernel truncates the file to the size it has cached, which may be out of date.
    """
    open_flags = (_KEEP_CACHE if keep else 0) | (_DIRECT_IO if bypasses_cache(flags) else 0)
    return abi.OPEN_OUT.pack(handle, open_flags, 0)


def _xattr_name(body: memoryview, start: int) -> bytes:
    """Decode an attribute name. Other namespaces are refused, because the kernel checks no permissions for them."""
    name = bytes(body[start : start + 256]).partition(b"\0")[0]
    if not name.startswith(_NAMESPACES) or name == _SELINUX_LABEL:
        raise _error(errno.EOPNOTSUPP)
    return name


def _xattr_reply(value: bytes, body: memoryview) -> bytes:
    """Return the value, or only its size if the caller's buffer size is 0, as getxattr(2) specifies."""
    buffer_size = abi.XATTR_SIZE.unpack_from(body)[0]
    if not buffer_size:
        return abi.XATTR_SIZE.pack(len(value), 0)
    if len(value) > buffer_size:
        raise _error(errno.ERANGE)
    return value
