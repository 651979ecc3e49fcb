"""Inside a chunkserver's pod: make a disk or directory usable, refuse one that holds other data, wipe one when told.

Little more than the standard library. What goes wrong is written as one sentence to the container's termination
message, where the operator reads it and puts it into the cluster's status.
"""

from __future__ import annotations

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
from curve_operator.disk_setup.device_lock import claim

MARKER = ".curve-cluster"
COPY = MARKER + ".copy"
"""The same again: one rotten bit in the marker must not make a full disk a stranger's."""
LABEL = "curve-data"
TERMINATION_LOG = Path("/dev/termination-log")
OWNER = Path("/etc/curve/owner.json")
"""What the operator knows of the cluster; a file, because older images would refuse an option they do not know."""
ETCD_DATABASE = Path("member", "member", "snap", "db")
"""In the folder of an etcd member; a running etcd holds its lock."""
ETCD_SERVICE = "ETCD_SERVICE"
"""Variable with the domain of our etcd's members; none from an older operator."""
_PEER = re.compile(rb'"peerURLs":\["https?://([^":/]+)')
TOOL_TIMEOUT = 600
HEAD = 1 << 20
HARMLESS = {"lost+found", MARKER, COPY, MARKER + ".new"}


class Refused(Exception):
    """One sentence for the administrator."""


@dataclass(frozen=True)
class Owner:
    """uid: of the CurveCluster; name: its namespace/name, "" unknown; cluster_id: the MDS's, "" not known yet.

    served: see `daemon_config.owner_json`."""

    uid: str
    name: str = ""
    cluster_id: str = ""
    served: bool = False

    def marker(self) -> bytes:
        return json.dumps({"cluster": self.uid, **({"name": self.name} if self.name else {})}).encode()


def owner_of(uid: str) -> Owner:
    """With what the operator has written for this pod. uid "": from there too, if it is there."""
    try:
        known = json.loads(OWNER.read_text())
    except FileNotFoundError:  # made by an older operator
        return Owner(uid)
    except ValueError as error:
        raise Refused(f"{OWNER} is damaged ({error}): delete the ConfigMap, the operator writes it anew") from error
    name, cluster_id = str(known.get("name", "")), str(known.get("clusterId", ""))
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
    except (Refused, OSError, subprocess.SubprocessError) as error:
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
    one.add_argument("--cluster-id", default="", help="of the MDS; a store registered with another one is left alone")
    one.add_argument("--directory", type=Path, action="append", default=[])
    one.add_argument("--etcd", type=Path, action="append", default=[], help="folder of an etcd member")
    one.add_argument("--device", type=Path, action="append", default=[])
    one.add_argument("--scratch", type=Path, default=Path("/tmp/wipe"))
    return parser


def prepare(options: argparse.Namespace) -> None:
    if options.device is None:
        mark(options.mount, owner_of(options.cluster), "the directory")
        return
    owner = owner_of(options.cluster)
    with _mounted(options.device, options.mount, _ours(options.device, wipe=options.wipe and not owner.served)):
        mark(options.mount, owner, str(options.device))


INTERESTING = {"TYPE", "PTTYPE", "LABEL", "UUID"}


def serve(options: argparse.Namespace) -> None:
    """Replaces this process by the command; the mount lives in this container and ends with it.

    The init container does not run again with this one, and another disk may have the name by now."""
    owner = owner_of("")
    check_device(options.device)
    if not owner.uid and not probe(options.device):  # an older operator does not say whose it is to be
        raise Refused(f"{options.device} on {node()} is blank: delete the pod, the next one formats it")
    with _mounted(options.device, options.mount, _ours(options.device, wipe=False)):
        if owner.uid:
            mark(options.mount, owner, str(options.device))
        os.execvp(options.run[0], options.run)


def _ours(device: Path, *, wipe: bool) -> dict[str, str]:
    """What `probe` says of it, formatted if it was blank. Raises Refused when it is not Curve's."""
    check_device(device)
    with device.open("rb") as held:
        fcntl.flock(held, fcntl.LOCK_EX)  # another pod may have found it blank too, through a link
        found = probe(device)
        if found.get("LABEL") == LABEL and found.get("TYPE") == "ext4":
            return found
        if found and not wipe:
            what = ", ".join(f"{key} {value}" for key, value in sorted(found.items()) if key in INTERESTING)
            raise Refused(
                f"{device} on {node()} holds other data ({what or 'a partition table'}): it is left alone. Choose "
                f"another device, or lose that data: wipefs -a {device}; dd if=/dev/zero of={device} bs=1M count=1. "
                "spec.storage.wipeDevices does that for devices that have not served yet"
            )
        if found:
            _run(["wipefs", "-a", str(device)])
        try:
            _run(["mkfs.ext4", "-q", "-F", "-L", LABEL, "-m", "0", "-E", "lazy_itable_init=1", str(device)])
        except (Refused, subprocess.TimeoutExpired):
            with suppress(OSError):  # half a file system would be a stranger's data at the next start
                _blank(device)
            raise
        return probe(device)


