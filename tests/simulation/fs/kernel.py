"""Simulate the kernel's side of a FUSE connection: the device that a data process reads, and programs' calls.

Like Linux, it resends unanswered requests on demand, serializes changes to each inode, and caches file pages until an
open or a notification invalidates them. It caches no names or attributes, so it sends more requests than Linux, and
every reply is checked. `caching_kernel` adds those caches.
"""

import asyncio
import errno
import fcntl
import itertools
import os
import stat
from collections import deque
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager
from typing import Any, NamedTuple

from curve_storage.fuse import abi
from curve_storage.fuse.abi import Opcode
from tests.simulation.runtime.loop import RUNNING, Killed, Process, ProcessLoop

PAGE = 4096
_OFFERED = sum(abi.Init)
_LARGEST = (1 << 63) - 1


class Seen(NamedTuple):
    """An inode's attributes. `tag` is its group ID, which the creator chose to identify it uniquely."""

    node: int
    tag: int
    mode: int
    size: int
    links: int

    @property
    def is_directory(self) -> bool:
        return stat.S_ISDIR(self.mode)


class Handle(NamedTuple):
    node: int
    number: int
    flags: int


def decode_attributes(reply: bytes, at: int) -> Seen:
    fields = abi.ATTR.unpack_from(reply, at)
    return Seen(fields[0], fields[12], fields[9], fields[1], fields[10])


def decode_listing(reply: bytes) -> Iterator[tuple[bytes, int, int | None]]:
    """Yield the name, the inode number and the offset of each entry in a reply to READDIRPLUS, except "." and "..".

    The offset is None if the entry has no attributes.
    """
    at = 0
    while at < len(reply):
        dirent = at + abi.ENTRY_OUT_HEAD.size + abi.ATTR.size
        node, _, length, _ = abi.DIRENT.unpack_from(reply, dirent)
        name = reply[dirent + abi.DIRENT.size :][:length]
        if name not in (b".", b".."):
            yield name, node, at if abi.ENTRY_OUT_HEAD.unpack_from(reply, at)[0] else None
        at = dirent + abi.DIRENT.size + length + -length % 8


