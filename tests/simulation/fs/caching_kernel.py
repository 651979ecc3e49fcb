"""Simulate Linux's cache of the names and attributes of a FUSE mount.

The model follows fs/fuse in what matters for coherence:

- A reply takes effect when the calling thread runs again, which may be after a later notification. Its timeouts start
  then.
- An invalidation of attributes also voids the replies to LOOKUP, GETATTR and READDIRPLUS that are in progress, but only
  if the kernel already has the inode.
- A check of ownership, as in chmod(2), uses the attributes even if they have expired or have been invalidated.
- An invalidation of a name waits for the lock of its directory, and blocks the thread that sends it meanwhile.
- The first lookup of a name holds that lock. The revalidation of an expired name does not.
- A rename moves a name together with its timeout.
- An invalidation of pages waits for the reads and writes that use them, and writes back the changed ones.
"""

import asyncio
import errno
import itertools
import os
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import partial

from curve_storage.fs.protocol.requests.invalidations import CACHE_SECONDS, HOLD_SECONDS
from curve_storage.fuse import abi
from curve_storage.fuse.abi import Opcode
from tests.simulation.fs.kernel import Handle, Kernel, Seen, decode_attributes, decode_listing, page_span
from tests.simulation.runtime.loop import Process

_NAME_AT = {
    Opcode.MKDIR: abi.MKDIR_IN.size,
    Opcode.CREATE: abi.CREATE_IN.size,
    Opcode.LINK: abi.LINK_IN.size,
    Opcode.SYMLINK: 0,
}
"""For each request that adds a name, the offset of that name in its body."""
_CHANGES_OF_ATTRIBUTES = frozenset({Opcode.WRITE, Opcode.FALLOCATE, Opcode.SETXATTR, Opcode.UNLINK, Opcode.RMDIR})
_ALWAYS = float("inf")
_ALL_PAGES = page_span(0, 0)


@dataclass
class _Name:
    """A dentry. `node` is 0 for a name that is cached as missing."""

    node: int
    until: float


@dataclass
class _Attributes:
    """An inode's attributes. `version` tells when they were last set or invalidated."""

    seen: Seen
    until: float
    version: int


