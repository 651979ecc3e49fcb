"""List host resources before and after a test cluster runs, to detect leaks."""

import json
import os
import tempfile
from dataclasses import dataclass, fields
from pathlib import Path

from curve_storage.system import mountinfo
from testkit.testcluster.command import run
from testkit.testcluster.host import cgroups, network
from testkit.testcluster.host import loop_devices as loops

SYSCTLS = (
    "vm/overcommit_memory",
    "vm/panic_on_oom",
    "kernel/panic",
    "kernel/panic_on_oops",
    "kernel/keys/root_maxkeys",
    "kernel/keys/root_maxbytes",
    "fs/inotify/max_user_instances",
    "net/ipv4/ip_forward",
    "net/netfilter/nf_conntrack_max",
)
DIRECTORIES = ("/", "/etc", "/etc/cni/net.d", "/opt", "/run", "/var/lib", "/var/log")
FIRST_USE = {"/run/netns", "/etc/cni", "/etc/cni/net.d/cni.lock", "/var/lib/containers"}
"""Paths that `ip netns` and buildah create on first use. They do not count as leaks."""


@dataclass(frozen=True)
class Traces:
    """A snapshot of the host resources that a test cluster could leak."""

    mounts: frozenset[str]
    namespaces: frozenset[str]
    cgroups: frozenset[str]
    loops: frozenset[str]
    links: frozenset[str]
    sysctls: frozenset[str]
    folders: frozenset[str]
    processes: frozenset[str]

    def added_since(self, before: Traces) -> dict[str, list[str]]:
        """Return the resources that are new since `before`. A changed sysctl counts as new."""
        return {
            field.name: sorted(added)
            for field in fields(self)
            if (added := getattr(self, field.name) - getattr(before, field.name))
        }


def snapshot_host(name: str, data: Path) -> Traces:
    """Take a snapshot of the host's resources, given the test cluster's name and data directory.

    Resources of unrelated programs are ignored: mounts and loop devices below the temporary directory, and loop devices
    on a FUSE file system that is still mounted.
    """
    temporary = tempfile.gettempdir()
    targets = [str(mount.target) for mount in mountinfo.mounts()]
    living = loops.mounted_devices(loops.living_mounts())
    files = [
        (loop.number, path)
        for loop in loops.attached()
        if (path := _backing(loop.number)) and not (os.major(loop.device) == 0 and loop.device in living)
    ]
    return Traces(
        mounts=frozenset(target for target in targets if not target.startswith(temporary)) - FIRST_USE,
        namespaces=frozenset(each.name for each in network.NAMESPACES.glob("*")),
        cgroups=frozenset(_top_cgroups()),
        loops=frozenset(f"loop{number} {path}" for number, path in files if not path.startswith(temporary)),
        links=frozenset(link["ifname"] for link in json.loads(run(["ip", "-j", "link"]))),
        sysctls=frozenset(
            f"{setting}={Path('/proc/sys', setting).read_text().strip()}"
            for setting in SYSCTLS
            if Path("/proc/sys", setting).exists()
        ),
        folders=frozenset(str(each) for directory in DIRECTORIES for each in Path(directory).glob("*")) - FIRST_USE,
        processes=frozenset(_processes(name, data)),
    )


def _top_cgroups() -> list[str]:
    """Return the cgroups directly below the root of each hierarchy, except those that systemd or a container needs."""
    if not cgroups.is_v2():
        return [str(group) for group in cgroups.ROOT.glob("*/*") if group.is_dir()]
    return [
        str(group)
        for group in cgroups.ROOT.iterdir()
        if group.is_dir() and group.name != cgroups.CONTAINER_GROUP and group.suffix not in (".slice", ".mount")
    ]


def _backing(number: int) -> str:
    try:
        return Path(f"/sys/block/loop{number}/loop/backing_file").read_text().strip()
    except OSError:
        return ""


def _processes(name: str, data: Path) -> list[str]:
    """Return the processes that are in the cluster's cgroups or have its data directory on their command line."""
    found = []
    for directory in Path("/proc").iterdir():
        if not directory.name.isdecimal():
            continue
        try:
            words = (directory / "cmdline").read_bytes().replace(b"\0", b" ").decode(errors="replace")
            groups = (directory / "cgroup").read_text()
        except OSError:
            continue
        if f":/{name}/" in groups or (str(data) in words and "pytest" not in words):
            found.append(f"{directory.name} {words[:100]}")
    return found
