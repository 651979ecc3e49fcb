"""The state file of a playground: its random ID, its size, its ports and its processes."""

import fcntl
import json
import os
import secrets
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import msgspec

from curve_storage.errors import FailedPrecondition, InUse
from curve_storage.playground.processes import ProcessIdentity
from curve_storage.units import MiB

LOG_SIZE = 256 * MiB
"""The default maximum size of a chunkserver's write-ahead log, in bytes."""


class Place(msgspec.Struct, forbid_unknown_fields=True, frozen=True):
    """Where one playground process runs.

    Attributes:
        address: The IP address on which it listens and at which it is reached.
        namespace: The path of its network namespace, or "" for that of the caller.
        data: A chunkserver's data directory, or "" for one inside the playground's directory.
    """

    address: str = "127.0.0.1"
    namespace: str = ""
    data: str = ""


class PlaygroundState(msgspec.Struct, forbid_unknown_fields=True):
    """The contents of `state.json`. Fields are stored by name.

    Attributes:
        mark: A random ID that is put into the environment of every process of the playground.
        processes_per_disk: The number of processes of each of the `chunkservers`.
        local_pools: The pool of each chunkserver that follows the `chunkservers` of the default pool.
        sparse: Whether the chunkservers allocate disk space only when it is written.
        snapshotclone: Whether the snapshotclone service runs.
        backup_store: Where that service keeps backups, or "" if it makes only copies.
        encryption_keys: The file with the keyring for encryption at rest, or "".
        ports: The port numbers, by process and purpose, such as "mds1.grpc".
        processes: The (PID, start time) of each started process, by name.
        places: The processes that do not use the default address, namespace or data directory.
        file_cache: The `file_cache` settings of the volume host.
        fs_worker: The settings of the maintenance worker that differ from its defaults.
        tls: The paths of the TLS files that all daemons and clients use, or nothing if they use no TLS.
    """

    version: int = 1
    mark: str = ""
    chunkservers: int = 3
    processes_per_disk: int = 1
    disk_size: int = 0
    log_size: int = LOG_SIZE
    volumehost: bool = True
    local_pools: tuple[str, ...] = ()
    metaservers: int = 0
    snapshotclone: bool = False
    backup_store: str = ""
    encryption_keys: str = ""
    sparse: bool = False
    ports: dict[str, int] = {}
    processes: dict[str, tuple[int, int]] = {}
    places: dict[str, Place] = {}
    file_cache: dict[str, bool | float | str] = {}
    fs_worker: dict[str, int | float | str] = {}
    tls: dict[str, str] = {}

    @property
    def all_chunkservers(self) -> int:
        """The number of chunkservers, including those of local pools."""
        return self.chunkservers + len(self.local_pools)

    def place(self, name: str) -> Place:
        return self.places.get(name, _DEFAULT_PLACE)

    def identity(self, name: str) -> ProcessIdentity | None:
        known = self.processes.get(name)
        return ProcessIdentity(*known) if known is not None else None


_DEFAULT_PLACE = Place()


def load(directory: Path) -> PlaygroundState | None:
    """Read the state file, or return None if the directory has no playground."""
    path = directory / "state.json"
    try:
        return msgspec.json.decode(path.read_bytes(), type=PlaygroundState)
    except FileNotFoundError:
        return None
    except (OSError, msgspec.MsgspecError) as error:
        raise FailedPrecondition(
            f"cannot read the state of the playground: {error}",
            where=str(path),
            todo="Choose another --dir, or stop all processes of the playground and remove its files",
        ) from error


def save(directory: Path, state: PlaygroundState) -> None:
    """Write the state file atomically."""
    path = directory / "state.json"
    temporary = directory / ".state.json.new"
    data = json.dumps(msgspec.to_builtins(state), indent=2) + "\n"
    with temporary.open("w") as file:
        file.write(data)
        file.flush()
        os.fsync(file.fileno())
    os.replace(temporary, path)


def new_mark() -> str:
    return secrets.token_hex(8)


@contextmanager
def exclusive(directory: Path) -> Iterator[None]:
    """Hold the playground's lock for one `up` or `down`, or raise InUse if another command holds it."""
    with (directory / "lock").open("a") as file:
        try:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError as error:
            raise InUse(
                "another `curve playground` command is running on this playground",
                where=str(directory),
                todo="Wait until it has finished",
            ) from error
        yield