class Device:
    """A mounted /dev/fuse, served by `process`. `on_notice` receives the code and body of each notification."""

    def __init__(self, process: Process, on_notice: Callable[[int, bytes], None]) -> None:
        self._process = process
        self._on_notice = on_notice
        self._uniques = itertools.count(2, 2)
        self._unread: deque[int] = deque()
        self._read: dict[int, None] = {}
        self._requests: dict[int, tuple[tuple[int, ...], bytes, asyncio.Future[tuple[int, bytes]]]] = {}
        self._reader: tuple[ProcessLoop, Callable[[], None]] | None = None
        self._calling: ProcessLoop | None = None
        self._ended = False
        self.runnable: set[int] = set()
        """The threads that have not processed their reply yet."""
        self.traps: list[tuple[frozenset[int], Callable[[], None]]] = []
        """Pairs of opcodes and a callback.

        Each callback runs once, just before the next successful reply to one of them.
        """

    def waiting(self) -> list[str]:
        return [f"{Opcode(head[0]).name} of {head[1]}" for head, _, _ in self._requests.values()]

    async def request(self, opcode: int, node: int, body: bytes, gid: int = 0, pid: int = 0) -> bytes:
        """Send a request to the data process and return the body of its reply.

        Raises:
            OSError: The reply carries an errno.
        """
        unique = next(self._uniques)
        answer = asyncio.get_running_loop().create_future()
        self._requests[unique] = (opcode, node, gid, pid), body, answer
        self._unread.append(unique)
        self._wake()
        error, reply = await answer
        if error:
            raise OSError(error, os.strerror(error))
        return reply

    def end(self) -> None:
        """Simulate an unmount."""
        self._ended = True
        self._wake()

    # --- called by the data process ----------------------------------------------------------------------------------

    def watch(self, loop: ProcessLoop, callback: Callable[[], None] | None) -> None:
        self._reader = None if callback is None else (loop, callback)
        self._wake()

    def is_runnable(self, thread: int) -> bool:
        return RUNNING.process is self._process and thread in self.runnable

    def _wake(self) -> None:
        if self._reader is not None and (self._unread or self._ended) and self._calling is not self._reader[0]:
            self._calling = self._reader[0]
            self._calling.call_soon(self._call)

    def _call(self) -> None:
        self._calling = None
        if self._reader is not None:
            self._reader[1]()
            self._wake()

    def _step(self) -> None:
        if RUNNING.process is not self._process or not self._process.alive:
            raise Killed
        self._process.step()

    def read(self, buffers: Any) -> int:
        self._step()
        if not self._unread:
            raise OSError(errno.ENODEV if self._ended else errno.EAGAIN, "nothing to read")
        unique = self._unread.popleft()
        self._read[unique] = None
        (opcode, node, gid, pid), body, _ = self._requests[unique & ~abi.RESEND_BIT]
        size = abi.IN_HEADER.size + len(body)
        data = abi.IN_HEADER.pack(size, opcode, unique, node, 0, gid, pid, 0, 0) + body
        for buffer in buffers:
            part = data[: len(buffer)]
            data = data[len(buffer) :]
            buffer[: len(part)] = part
        return size

    def write(self, data: bytes) -> int:
        _, error, unique = abi.OUT_HEADER.unpack_from(data)
        if not error and unique in self._read and self._process.alive:
            for trap in [each for each in self.traps if self._requests[unique & ~abi.RESEND_BIT][0][0] in each[0]]:
                self.traps.remove(trap)
                trap[1]()
        self._step()
        body = data[abi.OUT_HEADER.size :]
        if not unique and error == abi.Notify.RESEND:
            self._process.world.counts["requests repeated"] += len(self._read)
            self._unread.extendleft(each | abi.RESEND_BIT for each in reversed(self._read))
            self._read.clear()
            self._wake()
        elif not unique:
            self._on_notice(error, body)
        elif unique not in self._read:
            raise OSError(errno.ENOENT, "nobody waits for it")
        else:
            del self._read[unique]
            self._requests.pop(unique & ~abi.RESEND_BIT)[2].set_result((-error, body))
        return len(data)


def page_span(offset: int, length: int) -> range:
    """Return the offsets of all bytes in the pages of a range. The length 0 means the rest of the file."""
    end = offset + length if length else 1 << 63
    return range(offset - offset % PAGE, end + -end % PAGE)


