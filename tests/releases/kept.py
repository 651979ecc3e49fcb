"""Load earlier releases in tests, either in subprocesses or as a second package in this process.

    environment = os.environ | {"PYTHONPATH": str(source("0.1.0"))}    # for a subprocess
    daemon = package("0.1.0", "chunkserver.daemon").ChunkServer        # in this process

In this process, release 0.1.0 is imported as `curve_storage_0_1_0`. It shares only the `errors` module with the current
code, so that each version can catch the other's exceptions. Its protobuf messages are in a separate descriptor pool, so
the two versions can exchange bytes but not message objects.
"""

from __future__ import annotations

import importlib.abc
import importlib.machinery
import importlib.util
import os
import re
import shutil
import sys
import tempfile
from collections.abc import Sequence
from importlib import import_module
from operator import attrgetter
from pathlib import Path
from types import ModuleType
from typing import Any

HERE = Path(__file__).parent
PACKAGE = "curve_storage"
SHARED = ("errors",)
MOVED = {
    "0.1.0": {
        "block.chunkserver.config": "chunkserver.config",
        "block.chunkserver.daemon": "chunkserver.daemon",
        "block.chunkserver.disk.file_pool": "chunkserver.pool",
        "block.chunkserver.disk.writeback": "chunkserver.write_back",
        "consensus.host.raft_host": "consensus.host",
        "rpc.mds_client": "rpc.leader",
    }
}
"""For each release, the names that it uses for the modules that tests load by their present name."""
RENAMED = {
    "0.1.0": {
        "chunkserver.chunk_directory": {"ChunkDirectory.missing_chunks": "hollow"},
        "chunkserver.chunk_file": {"ChunkFile.is_blank": "blank"},
        "chunkserver.copyset": {"Copyset.context": "around"},
        "chunkserver.metadata_mark": {"MetadataMark.stored": "shown"},
        "consensus.codec": {"BatchHeader": "BatchHead"},
        "consensus.host": {"Host.member_id": "node_id"},
        "consensus.log": {"SharedLog.reclaim_segments": "collect"},
        "consensus.log_segment": {"SegmentPool.needs_more_files": "wants_more"},
        "mds.daemon": {"MdsDaemon": "Daemon"},
        "mds.health": {"count_copysets": "counts"},
        "mds.term": {"Term.context": "core"},
    }
}
"""For each release and module, the present names that tests read, and the release's names for them.

The loader adds the present names as read-only aliases, so that a test can inspect objects of either version.
"""
_OWN = re.compile(rf"\b{PACKAGE}\b(?= import |\.)")
_POOL = "_descriptor_pool.Default()"


def releases() -> list[str]:
    """Return the versions of all archived releases, oldest first."""
    return sorted((path.name.removesuffix(".tar.xz") for path in HERE.glob("*.tar.xz")), key=_numbers)


def _numbers(name: str) -> list[tuple[int, str]]:
    return [(int(part) if part.isdigit() else 0, part) for part in re.split(r"[.-]", name)]


def source(release: str) -> Path:
    """Return the directory with a release's packages, unpacking its archive on first use."""
    archive = HERE / f"{release}.tar.xz"
    found = archive.stat()
    home = Path(tempfile.gettempdir()) / f"curve-releases-{os.getuid()}"
    directory = home / f"{release}-{found.st_size}-{found.st_mtime_ns}"
    if not directory.exists():
        home.mkdir(mode=0o700, exist_ok=True)
        with tempfile.TemporaryDirectory(dir=home) as unpacked:
            shutil.unpack_archive(archive, unpacked)
            try:
                os.rename(shutil.copytree(unpacked, f"{unpacked}.whole"), directory)
            # Another test process unpacked the archive first.
            except OSError:
                shutil.rmtree(f"{unpacked}.whole", ignore_errors=True)
    return directory


def package(release: str, module: str = "") -> Any:
    """Import a module of a release, such as `mds.daemon`, or its top-level package if none is given."""
    alias = f"{PACKAGE}_{re.sub('[.-]', '_', release)}"
    if not any(isinstance(finder, _Finder) and finder.alias == alias for finder in sys.meta_path):
        sys.meta_path.insert(0, _Finder(alias, release))
        sys.modules.update({f"{alias}.{name}": import_module(f"{PACKAGE}.{name}") for name in SHARED})
    return import_module(f"{alias}.{module}" if module else alias)


def counterpart(release: str, module: str) -> Any:
    """Return a module, given by its present name, as it is in a release. An empty release means the present code."""
    return (
        package(release, MOVED.get(release, {}).get(module, module))
        if release
        else import_module(f"{PACKAGE}.{module}")
    )


class _Finder(importlib.abc.MetaPathFinder):
    """Finds the modules of a release under its aliased package name."""

    def __init__(self, alias: str, release: str) -> None:
        self.alias = alias
        self._root = source(release) / PACKAGE
        self._renamed = RENAMED.get(release, {})

    def find_spec(
        self, fullname: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> importlib.machinery.ModuleSpec | None:
        name, _, rest = fullname.partition(".")
        if name != self.alias:
            return None
        place = self._root.joinpath(*rest.split(".")) if rest else self._root
        directory = place.is_dir()
        file = place / "__init__.py" if directory else place.with_suffix(".py")
        if not file.exists():
            return None
        return importlib.util.spec_from_file_location(
            fullname,
            file,
            loader=_Loader(self.alias, fullname, str(file), self._renamed.get(rest, {})),
            submodule_search_locations=[str(place)] if directory else None,
        )


class _Loader(importlib.machinery.SourceFileLoader):
    """Compiles a release's source with its package name replaced by the alias, without caching bytecode."""

    def __init__(self, alias: str, fullname: str, path: str, renamed: dict[str, str]) -> None:
        super().__init__(fullname, path)
        self._alias = alias
        self._renamed = renamed

    def exec_module(self, module: ModuleType) -> None:
        super().exec_module(module)
        for present, old in self._renamed.items():
            owner, _, name = present.rpartition(".")
            if owner:
                setattr(getattr(module, owner), name, property(attrgetter(old)))
            else:
                setattr(module, name, getattr(module, old))

    def get_code(self, fullname: str) -> Any:
        path = self.get_filename(fullname)
        text = self.get_data(path).decode()
        return compile(_OWN.sub(self._alias, text).replace(_POOL, "_descriptor_pool.DescriptorPool()"), path, "exec")
