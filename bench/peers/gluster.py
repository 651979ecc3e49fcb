"""Set up GlusterFS with one glusterd, a replica 3 volume on local directories, and a FUSE mounts."""

import os
import subprocess
from collections.abc import Mapping
from pathlib import Path

from testkit.sandbox import Daemons, command, succeeds

PACKAGES = {
    "glusterfs-server": "glusterd and bricks",
    "glusterfs-client": "the FUSE mount",
    "iproute2": "loopback of the sandbox",
}
# GlusterFS rejects 127.0.0.1 as a brick address.
ADDRESS = "127.0.0.2"
VOLUME = "bench"
METADATA_CACHE = {
    "features.cache-invalidation": "on",
    "features.cache-invalidation-timeout": "600",
    "performance.stat-prefetch": "on",
    "performance.cache-invalidation": "on",
    "performance.md-cache-timeout": "600",
    "network.inode-lru-limit": "200000",
}
"""The option group `metadata-cache`, which GlusterFS recommends for small files."""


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
    """A single-host GlusterFS cluster in a directory. `options` override the defaults of its volume."""

    def __init__(self, directory: Path, options: Mapping[str, str] | None = None) -> None:
        self._directory = directory
        self._options = options or {}
        self._mount = directory / "mnt"
        self._daemons = Daemons(directory / "log")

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
        for key, value in self._options.items():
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

    def down(self) -> None:
        subprocess.run(["umount", "-l", str(self._mount)], capture_output=True, timeout=60)
        self._daemons.stop()


def version() -> str:
    return command(["gluster", "--version"]).split()[1]
