"""The caches of mounts that have ended wait on their node for the next mount of the same file system.

`<seconds since 1970>-<mount>` on the shelf is such a folder, with an empty file that is named by its file system. It
moves by one rename, so at any time one mount at most has it. Whatever goes wrong, a mount begins with an empty cache.
"""

from __future__ import annotations

import hashlib
from contextlib import suppress
from pathlib import Path
from typing import Final

from curve_storage.proto import filesystems_pb2 as pb

CACHE: Final = "cache"
"""Its name in a mount's folder."""
MARK: Final = ".filesystem"


def identity(filesystem: pb.Filesystem) -> str:
    """Neither its name nor its id will do: others get them, here or in another cluster. Its prefix is drawn at
    random."""
    facts = f"{filesystem.id} {filesystem.created_ms} {filesystem.prefix}"
    return hashlib.blake2b(facts.encode(), digest_size=16).hexdigest()


def caches(shelf: Path) -> list[tuple[int, Path]]:
    """Each with the time at which it came, the oldest first."""
    with suppress(OSError):
        found = [(each.name.partition("-")[0], each) for each in shelf.iterdir()]
        return sorted((int(time), each) for time, each in found if time.isdecimal())
    return []


def put(shelf: Path, cache: Path, mount: int, wall: float) -> None:
    """When no process of that mount lives. wall: seconds since 1970."""
    with suppress(OSError):
        if any(each.name.isdecimal() for each in cache.iterdir()):  # an empty one would be taken before a good one
            shelf.mkdir(mode=0o700, exist_ok=True)
            cache.rename(shelf / f"{max(0, int(wall))}-{mount:016x}")


def take(shelf: Path, filesystem: str, cache: Path) -> None:
    """The newest of that file system becomes `cache`, unless there is one."""
    mark = filesystem + MARK
    for _, each in [] if cache.exists() else reversed(caches(shelf)):
        with suppress(OSError):
            if (each / mark).exists():
                each.rename(cache)
                break
    with suppress(OSError):
        cache.mkdir(mode=0o700, exist_ok=True)
        (cache / mark).touch()