@contextmanager
def _mounted(device: Path, target: Path, found: Mapping[str, str]) -> Iterator[None]:
    """found: by `probe`."""
    claimed = claim(found.get("UUID") or str(device))
    if claimed is None:
        raise Refused(
            f"{device} on {node()} is in use under another name, or by a chunkserver that still runs: its data stay. "
            "Name each disk once in spec.storage"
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
    """What is not ours is left alone and named; only what is ours and cannot be removed is a failure."""
    owner = Owner(options.cluster, cluster_id=options.cluster_id)
    left: list[str] = []
    failed: list[str] = []
    for directory in options.directory:
        try:
            _wipe_directory(directory, owner, left)
        except OSError as error:
            failed.append(f"{directory} on {node()} cannot be emptied: {error}")
        except Refused as error:
            failed.append(str(error))
    for directory in options.etcd:
        try:
            _wipe_etcd(directory, left)
        except OSError as error:
            failed.append(f"{directory} on {node()} cannot be emptied: {error}")
        except Refused as error:
            failed.append(str(error))
    for device in options.device:
        try:
            _wipe_device(device, owner, options.scratch, left)
        except (Refused, OSError, subprocess.SubprocessError) as error:
            failed.append(str(error))
    for text in left:
        print(json.dumps({"level": "warning", "component": "disk", "event": text}), file=sys.stderr, flush=True)
    if failed:
        raise Refused("; ".join(failed))


def _foreign(directory: Path, owner: Owner, what: str) -> str:
    """Why this is not ours; empty when it is. Call it with the store's lock held. Raises Refused when nobody can tell.

    The marker alone does not suffice: before it named its cluster, another one could have written over it."""
    if owner.uid not in _owners(directory):
        return f"wipe refused: {what} on {node()} does not carry this cluster's marker: it is left alone"
    registered = store_owner.cluster_of(directory / store_owner.STORE)
    if registered is None:
        raise Refused(f"{what} on {node()} has a damaged identity, so its data may be another cluster's: empty it")
    if registered and not owner.cluster_id:
        raise Refused(
            f"{what} on {node()} has data of cluster {registered}, and this resource never saw its own cluster's MDS: "
            "the data stay; empty it if they are not needed"
        )
    if registered and registered != owner.cluster_id:
        return f"wipe refused: {what} on {node()} has data of cluster {registered}: it is left alone"
    return ""


def _wipe_directory(directory: Path, owner: Owner, left: list[str]) -> None:
    if not directory.is_dir() or not any(directory.iterdir()):
        return
    store = directory / store_owner.STORE
    try:
        with store_owner.locked(store / store_owner.LOCK):
            foreign = _foreign(directory, owner, str(directory))
            if foreign:
                left.append(foreign)
                return
            # the lock last: no chunkserver may start in what is half removed
            _remove(sorted(store.glob("*"), key=lambda entry: entry.name == store_owner.LOCK))
            ours = []
            for entry in directory.iterdir():
                if entry.is_dir() and not entry.is_symlink() and entry.name not in (store_owner.STORE, "lost+found"):
                    left.append(f"{entry} on {node()} was not made by this chunkserver: it is left alone")
                else:
                    ours.append(entry)
            # the markers last: an interrupted wipe is taken up again
            _remove(sorted(ours, key=lambda entry: entry.name in (MARKER, COPY)))
    except store_owner.InUse:
        raise Refused(f"wipe refused: a chunkserver runs on {directory} on {node()}: its data stay") from None


def _wipe_etcd(directory: Path, left: list[str]) -> None:
    """The folder is named after the cluster and has what etcd made in it, nothing else.

    `team-a/db` and `team/a-db` have the same folder: the members that the database names tell whose it is."""
    if not directory.is_dir() or not any(directory.iterdir()):
        return
    if {entry.name for entry in directory.iterdir()} != {"member"}:
        left.append(f"{directory} on {node()} holds more than a member of etcd: it is left alone")
        return
    try:
        with store_owner.locked(directory / ETCD_DATABASE):
            ours = os.environ.get(ETCD_SERVICE, "")
            peers = _peers(directory / ETCD_DATABASE)
            # one of ours suffices: somebody may have added a member by an address or its full name
            if ours and peers and not any(f".{ours}." in f"{host}." for host in peers):
                left.append(f"{directory} on {node()} has metadata of another cluster, of {peers[0]}: it is left alone")
                return
            _remove(list(directory.iterdir()))
    except store_owner.InUse:
        raise Refused(f"wipe refused: etcd runs on {directory} on {node()}: its data stay") from None


def _peers(database: Path) -> list[str]:
    """Hosts of the members that a database of etcd names."""
    if not database.exists() or not database.stat().st_size:
        return []
    with database.open("rb") as file, mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) as content:
        return sorted({found.group(1).decode(errors="replace") for found in _PEER.finditer(content)})


