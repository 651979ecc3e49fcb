"""Run `curve playground demo`, which is what `make demo` runs, with and without root."""

import asyncio
import json
import os
import re
import shutil
import subprocess
import sys
import tempfile
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

import pytest

from curve_storage.playground import Playground, cleanup
from curve_storage.playground.layout import find_etcd
from curve_storage.units import GiB

pytestmark = [pytest.mark.etcd, pytest.mark.timeout(400)]

TUTORIAL = Path(__file__).resolve().parents[3] / "docs" / "tutorials" / "demo.md"
# Root becomes `nobody`, and keeps only the right to read files, because the checkout may be in a private directory.
AS_NOBODY = (
    "setpriv", "--reuid=65534", "--regid=65534", "--clear-groups",
    "--inh-caps=+dac_read_search", "--ambient-caps=+dac_read_search",
)  # fmt: skip


@contextmanager
def playground_directory() -> Iterator[Path]:
    """Provide a directory for a playground that any user can write to and whose path is short enough for sockets."""
    path = Path(tempfile.mkdtemp(prefix="demo"))
    path.chmod(0o777)
    try:
        shutil.copy(find_etcd(), path / "etcd-program")
        yield path
    finally:
        problems = asyncio.run(Playground(path).down(delete=True))
        shutil.rmtree(path, ignore_errors=True)
    assert not problems


@pytest.fixture
def directory() -> Iterator[Path]:
    with playground_directory() as path:
        yield path


def curve(directory: Path, *arguments: str, root: bool = True, status: int = 0) -> str:
    """Run a command that finds the playground only through CURVE_PLAYGROUND, and return all its output."""
    environment = {key: value for key, value in os.environ.items() if not key.startswith("CURVE_")}
    prefix = AS_NOBODY if os.geteuid() == 0 and not root else ()
    done = subprocess.run(
        [*prefix, sys.executable, "-m", "curve_storage.cli.main", *arguments],
        env={**environment, "CURVE_PLAYGROUND": str(directory), "CURVE_ETCD": str(directory / "etcd-program")},
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        timeout=300,
    )
    print(done.stdout)
    assert done.returncode == status and "Traceback" not in done.stdout, done.stdout
    return done.stdout


def steps(output: str) -> list[str]:
    """Return the completed steps in the demo's output, without the numbers that differ between runs."""
    return [re.sub(r"[\d.]+", "", line).strip() for line in re.findall(r"^✓ +[\d.]+ s (.*)$", output, re.M)]


@pytest.mark.slow
def test_demo_without_root_uses_nbd_and_recovers_from_an_interrupted_run(directory: Path) -> None:
    assert "--nbd" in curve(directory, "playground", "up", "--disk-size", "2560Mi", root=False)
    for path in ("/mine", "/playground-demo"):
        curve(directory, "volume", "create", path, "--size", "1Gi", root=False)
    assert "--nbd" in curve(directory, "volume", "attach", "/mine", root=False, status=6)
    curve(directory, "volume", "attach", "/playground-demo", "--nbd", root=False)
    output = curve(directory, "playground", "demo", root=False)
    for words in ("attached it over NBD", "mounting it needs root", "Killed chunkserver", "Verified all 16 MiB"):
        assert words in output
    volumes = json.loads(curve(directory, "volume", "list", "-o", "json", root=False))
    assert [volume["path"] for volume in volumes] == ["/mine"]


@dataclass(frozen=True)
class FinishedDemo:
    directory: Path
    output: str


@pytest.fixture(scope="module")
def demo() -> Iterator[FinishedDemo]:
    """Run the demo once, as the user who runs the tests."""
    with playground_directory() as path:
        yield FinishedDemo(path, curve(path, "playground", "demo"))


@pytest.mark.quick
def test_demo_verifies_its_data_and_leaves_a_playground_with_a_dashboard(demo: FinishedDemo) -> None:
    assert "Killed chunkserver" in demo.output and "Verified all" in demo.output
    playground = Playground(demo.directory)
    assert all(process.running for process in playground.status())
    assert not cleanup.loops_under(demo.directory) and not cleanup.fuse_mounts(playground.layout().host_root)
    used = subprocess.run(["du", "-sk", demo.directory], capture_output=True, text=True).stdout.split()[0]
    assert int(used) * 1024 < GiB
    address, token = re.search(r"Dashboard: (\S+)/login#token=(\S+)", demo.output).groups()
    request = urllib.request.Request(f"{address}/claims", headers={"Authorization": f"Bearer {token}"})
    with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request, timeout=60) as page:
        assert "All PVCs" in page.read().decode()


@pytest.mark.quick
@pytest.mark.root
@pytest.mark.skipif(
    not (Path("/dev/fuse").exists() and Path("/dev/loop-control").exists()), reason="needs FUSE and loop devices"
)
def test_demo_runs_as_the_tutorial_shows(demo: FinishedDemo) -> None:
    assert len(steps(demo.output)) > 8
    assert steps(demo.output) == steps(TUTORIAL.read_text())
