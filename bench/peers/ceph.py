"""Set up Ceph with one monitor, three BlueStore OSDs on files, and pools with three replicas for RBD or CephFS.

A write is acknowledged once all three OSDs have logged it, so every write is durable. Authentication and encryption are
disabled. The comments in `configuration` give the reason for each setting that affects speed.
"""

import json
import os
import uuid
from pathlib import Path

from curve_storage.units import GiB, MiB
from testkit.sandbox import Daemons, command, succeeds

PACKAGES = {
    "ceph-mon": "the monitor",
    "ceph-osd": "the three OSDs",
    "ceph-common": "ceph and rbd commands",
    "python3-ceph-argparse": "the ceph command needs it",
    "iproute2": "loopback of the sandbox",
    "ceph-mds": "the metadata server of CephFS",
    "ceph-fuse": "its mount",
    "qemu-utils": "qemu-nbd",
    "qemu-block-extra": "its RBD driver",
    "libnbd-bin": "nbdfuse",
}
POOL = "rbd"
IMAGE = "bench"
_OSDS = 3
_DISK_SIZE = 5 * GiB
_LOGGED_SUBSYSTEMS = (
    "ms", "auth", "osd", "optracker", "bluestore", "bluefs", "bdev", "rocksdb", "mds", "client", "objecter",
    "objectcacher", "rados", "rbd",
)  # fmt: skip


def configuration(directory: Path, fsid: str) -> str:
    """Return the text of ceph.conf."""
    sections: dict[str, dict[str, object]] = {
        "global": {
            "fsid": fsid,
            "mon host": "v2:127.0.0.1:3300/0",
            "mon initial members": "a",
            "public addr": "127.0.0.1",
            "cluster addr": "127.0.0.1",
            "ms bind ipv6": "false",
            "auth cluster required": "none",
            "auth service required": "none",
            "auth client required": "none",
            "run dir": directory / "run",
            "admin socket": directory / "run" / "$name.asok",
            "log file": directory / "log" / "$name.log",
            "pid file": directory / "run" / "$name.pid",
            "mon data": directory / "mon" / "$id",
            "osd data": f"{directory}/osd$id",
            "mon allow pool delete": "true",
            "mon data avail warn": 2,
            "mon data avail crit": 1,
            "osd pool default size": _OSDS,
            "osd pool default min size": 2,
            "osd pool default pg num": 32,
            "osd pool default pgp num": 32,
            "osd pool default pg autoscale mode": "off",
            # Allow all three replicas on one host.
            "osd crush chooseleaf type": 0,
            "osd class update on start": "true",
            "osd objectstore": "bluestore",
            "bluestore block size": _DISK_SIZE,
            "bluestore block create": "true",
            "bluestore block db create": "false",
            "bluestore block db size": 0,
            "bluestore block wal create": "false",
            # Cache written data, as the page cache does for the other systems.
            "bluestore default buffered write": "true",
            # By default, Ceph formats debug messages for a log in memory, which takes CPU time.
            **{f"debug {subsystem}": "0/0" for subsystem in _LOGGED_SUBSYSTEMS},
        },
        "client": {
            # With this cache, a write would be acknowledged before it is durable.
            "rbd cache": "false",
            # ceph-fuse would read the caller's groups from /proc, and check permissions, for each path component.
            "fuse set user groups": "false",
            "client permissions": "false",
        },
    }
    lines = []
    for section, values in sections.items():
        lines += [f"[{section}]", *(f"{key} = {value}" for key, value in values.items())]
    return "\n".join(lines) + "\n"


