"""Prepare, mount or wipe a chunkserver's disk or directory. This program runs inside pods on the storage nodes.

Disks that hold other data are refused. Errors are written to the container's termination message, from which the
operator copies them into the cluster's status. The program imports little beyond the standard library.
"""

import argparse
import ctypes
import fcntl
import json
import mmap
import os
import re
import shutil
import stat
import subprocess
import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

from curve_operator.disk_setup import store_owner
from curve_operator.disk_setup.device_lock import try_lock
from curve_storage.system.atomic_file import fsync_directory

# Two records say whose a disk is. The marker file names the CurveCluster resource, by UID and name, and is written by
# this program. The daemon's data, in the subdirectory `store_owner.STORE`, contains the ID of the cluster in whose MDS
# it has registered. A disk is used only if it is empty or one of the two matches. It is never wiped if its data is
# registered with another cluster, whatever the marker says.
#
# `prepare` runs in the init container, `serve` starts the daemon of a device, and `wipe` runs in a Job.
MARKER = ".curve-cluster"
"""The name of the marker file, which records which CurveCluster owns a disk or directory."""
MARKER_COPY = MARKER + ".copy"
"""A second copy of the ownership marker file, so that one corrupt bit does not make a disk look foreign."""
LABEL = "curve-data"
TERMINATION_LOG = Path("/dev/termination-log")
OWNER_FILE = Path("/etc/curve/owner.json")
"""The file in which the operator passes the cluster's identity to this program.

Unlike a command-line option, it can change without a restart of the pod.
"""
ETCD_DATABASE = Path("member", "member", "snap", "db")
"""The database file, relative to an etcd member's directory. A running etcd holds a lock on it."""
ETCD_SERVICE = "ETCD_SERVICE"
"""The environment variable with the DNS domain of this cluster's etcd members."""
_PEER = re.compile(rb'"peerURLs":\["https?://([^":/]+)')
TOOL_TIMEOUT_SECONDS = 600
"""The timeout of external tools such as mkfs, in seconds."""
HEAD_BYTES = 1 << 20
"""The number of bytes at the start of a device that must be zero for it to count as blank."""
IGNORED_ENTRIES = {"lost+found", MARKER, MARKER_COPY, MARKER + ".new"}
"""Directory entries that do not make a directory count as non-empty."""


class DiskSetupError(Exception):
    """An operation on a disk was refused or failed. The message is meant for the administrator."""


@dataclass(frozen=True)
class Owner:
    """The cluster that owns a disk.

    Attributes:
        uid: The UID of the CurveCluster.
        name: Its namespace/name, or "" if unknown.
        cluster_id: The ID that its MDS reports, or "" if not yet known.
        served: Whether this disk has been in service; see `daemon_config.owner_json`.
    """

    uid: str
    name: str = ""
    cluster_id: str = ""
    served: bool = False

    def is_named_by(self, marker: Mapping[str, str]) -> bool:
        """Return whether a marker file names this CurveCluster, or an earlier one of the same name."""
        return marker["cluster"] == self.uid or (bool(self.name) and marker.get("name") == self.name)

    def marker(self) -> bytes:
        return json.dumps({"cluster": self.uid, **({"name": self.name} if self.name else {})}).encode()


def load_owner(uid: str) -> Owner:
    """Return the owner that the operator wrote to `owner.json`. A non-empty `uid` overrides the one in the file."""
    try:
        known = json.loads(OWNER_FILE.read_text())
    except ValueError as error:
        raise DiskSetupError(
            f"{OWNER_FILE} is corrupt ({error}): delete the pod's ConfigMap, and the operator recreates it"
        ) from error
    name = str(known.get("name", ""))
    cluster_id = str(known.get("clusterId", ""))
    return Owner(uid or str(known.get("uid", "")), name, cluster_id, bool(known.get("served")))


