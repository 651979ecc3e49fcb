"""Run the third-party suites pjdfstest and fsx on a mount. `make conformance` builds them and runs this file."""

from __future__ import annotations

import re
import subprocess
from pathlib import Path

import pytest

pytestmark = [pytest.mark.etcd, pytest.mark.root, pytest.mark.timeout(1800)]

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


def test_pjdfstest(here: Path, tmp_path: Path) -> None:
    (tmp_path / "settings").write_text(PJDFSTEST)
    told = run("pjdfstest", "-c", tmp_path / "settings", "-p", here)
    # Show which tests were skipped and why.
    print("\n".join(line for line in told.splitlines() if not line.endswith(" ok")))
    (summary,) = re.findall(r"Summary: (0 failed, .* [1-9]\d* passed.*)", told)
    print(f"pjdfstest: {summary}")


@pytest.mark.parametrize("size", [16 << 10, 1 << 20], ids=["with the metadata", "in objects"])
def test_fsx(here: Path, tmp_path: Path, size: int) -> None:
    weights = "\n".join(f"{name} = {weight}" for name, weight in WEIGHTS.items())
    (tmp_path / "settings").write_text(f"flen = {size}\n[opsize]\nmax = {size // 16}\n[weights]\n{weights}\n")
    # Nest the file so that it is created under a lease.
    (here / "a" / "b" / "c").mkdir(parents=True)
    print(run("fsx", "-f", tmp_path / "settings", "-N", 5000, "-P", tmp_path, here / "a" / "b" / "c" / "file").strip())