def _remove(entries: Sequence[Path]) -> None:
    for entry in entries:
        if entry.is_dir() and not entry.is_symlink():
            shutil.rmtree(entry)
        else:
            entry.unlink()


def _wipe_device(device: Path, owner: Owner, scratch: Path, left: list[str]) -> None:
    if not device.exists():
        left.append(f"{device} does not exist on {node()}")
        return
    check_device(device)
    found = probe(device)
    if not found:
        return
    if found.get("LABEL") != LABEL:
        left.append(f"{device} on {node()} was not formatted by Curve: it is left alone")
        return
    try:
        # the lock is seen through every mount of one file system, also of a release that makes no claim
        with _mounted(device, scratch, found), store_owner.locked(scratch / store_owner.STORE / store_owner.LOCK):
            foreign = _foreign(scratch, owner, str(device))
    except store_owner.InUse:
        raise Refused(f"wipe refused: a chunkserver runs on {device} on {node()}: its data stay") from None
    if foreign:
        left.append(foreign)
        return
    _blank(device)


def _blank(device: Path) -> None:
    """Not only its signature: `probe` must find it blank. O_EXCL refuses a device that is mounted anywhere."""
    with open(os.open(device, os.O_WRONLY | os.O_EXCL | os.O_SYNC), "wb") as file:
        file.write(bytes(HEAD))


def mark(directory: Path, owner: Owner, what: str) -> None:
    """Takes a directory that is empty, was ours before, or has our own data; refuses everybody else's.

    A resource of the same namespace and name as ours is gone, or ours could not exist: its data are taken over."""
    present = _markers(directory)
    registered = store_owner.cluster_of(directory / store_owner.STORE)
    our_data = bool(registered) and registered == owner.cluster_id
    if not present:
        known = {*HARMLESS, store_owner.STORE} if our_data else HARMLESS
        others = sorted(entry.name for entry in directory.iterdir() if entry.name not in known)
        if others:
            raise Refused(
                f"the directory on {node()} is not empty ({', '.join(others[:3])}"
                f"{', …' if len(others) > 3 else ''}): it is left alone. Name an empty directory in spec.storage"
            )
    elif (
        not our_data
        and not any(item["cluster"] == owner.uid or (owner.name and item.get("name") == owner.name) for item in present)
        and not _abandoned(directory, registered, present)
    ):
        whose = present[0].get("name") or f"with the uid {present[0]['cluster']}"
        raise Refused(
            f"{what} on {node()} belongs to another CurveCluster, {whose}: it is left alone. Name another one in "
            "spec.storage; if that cluster is gone and its data are not needed, empty it"
        )
    wanted = owner.marker()
    for name in (MARKER, COPY):
        if _bytes(directory / name) != wanted:
            temporary = directory / f"{MARKER}.new"
            with temporary.open("wb") as file:
                file.write(wanted)
                file.flush()
                os.fsync(file.fileno())
            temporary.replace(directory / name)
            _sync_directory(directory)


def _abandoned(directory: Path, registered: str | None, markers: Sequence[Mapping[str, str]]) -> bool:
    """Nobody can have data here: no chunkserver ever registered, none runs, the store has nothing else, and the markers
    are of a release that wrote no name, so that the resource cannot be told from one of the same name made again."""
    if registered != "" or any(item.get("name") for item in markers):
        return False
    store = directory / store_owner.STORE
    if store.is_dir() and not {entry.name for entry in store.iterdir()} <= store_owner.BEFORE_DATA:
        return False
    try:
        with store_owner.locked(store / store_owner.LOCK):
            return True
    except store_owner.InUse:
        return False