def main(arguments: Sequence[str]) -> int:
    options = _parser().parse_args(arguments)
    try:
        if options.command == "prepare":
            prepare(options)
        elif options.command == "serve":
            serve(options)
        else:
            wipe(options)
    except (DiskSetupError, OSError, subprocess.SubprocessError) as error:
        text = str(error)
        print(json.dumps({"level": "error", "component": "disk", "event": text}), file=sys.stderr, flush=True)
        try:
            TERMINATION_LOG.write_text(text[:4000])
        except OSError:
            pass
        return 1
    return 0


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(prog="curve-operator disk", description=__doc__)
    commands = parser.add_subparsers(dest="command", required=True)
    one = commands.add_parser("prepare", help="check and mark a directory, or format a blank device")
    one.add_argument("--cluster", required=True)
    one.add_argument("--mount", type=Path, required=True)
    one.add_argument("--device", type=Path)
    one.add_argument("--wipe", action="store_true", help="format a device that holds other data")
    one = commands.add_parser("serve", help="mount a device in this container and run the command after --")
    one.add_argument("--device", type=Path, required=True)
    one.add_argument("--mount", type=Path, required=True)
    one.add_argument("run", nargs="+")
    one = commands.add_parser("wipe", help="remove what carries this cluster's marker")
    one.add_argument("--cluster", required=True)
    one.add_argument(
        "--cluster-id",
        default="",
        help="the cluster ID of the MDS; data that is registered with another ID is not wiped",
    )
    one.add_argument("--directory", type=Path, action="append", default=[])
    one.add_argument("--etcd", type=Path, action="append", default=[], help="data directory of an etcd member")
    one.add_argument("--device", type=Path, action="append", default=[])
    one.add_argument("--scratch", type=Path, default=Path("/tmp/wipe"))
    return parser


def prepare(options: argparse.Namespace) -> None:
    """Check that a directory or device is free or already this cluster's, and write the ownership marker file to it.

    A blank device is formatted first. With `--wipe`, so is one that holds foreign data, unless a disk at this path has
    been in service. The foreign data is then not what the administrator agreed to lose.
    """
    if options.device is None:
        mark(options.mount, load_owner(options.cluster), "the directory")
        return
    owner = load_owner(options.cluster)
    with mounted(
        options.device, options.mount, _ensure_formatted(options.device, wipe=options.wipe and not owner.served)
    ):
        mark(options.mount, owner, str(options.device))


REPORTED_BLKID_FIELDS = {"TYPE", "PTTYPE", "LABEL", "UUID"}
"""The blkid fields that are shown when a device is refused."""


def serve(options: argparse.Namespace) -> None:
    """Mount the device and replace this process with the command. The mount ends with the container.

    Ownership is checked again here, because the init container does not rerun when this container restarts, and the
    device name may refer to another disk by then.
    """
    owner = load_owner("")
    with mounted(options.device, options.mount, _ensure_formatted(options.device, wipe=False)):
        mark(options.mount, owner, str(options.device))
        os.execvp(options.run[0], options.run)


def _ensure_formatted(device: Path, *, wipe: bool) -> dict[str, str]:
    """Format the device if it is blank or `wipe` is set, and return its blkid fields.

    Raises:
        DiskSetupError: The device holds data that is not Curve's.
    """
    check_device(device)
    with device.open("rb") as held:
        # Another pod may have found the same device blank through a symlink.
        fcntl.flock(held, fcntl.LOCK_EX)
        found = probe(device)
        if found.get("LABEL") == LABEL and found.get("TYPE") == "ext4":
            return found
        if found and not wipe:
            what = ", ".join(f"{key} {value}" for key, value in sorted(found.items()) if key in REPORTED_BLKID_FIELDS)
            raise DiskSetupError(
                f"{device} on {node_name()} holds other data ({what or 'a partition table'}) and was not modified. "
                f"Choose another device, or erase the data: wipefs -a {device}; dd if=/dev/zero of={device} bs=1M "
                "count=1. Setting spec.storage.wipeDevices does this for devices that have never been in service"
            )
        if found:
            _run(["wipefs", "-a", str(device)])
        try:
            _run(["mkfs.ext4", "-q", "-F", "-L", LABEL, "-m", "0", "-E", "lazy_itable_init=1", str(device)])
        except DiskSetupError, subprocess.TimeoutExpired:
            # A partially created file system would look like foreign data at the next start.
            with suppress(OSError):
                zero_head(device)
            raise
        return probe(device)


@contextmanager
def mounted(device: Path, target: Path, found: Mapping[str, str]) -> Iterator[None]:
    """Lock and mount the device for the duration of the block. `found` is the result of `probe`."""
    claimed = try_lock(found.get("UUID") or str(device))
    if claimed is None:
        raise DiskSetupError(
            f"{device} on {node_name()} is in use under another name or by a running chunkserver, "
            "and was not modified. List each disk only once in spec.storage"
        )
    try:
        mount(device, target)
        try:
            yield
        finally:
            unmount(target)
    finally:
        os.close(claimed)


