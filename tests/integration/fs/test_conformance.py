"""Run the third-party suites pjdfstest and fsx on a mount. `make conformance-suites` builds them."""

import re
import subprocess
import time
from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from tests.integration.fs.cluster import FsPlayground

pytestmark = [pytest.mark.etcd, pytest.mark.root, pytest.mark.slow, pytest.mark.timeout(1800)]

PJDFSTEST = """
[features]
posix_fallocate = {}
rename_ctime = {}
utime_now = {}
utimensat = {}
[settings]
naptime = 0.02
allow_remount = false
[dummy_auth]
entries = [["nobody", "nogroup"], ["daemon", "daemon"], ["bin", "bin"]]
"""
WEIGHTS = {"read": 10, "write": 10, "mapread": 10, "mapwrite": 10, "fsync": 1, "fdatasync": 1} | dict.fromkeys(
    ("close_open", "invalidate", "truncate", "posix_fallocate", "punch_hole", "sendfile", "copy_file_range"), 2
)


def run(*command: object) -> str:
    done = subprocess.run(list(map(str, command)), stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)
    assert done.returncode == 0, "\n".join(line for line in done.stdout.splitlines() if not line.endswith(" ok"))
    return done.stdout


def run_fsx(file: Path, scratch: Path, size: int, weights: Mapping[str, float] = WEIGHTS) -> str:
    scratch.mkdir(exist_ok=True)
    lines = "\n".join(f"{name} = {weight}" for name, weight in weights.items())
    (scratch / "settings").write_text(f"flen = {size}\n[opsize]\nmax = {size // 16}\n[weights]\n{lines}\n")
    return run("fsx", "-f", scratch / "settings", "-N", 5000, "-P", scratch, file).strip()


def test_pjdfstest(here: Path, tmp_path: Path) -> None:
    (tmp_path / "settings").write_text(PJDFSTEST)
    told = run("pjdfstest", "-c", tmp_path / "settings", "-p", here)
    # Show which tests were skipped and why.
    print("\n".join(line for line in told.splitlines() if not line.endswith(" ok")))
    (summary,) = re.findall(r"Summary: (0 failed, .* [1-9]\d* passed.*)", told)
    print(f"pjdfstest: {summary}")


@pytest.mark.parametrize("size", [16 << 10, 1 << 20], ids=["with the metadata", "in objects"])
def test_fsx(here: Path, tmp_path: Path, size: int) -> None:
    # Nest the file so that it is created under a lease.
    (here / "a" / "b" / "c").mkdir(parents=True)
    print(run_fsx(here / "a" / "b" / "c" / "file", tmp_path, size))


def test_fsx_on_two_mounts_during_compaction(files: FsPlayground, tmp_path: Path) -> None:
    """Each mount runs fsx on its own file, while the other mount keeps reading that file."""
    with (
        files.worker_configured(compaction_threshold=2, idle_seconds=0, orphan_interval_seconds=10),
        files.made("fsx-two") as mounted,
        ThreadPoolExecutor(2) as pool,
    ):
        views = {mounted.one / "a": mounted.other / "a", mounted.other / "b": mounted.one / "b"}
        for path in views:
            path.touch()
        # Every truncation cancels a compaction that is in progress, so they must be rare enough for some to succeed.
        weights = WEIGHTS | {"truncate": 0.2, "punch_hole": 0.2}
        runs = [pool.submit(run_fsx, path, tmp_path / path.name, 2 << 20, weights) for path in views]
        while not all(each.done() for each in runs):
            for remote in views.values():
                remote.read_bytes()
            time.sleep(0.5)
        print(*(each.result() for each in runs), sep="\n")
        assert all(path.read_bytes() == remote.read_bytes() for path, remote in views.items())
        compactions = files.worker_metric("curve_fs_compactions_total", filesystem=mounted.name, result="done")
        deleted = files.worker_metric("curve_fs_deleted_bytes_total", filesystem=mounted.name, kind="garbage")
        print(f"{compactions:.0f} compactions, {deleted:.0f} bytes of garbage deleted")
        assert compactions and deleted
        files.curve("fs", "fsck", mounted.name, "--data")