class CachingKernel(Kernel):
    """A kernel whose `resolve` and `cached_stat` answer from the cache for as long as the mount allows it.

    Attributes:
        wake_delays: The seconds that a thread may take to run again after its reply was written.
        may_be_stale_until: The simulated time until which the cache may have a late reply that the leader does not
            know of, because the data process ended before it could report that. ADR 11 allows this.
    """

    def __init__(
        self, process: Process, *, can_expire_names: bool = True, wake_delays: tuple[float, ...] = (0.0,)
    ) -> None:
        super().__init__(process)
        if not can_expire_names:
            self._offered &= ~int(abi.Init.HAS_EXPIRE_ONLY)
        self.wake_delays = wake_delays
        self.may_be_stale_until = 0.0
        self._request = self._request_and_cache
        self._now = process.monotonic
        self._names: dict[tuple[int, bytes], _Name] = {}
        self._attributes: dict[int, _Attributes] = {}
        self._versions = itertools.count(1)
        self._threads = itertools.count(1)
        self._locked_pages: defaultdict[int, list[range]] = defaultdict(list)
        """For each inode, the pages that each request in progress has locked."""
        self._dirty: dict[int, dict[int, tuple[Handle, bytes]]] = {}
        """For each inode, the pages that mappings have changed, by their offsets."""

    # --- calls -------------------------------------------------------------------------------------------------------

    async def resolve(self, node: int, *path: bytes) -> int:
        """Return the inode to which a path leads from the directory `node`."""
        for name in path:
            node = await self._resolve_name(node, name)
            if not node:
                raise FileNotFoundError(errno.ENOENT, "no such name")
        return node

    async def _resolve_name(self, parent: int, name: bytes) -> int:
        key = parent, name
        if (cached := self._names.get(key)) is not None:
            if self._now() < cached.until:
                self._process.world.counts["cached names"] += 1
                return cached.node
            if cached.node and await self._revalidate(parent, name, cached):
                return cached.node
            self._drop(cached)
        async with self.locked(parent, shared=True):
            since = next(self._versions)
            return self._on_entry(parent, name, await self._send(Opcode.LOOKUP, parent, name + b"\0"), 0, since)

    async def _revalidate(self, parent: int, name: bytes, cached: _Name) -> bool:
        since = next(self._versions)
        try:
            reply = await self._send(Opcode.LOOKUP, parent, name + b"\0")
        except OSError:
            return False
        node, name_timeout, timeout = _decode_entry(reply, 0)
        if node == cached.node:
            self._on_attributes(decode_attributes(reply, abi.ENTRY_OUT_HEAD.size), timeout, since)
            cached.until = self._now() + name_timeout
        return node == cached.node

    async def cached_stat(self, node: int) -> Seen:
        cached = self._attributes.get(node)
        if cached is not None and self._now() < cached.until:
            self._process.world.counts["cached attributes"] += 1
            return cached.seen
        return await self.stat(node)

    def last_attributes(self, node: int) -> Seen:
        """Return the attributes that a check of ownership uses."""
        return self._attributes[node].seen

    def store(self, handle: Handle, offset: int, page: bytes) -> None:
        """Change a page through a mapping, of which the mount does not learn."""
        self._loop = asyncio.get_running_loop()
        self._pages.setdefault(handle.node, {})[offset] = page
        self._dirty.setdefault(handle.node, {})[offset] = handle, page

    async def write_back(self, node: int, span: range = _ALL_PAGES) -> None:
        """Send the pages that mappings have changed, as munmap(2) does."""
        dirty = self._dirty.get(node, {})
        for offset, (handle, page) in [(at, dirty.pop(at)) for at in list(dirty) if at in span]:
            body = abi.IO_IN.pack(handle.number, offset, len(page), abi.WRITE_CACHE, 0, 0, 0) + page
            with self.using_pages(handle, page_span(offset, len(page))), suppress(OSError):
                await self._request(Opcode.WRITE, node, body)

    async def open(self, node: int, flags: int) -> Handle:
        handle = await super().open(node, flags)
        self._keep_changed_pages(node)
        return handle

    def _drop_pages(self, node: int, span: range) -> None:
        super()._drop_pages(node, span)
        self._keep_changed_pages(node)

    def _keep_changed_pages(self, node: int) -> None:
        """Undo the drop of pages that have not been written back, which Linux skips."""
        for offset, (_, page) in self._dirty.get(node, {}).items():
            self._pages.setdefault(node, {})[offset] = page

    async def flush(self, handle: Handle) -> None:
        await self.write_back(handle.node)
        await super().flush(handle)

    async def read_through(self, handle: Handle, offset: int, size: int) -> bytes:
        with self.using_pages(handle, page_span(offset, size)):
            return await super().read_through(handle, offset, size)

    async def _write(self, handle: Handle, offset: int, data: bytes) -> None:
        with self.using_pages(handle, page_span(offset, len(data))):
            await super()._write(handle, offset, data)

    @contextmanager
    def using_pages(self, handle: Handle, span: range = _ALL_PAGES) -> Iterator[None]:
        """Keep pages of a file locked, unless the handle bypasses the page cache."""
        self._loop = asyncio.get_running_loop()
        locked = [] if handle.flags & (os.O_DIRECT | os.O_APPEND) else self._locked_pages[handle.node]
        locked.append(span)
        try:
            yield
        finally:
            locked.remove(span)

    def _is_locked(self, node: int, span: range) -> bool:
        return any(each.start < span.stop and span.start < each.stop for each in self._locked_pages[node])

    # --- replies -----------------------------------------------------------------------------------------------------

    async def _send(self, opcode: int, node: int, body: bytes, gid: int = 0, pid: int = 0) -> bytes:
        device = self.device
        thread = next(self._threads)
        device.runnable.add(thread)
        try:
            reply = await device.request(opcode, node, body, gid, thread)
            if delay := self._process.rng.choice(self.wake_delays):
                sender = self._process.loop
                await asyncio.sleep(delay)
                if delay > HOLD_SECONDS - CACHE_SECONDS and not (sender and sender.alive):
                    self.may_be_stale_until = self._process.world.scheduler.time + CACHE_SECONDS
            return reply
        finally:
            device.runnable.discard(thread)

    async def _request_and_cache(self, opcode: int, node: int, body: bytes, gid: int = 0, pid: int = 0) -> bytes:
        since = next(self._versions)
        reply = await self._send(opcode, node, body, gid, pid)
        if opcode == Opcode.LOOKUP:
            self._on_entry(node, body[:-1], reply, 0, since)
        elif opcode == Opcode.READDIRPLUS:
            for name, _, at in decode_listing(reply):
                if at is not None:
                    self._on_entry(node, name, reply, at, since)
        elif opcode in (Opcode.GETATTR, Opcode.SETATTR):
            seconds, nanoseconds, _ = abi.ATTR_OUT_HEAD.unpack_from(reply)
            seen = decode_attributes(reply, abi.ATTR_OUT_HEAD.size)
            self._on_attributes(seen, seconds + nanoseconds / 1e9, since if opcode == Opcode.GETATTR else _ALWAYS)
        elif opcode in _NAME_AT:
            self._on_entry(node, body[_NAME_AT[Opcode(opcode)] :].partition(b"\0")[0], reply, 0, _ALWAYS)
            self._invalidate(node)
        elif opcode in (Opcode.RENAME, Opcode.RENAME2):
            self._on_renamed(node, body, has_flags=opcode == Opcode.RENAME2)
        elif opcode in _CHANGES_OF_ATTRIBUTES:
            self._invalidate(node)
            if opcode in (Opcode.UNLINK, Opcode.RMDIR) and (removed := self._names.pop((node, body[:-1]), None)):
                self._invalidate(removed.node)
        return reply

    def _on_entry(self, parent: int, name: bytes, reply: bytes, at: int, since: float) -> int:
        node, name_timeout, timeout = _decode_entry(reply, at)
        cached = self._names.get((parent, name))
        if cached is None or cached.node != node:
            cached = self._names[parent, name] = _Name(node, 0.0)
        cached.until = self._now() + name_timeout
        if node:
            self._on_attributes(decode_attributes(reply, at + abi.ENTRY_OUT_HEAD.size), timeout, since)
        return node

    def _on_attributes(self, seen: Seen, timeout: float, since: float) -> None:
        cached = self._attributes.get(seen.node)
        if cached is None or cached.version < since:
            self._attributes[seen.node] = _Attributes(seen, self._now() + timeout, next(self._versions))

    def _on_renamed(self, parent: int, body: bytes, *, has_flags: bool) -> None:
        head = abi.RENAME2_IN if has_flags else abi.LINK_IN
        new_parent, *flags = head.unpack_from(body)
        name, new_name, _ = body[head.size :].split(b"\0")
        moved = self._names.pop((parent, name), None)
        replaced = self._names.pop((new_parent, new_name), None)
        if moved is not None:
            self._names[new_parent, new_name] = moved
        if replaced is not None and flags and flags[0] & abi.RENAME_EXCHANGE:
            self._names[parent, name] = replaced
        for node in (parent, new_parent, *(each.node for each in (moved, replaced) if each is not None)):
            self._invalidate(node)

    def _drop(self, name: _Name) -> None:
        self._names = {key: each for key, each in self._names.items() if each is not name}

    def _invalidate(self, node: int) -> None:
        if (cached := self._attributes.get(node)) is not None:
            cached.until, cached.version = 0.0, next(self._versions)

    # --- notifications -----------------------------------------------------------------------------------------------

    def _notice(self, code: int, body: bytes) -> None:
        process = self._process
        if code == abi.Notify.INVAL_INODE and process.threaded:
            node, offset, length = abi.NOTIFY_INVAL_INODE.unpack(body)
            span = page_span(offset, length)
            if offset >= 0 and (self._is_locked(node, span) or any(at in span for at in self._dirty.get(node, ()))):
                self._invalidate(node)
                process.world.counts["blocked drops of pages"] += 1
                process.thread_waits.append(partial(self._drop_pages_later, node, span))
                return
        super()._notice(code, body)
        if code == abi.Notify.INVAL_INODE:
            node = abi.NOTIFY_INVAL_INODE.unpack(body)[0]
            if node not in self._attributes:
                raise FileNotFoundError(errno.ENOENT, "no such inode")
            directory = 0
            apply = partial(self._invalidate, node)
        elif code == abi.Notify.INVAL_ENTRY:
            directory, length, flags = abi.EXPIRE_ENTRY.unpack_from(body)
            apply = partial(self._expire, directory, body[abi.EXPIRE_ENTRY.size :][:length], flags)
        else:
            return
        if process.threaded and (process.thread_waits or self._held.get(directory)):
            process.world.counts["blocked notifications"] += 1
            process.thread_waits.append(partial(self._when_unlocked, directory, apply))
        else:
            apply()

    def _drop_pages_later(self, node: int, span: range, resume: Callable[[], None]) -> None:
        async def drop() -> None:
            await self.write_back(node, span)
            while self._is_locked(node, span):
                await asyncio.sleep(0.003)
            self._drop_pages(node, span)
            resume()

        self._loop.call_soon(lambda: self._loop.create_task(drop()))

    def _when_unlocked(self, directory: int, apply: Callable[[], None], resume: Callable[[], None]) -> None:
        if self._held.get(directory):
            self._on_unlock.append(partial(self._when_unlocked, directory, apply, resume))
        else:
            apply()
            resume()

    def _expire(self, directory: int, name: bytes, flags: int) -> None:
        if (cached := self._names.get((directory, name))) is not None:
            cached.until = 0.0
            self._invalidate(directory)
            # A kernel that does not know the flag ignores it.
            if not (flags & abi.EXPIRE_ONLY and self._offered & abi.Init.HAS_EXPIRE_ONLY):
                del self._names[directory, name]


def _decode_entry(reply: bytes, at: int) -> tuple[int, float, float]:
    """Return the inode number of an entry, and the timeouts of its name and its attributes in seconds."""
    node, _, name_seconds, seconds, name_nanoseconds, nanoseconds = abi.ENTRY_OUT_HEAD.unpack_from(reply, at)
    return node, name_seconds + name_nanoseconds / 1e9, seconds + nanoseconds / 1e9
