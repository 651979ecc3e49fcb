"""The command of a chunkserver's container on a real device that was changed after the pod's init container ran."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from curve_operator import daemon_config, disk
from curve_operator.interpret import interpret

pytestmark = [pytest.mark.root, pytest.mark.etcd]
MAIN = """
import sys
from curve_operator import disk
disk.OWNER = disk.Path(sys.argv[1])
disk.TERMINATION_LOG = disk.OWNER.with_name("message")
sys.exit(disk.main(sys.argv[2:]))
"""


@pytest.mark.parametrize("content", [b"", b"photos"])
def test_a_blank_device_is_prepared_and_no_other(tmp_path: Path, content: bytes) -> None:
    image, owner, data = tmp_path / "image", tmp_path / "owner.json", tmp_path / "data"
    before = content.ljust(16 << 20, b"\0")
    image.write_bytes(before)
    resource = {"metadata": {"name": "demo", "namespace": "ns", "uid": "u1"}, "spec": {}}
    owner.write_text(daemon_config.owner_json(interpret(resource, default_image=""), "c-1"))
    device = subprocess.check_output(["losetup", "--show", "-f", image], text=True).strip()
    try:
        serve = ["serve", "--device", device, "--mount", str(data), "--", "cat", str(data / disk.MARKER)]
        command = ["unshare", "--mount", sys.executable, "-c", MAIN, str(owner), *serve]
        done = subprocess.run(command, capture_output=True, check=False)
    finally:
        subprocess.run(["losetup", "-d", device], check=True)
    if content:
        assert done.returncode == 1 and image.read_bytes() == before
    else:
        assert done.stdout == disk.Owner("u1", "ns/demo").marker(), done.stderr
