"""Unpack Debian 14's Python into a directory, so that an older Debian can run the Python of Curve's image.

That Python needs a newer C library, so it is unpacked with all its libraries and patched to load them. This needs no
root and installs nothing. Portable builds of Python are no substitute: they lack the flags of `os.pwritev` and
`os.preadv`, so the tests would not run the code that writes the WAL in production.

Like `setup_venv`, this module uses only the standard library and runs on Python 3.8.
"""

from __future__ import annotations

import re
import shutil
import subprocess
import tempfile
from collections.abc import Sequence
from pathlib import Path

SUITE = "forky"
PYTHON = "python3.14"
# Some wheels need the C++ library that belongs to this C library.
PACKAGES = (f"{PYTHON}-venv", f"lib{PYTHON}-dev", "libstdc++6", "patchelf")
KEYRING = Path("/usr/share/keyrings/debian-archive-keyring.gpg")


class UnpackError(Exception):
    """The packages cannot be downloaded or unpacked, or the program does not run."""


def host_suite() -> str | None:
    """Return the code name of this machine's Debian release, or None if it runs another system."""
    file = Path("/etc/os-release")
    fields = dict(re.findall(r'^(\w+)="?([^"\n]*)', file.read_text(), re.MULTILINE)) if file.exists() else {}
    return fields.get("VERSION_CODENAME") if fields.get("ID") == "debian" else None


def sources_for_suite(targets: str, host: str) -> str:
    """Return a sources.list for `SUITE` on the mirrors that serve the release `host`.

    Each line of `targets` is the URI, the suite and the component of one of the machine's package sources.
    """
    suites = {f"{host}{suffix}": f"{SUITE}{suffix}" for suffix in ("", "-security")}
    rows = [row for row in map(str.split, targets.splitlines()) if row[2:] == ["main"] and row[1] in suites]
    return "".join(dict.fromkeys(f"deb [signed-by={KEYRING}] {uri} {suites[suite]} main\n" for uri, suite, _ in rows))


def ensure(cache: Path, host: str) -> Path:
    """Unpack Python below `cache` unless it is there, and return the program. Raises UnpackError.

    `host` is the result of `host_suite`.
    """
    target = cache / f"python-{SUITE}"
    program = target / "usr/bin" / PYTHON
    if not program.exists():
        _install(target, host)
    _run(program, "-I", "-c", "import ssl")
    return program


def _install(target: Path, host: str) -> None:
    print(f"setup: unpacking Debian's {PYTHON} into {target}", flush=True)
    target.parent.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(prefix="python-work-", dir=target.parent) as name:
        root = unpack(Path(name), target, host)
        try:
            root.rename(target)
        except OSError as error:
            # Another checkout may have finished first.
            if not (target / "usr/bin" / PYTHON).exists():
                raise UnpackError(f"cannot replace {target}: {error.strerror}") from error


def unpack(directory: Path, target: Path, host: str) -> Path:
    """Unpack Python below the empty `directory`, and return a tree that works at `target`. Raises UnpackError."""
    root = directory / "root"
    for package in download(directory, host, PACKAGES):
        _run("dpkg-deb", "--extract", package, root)
    _relocate(root, target)
    return root


def download(directory: Path, host: str, packages: Sequence[str], architecture: str = "") -> list[Path]:
    """Download packages of `SUITE` and their dependencies, without reading or changing the machine's package database.

    `architecture` is Debian's name for one, and defaults to that of the machine. Raises UnpackError.
    """
    targets = _run("apt-get", "indextargets", "--no-release-info", "--format", "$(REPO_URI) $(RELEASE) $(COMPONENT)")
    (directory / "sources.list").write_text(sources_for_suite(targets, host))
    (directory / "status").touch()
    for name in ("lists/partial", "archives/partial", "empty"):
        (directory / name).mkdir(parents=True)
    settings = {
        "Dir::State": directory,
        "Dir::State::status": directory / "status",
        "Dir::Cache": directory,
        "Dir::Etc::SourceList": directory / "sources.list",
        "Dir::Etc::SourceParts": directory / "empty",
        "Dir::Etc::PreferencesParts": directory / "empty",
        "APT::Default-Release": "",
        "Acquire::Languages": "none",
        "Acquire::Retries": "3",
    }
    if architecture:
        settings.update({"APT::Architecture": architecture, "APT::Architectures": architecture})
    apt_get = ["apt-get", "-qq", *(f"-o{name}={value}" for name, value in settings.items())]
    # A third party's source may lack the suite. If Debian's own source has failed, the next command reports it.
    subprocess.run([*apt_get, "update"], capture_output=True)
    _run(*apt_get, "install", "--download-only", "--no-install-recommends", *packages)
    return sorted(directory.glob("archives/*.deb"))


def _relocate(root: Path, target: Path) -> None:
    """Make the Python in `root` use its own libraries, headers and pip once `root` has been moved to `target`."""
    (loader,) = root.glob("usr/lib/*-linux-*/ld-linux*")
    moved = target / loader.relative_to(root)
    patchelf = (loader, "--library-path", loader.parent, root / "usr/bin/patchelf")
    # Unlike RUNPATH, RPATH also applies to the extension modules that Python loads.
    _run(*patchelf, "--force-rpath", "--set-rpath", moved.parent, root / "usr/bin" / PYTHON)
    # This must come second. In the other order, patchelf 0.18 writes overlapping segments, and the program crashes.
    _run(*patchelf, "--set-interpreter", moved, root / "usr/bin" / PYTHON)
    (header,) = root.glob(f"usr/include/*/{PYTHON}/pyconfig.h")
    shutil.copy(header, root / "usr/include" / PYTHON)
    wheels = "usr/share/python-wheels"
    for file in {path.resolve() for path in root.glob(f"usr/lib/{PYTHON}/_sysconfigdata_*.py")}:
        file.write_text(file.read_text().replace(f"'/{wheels}", f"'{target / wheels}"))


def _run(*command: str | Path) -> str:
    try:
        done = subprocess.run(command, capture_output=True, text=True)
    except OSError as error:
        raise UnpackError(f"cannot run {command[0]}: {error.strerror}") from error
    if done.returncode:
        raise UnpackError(f"{Path(command[0]).name} ended with status {done.returncode}: {done.stderr.strip()[-500:]}")
    return done.stdout