def wipe(options: argparse.Namespace) -> None:
    """Erase this cluster's data from the given directories and devices.

    Foreign data is skipped with a warning. The wipe fails only if data that may be this cluster's cannot be removed.
    """
    owner = Owner(options.cluster, cluster_id=options.cluster_id)
    skipped: list[str] = []
    failed: list[str] = []
    for directory in options.directory:
        try:
            _wipe_directory(directory, owner, skipped)
        except OSError as error:
            failed.append(f"failed to empty {directory} on {node_name()}: {error}")
        except DiskSetupError as error:
            failed.append(str(error))
    for directory in options.etcd:
        try:
            _wipe_etcd(directory, skipped)
        except OSError as error:
            failed.append(f"failed to empty {directory} on {node_name()}: {error}")
        except DiskSetupError as error:
            failed.append(str(error))
    for device in options.device:
        try:
            _wipe_device(device, owner, options.scratch, skipped)
        except (DiskSetupError, OSError, subprocess.SubprocessError) as error:
            failed.append(str(error))
    for text in skipped:
        print(json.dumps({"level": "warning", "component": "disk", "event": text}), file=sys.stderr, flush=True)
    if failed:
        raise DiskSetupError("; ".join(failed))


def _foreign_owner_reason(directory: Path, owner: Owner, what: str) -> str:
    """Return why a directory must not be wiped because it belongs to another cluster, or "" if it is this cluster's.

    The caller must hold the chunkserver's lock file. The ownership marker alone is not proof, because a recreated
    cluster with the same name overwrites it. The cluster ID in the chunkserver's data is checked too.

    Raises:
        DiskSetupError: The owner cannot be determined.
    """
    if owner.uid not in read_owners(directory) and not _is_unmarked_replacement(directory, owner):
        return f"wipe refused: {what} on {node_name()} does not carry this cluster's marker and was not modified"
    registered = store_owner.cluster_of(directory / store_owner.STORE)
    # `registered` is the cluster ID in the data. It is "" if the daemon has never registered, and None if unreadable.
    if registered is None:
        raise DiskSetupError(
            f"{what} on {node_name()} has a damaged identity file, so its data may belong to another cluster: check "
            "and empty it manually"
        )
    if registered and not owner.cluster_id:
        raise DiskSetupError(
            f"{what} on {node_name()} has data of cluster {registered}, and this resource never "
            "learned its own cluster ID from the MDS. The data was kept; erase it manually if it is not needed"
        )
    if registered and registered != owner.cluster_id:
        return f"wipe refused: {what} on {node_name()} has data of cluster {registered} and was not modified"
    return ""


def _is_unmarked_replacement(directory: Path, owner: Owner) -> bool:
    """Return whether a directory lacks the ownership marker file but contains only this cluster's data.

    If a disk is replaced while its pod exists, the daemon restarts without the init container that writes the marker.
    """
    if {entry.name for entry in directory.iterdir()} - {"lost+found"} != {store_owner.STORE}:
        return False
    return bool(owner.cluster_id) and store_owner.cluster_of(directory / store_owner.STORE) == owner.cluster_id


def _wipe_directory(directory: Path, owner: Owner, skipped: list[str]) -> None:
    if not directory.is_dir() or not any(directory.iterdir()):
        return
    store = directory / store_owner.STORE
    try:
        with store_owner.locked(store / store_owner.LOCK):
            foreign = _foreign_owner_reason(directory, owner, str(directory))
            if foreign:
                skipped.append(foreign)
                return
            # Remove the lock file last, so that no chunkserver can start on a partially removed store.
            remove_entries(sorted(store.glob("*"), key=lambda entry: entry.name == store_owner.LOCK))
            # A chunkserver creates no subdirectory but the store, so any other is kept. Files and symlinks are removed.
            ours = []
            for entry in directory.iterdir():
                if entry.is_dir() and not entry.is_symlink() and entry.name not in (store_owner.STORE, "lost+found"):
                    skipped.append(f"{entry} on {node_name()} was not created by this chunkserver and was not modified")
                else:
                    ours.append(entry)
            # Remove the markers last, so that an interrupted wipe can be resumed.
            remove_entries(sorted(ours, key=lambda entry: entry.name in (MARKER, MARKER_COPY)))
    except store_owner.InUse:
        raise DiskSetupError(
            f"wipe refused: a chunkserver is running on {directory} on {node_name()}; its data was kept"
        ) from None


