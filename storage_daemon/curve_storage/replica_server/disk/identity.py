"""The identity of a disk: its UUID, ID and secret, independent of the server's address.

It is stored in the file `identity` in the data directory, and in a copy beside it. The first start writes the file with
ID 0 before registering. After a crash during registration, the server therefore presents the same UUID, and the MDS
returns the same ID.

The MDS issues the *secret* together with the ID, and the server presents it from then on to prove that it has this
disk. Metaservers use the same file, so `chunkserver_id` can be the ID of either kind of server.
"""

import fcntl
import os
import uuid as uuid_module
from dataclasses import asdict, dataclass, replace
from pathlib import Path

from curve_storage.errors import Corruption, FailedPrecondition, InUse
from curve_storage.replica_server.disk.errors import NO_SPACE
from curve_storage.system import mirrored_file
from curve_storage.system.atomic_file import write_atomic
from curve_storage.telemetry import logs

FILE = "identity"
LOCK = "lock"
VERSION = 1
_ALLOWED_IN_EMPTY_DIRECTORY = {"lost+found", LOCK, FILE + ".tmp"}

log = logs.get("identity")


@dataclass(frozen=True, slots=True)
class DiskIdentity:
    """Identifies a disk to the MDS. Before registration, `chunkserver_id` is 0 and the other IDs are empty."""

    uuid: str
    chunkserver_id: int = 0
    secret: str = ""
    cluster_id: str = ""

    @property
    def registered(self) -> bool:
        return self.chunkserver_id != 0

    def registered_as(self, chunkserver_id: int, secret: str, cluster_id: str, *, where: str) -> DiskIdentity:
        """Return this disk's identity with the ID, secret and cluster ID that the MDS assigned at registration.

        Raises FailedPrecondition if the disk is already registered with another cluster or under another ID.
        """
        if self.registered and self.cluster_id != cluster_id:
            raise FailedPrecondition(
                f"this disk belongs to cluster {self.cluster_id}, but the MDS belongs to cluster {cluster_id}",
                where=where,
                todo="Correct `mds` in the configuration. If the cluster's etcd was lost, restore its data and "
                "leave this disk unchanged. Wipe the disk only if its data is no longer needed",
            )
        if self.registered and self.chunkserver_id != chunkserver_id:
            raise FailedPrecondition(
                f"this disk is chunkserver {self.chunkserver_id}, but the MDS assigned it the ID {chunkserver_id}",
                where=where,
                todo="The MDS has lost or replaced its state. Restore the newest data of its etcd, and leave "
                "this disk unchanged",
            )
        return replace(self, chunkserver_id=chunkserver_id, secret=secret or self.secret, cluster_id=cluster_id)


def save(directory: Path, identity: DiskIdentity) -> None:
    mirrored_file.save(directory / FILE, {"version": VERSION, **asdict(identity)}, write_atomic)


def peek(directory: Path) -> DiskIdentity:
    """Read the disk's UUID and ID without writing to it, or return an empty identity if neither copy is readable.

    This identifies a disk that has failed so badly that it cannot even be locked.
    """
    for path in (directory / FILE, mirrored_file.mirror_path(directory / FILE)):
        try:
            body = mirrored_file.decode(path.read_bytes())
            if body.pop("version", None) == VERSION:
                return DiskIdentity(**body)
        except OSError, ValueError, TypeError:
            continue
    return DiskIdentity("")


def load(directory: Path) -> DiskIdentity:
    """Load the disk's identity, or create one if the directory is empty or absent.

    A damaged file is repaired from its copy.

    Raises:
        FailedPrecondition: The directory has foreign content, or the file has an unknown format.
        Corruption: Both files are damaged.
    """
    directory.mkdir(parents=True, exist_ok=True)
    path = directory / FILE
    try:
        body, repaired = mirrored_file.load(path, write_atomic)
    except FileNotFoundError:
        return _new(directory)
    except OSError as error:
        # Loading writes to the disk if it repairs one copy. A full disk must not keep the server from starting.
        intact = peek(directory)
        if error.errno not in NO_SPACE or not intact.uuid:
            raise
        log.warning(
            "no space to repair a damaged identity file; using its intact copy until the scrub repairs it",
            path=str(path),
        )
        return intact
    except ValueError as error:
        raise _damaged(path) from error
    for description in repaired:
        log.warning("repaired a damaged identity file from its copy", what=description)
    version = body.pop("version", None)
    if version != VERSION:
        raise FailedPrecondition(
            f"format {version} of the identity file is not known, only {VERSION}",
            where=str(path),
            todo="Run a chunkserver of the version that wrote it, or newer",
        )
    try:
        return DiskIdentity(**body)
    except TypeError as error:
        raise _damaged(path) from error


def _new(directory: Path) -> DiskIdentity:
    foreign = sorted(set(os.listdir(directory)) - _ALLOWED_IN_EMPTY_DIRECTORY)
    if foreign:
        raise FailedPrecondition(
            f"the directory is not empty ({', '.join(foreign[:3])}{', …' if len(foreign) > 3 else ''}) "
            "and holds no identity of a chunkserver",
            where=str(directory),
            todo="Give an empty directory as `data`, or remove what is in it if it is not needed",
        )
    identity = DiskIdentity(uuid=str(uuid_module.uuid4()))
    save(directory, identity)
    return identity


def check(directory: Path, identity: DiskIdentity) -> list[str]:
    """Verify both copies of the disk's identity file, rewrite any that differs from `identity`, and return those paths.

    Raises OSError.
    """
    expected = mirrored_file.encode({"version": VERSION, **asdict(identity)})
    repaired = []
    for path in (directory / FILE, mirrored_file.mirror_path(directory / FILE)):
        if not path.exists() or path.read_bytes() != expected:
            write_atomic(path, expected)
            repaired.append(str(path))
    return repaired


def _damaged(path: Path) -> Corruption:
    return Corruption(
        "the identity file and its copy are damaged",
        where=str(path),
        todo="Empty the directory and restart, so that the disk joins as a new one. Then rebuild the old disk's "
        "replicas elsewhere: curve chunkserver drain ID",
    )


def lock(directory: Path) -> int:
    """Lock the data directory and return the descriptor, which must stay open. Raises InUse if it is locked."""
    directory.mkdir(parents=True, exist_ok=True)
    descriptor = os.open(directory / LOCK, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError as error:
        os.close(descriptor)
        raise InUse(
            "another chunkserver uses this directory",
            where=str(directory),
            todo="Stop the other process, or configure a different `data` directory",
        ) from error
    return descriptor
