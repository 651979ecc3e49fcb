"""Install the Debian packages that the test cluster and the integration tests need."""

import os
import re
import threading
import time
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path

from curve_storage.errors import FailedPrecondition, PermissionDenied
from testkit.testcluster.command import CommandFailed, run
from testkit.testcluster.images.program_cache import ProgramCache
from testkit.testcluster.paths import ClusterPaths
from testkit.testcluster.progress import Progress

_COMMON = {
    "iproute2": "network namespaces, bridges, cables",
    "nftables": "kube-proxy's rules, and network faults",
    "util-linux": "unshare, nsenter, losetup, blkid, findmnt",
    "ca-certificates": "TLS roots for the module and package downloads",
}
FOR_CLUSTER = {
    **_COMMON,
    "runc": "starts containers under containerd",
    "containernetworking-plugins": "bridge, host-local and portmap for pod networks",
    "iptables": "the rules of the portmap plugin and of NetworkPolicies",
    "ipset": "the sets of pods in NetworkPolicies",
    "e2fsprogs": "formats the nodes' root disks",
    "kmod": "modprobe loads the kernel modules for pod networks",
    "conntrack": "kube-proxy clears stale connections with it",
    "buildah": "builds the Dockerfile without a daemon or a registry",
    "debian-archive-keyring": "verifies the packages of the base image",
    "mmdebstrap": "makes the base image from the machine's own package sources",
}
FOR_COMPILING = {
    "gcc": "compiles the hot modules of the data path",
    "libc6-dev": "headers for it",
    "ccache": "avoids recompiling them when only other modules have changed",
}
FOR_TESTS = {
    **_COMMON,
    **FOR_COMPILING,
    "e2fsprogs": "mkfs.ext4 and its checks",
    "xfsprogs": "mkfs.xfs, xfs_growfs",
    "fuse3": "fusermount3",
    "fio": "load and verification",
    "libssl-dev": "headers for the C program of the floor benchmark",
    "postgresql": "crash tests of a database on the shared file system",
    "procps": "pgrep finds the processes of that database",
    "libnbd-bin": "nbdinfo and nbdcopy check the NBD server",
    "qemu-utils": "qemu-img checks the NBD server",
    "strace": "records what `kubectl curve` does in a test, and looks into a stuck process",
    "jq": "reads JSON in scripts of the documentation",
    "openssl": "creates certificates in an example",
    "systemd": "systemd-analyze checks the example units",
}
FOR_LONG_TESTS = {
    # Unlike mariadb-server, the core package contains no service and creates no database.
    "mariadb-server-core": "a database that loses its node while its files are being compacted",
    "mariadb-client": "the client and the dump program of that database",
    "python3": "the interpreter of Patroni in the tests of the PostgreSQL chart",
    "chromium": "the browser for the tests of the dashboard",
    "fonts-inter-variable": "the font of its screenshots",
    "curl": "calls its API in a script of the documentation",
}
_FOR_GUESTS = {
    "e2fsprogs": "formats the guest's disk",
    "kmod": "finds the kernel modules that the guest needs",
    "cpio": "packs its initial RAM disk",
}
FOR_ARM64_MACHINE = {
    **_FOR_GUESTS,
    "qemu-system-arm": "emulates arm64",
    "debian-archive-keyring": "verifies the guest's packages",
}
FOR_VIRTUAL_MACHINE = {
    **_FOR_GUESTS,
    "qemu-system-x86": "runs Debian's kernel",
    "systemd": "starts udev in the guest",
}
PACKAGES = {**FOR_CLUSTER, **FOR_TESTS, **FOR_LONG_TESTS}
CONTAINERD_PROGRAMS = ("containerd", "containerd-shim-runc-v2", "ctr")
UNPACKED = {"containerd": CONTAINERD_PROGRAMS, "prometheus": ("prometheus", "promtool")}
"""The packages that are unpacked instead of installed, with their programs."""
ATTEMPTS = 5
LOCK_WAIT = "120"
POSTGRESQL_SETTINGS = Path("/etc/postgresql-common/createcluster.d/curve-tests.conf")
_APT_OPTIONS = ("-q", "-o", f"DPkg::Lock::Timeout={LOCK_WAIT}", "-o", "Acquire::Retries=3")
# apt-get does not wait for the lock on its package lists, so only one thread may run it at a time.
_APT_LOCK = threading.Lock()
_TRANSIENT = re.compile(
    r"Could not get lock|Unable to acquire|Temporary failure|Connection failed|Failed to fetch|timed out"
)


