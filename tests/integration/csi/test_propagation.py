"""Test how mounts made in the node service's mount namespace propagate to the kubelet."""

import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.root

NODE = """
mkdir kubelet tmp
mount -t tmpfs kubelet kubelet
mount --make-shared kubelet
mkdir kubelet/staged kubelet/reader kubelet/writer
mount -t tmpfs -o nosuid volume kubelet/staged
echo data > kubelet/staged/file
mknod kubelet/staged/device b 7 0
touch kubelet/raw
TMPDIR=$PWD/tmp unshare --mount --propagation=unchanged "$1" -c "$2"
for name in reader writer raw staged; do findmnt -n -o VFS-OPTIONS "$PWD/kubelet/$name"; done
cat kubelet/reader/file
"""
PLUGIN = """
import asyncio, os
from curve_csi.host import mounts
from curve_storage.system import mountinfo
kubelet = os.path.abspath("kubelet")
before = len(mountinfo.mounts())
asyncio.run(mounts.bind(f"{kubelet}/staged", f"{kubelet}/reader", True))
asyncio.run(mounts.bind(f"{kubelet}/staged", f"{kubelet}/writer", False))
asyncio.run(mounts.bind(f"{kubelet}/staged/device", f"{kubelet}/raw", True))
assert len(mountinfo.mounts()) == before + 3
"""


def test_read_only_bind_mount_is_read_only_in_kubelet_namespace(tmp_path: Path) -> None:
    command = ["unshare", "--mount", "sh", "-ec", NODE, "node", sys.executable, PLUGIN]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=60, check=False)
    assert done.returncode == 0, done.stderr
    *options, content = done.stdout.split()
    assert [each.split(",")[:2] for each in options] == [[how, "nosuid"] for how in ("ro", "rw", "ro", "rw")]
    assert content == "data" and not list((tmp_path / "tmp").iterdir())