def _wipe_etcd(directory: Path, skipped: list[str]) -> None:
    """Empty an etcd member's directory if it holds only etcd's files and belongs to this cluster.

    The directory is named after the cluster, but `team-a/db` and `team/a-db` map to the same name. The member URLs in
    the database show which cluster owns it.
    """
    if not directory.is_dir() or not any(directory.iterdir()):
        return
    if {entry.name for entry in directory.iterdir()} != {"member"}:
        skipped.append(f"{directory} on {node_name()} contains files other than etcd's and was not modified")
        return
    try:
        with store_owner.locked(directory / ETCD_DATABASE):
            ours = os.environ.get(ETCD_SERVICE, "")
            peers = _peers(directory / ETCD_DATABASE)
            # One matching member suffices, because someone may have added another by IP address or by its full name.
            if peers and not any(_is_in_domain(host, ours) for host in peers):
                skipped.append(
                    f"{directory} on {node_name()} has metadata of another cluster (member {peers[0]}) "
                    "and was not modified"
                )
                return
            remove_entries(list(directory.iterdir()))
    except store_owner.InUse:
        raise DiskSetupError(
            f"wipe refused: etcd is running on {directory} on {node_name()}; its data was kept"
        ) from None


def _is_in_domain(host: str, domain: str) -> bool:
    """Return whether a host is below a domain such as `etcd.team.svc`, even with a suffix like `.cluster.local`."""
    return f".{domain}." in f"{host}."


def _peers(database: Path) -> list[str]:
    """Return the host names of the members that an etcd database file lists."""
    if not database.exists() or not database.stat().st_size:
        return []
    with database.open("rb") as file, mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) as content:
        return sorted({found.group(1).decode(errors="replace") for found in _PEER.finditer(content)})


def remove_entries(entries: Sequence[Path]) -> None:
    for entry in entries:
        if entry.is_dir() and not entry.is_symlink():
            shutil.rmtree(entry)
        else:
            entry.unlink()


def _wipe_device(device: Path, owner: Owner, scratch: Path, skipped: list[str]) -> None:
    if not device.exists():
        skipped.append(f"{device} does not exist on {node_name()}")
        return
    check_device(device)
    found = probe(device)
    if not found:
        return
    if found.get("LABEL") != LABEL:
        skipped.append(f"{device} on {node_name()} was not formatted by Curve and was not modified")
        return
    try:
        # The store's lock is visible through every mount of the file system.
        with mounted(device, scratch, found), store_owner.locked(scratch / store_owner.STORE / store_owner.LOCK):
            foreign = _foreign_owner_reason(scratch, owner, str(device))
    except store_owner.InUse:
        raise DiskSetupError(
            f"wipe refused: a chunkserver is running on {device} on {node_name()}; its data was kept"
        ) from None
    if foreign:
        skipped.append(foreign)
        return
    zero_head(device)


def zero_head(device: Path) -> None:
    """Zero the start of the device, so that `probe` finds it blank.

    Erasing the signature alone would not suffice. O_EXCL makes the open fail if the device is mounted anywhere.
    """
    with open(os.open(device, os.O_WRONLY | os.O_EXCL | os.O_SYNC), "wb") as file:
        file.write(bytes(HEAD_BYTES))


def mark(directory: Path, owner: Owner, what: str) -> None:
    """Write the marker file that records this cluster as the owner of a directory.

    The directory must be empty, be marked as this cluster's already, or hold its data. A directory marked with this
    cluster's namespace and name but another UID is adopted: that resource must have been deleted, or this one could not
    exist.

    Raises:
        DiskSetupError: The directory holds other data or belongs to another cluster.
    """
    present = read_markers(directory)
    registered = store_owner.cluster_of(directory / store_owner.STORE)
    our_data = bool(registered) and registered == owner.cluster_id
    if not present:
        known = {*IGNORED_ENTRIES, store_owner.STORE} if our_data else IGNORED_ENTRIES
        others = sorted(entry.name for entry in directory.iterdir() if entry.name not in known)
        if others:
            raise DiskSetupError(
                f"the directory on {node_name()} is not empty "
                f"({', '.join(others[:3])}{', …' if len(others) > 3 else ''}) "
                "and was not modified. Name an empty directory in spec.storage"
            )
    elif not our_data and not any(map(owner.is_named_by, present)):
        other_cluster = present[0].get("name") or f"with the uid {present[0]['cluster']}"
        raise DiskSetupError(
            f"{what} on {node_name()} belongs to another CurveCluster, {other_cluster}, and was not modified. "
            "Use another path in spec.storage, or empty this one if that cluster is gone and its data is not needed"
        )
    marker = owner.marker()
    for name in (MARKER, MARKER_COPY):
        if _read_or_empty(directory / name) != marker:
            temporary = directory / f"{MARKER}.new"
            with temporary.open("wb") as file:
                file.write(marker)
                file.flush()
                os.fsync(file.fileno())
            temporary.replace(directory / name)
            fsync_directory(directory)


def read_owners(directory: Path) -> set[str]:
    """Return the UIDs of the CurveClusters that the two copies of the directory's marker file name."""
    return {str(item["cluster"]) for item in read_markers(directory)}


