"""Find the data that earlier clusters have left on a node, and erase that of the clusters that the options name.

`curve-operator survey` runs in a Job on each node before a new cluster starts its first daemon, and in the pods of
`kubectl curve preflight`. It prints a `Report` as JSON.

Data is identified by the ID of its cluster. Data whose ID cannot be read gets a substitute, `unknown-HASH`, which no
other data has. A choice to erase therefore never applies to data that is written later.
"""

import argparse
import hashlib
import mmap
import os
import re
import subprocess
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

from curve_operator.disk_setup import main as disk
from curve_operator.disk_setup import store_owner
from curve_operator.disk_setup.report import CLUSTER_ID, ETCD_PREFIX, Report
from curve_storage.system.atomic_file import fsync_directory

# The MDS's ClusterRecord in etcd's database file. etcd stores the key, three numbers and the value as a protobuf
# message, in which the second number is the revision. The value is a short header and a MessagePack map.
_VARINT = rb"[\x80-\xff]{0,9}[\x00-\x7f]"
_CLUSTER_RECORD = re.compile(
    rb"state/cluster/id\x10%b\x18(?P<revision>%b)\x20.{1,32}?\xaacluster_id(?:\xd9(?P<long>.)|(?P<short>[\xa1-\xbf]))"
    % (_VARINT, _VARINT),
    re.DOTALL,
)


def main(arguments: Sequence[str]) -> int:
    options = _parser().parse_args(arguments)
    text = survey(options).encode()
    print(text)
    if options.report:
        options.report.write_text(text)
    return 0


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(prog="curve-operator survey", description=__doc__)
    parser.add_argument("--directory", action="append", default=[], help="host path of a disk's directory")
    parser.add_argument("--directory-root", default="", help="where the host paths of --directory are mounted")
    parser.add_argument("--device", action="append", default=[])
    parser.add_argument("--data-dir", help="host directory that is searched for etcd members and other disks")
    parser.add_argument("--data-root", default="", help="where the host path of --data-dir is mounted")
    parser.add_argument("--name", default="", help="search only for the data of CurveClusters with this NAMESPACE/NAME")
    parser.add_argument("--erase", action="append", default=[], help="erase the data of the cluster with this ID")
    parser.add_argument("--report", type=Path, help="write the report to this file too")
    parser.add_argument("--scratch", type=Path, default=Path("/tmp/survey"))
    return parser


def survey(options: argparse.Namespace) -> Report:
    """Examine every path that the options name or that the data directory contains, and erase what they ask for.

    A *disk* is a directory or a device with these contents:

        .curve-cluster*    the *markers*, two copies of a file that names the CurveCluster that owns the disk
        store/             the data of a chunkserver or metaserver
        store/identity*    the *identity*, two copies of a file with the ID of the cluster that the daemon has joined
        store/lock         locked while the daemon runs

    The directory of an etcd member is in NAMESPACE-NAME below the data directory.
    """
    report = Report()

    def examine(path: str, identify: Callable[[], str], erase: Callable[[], None]) -> None:
        cluster = ""
        with _recording_errors(report, f"cannot examine {path}"):
            cluster = identify()
        if cluster and cluster in options.erase:
            with _recording_errors(report, f"cannot erase {path}"):
                erase()
                report.erased = sorted({*report.erased, cluster})
                return
        if cluster:
            report.found.setdefault(cluster, []).append(path)

    def examine_disk(path: str, directory: Path) -> None:
        examine(path, lambda: _identify_disk(directory), lambda: _erase_disk(directory))

    def examine_etcd(path: str, directory: Path) -> None:
        examine(path, lambda: _identify_etcd(directory), lambda: _erase_etcd(directory))

    def examine_device(device: Path) -> None:
        examine(str(device), lambda: _identify_device(device, options.scratch), lambda: disk.zero_head(device))

    for path in options.directory:
        examine_disk(path, Path(options.directory_root + path))
    for path in options.device:
        examine_device(Path(path))
    if options.data_dir:
        with _recording_errors(report, f"cannot search {options.data_dir}"):
            top = Path(options.data_root + options.data_dir)
            for directory in _list_candidates(top, options.name):
                path = str(options.data_dir / directory.relative_to(top))
                if path in options.directory:
                    continue
                if _is_etcd_member(directory, top, options.name):
                    examine_etcd(path, directory)
                elif any(options.name in ("", each.get("name")) for each in disk.read_markers(directory)):
                    examine_disk(path, directory)
    return report


@contextmanager
def _recording_errors(report: Report, operation: str) -> Iterator[None]:
    try:
        yield
    except store_owner.InUse:
        report.errors.append(f"{operation}: a daemon is still using it")
    except (disk.DiskSetupError, OSError, subprocess.SubprocessError) as error:
        report.errors.append(f"{operation}: {error}"[:400])


