"""A range lock that orders the read-modify-write of a block against other mutations of that block.

A write that covers only part of a block reads the block, modifies it and writes it back. An acknowledged mutation that
was applied in between would be lost. Such a write therefore locks its blocks exclusively: it waits for earlier
mutations of them, and later ones wait for it. Whole-block mutations take shared locks, which do not wait for each other
and cost two dictionary operations.

As on any disk, overlapping whole-block writes that are in flight together may be applied in either order. A caller that
needs an order must wait for the first write before it submits the second.
"""

import asyncio


class _Entry:
    """A held or requested lock on the bytes [start, end). `done` is created only when another request has to wait."""

    __slots__ = ("done", "end", "exclusive", "start")

    def __init__(self, start: int, end: int, exclusive: bool) -> None:
        self.start = start
        self.end = end
        self.exclusive = exclusive
        self.done: asyncio.Future[None] | None = None


class RangeLock:
    """Shared and exclusive locks on byte ranges of one volume, granted in order of arrival."""

    def __init__(self) -> None:
        self._entries: dict[int, _Entry] = {}
        self._next = 0
        self.exclusive_count = 0
        """The number of exclusive locks that are held or requested."""

    def acquire_shared(self, start: int, end: int) -> tuple[int, list[asyncio.Future[None]]]:
        """Request a shared lock on the bytes [start, end) for a whole-block mutation.

        Return the key to pass to `release`, and the futures that the caller must await first. Usually there are none.
        """
        key = self._next
        self._next = key + 1
        waits = self._conflicts(start, end, only_exclusive=True) if self.exclusive_count else []
        self._entries[key] = _Entry(start, end, False)
        return key, waits

    def acquire_exclusive(self, start: int, end: int) -> tuple[int, list[asyncio.Future[None]]]:
        """Request an exclusive lock on the bytes [start, end) for a read-modify-write. See `acquire_shared`."""
        key = self._next
        self._next = key + 1
        waits = self._conflicts(start, end, only_exclusive=False)
        self._entries[key] = _Entry(start, end, True)
        self.exclusive_count += 1
        return key, waits

    def release(self, key: int) -> None:
        entry = self._entries.pop(key)
        if entry.exclusive:
            self.exclusive_count -= 1
        if entry.done is not None and not entry.done.done():
            entry.done.set_result(None)

    def __len__(self) -> int:
        return len(self._entries)

    def _conflicts(self, start: int, end: int, *, only_exclusive: bool) -> list[asyncio.Future[None]]:
        # A request waits only for earlier requests, so deadlock is impossible.
        conflicts: list[asyncio.Future[None]] = []
        for entry in self._entries.values():
            if entry.start < end and start < entry.end and (entry.exclusive or not only_exclusive):
                if entry.done is None:
                    entry.done = asyncio.get_running_loop().create_future()
                conflicts.append(entry.done)
        return conflicts