def missing(packages: Iterable[str] = PACKAGES) -> list[str]:
    """Return the packages that are not installed."""
    wanted = list(packages)
    try:
        listed = run(["dpkg-query", "-W", "-f", "${db:Status-Abbrev}\t${Package}\n", *wanted])
    except CommandFailed as error:
        # dpkg-query fails if a package is unknown, but still lists the known ones.
        listed = error.output
    present = {line.split("\t")[1] for line in listed.splitlines() if line.startswith("ii") and "\t" in line}
    return [package for package in wanted if package not in present]


def ensure(progress: Progress, packages: Iterable[str] = PACKAGES) -> list[str]:
    """Install the missing packages and return their names.

    Raises:
        FailedPrecondition: The host is not a Debian system.
        PermissionDenied: This process is not root.
        CommandFailed: apt-get failed, even after retries.
    """
    try:
        wanted = missing(packages)
    except FailedPrecondition as error:
        raise FailedPrecondition(
            "this is no Debian system", where="dpkg-query", todo=f"Install these yourself: {' '.join(packages)}."
        ) from error
    if not wanted:
        return []
    if os.geteuid() != 0:
        raise PermissionDenied("only root installs packages", where=" ".join(wanted), todo="Run it as root.")
    with progress.step(f"Debian packages: {' '.join(wanted)}") as step, _without_postgresql_cluster(wanted):
        for attempt in range(1, ATTEMPTS + 1):
            try:
                _apt_get("install", "-y", "--no-install-recommends", *wanted)
                break
            except CommandFailed as error:
                if attempt == ATTEMPTS or not _TRANSIENT.search(error.output):
                    raise
                step.detail = f"attempt {attempt} failed: {error.output.strip().splitlines()[-1]}"
                time.sleep(2.0**attempt)
    return wanted


def ensure_unpacked(places: ClusterPaths, progress: Progress, package: str) -> None:
    """Unpack the programs of a package in `UNPACKED` into the cache, unless they are there.

    Installing the package would start a system service, and containerd would conflict with the one that Docker ships.
    """
    cache = ProgramCache(places, progress)
    with cache.workspace(package) as directory:
        if all((cache.key(name) or "").endswith(".deb") for name in UNPACKED[package]):
            return

        def unpack(name: str) -> str:
            with progress.step(f"downloading {name}"):
                _apt_get("download", name, cwd=directory)
                (file,) = directory.glob(f"{name}_*.deb")
                run(["dpkg-deb", "--extract", file, directory / "content"])
            return file.name

        key = unpack(package)
        for name in UNPACKED[package]:
            program = directory / "content/usr/bin" / name
            # Newer distributions ship promtool in a package of its own.
            cache.install(name, program, key if program.exists() else unpack(name))


@contextmanager
def _without_postgresql_cluster(packages: list[str]) -> Iterator[None]:
    """Keeps Debian's PostgreSQL package from creating and starting a database cluster while it is installed."""
    if "postgresql" not in packages:
        yield
        return
    POSTGRESQL_SETTINGS.parent.mkdir(parents=True, exist_ok=True)
    POSTGRESQL_SETTINGS.write_text("create_main_cluster = false\n")
    try:
        yield
    finally:
        POSTGRESQL_SETTINGS.unlink(missing_ok=True)


def _apt_get(*arguments: str, cwd: Path | None = None) -> None:
    """Run apt-get. If the package lists are missing or outdated, update them and run it again."""
    environment = {"DEBIAN_FRONTEND": "noninteractive", "LC_ALL": "C"}
    command = ["apt-get", *_APT_OPTIONS, *arguments]
    with _APT_LOCK:
        try:
            run(command, env=environment, cwd=cwd, timeout=1200)
        except CommandFailed as error:
            outdated = r"Unable to locate package|404|Failed to fetch|no (installation )?candidate|find a source"
            if not re.search(outdated, error.output):
                raise
            run(["apt-get", *_APT_OPTIONS, "update"], env=environment, timeout=600)
            run(command, env=environment, cwd=cwd, timeout=1200)
