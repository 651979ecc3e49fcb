"""Prepare the files of the arm64 guest that `run.sh --arm64` starts.

    python -m e2e.vm.arm64_system DIRECTORY

This prints the path of a cached root file system, and copies the source code into DIRECTORY, which the guest lays over
it. The root file system has the Python version and the locked wheels of Curve's image, and a kernel for each page size.
No arm64 program runs here: the packages are only unpacked, and this machine compiles the bytecode.
"""

import fcntl
import hashlib
import os
import shutil
import sys
import sysconfig
import tempfile
from contextlib import redirect_stdout
from pathlib import Path

from curve_storage.errors import FailedPrecondition
from scripts import debian_python
from scripts.setup_venv import locked_requirement, uv_environment
from testkit.testcluster.command import run
from testkit.testcluster.paths import REPOSITORY, cache_from_environment

PACKAGES = (
    *("linux-image-arm64", "linux-image-arm64-16k", "kmod", "busybox-static"),
    *("base-files", "bash", "coreutils", "dash", "e2fsprogs", "mount", "util-linux"),
    *("etcd-server", "libstdc++6", debian_python.PYTHON),
)
TEST_WHEELS = ("grpcio-tools", "iniconfig", "packaging", "pluggy", "pytest")
"""What the modules that read the format samples import, in addition to the product's dependencies."""
PLATFORM = "aarch64-manylinux_2_39"
SITE_PACKAGES = Path("usr/local/lib", debian_python.PYTHON, "dist-packages")
PRODUCT = ("storage_daemon", "operator", "csi")
SOURCES = (*PRODUCT, "crds", "docs", "e2e", "scripts", "testkit", "tests")
_SETTINGS = {
    "etc/passwd": "root:x:0:0:root:/root:/bin/bash\n",
    "etc/group": "root:x:0:\n",
    "etc/hosts": "127.0.0.1 localhost\n",
}
_NO_BYTECODE = r"/test_[^/]*$|/kubernetes/(aio/)?client/(api|models)/[a-z]"
_SECONDS = 1800


def ensure_root(cache: Path, host: str, python: Path) -> Path:
    """Return the root file system in the cache. Build it first if it is missing or its inputs have changed."""
    locked = (REPOSITORY / "requirements.lock").read_text()
    wheels = [(REPOSITORY / "requirements.runtime.lock").read_text()]
    wheels += [locked_requirement(locked, name) for name in TEST_WHEELS]
    requirements = "\n".join(wheels)
    key = hashlib.sha256(Path(__file__).read_bytes() + requirements.encode()).hexdigest()[:16]
    root = cache / "arm64" / key
    root.parent.mkdir(parents=True, exist_ok=True)
    with (root.parent / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not root.exists():
            print("Downloading Debian's packages and the wheels for arm64", file=sys.stderr, flush=True)
            with tempfile.TemporaryDirectory(prefix="work-", dir=root.parent) as name:
                new = Path(name, "root")
                _unpack_packages(new, debian_python.download(Path(name), host, PACKAGES, "arm64"))
                Path(name, "requirements.txt").write_text(requirements)
                _install_wheels(new, Path(name, "requirements.txt"), python)
                _compile(python, new, new / "usr/lib" / debian_python.PYTHON, new / SITE_PACKAGES)
                new.rename(root)
    return root


def copy_sources(overlay: Path, python: Path) -> None:
    """Copy the source code to the path that it has on this machine, and install it as an editable package."""
    copy = overlay / REPOSITORY.relative_to("/")
    for name in SOURCES:
        shutil.copytree(REPOSITORY / name, copy / name, ignore=shutil.ignore_patterns("__pycache__"))
    _compile(python, overlay, copy)
    site = overlay / SITE_PACKAGES
    (metadata,) = Path(sysconfig.get_path("purelib")).glob("curve_storage-*.dist-info")
    shutil.copytree(metadata, site / metadata.name)
    (site / "curve.pth").write_text("".join(f"{REPOSITORY / name}\n" for name in PRODUCT))
    # The command starts with the path of the environment's Python, which this link provides.
    (copy / ".venv/bin").mkdir(parents=True)
    (copy / ".venv/bin/python").symlink_to(f"/usr/bin/{debian_python.PYTHON}")
    shutil.copy(REPOSITORY / ".venv/bin/curve", copy / ".venv/bin")


def _unpack_packages(root: Path, archives: list[Path]) -> None:
    for archive in archives:
        run(["dpkg-deb", "--extract", archive, root], timeout=_SECONDS)
    for name, text in _SETTINGS.items():
        (root / name).write_text(text)
    for modules in (root / "usr/lib/modules").iterdir():
        # Most modules are drivers for hardware that the guest lacks, and depmod would decompress them all.
        for drivers in (modules / "kernel/drivers").iterdir():
            if drivers.name not in ("block", "char", "virtio"):
                shutil.rmtree(drivers)
        run(["depmod", "-b", root, modules.name], timeout=_SECONDS)


def _install_wheels(root: Path, requirements: Path, python: Path) -> None:
    options = ["--python", str(python), "--python-platform", PLATFORM, "--only-binary=:all:", "--link-mode=copy"]
    install = [str(REPOSITORY / ".venv/bin/uv"), "pip", "install", "--require-hashes", "--no-deps"]
    environment = uv_environment(run([sys.executable, "-m", "pip", "config", "list"]), os.environ)
    run([*install, *options, "--target", root / SITE_PACKAGES, "-r", requirements], env=environment, timeout=_SECONDS)


def _compile(python: Path, root: Path, *directories: Path) -> None:
    """Write the bytecode for the guest's `directories` below `root`, which would take very long under emulation."""
    options = ["-q", "-x", _NO_BYTECODE, "-s", str(root), "-p", "/"]
    run([python, "-I", "-m", "compileall", *options, *directories], timeout=_SECONDS)


def main() -> None:
    host = debian_python.host_suite()
    if host is None:
        raise FailedPrecondition("cannot download the arm64 guest: this is no Debian system", todo="Run it on Debian.")
    cache = cache_from_environment()
    # Bytecode is specific to the version of Python, but not to the architecture.
    with redirect_stdout(sys.stderr):
        python = debian_python.ensure(cache, host)
    root = ensure_root(cache, host, python)
    copy_sources(Path(sys.argv[1]), python)
    print(root)


if __name__ == "__main__":
    main()
