"""One playground with metaservers for all tests here, and for each test a file system of its own, mounted twice."""

from __future__ import annotations

import asyncio
import ctypes
import itertools
import os
import shutil
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

sys.path.insert(0, str(Path(__file__).parent))

from files_cluster import LOG_SIZE, UP_TIMEOUT, Files, Mounted

from curve_storage.cli.playground import Playground, PlaygroundOptions, node
from curve_storage.cli.playground.processes import alive
from curve_storage.units import GiB

_numbers = itertools.count(1)


@pytest.fixture(scope="package")
def files() -> Iterator[Files]:
    if os.geteuid() != 0:
        pytest.skip("mounting needs root")
    libc = ctypes.CDLL(None, use_errno=True)
    new_namespace, recursive, private = 0x20000, 0x4000, 0x40000
    if libc.unshare(new_namespace) or libc.mount(b"none", b"/", None, recursive | private, None):
        pytest.fail(f"no mount namespace: {os.strerror(ctypes.get_errno())}")
    folder = Path(tempfile.mkdtemp(prefix="cf"))
    folder.chmod(0o755)  # other users work in the mounts
    playground = Playground(folder / "pg")
    try:
        passed = {"passthrough_writes": True, "free": 0} if os.environ.get("CURVE_TEST_PASS_WRITES") else None
        options = PlaygroundOptions(pool_size=GiB, log_size=LOG_SIZE, files=True, file_cache=passed)
        asyncio.run(playground.up(options, timeout=UP_TIMEOUT))
        yield Files(playground, folder)
    finally:
        processes = playground.processes() if playground.exists else []
        problems = asyncio.run(playground.down(delete=True))
        assert not problems
        assert not [known for known in processes if alive(known)]
        assert not node.fuse_mounts(playground.directory / "volumehost")
        shutil.rmtree(folder, ignore_errors=True)


@pytest.fixture
def mounted(files: Files) -> Iterator[Mounted]:
    with files.made(f"fs{next(_numbers)}") as made:
        yield made


@pytest.fixture(scope="module")
def _shared(files: Files) -> Iterator[Mounted]:
    with files.made(f"fs{next(_numbers)}") as made:
        yield made


@pytest.fixture
def here(_shared: Mounted) -> Path:
    """A new directory in a file system that the module's tests share."""
    folder = _shared.one / f"test{next(_numbers)}"
    folder.mkdir()
    folder.chmod(0o777)
    return folder


@pytest.fixture
def there(_shared: Mounted, here: Path) -> Path:
    """The same in another mount."""
    return _shared.other / here.name
