"""Retain the disk cache of an ended mount for the next mount of the same file system on this node.

A retained cache is a directory named `<Unix time>-<mount ID>`. It contains an empty marker file that is named after its
file system. It is moved by a single rename, so at most one mount has it at any time. If anything fails, the mount
starts with an empty cache.
"""

import hashlib
from contextlib import suppress
from pathlib import Path
from typing import Final

from curve_storage.proto import filesystems_pb2 as pb

CACHE_DIRECTORY: Final = "cache"
"""The name of the cache directory inside a mount's state directory."""
MARKER_SUFFIX: Final = ".filesystem"


def filesystem_identity(filesystem: pb.Filesystem) -> str:
    """Return a string that identifies a file system across clusters and over time.

    Names and IDs can be reused, in this cluster or in another one, so the creation time and the random object prefix
    are included. So is its history, because the versions of files that a rescue has lost are issued again.
    """
    facts = f"{filesystem.id} {filesystem.created_ms} {filesystem.prefix} {filesystem.history}"
    return hashlib.blake2b(facts.encode(), digest_size=16).hexdigest()


def list_caches(retained_directory: Path) -> list[tuple[int, Path]]:
    """Return the disk caches that ended mounts have left, each with the Unix time when it was left, oldest first."""
    with suppress(OSError):
        found = [(each.name.partition("-")[0], each) for each in retained_directory.iterdir()]
        return sorted((int(time), each) for time, each in found if time.isdecimal())
    return []


def retain(retained_directory: Path, cache: Path, mount: int, wall: float) -> None:
    """Move an ended mount's disk cache into `retained_directory`, for the next mount on this node to reuse.

    All processes of the mount must have exited. `wall` is the current Unix time.
    """
    with suppress(OSError):
        # Do not retain an empty cache, because as the newest it would be preferred to a useful one. Cached files
        # are named after their inode numbers.
        if any(each.name.isdecimal() for each in cache.iterdir()):
            retained_directory.mkdir(mode=0o700, exist_ok=True)
            cache.rename(retained_directory / f"{max(0, int(wall))}-{mount:016x}")


def claim(retained_directory: Path, filesystem: str, cache: Path) -> None:
    """Set up a mount's cache directory `cache`, reusing the newest cache that an ended mount has left.

    Only a cache of the same file system is reused. If there is none, an empty directory is created. An existing `cache`
    is kept. `filesystem` is the result of `filesystem_identity`.
    """
    mark = filesystem + MARKER_SUFFIX
    candidates = [] if cache.exists() else list_caches(retained_directory)
    for _, each in reversed(candidates):
        # The rename fails if another mount has just claimed this cache.
        with suppress(OSError):
            if (each / mark).exists():
                each.rename(cache)
                break
    with suppress(OSError):
        cache.mkdir(mode=0o700, exist_ok=True)
        (cache / mark).touch()
