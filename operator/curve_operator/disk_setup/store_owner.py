"""Whose a chunkserver's store is, as the store itself says: its identity, and the lock of a process that uses it.

Only looks, and needs nothing but the standard library and the checksum: it runs where disks are prepared and wiped.
"""

from __future__ import annotations

import fcntl
import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from curve_storage.system import mirrored_file

STORE = "store"
"""The chunkserver's data directory, beside the marker."""
IDENTITY = "identity"
LOCK = "lock"
BEFORE_DATA = frozenset({IDENTITY, IDENTITY + ".copy", LOCK, "pool"})
"""All that a chunkserver makes before it registers."""


class InUse(Exception):
    """A process holds the lock."""


def cluster_of(store: Path) -> str | None:
    """Id of the cluster that the store is registered with; "": with none yet, or there is no store.

    None: both identity files are damaged, so nobody can tell. Raises OSError."""
    damaged = False
    for path in (store / IDENTITY, mirrored_file.copy_of(store / IDENTITY)):
        try:
            return str(mirrored_file.decode(path.read_bytes()).get("cluster_id", ""))
        except FileNotFoundError:
            continue
        except ValueError:
            damaged = True
    return None if damaged else ""


@contextmanager
def locked(path: Path) -> Iterator[None]:
    """Holds the lock that a daemon holds while it runs; without such a file none ever ran. Raises InUse."""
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
