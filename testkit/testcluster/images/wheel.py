"""Build and cache the Curve wheel with its mypyc-compiled data path.

`make compiled` unpacks the wheel for tests and benchmarks. The container image reuses it if the host has a compatible C
library and Python. Compilation takes minutes, so the cache keeps the most recently used wheels.
"""

import hashlib
import os
import platform
import shutil
import sys
import sysconfig
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path

from testkit.testcluster.command import run
from testkit.testcluster.paths import REPOSITORY, ClusterPaths

PRODUCT_SOURCES = (
    "pyproject.toml", "setup.py", "README.md", "requirements.lock", "storage_daemon", "operator", "csi", "docs",
)  # fmt: skip
MAX_CACHED_WHEELS = 4
DAY = 86400.0
BASE_LIBC = ("glibc", "2.41")
"""The C library of the base image, Debian 13."""
BASE_PYTHON = "cpython-314-x86_64-linux-gnu"


def source_files(names: Sequence[str], repository: Path = REPOSITORY) -> list[Path]:
    """Return the sorted files below the given repository paths, excluding build artifacts."""
    found: list[Path] = []
    for name in names:
        path = repository / name
        files = [path] if path.is_file() else [file for file in path.rglob("*") if file.is_file()]
        found += [file for file in files if not _ignored(file.relative_to(repository))]
    return sorted(found)


def _ignored(path: Path) -> bool:
    return path.suffix == ".pyc" or any(part == "__pycache__" or part.endswith(".egg-info") for part in path.parts)


def is_compatible_with_image() -> bool:
    """Return whether extensions compiled on this host run in the image: same Python ABI, and no newer glibc."""
    # The compiler links against the system's C library, whereas this Python may have its own.
    name, _, version = run(["getconf", "GNU_LIBC_VERSION"]).strip().partition(" ")
    return (
        sysconfig.get_config_var("SOABI") == BASE_PYTHON
        and name == BASE_LIBC[0]
        and _numbers(version) <= _numbers(BASE_LIBC[1])
    )


def _numbers(version: str) -> tuple[int, ...]:
    return tuple(int(part) for part in version.split("."))


def key(repository: Path = REPOSITORY) -> str:
    """Return the wheel's cache key, a hash of the sources, the lock file, the Python ABI and the C library."""
    digest = hashlib.sha256("\0".join((str(sysconfig.get_config_var("SOABI")), *platform.libc_ver())).encode())
    for file in source_files(PRODUCT_SOURCES, repository):
        digest.update(f"\0{file.relative_to(repository)}\0".encode() + file.read_bytes())
    return digest.hexdigest()[:16]


def ensure(places: ClusterPaths, repository: Path = REPOSITORY) -> Path:
    """Build the wheel unless it is cached, and return the directory that contains only that wheel."""
    directory = places.wheels / key(repository)
    if directory.exists():
        os.utime(directory)
        return directory
    places.wheels.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(prefix="build-", dir=places.wheels) as name:
        build(places, Path(name), compiled=True, repository=repository).rename(directory)
    for old in sorted(places.wheels.glob("[0-9a-f]" * 16), key=lambda path: path.stat().st_mtime)[:-MAX_CACHED_WHEELS]:
        shutil.rmtree(old, ignore_errors=True)
    for killed in places.wheels.glob("build-*"):
        if killed.stat().st_mtime < time.time() - DAY:
            shutil.rmtree(killed, ignore_errors=True)
    return directory


def is_cached(places: ClusterPaths) -> bool:
    """Return whether a compiled wheel of the current sources exists and can be used in the image."""
    return is_compatible_with_image() and (places.wheels / key()).exists()


def build(places: ClusterPaths, directory: Path, *, compiled: bool, repository: Path = REPOSITORY) -> Path:
    """Build a wheel below an empty directory, and return the subdirectory that contains only that wheel."""
    source = directory / "source"
    made = directory / "made"
    # Build from a copy, because artifacts of earlier builds in the source tree would end up in the wheel.
    for file in source_files(PRODUCT_SOURCES, repository):
        copy = source / file.relative_to(repository)
        copy.parent.mkdir(parents=True, exist_ok=True)
        shutil.copyfile(file, copy)
    # ccache compares the paths of mypyc's headers. Through this link, they are the same in every checkout.
    (directory / "venv").symlink_to(sys.prefix)
    command = [
        str(directory / "venv/bin/python3"),
        "-m",
        "pip",
        "wheel",
        "-q",
        "--disable-pip-version-check",
        "--no-deps",
    ]
    command += ["--no-index", "--no-build-isolation", "--wheel-dir", str(made), str(source)]
    environment = {"CURVE_COMPILE": str(int(compiled)), **_compiler(places, directory)}
    run(command, env=environment, timeout=3600, todo="Is a C compiler installed? See `setup.py`." if compiled else "")
    return made


def _compiler(places: ClusterPaths, directory: Path) -> dict[str, str]:
    """Return the environment that enables ccache across build directories, or nothing if it is not installed."""
    if shutil.which("ccache") is None:
        return {}
    return {
        "CC": "ccache gcc",
        "CCACHE_DIR": str(places.wheels / "ccache"),
        "CCACHE_BASEDIR": str(directory),
        "CCACHE_NOHASHDIR": "1",
        "CCACHE_MAXSIZE": "500M",
    }


def unpack(places: ClusterPaths, target: Path, repository: Path = REPOSITORY) -> None:
    """Install the compiled wheel into `target`, for use on PYTHONPATH."""
    (wheel,) = ensure(places, repository).glob("*.whl")
    shutil.rmtree(target, ignore_errors=True)
    command = [sys.executable, "-m", "pip", "install", "-q", "--disable-pip-version-check", "--no-deps", "--no-index"]
    run([*command, "--target", target, wheel])


if __name__ == "__main__":
    unpack(ClusterPaths.default(), Path(sys.argv[1]).absolute())
