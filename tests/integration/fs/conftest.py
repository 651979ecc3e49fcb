"""Fixtures that provide a shared playground with metaservers, and file systems that are mounted twice."""

import asyncio
import ctypes
import itertools
import os
import shutil
import tempfile
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache
from pathlib import Path

import pytest

from curve_storage.playground import Playground, PlaygroundOptions, cleanup
from curve_storage.playground.layout import PlaygroundLayout
from curve_storage.playground.processes import is_alive
from curve_storage.units import GiB
from tests.integration.fs.cluster import LOG_SIZE, UP_TIMEOUT, FsPlayground, MountedFilesystem
from tests.support.s3_server import s3_server

_numbers = itertools.count(1)
_host_roots: list[Path] = []
"""The volume host directories of the running playgrounds."""
_MNT_FORCE = 1


@cache
def _own_mounts() -> None:
    """Enter a private mount namespace, once only: a second one would hide new mounts of a running playground."""
    libc = ctypes.CDLL(None, use_errno=True)
    new_namespace = 0x20000
    recursive = 0x4000
    private = 0x40000
    if libc.unshare(new_namespace) or libc.mount(b"none", b"/", None, recursive | private, None):
        pytest.fail(f"no mount namespace: {os.strerror(ctypes.get_errno())}")


@contextmanager
def _running(metaservers: int = 3) -> Iterator[FsPlayground]:
    if os.geteuid() != 0:
        pytest.skip("mounting needs root")
    _own_mounts()
    directory = Path(tempfile.mkdtemp(prefix="cf"))
    # Some tests access the mounts as other users.
    directory.chmod(0o755)
    playground = Playground(directory / "pg")
    _host_roots.append(playground.directory / "volumehost")
    try:
        options = PlaygroundOptions(disk_size=GiB, log_size=LOG_SIZE, files=True, metaservers=metaservers)
        asyncio.run(playground.up(options, timeout=UP_TIMEOUT))
        yield FsPlayground(playground, directory)
    finally:
        _host_roots.remove(playground.directory / "volumehost")
        processes = playground.processes() if playground.exists else []
        problems = asyncio.run(playground.down(delete=True))
        assert not problems
        assert not [known for known in processes if is_alive(known)]
        assert not cleanup.fuse_mounts(playground.directory / "volumehost")
        shutil.rmtree(directory, ignore_errors=True)


def _abort_mounts() -> None:
    """Fail all requests in flight on the playgrounds' FUSE mounts, as `umount --force` does."""
    for root in _host_roots:
        for mounted in cleanup.fuse_mounts(root):
            ctypes.CDLL(None).umount2(os.fsencode(mounted.target), _MNT_FORCE)


@pytest.fixture(autouse=True)
def _abort_mounts_after_timeout(request: pytest.FixtureRequest) -> Iterator[None]:
    """Unblock a test that has exceeded its timeout.

    No signal, not even SIGKILL, interrupts a request that a FUSE server has read. Without this, a test that is blocked
    on a mount would hang the whole test run.
    """
    mark = request.node.get_closest_marker("timeout")
    timeout = float(mark.args[0] if mark else request.config.getini("timeout"))
    timer = threading.Timer(timeout + 10, _abort_mounts)
    timer.start()
    yield
    timer.cancel()


@pytest.fixture(scope="package")
def files() -> Iterator[FsPlayground]:
    with _running() as running:
        yield running


@pytest.fixture(scope="module")
def own_files(request: pytest.FixtureRequest) -> Iterator[FsPlayground]:
    """Run a separate playground for one module, with its `MDS` settings and its optional `METASERVER_COUNT`."""
    usual = PlaygroundLayout._mds
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(PlaygroundLayout, "_mds", lambda layout, n: usual(layout, n) | request.module.MDS)
        with _running(getattr(request.module, "METASERVER_COUNT", 3)) as running:
            yield running


@pytest.fixture
def mounted(files: FsPlayground) -> Iterator[MountedFilesystem]:
    with files.made(f"fs{next(_numbers)}") as made:
        yield made


@pytest.fixture(scope="module")
def _shared(files: FsPlayground) -> Iterator[MountedFilesystem]:
    with files.made(f"fs{next(_numbers)}") as made:
        yield made


@pytest.fixture
def here(_shared: MountedFilesystem) -> Path:
    """Return a new directory in the file system that the module's tests share."""
    directory = _shared.one / f"test{next(_numbers)}"
    directory.mkdir()
    directory.chmod(0o777)
    return directory


@pytest.fixture
def there(_shared: MountedFilesystem, here: Path) -> Path:
    """Return the `here` directory as seen through the second mount."""
    return _shared.other / here.name


@pytest.fixture
def s3(tmp_path: Path) -> Iterator[str]:
    """Run an S3 server and yield its endpoint. The bucket `bucket` is stored in `tmp_path / "bucket"`."""
    with s3_server(tmp_path) as endpoint:
        yield endpoint
