"""Set up GlusterFS with one glusterd, a replica 3 volume on local directories, and a FUSE mount.

In the default configuration ("gluster"), writes are acknowledged from the bricks' page caches. "gluster-strict" passes
O_DIRECT to the bricks and disables write-behind, which is closer to Curve's durability guarantee.
"""

import os
import subprocess
from pathlib import Path

from testkit.sandbox import Daemons, command, succeeds

PACKAGES = {
    "glusterfs-server": "glusterd and bricks",
    "glusterfs-client": "the FUSE mount",
    "iproute2": "loopback of the sandbox",
    "fio": "load",
}
PROGRAMS = ("glusterd", "gluster", "glusterfs")
# GlusterFS rejects 127.0.0.1 as a brick address.
ADDRESS = "127.0.0.2"
VOLUME = "bench"
STRICT = {
    "performance.write-behind": "off",
    "performance.strict-o-direct": "on",
    "network.remote-dio": "disable",
    "performance.read-ahead": "off",
    "performance.io-cache": "off",
    "performance.quick-read": "off",
}


def configuration(directory: Path) -> str:
    """Return the text of glusterd.vol."""
    options = {
        "working-directory": directory / "work",
        "run-directory": directory / "run",
        "glusterd-sockfile": directory / "run" / "glusterd.socket",
        "transport-type": "socket",
        "transport.address-family": "inet",
        "transport.socket.bind-address": ADDRESS,
        "transport.socket.keepalive-time": 10,
        "ping-timeout": 0,
        "event-threads": 1,
    }
    lines = ["volume management", "    type mgmt/glusterd"]
    lines += [f"    option {key} {value}" for key, value in options.items()]
    return "\n".join([*lines, "end-volume"]) + "\n"


class Gluster:
    """A single-host GlusterFS cluster in a directory."""

    def __init__(self, directory: Path, *, strict: bool = False) -> None:
        self._directory = directory
        self._strict = strict
        self._mount = directory / "mnt"
        self._daemons = Daemons(directory / "log")

    def up(self, size: int) -> str:
        """Start and mount the volume, and return the path of a sparse file of `size` bytes on it."""
        path = self.mounted() / "file"
        with path.open("wb") as file:
            file.truncate(size)
        return str(path)

    def mounted(self) -> Path:
        for part in ("work", "run", "brick1", "brick2", "brick3"):
            (self._directory / part).mkdir(parents=True, exist_ok=True)
        # GlusterFS writes to these directories regardless of its configuration.
        for system in ("/var/log/glusterfs", "/run/gluster"):
            os.makedirs(system, exist_ok=True)
            command(["mount", "-t", "tmpfs", "tmpfs", system])
        file = self._directory / "glusterd.vol"
        file.write_text(configuration(self._directory))
        log = str(self._directory / "log" / "glusterd.log")
        pid = str(self._directory / "run" / "glusterd.pid")
        self._daemons.start("glusterd", ["glusterd", "-f", str(file), "-p", pid, "-l", log, "--no-daemon"])
        self._daemons.until("glusterd to answer", lambda: succeeds(self._gluster("pool", "list")), 90)
        bricks = [f"{ADDRESS}:{self._directory / f'brick{number}'}" for number in (1, 2, 3)]
        command(self._gluster("volume", "create", VOLUME, "replica", "3", *bricks, "force"), timeout=120)
        for key, value in STRICT.items() if self._strict else ():
            command(self._gluster("volume", "set", VOLUME, key, value))
        command(self._gluster("volume", "start", VOLUME), timeout=120)
        return self.add_mount(self._mount.name)

    def add_mount(self, name: str) -> Path:
        mount = self._directory / name
        mount.mkdir()
        argv = ["glusterfs", f"--volfile-server={ADDRESS}", f"--volfile-id={VOLUME}"]
        command([*argv, f"--log-file={self._directory / 'log' / name}.log", str(mount)])
        self._daemons.until("the mount to be usable", lambda: succeeds(["stat", "-f", str(mount)]), 60)
        if not os.path.ismount(mount):
            raise RuntimeError(f"{mount} is no mount\n{self._daemons.tails()}")
        return mount

    def _gluster(self, *arguments: str) -> list[str]:
        return [
            "gluster",
            "--mode=script",
            f"--glusterd-sock={self._directory / 'run' / 'glusterd.socket'}",
            *arguments,
        ]

    def version(self) -> str:
        return command(["gluster", "--version"]).splitlines()[0].strip()

    def down(self) -> None:
        subprocess.run(["umount", "-l", str(self._mount)], capture_output=True, timeout=60)
        self._daemons.stop()
