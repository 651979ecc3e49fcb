"""Read which cluster a chunkserver's data directory (its store) belongs to, and check whether a daemon is using it.

The module never modifies the store. It runs in init containers and wipe Jobs, and imports only the standard library and
the checksummed file format.
"""

import fcntl
import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from curve_storage.system import mirrored_file

STORE = "store"
"""The name of the chunkserver's data directory on a disk, next to the file that names the disk's CurveCluster."""
IDENTITY = "identity"
LOCK = "lock"


class InUse(Exception):
    """A running chunkserver or etcd member holds the lock on the data directory."""


def cluster_of(store: Path) -> str | None:
    """Return the ID of the cluster with which a chunkserver's data directory is registered.

    Returns:
        The ID, "" if the directory does not exist or is not registered yet, or None if its identity files are corrupt.
    """
    damaged = False
    for path in (store / IDENTITY, mirrored_file.mirror_path(store / IDENTITY)):
        try:
            return str(mirrored_file.decode(path.read_bytes()).get("cluster_id", ""))
        except FileNotFoundError:
            continue
        except ValueError:
            damaged = True
    return None if damaged else ""


@contextmanager
def locked(path: Path) -> Iterator[None]:
    """Lock a daemon's lock file for the duration of the block, so that the daemon cannot start meanwhile.

    If the file does not exist, no daemon ever ran, and nothing is locked.

    Raises:
        InUse: A daemon is running.
    """
    try:
        descriptor = os.open(path, os.O_RDWR | os.O_CLOEXEC)
    except FileNotFoundError:
        yield
        return
    try:
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError as error:
            raise InUse(str(path)) from error
        yield
    finally:
        os.close(descriptor)
