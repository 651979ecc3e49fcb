"""Decode the kernel's FUSE requests, pass them to the file system client, and encode the replies.

FUSE node IDs are the file system's own inode numbers (`ino`), and a handle encodes all that it needs. A new data
process therefore needs no translation table for either.

The kernel *resends* an unanswered request to the next data process, with the same request ID. Every command to the
metaserver carries that ID, so that a repeated one gets its original reply instead of running twice.

The kernel caches names and attributes. A handler that returns any follows these steps:

1. `caching = self._cache.begin(request)` notes the time. If another mount changes something from then on, the kernel is
   not allowed to cache the reply, so this must precede the next step.
2. It gets the inode from the metaserver. `local_view` adds the effect of writes that are still only on this node.
3. `self._replies` encodes the inode, with a cache timeout that follows from `caching`.

A mount whose kernel may have cached an inode delays other mounts' changes until it has dropped it. `uncached=True` in a
query tells the metaserver that the kernel will not cache this reply, so that nobody waits on its account.

To *stage* a write is to acknowledge it while it is only on this node's disk, and to *commit* it later. A mount may do
that only while it has the file's *delegation*, which another mount must recall before it reads the file.
`self._files.pages` makes the kernel drop its cached pages of a file when they are outdated.
"""

import errno
import os
import stat
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, Final

from curve_storage.fs.client.filesystem import Filesystem
from curve_storage.fs.client.handle_bits import bypasses_cache, may_write, uses_page_cache
from curve_storage.fs.client.locks import LockManager
from curve_storage.fs.client.page_cache import overlay
from curve_storage.fs.mount import privileges, replies
from curve_storage.fs.mount.directory_statistics import DirectoryStatistics
from curve_storage.fs.mount.kernel_cache import KernelCache
from curve_storage.fs.mount.lock_ops import LockOperations
from curve_storage.fs.mount.metadata_replies import MetadataReplies
from curve_storage.fs.mount.moved_directories import MovedDirectories
from curve_storage.fs.mount.pending_removals import PendingRemovals
from curve_storage.fs.mount.publishing import Publisher
from curve_storage.fs.mount.readdir import DirectoryReader
from curve_storage.fs.mount.recent_listings import RecentListings
from curve_storage.fs.mount.xattr_ops import XattrOperations
from curve_storage.fs.protocol.model import MAX_INT64, Inode
from curve_storage.fs.protocol.requests.attributes import GetInode, SetAttributes
from curve_storage.fs.protocol.requests.directories import CreateInode, Link, Lookup, Remove, Rename
from curve_storage.fs.protocol.requests.leases import LEASE_TTL, EntryName
from curve_storage.fs.protocol.requests.quotas import GetUsage
from curve_storage.fs.protocol.requests.slices import Allocate
from curve_storage.fuse import abi, handshake
from curve_storage.fuse.abi import Init, Opcode, SetAttr
from curve_storage.fuse.ops import Buffer, Operations
from curve_storage.fuse.request import Request
from curve_storage.fuse.statistics import SessionStatistics

