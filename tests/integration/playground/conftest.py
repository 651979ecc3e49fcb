"""Fixtures that run one playground per test module and check that it is removed completely."""

import asyncio
import ctypes
import os
import shutil
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from curve_storage.playground import Playground, PlaygroundOptions, cleanup
from curve_storage.playground.processes import is_alive
from curve_storage.units import GiB

UP_TIMEOUT = 180.0

CurveCommand = Callable[..., "subprocess.CompletedProcess[str]"]


def log_tails(directory: Path) -> str:
    out = []
    for log in sorted((directory / "logs").glob("*.log")):
        lines = log.read_text(errors="replace").splitlines()[-8:]
        out.append(f"--- {log.name}\n" + "\n".join(line[:400] for line in lines))
    return "\n".join(out)


@pytest.fixture(scope="session", autouse=True)
def own_mounts() -> None:
    """Enter a private mount namespace, so that namespaces created by others cannot keep our mounts alive."""
    libc = ctypes.CDLL(None, use_errno=True)
    new_namespace = 0x20000
    recursive = 0x4000
    private = 0x40000
    if os.geteuid() == 0 and (
        libc.unshare(new_namespace) or libc.mount(b"none", b"/", None, recursive | private, None)
    ):
        pytest.fail(f"no mount namespace: {os.strerror(ctypes.get_errno())}")


@pytest.fixture(scope="module")
def playground(tmp_path_factory: pytest.TempPathFactory, request: pytest.FixtureRequest) -> Iterator[Playground]:
    """Run a playground for the module, and assert that it leaves nothing behind.

    Without root it cannot create block devices. The module's DISK_SIZE sets the bytes per chunkserver. Its OPTIONS,
    or an indirect parameter of the test, replace all options.
    """
    directory = tmp_path_factory.mktemp("pg", numbered=True)
    shared = Playground(directory, lambda text: print(text, flush=True))
    options = PlaygroundOptions(disk_size=getattr(request.module, "DISK_SIZE", 5 * GiB))
    options = getattr(request, "param", None) or getattr(request.module, "OPTIONS", options)
    try:
        asyncio.run(shared.up(options, timeout=UP_TIMEOUT))
        yield shared
    finally:
        processes = shared.processes() if shared.exists else []
        print(log_tails(directory))
        problems = asyncio.run(shared.down(delete=True))
        assert not problems
        assert not [known for known in processes if is_alive(known)]
        assert not cleanup.loops_under(directory) and not cleanup.fuse_mounts(directory)
        shutil.rmtree(directory, ignore_errors=True)


@pytest.fixture(scope="module")
def curve(playground: Playground) -> CurveCommand:
    """Return a function that runs the `curve` CLI against the module's playground, as in curve("volume", "list")."""
    environment = {
        "CURVE_CLIENT_CONFIG": str(playground.directory / "client.yaml"),
        "CURVE_VOLUMEHOST": str(playground.layout().host_socket),
    }

    def run(*arguments: str, check: bool = True) -> subprocess.CompletedProcess[str]:
        done = subprocess.run(
            [sys.executable, "-m", "curve_storage.cli.main", *arguments],
            env={**os.environ, **environment},
            capture_output=True,
            text=True,
            timeout=150,
        )
        assert "Traceback" not in done.stderr, done.stderr
        if check:
            assert done.returncode == 0, f"curve {' '.join(arguments)}: {done.stderr}"
        return done

    return run
