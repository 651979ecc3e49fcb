"""Read which cluster a chunkserver's store belongs to, and check whether a daemon is using it.

The module never modifies the store. It runs in init containers and wipe Jobs, and imports only the standard library and
the checksummed file format.
"""

from __future__ import annotations

import fcntl
import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from curve_storage.system import mirrored_file

STORE = "store"
"""The chunkserver's data directory, next to the marker file."""
IDENTITY = "identity"
LOCK = "lock"
PRE_REGISTRATION_FILES = frozenset({IDENTITY, IDENTITY + ".copy", LOCK, "pool"})
"""The files that a chunkserver creates before it registers with the MDS."""


class InUse(Exception):
    """Another process holds the store's lock."""


def cluster_of(store: Path) -> str | None:
    """Return the ID of the cluster with which the store is registered.

    Returns:
        The ID, "" if there is no store or it is not registered yet, or None if the identity files are corrupt.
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
    """Hold the lock that a running daemon holds. If the lock file does not exist, no daemon ever ran.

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