class Kernel:
    """The system calls of one mount, translated to FUSE requests. A failed call raises OSError.

    The offsets and sizes passed to `read`, `write` and `truncate` must be multiples of PAGE.
    """

    def __init__(self, process: Process) -> None:
        self.device = Device(process, self._notice)
        self._process = process
        self._request = self.device.request
        self._pages: dict[int, dict[int, bytes]] = {}
        """The page cache. A read fills the dictionary that existed when it began, so it cannot undo an invalidation."""
        self._listed: dict[int, Seen] = {}
        """The last attributes that a listing had for each inode."""
        self._held: dict[int, int] = {}
        """For each inode, the number of shared holders of its lock, or -1 if it is held exclusively."""
        self._waiting: list[asyncio.Future[None]] = []
        self._on_unlock: list[Callable[[], None]] = []
        self._offered = _OFFERED
        self._threads = itertools.count(1)

    def _notice(self, code: int, body: bytes) -> None:
        if code == abi.Notify.INVAL_INODE:
            node, offset, length = abi.NOTIFY_INVAL_INODE.unpack(body)
            if offset < 0:
                return
            self._drop_pages(node, page_span(offset, length))
        elif code != abi.Notify.INVAL_ENTRY:
            return
        if not self._process.threaded:
            self._process.world.fail(f"{self._process.name} waits for the kernel, which may be waiting for it")

    def _drop_pages(self, node: int, span: range) -> None:
        self._pages[node] = {at: page for at, page in self._pages.get(node, {}).items() if at not in span}

    @asynccontextmanager
    async def locked(self, *nodes: int, shared: bool = False) -> AsyncIterator[None]:
        """Hold the locks of these inodes."""
        held = self._held
        while any(held.get(node, 0) < 0 if shared else held.get(node, 0) for node in nodes):
            self._waiting.append(asyncio.get_running_loop().create_future())
            await self._waiting[-1]
        for node in nodes:
            held[node] = held.get(node, 0) + 1 if shared else -1
        try:
            yield
        finally:
            for node in nodes:
                held[node] = held[node] - 1 if shared else 0
            callbacks = self._on_unlock
            self._on_unlock = []
            for callback in callbacks:
                callback()
            waiting = self._waiting
            self._waiting = []
            for each in waiting:
                each.set_result(None)

    async def begin(self) -> None:
        high, low = divmod(self._offered, 1 << 32)
        body = abi.INIT_IN.pack(abi.MAJOR, abi.MINOR, 0, low) + abi.INIT_IN_FLAGS2.pack(high)
        await self._request(Opcode.INIT, 0, body)

    # --- names -------------------------------------------------------------------------------------------------------

    async def lookup(self, parent: int, name: bytes) -> Seen:
        async with self.locked(parent, shared=True):
            return decode_attributes(await self._request(Opcode.LOOKUP, parent, name + b"\0"), abi.ENTRY_OUT_HEAD.size)

    async def listing(self, node: int) -> dict[bytes, Seen]:
        """Return the entries of a directory, which must be small enough to fit into one reply."""
        async with self.locked(node, shared=True):
            reply = await self._request(Opcode.READDIRPLUS, node, abi.IO_IN.pack(0, 0, 4 * PAGE, 0, 0, 0, 0))
        found = {}
        for name, child, at in decode_listing(reply):
            if name in found:
                self._process.world.fail(f"{self._process.name} lists {name!r} twice")
            if at is None:
                self._process.world.counts["repeated entries"] += 1
                # The thread that has received the attributes may not have run yet.
                while child not in self._listed:
                    await asyncio.sleep(0.01)
            else:
                self._listed[child] = decode_attributes(reply, at + abi.ENTRY_OUT_HEAD.size)
            found[name] = self._listed[child]
        return found

    async def _change(self, opcode: int, parent: int, body: bytes, *more: int, tag: int = 0) -> bytes:
        async with self.locked(parent, *more):
            return await self._request(opcode, parent, body + b"\0", tag)

    async def mkdir(self, parent: int, name: bytes, tag: int) -> Seen:
        reply = await self._change(Opcode.MKDIR, parent, abi.MKDIR_IN.pack(0o755, 0) + name, tag=tag)
        return decode_attributes(reply, abi.ENTRY_OUT_HEAD.size)

    async def symlink(self, parent: int, name: bytes, tag: int) -> Seen:
        reply = await self._change(Opcode.SYMLINK, parent, name + b"\0there", tag=tag)
        return decode_attributes(reply, abi.ENTRY_OUT_HEAD.size)

    async def create(self, parent: int, name: bytes, tag: int, flags: int) -> tuple[Seen, Handle]:
        body = abi.CREATE_IN.pack(flags | os.O_CREAT, stat.S_IFREG | 0o644, 0, 0) + name
        reply = await self._change(Opcode.CREATE, parent, body, tag=tag)
        seen = decode_attributes(reply, abi.ENTRY_OUT_HEAD.size)
        return seen, self._opened(seen.node, flags, reply[abi.ENTRY_OUT_HEAD.size + abi.ATTR.size :])

    async def create_temporary(self, parent: int) -> Handle:
        """Open a new file with O_TMPFILE."""
        body = abi.CREATE_IN.pack(os.O_RDWR, stat.S_IFREG | 0o644, 0, 0) + b"/"
        reply = await self._change(Opcode.TMPFILE, parent, body)
        node = decode_attributes(reply, abi.ENTRY_OUT_HEAD.size).node
        return self._opened(node, os.O_RDWR, reply[abi.ENTRY_OUT_HEAD.size + abi.ATTR.size :])

    async def link(self, node: int, parent: int, name: bytes) -> None:
        await self._change(Opcode.LINK, parent, abi.LINK_IN.pack(node) + name, node)

    async def remove(self, parent: int, name: bytes, directory: bool) -> None:
        await self._change(Opcode.RMDIR if directory else Opcode.UNLINK, parent, name)

    async def rename(self, parent: int, name: bytes, new_parent: int, new_name: bytes, flags: int) -> None:
        head = abi.RENAME2_IN.pack(new_parent, flags, 0) if flags else abi.LINK_IN.pack(new_parent)
        await self._change(
            Opcode.RENAME2 if flags else Opcode.RENAME, parent, head + name + b"\0" + new_name, new_parent
        )

    async def sync_directory(self, node: int) -> None:
        async with self.locked(node):
            await self._request(Opcode.FSYNCDIR, node, abi.FSYNC_IN.pack(0, 0, 0))

    # --- attributes --------------------------------------------------------------------------------------------------

    async def stat(self, node: int) -> Seen:
        return decode_attributes(await self._request(Opcode.GETATTR, node, bytes(16)), abi.ATTR_OUT_HEAD.size)

    async def _set(self, node: int, valid: int, size: int = 0, mode: int = 0, gid: int = 0) -> None:
        body = abi.SETATTR_IN.pack(valid, 0, 0, size, 0, 0, 0, 0, 0, 0, 0, mode, 0, 0, gid, 0)
        await self._request(Opcode.SETATTR, node, body)

    async def chmod(self, seen: Seen, mode: int) -> None:
        async with self.locked(seen.node):
            await self._set(seen.node, abi.SetAttr.MODE, mode=stat.S_IFMT(seen.mode) | mode)

    async def chgrp(self, node: int, gid: int) -> None:
        async with self.locked(node):
            await self._set(node, abi.SetAttr.GID, gid=gid)

    async def list_xattrs(self, node: int) -> list[bytes]:
        return (await self._request(Opcode.LISTXATTR, node, abi.XATTR_SIZE.pack(PAGE, 0))).split(b"\0")[:-1]

    async def set_xattr(self, node: int, name: bytes, value: bytes) -> None:
        body = abi.SETXATTR_IN.pack(len(value), 0) + abi.SETXATTR_IN_EXT.pack(0, 0) + name + b"\0" + value
        async with self.locked(node):
            await self._request(Opcode.SETXATTR, node, body)

    async def remove_xattr(self, node: int, name: bytes) -> None:
        await self._change(Opcode.REMOVEXATTR, node, name)

    async def truncate(self, node: int, size: int) -> None:
        async with self.locked(node):
            try:
                await self._set(node, abi.SetAttr.SIZE, size=size)
            finally:
                self._pages[node] = {at: page for at, page in self._pages.get(node, {}).items() if at < size}

    # --- open files --------------------------------------------------------------------------------------------------

    async def open(self, node: int, flags: int) -> Handle:
        thread = next(self._threads)
        body = abi.OPEN_IN.pack(flags, 0)
        try:
            reply = await self._request(Opcode.OPEN, node, body, pid=thread)
        except OSError as error:
            if error.errno != errno.ESTALE:
                raise
            reply = await self._request(Opcode.OPEN, node, body, pid=thread)
        return self._opened(node, flags, reply)

    def _opened(self, node: int, flags: int, reply: bytes) -> Handle:
        number, how, _ = abi.OPEN_OUT.unpack(reply)
        if not how & abi.Open.KEEP_CACHE:
            self._pages.pop(node, None)
        return Handle(node, number, flags)

    async def read_through(self, handle: Handle, offset: int, size: int) -> bytes:
        """Read from the data process, bypassing the page cache."""
        body = abi.IO_IN.pack(handle.number, offset, size, 0, 0, handle.flags, 0)
        return await self._request(Opcode.READ, handle.node, body)

    async def write_through(self, handle: Handle, offset: int, data: bytes) -> None:
        async with self.locked(handle.node):
            await self._write(handle, offset, data)

    async def _write(self, handle: Handle, offset: int, data: bytes) -> None:
        body = abi.IO_IN.pack(handle.number, offset, len(data), 0, 0, handle.flags, 0) + data
        await self._request(Opcode.WRITE, handle.node, body)

    async def read(self, handle: Handle, offset: int, size: int) -> bytes:
        if handle.flags & os.O_DIRECT:
            return await self.read_through(handle, offset, size)
        # The shared inode lock stands in for the kernel's page locks.
        async with self.locked(handle.node, shared=True):
            pages = self._pages.setdefault(handle.node, {})
            wanted = range(offset, offset + size, PAGE)
            if all(at in pages for at in wanted):
                self._process.world.counts["reads of pages"] += 1
                return b"".join(pages[at] for at in wanted)
            data = await self.read_through(handle, offset, size)
            pages.update({offset + at: data[at : at + PAGE] for at in range(0, len(data), PAGE)})
            return data

    async def write(self, handle: Handle, offset: int, data: bytes) -> None:
        async with self.locked(handle.node):
            pages = self._pages.setdefault(handle.node, {})
            for at in range(offset, offset + len(data), PAGE):
                pages.pop(at, None)
            await self._write(handle, offset, data)
            if not handle.flags & os.O_DIRECT:
                pages.update({offset + at: data[at : at + PAGE] for at in range(0, len(data), PAGE)})

    async def preallocate(self, handle: Handle, size: int) -> None:
        body = abi.FALLOCATE_IN.pack(handle.number, 0, size, abi.Fallocate.KEEP_SIZE, 0)
        async with self.locked(handle.node):
            await self._request(Opcode.FALLOCATE, handle.node, body)

    async def punch(self, handle: Handle, offset: int, size: int) -> None:
        mode = abi.Fallocate.PUNCH_HOLE | abi.Fallocate.KEEP_SIZE
        async with self.locked(handle.node):
            for at in range(offset, offset + size, PAGE):
                self._pages.get(handle.node, {}).pop(at, None)
            await self._request(
                Opcode.FALLOCATE, handle.node, abi.FALLOCATE_IN.pack(handle.number, offset, size, mode, 0)
            )

    async def sync(self, handle: Handle) -> None:
        async with self.locked(handle.node):
            await self._request(Opcode.FSYNC, handle.node, abi.FSYNC_IN.pack(handle.number, 0, 0))

    async def flush(self, handle: Handle) -> None:
        """Send the FLUSH that close(2) waits for. Each handle acts as a separate process that owns its locks."""
        await self._request(Opcode.FLUSH, handle.node, abi.FLUSH_IN.pack(handle.number, 0, 0, handle.number))

    async def release(self, handle: Handle) -> None:
        await self._request(Opcode.RELEASE, handle.node, abi.RELEASE_IN.pack(handle.number, handle.flags, 0, 0))

    async def lock(self, handle: Handle, kind: int, span: range | None, *, wait: bool = False) -> None:
        """Acquire or release a file lock.

        `kind` is fcntl.F_RDLCK, F_WRLCK or F_UNLCK. `span` is the byte range, or None for flock(2).
        """
        assert kind in (fcntl.F_RDLCK, fcntl.F_WRLCK, fcntl.F_UNLCK)
        start, last, flags = (0, _LARGEST, abi.LK_FLOCK) if span is None else (span.start, span.stop - 1, 0)
        body = abi.LK_IN.pack(handle.number, handle.number, start, last, kind, 1, flags, 0)
        await self._request(Opcode.SETLKW if wait else Opcode.SETLK, handle.node, body)
