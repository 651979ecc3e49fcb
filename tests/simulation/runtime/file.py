"""A file on a simulated disk, with its cached pages, durable pages and unsynced writes."""

import random
from typing import Final

PAGE: Final = 4096
SECTOR: Final = 512
ZEROS: Final = bytes(PAGE)


class File:
    def __init__(self) -> None:
        self.pages: dict[int, bytes] = {}
        self.size = 0
        self.durable: dict[int, bytes] = {}
        self.durable_size = 0
        self.unsynced: list[tuple[int, bytes]] = []
        self.errors = 0
        """The number of failed writebacks. `told` records whether the last one was reported."""
        self.told = True
        self.lost: set[int] = set()
        """Pages that are marked clean although the cache is newer than the disk."""

    def __deepcopy__(self, memo: object) -> File:
        """Copy the file for `copy.deepcopy` of a disk. Pages are immutable, so the copies share them."""
        twin = File()
        twin.size = self.size
        twin.durable_size = self.durable_size
        twin.errors = self.errors
        twin.told = self.told
        twin.pages = dict(self.pages)
        twin.durable = dict(self.durable)
        twin.unsynced = list(self.unsynced)
        twin.lost = set(self.lost)
        return twin

    def read(self, offset: int, length: int) -> bytes:
        length = max(0, min(length, self.size - offset))
        first, last = offset // PAGE, (offset + length - 1) // PAGE
        if not length:
            return b""
        if not self.pages:
            return bytes(length)
        data = b"".join([self.pages.get(page, ZEROS) for page in range(first, last + 1)])
        return data[offset % PAGE : offset % PAGE + length]

    def write(self, offset: int, data: bytes) -> None:
        if self.pages or data != bytes(len(data)):
            _put(self.pages, offset, data)
        self.size = max(self.size, offset + len(data))
        self.unsynced.append((offset, data))

    def truncate(self) -> None:
        self.pages = {}
        self.size = 0
        self.unsynced = []
        self.lost = set()

    def sync(self) -> None:
        if self.durable_size > self.size:
            self.durable = dict(self.pages)
            self.lost.clear()
        else:
            for offset, data in self.unsynced if self.pages else []:
                for page in range(offset // PAGE, (offset + len(data) - 1) // PAGE + 1):
                    if page in self.pages:
                        self.durable[page] = self.pages[page]
            if self.lost:
                self.lost -= self._dirty()
        self.durable_size = self.size
        self.unsynced = []

    def fail(self, rng: random.Random) -> None:
        """Write back the dirty pages, failing at least one.

        As in Linux, failed pages are marked clean, and the error is reported once to each open descriptor.
        """
        dirty = sorted(self._dirty())
        share = rng.choice((0.5, 1.0))
        refused = {page for page in dirty if rng.random() < share} or {rng.choice(dirty)}
        before = {page: self.durable.get(page) for page in refused}
        self.sync()
        for page, content in before.items():
            if content is None:
                self.durable.pop(page, None)
            else:
                self.durable[page] = content
        self.lost |= refused
        self.errors += 1
        self.told = False

    def _dirty(self) -> set[int]:
        return {
            page
            for offset, data in self.unsynced
            for page in range(offset // PAGE, (offset + len(data) - 1) // PAGE + 1)
        }

    def forget_cached(self) -> None:
        """Drop the cached pages whose writeback failed, so that reads return what is really on the disk."""
        if not self.lost:
            return
        for page in self.lost - self._dirty():
            if page in self.durable:
                self.pages[page] = self.durable[page]
            else:
                self.pages.pop(page, None)
            self.lost.discard(page)

    def lose_power(self, rng: random.Random) -> None:
        if self.unsynced or self.size != self.durable_size:
            if rng.random() < 0.5:
                self.durable_size = max(self.size, self.durable_size)
            for offset, data in self.unsynced:
                self.durable_size = max(self.durable_size, self._survives(offset, data, rng))
        self.unsynced = []
        self.lost.clear()
        self.pages, self.size = dict(self.durable), self.durable_size

    def _survives(self, offset: int, data: bytes, rng: random.Random) -> int:
        fate = rng.random()
        if fate < 0.25:
            _put(self.durable, offset, data)
            return offset + len(data)
        if fate < 0.5:
            return 0
        if fate < 0.75:
            kept = rng.randrange(len(data) + 1)
            _put(self.durable, offset, data[:kept])
            return offset + kept
        end = 0
        for start in range(0, len(data), SECTOR):
            if rng.random() < 0.5:
                part = data[start : start + SECTOR]
                _put(self.durable, offset + start, part)
                end = offset + start + len(part)
        return end

    def flip(self, position: int, bit: int) -> None:
        for pages in (self.pages, self.durable):
            page = bytearray(pages.get(position // PAGE, ZEROS))
            page[position % PAGE] ^= 1 << bit
            pages[position // PAGE] = bytes(page)


def _put(pages: dict[int, bytes], offset: int, data: bytes) -> None:
    position = 0
    while position < len(data):
        page = (offset + position) // PAGE
        start = (offset + position) % PAGE
        size = min(PAGE - start, len(data) - position)
        part = data[position : position + size]
        old = pages.get(page)
        if old is None:
            if not ZEROS.startswith(part):
                pages[page] = part if size == PAGE else ZEROS[:start] + part + ZEROS[start + size :]
        else:
            pages[page] = part if size == PAGE else old[:start] + part + old[start + size :]
        position += size