_CLEARING: Final = abi.Fallocate.PUNCH_HOLE | abi.Fallocate.ZERO_RANGE
_SECOND_COMMAND: Final = 1 << 61
"""Set in the request ID of a request's second command, which would otherwise get the cached reply to the first.

The result is above the kernel's IDs, and below the IDs with which staged writes are committed.
"""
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
_GETATTR_FH: Final = 1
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

    # AUTO_INVAL_DATA makes the kernel check the attributes before each read(2). Without it, the kernel would go on
    # reading outdated pages while this process is frozen or being replaced.
    init_flags = (handshake.DEFAULT_INIT_FLAGS & ~Init.EXPLICIT_INVAL_DATA) | (
        Init.AUTO_INVAL_DATA | Init.POSIX_LOCKS | Init.FLOCK_LOCKS | Init.POSIX_ACL | Init.DONT_MASK | Init.SETXATTR_EXT
        | Init.DO_READDIRPLUS | Init.CACHE_SYMLINKS | Init.DIRECT_IO_ALLOW_MMAP
        | Init.HANDLE_KILLPRIV_V2 | Init.NO_EXPORT_SUPPORT | Init.HAS_EXPIRE_ONLY | Init.ALLOW_IDMAP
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
        """Tells the kernel the new location of directories that other mounts have moved."""
        self._cache = cache or KernelCache(filesystem, inherited=False)
        self._listings = RecentListings(filesystem.clock.monotonic, self._cache.is_current)
        """The last listing of each directory, which must be forgotten before this mount changes the directory."""
        self.handlers = HANDLERS
        self.granted = 0
        self.directories = DirectoryStatistics(filesystem)
        self._files = filesystem
        self._metadata = filesystem.metadata
        self._locks = LockManager(filesystem)
        self._publisher = Publisher(filesystem)
        self._replies = MetadataReplies(filesystem, self._cache, self._moved, self.directories)
        self._removals = PendingRemovals(filesystem, self._cache)
        self.reader = DirectoryReader(filesystem, self._cache, self._listings, self._replies, self._removals)
        self.xattrs = XattrOperations(filesystem, self._cache)
        self.locks = LockOperations(self._locks)

    def on_negotiated(self, flags: int) -> None:
        """Record the flags that FUSE_INIT has negotiated."""
        self.granted = flags
        self._cache.names.can_expire = bool(flags & _EXPIRE_ONLY)
        self.xattrs.has_extended_header = bool(flags & Init.SETXATTR_EXT)

    def statistics_for(self, inode: int) -> SessionStatistics | None:
        return self.directories.find(inode)

    def forget(self, inode: int, lookups: int) -> None:
        self._moved.parents.pop(inode, None)
        self._files.on_forgotten(inode)
        self.directories.on_forgotten(inode)

    # ---- Names

    async def _lookup(self, request: Request, ino: int, body: memoryview) -> bytes | int:
        name = _names(body)[0]
        caching = self._cache.begin(request)
        if self._listings.lacks(ino, name):
            return errno.ENOENT
        reply = await self._metadata.query(ino, Lookup(ino, name), expected=_MISSING)
        if reply.errno:
            return errno.ENOENT
        inode = self._files.local_view(reply.inode)
        await self._removals.before_attributes(inode, caching)
        await self._files.pages.drop_if_stale(inode)
        if inode.is_directory:
            await self._moved.before_entry(request.pid, inode)
        return self._replies.entry(ino, name, inode, caching)

    async def _create_inode(
        self, request: Request, parent: int, name: bytes | None, mode: int, umask: int,
        *, device: int = 0, target: bytes = b"", or_open: bool = False, flags: int = os.O_RDONLY,
    ) -> Inode:  # fmt: skip
        """Create an inode. A file that is also opened with `flags` for writing may be delegated at the same time."""
        now = self._files.now()
        command = CreateInode(parent, name, mode, umask, request.uid, request.gid, now, device, target, or_open)
        may_stage = flags & os.O_ACCMODE != os.O_RDONLY and not flags & (os.O_DSYNC | os.O_DIRECT)
        if may_stage and self._files.expects_writes:
            command.delegate_to = self._metadata.session
        self._listings.forget(parent)
        return await self._files.change_inode(parent, command, request.fuse_request_id)

    async def _mknod(self, request: Request, ino: int, body: memoryview) -> bytes:
        mode, device, umask, _ = abi.MKNOD_IN.unpack_from(body)
        name = _names(body, abi.MKNOD_IN.size)[0]
        caching = self._cache.begin(request)
        return self._replies.entry(
            ino, name, await self._create_inode(request, ino, name, mode, umask, device=device), caching
        )

    async def _mkdir(self, request: Request, ino: int, body: memoryview) -> bytes:
        mode, umask = abi.MKDIR_IN.unpack_from(body)
        name = _names(body, abi.MKDIR_IN.size)[0]
        caching = self._cache.begin(request)
        inode = await self._create_inode(request, ino, name, stat.S_IFDIR | stat.S_IMODE(mode), umask)
        return self._replies.entry(ino, name, inode, caching)

    async def _symlink(self, request: Request, ino: int, body: memoryview) -> bytes:
        name, target = _names(body)[:2]
        caching = self._cache.begin(request)
        inode = await self._create_inode(request, ino, name, stat.S_IFLNK | 0o777, 0, target=target)
        return self._replies.entry(ino, name, inode, caching)

    async def _create(self, request: Request, ino: int, body: memoryview) -> bytes:
        """Create and open a file.

        Another mount may have created it since the kernel's lookup. Unless it can be opened directly, ESTALE makes the
        kernel look it up again.
        """
        flags, mode, umask, open_flags = abi.CREATE_IN.unpack_from(body)
        name = _names(body, abi.CREATE_IN.size)[0]
        or_open = not flags & os.O_EXCL
        caching = self._cache.begin(request)
        try:
            inode = await self._create_inode(request, ino, name, mode, umask, or_open=or_open, flags=flags)
        except FileExistsError:
            if not or_open:
                raise
            raise _error(errno.ESTALE) from None
        # The mount learns the inode number only from the reply, so it may have missed an earlier notice that another
        # mount has changed the file. Fetch the inode again, unless a delegation or the cache's state rules that out.
        if not (inode.delegated_to or self._cache.is_current(caching.since)):
            with self._files.using(inode.ino):
                inode = await self._files.query_inode(inode.ino, GetInode(inode.ino))
        # Only a file that another mount has just created or written can have a size here.
        if inode.size and flags & os.O_TRUNC:
            await privileges.before_write(self._files, inode.ino, keeps_setid=not open_flags & abi.OPEN_KILL_SUIDGID)
            truncation = SetAttributes(inode.ino, self._files.now(), size=0)
            inode = await self._files.flush_and_execute(request.fuse_request_id | _SECOND_COMMAND, truncation)
        opened = self._open_new(request, inode, flags, caching.since)
        self._files.files[inode.ino].opened_as = EntryName(ino, name)
        return self._replies.entry(ino, name, inode, caching) + opened

    async def _tmpfile(self, request: Request, ino: int, body: memoryview) -> bytes:
        flags, mode, umask, _ = abi.CREATE_IN.unpack_from(body)
        requested_at = self._files.clock.monotonic()
        inode = await self._create_inode(request, ino, None, mode, umask, flags=flags)
        opened = self._open_new(request, inode, flags, requested_at)
        # Report one link, because the kernel decrements the link count of a temporary file.
        return replies.entry(inode, 0.0, 0.0, links=1) + opened

    def _open_new(self, request: Request, inode: Inode, flags: int, requested_at: float) -> bytes:
        handle, _ = self._files.add_handle(request.fuse_request_id, inode, flags, inode.size)
        # A resent request gets the original reply, whose delegation may have ended since.
        if inode.delegated_to and not request.resent:
            self._files.files[inode.ino].delegation.on_confirmed(requested_at)
        return _encode_open_reply(handle, flags, keep_pages=False)

    async def _link(self, request: Request, ino: int, body: memoryview) -> bytes:
        linked = abi.LINK_IN.unpack_from(body)[0]
        name = _names(body, abi.LINK_IN.size)[0]
        # As for a rename, the data must be stored before the name.
        await self._files.flush_for_new_name(linked)
        caching = self._cache.begin(request)
        self._listings.forget(ino)
        inode = await self._files.change_inode(ino, Link(linked, ino, name, self._files.now()), request.fuse_request_id)
        return self._replies.entry(ino, name, inode, caching)

    async def _unlink(self, request: Request, ino: int, body: memoryview, directory: bool = False) -> bytes:
        command = Remove(ino, _names(body)[0], directory, self._files.now())
        self._listings.forget(ino)
        unlinked = await self._removals.execute(request, command)
        self._cache.names.forget((ino, command.name))
        await self._files.on_unlinked(unlinked)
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
        await self._prepare_rename(source, old_name)
        if exchange:
            await self._prepare_rename(target, new_name)
        command = Rename(source, old_name, target, new_name, self._files.now(), no_replace, exchange)
        self._listings.forget(source)
        self._listings.forget(target)
        unlinked = await self._removals.execute(request, command)
        moved = self._cache.on_renamed((source, old_name), (target, new_name), exchange=exchange)
        if moved in self._moved.parents:
            self._moved.parents[moved] = target
        await self._files.on_unlinked(unlinked)
        return b""

    async def _prepare_rename(self, parent: int, name: bytes) -> None:
        """Commit the writes to what is being renamed, so that the new name never refers to incomplete data."""
        # The kernel has just looked up the name, and `parents` has every directory that the kernel knows. A known
        # inode that is not in `parents` is therefore not a directory.
        ino = self._cache.names.inode_of((parent, name))
        await self._publisher.prepare(parent, name, is_known_file=ino != 0 and ino not in self._moved.parents)

    async def _readlink(self, request: Request, ino: int, body: memoryview) -> bytes:
        return (await self._files.query_inode(ino, GetInode(ino, uncached=True))).target

    async def _opendir(self, request: Request, ino: int, body: memoryview) -> bytes:
        return abi.OPEN_OUT.pack(0, 0, 0)

    # ---- Attributes

    async def _getattr(self, request: Request, ino: int, body: memoryview) -> bytes:
        caching = self._cache.begin(request)
        # The kernel names a handle when it checks the attributes before a read, and not for stat(2). It would drop its
        # pages if it saw the new mtime of its own writes. To avoid that, `postpone_drop` may make it discard this
        # reply.
        if body and body[0] & _GETATTR_FH and (ignored := self._files.pages.postpone_drop(ino)) is not None:
            return replies.attributes(ignored, 0.0)
        # An inode that another mount keeps changing is not cached for a while, so that those changes need not wait.
        # Those of an open file wait in any case.
        may_cache = ino in self._files.handles.by_inode or self._cache.may_cache_getattr(ino)
        inode = await self._files.query_inode(ino, GetInode(ino, uncached=not may_cache))
        await self._removals.before_attributes(inode, caching)
        if inode.is_directory:
            await self._moved.before_attributes(request.pid, inode)
        await self._files.pages.drop_if_stale(inode)
        if not may_cache:
            caching.is_cacheable = False
        return self._replies.attributes(inode, caching, is_getattr=True)

    async def _setattr(self, request: Request, ino: int, body: memoryview) -> bytes:
        fields = abi.SETATTR_IN.unpack_from(body)
        # `valid` has a bit for each attribute that is to be changed.
        valid, _, _, size, _, atime_s, mtime_s, _, atime_ns, mtime_ns, _, mode, _, uid, gid, _ = fields
        caching = self._cache.begin(request)
        if self.granted & _KILLPRIV:
            # With this flag, the kernel leaves it to the mount to clear the setuid and setgid bits.
            await privileges.before_setattr(self._files, ino, valid, request)
        now = self._files.now()
        atime = _time(atime_s, atime_ns) if valid & _ATIME else None
        mtime = _time(mtime_s, mtime_ns) if valid & _MTIME else None
        command = SetAttributes(
            ino,
            now,
            mode=mode if valid & _MODE else None,
            uid=uid if valid & _UID else None,
            gid=gid if valid & _GID else None,
            size=size if valid & _SIZE else None,
            atime=now if valid & _ATIME_NOW else atime,
            mtime=now if valid & _MTIME_NOW else mtime,
        )
        inode = await self._files.flush_and_execute(request.fuse_request_id, command)
        # Dropping outdated pages here could deadlock with a truncation. Leave it to the GETATTR before the next read.
        if not self._files.pages.is_current(ino):
            caching.is_cacheable = False
        # Give `pages` a way to wait until the kernel has processed this reply, which has the newest size.
        self._files.pages.on_setattr(ino, partial(self._cache.wait_until_processed, caching))
        return self._replies.attributes(inode, caching, is_getattr=False)

    async def _statfs(self, request: Request, ino: int, body: memoryview) -> bytes:
        reply = await self._metadata.query(ino, GetUsage(ino))
        assert reply.usage is not None
        return replies.statfs(reply.usage, reply.store_free)

    # ---- File content

    async def _open(self, request: Request, ino: int, body: memoryview) -> bytes:
        flags = abi.OPEN_IN.unpack_from(body)[0]
        name = self._cache.names.find(ino)
        handle, keep_pages = await self._files.open(
            request.fuse_request_id, ino, flags, self._cache.recent_size(ino), self._cache.cached_size(ino)
        )
        if name is not None:
            self._files.files[ino].opened_as = name
        return _encode_open_reply(handle, flags, keep_pages=keep_pages)

    async def read(self, request: Request, inode: int, handle: int, offset: int, size: int) -> Buffer:
        pages = self._files.pages
        pages.on_used(inode, handle)
        # This read may refill pages that a write in progress has changed and that were dropped since. The data of such
        # writes is therefore collected both before and after the read, and laid over the result.
        written = pages.unanswered_data(inode, handle, offset, size)
        with pages.reading(inode, handle, offset) as read:
            data = await self._files.read(inode, offset, size, request.flags)
        # The kernel takes the end of the first short reply for the file's size, so the read that has the real end of
        # the file must be answered first.
        if not data:
            await read.wait_for_lower_reads()
        written += pages.unanswered_data(inode, handle, offset, size)
        return overlay(data, offset, written) if written else data

    async def write(self, request: Request, inode: int, handle: int, offset: int, data: memoryview) -> int:
        # Repeating an ordinary write stores the same bytes again, but repeating an append would duplicate them. So only
        # acknowledge an append that the previous process has already staged.
        if request.resent and request.fuse_request_id == self._files.handles.inherited_appends.get(inode):
            return len(data)
        # Adding O_DIRECT commits a resent write before it is answered. Otherwise this could happen:
        # 1. The previous process stores the write on the node's disk, and dies before it answers.
        # 2. This process stores the resent write there as a second copy, and answers.
        # 3. The first copy is committed. Another mount sees it, and overwrites it.
        # 4. The second copy is committed, which undoes the other mount's newer write.
        flags = request.flags | os.O_DIRECT if request.resent else request.flags
        # WRITE_CACHE marks the writeback of a memory mapping's dirty pages, as opposed to a write(2).
        is_write_back = bool(request.write_flags & abi.WRITE_CACHE)
        with self._files.pages.writing(inode, offset, data, is_cached=is_write_back or uses_page_cache(handle)):
            if is_write_back:
                await self._files.write_back(request.fuse_request_id, inode, offset, data, flags)
                return len(data)
            keeps_setid = not request.write_flags & abi.WRITE_KILL_SUIDGID
            await privileges.before_write(self._files, inode, keeps_setid=keeps_setid)
            try:
                await self._files.write(request.fuse_request_id, inode, offset, data, flags, handle)
            except Exception:
                # The kernel has already copied the rejected data into its cached pages.
                self._files.pages.discard(inode)
                raise
            await self._files.pages.after_write(inode, handle, offset + len(data))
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
        await privileges.before_fallocate(self._files, inode, request)
        command = Allocate(inode, offset, length, clear, keep_size, self._files.now(), preallocate)
        await self._files.flush_and_execute(request.fuse_request_id, command)

    async def _lseek(self, request: Request, ino: int, body: memoryview) -> bytes:
        _, offset, whence, _ = abi.LSEEK_IN.unpack_from(body)
        return abi.LSEEK_OUT.pack(await self._files.seek(ino, offset, data=whence == os.SEEK_DATA))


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
    Opcode.GETATTR: FilesystemOperations._getattr,
    Opcode.SETATTR: FilesystemOperations._setattr,
    Opcode.STATFS: FilesystemOperations._statfs,
    Opcode.OPEN: FilesystemOperations._open,
    Opcode.FLUSH: FilesystemOperations._flush,
    Opcode.LSEEK: FilesystemOperations._lseek,
    Opcode.FSYNCDIR: FilesystemOperations._fsyncdir,
    Opcode.READDIR: lambda ops, request, ino, body: ops.reader.read(request, ino, body, plus=False),
    Opcode.READDIRPLUS: lambda ops, request, ino, body: ops.reader.read(request, ino, body, plus=True),
    Opcode.GETXATTR: lambda ops, request, ino, body: ops.xattrs.getxattr(request, ino, body),
    Opcode.LISTXATTR: lambda ops, request, ino, body: ops.xattrs.listxattr(request, ino, body),
    Opcode.SETXATTR: lambda ops, request, ino, body: ops.xattrs.setxattr(request, ino, body),
    Opcode.REMOVEXATTR: lambda ops, request, ino, body: ops.xattrs.removexattr(request, ino, body),
    Opcode.GETLK: lambda ops, request, ino, body: ops.locks.getlk(ino, body),
    Opcode.SETLK: lambda ops, request, ino, body: ops.locks.setlk(ino, body, wait=False),
    Opcode.SETLKW: lambda ops, request, ino, body: ops.locks.setlk(ino, body, wait=True),
}


def _encode_open_reply(handle: int, flags: int, *, keep_pages: bool) -> bytes:
    """Build the reply to an open, which tells the kernel whether the handle bypasses the page cache.

    Appends bypass it because only the metaserver knows where they land. O_DIRECT handles are marked too: otherwise,
    after a failed extending write, the kernel truncates the file to the size it has cached, which may be out of date.
    """
    open_flags = (_KEEP_CACHE if keep_pages else 0) | (_DIRECT_IO if bypasses_cache(flags) else 0)
    return abi.OPEN_OUT.pack(handle, open_flags, 0)