class Ceph:
    """A single-host Ceph cluster in a directory.

    The OSDs' files are written in advance, because an OSD on a real disk does not wait for a file system to allocate
    space. A trial can save time by writing only the fraction `prewritten` of them.
    """

    def __init__(self, directory: Path, *, prewritten: float = 1.0) -> None:
        self._prewritten_bytes = int(_DISK_SIZE * min(1.0, prewritten))
        self._directory = directory
        self._file = directory / "ceph.conf"
        self._daemons = Daemons(directory / "log")

    def up(self, size: int) -> str:
        """Start the cluster, create an image of at least `size` bytes, and return "pool/image"."""
        conf = self._start()
        command(self._ceph("osd", "pool", "create", POOL, "32", "32", "replicated"), timeout=90)
        command(self._ceph("osd", "pool", "application", "enable", POOL, "rbd"), timeout=90)
        image = [*("rbd", *conf), "create", IMAGE, "--pool", POOL, "--size", f"{-(-size // MiB)}M"]
        command(image, timeout=180)
        return f"{POOL}/{IMAGE}"

    def snapshot(self) -> None:
        """Take a snapshot of the image."""
        command(["rbd", "-c", str(self._file), "snap", "create", f"{POOL}/{IMAGE}@{uuid.uuid4()}"])

    def as_file(self) -> Path:
        """Return the image as a FUSE file, which can back a loop device on kernels without RBD and NBD drivers.

        Unlike rbd-fuse, whose libfuse 2 has no asynchronous direct I/O, this path serves requests concurrently.
        """
        file = self._directory / "fuse" / IMAGE
        file.parent.mkdir()
        server = ["qemu-nbd", "--format=raw", "--cache=none", f"rbd:{POOL}/{IMAGE}:conf={self._file}"]
        self._daemons.start("nbdfuse", ["nbdfuse", str(file), "--socket-activation", *server])
        self._daemons.until("the image to be exported", file.exists, 60)
        return file

    def mounted(self) -> Path:
        """Start the cluster with CephFS, and return a ceph-fuse mount.

        Not every kernel has the faster native client.
        """
        conf = self._start()
        for pool in ("metadata", "data"):
            command(self._ceph("osd", "pool", "create", pool, "32", "32", "replicated"), timeout=90)
        command(self._ceph("fs", "new", "bench", "metadata", "data"), timeout=90)
        self._daemons.start("mds.a", ["ceph-mds", *conf, "-i", "a", "-f"])
        self._daemons.until("the MDS to be active", lambda: "up:active" in command(self._ceph("mds", "stat")), 120)
        return self.add_mount("mnt")

    def add_mount(self, name: str) -> Path:
        mount = self._directory / name
        mount.mkdir()
        self._daemons.start(name, ["ceph-fuse", "-c", str(self._file), "-f", str(mount)])
        self._daemons.until("the mount", mount.is_mount, 60)
        return mount

    def _start(self) -> list[str]:
        """Start the monitor and the OSDs, and return the options that point Ceph's tools at them."""
        fsid = str(uuid.uuid4())
        for part in ("run", "mon"):
            (self._directory / part).mkdir(parents=True, exist_ok=True)
        self._file.write_text(configuration(self._directory, fsid))
        # fio's rbd engine finds the cluster through this variable.
        os.environ["CEPH_CONF"] = str(self._file)
        conf = ["-c", str(self._file)]
        monmap = str(self._directory / "monmap")
        command(["monmaptool", "--create", "--addv", "a", "[v2:127.0.0.1:3300]", "--fsid", fsid, monmap])
        command(["ceph-mon", *conf, "--mkfs", "-i", "a", "--monmap", monmap])
        self._daemons.start("mon.a", ["ceph-mon", *conf, "-i", "a", "-f"])
        self._daemons.until("the monitor to answer", lambda: succeeds(self._ceph("mon", "stat")), 90)
        for number in range(_OSDS):
            self._osd(number, conf)
        self._daemons.until("three OSDs up", self._all_up, 180)
        return conf

    def _osd(self, number: int, conf: list[str]) -> None:
        identity = str(uuid.uuid4())
        (self._directory / f"osd{number}").mkdir()
        disk = self._directory / f"osd{number}" / "block"
        count = self._prewritten_bytes // (4 * MiB)
        command(["dd", "if=/dev/zero", f"of={disk}", "bs=4M", f"count={count}", "oflag=direct"], timeout=300)
        os.truncate(disk, _DISK_SIZE)
        command(self._ceph("osd", "new", identity, str(number)))
        command(["ceph-osd", *conf, "-i", str(number), "--mkfs", "--osd-uuid", identity], timeout=180)
        command(self._ceph("osd", "crush", "add", f"osd.{number}", "1.0", "root=default", f"host=h{number}"))
        self._daemons.start(f"osd.{number}", ["ceph-osd", *conf, "-i", str(number), "-f"])

    def _all_up(self) -> bool:
        try:
            return bool(json.loads(command(self._ceph("osd", "stat", "-f", "json")))["num_up_osds"] == _OSDS)
        except RuntimeError, ValueError, KeyError:
            return False

    def _ceph(self, *arguments: str) -> list[str]:
        return ["ceph", "-c", str(self._file), "--connect-timeout", "20", *arguments]

    def down(self) -> None:
        # The mounts would wait for the servers that have just stopped.
        self._daemons.stop(timeout=2)


def version() -> str:
    return command(["ceph", "--version"]).split()[2]