def read_markers(directory: Path) -> list[dict[str, str]]:
    """Return the parsed contents of both copies of the directory's ownership marker file, skipping unreadable ones.

    They differ if one is corrupt. Callers accept a match with either.
    """
    found = []
    for name in (MARKER, MARKER_COPY):
        try:
            item = json.loads(_read_or_empty(directory / name))
        except ValueError:
            continue
        if isinstance(item, dict) and isinstance(item.get("cluster"), str):
            found.append(item)
    return found


def _read_or_empty(path: Path) -> bytes:
    """Return the file's content, or empty bytes if it is missing or cannot be read."""
    try:
        return path.read_bytes()
    except OSError:
        return b""


def check_device(device: Path) -> None:
    """Raise DiskSetupError unless the path is a block device."""
    try:
        mode = device.stat().st_mode
    except OSError:
        raise DiskSetupError(f"{device} does not exist on {node_name()}; block devices there: {_devices()}") from None
    if not stat.S_ISBLK(mode):
        raise DiskSetupError(
            f"{device} on {node_name()} is not a block device: use spec.storage.directories for a directory"
        )


def probe(device: Path) -> dict[str, str]:
    """Return the fields that blkid reports for the device, or an empty dict if it is blank.

    Raises:
        DiskSetupError: The device cannot be read. An unreadable device must never count as blank.
    """
    if found := _signatures(device):
        return found
    # blkid ignores read errors. Read both ends of the device first, then run blkid again on the cached data.
    with device.open("rb", buffering=0) as file:
        size = file.seek(0, os.SEEK_END)
        try:
            head, tail = (os.pread(file.fileno(), HEAD_BYTES, offset) for offset in (0, max(0, size - HEAD_BYTES)))
        except OSError as error:
            raise DiskSetupError(
                f"{device} on {node_name()} cannot be examined: {error.strerror}. Check or replace it"
            ) from None
        if (readable := min(len(head), len(tail))) < HEAD_BYTES:
            raise DiskSetupError(
                f"{device} on {node_name()} cannot be examined: only {readable} bytes are readable. "
                "Check that it is connected"
            )
        # Raw data has no signature, so check the bytes as well.
        return _signatures(device) or ({"TYPE": "unknown data"} if any(head) else {})


def _signatures(device: Path) -> dict[str, str]:
    """Run blkid and return its fields, without the partition table entry, which says nothing about the content."""
    command = ["blkid", "-p", "-o", "export", str(device)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=TOOL_TIMEOUT_SECONDS, check=False)
    # blkid exits with 2 and prints nothing if it has found no signature.
    if done.returncode != 0 and (done.returncode != 2 or done.stdout.strip()):
        raise DiskSetupError(
            f"{device} on {node_name()} cannot be examined: {done.stderr.strip() or done.stdout.strip()}"
        )
    lines = [line for line in done.stdout.splitlines() if not line.startswith(("DEVNAME=", "PART_ENTRY_"))]
    return dict(line.split("=", 1) for line in lines if "=" in line)


def mount(device: Path, target: Path) -> None:
    target.mkdir(parents=True, exist_ok=True)
    libc = ctypes.CDLL(None, use_errno=True)
    noatime = 1024
    if libc.mount(os.fsencode(device), os.fsencode(target), b"ext4", noatime, None) != 0:
        error_number = ctypes.get_errno()
        raise DiskSetupError(f"{device} on {node_name()} cannot be mounted: {os.strerror(error_number)}")


def unmount(target: Path) -> None:
    libc = ctypes.CDLL(None, use_errno=True)
    if libc.umount2(os.fsencode(target), 0) != 0:
        error_number = ctypes.get_errno()
        raise DiskSetupError(f"{target} cannot be unmounted: {os.strerror(error_number)}")


def node_name() -> str:
    return os.environ.get("NODE_NAME") or "this node"


def _devices() -> str:
    names = (
        sorted(entry.name for entry in Path("/sys/class/block").iterdir()) if Path("/sys/class/block").is_dir() else []
    )
    real = [name for name in names if not name.startswith(("loop", "ram", "zram", "dm-"))]
    return ", ".join(f"/dev/{name}" for name in real[:12]) or "none"


def _run(command: list[str]) -> None:
    done = subprocess.run(command, capture_output=True, text=True, timeout=TOOL_TIMEOUT_SECONDS, check=False)
    if done.returncode != 0:
        raise DiskSetupError(
            f"{' '.join(command)} failed on {node_name()}: {done.stderr.strip() or done.stdout.strip()}"
        )