def _list_candidates(data_dir: Path, name: str) -> list[Path]:
    """Return the subdirectories of the data directory, and those of its subdirectories that are named after a cluster.

    No others are entered, because they may contain the mounts of a running cluster.
    """
    first = _list_subdirectories(data_dir)
    own = [each for each in first if _is_named_after_cluster(each, name, "-_")]
    return [*first, *(each for parent in own for each in _list_subdirectories(parent))]


def _list_subdirectories(directory: Path) -> list[Path]:
    try:
        with os.scandir(directory) as entries:
            return sorted(Path(each.path) for each in entries if each.is_dir(follow_symlinks=False))
    except FileNotFoundError:
        return []


def _is_named_after_cluster(directory: Path, name: str, separators: Collection[str]) -> bool:
    """Return whether a directory's name joins a cluster's namespace and name. An empty `name` matches any cluster."""
    return any(directory.name == name.replace("/", each) if name else each in directory.name for each in separators)


def _is_etcd_member(directory: Path, data_dir: Path, name: str) -> bool:
    return (
        directory.parent != data_dir
        and _is_named_after_cluster(directory.parent, name, "-")
        and directory.name.startswith(ETCD_PREFIX)
    )


def _identify_disk(directory: Path) -> str:
    """Return the ID of the cluster whose data a disk holds, or "" if its daemon has never joined a cluster."""
    store = directory / store_owner.STORE
    cluster = store_owner.cluster_of(store)
    # None means that the identity is corrupt.
    if cluster is None or (cluster and not re.fullmatch(CLUSTER_ID, cluster)):
        return _substitute_id(min(store.glob(f"{store_owner.IDENTITY}*")))
    return cluster


def _identify_device(device: Path, scratch: Path) -> str:
    # `disk prepare` explains what is wrong with a name that is no block device, or with a device that has other data.
    if not device.is_block_device():
        return ""
    found = disk.probe(device)
    if found.get("LABEL") != disk.LABEL:
        return ""
    with disk.mounted(device, scratch, found):
        return _identify_disk(scratch)


def _identify_etcd(directory: Path) -> str:
    """Return the ID of the cluster whose metadata an etcd member has, or "" if its directory has no data."""
    database = directory / disk.ETCD_DATABASE
    if database.exists():
        return _read_cluster_id(database) or _substitute_id(database)
    log = database.parents[1] / "wal"
    return _substitute_id(log) if log.exists() else ""


def _read_cluster_id(database: Path) -> str:
    """Return the cluster ID in an etcd database file, or "" if it has none.

    The file also has earlier revisions of the record. Those from before a restore of the metadata have another ID.
    """
    if not database.stat().st_size:
        return ""
    revisions = {}
    with database.open("rb") as file, mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) as content:
        for match in _CLUSTER_RECORD.finditer(content):
            # A MessagePack string has its length in a byte of its own, or in the low five bits of its first byte.
            length = match["long"][0] if match["long"] else match["short"][0] & 0x1F
            revision = sum((byte & 0x7F) << 7 * index for index, byte in enumerate(match["revision"]))
            revisions[revision] = content[match.end() : match.end() + length].decode(errors="replace")
    cluster = revisions[max(revisions)] if revisions else ""
    return cluster if re.fullmatch(CLUSTER_ID, cluster) else ""


def _substitute_id(path: Path) -> str:
    status = path.stat()
    return "unknown-" + hashlib.sha256(f"{status.st_ino} {status.st_mtime_ns}".encode()).hexdigest()[:12]


def _erase_disk(directory: Path) -> None:
    """Remove a daemon's data and the ownership markers from a directory, and nothing else."""
    store = directory / store_owner.STORE
    with store_owner.locked(store / store_owner.LOCK):
        last = [*store.glob(f"{store_owner.IDENTITY}*"), *store.glob(store_owner.LOCK)]
        disk.remove_entries([each for each in store.iterdir() if each not in last])
        # The identity and the markers go last. Without them, an interrupted erasure could not be resumed.
        fsync_directory(store)
        disk.remove_entries([*last, store, *directory.glob(f"{disk.MARKER}*")])
    fsync_directory(directory)


def _erase_etcd(directory: Path) -> None:
    database = directory / disk.ETCD_DATABASE
    with store_owner.locked(database):
        # The database goes last, because it has the ID by which an interrupted erasure is resumed.
        disk.remove_entries(list(database.parents[1].glob("wal*")))
        disk.remove_entries([directory / "member"])
    fsync_directory(directory)
