"""What every store does. Names are relative to the prefix that it was opened with, with at most one slash.

All methods raise Unavailable for what may pass (network, credentials, a disk that is away): never NotFound for that.
"""

from __future__ import annotations

from typing import Final, Protocol

MARK: Final = "filesystem"
"""The object that says whose the others are: without it this is not the right store."""
RELEASED: Final = "/released"
"""The end of the name of an object that marks a mount as released. An object server refuses that mount's token."""
VOLUME_LABEL: Final = "object-store"
"""Of a volume on which object servers keep their objects."""


def release_marker(session: int) -> str:
    """Return the name of the object that marks this mount as released."""
    return f"{session:016x}{RELEASED}"


class ObjectStore(Protocol):
    where: str
    """For people; without secrets."""

    async def prepare(self) -> None:
        """Makes the prefix, where that has to be done."""
        ...

    async def put(self, name: str, data: bytes | memoryview) -> None:
        """Durable when it returns. May be repeated with the same data, which it does not keep. Raises NoSpace;
        InvalidArgument if the store refuses this object permanently."""
        ...

    async def get(self, name: str, offset: int, length: int) -> bytes:
        """Fewer bytes where the object ends before. Raises NotFound; Corruption when just this one is unreadable."""
        ...

    async def delete(self, names: list[str]) -> None:
        """What is not there is fine."""
        ...

    async def listing(self, after: str) -> list[tuple[str, int]]:
        """Some of the names that sort after this one, the first ones, each with its size in bytes; none at the end."""
        ...

    async def clear(self) -> None:
        """Deletes everything below the prefix."""
        ...
