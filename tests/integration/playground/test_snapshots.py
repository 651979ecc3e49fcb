"""Run the guide to snapshots, clones and rollback on a mounted ext4 file system."""

import json
import os
import re
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from curve_storage.playground import Playground
from curve_storage.units import MiB
from testkit.docs.documents import section_blocks

pytestmark = [
    pytest.mark.etcd,
    pytest.mark.root,
    pytest.mark.timeout(400),
    pytest.mark.skipif(os.geteuid() != 0, reason="attaching needs root, FUSE and loop devices"),
]

DISK_SIZE = 3584 * MiB


def test_clone_and_rollback_have_the_unsynced_file_from_before_the_snapshot(
    playground: Playground, curve: Any, tmp_path: Path
) -> None:
    script = "".join(each.text for each in section_blocks("playground", "Snapshot, clone and roll back a volume"))
    environment = {
        **os.environ,
        "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
        "CURVE_PLAYGROUND": str(playground.directory),
    }
    # In a namespace of its own, the mounts are invisible to the volume host, as those of a pod are.
    argv = ["unshare", "--mount", "bash", "-exc", script]
    done = subprocess.run(argv, env=environment, cwd=tmp_path, capture_output=True, text=True, timeout=300)
    print(done.stdout)
    assert done.returncode == 0, done.stderr
    assert re.findall(r"^\w+ version$", done.stdout, re.M) == ["first version"] * 3
    assert re.search(r"^/db@monday .* yes +ready +/db-test", done.stdout, re.M)
    assert re.search(r"OFFSET +LENGTH\s+\d+ +\d+", done.stdout)
    assert json.loads(curve("snapshot", "list", "-o", "json").stdout) == []
