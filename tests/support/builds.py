"""Other builds of Curve for the mixed-version tests, either for subprocesses or as a second package in this process.

    subprocess.run(command, env=previous_build().environment)    # in a subprocess
    daemon = previous_module("mds.daemon").MdsDaemon             # in this process

In this process, the previous build is imported as `curve_storage_previous`. It shares only the `errors` module with the
current code, so that each build can catch the other's exceptions. Its protobuf messages are in a separate descriptor
pool, so the two builds can exchange bytes but not message objects.
"""

import importlib.abc
import importlib.machinery
import importlib.util
import os
import re
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from importlib import import_module
from pathlib import Path
from types import ModuleType
from typing import Any

from google.protobuf.descriptor_pool import DescriptorPool

from curve_storage import errors

PREVIOUS_COMMIT = "3140e0b8b8c9a3b1ed6ff6e098ceecb2e293fd5f"
"""The commit of the previous build. "Mixed versions" in docs/development/testing.md explains when to change it."""

ROOT = Path(__file__).resolve().parents[2]
_PACKAGE = "storage_daemon/curve_storage"
_ALIAS = "curve_storage_previous"
_OWN = re.compile(r"\bcurve_storage\b(?= import |\.)")
_POOL = DescriptorPool()


@dataclass(frozen=True)
class Build:
    """A source tree from which processes can be started.

    Attributes:
        label: What its processes append to the version that they report, because builds can have the same version.
    """

    root: Path
    label: str = ""

    @property
    def environment(self) -> dict[str, str]:
        """The environment in which Python imports Curve's packages from this build."""
        directories = sorted({str(each.parents[1]) for each in self.root.glob("*/curve_*/__init__.py")})
        return os.environ | {"PYTHONPATH": os.pathsep.join(directories)}


CURRENT_BUILD = Build(ROOT)


def previous_build() -> Build:
    """Return the build of PREVIOUS_COMMIT, extracting it on first use. Raises RuntimeError if Git cannot export it."""
    cache = Path(tempfile.gettempdir()) / f"curve-builds-{os.getuid()}"
    build = Build(cache / PREVIOUS_COMMIT, "+previous")
    if build.root.exists():
        return build
    cache.mkdir(mode=0o700, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=cache) as scratch:
        archive = Path(scratch, "source.tar")
        extracted = Build(Path(scratch, "source"), build.label)
        command = ["git", "archive", f"--output={archive}", PREVIOUS_COMMIT, ":(glob)*/curve_*/**"]
        result = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
        if result.returncode:
            raise RuntimeError(
                f"cannot extract the previous build, commit {PREVIOUS_COMMIT}: {result.stderr.strip()}. Run the tests "
                "in a Git clone with the whole history (`git fetch --unshallow`), or correct PREVIOUS_COMMIT in "
                f"{__file__}"
            )
        shutil.unpack_archive(archive, extracted.root)
        _label_version(extracted)
        # Another test process may have extracted the build in the meantime.
        with suppress(OSError):
            extracted.root.rename(build.root)
    return build


def next_level_build(directory: Path) -> Build:
    """Copy the current code to `directory`, and make it support one more feature level."""
    build = Build(directory, "+next")
    shutil.copytree(ROOT / _PACKAGE, directory / _PACKAGE, ignore=shutil.ignore_patterns("*.so", "__pycache__"))
    _append(directory / _PACKAGE / "model/feature_level.py", "LEVEL += 1")
    _label_version(build)
    return build


def _label_version(build: Build) -> None:
    _append(build.root / _PACKAGE / "__init__.py", f"__version__ += {build.label!r}")


def _append(path: Path, statement: str) -> None:
    path.write_text(f"{path.read_text()}\n{statement}\n")


def previous_module(name: str) -> Any:
    """Import a module of the previous build's `curve_storage`, such as `mds.daemon`."""
    if f"{_ALIAS}.errors" not in sys.modules:
        sys.meta_path.insert(0, _Finder(previous_build().root / _PACKAGE))
        sys.modules[f"{_ALIAS}.errors"] = errors
    return import_module(f"{_ALIAS}.{name}")


def build_module(name: str, *, previous: bool) -> Any:
    """Import a module of `curve_storage` from the previous or the current build."""
    return previous_module(name) if previous else import_module(f"curve_storage.{name}")


class _Finder(importlib.abc.MetaPathFinder):
    """Finds the modules of the previous build under its aliased package name."""

    def __init__(self, root: Path) -> None:
        self._root = root

    def find_spec(
        self, fullname: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> importlib.machinery.ModuleSpec | None:
        name, *rest = fullname.split(".")
        if name != _ALIAS:
            return None
        place = self._root.joinpath(*rest)
        directory = place.is_dir()
        file = place / "__init__.py" if directory else place.with_suffix(".py")
        if not file.exists():
            return None
        return importlib.util.spec_from_file_location(
            fullname,
            file,
            loader=_Loader(fullname, str(file)),
            submodule_search_locations=[str(place)] if directory else None,
        )


class _Loader(importlib.machinery.SourceFileLoader):
    """Compiles the previous build's source with its package name replaced by the alias, without caching bytecode."""

    def exec_module(self, module: ModuleType) -> None:
        vars(module)["_PREVIOUS_POOL"] = _POOL
        super().exec_module(module)

    def get_code(self, fullname: str) -> Any:
        path = self.get_filename(fullname)
        text = self.get_data(path).decode()
        return compile(_OWN.sub(_ALIAS, text).replace("_descriptor_pool.Default()", "_PREVIOUS_POOL"), path, "exec")