def read_marker(directory: Path) -> str | None:
    """The uid of the cluster whose directory this is, by the copy where the marker is not readable; None: nobody's."""
    return next((str(item["cluster"]) for item in _markers(directory)), None)


def _owners(directory: Path) -> set[str]:
    return {str(item["cluster"]) for item in _markers(directory)}


def _markers(directory: Path) -> list[dict[str, str]]:
    """What marker and copy say, as far as they are readable. They differ when one has rotted: either one counts."""
    found = []
    for name in (MARKER, COPY):
        try:
            item = json.loads(_bytes(directory / name))
        except ValueError:
            continue
        if isinstance(item, dict) and isinstance(item.get("cluster"), str):
            found.append(item)
    return found


def _bytes(path: Path) -> bytes:
    """Empty when it cannot be read: the other one counts then."""
    try:
        return path.read_bytes()
    except OSError:
        return b""


def check_device(device: Path) -> None:
    try:
        mode = device.stat().st_mode
    except OSError:
        raise Refused(f"{device} does not exist on {node()}; block devices there: {_devices()}") from None
    if not stat.S_ISBLK(mode):
        raise Refused(f"{device} on {node()} is not a block device: use spec.storage.directories for a directory")


def probe(device: Path) -> dict[str, str]:
    """What blkid sees on the device; empty when it is blank. Any doubt is an error, never "blank"."""
    if found := _signatures(device):
        return found
    # blkid is silent about read errors: it looks again at the two ends once they have been read, and are cached
    with device.open("rb", buffering=0) as file:
        size = file.seek(0, os.SEEK_END)
        try:
            head, tail = (os.pread(file.fileno(), HEAD, offset) for offset in (0, max(0, size - HEAD)))
        except OSError as error:
            raise Refused(f"{device} on {node()} cannot be examined: {error.strerror}. Check or replace it") from None
        if (least := min(len(head), len(tail))) < HEAD:
            raise Refused(f"{device} on {node()} cannot be examined: it gives only {least} bytes. Connect it")
        return _signatures(device) or ({"TYPE": "unknown data"} if any(head) else {})  # raw data have no signature


def _signatures(device: Path) -> dict[str, str]:
    """Without a partition's entry in the table of its disk, which says nothing of what it holds."""
    command = ["blkid", "-p", "-o", "export", str(device)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=TOOL_TIMEOUT, check=False)
    if done.returncode != 0 and (done.returncode != 2 or done.stdout.strip()):
        raise Refused(f"{device} on {node()} cannot be examined: {done.stderr.strip() or done.stdout.strip()}")
    lines = [line for line in done.stdout.splitlines() if not line.startswith(("DEVNAME=", "PART_ENTRY_"))]
    return dict(line.split("=", 1) for line in lines if "=" in line)


def mount(device: Path, target: Path) -> None:
    target.mkdir(parents=True, exist_ok=True)
    libc = ctypes.CDLL(None, use_errno=True)
    noatime = 1024
    if libc.mount(os.fsencode(device), os.fsencode(target), b"ext4", noatime, None) != 0:
        number = ctypes.get_errno()
        raise Refused(f"{device} on {node()} cannot be mounted: {os.strerror(number)}")


def unmount(target: Path) -> None:
    libc = ctypes.CDLL(None, use_errno=True)
    if libc.umount2(os.fsencode(target), 0) != 0:
        number = ctypes.get_errno()
        raise Refused(f"{target} cannot be unmounted: {os.strerror(number)}")


def node() -> str:
    return os.environ.get("NODE_NAME") or "this node"


def _devices() -> str:
    names = (
        sorted(entry.name for entry in Path("/sys/class/block").iterdir()) if Path("/sys/class/block").is_dir() else []
    )
    real = [name for name in names if not name.startswith(("loop", "ram", "zram", "dm-"))]
    return ", ".join(f"/dev/{name}" for name in real[:12]) or "none"


def _run(command: list[str]) -> None:
    done = subprocess.run(command, capture_output=True, text=True, timeout=TOOL_TIMEOUT, check=False)
    if done.returncode != 0:
        raise Refused(f"{' '.join(command)} failed on {node()}: {done.stderr.strip() or done.stdout.strip()}")


def _sync_directory(directory: Path) -> None:
    descriptor = os.open(directory, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)
