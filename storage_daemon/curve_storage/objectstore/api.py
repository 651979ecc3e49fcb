"""The interface that every object store implements.

Object names are relative to the prefix with which the store was opened, and contain at most one slash. For failures
that may be temporary (network, credentials, an unmounted disk), all methods raise Unavailable and never NotFound.
"""

import re
from collections.abc import AsyncIterator
from typing import Final, NamedTuple, Protocol

from curve_storage.units import MiB

MARKER_NAME: Final = "filesystem"
"""The name of the marker object that identifies the file system. A store without it is not the right store."""
OBJECT_NAME: Final = re.compile(r"[0-9a-f]{16}/[0-9a-z_]{1,128}", re.ASCII)
"""The form of the names of a file system's other objects. The first part is the ID of the writing session."""
RELEASED_SUFFIX: Final = "/released"
"""The name suffix of an object that marks a mount as *released*: ended from outside, as when its node is lost.

An object server refuses that mount's token.
"""
VOLUME_LABEL: Final = "object-store"
"""The label of a block volume on which object servers keep their objects."""
_MIN_VIEW_BYTES: Final = MiB


def release_marker(session: int) -> str:
    """Return the name of the object whose presence makes an object server refuse the mount with this session ID."""
    return f"{session:016x}{RELEASED_SUFFIX}"


def copy_if_small(data: bytes | memoryview) -> bytes | memoryview:
    """Copy data into `bytes` if it is shorter than _MIN_VIEW_BYTES, and otherwise return it unchanged.

    Copying large downloads would slow down sequential reads. A small view, however, would keep the much larger buffer
    that it belongs to in memory.
    """
    return bytes(data) if len(data) < _MIN_VIEW_BYTES else data


class StoreSpace(NamedTuple):
    """The space of a store in bytes. File systems that share a disk or volume see the same values.

    Attributes:
        total: The current capacity.
        free: The part of `total` that puts can use now.
        limit: The capacity up to which the store will still grow by itself. It equals `total` if it cannot grow.
    """

    total: int
    free: int
    limit: int

    @property
    def room(self) -> int:
        """The bytes that the store accepts if it grows to its limit."""
        return self.free + max(0, self.limit - self.total)


class ObjectStore(Protocol):
    """The objects of one file system."""

    where: str
    """The location of the store for messages. It contains no secrets."""

    async def prepare(self) -> None:
        """Create the directory or namespace for the file system's objects, if this kind of store needs one."""
        ...

    async def put(self, name: str, data: bytes | memoryview) -> None:
        """Store an object durably. The call may be repeated with the same data, and keeps no reference to `data`.

        Raises:
            NoSpace: The store is full.
            InvalidArgument: The store refuses this object permanently.
        """
        ...

    async def get(self, name: str, offset: int, length: int) -> bytes | memoryview:
        """Read a range of an object. The result is shorter if the object ends earlier, and must not be modified.

        Raises:
            NotFound: The object does not exist.
            Corruption: This object is unreadable, although the store works.
        """
        ...

    async def delete(self, names: list[str]) -> None:
        """Delete objects. Names that do not exist are ignored."""
        ...

    async def listing(self, after: str) -> list[tuple[str, int]]:
        """Return the next page of names that sort after `after`, with sizes in bytes. An empty page marks the end."""
        ...

    async def space(self) -> StoreSpace | None:
        """Return the store's capacity and free space, or None if this kind of store has no known capacity (S3)."""
        ...

    async def clear(self) -> None:
        """Delete all objects of the file system, and its directory or namespace if the store has one."""
        ...


class DirectoryListingStore(ObjectStore, Protocol):
    """A store whose listing can be restricted to one directory."""

    async def listing(self, after: str, directory: str = "") -> list[tuple[str, int]]:
        """Return the next page of names that sort after `after`. With `directory`, they start with it and a slash."""
        ...


async def list_pages(store: ObjectStore) -> AsyncIterator[list[tuple[str, int]]]:
    """Yield pages of the names and sizes of all objects, in the order of the names."""
    after = ""
    while page := await store.listing(after):
        yield page
        after = page[-1][0]
